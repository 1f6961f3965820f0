"""Hands off the partitions that this node has lost to their new replicas, then purges them.

Sans-I/O; a caller of the scheduler. A partition is reconciled with all of its new replicas, or with a quorum of them
when some have been down for long. It is purged once every peer that may still follow this node's log has acknowledged
that log, because until then a peer may pull the partition's states. A peer that gets the log through a gateway sends no
acknowledgements, so its report counts instead.

Invariant: a partition is either yet to be handed off, or to be purged, or neither.
"""

from collections.abc import Collection, Iterable, Mapping, Set
from typing import Final

import msgspec

from everwrite.api.database import Database
from everwrite.api.reconciled import Reconciled
from everwrite.crdt.clock import covers, merge
from everwrite.crdt.retirement import unfold
from everwrite.crdt.stability import report_name
from everwrite.server.common.placement.ring import bitmap_of, quorum_of
from everwrite.server.replication.protocol.peer import Peer
from everwrite.server.replication.protocol.reports import Reporter
from everwrite.server.replication.protocol.ring.membership import Membership
from everwrite.server.replication.protocol.system_entries import ReportEntry
from everwrite.server.replication.replicator.repair.scheduler import Job, connected_peers

__all__ = ["HandOff"]

PURGE_KEYS: Final = 1000


class HandOff:
    """Hands off lost partitions. It waits `patience` seconds for new replicas that are down."""

    def __init__(self, store: Database, membership: Membership, reporter: Reporter, patience: float) -> None:
        self.handed_off = 0
        self.purged = 0
        self._store = store
        self._membership = membership
        self._reporter = reporter
        self._patience = patience
        # Who has what is handed off already, and since when it is.
        self._leaving: dict[int, set[str]] = {}
        self._since: dict[int, float] = {}
        # What is to be purged, once this node's log is acknowledged up to there; and what a purge has begun with.
        self._purging: dict[int, Mapping[int, int]] = {}
        self._begun: set[int] = set()

    def __bool__(self) -> bool:
        return bool(self._leaving or self._purging)

    @property
    def leaving(self) -> Collection[int]:
        """What is yet to be handed off."""
        return self._leaving.keys()

    @property
    def purging(self) -> Collection[int]:
        """What was handed off and is yet to be purged."""
        return self._purging.keys()

    @property
    def whole(self) -> frozenset[int]:
        """What isn't held any more, but is all here."""
        return frozenset((self._leaving.keys() | self._purging.keys()) - self._begun)

    def start(self, leaving: Iterable[int], purging: Iterable[int]) -> None:
        """Begin with what was written down."""
        self._leaving = {partition: set() for partition in leaving}
        self._purging = {partition: self._marks() for partition in purging}

    def ring_changed(self, now: float, had: Collection[int]) -> None:
        """The ring is another one; this node had `had` in full, or held it."""
        holdings = self._membership.holdings()
        leaving = (self._leaving.keys() | had) - holdings - self._purging.keys()
        self._leaving = {partition: self._leaving.get(partition, set()) for partition in leaving}
        self._since = {partition: self._since.get(partition, now) for partition in leaving}
        self._purging = {p: marks for p, marks in self._purging.items() if p not in holdings}
        # What comes back in the middle of its purge is whole again when it leaves once more.
        self._begun &= self._purging.keys()

    def due(self, now: float, name: str) -> Set[int]:
        """The partitions that are yet to be handed off to a node, once it has adopted this node's ring."""
        ring, state = self._membership.ring, self._membership.states.get(name)
        if ring is None or state is None or state.epoch < ring.epoch:
            return set()
        return {p for p, met in self._leaving.items() if name in ring.read_set(p) and name not in met}

    def job(self, name: str, partitions: frozenset[int]) -> Job:
        """A comparison of the live keys."""

        def done(_result: Reconciled) -> None:
            for partition in self._leaving.keys() & partitions:
                self._leaving[partition].add(name)

        return Job(on_done=done)

    def look(self, now: float) -> bool:
        """Look what is handed off by now; whether anything is."""
        ring = self._membership.ring
        there = connected_peers(self._membership)
        done = []
        for partition, met in self._leaving.items() if ring is not None else ():
            assert ring is not None, "no partition without a ring"
            holders = ring.read_set(partition)
            # The others compare with who was away, once it is back.
            away = self._since[partition] + self._patience <= now and met >= {n for n in holders if n in there}
            if met >= set(holders) or (away and len(met & set(holders)) >= quorum_of(len(holders))):
                done.append(partition)
        for partition in done:
            del self._leaving[partition], self._since[partition]
            self._purging[partition] = self._marks()
            self.handed_off += 1
        return bool(done)

    def ready(self, busy: Collection[int]) -> set[int]:
        """What is to be purged now: not what is `busy` being compared, and would only come back."""
        if not self._purging:
            return set()
        ring, own = self._membership.ring, self._membership.identity.node
        peers = [peer for peer in self._membership.peers if not peer.former]
        held = [peer.acked for peer in peers if peer.sender is not None]
        # Whoever the ring has left out nobody follows any more, once they have learned of it.
        if ring is not None and own in ring.nodes:
            held += self._poll_reports([peer for peer in peers if peer.sender is None and self._stores_keys(peer)])
        return {
            partition
            for partition, marks in self._purging.items()
            if partition not in busy and all(covers(each, marks) for each in held)
        }

    def _stores_keys(self, peer: Peer) -> bool:
        """False for a ring member without the data role, which follows no other region's log."""
        ring = self._membership.ring_of(peer.region)
        return ring is None or peer.node not in ring.nodes or peer.node in ring.data_nodes()

    def _report_of(self, peer: Peer) -> ReportEntry:
        entry = self._store.system_get(report_name(peer.origin >> 16)) if peer.origin else None
        try:
            report = msgspec.msgpack.decode(entry or b"", type=ReportEntry)
        except msgspec.DecodeError:  # none yet, or of a later release
            return ReportEntry({})
        report.applied = unfold(report.applied, report.folded or {}, self._store.applied) or report.applied
        return report

    def _poll_reports(self, peers: Iterable[Peer]) -> list[dict[int, int]]:
        """The vectors that these peers are known to hold. Asks for new reports if a purge needs more."""
        needed = merge(*self._purging.values())
        vectors, lagging_clocks_ms = [], []
        for peer in peers:
            report = self._report_of(peer)
            # This equals an acknowledgement: with durability `always`, the peer has synced before sending its report.
            vectors.append(merge(peer.acked, report.applied, report.unsynced))
            if not covers(vectors[-1], needed):
                lagging_clocks_ms.append(report.clock_ms)
        if lagging_clocks_ms:
            self._reporter.request_reports(self._store.now_ms(), lagging_clocks_ms)
        return vectors

    def begin_purge(self, ready: set[int]) -> bool:
        """From now on these aren't whole any more; whether some of them were."""
        anew = not ready <= self._begun
        self._begun |= ready
        return anew

    def purge(self, ready: set[int]) -> bool:
        """Purge a portion; True when there may be more of it."""
        ring = self._membership.ring
        assert ring is not None, "nothing is purged without a ring"
        if self._store.purge(bitmap_of(ready, ring.partitions), ring.bits, PURGE_KEYS) > 0:
            return True
        self._begun -= ready
        for partition in ready:
            del self._purging[partition]
        self.purged += len(ready)
        return False

    def _marks(self) -> dict[int, int]:
        """How far this node's own log, of all its incarnations, has come."""
        return {o: stamp for o, stamp in self._store.applied.items() if o >> 16 == self._store.store_id}
