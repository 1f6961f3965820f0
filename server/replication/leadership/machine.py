"""The lease state machine of one node: messages and timers in, frames and `LeadersChanged` out.

Thread safety: none; the replication machine drives it. Times are seconds of its monotonic clock.
"""

from __future__ import annotations

import logging
import math
import random
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from functools import reduce
from operator import or_
from typing import Final

import msgspec

from everwrite.replica.store import take_timestamp
from everwrite.server.replication.leadership.commit_watch import DEPOSE, STEP_DOWN, UNHEALTHY, CommitWatch
from everwrite.server.replication.leadership.election import Election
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
from everwrite.server.replication.leadership.takeover import Report, Takeover
from everwrite.server.replication.leadership.tenures import Tenures
from everwrite.server.replication.protocol.effects import Effect, LeadersChanged, Log, SendFrame
from everwrite.server.replication.protocol.peer import Peer
from everwrite.server.replication.protocol.replicated_store import ReplicatedStore
from everwrite.server.replication.protocol.ring.membership import Link, Membership
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.protocol.wire.messages import LeaseGrant, LeaseRequest, Message, RingNews, RingVote
from everwrite.util.quantities import plural

__all__ = ["Leases"]

# In units of the renewal interval.
HURRIED: Final = 0.1  # between the first requests of an election or a takeover; later ones back off
POLL: Final = 0.025  # while waiting for the clock to pass the floor, or for the last acknowledgements
RECENT: Final = 2.5  # a leader that was heard so recently is taken to be alive
# Between two evaluations, by the square of the number of peers and at most: each change makes every node send and
# receive a message per peer. An overloaded node, whose timers are late, waits longer.
PACE: Final = 0.0075
PACE_MAX: Final = 0.25
OWN_CONNECTION: Final = -1


class Leases:
    """Grants leases to other nodes, and leads where this node is elected.

    `alive(now, peer)`: whether a peer can take part in a quorum. `complete()`: whether this node can. `committed()`:
    its applied vector as of the last commit. `awaits_sync(timestamp)`: whether replies wait for the fsync of writes up
    to it; a handover would fail them. Subsystems add `conditions`, each of which returns False while this node should
    not lead, and call `wake` when one changes. `stalled`: the partitions in which the region has long failed to commit,
    although this node hears a majority of their replicas.
    """

    def __init__(
        self,
        store: ReplicatedStore,
        membership: Membership,
        settings: ReplicationSettings,
        emit: Callable[[Effect], None],
        rng: random.Random,
        holder: Holder,
        *,
        alive: Callable[[float, Peer], bool | None],
        complete: Callable[[], bool],
        committed: Callable[[], Mapping[int, int]],
        awaits_sync: Callable[[int], bool],
        tenures: Tenures | None = None,
    ) -> None:
        self.conditions: list[Callable[[], bool]] = []
        self.shown = LeadersChanged()
        self.stalled = 0
        self._awaits_sync = awaits_sync
        self._store, self._membership, self._settings = store, membership, settings
        self._emit, self._is_alive, self._complete = emit, alive, complete
        self._node = membership.identity.node
        self._duration, self._interval = settings.lease_duration, settings.lease_renewal
        # An earlier process of this node may have led; its writes that survive are in this store.
        self._grantor = Grantor(self._duration, floor=max(store.applied.values(), default=0))
        self._holder = holder
        self._takeover, self._leaders = Takeover(), KnownLeaders(self._duration)
        self._election = Election(self._node, self._duration, rng, settings.busy_timeout)
        self.positions = Positions(store, membership.identity.region, committed)
        self._counters: Counter[str] = Counter()
        self._sets: ReplicaSets | None = None
        self._coordinated = 0
        self._filled: tuple[frozenset[int], int] = frozenset(), 0
        self._probation_until = self._due_at = math.inf
        self._forgotten = 0
        # When a region grows from one node, writes without a leader may be under way until then.
        self._leaderless_until = -math.inf if membership.leased else math.inf
        self._yielding = False
        self._commits, self._hold_down = CommitWatch(settings.request_timeout), HoldDown()
        self._stepped_down = False  # it has failed to commit, and avoids leading
        self._paced_until = -math.inf
        # The last request: its number, when it was sent, and the partitions that it wanted and led.
        self._round = 0
        self._sent_at = self._changed_at = -math.inf
        self._sent = 0, 0
        self._living: set[str] = set()
        # By node and kind of message: the content of the last one, and when it came.
        self._heard: dict[tuple[str, type], tuple[tuple[object, ...], float]] = {}
        # A handover under way: its partitions, when it began, and this node's last write before it.
        self._resigning = 0
        self._resigning_since = self._resign_at = 0.0
        self._last_write: int | None = None
        self._tenures = tenures
        self._tails: list[Tail] = []
        self._voted_with: dict[str, Report] = {}  # by node: the positions in its last grant

    # -- events ------------------------------------------------------------------------------------

    def start(self, now: float) -> None:
        """Begin. An earlier process of this node may have made promises, which expire within one duration."""
        self._probation_until = now + self._duration
        self._forgotten = self._highest_ceiling()
        self.wake(now)

    def wake(self, now: float) -> None:
        """The ring, a link or this node's health has changed."""
        self._step_soon(now)

    def tick(self, now: float) -> None:
        """Do what is due."""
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
        """Take a lease message; returns False for any other."""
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
        if isinstance(message, LeaseRequest):
            self._commits.heard(hello.node, hello.origin, message.issued)
            if deposes := message.willing and self._deposes(now, hello.origin):
                message = msgspec.structs.replace(message, willing=False)
            grant = self._grant(now, hello.node, hello.origin, message, refuses=deposes)
            self._send(link, grant)
            dropped = self._leaders.announce(now, hello.node, decode_mask(message.leading), decode_mask(grant.granted))
            self._election.released(dropped)
            if message.willing and standing:
                self._election.rival(now, self._sets, hello.node, decode_mask(message.wanted), willing=self._willing())
            content: tuple[object, ...] = (message.wanted, message.leading, grant.granted, grant.fresh)
        else:
            self._count(now, hello.node, link.session.connection, message)
            self._leaders.relay(now, hello.node, decode_mask(message.relays))
            content = (message.granted, message.fresh, message.relays, message.probation, message.epoch)
        self._election.heard(now, hello.node, decode_mask(message.able) if message.willing else 0)
        at, content = (hello.node, type(message)), (*content, message.able, message.willing, link.session.connection)
        before, heard_at = self._heard.get(at, ((), now))
        self._heard[at] = content, now
        # A plain renewal is evaluated with the next timer: in a large region each node gets dozens a second.
        if standing or content != before or now - heard_at > RECENT * self._interval or (
            isinstance(message, LeaseGrant) and self._awaits_grants(now)
        ):  # fmt: skip
            self._step_soon(now)
        return True

    def peer_busy(self, now: float, node: str, origin: int) -> None:
        """A node of the region is alive, but its event loop is stalled: it neither renews nor grants leases."""
        self._notice_pause(now)
        self._election.excuse_lapse(now)
        if leads := self._leaders.renew(now, node):
            self._grantor.prolong(now, origin)
        self._commits.busy(now, leads=leads)

    def _step_soon(self, now: float) -> None:
        if now >= self._paced_until or self._sets is None or self._sets.ring is not self._membership.ring:
            self._step(now)
        else:
            self._due_at = min(self._due_at, self._paced_until)

    def _awaits_grants(self, now: float) -> bool:
        holder, takeover = self._holder, self._takeover
        if takeover.unconfirmed or holder.tenure != holder.valid:
            return True
        ends_soon = bool(holder.valid) and holder.until - now < RECENT * self._interval
        return ends_soon or (bool(takeover.behind) and now < self._changed_at + self._interval)

    # -- for the request path ----------------------------------------------------------------------

    def readers(self, now: float, replicas: Collection[str] | None, answers: int) -> Collection[str] | None:
        """Those of `replicas` (None: all) that a quorum read with so many `answers` may ask."""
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
        """A bound on all that this node holds for a quorum."""
        return self.positions.known() if self._tenures is not None else {}

    def durably_known(self) -> dict[int, int]:
        """`known`, for a node that fills from this one and passes it to `note_joined`. Raises StorageError.

        As a leader, that node would wait for ever for a position that a power cut has taken back.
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

    def _grant(self, now: float, node: str, origin: int, request: LeaseRequest, *, refuses: bool = False) -> LeaseGrant:
        assert self._sets is not None
        wanted = decode_mask(request.wanted) & self._sets.all
        # A ceiling far in the future would keep every successor waiting.
        if refuses or max(request.ceiling, request.issued) > self._highest_ceiling():
            granted = fresh = 0
        else:
            granted, fresh = self._grantor.request(now, origin, wanted, request.ceiling, request.issued)
        leaders, alive = self._leaders.direct(now, RECENT * self._interval), self._living
        relays = sum([partitions for leader, partitions in leaders.items() if leader != node and leader in alive])
        settled = request.positions and now >= self._leaderless_until
        return LeaseGrant(
            request.round, self._sets.ring.epoch, encode_mask(granted), encode_mask(fresh), now < self._probation_until,
            self._grantor.floor, self._forgotten, encode_mask(self._able()), self._willing(), encode_mask(relays),
            self.positions.committed() if request.positions else None,
            self.positions.known() if settled else None,
            self.positions.prefixes() if request.positions else None,
        )  # fmt: skip

    def _deposes(self, now: float, origin: int) -> bool:
        """Whether to let the lease of a leader expire, which has failed to commit and should have stepped down.

        Release 0.5 does not do that. The refusal is brief, since no other node may be able to take over.
        """
        overdue = self._commits.unexcused(now, DEPOSE[0]) & ~self._commits.unexcused(now, DEPOSE[1])
        if not overdue or self._tenures is None or not self._willing():
            return False
        ledger = self._tenures.ledger
        overdue &= self._able() & sum(mask for tenure, mask in ledger.tenures.items() if tenure.origin == origin)
        return self._store.applied.get(origin, 0) >= ledger.commit_position(origin, overdue) > 0

    def _highest_ceiling(self) -> int:
        """The highest ceiling that this node accepts now."""
        return (self._store.now_ms() + self._settings.max_clock_drift_ms + int(self._duration * 1000)) << 16

    # -- as a candidate or leader ------------------------------------------------------------------

    def _count(self, now: float, node: str, connection: int, grant: LeaseGrant) -> None:
        assert self._sets is not None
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
        self._voted_with.pop(node, None)
        if grant.committed is not None:
            prefixes = grant.prefixes or []
            started = max(grant.forgotten - (int(self._duration * 1000) << 16), 0)
            report = Report(decode_mask(grant.able), grant.known, grant.committed, prefixes, started)
            if self._holder.requested(grant.round):
                self._voted_with[node] = replace(report)
            self._takeover.count(node, grant.round, report)

    def _step(self, now: float) -> None:
        self._follow(now)
        if self._tenures is not None:
            self._tenures.step(now)
        sets = self._sets
        if sets is None:
            self._due_at, self.stalled = math.inf, 0
            self._show(LeadersChanged())
            return
        pace = min(PACE * len(self._living) ** 2, PACE_MAX) * self._interval
        self._paced_until = now + min(max(pace, now - self._due_at), self._interval)
        self._notice_pause(now)
        self._yielding &= now < self._probation_until and not self._holder.tenure
        self._living = alive = self._alive(now)
        self._election.note_leaders(sets, {**self._leaders.direct(now), self._node: self._holder.tenure})
        renewed = self._advance(now, sets, alive)
        holder, leaders = self._holder, self._leaders.direct(now)
        direct, relayed = self._routes(now, sets, alive, leaders)
        self._watch_commits(now, sets, alive, leaders, sum(relayed.values()))
        led = sum(leaders.values())
        taken = holder.tenure | self._grantor.promised(now, besides=self._store.origin)
        taken |= led | sum(relayed.values())
        self._election.stand(now, sets, self._able() & ~taken, alive, willing=self._willing())
        unrouted = led & ~sum(direct.values())
        wanted = holder.tenure | self._election.standing
        needed = bool(wanted or relayed or unrouted)
        if (wanted, holder.valid) != self._sent or renewed or (needed and self._renews(now)):
            settled = (wanted, wanted) == self._sent and holder.valid == wanted and not self._takeover.behind
            unbroken = self._request(now, wanted)
            # This node's own renewal moves nothing on where it needs others for a majority.
            if renewed or not (settled and unbroken and sets.all_replicated):
                renewed |= self._advance(now, sets, alive)
        self._show_leaders(renewed, direct, relayed)
        self._schedule(now, requests=needed)

    def _watch_commits(
        self, now: float, sets: ReplicaSets, alive: set[str], leaders: dict[str, int], relayed: int
    ) -> None:
        """Update `stalled`, and step down if this node is the leader that cannot commit."""
        assert self._tenures is not None
        commits, origin = self._commits, self._store.origin
        commits.heard(self._node, origin, self._store.last_timestamp)
        # A leader that is reached through another node tells this one nothing.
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
        self._stepped_down = self._hold_down.holds(now)

    def _advance(self, now: float, sets: ReplicaSets, alive: set[str]) -> int:
        """Move tenures on. Returns the partitions whose tenure has just begun."""
        holder, takeover = self._holder, self._takeover
        if begun := holder.evaluate(now):
            takeover.begin(begun, self._round + 1)
            for node, report in self._voted_with.items() if takeover.behind == begun else ():
                if holder.was_decided_by(now, node, begun):
                    takeover.count(node, self._round + 1, report)
            if begun & self._led_last():
                # Grantors raise their floors only for another holder, and the seal cuts off what is above the floor.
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
        tenures.sealing.keep(holder.tenure & ~begun)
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
        if takeover.unconfirmed and self._timestamp() > holder.floor:
            takeover.confirm(sets, self._seal(now, sets, tenures))
        self._tails = []
        for partitions, reports in takeover.reports_by_election() if takeover.behind else ():
            self._tails += tenures.tails(sets, reports, partitions)
        if takeover.behind:
            lacking = reduce(or_, (tail.partitions for tail in self._tails), 0)
            takeover.catch_up(sets, self._store.applied, lambda: self._of_others(self.positions.known()), lacking)
        return begun

    def _led_last(self, *, any_process: bool = False) -> int:
        """The partitions whose newest tenure is this process's own, or that of any process of this store."""
        ledger = self._tenures.ledger.tenures if self._tenures is not None else {}
        shift = 16 if any_process else 0
        return sum(mask for tenure, mask in ledger.items() if tenure.origin >> shift == self._store.origin >> shift)

    def _seal(self, now: float, sets: ReplicaSets, tenures: Tenures) -> int:
        """Go on sealing the previous tenures. Returns the partitions in which that is done."""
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
        leaving = self._election.to_hand_over(now, sets, staying, alive, willing=self._willing())
        if leaving := leaving | (holder.tenure & ~able & ~self._resigning):
            self._resigning |= leaving
            self._resigning_since, self._last_write = now, None
            self._resign_at = now + POLL * self._interval

    def _finish_handover(self, now: float) -> None:
        """Release the lease once the last write is acknowledged.

        Only from a timer: an acknowledgement in the same read as a lease message has not reached the shell yet, which
        would fail the replies that it holds.
        """
        sets, alive = self._sets, self._alive(now)
        self._resign_at = now + POLL * self._interval
        if sets is None:
            self._resigning = 0
            return
        # Not earlier: commands run until the shell has been told.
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
        """Ask every voter for `wanted`. Returns whether this node's own promise of it goes on without a break."""
        self._round += 1
        ceiling = self._holder.begin_round(now, self._round, wanted, self._timestamp())
        if wanted & ~self._sent[0]:
            self._changed_at = now
        self._sent_at, self._sent = now, (wanted, self._holder.valid)
        assert self._sets is not None
        # Otherwise the other candidates would wait for the turn of a node that they hear, but that cannot hear them.
        able = self._able()
        able = (able & wanted) | self._election.quorate(self._sets, able & ~wanted, self._living)
        request = LeaseRequest(
            self._round, encode_mask(wanted), encode_mask(self._holder.valid), ceiling, self._store.last_timestamp,
            encode_mask(able), self._willing(), bool(self._takeover.behind or self._election.standing),
        )  # fmt: skip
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
        """From half of the interval on, so that requests fall in step with heartbeats and share their wake-ups."""
        return now >= (self._sent_at + self._request_at()) / 2

    def _request_at(self) -> float:
        if not (self._election.standing or self._takeover.behind):
            return self._sent_at + self._interval
        return self._sent_at + min(self._interval, max(HURRIED * self._interval, self._sent_at - self._changed_at))

    def _schedule(self, now: float, *, requests: bool) -> None:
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
        if (self._holder.tenure | self._election.standing, self._holder.valid) != self._sent:
            times.append(now)
        self._due_at = max(self._paced_until, min([at for at in times if at is not None]))
        if self._resigning:
            self._due_at = min(self._due_at, max(now, self._resign_at))

    def _notice_pause(self, now: float) -> None:
        if (late := now - self._due_at) > self._interval:
            self._leaders.excuse(late)
            self._election.excuse_lapse(now)
            self._commits.pause(late)
            self._due_at = now

    # -- what the shell is told --------------------------------------------------------------------

    def _routes(
        self, now: float, sets: ReplicaSets, alive: set[str], leaders: dict[str, int]
    ) -> tuple[dict[str, int], dict[str, int]]:
        """The partitions of each leader that this node can reach, and the others by a node that can reach theirs."""
        others = sets.all & ~self._holder.valid
        direct = {node: mask & others for node, mask in leaders.items() if node in alive and mask & others}
        if not (unrouted := others & ~sum(direct.values())):
            return direct, {}
        # This node would have heard a leader that it can reach: what a relay says of that one is out of date.
        unrouted &= ~unanimous(sets.reads, dict.fromkeys((self._node, *alive), sets.all), unrouted)
        return direct, self._leaders.relayed(now, alive, unrouted)

    def _show_leaders(self, begun: int, direct: dict[str, int], relayed: dict[str, int]) -> None:
        holder, takeover = self._holder, self._takeover
        leading = holder.valid & ~takeover.unconfirmed & ~self._resigning
        shown = LeadersChanged(
            True, holder.tenure, holder.valid, leading, takeover.behind & leading, holder.until, holder.ceiling,
            tuple(sorted(direct.items())), tuple(sorted(relayed.items())),
            self._tenures.newest if self._tenures is not None else (),
        )  # fmt: skip
        if broken := begun & self.shown.tenure:
            # The shell must see the old tenure end.
            self._show(self.shown.without(broken))
        self._show(shown)

    def _show(self, shown: LeadersChanged) -> None:
        if shown != self.shown:
            self.shown = shown
            self._emit(shown)

    # -- helpers -----------------------------------------------------------------------------------

    def _follow(self, now: float) -> None:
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
        """The partitions that this node coordinates, and of which it has every write that it acknowledged."""
        membership = self._membership
        if not membership.sharded:
            return self._coordinated if self._complete() else 0
        if self._filled[0] is not membership.filled:
            self._filled = membership.filled, mask_of(membership.filled)
        return self._coordinated & self._filled[1]

    def _willing(self) -> bool:
        lagging = self._tenures is not None and self._tenures.lagging
        declines = lagging or self._yielding or self._stepped_down
        return self._complete() and all(each() for each in self.conditions) and not declines

    def _alive(self, now: float) -> set[str]:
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
