"""The primaries of a Redis Cluster and reading keys from them."""

import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import count, islice
from typing import Any, Final, TypeVar

from everwrite.client.replies import ErrorReply
from everwrite.crdt.placement import key_slot
from everwrite.errors import ConnectionLostError, ProtocolError
from everwrite.server.commands.rdb.values import Entry
from everwrite.server.tools.transfer.connection import Connection, Endpoint, is_transient
from everwrite.server.tools.transfer.report import Report
from everwrite.server.tools.transfer.scanner import Scanner
from everwrite.server.tools.transfer.scope import SLOTS

__all__ = ["ClusterScanner", "Primaries", "Primary", "Shard", "hides_shards", "is_redirection"]

T = TypeVar("T")

_REDIRECTIONS: Final = "MOVED ", "ASK ", "CLUSTERDOWN "


def is_redirection(reply: object) -> bool:
    """Whether a reply says that the node does not serve the key now."""
    return isinstance(reply, ErrorReply) and str(reply).startswith(_REDIRECTIONS)


def hides_shards(server: Connection) -> bool:
    """Whether a server that is not in cluster mode still limits a transaction to one slot, as sharding proxies do."""
    if "everwrite_version" in server.server_info:
        return False
    # Such proxies let EXISTS and MGET span slots.
    reads = [(b"TYPE", b"everwrite:probe:%d" % number) for number in range(8)]
    replies = server.pipeline([(b"MULTI",), *reads, (b"EXEC",)])
    server.close()  # in case the transaction is still open
    return any("CROSSSLOT" in str(each) for each in replies)


class Shard(Connection):
    """A connection to the primary of some `slots`. It calls `on_retry` while that does not answer."""

    def __init__(
        self,
        endpoint: Endpoint,
        notify: Callable[[str], None],
        slots: Iterable[int] = (),
        on_retry: Callable[[], object] = tuple,
    ) -> None:
        super().__init__(endpoint, notify)
        self.slots, self._on_retry = frozenset(slots), on_retry

    def attempts(self) -> Iterator[int]:
        """See `Connection.attempts`."""
        for number in super().attempts():
            if number:
                self._on_retry()
            yield number


class Primary(Shard):
    """Raises ConnectionLostError instead of retrying, since another node may have its slots now. Has one database."""

    def __init__(self, endpoint: Endpoint, notify: Callable[[str], None], slots: Iterable[int] = ()) -> None:
        super().__init__(endpoint, notify, slots)
        self.databases = [0]

    def attempts(self) -> Iterator[int]:
        """Only one."""
        yield 0
        raise ConnectionLostError(self.failure)

    def has_failed(self, replies: Sequence[object]) -> bool:
        """A redirection counts too."""
        if error := next((each for each in replies if is_redirection(each) or is_transient(each)), None):
            self.failure = f"{self.endpoint}: {error}"
        return error is not None


class Primaries:
    """The primaries of the cluster that `seed` belongs to, as of the last `refresh`. A proxy counts as the only one.

    Attributes:
        all: Connections that `kind` makes, in the order of their lowest slots.
        layout: A checksum of how the slots are divided, which a failover does not change.
    """

    def __init__(self, seed: Connection, kind: Callable[..., Shard] = Primary) -> None:
        self.all: list[Shard] = []
        self.layout = 0
        self._seed, self._kind = seed, kind
        self._known = [(seed.endpoint.host, seed.endpoint.port)]
        self._turns = count()
        self._owners: list[Shard] = []

    def refresh(self) -> None:
        """Close the connections, and find the primaries anew. Raises ConnectionLostError unless they have all slots."""
        self.close()
        slots: dict[tuple[str, int], list[int]] = {}
        for first, last, addresses in (ranges := self._read_slots()):
            slots.setdefault(addresses[0], []).extend(range(first, last + 1))
        found = [self._kind(self._endpoint(address), self._seed.notify, its) for address, its in slots.items()]
        owners = {slot: each for each in found for slot in each.slots}
        if len(owners) < SLOTS:
            raise ConnectionLostError(f"{self._seed.endpoint}: {SLOTS - len(owners):,} slots have no primary")
        self.all, self._owners = found, [owners[slot] for slot in range(SLOTS)]
        self._known = [*dict.fromkeys([self._known[0], *(each for *_, nodes in ranges for each in nodes)])]
        self.layout = zlib.crc32(repr([*slots.values()]).encode())

    def close(self) -> None:
        """Close the sockets."""
        for each in self.all:
            each.close()

    def owner(self, key: bytes) -> Shard:
        """The primary that serves a key."""
        return self._owners[key_slot(key)]

    def scatter(
        self, items: Sequence[T], key_of: Callable[[T], bytes], run: Callable[[Shard, list[T]], Iterable[Any]]
    ) -> list[Any]:
        """Have `run` give one result for each of a primary's items, and return all results in the order of `items`."""
        places: dict[Shard, list[int]] = {}
        for at, item in enumerate(items):
            places.setdefault(self.owner(key_of(item)), []).append(at)
        results: dict[int, Any] = {}
        for primary, its in places.items():
            results.update(zip(its, run(primary, [items[at] for at in its]), strict=True))
        return [results[at] for at in range(len(items))]

    def _endpoint(self, address: tuple[str, int]) -> Endpoint:
        seed = self._seed.endpoint
        return replace(seed, host=address[0], port=address[1], tls_alias=seed.host)

    def _read_slots(self) -> list[tuple[int, int, list[tuple[str, int]]]]:
        """The ranges of slots, each with its primary and replicas. The nodes take turns, since one may be cut off."""
        if not self._seed.in_cluster_mode:
            return [(0, SLOTS - 1, self._known[:1])]
        for turn in islice(self._turns, len(self._known)):
            node = Primary(self._endpoint(address := self._known[turn % len(self._known)]), self._seed.notify)
            try:
                with suppress(ConnectionLostError):
                    return _ranges(node.call(b"CLUSTER", b"SLOTS"), address[0])
            except ValueError, TypeError, LookupError, AttributeError:
                raise ProtocolError(f"{node.endpoint}: the reply to CLUSTER SLOTS is malformed") from None
            finally:
                node.close()
        raise ConnectionLostError(node.failure)


def _ranges(reply: Any, asked_host: str) -> list[tuple[int, int, list[tuple[str, int]]]]:
    # A node that does not know its own address leaves it out.
    found = [
        (
            first,
            last,
            [(asked_host if host in (None, b"", b"?") else host.decode(), int(port)) for host, port, *_ in nodes],
        )
        for first, last, *nodes in reply
    ]
    if not all(0 <= first <= last < SLOTS and nodes for first, last, nodes in found):
        raise ValueError
    return sorted(found)


class ClusterScanner(Scanner):
    """Reads the keys of all `primaries`. A failover or a resharding makes it raise."""

    def __init__(self, seed: Connection, primaries: Primaries, report: Report) -> None:
        super().__init__(seed, report)
        self._primaries = primaries

    def at(self, key: bytes) -> Scanner:
        """The scanner of the key's primary."""
        return Scanner(self._primaries.owner(key), self._report)

    def servers(self) -> list[Scanner]:
        """One for each primary."""
        return [Scanner(each, self._report) for each in self._primaries.all]

    def libraries(self) -> dict[bytes, bytes]:
        """Those of any primary."""
        return {name: code for each in self.servers() for name, code in each.libraries().items()}

    def key_batches(self, databases: Sequence[int] | None = None) -> Iterator[tuple[int, list[bytes]]]:
        """Those of one primary after the other."""
        for each in self.servers():
            yield from each.key_batches(databases)

    def read(self, database: int, keys: Sequence[bytes], large: dict[bytes, bytes] | None = None) -> list[Entry]:
        """Each key is read at its primary."""
        return self._primaries.scatter(
            keys, bytes, lambda at, its: Scanner(at, self._report).read(database, its, large)
        )
