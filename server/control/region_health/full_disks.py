"""Stops a region's growth when its quorums depend on nodes whose disks are full.

A log is applied in order, so a replica without room for one write gets none of the deletes behind it. A leader with a
larger disk must therefore stop while a quorum still has its reserve. Each node announces its state in the system
register `disk/REGION/NODE`.

A nearly full disk also retains little log, so the disk budget slows local writers for a replica that falls behind.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from everwrite.errors import StorageError
from everwrite.server.common.placement.ring import Ring, quorum_of
from everwrite.server.common.util.cadence import next_beat, next_poll, poll_interval

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.replication.protocol.ring.membership import Membership

__all__ = ["FullDisks", "needs_full_replica"]

_FULL: Final = b"full"


def needs_full_replica(ring: Ring, node: str, full: set[str], connected: set[str]) -> bool:
    """Whether one of the replica sets of `node` has no quorum without a node in `full`."""
    sets = {members for partition in ring.holdings(node) for members in ring.write_sets(partition)}
    return any(
        not full.isdisjoint(members) and len(connected.intersection(members) - full) < quorum_of(len(members))
        for members in sets
    )


class FullDisks:
    """Exchanges the state of the region's disks. When its own changes, it tells replication and the election."""

    def __init__(
        self,
        store: Database,
        membership: Membership,
        written: Callable[[], object],
        review_leases: Callable[[], object],
    ) -> None:
        self._store, self._membership = store, membership
        self._written, self._review_leases = written, review_leases
        self._node = membership.identity.node
        self._prefix = f"disk/{membership.identity.region}/".encode()
        self._full: set[str] = set()
        self.refuses_writes = False  # some of this node's partitions have no quorum with room

    async def run(self) -> None:
        """Follow the disks, until cancelled."""
        changes = self._store.user_changes
        self._store.disk.slowest_replica = self._slowest_replica
        while True:
            # The store reports its own failures, and the next round tries again.
            with suppress(StorageError):
                self._review()
            ring = self._membership.ring
            busy = self._store.user_changes != changes and ring is not None and len(ring.data_nodes()) > 1
            changes = self._store.user_changes
            # A lull would delay the announcement, since a disk can change without a write.
            await (next_beat if self._store.disk.is_low else next_poll)(poll_interval(busy=busy))

    def _slowest_replica(self) -> int | None:
        region, acked = self._membership.identity.region, []
        for peer in self._membership.peers:
            sender = peer.sender if peer.region == region and peer.node not in self._full else None
            if sender is not None and not sender.resyncing and sender.behind_since() is not None:
                acked.append(peer.acked.get(self._store.origin, 0))
        return min(acked, default=None)

    def _review(self) -> None:
        ring, store = self._membership.ring, self._store
        names = ring.data_nodes() if ring is not None else ()
        full = self._full = {name for name in names if store.system_get(self._prefix + name.encode()) == _FULL}
        others = full - {self._node}
        store.disk.replicas_full = bool(
            ring is not None and others and needs_full_replica(ring, self._node, others, self._membership.heard())
        )
        full_now = others | {self._node} if store.disk.is_full else others
        self.refuses_writes = bool(
            ring is not None and full_now and needs_full_replica(ring, self._node, full_now, self._membership.heard())
        )
        if self._node in names and (is_full := store.disk.is_full) != (self._node in full):
            store.system_set(self._prefix + self._node.encode(), _FULL if is_full else b"")
            self._written()
            self._review_leases()
