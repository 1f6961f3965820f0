"""Detects that a store's directory was rolled back, or is in use twice. Sans-I/O.

Every start of a node is a new incarnation, so the writes that it makes after a rollback have dots of their own. Peers
show the rollback by having more of the store's earlier runs than its directory knows of. The node then notes that, and
opens its store again: as an incarnation above all earlier ones, which counts for no quorum until it has caught up.
See docs/internals/formats/identity.md.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final

import msgspec

from everwrite.errors import PeerError, RolledBackError, StaleStoreError
from everwrite.replica.identity import rollback_name
from everwrite.replica.store import take_timestamp
from everwrite.server.replication.protocol.effects import Effect, Fail
from everwrite.server.replication.protocol.replicated_store import ReplicatedStore, has_kept_log, rolled_back_origin
from everwrite.server.replication.protocol.wire.messages import Hello

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.replication.protocol.receiver import Receiver
    from everwrite.server.replication.protocol.sender import Sender

__all__ = ["OwnLog", "SoleProcesses", "check_folder"]

_PREFIX: Final = b"stale/"
REVIEW_SECONDS: Final = 1.0
# A process counts as running until it has missed so many heartbeats.
MISSED_HEARTBEATS: Final = 2.5


class SoleProcesses:
    """Admits one process of each peer at a time, since two would vote and acknowledge as one node.

    `rest_seconds(link)`: how much longer than usual a link may be silent.
    """

    def __init__(
        self, links: Mapping[int, Receiver | Sender], rest_seconds: Callable[[Receiver | Sender], float]
    ) -> None:
        self._links, self._rest_seconds = links, rest_seconds
        self._contested_at: dict[tuple[str, str], float] = {}  # by peer: when another process was first refused

    def check(self, now: float, hello: Hello) -> None:
        """Raise `PeerError` while another process of the greeting node is heard."""
        name = hello.region, hello.node
        for link in self._links.values():
            other, settings = link.session.hello, link.settings
            if other is None or (other.region, other.node) != name or other.origin == hello.origin:
                continue
            # Until then, a lease that the other process has granted may be valid.
            seconds = max(settings.lease_duration, MISSED_HEARTBEATS * settings.heartbeat_interval)
            if now >= link.session.heard_at + seconds + self._rest_seconds(link):
                continue
            # A process whose machine has crashed leaves its links open, but silent.
            if link.session.heard_at < self._contested_at.setdefault(name, now) + seconds:
                raise PeerError(f"the previous process of {'/'.join(name)} may still be running", cause="replaced")
            raise PeerError(
                f"two processes run as {'/'.join(name)}: origin {other.origin:016x} is connected, so "
                f"{hello.origin:016x} is refused. If one uses a copy of the other's data directory, stop it",
                cause="duplicate_node",
            )
        self._contested_at.pop(name, None)


def check_folder(store: ReplicatedStore) -> None:
    """Raise `StaleStoreError` if the store is known to have reused an origin."""
    noted = store.system_get(_PREFIX + b"%012x" % store.store_id)
    if noted is not None:
        region, node, held = msgspec.msgpack.decode(noted, type=tuple[str, str, int])
        raise StaleStoreError(
            f"peer {region}/{node} holds updates of this node up to {held} that this node doesn't know: the data "
            "directory is an older copy of itself; keep it, and start with an empty one"
        )


class OwnLog:
    """Compares a store's own log with what others have of it. Create it before the node writes anything.

    `emit` takes the effect that ends the node. Invariant: all that this store's origin has written is up to `_held`,
    or newer than `_begun`.
    """

    def __init__(self, store: ReplicatedStore, database: Database | None, emit: Callable[[Effect], None]) -> None:
        self.store: Final = store
        self._emit = emit
        self._held = store.applied.get(store.origin, 0)
        self._begun = take_timestamp(database) if database is not None else 0
        self._rolled_back_origin = rolled_back_origin(store)
        self._review_at = -math.inf
        self._known_origins = {*store.applied, store.predecessor.origin}

    @property
    def follows_rollback(self) -> bool:
        """Whether the previous run has found a rollback."""
        return 0 < self.store.predecessor.origin <= self._rolled_back_origin

    def check(self, hello: Hello) -> None:
        """Raise `PeerError`, and end the node, if the peer has updates of this store that its directory never had."""
        store = self.store
        held = hello.applied.get(store.origin, 0)
        if held > max(store.last_timestamp, store.applied.get(store.origin, 0)) or self._held < held < self._begun:
            # Two runs share an origin, so their logs cannot be merged. After the next start that would not show.
            name = _PREFIX + b"%012x" % store.store_id
            store.system_set(name, msgspec.msgpack.encode([hello.region, hello.node, held]))
        try:
            check_folder(store)
        except StaleStoreError as error:
            self._emit(Fail(error))
            raise PeerError(str(error), cause="stale_store") from None
        self._check_earlier_runs(hello.applied)

    def review(self, now: float) -> None:
        """As `check`, for updates that have arrived since the hellos. Call it periodically."""
        if now >= self._review_at:
            self._review_at = now + REVIEW_SECONDS
            self._check_earlier_runs(self.store.applied)

    def _is_forgotten(self, origin: int) -> bool:
        """Each run begins with a write, which only a rollback removes from a synced log."""
        return origin not in self._known_origins and has_kept_log(self.store, origin)

    def _check_earlier_runs(self, applied: Mapping[int, int]) -> None:
        store, last = self.store, self.store.predecessor
        unknown = [
            origin
            for origin, timestamp in applied.items()
            if origin >> 16 == store.store_id
            and origin != store.origin
            and origin > self._rolled_back_origin
            and ((origin, timestamp) > (last.origin, last.timestamp_max) or self._is_forgotten(origin))
        ]
        if unknown and last.origin:
            newest = max(store.origin, *unknown, rolled_back_origin(store))
            store.system_set(rollback_name(store.store_id), msgspec.msgpack.encode(newest))
            error = RolledBackError(
                f"the data directory was rolled back or copied: peers have later writes of its store, with the origin "
                f"{max(unknown):016x}. The node starts again, and recovers them"
            )
            self._emit(Fail(error))
            raise PeerError(str(error), cause="rolled_back")
