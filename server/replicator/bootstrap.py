"""Which partitions this node has in full, and what it does about the others: fill, hand off, purge, and compare.

Sans-I/O; the replication machine drives it.

**Filling.** From the moment that every stream carries a partition (the peers have confirmed it) this node gets what is
written from then on; what lies before is at or below `a0`, its applied vector of that moment. It reconciles the
partition, thoroughly, with `len(current) - quorum + 1` of its current replicas, each of which has adopted the ring that
brought it here and has come as far as a0: any quorum that acknowledged a write or a delete has one of them, so every
acknowledged one is here then. A replica that has yet to be filled itself counts only when all of them were asked.
Two replicas that don't hear each other never come as far as a0 of each other's logs: after a while they are taken as
they are, and count for the writes of any other node; the node itself has its own.

**Handing off** see hand_off.py, **comparing** anti_entropy.py.

Invariants: what is told as filled is so; `filled`, what is handed off and what is purged have no partition in common.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import msgspec

from everwrite.errors import ReadOnlyError
from everwrite.reconcile import Reconciled
from everwrite.server.peers.expulsions import nodes_out
from everwrite.server.peers.membership import Membership, NodeState
from everwrite.server.peers.messages import Message, Reconcile, Reconciling, RingState
from everwrite.server.peers.peer import Peer, called
from everwrite.server.peers.protocol import State
from everwrite.server.peers.receiver import Receiver
from everwrite.server.peers.replicated_store import ReplicatedStore
from everwrite.server.peers.reports import Reporter
from everwrite.server.peers.sender import Sender
from everwrite.server.peers.settings import ReplicationSettings
from everwrite.server.peers.system_entries import FilledEntry
from everwrite.server.placement.ring import Assignment, Phase, Ring, bitmap_of, partitions_in
from everwrite.server.replicator.anti_entropy import Comparisons
from everwrite.server.replicator.bootstrap_progress import Fill, Meeting
from everwrite.server.replicator.hand_off import HandOff
from everwrite.server.replicator.reconciliations import Reconciliations
from everwrite.server.replicator.region import Region
from everwrite.server.replicator.repairs import Repairs
from everwrite.server.replicator.survey import Survey

__all__ = ["Filling", "filled_partitions"]

# Partitions that one reconciliation is about: what is lost with it, and the keys that it enumerates at once.
PARTITIONS_AT_ONCE: Final = 16
PURGE_INTERVAL: Final = 0.02
# By how much a busy node may give up a write too late.
LATE_SECONDS: Final = 0.5
# How often is looked at what nobody announces, and how soon again at what a full disk has prevented.
LOOK_INTERVAL: Final = 1.0


def filled_partitions(store: ReplicatedStore) -> bytes:
    """The partitions that a store, taken from its node, was held to have when that last wrote it down (a bitmap; empty:
    all)."""
    noted = store.system_get(_name_of(store))
    return msgspec.msgpack.decode(noted, type=FilledEntry).filled if noted else b""


def _name_of(store: ReplicatedStore) -> bytes:
    return b"filled/%012x" % store.store_id


@dataclass(frozen=True, slots=True)
class _Task:
    """What to reconcile with a peer now, how far that one has to be, and what follows from it.

    `thorough`: all that the peer knows is to be known here, not only shown. `dry_run`: nothing is to be changed.
    """

    partitions: frozenset[int]
    after: Mapping[int, int]
    finished: Callable[[frozenset[int], Reconciled], None]
    thorough: bool = False
    dry_run: bool = False


class Filling:
    """See the module. `region` is told whether this node counts for quorums, `reporter` whether it may report."""

    def __init__(
        self,
        store: ReplicatedStore,
        membership: Membership,
        region: Region,
        reporter: Reporter,
        reconciliations: Reconciliations,
        settings: ReplicationSettings,
        rng: random.Random,
    ) -> None:
        self.reconciliations = reconciliations
        reconciliations.covers = self._covers
        reconciliations.holds = self._holds
        self._store = store
        self._own = membership.identity
        self._membership = membership
        self._peers = membership.peers
        self._region = region
        self._reporter = reporter
        self._settings = settings
        self._name = _name_of(store)
        self._ring: Ring | None = None
        # Whether the streams carried less than everything: then the vector doesn't tell what is here before a survey.
        self._restricted = False
        self._vectors = False
        self._filled: set[int] = set()
        self._fills: dict[int, Fill] = {}
        self._hand_off = HandOff(store, membership, settings.leaving_patience)
        self._survey = Survey(store, membership, settings.leaving_patience)
        self._busy: set[int] = set()
        self._refused: set[str] = set()  # nodes that haven't got as far as they were asked to, or not in time
        self._comparisons = Comparisons(membership, settings, rng, self._filled)
        # What an operator asks for, what a proof needs, and what a node that was away does.
        self._asked_for = tuple(Repairs(membership, self._filled) for _ in range(3))
        self.repairs, self.proofs, self.catching_up = self._asked_for
        self._retry_at: dict[str, float] = {}
        self._look_at = float("-inf")
        self._blocked_until = float("-inf")
        self._wake = True
        self._filled_total = 0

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
        wanted = self._membership.wanted()
        silent = sorted(str(p) for p in self._peers if p.receiver is not None and not p.receiver.carries(wanted))
        return [
            {
                "partition": partition,
                "filled_from": sorted(fill.met),
                "needed": fill.needed(self._own.node),
                "waits_for": silent if fill.after is None else fill.missing(self._own.node),
                "under_way": partition in self._busy,
            }
            for partition, fill in sorted(self._fills.items())
        ]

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
            # An origin that goes on has lost nothing; with durability `always` none has.
            if entry.origin == self._store.origin or self._store.durability == "always":
                self._filled.update(partitions_in(entry.filled))
            self._hand_off.start(partitions_in(entry.leaving), partitions_in(entry.purging))
        elif ring is not None and self._region.completeness.complete:
            # While the applied vector told what is here nothing was written down but that.
            self._filled.update(self._membership.holdings())
        if ring is not None:
            self._filled -= partitions_in(self._store.unfilled_partitions(ring.bits))
        self._follow(now, held, epoch)
        self._comparisons.start()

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
            self._open(now)
        self.reconciliations.go_on(now)
        if not self._wake:
            return False
        self._wake = False
        self._hand_off.look(now)
        self._retry_at = {name: at for name, at in self._retry_at.items() if at > now}
        gone = nodes_out(self._store, self._own.region, self._near()) if self._fills else ()
        self._fill([p for p, fill in self._fills.items() if not fill.lacks(self._own.node, gone)])
        if self._survey.look(now, restricted=self._restricted, filled=not (self._fills or self._hand_off)):
            self._trust_vector()
        self._dispatch(now)
        self._tell()
        return self._region.complete and not complete

    def tick(self, now: float) -> None:
        """Do what is due. Raises ReadOnlyError when the disk is full."""
        self._wake |= self._comparisons.tick(now)
        if any(at <= now for at in self._retry_at.values()):
            self._wake = True
        if self._look_at > now:
            return
        self._look_at = now + LOOK_INTERVAL
        self._wake = True
        self._comparisons.look(now)
        if self._purge():
            self._look_at = now + PURGE_INTERVAL
        self._write_down()

    def next_time(self) -> float | None:
        """When `tick` or `note_changes` has something to do; None: not before something happens."""
        times = [self.reconciliations.next_time(), self._comparisons.next_time()]
        asked_for = self.repairs.running or self.proofs.running or self.catching_up.running
        if not self._vectors or self._comparisons or asked_for:
            times += [self._look_at, *self._retry_at.values()]
        due = [at for at in times if at is not None]
        return max(min(due), self._blocked_until) if due else None

    def repair(self, *, dry_run: bool, thorough: bool) -> bool:
        """Begin a repair; see `Repairs.start`."""
        self._wake = True
        return self.repairs.start(dry_run=dry_run, thorough=thorough)

    def catch_up(self) -> bool:
        """Begin a comparison that brings this node what others have, `catching_up`."""
        self._wake = True
        return self.catching_up.start()

    def prove(self, after: Mapping[int, int]) -> bool:
        """Begin the comparisons of a proof, `proofs`; see `convergence`."""
        self._wake = True
        return self.proofs.start(after=after)

    # -- the ring has changed ---------------------------------------------------------------------

    def _may_go_by_vectors(self) -> bool:
        """Whether the applied vector tells what is here: every stream carried everything, and neighbours relay."""
        return not self._restricted and self._membership.ring is not None and not self._membership.anywhere_sharded

    def _trust_vector(self) -> None:
        """All is here that lies behind the applied vector; where streams carry everything, go by it from now on."""
        if self._survey.claims:
            self._store.claim(self._survey.claims)
        self._survey.patched = False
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
        if restricted and (unfilled := holdings.difference(kept, self._fills)):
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
        # What others ask may be about what isn't held here any more.
        self.reconciliations.stop_answering()
        self._refused.clear()
        self._filled.intersection_update(kept)
        self._fills = {p: self._fill_of(p, ring.assignments[p]) for p in holdings - kept} if not self._vectors else {}
        self._wake = True
        wanted = self._membership.wanted()
        for peer in self._peers:
            if peer.receiver is not None and peer.receiver.session.state is not State.CLOSED:
                self._membership.send(peer.receiver, peer.receiver.want(wanted))
        self._comparisons.ring_changed(now, before)
        self._tell()

    def _fill_of(self, partition: int, assignment: Assignment) -> Fill:
        """The fill that is under way already, unless its replicas have changed."""
        fill = self._fills.get(partition)
        if fill is None or fill.assignment.current != assignment.current or fill.assignment.since < assignment.since:
            return Fill(assignment)
        fill.assignment = assignment
        return fill

    def _open(self, now: float) -> None:
        """Note how far this node is once every stream carries what is to be filled."""
        opening = [fill for fill in self._fills.values() if fill.after is None]
        wanted = self._membership.wanted()
        if not opening or any(p.receiver is not None and not p.receiver.carries(wanted) for p in self._peers):
            return
        after = dict(self._store.applied)
        # Whoever follows this node's log from before has to be told what the log lacks: nothing of its own updates.
        self._store.note_gap({o: stamp for o, stamp in after.items() if o >> 16 != self._store.store_id})
        for fill in opening:
            fill.after, fill.opened_at = after, now
        self._wake = True

    def _tell(self) -> None:
        """Tell what is filled, and what that means for quorums and for the collection of what was deleted."""
        if self._ring is None:
            return
        complete = None
        if not self._vectors:
            complete = not any(self._own.node in self._ring.read_set(partition) for partition in self._fills)
        self._reporter.paused = bool(self._fills)
        self._membership.leaving = self._hand_off.whole
        self._membership.vouches = self._vectors or not (self._survey.patched or self._fills or self._hand_off)
        told = frozenset(self._filled.union(self._hand_off.leaving))
        self._membership.tell_filled(self._ring, frozenset(self._filled), told, complete)
        self._write_down()

    def _write_down(self) -> None:
        ring = self._ring
        if ring is None or self._vectors:
            return
        sets = (self._membership.holdings(), self._filled, self._hand_off.leaving, self._hand_off.purging)
        held, filled, leaving, purging = (bitmap_of(each, ring.partitions) for each in sets)
        noted = FilledEntry(
            self._store.origin, ring.epoch, self._restricted, held, filled, leaving, purging, self._survey.patched
        )
        entry = msgspec.msgpack.encode(noted)
        if self._store.system_get(self._name) != entry:
            self._store.system_set(self._name, entry)
            self.reconciliations.uncommitted = True

    # -- whom to reconcile with, and about what ---------------------------------------------------

    def _dispatch(self, now: float) -> None:
        ring = self._ring
        if ring is None or self._membership.database is None:
            return
        for peer in list(self._peers):
            name, link = called(self._own.region, peer), peer.receiver
            if link is None or not _talks(link) or name in self._retry_at or self.reconciliations.asks(name):
                continue
            task = self._next_task(now, ring, peer)
            if task.partitions:
                self._busy |= task.partitions
                self.reconciliations.begin(
                    now, name, link, bitmap_of(task.partitions, ring.partitions), ring.bits, task.after,
                    partial(self._done, name, task), thorough=task.thorough, dry_run=task.dry_run,
                )  # fmt: skip

    def _next_task(self, now: float, ring: Ring, peer: Peer) -> _Task:
        name, near = called(self._own.region, peer), peer.region == self._own.region
        state = self._membership.states.get(name) if near else None
        if state is not None:
            fill = _some(p for p in self._fills.keys() - self._busy if self._may_fill(now, p, peer, state))
            if fill:
                of = {partition: self._fills[partition] for partition in fill}
                short = frozenset[str]().union(*(self._short(each, peer) for each in of.values()))
                after = self._far_enough(of.values(), short)
                # Who isn't in the ring is followed by some only, and has nothing under way any more: see `_may_fill`.
                met = {p: Meeting(p in state.filled, short.intersection(ring.nodes)) for p in fill}
                return _Task(fill, after, lambda done, result: self._met_for_filling(name, of, met), thorough=True)
            leave = _some(self._hand_off.due(name) - self._busy)
            if leave and state.epoch >= ring.epoch:
                return _Task(leave, {}, lambda done, result: self._hand_off.met(name, done))
        if survey := _some(self._survey.due(peer) - self._busy):
            return _Task(survey, {}, lambda done, result: self._survey.met(peer, done), thorough=True)
        for repairs in self._asked_for:
            if repair := _some(repairs.due(name) - self._busy):
                done = partial(repairs.compared, name)
                return _Task(repair, repairs.after, done, thorough=repairs.thorough, dry_run=repairs.dry_run)
        due = _some(self._comparisons.due(name, near) - self._busy)
        return _Task(due, {}, lambda done, result: self._comparisons.done(name, done))

    def _near(self) -> dict[int, str]:
        """The nodes of the region that this one is connected with, by the origins that they write as."""
        there = (p for p in self._peers if p.region == self._own.region and p.receiver is not None)
        return {peer.origin: str(peer.node) for peer in there if peer.origin is not None}

    def _short(self, fill: Fill, peer: Peer) -> frozenset[str]:
        """The nodes of whose writes a replica isn't taken to get what it lacks, since it hasn't when it was asked."""
        if peer.node not in self._refused:
            return frozenset()
        near, after = self._near(), fill.after or {}
        behind = {near[o] for o, stamp in after.items() if o in near and peer.acked.get(o, 0) < stamp}
        return frozenset(behind - {peer.node})

    def _far_enough(self, fills: Iterable[Fill], short: frozenset[str]) -> dict[int, int]:
        """How far whoever is reconciled with for filling has to have come, but for what the nodes `short` write: see
        `_covers`.

        What a node of this region has under way may count this node's acknowledgement of a position from before a0,
        so that another replica has to have it first. One that this node isn't connected with gets no more of these,
        and of an earlier incarnation nothing is under way.
        """
        near = self._near()
        far = {p.origin >> 16 for p in self._peers if p.region != self._own.region and p.origin is not None}
        after: dict[int, int] = {}
        for fill in fills:
            for origin, timestamp in (fill.after or {}).items():
                if (origin in near and near[origin] not in short) or origin >> 16 in far:
                    after[origin] = max(after.get(origin, 0), timestamp)
        return after

    def _may_fill(self, now: float, partition: int, peer: Peer, state: NodeState) -> bool:
        """Whether another reconciliation of a partition with this replica would bring it nearer to being filled."""
        fill, own, name = self._fills[partition], self._own.node, str(peer.node)
        current = fill.assignment.current
        if fill.after is None or name not in current or state.epoch < fill.assignment.since:
            return False
        # Until then a node that isn't connected, or not with the replica, may have a write under way that counts this.
        connected = name not in self._refused and self._near_connected()
        if now < fill.opened_at + self._settings.request_timeout + LATE_SECONDS and not connected:
            return False
        if partition in state.filled:
            met = fill.met.get(name)
            return met is None or not met.had or bool(met.short.difference(self._short(fill, peer), fill.met))
        # One that isn't filled helps only where too few are: when all have lost something, all of them together
        # have what is left.
        states = self._membership.states
        full = sum(other in states and partition in states[other].filled for other in current if other != own)
        return name not in fill.met and full < fill.needed(own)

    def _near_connected(self) -> bool:
        there = {peer.node for peer in self._peers if peer.region == self._own.region and peer.receiver is not None}
        return set(self._comparisons.neighbours()) <= there

    def _done(self, name: str, task: _Task, now: float, result: Reconciled | None) -> None:
        self._busy -= task.partitions
        self._wake = True
        if result is None:
            self._retry_at[name] = now + self._settings.reconcile_retry
            if task.after and task.partitions <= self._fills.keys():
                self._refused.add(name)
        else:
            task.finished(task.partitions, result)

    # -- what has come of it ----------------------------------------------------------------------

    def _met_for_filling(self, name: str, fills: Mapping[int, Fill], met: Mapping[int, Meeting]) -> None:
        for partition, fill in fills.items():
            if self._fills.get(partition) is fill:
                fill.met[name] = met[partition]

    def _fill(self, partitions: list[int]) -> None:
        """These are filled."""
        if not partitions:
            return
        assert self._ring is not None, "filled without a ring"
        # All at once, since the device is synced for it.
        self._store.mark_filled(bitmap_of(partitions, self._ring.partitions), self._ring.bits)
        self._survey.patched = True
        for partition in partitions:
            del self._fills[partition]
        self._filled.update(partitions)
        self._filled_total += len(partitions)

    def _purge(self) -> bool:
        """Purge a portion of what no peer can ask for the states of any more; True when there may be more of it."""
        ready = self._hand_off.ready(self._busy) if self._ring is not None else set()
        if not ready:
            return False
        if self._hand_off.begin_purge(ready):
            self.reconciliations.stop_answering()
            self._tell()
        return self._hand_off.purge(ready)

    def _holds(self, partitions: bytes) -> bool:
        """Whether this node may be asked about partitions (a bitmap; empty: all): else it would get what it purges."""
        ring = self._membership.ring
        asked = partitions_in(partitions) if partitions else frozenset[int]()
        return ring is None or asked <= self._membership.holdings() | self._hand_off.whole

    # -- how far ----------------------------------------------------------------------------------

    def _covers(self, after: Mapping[int, int]) -> bool:
        """Whether this node has come as far as a vector; of nodes of other regions as far as these are there to bring
        it."""
        applied = self._store.applied
        behind = [origin for origin, wanted in after.items() if applied.get(origin, 0) < wanted]
        if not behind:
            return True
        far = {p.origin >> 16: p for p in self._peers if p.region != self._own.region and p.origin is not None}
        for origin in behind:
            peer = far.get(origin >> 16)
            if peer is None:
                return False
            # Of an earlier incarnation the peer may have lost the end: then it can't be waited for.
            held = after[origin] if peer.origin == origin else min(after[origin], peer.acked.get(origin, 0))
            if peer.receiver is not None and applied.get(origin, 0) < held:
                return False
        return True


def _joins(assignment: Assignment, node: str, epoch: int) -> bool:
    """Whether a node is to be filled anew, having gone by the ring of `epoch` before."""
    joins = node in assignment.next and node not in assignment.current
    return joins and assignment.phase is Phase.JOINING and assignment.since > epoch


def _some(partitions: Iterable[int]) -> frozenset[int]:
    return frozenset(sorted(partitions)[:PARTITIONS_AT_ONCE])


def _talks(link: Receiver) -> bool:
    return link.session.hello is not None and link.session.state is not State.CLOSED
