"""Anti-entropy: compares shared partitions with other replicas periodically, and after a node has died or left.

Sans-I/O; it feeds a queue of the scheduler. A dead node's last writes may have reached only some replicas, and no log
will bring them to the others (Demers et al., *Epidemic algorithms for replicated database maintenance*, PODC 1987).
"""

import random
from collections.abc import Collection, Iterable

from everwrite.api.reconciled import Reconciled
from everwrite.server.common.placement.ring import Ring
from everwrite.server.replication.protocol.peer import Peer, called
from everwrite.server.replication.protocol.ring.membership import Membership
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.replicator.repair.backlog_waits import BacklogWaits
from everwrite.server.replication.replicator.repair.scheduler import Queue, connected_peers

__all__ = ["Comparisons"]


class Comparisons:
    """Schedules anti-entropy. `filled` has the partitions that this node has in full; its owner keeps it current.

    Invariant: what is due with a node of the region is held by both of them.
    """

    def __init__(
        self, membership: Membership, settings: ReplicationSettings, rng: random.Random, filled: Collection[int]
    ) -> None:
        self.compared = 0
        self._membership = membership
        self._own = membership.identity
        self._peers = membership.peers
        self._settings = settings
        self._rng = rng
        self._filled = filled
        self._waits = BacklogWaits(membership, settings)
        # A node that no longer holds a partition may have purged it, and would keep what it got now for ever.
        self.queue = Queue(
            lambda name: filled if "/" in name else self._common(name), self._count, self._waits.postpones
        )
        self._at: dict[str, float] = {}  # when all of it is due again
        # Nodes that aren't there, and since when; those that have to be compared with once they are.
        self._gone_since: dict[str, float] = {}
        self._mourned: set[str] = set()
        # What nodes hold no longer, and that they haven't said to have handed off.
        self._owed: dict[str, set[int]] = {}

    def start(self) -> None:
        """Begin: all others may have come further while this node was away."""
        self._mourned = set(self._neighbours())

    def _count(self, name: str, partitions: frozenset[int], result: Reconciled) -> None:
        self.compared += len(partitions)
        self._waits.job_finished(name)

    def _add(self, name: str, partitions: Iterable[int]) -> None:
        if self._membership.database is not None:
            self.queue.add(name, partitions)

    def greeted(self, peer: Peer) -> None:
        """A peer is there."""
        ring, name = self._membership.ring, str(peer.node)
        if peer.region == self._own.region and name in self._mourned:
            self._mourned.discard(name)
            if ring is not None and ring.sharded:
                self._add(name, self._common(name))

    def ring_changed(self, now: float, before: Ring | None) -> None:
        """The ring is another one than `before`."""
        ring = self._membership.ring
        if ring is None:
            return
        if self._membership.database is not None:
            names = (*self._neighbours(), *self._counterparts())
            self._at = {name: self._at.get(name, now + self._interval()) for name in names}
        for name in before.data_nodes() if before is not None else ():
            if name != self._own.node:
                self._owed.setdefault(name, set()).update(before.holdings(name) if before is not None else ())
        for name, partitions in self._owed.items():
            partitions -= ring.holdings(name)
        self.look(now)

    def tick(self, now: float) -> bool:
        """Note what is due by now; whether anything is."""
        ripe = [name for name, at in self._at.items() if at <= now]
        for name in ripe:
            self._at[name] = now + self._interval()
            self._add(name, self._share(name))
        return bool(ripe)

    def next_time(self) -> float | None:
        """When `tick` has something to do."""
        return min(self._at.values()) if self._at else None

    def look(self, now: float, detours: Collection[str] = ()) -> None:
        """Get a missing node's writes from its co-replicas: once, or repeatedly while a detour reaches it."""
        ring = self._membership.ring
        if ring is None:
            return
        there = connected_peers(self._membership)
        self._look_who_owes(ring, there)
        if not ring.sharded:
            self._gone_since.clear()
            return
        for name in self._neighbours():
            if name in there or (name in self._mourned and name not in detours):
                self._gone_since.pop(name, None)
            elif self._gone_since.setdefault(name, now) + self._settings.stalled_after <= now:
                del self._gone_since[name]
                self._mourned.add(name)
                self._mourn(name, ring.holdings(name))

    def _look_who_owes(self, ring: Ring, there: Collection[str]) -> None:
        """Who holds something no longer hands it off, unless it is gone: then nobody waits for it to come back."""
        for name, partitions in list(self._owed.items()):
            state = self._membership.states.get(name)
            if name not in there:
                self._mourn(name, partitions)
                partitions.clear()
            elif state is not None and state.epoch >= ring.epoch:
                partitions &= state.filled
            if not partitions:
                del self._owed[name]

    def _mourn(self, name: str, partitions: Collection[int]) -> None:
        for other in self._neighbours():
            if other != name:
                self._add(other, self._common(other) & set(partitions))

    def _neighbours(self) -> tuple[str, ...]:
        """The other nodes of the region that store keys."""
        ring = self._membership.ring
        return tuple(name for name in ring.data_nodes() if name != self._own.node) if ring is not None else ()

    def _common(self, name: str) -> set[int]:
        """What this node has filled and another one of the region holds, too."""
        ring = self._membership.ring
        return set(self._filled) & ring.holdings(name) if ring is not None else set()

    def _interval(self) -> float:
        return self._settings.anti_entropy_interval * (0.5 + self._rng.random())

    def _counterparts(self) -> tuple[str, ...]:
        """The nodes of other regions."""
        peers = (peer for peer in self._peers if peer.region != self._own.region and not peer.former)
        return tuple(called(self._own.region, peer) for peer in peers if peer.node is not None)

    def _share(self, name: str) -> set[int]:
        """What is to be compared with a node at intervals: of each pair one of the two sees to it.

        With a node of another region where not everybody has everything, so that nobody relays what a node that is
        gone has told only some: there the first replica of each partition does it.
        """
        ring, own = self._membership.ring, self._own
        region, slash, node = name.rpartition("/")
        if not slash:
            return self._common(name) if own.node < name else set()
        other = self._membership.ring_of(region)
        if ring is None or other is None or own.region > region or not (ring.sharded or other.sharded):
            return set()
        return {
            partition
            for partition in self._filled
            if self._first(own.region, ring.read_set(partition)) == own.node
            and self._first(region, other.read_set(partition)) == node
        }

    def _first(self, region: str, replicas: tuple[str, ...]) -> str | None:
        there = {peer.node for peer in self._peers if peer.region == region and peer.receiver is not None}
        return next((name for name in replicas if name in there or (region, name) == self._own[1:]), None)
