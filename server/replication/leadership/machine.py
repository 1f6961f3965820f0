"""The lease state machine of one node. It takes messages and timers, and emits frames and `LeadersChanged`.

Every node is a grantor, and may also be a candidate or a leader. For a partition, the latter roles follow this path:

    vacant -> standing      this node's turn has come (`Election.stand`), and it requests the lease
           -> unconfirmed   a majority has granted (`Holder.evaluate`), and it seals the previous tenure
           -> leading       the seal is chosen (`Takeover.confirm`), and commands run, at first with quorum reads
           -> resigning     commands have stopped, and it waits for their acknowledgements
           -> vacant        its next request releases the lease

A lapse of the lease suspends commands and replies, but does not end the tenure. That ends, in any state, when another
node leads or has a newer tenure, when this node gives up (`Election.abandoned`), or when no quorum has kept its
promise without a break.

A handover names no successor. The release lets the next candidate win without waiting for the promises to expire, and
that candidate seals this tenure as after a crash.

`_step` is the main loop's body; start reading there.

Thread safety: none; the replication machine drives it.
"""

import logging
import math
import random
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from functools import reduce
from operator import or_
from typing import Final

from everwrite.api.database import Database
from everwrite.replica.store import take_timestamp
from everwrite.server.replication.leadership.commit_watch import STEP_DOWN, UNHEALTHY, CommitWatch
from everwrite.server.replication.leadership.election import Election
from everwrite.server.replication.leadership.fitness import Fault, Fitness, LogLag
from everwrite.server.replication.leadership.grantor import Grantor
from everwrite.server.replication.leadership.hold_down import HoldDown
from everwrite.server.replication.leadership.holder import Holder, Vote
from everwrite.server.replication.leadership.known_leaders import KnownLeaders
from everwrite.server.replication.leadership.positions import Positions
from everwrite.server.replication.leadership.replica_sets import (
    ReplicaSets,
    decode_mask,
    encode_mask,
    majority,
    mask_of,
    unanimous,
)
from everwrite.server.replication.leadership.tails import Tail, readers
from everwrite.server.replication.leadership.takeover import PositionReport, Takeover
from everwrite.server.replication.leadership.tenures import Tenures
from everwrite.server.replication.protocol.effects import Effect, LeadersChanged, Log, SendFrame
from everwrite.server.replication.protocol.peer import Peer
from everwrite.server.replication.protocol.ring.membership import Link, Membership
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.protocol.wire.messages import LeaseGrant, LeaseRequest, Message, RingNews, RingVote
from everwrite.util.quantities import plural

__all__ = ["Leases"]

# In units of the renewal interval.
HURRIED: Final = 0.1  # between the first requests of an election or a takeover; later ones back off
POLL: Final = 0.025  # while waiting for the clock to pass the floor, or for the last acknowledgements
RECENT: Final = 2.5  # a leader that was heard so recently is taken to be alive
# The least time between two steps is PACE times the square of the number of peers, up to PACE_MAX: each change makes
# every node exchange a message with every peer. An overloaded node, whose timers are late, waits longer.
PACE: Final = 0.0075
PACE_MAX: Final = 0.25
OWN_CONNECTION: Final = -1  # the connection number of this node's grants to itself


class Leases:
    """Grants leases to other nodes, and leads the partitions in which this node is elected.

    Args:
        emit: Takes the effects: frames to send, log lines and `LeadersChanged`.
        holder: This node's lease, which `tenures` reads too.
        fitness: The faults by which nodes are ranked. Call `wake` when one of its checks has a new result.
        alive: Whether a peer can take part in a quorum at a given time.
        complete: Whether this node can: it holds every write that it has ever acknowledged.
        committed: Returns the store's applied vector as of its last fsync.
        awaits_sync: Whether replies still wait for the fsync of writes up to a timestamp. A handover would fail them.
        tenures: The ledger and its storage. Without it, this node neither grants nor leads.
    """

    def __init__(
        self,
        store: Database,
        membership: Membership,
        settings: ReplicationSettings,
        emit: Callable[[Effect], None],
        rng: random.Random,
        holder: Holder,
        fitness: Fitness,
        *,
        alive: Callable[[float, Peer], bool | None],
        complete: Callable[[], bool],
        committed: Callable[[], Mapping[int, int]],
        awaits_sync: Callable[[int], bool],
        tenures: Tenures | None = None,
    ) -> None:
        # The last `LeadersChanged` that was emitted: the state by which the request path runs and routes commands.
        self.shown = LeadersChanged()
        # The partitions that have long failed to commit, although this node hears a majority of their replicas.
        self.stalled = 0
        self.positions = Positions(store, membership.identity.region, committed)

        self._store, self._membership, self._settings, self._tenures = store, membership, settings, tenures
        self._emit, self._is_alive, self._complete, self._awaits_sync = emit, alive, complete, awaits_sync
        self._node = membership.identity.node
        self._duration, self._interval = settings.lease_duration, settings.lease_renewal
        self._counters: Counter[str] = Counter()

        # The ring.
        self._sets: ReplicaSets | None = None  # None while the region does not use leases
        self._coordinated = 0  # the partitions whose read set has this node
        self._filled: tuple[frozenset[int], int] = (
            frozenset(),
            0,
        )  # a cache: `membership.filled`, and the same as a mask
        self._alive_nodes: set[str] = set()  # `_alive` as of the last step
        # When a region grows from one node, leaderless writes may be under way until this time.
        self._leaderless_until = -math.inf if membership.leased else math.inf

        # As a grantor. An earlier process of this node may have led; its surviving writes are in this store.
        self._grantor = Grantor(self._duration, floor=max(store.applied.values(), default=0))
        self._probation_until = math.inf  # its grants are on probation until one duration after `start`
        self._restart_floor = 0  # see `Vote.forgotten`
        self._leaders = KnownLeaders(self._duration)
        self._commits = CommitWatch(settings.request_timeout)

        # As a candidate or leader.
        self._holder = holder
        self._election = Election(self._node, self._duration, rng, settings.busy_timeout)
        self._takeover = Takeover()
        self._round = 0  # the number of the last request
        self._requested_at = -math.inf  # when it was sent
        self._requested = 0, 0  # the partitions that it wanted, and those with a valid lease then
        self._changed_at = -math.inf  # when this node last requested further partitions, or began a tenure
        self._grant_reports: dict[
            str, PositionReport
        ] = {}  # by node: the positions in its last grant; see `Holder.was_decided_by`
        self._tails: list[Tail] = []  # the sealed writes that this node lacks, and a majority may lack

        # Its fitness.
        self._fitness, self._log_lag = fitness, LogLag()
        self._yielding = False  # it has restarted while its old lease may last, and is on probation
        self._hold_down = HoldDown()  # it has failed to commit as a leader
        self._declining: dict[str, int] = {}  # by node: the faults that its last lease message implies

        # The handover.
        self._resigning = 0  # the partitions being handed over; a subset of `Holder.tenure` after each step
        self._resigning_since = 0.0
        self._resign_at = 0.0  # when `_finish_handover` checks next
        self._last_write: int | None = (
            None  # the timestamp that replicas have to acknowledge; None before the first check
        )

        # Scheduling.
        self._due_at = math.inf  # when the next step runs
        self._paced_until = -math.inf  # a message causes no step before this time
        # By node and message type: the content of the last message, and when it came. A repetition needs no immediate
        # step.
        self._last_heard: dict[tuple[str, type], tuple[tuple[object, ...], float]] = {}

    # -- events ------------------------------------------------------------------------------------

    def start(self, now: float) -> None:
        """Start the machine, on probation: an earlier process may have made promises, which last up to one duration."""
        self._probation_until = now + self._duration
        self._restart_floor = self._highest_ceiling()
        self.wake(now)

    def wake(self, now: float) -> None:
        """Re-evaluate, because the ring, a link or a node's fitness has changed."""
        self._step_soon(now)

    def tick(self, now: float) -> None:
        """Run the timers that are due."""
        if self._tenures is not None and self._tenures.gate.due_at <= now:
            self._tenures.gate.release(now)
        if self._resigning and self._resign_at <= now:
            self._finish_handover(now)
        elif self._due_at > now:
            return
        self._step(now)

    def next_time(self) -> float | None:
        """When `tick` is due; None if not before another event."""
        at = self._due_at if self._tenures is None else min(self._due_at, self._tenures.gate.due_at)
        return None if at == math.inf else at

    def handle(self, now: float, link: Link, message: Message) -> bool:
        """Handle a `LeaseRequest` or a `LeaseGrant`. Returns False for any other message."""
        if isinstance(message, (RingNews, RingVote)):
            # One read can bring several rings, and a node that skips one has to give up its leases.
            self._follow(now)
        if not isinstance(message, (LeaseRequest, LeaseGrant)):
            return False
        hello = link.session.hello
        self._follow(now)
        if hello is None or hello.region != self._membership.identity.region or self._sets is None:
            return True
        self._notice_pause(now)
        standing = self._election.standing
        if (declines := 0 if message.willing else Fault.DECLINES.value) != self._declining.get(hello.node, 0):
            self._declining[hello.node] = declines
            self._rank()
        if isinstance(message, LeaseRequest):
            self._commits.heard(hello.node, hello.origin, message.issued)
            grant = self._grant(now, hello.node, hello.origin, message)
            self._send(link, grant)
            dropped = self._leaders.announce(now, hello.node, decode_mask(message.leading), decode_mask(grant.granted))
            self._election.released(dropped)
            if standing:
                self._election.rival(now, self._sets, hello.node, decode_mask(message.wanted))
            content: tuple[object, ...] = (message.wanted, message.leading, grant.granted, grant.fresh)
        else:
            self._count(now, hello.node, link.session.connection, message)
            self._leaders.relay(now, hello.node, decode_mask(message.relays))
            content = (message.granted, message.fresh, message.relays, message.probation, message.epoch)
        self._election.heard(now, hello.node, decode_mask(message.able))
        sender = hello.node, type(message)
        content = (*content, message.able, message.willing, link.session.connection)
        before, heard_at = self._last_heard.get(sender, ((), now))
        self._last_heard[sender] = content, now
        is_news = content != before or now - heard_at > RECENT * self._interval
        # A plain renewal is evaluated with the next timer: in a large region each node gets dozens a second.
        if standing or is_news or (isinstance(message, LeaseGrant) and self._awaits_grants(now)):
            self._step_soon(now)
        return True

    def peer_busy(self, now: float, node: str, origin: int) -> None:
        """Handle the busy signal of a node whose event loop is stalled, so that it neither renews nor grants leases.

        If that node leads, this one keeps its promise to it, so that a long command causes no election.
        """
        self._notice_pause(now)
        self._election.excuse_lapse(now)
        if leads := self._leaders.renew(now, node):
            self._grantor.prolong(now, origin)
        self._commits.busy(now, leads=leads)

    def _step_soon(self, now: float) -> None:
        """Run `_step` now, or as soon as the pacing allows."""
        if now >= self._paced_until or self._sets is None or self._sets.ring is not self._membership.ring:
            self._step(now)
        else:
            self._due_at = min(self._due_at, self._paced_until)

    def _awaits_grants(self, now: float) -> bool:
        """Whether a grant can change this node's state, and so has to be evaluated at once."""
        holder, takeover = self._holder, self._takeover
        if takeover.unconfirmed or holder.tenure != holder.valid:
            return True
        ends_soon = bool(holder.valid) and holder.until - now < RECENT * self._interval
        return ends_soon or (bool(takeover.behind) and now < self._changed_at + self._interval)

    # -- for the request path ----------------------------------------------------------------------

    def readers(self, now: float, replicas: Collection[str] | None, answers: int) -> Collection[str] | None:
        """Those of `replicas` (None: all) that a quorum read may ask if it needs `answers` answers; see tails.py."""
        return readers(self._tails, replicas, self._alive(now) - {self._node}, answers) if self._tails else replicas

    def is_replicated(self, context: Mapping[int, int]) -> bool:
        """Whether a majority holds what earlier leaders wrote of keys with this causal context.

        If not, a leader that is catching up writes the keys back to a majority before it uses them.
        """
        others = self._of_others(self.positions.of_region(context))
        return not others or (self._sets is not None and self._takeover.is_replicated(self._sets, others))

    def note_joined(self, context: Mapping[int, int]) -> bool:
        """Record that key states with this context were stored for a quorum, ahead of their logs.

        Call it before acknowledging them. Returns whether it wrote to the log; raises what a write raises.
        """
        ring = self._membership.ring
        alone = ring is not None and len(ring.nodes) == 1
        return self._tenures is not None and not alone and self.positions.note_joined(context)

    def known(self) -> dict[int, int]:
        """An upper bound on the writes that this node may have acknowledged for a quorum."""
        return self.positions.known() if self._tenures is not None else {}

    def durably_known(self) -> dict[int, int]:
        """`known`, after an fsync. For a node that bootstraps from this one and passes it to `note_joined`.

        As a leader, that node would wait forever for a position that a power cut had taken back. Raises StorageError.
        """
        known = self.known()
        if known and self._membership.database is not None:
            self._membership.database.durable_vector_now()
        return known

    def statistics(self) -> dict[str, int]:
        """Counters and gauges by name."""
        shown = self.shown
        return {
            "leases_active": int(shown.leased),
            "partitions_led": shown.leading.bit_count(),
            "partitions_catching_up": shown.catching_up.bit_count(),
            "partitions_stalled": self.stalled.bit_count(),
            "rollbacks": self._tenures.writes.rollbacks if self._tenures is not None else 0,
            **{name: self._counters[name] for name in ("elections_won", "handovers", "leases_lost")},
        }

    # -- as a grantor ------------------------------------------------------------------------------

    def _grant(self, now: float, node: str, origin: int, request: LeaseRequest) -> LeaseGrant:
        """Answer the lease request of `node`, which may be this one."""
        assert self._sets is not None
        wanted = decode_mask(request.wanted) & self._sets.all
        # A ceiling far in the future would keep every successor waiting.
        if max(request.ceiling, request.issued) > self._highest_ceiling():
            granted = fresh = 0
        else:
            granted, fresh = self._grantor.request(now, origin, wanted, request.ceiling, request.issued)
        leaders, alive = self._leaders.direct(now, RECENT * self._interval), self._alive_nodes
        relays = sum([partitions for leader, partitions in leaders.items() if leader != node and leader in alive])
        settled = request.positions and now >= self._leaderless_until
        return LeaseGrant(
            round=request.round,
            epoch=self._sets.ring.epoch,
            granted=encode_mask(granted),
            fresh=encode_mask(fresh),
            probation=now < self._probation_until,
            floor=self._grantor.floor,
            forgotten=self._restart_floor,
            able=encode_mask(self._able()),
            willing=not self._fitness.own,
            relays=encode_mask(relays),
            committed=self.positions.durable() if request.positions else None,
            known=self.positions.known() if settled else None,
            prefixes=self.positions.prefixes() if request.positions else None,
        )

    def _highest_ceiling(self) -> int:
        """The highest ceiling that this node accepts now: its wall clock, plus the allowed drift and one duration."""
        return (self._store.now_ms() + self._settings.max_clock_drift_ms + int(self._duration * 1000)) << 16

    # -- as a candidate or leader ------------------------------------------------------------------

    def _count(self, now: float, node: str, connection: int, grant: LeaseGrant) -> None:
        """Pass a grant to the holder, the election and the takeover."""
        assert self._sets is not None
        # Under a newer ring, this node's replica sets may no longer be the ones that have to grant.
        if grant.epoch > self._sets.ring.epoch or node not in self._sets.ring.data_nodes():
            return
        granted = decode_mask(grant.granted)
        vote = Vote(connection, granted, decode_mask(grant.fresh), grant.probation, grant.floor, grant.forgotten)
        self._holder.count(now, node, grant.round, vote)
        refused = self._holder.requested(grant.round) & ~granted
        self._election.contested(now, refused)
        # A restarted leader cannot tell when its old lease expires. The other replicas can, so they stand first.
        if refused and now < self._probation_until and not (grant.probation or self._holder.tenure):
            self._yielding |= bool(refused & self._led_last(any_process=True))
        self._grant_reports.pop(node, None)
        if grant.committed is not None:
            prefixes = grant.prefixes or []
            # `forgotten` is the grantor's clock at its start, plus the allowed drift and one duration.
            started = max(grant.forgotten - (int(self._duration * 1000) << 16), 0)
            report = PositionReport(decode_mask(grant.able), grant.known, grant.committed, prefixes, started)
            if self._holder.requested(grant.round):
                self._grant_reports[node] = replace(report)
            self._takeover.count(node, grant.round, report)

    def _step(self, now: float) -> None:
        """Evaluate the votes, stand for vacant partitions, send a request if one is due, and publish the result."""
        self._follow(now)
        if self._tenures is not None:
            self._tenures.step(now)
        sets = self._sets
        if sets is None:
            self._due_at, self.stalled = math.inf, 0
            self._publish(LeadersChanged())
            return
        pace = min(PACE * len(self._alive_nodes) ** 2, PACE_MAX) * self._interval
        self._paced_until = now + min(max(pace, now - self._due_at), self._interval)
        self._notice_pause(now)
        self._review_fitness(now)
        self._alive_nodes = alive = self._alive(now)
        self._election.note_leaders(sets, {**self._leaders.direct(now), self._node: self._holder.tenure})
        begun = self._advance(now, sets, alive)

        holder, leaders = self._holder, self._leaders.direct(now)
        direct, relayed = self._routes(now, sets, alive, leaders)
        self._watch_commits(now, sets, alive, leaders, sum(relayed.values()))
        led = sum(leaders.values())
        taken = holder.tenure | self._grantor.promised(now, besides=self._store.origin) | led | sum(relayed.values())
        self._election.stand(now, sets, self._able() & ~taken, alive)

        wanted = holder.tenure | self._election.standing
        # A node that cannot reach a leader sends requests too, even empty ones: the grants name the relays.
        unrouted = led & ~sum(direct.values())
        needed = bool(wanted or relayed or unrouted)
        if (wanted, holder.valid) != self._requested or begun or (needed and self._renews(now)):
            is_renewal = (wanted, wanted) == self._requested and holder.valid == wanted and not self._takeover.behind
            unbroken = self._request(now, wanted)
            # Count this node's own grant, unless it is a plain renewal that cannot be a majority by itself.
            if begun or not (is_renewal and unbroken and sets.all_replicated):
                begun |= self._advance(now, sets, alive)
        self._publish_leaders(begun, direct, relayed)
        self._schedule(now, requests=needed)

    def _watch_commits(
        self, now: float, sets: ReplicaSets, alive: set[str], leaders: dict[str, int], relayed: int
    ) -> None:
        """Update `stalled`, and step down if this node is the leader that cannot commit."""
        assert self._tenures is not None
        commits, origin = self._commits, self._store.origin
        commits.heard(self._node, origin, self._store.last_timestamp)
        # This node gets no commit positions from a leader that it reaches only through a relay.
        watched = self._election.quorate(sets, sets.all & ~relayed, alive)
        commits.update(now, watched, {**leaders, self._node: self._holder.valid}, self._tenures.ledger.commits)
        self.stalled = commits.stalled(now, UNHEALTHY)
        failing = commits.unexcused(now, STEP_DOWN) & self.shown.leading
        if failing and now - self._changed_at >= STEP_DOWN * commits.unit:
            position = self._tenures.ledger.commit_position(origin, failing)
            # No successor would do better while the replicas are still fetching committed writes.
            is_replaceable = any(
                peer.node in alive and peer.acked.get(origin, 0) >= position for peer in self._membership.members()
            )
            if is_replaceable and self._hold_down.extend(now):
                text = f"declining leadership: no write was committed for {STEP_DOWN * commits.unit:g} s"
                self._log(logging.WARNING, "commit_stalled", text)
                self._review_fitness(now)

    def _advance(self, now: float, sets: ReplicaSets, alive: set[str]) -> int:
        """Advance this node's tenures: begin new ones, give up lost ones, seal, and catch up.

        Returns the partitions in which a tenure has just begun.
        """
        holder, takeover = self._holder, self._takeover
        if begun := holder.evaluate(now):
            takeover.begin(begun, self._round + 1)
            if takeover.behind == begun:
                # The positions in a decisive grant are as good as an answer to the next round.
                for node, report in self._grant_reports.items():
                    if holder.was_decided_by(now, node, begun):
                        takeover.count(node, self._round + 1, report)
            if begun & self._led_last():
                # This node succeeds itself, so no grantor has raised its floor. The seal would void its last writes.
                holder.floor = max(holder.floor, self._store.last_timestamp)
            self._resigning &= ~begun
            self._changed_at = now
            self._election.won(now)
            self._counters["elections_won"] += 1
            self._log(logging.INFO, "leading", f"elected leader of {plural(begun.bit_count(), 'partition')}")

        lapsed = holder.tenure & ~holder.valid
        rivals = sum(self._leaders.direct(now, RECENT * self._interval).values()) if lapsed else 0
        tenures = self._tenures
        assert tenures is not None
        tenures.sealing.keep(holder.tenure & ~begun)  # a new tenure needs a new seal
        superseded = tenures.sealing.superseded()
        if lost := (lapsed & rivals) | superseded | self._election.abandoned(now, sets, lapsed, alive):
            self._counters["leases_lost"] += 1
            self._log(
                logging.WARNING, "lease_lost", f"the lease on {plural(lost.bit_count(), 'partition')} has expired"
            )
            holder.keep(~lost)
        self._begin_handover(now, sets, alive)
        takeover.keep(holder.tenure)
        tenures.sealing.keep(holder.tenure)

        # A tenure starts above all timestamps of its predecessors, so wait until the clock has passed the floor.
        if takeover.unconfirmed and self._timestamp() > holder.floor:
            takeover.confirm(sets, self._seal(now, sets, tenures))
        self._tails = []
        if takeover.behind:
            for partitions, reports in takeover.reports_by_election():
                self._tails += tenures.tails(sets, reports, partitions)
            lacking = reduce(or_, (tail.partitions for tail in self._tails), 0)
            takeover.catch_up(sets, self._store.applied, lambda: self._of_others(self.positions.known()), lacking)
        return begun

    def _led_last(self, *, any_process: bool = False) -> int:
        """The partitions whose newest tenure has this node's origin; with `any_process`, any origin of its store."""
        ledger = self._tenures.ledger.tenures if self._tenures is not None else {}
        shift = 16 if any_process else 0  # the low 16 bits of an origin are the incarnation
        return sum(mask for tenure, mask in ledger.items() if tenure.origin >> shift == self._store.origin >> shift)

    def _seal(self, now: float, sets: ReplicaSets, tenures: Tenures) -> int:
        """Continue sealing the previous tenures. Returns the partitions in which that is done."""
        sealing, holder, start = tenures.sealing, self._holder, self._timestamp()
        leased, late = self._leased(now), now >= self._changed_at + self._interval
        if start < holder.ceiling:
            tenures.propose(now, sets, self._takeover.reports, leased, holder.floor, start, late=late)
        if sealing.choose(sets, self._leased(now)):
            tenures.publish(now, accepted=False)
        ready = sealing.chosen & self._takeover.unconfirmed and tenures.applied and tenures.follow_predecessors(now)
        return sealing.chosen if ready else 0

    def _leased(self, now: float) -> int:
        return self._holder.valid_at(now, self._store.now_ms(), self._membership.ring)

    def _begin_handover(self, now: float, sets: ReplicaSets, alive: set[str]) -> None:
        """Stop running commands on the partitions that another node should lead."""
        holder = self._holder
        self._resigning &= holder.tenure
        if not holder.tenure:
            return
        able = self._able()
        staying = holder.valid & able & ~self._resigning
        leaving = self._election.to_hand_over(now, sets, staying, alive)
        if leaving := leaving | (holder.tenure & ~able & ~self._resigning):
            self._resigning |= leaving
            self._resigning_since, self._last_write = now, None
            self._resign_at = now + POLL * self._interval

    def _finish_handover(self, now: float) -> None:
        """Release the lease on the resigning partitions once the last write is acknowledged.

        For one interval it waits for all live nodes of the region, so that any successor is up to date; then a majority
        suffices. After one duration it releases the lease anyway, and the seal may void its last writes.

        It runs only from a timer: an acknowledgement that was read together with a lease message has not reached the
        request path yet, whose held replies the release would fail.
        """
        sets, alive = self._sets, self._alive(now)
        self._resign_at = now + POLL * self._interval
        if sets is None:
            self._resigning = 0
            return
        # Read it only now: commands kept running until the request path got the `LeadersChanged`.
        if self._last_write is None:
            self._last_write = self._store.last_timestamp
        members, origin, waited = self._membership.members(), self._store.origin, now - self._resigning_since
        holding = {peer.node or "": sets.all for peer in members if peer.acked.get(origin, 0) >= self._last_write}
        patient = waited < self._interval
        if not patient:
            holding[self._node] = sets.all
        safe = majority(sets.writes, holding, self._resigning) == self._resigning
        safe = safe and not self._awaits_sync(self._last_write)
        if (safe and not (patient and alive - holding.keys())) or waited >= self._duration:
            self._counters["handovers"] += 1
            self._log(logging.INFO, "handover", f"handed over {plural(self._resigning.bit_count(), 'partition')}")
            self._holder.keep(~self._resigning)
            self._election.released(self._resigning)
            self._resigning = 0

    def _request(self, now: float, wanted: int) -> bool:
        """Request the lease on `wanted` from every node of the region, which releases all other partitions.

        Returns whether this node's own promise of `wanted` continues without a break.
        """
        self._round += 1
        ceiling = self._holder.begin_round(now, self._round, wanted, self._timestamp())
        if wanted & ~self._requested[0]:
            self._changed_at = now
        self._requested_at, self._requested = now, (wanted, self._holder.valid)
        assert self._sets is not None
        # Claim only what it could win, or other candidates would wait for a node that can send but not receive.
        able = self._able()
        able = (able & wanted) | self._election.quorate(self._sets, able & ~wanted, self._alive_nodes)
        request = LeaseRequest(
            round=self._round,
            wanted=encode_mask(wanted),
            leading=encode_mask(self._holder.valid),  # also those that do not serve yet, or are being handed over
            ceiling=ceiling,
            issued=self._store.last_timestamp,
            able=encode_mask(able),
            willing=not self._fitness.own,
            positions=bool(self._takeover.behind or self._election.standing),
        )
        voters = self._sets.ring.data_nodes()
        for peer in self._membership.peers:
            # One connection per voter keeps requests in order. Data nodes do not dial the other nodes.
            link = peer.receiver if peer.node in voters else peer.receiver or peer.sender
            if peer.region == self._membership.identity.region and link is not None:
                self._send(link, request)
        grant = self._grant(now, self._node, self._store.origin, request)
        self._count(now, self._node, OWN_CONNECTION, grant)
        return grant.granted == request.wanted and not (grant.fresh or grant.probation)

    def _renews(self, now: float) -> bool:
        """Whether to renew now. Allowed after half of the interval, to share wake-ups with heartbeats."""
        return now >= (self._requested_at + self._request_at()) / 2

    def _request_at(self) -> float:
        """When the next request is due. During an election or a takeover, the gaps start short and double."""
        if not (self._election.standing or self._takeover.behind):
            return self._requested_at + self._interval
        return self._requested_at + min(
            self._interval, max(HURRIED * self._interval, self._requested_at - self._changed_at)
        )

    def _schedule(self, now: float, *, requests: bool) -> None:
        """Set the timer of the next `_step`. `requests`: this node has to keep sending requests."""
        times = [
            self._request_at() if requests else None,
            self._holder.next_time(now),
            self._grantor.next_expiry(now, besides=self._store.origin),
            self._leaders.next_expiry(now),
            self._election.next_time(),
            # A pause of this process shows only as a late timer.
            now + RECENT * self._interval,
        ]
        if self._takeover.unconfirmed & self._holder.valid:
            times.append(now + POLL * self._interval)
        if (self._holder.tenure | self._election.standing, self._holder.valid) != self._requested:
            times.append(now)
        self._due_at = max(self._paced_until, min([at for at in times if at is not None]))
        if self._resigning:
            self._due_at = min(self._due_at, max(now, self._resign_at))

    def _notice_pause(self, now: float) -> None:
        """Discount a pause of this process, which shows as a late timer, from the timeouts that blame other nodes."""
        if (late := now - self._due_at) > self._interval:
            self._leaders.excuse(late)
            self._election.excuse_lapse(now)
            self._commits.pause(late)
            self._due_at = now

    # -- publishing the leaders --------------------------------------------------------------------

    def _routes(
        self, now: float, sets: ReplicaSets, alive: set[str], leaders: dict[str, int]
    ) -> tuple[dict[str, int], dict[str, int]]:
        """Where to forward commands: the partitions by reachable leader, and the remaining ones by relaying node."""
        others = sets.all & ~self._holder.valid
        direct = {node: mask & others for node, mask in leaders.items() if node in alive and mask & others}
        if not (unrouted := others & ~sum(direct.values())):
            return direct, {}
        # Where this node reaches every replica, it would have heard the leader itself, so a relay's claim is stale.
        unrouted &= ~unanimous(sets.reads, dict.fromkeys((self._node, *alive), sets.all), unrouted)
        return direct, self._leaders.relayed(now, alive, unrouted)

    def _publish_leaders(self, begun: int, direct: dict[str, int], relayed: dict[str, int]) -> None:
        """Emit `LeadersChanged` if anything has changed. `begun`: the partitions in which a tenure has just begun."""
        holder, takeover = self._holder, self._takeover
        leading = holder.valid & ~takeover.unconfirmed & ~self._resigning
        shown = LeadersChanged(
            leased=True,
            tenure=holder.tenure,
            valid=holder.valid,
            leading=leading,
            catching_up=takeover.behind & leading,
            until=holder.until,
            ceiling=holder.ceiling,
            leaders=tuple(sorted(direct.items())),
            relays=tuple(sorted(relayed.items())),
            tenures=self._tenures.newest if self._tenures is not None else (),
        )
        if broken := begun & self.shown.tenure:
            # The request path must see the old tenure end, so that it fails the replies that it holds for it.
            self._publish(self.shown.without(broken))
        self._publish(shown)

    def _publish(self, shown: LeadersChanged) -> None:
        if shown != self.shown:
            self.shown = shown
            self._emit(shown)

    # -- helpers -----------------------------------------------------------------------------------

    def _follow(self, now: float) -> None:
        """Adopt the current ring. Without a ring that uses leases, this node leads nothing."""
        ring = self._membership.ring
        if ring is None or self._tenures is None or not self._membership.leased:
            self._sets = None
            self._holder.keep(0)
        elif self._sets is None or self._sets.ring is not ring:
            self._leaderless_until = min(self._leaderless_until, now + self._settings.request_timeout + self._interval)
            self._sets, self._paced_until = ReplicaSets(ring), -math.inf
            self._coordinated = self._sets.coordinated_by(self._node)
            self._holder.follow(now, self._sets)

    def _able(self) -> int:
        """The partitions that this node can lead: it is a replica, and has every write that it acknowledged."""
        membership = self._membership
        if not membership.sharded:
            return self._coordinated if self._complete() else 0
        if self._filled[0] is not membership.filled:
            self._filled = membership.filled, mask_of(membership.filled)
        return self._coordinated & self._filled[1]

    def _review_fitness(self, now: float) -> None:
        """Update this node's faults, and rank the candidates."""
        tenures, lag = self._tenures, self._log_lag
        assert tenures is not None
        self._yielding &= now < self._probation_until and not self._holder.tenure
        # A leader that had caught up stays, whatever it lacks of other leaders' logs.
        if lag.is_behind or not self._holder.tenure:
            origins = (peer.origin for peer in self._membership.members() if peer.receiver and peer.origin)
            commits = {origin: tenures.ledger.commit_position(origin, self._coordinated) for origin in origins}
            lag.update(now, commits, self._store.applied_dict())
        faults = Fault.BEHIND.when(lag.is_behind or tenures.lagging or not self._complete())
        faults |= Fault.CANNOT_COMMIT.when(self._hold_down.holds(now)) | Fault.RESTARTED.when(self._yielding)
        self._fitness.update(now, faults)
        self._rank()

    def _rank(self) -> None:
        faults = {**self._declining, **self._fitness.neighbours, self._node: self._fitness.own}
        self._election.faults = Counter({node: each for node, each in faults.items() if each})

    def _alive(self, now: float) -> set[str]:
        """The other nodes of the region that can take part in a quorum."""
        return {peer.node or "" for peer in self._membership.members() if self._is_alive(now, peer)}

    def _of_others(self, vector: Mapping[int, int]) -> dict[int, int]:
        """`vector` without this node's own writes, for which each reply waits anyway."""
        return {origin: timestamp for origin, timestamp in vector.items() if origin != self._store.origin}

    def _timestamp(self) -> int:
        database = self._membership.database
        assert database is not None, "a node without a database has no leases"
        return take_timestamp(database)

    def _send(self, link: Link, message: Message) -> None:
        if link.session.hello is not None:
            self._emit(SendFrame(link.session.connection, link.session.encode(message), urgent=True))

    def _log(self, level: int, event: str, message: str) -> None:
        self._emit(Log(level, event, message))
