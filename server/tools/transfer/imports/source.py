"""The servers that an import reads: one, or all primaries of a Redis Cluster."""

from contextlib import suppress
from functools import partial

from everwrite.errors import ConfigError, ConnectionLostError, ServerError
from everwrite.server.control.operations.transfer_records import Activity
from everwrite.server.tools.transfer.activity import activity_of, replica_deletes
from everwrite.server.tools.transfer.connection import Connection, Endpoint
from everwrite.server.tools.transfer.redis_cluster import ClusterScanner, Primaries, Shard
from everwrite.server.tools.transfer.report import Report
from everwrite.server.tools.transfer.scanner import Scanner
from everwrite.server.tools.transfer.scope import own_slots

__all__ = ["RESHARDED", "FailedOver", "Source"]

RESHARDED = "the Redis Cluster is being resharded, so keys may be missing: afterwards start over with --flush"


class FailedOver(ServerError):
    """A shard has the new `primary`."""

    def __init__(self, old: Endpoint, primary: Endpoint) -> None:
        super().__init__(f"{old} has failed over to {primary}")
        self.primary = primary


class Source:
    """The server of `seed`, or its whole Redis Cluster. Raises ConfigError if that lacks slots or is moving some.

    Attributes:
        keys: Reads the keys of all `servers`.
        identity: Is the same through any address and node.
        layout: See `Primaries.layout`; 0 for a single server or shard.
    """

    def __init__(self, seed: Connection, report: Report) -> None:
        self.keys = Scanner(seed, report)
        self.identity, self.layout = seed.server_info.get("run_id", ""), 0
        self._seed, self._primaries = seed, Primaries(seed, partial(Shard, on_retry=self.check_primaries))
        # A second view, since a refresh closes the connections.
        self._watched = Primaries(seed)
        if seed.in_cluster_mode:
            try:
                self._primaries.refresh()
                self._watched.refresh()  # learns of the other nodes, in case the seed is lost
            except ConnectionLostError as error:
                raise ConfigError(f"{error}, so the import would lack keys; nothing was changed") from None
            shards = self._primaries.all
            self.keys = ClusterScanner(shards[0], self._primaries, report)
            # CLUSTER SLOTS would leave out nodes that have failed, or have only just become replicas.
            self.identity = min(seed.call(b"CLUSTER", b"NODES").splitlines()).partition(b" ")[0].decode()
            self.layout = self._primaries.layout * (len(shards) > 1)
        self.servers = self.keys.servers()
        if self._is_migrating():
            self.close()
            raise ConfigError("the Redis Cluster is being resharded: import it afterwards; nothing was changed")

    def close(self) -> None:
        """Close the connections to the primaries."""
        self._primaries.close()
        self._watched.close()

    def activity(self) -> list[Activity]:
        """That of each server; none unless all of them count their commands."""
        found = [activity_of(each.connection) for each in self.servers]
        return [*filter(None, found)] if all(found) else []

    def deletes(self) -> int:
        """Those that `activity` leaves out. The servers of a Redis Cluster are primaries."""
        return 0 if self._seed.in_cluster_mode else replica_deletes(self._seed)

    def check_primaries(self) -> None:
        """Raise ServerError if slots have moved, and FailedOver if a primary has been replaced."""
        if not self._seed.in_cluster_mode:
            return
        with suppress(ConnectionLostError):  # the shards' own connections report an outage
            self._watched.refresh()
            if self._watched.layout != self._primaries.layout:
                raise ServerError(RESHARDED)
            for old, new in zip(self._primaries.all, self._watched.all, strict=True):
                # The node that was asked may have a stale view, so the new primary has to confirm it.
                if str(old.endpoint) != str(new.endpoint) and own_slots(new) != frozenset():
                    raise FailedOver(old.endpoint, new.endpoint)

    def check_settled(self) -> None:
        """As `check_primaries`, and also if a slot is moving: its keys may have been on neither side of a copy."""
        self.check_primaries()
        if self._is_migrating():
            raise ServerError(RESHARDED)

    def _is_migrating(self) -> bool:
        return any((slots := own_slots(each)) and slots != each.slots for each in self._primaries.all)
