"""Tracks which partitions this node has in full as the ring changes, persists that, and announces it. Sans-I/O.

The replication machine drives it. It owns the scheduler of reconciliations and its callers, in order of priority:
fills.py, hand_off.py, survey.py, repairs.py and anti_entropy.py.

Invariants: a partition is announced as filled only if it is. The filled partitions, those to hand off and those to
purge are disjoint.
"""

import random
from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

import msgspec

from everwrite.api.database import Database
from everwrite.errors import ReadOnlyError
from everwrite.server.common.placement.ring import Assignment, Phase, Ring, bitmap_of, partitions_in
from everwrite.server.replication.protocol.peer import Peer
from everwrite.server.replication.protocol.protocol import State
from everwrite.server.replication.protocol.receiver import Receiver
from everwrite.server.replication.protocol.replicated_store import has_kept_log
from everwrite.server.replication.protocol.reports import Reporter, former_stores, has_run, origin_names
from everwrite.server.replication.protocol.ring.membership import Membership
from everwrite.server.replication.protocol.sender import Sender
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.protocol.system_entries import FilledEntry, filled_name
from everwrite.server.replication.protocol.wire.messages import Message, Reconcile, Reconciling, RingState
from everwrite.server.replication.replicator.region import Region
from everwrite.server.replication.replicator.repair.anti_entropy import Comparisons
from everwrite.server.replication.replicator.repair.backlog_waits import BacklogWaits
from everwrite.server.replication.replicator.repair.fill_horizon import FillHorizon
from everwrite.server.replication.replicator.repair.fills import Fills
from everwrite.server.replication.replicator.repair.hand_off import HandOff
from everwrite.server.replication.replicator.repair.horizon_trust import HorizonTrust
from everwrite.server.replication.replicator.repair.reconciliations import Reconciliations
from everwrite.server.replication.replicator.repair.repairs import Repairs
from everwrite.server.replication.replicator.repair.scheduler import Scheduler, holdings_by_node
from everwrite.server.replication.replicator.repair.survey import Survey
from everwrite.server.replication.replicator.state_gate import StateGate
from everwrite.util.quantities import plural

__all__ = ["Filling", "filled_partitions"]

PURGE_INTERVAL: Final = 0.02
# How often is looked at what nobody announces, and how soon again at what a full disk has prevented.
LOOK_INTERVAL: Final = 1.0
# A catch-up leaves out a region whose backlog lasts longer: that must not keep this one from recovering.
LAGGING_SECONDS: Final = 10.0


def filled_partitions(store: Database) -> bytes:
    """The partitions that a store, taken from its node, was held to have when that last wrote it down (a bitmap; empty:
    all)."""
    noted = store.system_get(filled_name(store.store_id))
    return msgspec.msgpack.decode(noted, type=FilledEntry).filled if noted else b""


class Filling:
    """Tracks this node's fills. It tells `region` whether the node counts for quorums, `reporter` if it may report."""

    def __init__(
        self,
        store: Database,
        membership: Membership,
        region: Region,
        reporter: Reporter,
        reconciliations: Reconciliations,
        state_gate: StateGate,
        horizon: FillHorizon,
        settings: ReplicationSettings,
        rng: random.Random,
    ) -> None:
        self.reconciliations = reconciliations
        self._state_gate = state_gate
        self._store = store
        self._own = membership.identity
        self._membership = membership
        self._peers = membership.peers
        self._region = region
        self._reporter = reporter
        self._name = filled_name(store.store_id)
        self._is_first_run = not has_run(store)  # a tool may have opened the store before
        self._ring: Ring | None = None
        self._rings: Mapping[str, Ring] = {}
        # Whether the streams carried less than everything: then the vector doesn't tell what is here before a survey.
        self._restricted = False
        self._vectors = False
        self._filled: set[int] = set()
        self._fills = Fills(store, membership, horizon, settings.request_timeout)
        self._hand_off = HandOff(store, membership, reporter, settings.leaving_patience)
        self._survey = Survey(store, membership, settings.leaving_patience)
        self._comparisons = Comparisons(membership, settings, rng, self._filled)
        # What an operator asks for, what a proof needs, and what a node that was away does.
        self.repairs = Repairs(membership, self._filled)
        self.proofs = Repairs(membership, self._filled, BacklogWaits(membership, settings))
        self.catching_up = Repairs(membership, self._filled, BacklogWaits(membership, settings), LAGGING_SECONDS)
        # A proof may wait for a whole backlog, so it must not come before the catch-up.
        queues = [each.queue for each in (self._survey, self.repairs, self.catching_up, self.proofs, self._comparisons)]
        self._scheduler = Scheduler(
            membership, reconciliations, [self._fills, self._hand_off, *queues], settings.reconcile_retry,
            self._wake_up, horizon, self._filled,
        )  # fmt: skip
        self._look_at = float("-inf")
        self._blocked_until = float("-inf")
        self._wake = True
        self._filled_total = 0
        self._trust = HorizonTrust(membership)

    # -- figures ----------------------------------------------------------------------------------

    def status(self) -> dict[str, Any]:
        """What /v1/status shows."""
        ring = self._ring
        return {
            "epoch": ring.epoch if ring is not None else 0,
            "sharded": ring is not None and ring.sharded,
            "partitions": ring.partitions if ring is not None else 0,
            "moving": len(ring.moving()) if ring is not None else 0,
            "held": len(self._membership.holdings()),
            "filled": len(self._filled),
            "leaving": len(self._hand_off.leaving),
            "purging": len(self._hand_off.purging),
            "reconciliations": len(self.reconciliations),
            "bytes_moved": self.reconciliations.bytes,
        }

    def fills(self) -> list[dict[str, Any]]:
        """The partitions that are being filled, from whom each has been, and whom or what it waits for."""
        return self._fills.status(self._scheduler.busy)

    def statistics(self) -> dict[str, int]:
        """Flat counters."""
        status = self.status()
        return {
            "ring_epoch": status["epoch"],
            "ring_moving": status["moving"],
            **{f"partitions_{name}": status[name] for name in ("held", "filled", "leaving", "purging")},
            "partitions_filled_total": self._filled_total,
            "partitions_handed_off_total": self._hand_off.handed_off,
            "partitions_purged_total": self._hand_off.purged,
            "partitions_compared_total": self._comparisons.compared,
            **self.reconciliations.statistics(),
        }

    @property
    def steady(self) -> bool:
        """Whether `note_changes` has nothing to do, however far the logs come."""
        return not (self._wake or self._fills or self.reconciliations.next_time() is not None)

    # -- what the replicator drives ---------------------------------------------------------------

    def start(self, now: float) -> None:
        """Begin with what is known from before."""
        noted = self._store.system_get(self._name)
        ring = self._membership.ring
        held: frozenset[int] = frozenset()
        epoch = 0
        if noted:
            entry = msgspec.msgpack.decode(noted, type=FilledEntry)
            held, epoch = partitions_in(entry.held), entry.epoch
            self._restricted, self._survey.patched = entry.restricted, entry.patched
            self._membership.unverified = partitions_in(entry.unverified)
            self._trust.lacking = partitions_in(entry.may_lack)
            if has_kept_log(self._store, entry.origin):
                self._filled.update(partitions_in(entry.filled))
            self._hand_off.start(partitions_in(entry.leaving), partitions_in(entry.purging))
            self._show_leaving()
        elif ring is not None and self._region.completeness.complete:
            # While the applied vector told what is here nothing was written down but that.
            self._filled.update(self._membership.holdings())
        if ring is not None and (former := self._entry_of_original(ring)) is not None:
            # Otherwise the keys of the partitions that the original was giving up would stay forever.
            held = partitions_in(former.held)
            self._hand_off.start(partitions_in(former.leaving), partitions_in(former.purging))
        if ring is not None:
            self._filled -= partitions_in(self._store.unfilled_partitions(ring.bits)) - self._membership.unverified
        # A crash may have lost the survey request of a first contact. Repeat it unless that region's log has arrived.
        met = {self._own.region, *(region for region, _ in origin_names(self._store).values())}
        self._rings = {region: each for region, each in self._membership.rings().items() if region in met}
        self._follow(now, held, epoch)
        self._comparisons.start()

    def _entry_of_original(self, ring: Ring) -> FilledEntry | None:
        """At the first start of a copied directory, the entry of the store that it was, if that fits the ring."""
        if not self._is_first_run:
            return None
        stores = former_stores(self._store, self._own)
        if not stores or not (noted := self._store.system_get(filled_name(stores[0]))):
            return None
        entry = msgspec.msgpack.decode(noted, type=FilledEntry)
        return entry if entry.epoch <= ring.epoch and len(entry.held) == len(bitmap_of((), ring.partitions)) else None

    def handle(self, now: float, link: Receiver | Sender, message: Message) -> bool:
        """Take a message of a reconciliation; False when it isn't one. Raises what joining states raises."""
        if isinstance(message, Reconcile) and isinstance(link, Sender):
            self.reconciliations.take_question(now, link, message)
        elif isinstance(message, Reconciling) and isinstance(link, Receiver):
            self.reconciliations.take_answer(now, link, message)
        else:
            self._wake |= isinstance(message, RingState)
            return False
        return True

    def greeted(self, peer: Peer) -> None:
        """A peer is there."""
        self._wake = True
        self._membership.link_changed()
        self._comparisons.greeted(peer)

    def link_lost(self, now: float, link: Receiver | Sender) -> None:
        """A connection is gone."""
        self.reconciliations.link_lost(now, link)
        self._membership.link_changed()

    def note_changes(self, now: float) -> bool:
        """At the end of an event: do what has become possible. True when this node counts for quorums from now on.

        Raises ReadOnlyError when the disk is full: then it is tried again a second later.
        """
        if now < self._blocked_until:
            return False
        try:
            return self._note_changes(now)
        except ReadOnlyError:
            self._blocked_until = now + LOOK_INTERVAL
            self._wake = True
            raise

    def _note_changes(self, now: float) -> bool:
        self._follow_rings()
        ring, before = self._membership.ring, self._ring
        if ring is not before or self._vectors != self._may_go_by_vectors():
            held = before.holdings(self._own.node) if before is not None else frozenset[int]()
            self._follow(now, held, before.epoch if before is not None else 0)
        complete = self._region.complete
        if self._vectors:
            if complete and len(self._filled) < len(self._membership.holdings()):
                self._filled.update(self._membership.holdings())
                self._wake = True
        elif self._fills:
            self._wake |= self._fills.open(now)
        self.reconciliations.go_on(now)
        if not self._wake:
            return False
        self._wake = False
        self._hand_off.look(now)
        self._fill(self._fills.complete(now, self.reconciliations.ahead, self._state_gate.admits))
        if not (self._fills or self._hand_off):
            self.reconciliations.ahead = {}
        if self._survey.look(now, restricted=self._restricted, filled=not (self._fills or self._hand_off)):
            self._trust_vector()
        self._scheduler.dispatch(now)
        self._tell()
        return self._region.complete and not complete

    def tick(self, now: float, detours: Collection[str]) -> None:
        """Do what is due. `detours` are those of the link monitor. Raises ReadOnlyError when the disk is full."""
        self._wake |= self._comparisons.tick(now) | self._fills.tick(now)
        if (retry_at := self._scheduler.next_time()) is not None and retry_at <= now:
            self._wake = True
        if self._look_at > now:
            return
        self._look_at = now + LOOK_INTERVAL
        self._wake = True
        self._comparisons.look(now, detours)
        if self._purge():
            self._look_at = now + PURGE_INTERVAL
        self._write_down()

    def next_time(self) -> float | None:
        """When `tick` or `note_changes` has something to do; None: not before something happens."""
        times = [self.reconciliations.next_time(), self._comparisons.next_time()]
        asked_for = self.repairs.running or self.proofs.running or self.catching_up.running
        if not self._vectors or self._comparisons.queue or asked_for or self._membership.residency.active:
            times += [self._look_at, self._scheduler.next_time(), self._fills.next_time()]
        due = [at for at in times if at is not None]
        return max(min(due), self._blocked_until) if due else None

    def repair(self, *, dry_run: bool, thorough: bool) -> bool:
        """Begin a repair; see `Repairs.start`."""
        self._wake = True
        return self.repairs.start(dry_run=dry_run, thorough=thorough)

    def catch_up(self) -> bool:
        """Begin `catching_up`, a comparison that brings this node what others have."""
        self._wake = True
        return self.catching_up.start()

    def refill(self, now: float, partitions: Collection[int]) -> None:
        """Fill these partitions again, so that the caller may drop keys of them. Raises StorageError."""
        before = self._ring
        self._restricted = True
        self._filled.difference_update(partitions)
        self._fills.remove(self._fills.partitions & {*partitions})
        self._follow(now, before.holdings(self._own.node) if before else frozenset(), before.epoch if before else 0)

    def request_survey(self) -> None:
        """Have a survey fetch what streams have skipped, as after a fill."""
        self._survey.patched = self._wake = True

    def restart_survey(self) -> None:
        """As `request_survey`, but no earlier comparison counts."""
        self._survey.restart()
        self._wake = True

    def watch_entries(self, fetched: Callable[[], object]) -> None:
        """Call `fetched` whenever a survey has brought system entries."""
        self._survey.entry_watchers.append(fetched)

    def survey_left(self) -> int | None:
        """The partitions that the survey has yet to compare, summed over the peers; None if none is due."""
        return self._survey.left if self._survey.patched else None

    def problems(self) -> list[str]:
        """The writes that this node lacks and the logs may not bring. A home that moves here needs them."""
        found = [f"lacks earlier writes of {author}" for author in self._survey.missing_tails()]
        found += ["may lack older keys"] * self._survey.is_overdue
        if self._survey.left:
            progress = f"it has {plural(self._survey.left, 'partition comparison')} left"
        else:
            progress = "it fetches them once every data node is reachable and no region is rebalancing"
        return [f"node {self._own.region}/{self._own.node} {text}: {progress}" for text in found]

    def prove(self, after: Mapping[int, int]) -> bool:
        """Begin the comparisons of a proof, `proofs`; see `convergence`."""
        self._wake = True
        return self.proofs.start(after=after)

    # -- the ring has changed ---------------------------------------------------------------------

    def _follow_rings(self) -> None:
        """Adapt the queued comparisons to the rings of all regions.

        First contact with a region that has rebalanced requires a survey, because its logs skip purged partitions.
        Garbage collection must wait for it: behind the horizon, a key that never arrived would count as deleted.
        """
        known, self._rings = self._rings, self._membership.rings()
        if self._rings is known or not self._membership.stores:
            return
        self._comparisons.queue.retain(holdings_by_node(self._membership))
        for repairs in (self.repairs, self.proofs, self.catching_up):
            repairs.rings_changed()
        met = self._rings.keys() - known.keys() - {self._own.region}
        if any(self._rings[region].sharded and self._rings[region].epoch > 1 for region in met):
            self.request_survey()

    def _may_go_by_vectors(self) -> bool:
        """Whether the applied vector tells what is here: every stream carried everything, and neighbours relay."""
        return not self._restricted and self._membership.ring is not None and not self._membership.anywhere_sharded

    def _trust_vector(self) -> None:
        """All is here that lies behind the applied vector; where streams carry everything, go by it from now on."""
        self._trust.verify()
        if self._survey.claims:
            self._store.claim(self._survey.claims)
        self._survey.finish()
        if self._membership.anywhere_sharded:
            return
        self._region.completeness.declare()
        # Nothing has to be written down any more but the vector.
        self._store.system_set(self._name, b"")
        self.reconciliations.uncommitted = True
        self._restricted = False
        self._vectors = self._may_go_by_vectors()

    def _follow(self, now: float, held: frozenset[int], epoch: int) -> None:
        """Go by the ring that membership goes by now, having held some partitions by the ring of `epoch` before."""
        ring = self._membership.ring
        holdings, own = self._membership.holdings(), self._own.node
        restricted = self._restricted or bool(self._membership.wanted()) or (ring is not None and ring.sharded)
        if ring is None:
            self._restricted = restricted
            return
        kept = {p for p in self._filled & holdings if not (epoch and _joins(ring.assignments[p], own, epoch))}
        had = self._filled | held
        if restricted and (unfilled := holdings.difference(kept, self._fills.partitions)):
            # First of all: should that fail, all is as it was, but for the quorums: others go on with theirs.
            try:
                self._store.mark_unfilled(bitmap_of(unfilled, ring.partitions), ring.bits)
            except ReadOnlyError:
                whole = not any(self._own.node in ring.read_set(partition) for partition in holdings - kept)
                told = frozenset(kept | (had - holdings) | set(self._hand_off.leaving))
                self._membership.tell_filled(ring, frozenset(kept), told, whole)
                raise
        before, self._ring, self._restricted = self._ring, ring, restricted
        self._vectors = self._may_go_by_vectors()
        self._hand_off.ring_changed(now, had)
        self._show_leaving()
        self._filled.intersection_update(kept)
        self._membership.unverified &= holdings
        self._fills.follow(ring, () if self._vectors else holdings - kept)
        self._wake = True
        wanted = self._membership.wanted()
        for peer in self._peers:
            if peer.receiver is not None and peer.receiver.session.state is not State.CLOSED:
                self._membership.send(peer.receiver, peer.receiver.want(wanted))
        self._comparisons.ring_changed(now, before)
        self._tell()

    def _show_leaving(self) -> None:
        self._membership.leaving = self._hand_off.whole
        self.reconciliations.drop_unheld()

    def is_settled(self, epoch: int) -> bool:
        """Whether the store has exactly the node's partitions of that ring: none to fill, survey or purge."""
        if self._ring is None or self._ring.epoch != epoch:
            return False
        return not (self._fills or self._survey.patched or self._hand_off)

    def _tell(self) -> None:
        """Tell what is filled, and what that means for quorums and for the collection of what was deleted."""
        if self._ring is None:
            return
        complete = None
        if not self._vectors:
            complete = not any(self._own.node in self._ring.read_set(p) for p in self._fills.partitions)
        self._reporter.paused = bool(self._fills)
        self._membership.leaving = self._hand_off.whole
        self._membership.vouches = self._vectors or not (self._survey.patched or self._fills or self._hand_off)
        self._membership.vouches &= not self._membership.residency.own.surveys
        self._trust.update(self._ring, self._filled)
        told = frozenset(self._filled.union(self._hand_off.leaving))
        self._membership.tell_filled(self._ring, frozenset(self._filled), told, complete)
        self._write_down()

    def _write_down(self, filling: Collection[int] = ()) -> None:
        """Log the state, with the partitions that are about to be marked as filled. It does not wait for the disk."""
        ring = self._ring
        if ring is None or self._vectors:
            return
        sets = (self._membership.holdings(), {*self._filled, *filling}, self._hand_off.leaving, self._hand_off.purging)
        held, filled, leaving, purging = (bitmap_of(each, ring.partitions) for each in sets)
        unfilled, unverified = self._fills.partitions - {*filling}, self._membership.unverified
        lacking = (self._trust.lacking & unverified) | (unfilled - self._fills.gained(unfilled))
        noted = FilledEntry(
            self._store.origin, ring.epoch, self._restricted, held, filled, leaving, purging, self._survey.patched,
            bitmap_of(unverified, ring.partitions), bitmap_of(lacking, ring.partitions),
        )  # fmt: skip
        entry = msgspec.msgpack.encode(noted)
        if self._store.system_get(self._name) != entry:
            self._store.system_set(self._name, entry, wait=False)
            self.reconciliations.uncommitted = True

    # -- results of reconciliations ---------------------------------------------------------------

    def _wake_up(self) -> None:
        self._wake = True

    def _fill(self, partitions: list[int]) -> None:
        """These are filled."""
        if not partitions:
            return
        assert self._ring is not None, "filled without a ring"
        self._survey.patched = True
        gained = self._fills.gained(partitions)
        marked = self._trust.note_filled(partitions, gained, self._fills.with_verified_source(partitions))
        self._trust.update(self._ring, self._filled)
        # The entry comes first, so that one fsync covers both. Recovery checks it against the marks.
        self._write_down(partitions)
        self._store.mark_filled(bitmap_of(marked, self._ring.partitions), self._ring.bits)
        self._fills.remove(partitions)
        self._filled.update(partitions)
        self._filled_total += len(partitions)

    def _purge(self) -> bool:
        """Purge a portion of what no peer can ask for the states of any more; True when there may be more of it."""
        ready = self._hand_off.ready(self._scheduler.busy) if self._ring is not None else set()
        if not ready:
            return False
        if self._hand_off.begin_purge(ready):
            self._show_leaving()
            self._tell()
        return self._hand_off.purge(ready)


def _joins(assignment: Assignment, node: str, epoch: int) -> bool:
    """Whether a node is to be filled anew, having gone by the ring of `epoch` before."""
    joins = node in assignment.next and node not in assignment.current
    return joins and assignment.phase is Phase.JOINING and assignment.since > epoch
