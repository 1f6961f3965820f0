"""The replication machine of one node: every connection with every peer, no I/O.

Thread safety: none; one thread drives it. Each method that takes `now` (seconds of any steady
clock) returns the effects to perform, in order. The wall clock is the store's.

Invariants:
- At most one dialled and one accepted connection a peer; a newer one replaces the older.
- What is queued for a peer is bounded by its window: the log is the queue.

An event ends in `finish`, which lets every part react. Batches, acknowledgements, commits and forwarded requests are
frequent and concern no part that is `steady`: `DataPath` handles them natively, and housekeeping waits for its timer.
While no part changes, most of these timers only exchange heartbeats and renew leases; see `Idleness`.
"""

import logging
import math
import random
from collections.abc import Callable, Mapping, Sequence, Set
from typing import Any, Final, Protocol

from everwrite.api.database import Database
from everwrite.errors import EverwriteError, StorageError
from everwrite.server.common.placement.driver import Request
from everwrite.server.common.placement.file import RingFile
from everwrite.server.common.placement.link_graph import Place
from everwrite.server.common.placement.plan import Change
from everwrite.server.common.placement.region_paths import MESH, Topology
from everwrite.server.common.settings.version import Release
from everwrite.server.replication.leadership.fitness import Fitness
from everwrite.server.replication.leadership.holder import Holder
from everwrite.server.replication.leadership.machine import Leases
from everwrite.server.replication.leadership.tenures import Tenures
from everwrite.server.replication.leadership.void_writes import KeepVoid
from everwrite.server.replication.protocol.catchup.saved_resyncs import SavedResyncs
from everwrite.server.replication.protocol.causes import cause_of
from everwrite.server.replication.protocol.clock_watch import ClockWatch
from everwrite.server.replication.protocol.cluster_version import ClusterVersion
from everwrite.server.replication.protocol.cursor_waits import RegionWaits
from everwrite.server.replication.protocol.dialler import Dialler
from everwrite.server.replication.protocol.effects import (
    Close,
    Delivered,
    Effect,
    Fail,
    SendFrame,
)
from everwrite.server.replication.protocol.forwards import Forwards
from everwrite.server.replication.protocol.identity.rollback_guard import OwnLog
from everwrite.server.replication.protocol.peer import Peer, PeerAddress, PeerTable
from everwrite.server.replication.protocol.protocol import Identity
from everwrite.server.replication.protocol.receiver import Receiver
from everwrite.server.replication.protocol.reports import Reporter, announce_origin, origin_names
from everwrite.server.replication.protocol.ring.membership import Membership, RingSetup
from everwrite.server.replication.protocol.ring.placement_agreement import PlacementAgreement
from everwrite.server.replication.protocol.sender import Sender
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.protocol.wire.messages import (
    CALM,
    Answer,
    Backfill,
    Backfilling,
    Commits,
    Goodbye,
    Heartbeat,
    Hello,
    LeaseGrant,
    LeaseRequest,
    LinkNews,
    Message,
    Monitor,
    Probe,
    Published,
    PublishedAck,
    Receipt,
    Reconcile,
    Reconciling,
    Refetch,
    Relayed,
    RingNews,
    RouteCounts,
    Subscriptions,
    SubscriptionsAck,
    TenureNews,
    VersionNews,
    WatchRoutes,
)
from everwrite.server.replication.replicator.background_pace import BackgroundPace
from everwrite.server.replication.replicator.cleanup.absence import Absence
from everwrite.server.replication.replicator.cleanup.expiry import Expiry
from everwrite.server.replication.replicator.cleanup.garbage_collection import Collection
from everwrite.server.replication.replicator.data_path import DataPath
from everwrite.server.replication.replicator.handshake import Handshake
from everwrite.server.replication.replicator.invalidation import Watching
from everwrite.server.replication.replicator.link_driver import LinkDriver
from everwrite.server.replication.replicator.links import Links
from everwrite.server.replication.replicator.partial_copies import PartialCopies
from everwrite.server.replication.replicator.region import Region
from everwrite.server.replication.replicator.repair.bootstrap import Filling
from everwrite.server.replication.replicator.repair.fill_horizon import FillHorizon
from everwrite.server.replication.replicator.repair.reconciliations import Reconciliations
from everwrite.server.replication.replicator.repair.refetch import RefetchSource
from everwrite.server.replication.replicator.state_gate import StateGate
from everwrite.server.replication.replicator.state_recording import StateRecording
from everwrite.server.replication.replicator.timers import Idleness, Timers
from everwrite.server.replication.replicator.topology.backfills import Backfills
from everwrite.server.replication.replicator.topology.gateways import Gateways
from everwrite.server.replication.replicator.topology.link_monitor import LinkMonitor
from everwrite.server.replication.replicator.topology.link_reports import REPORTS_SINCE, LinkReports
from everwrite.server.replication.replicator.topology.log_order import LogOrder
from everwrite.server.replication.replicator.topology.position_queries import PositionQueries
from everwrite.server.replication.replicator.topology.relays import Relays
from everwrite.server.replication.replicator.topology.rests import Rests

__all__ = ["Replicator"]

PUBSUB: Final = frozenset((Published, PublishedAck, Subscriptions, SubscriptionsAck, WatchRoutes, RouteCounts))
# How far apart two beats may be, in heartbeat intervals.
BEAT_JITTER: Final = 1.25
KEEPING_UP_SECONDS: Final = 1.0

# Returns whether it has consumed the message.
Handler = Callable[[float, Receiver | Sender, Message], bool]


class Writer(Protocol):
    """A part that appends to the log, and leaves the commit to the replicator."""

    uncommitted: bool


class PubSubRouter(Protocol):
    """Uses the links for pub/sub; each method returns its effects."""

    def greeted(self, link: Receiver | Sender) -> list[Effect]: ...
    def link_lost(self, link: Receiver | Sender) -> list[Effect]: ...
    def reroute(self) -> list[Effect]: ...
    def handle(self, link: Receiver | Sender, message: Message) -> list[Effect]: ...


class Replicator:
    """Hands each event to the parts of replication. `peers` are dialled; others may connect with a certificate.

    `is_damaged()`: whether the store has a damaged table. `keep_void` journals writes before they are rolled back.
    For `awaits_sync` see `Leases`.
    """

    def __init__(
        self,
        store: Database,
        identity: Identity,
        peers: Sequence[PeerAddress],
        *,
        rng: random.Random,
        ring: RingSetup,
        settings: ReplicationSettings | None = None,
        software: str = "",
        topology: Topology = MESH,
        clock: ClockWatch | None = None,
        is_damaged: Callable[[], bool] = bool,
        awaits_sync: Callable[[int], bool] = lambda _timestamp: False,
        keep_void: KeepVoid = lambda _rule, _notes: None,
    ) -> None:
        self.identity, self.settings = identity, settings or ReplicationSettings()
        self.peers = PeerTable(identity.region, peers)
        self._store, self._clock = store, clock
        peer_of: dict[int, Peer] = {}
        self.path = path = DataPath(store, identity.region, peer_of)
        self._effects, self._emit = path.effects, path.effects.append
        self.received, self.local_write = path.received, path.local_write
        self.persisted, self.timer = path.persisted, path.timer
        self.membership = Membership(identity, ring, self.peers, path.links, self._emit, rng, self._lacks_votes)
        self._placement = PlacementAgreement(self.membership, self._emit)
        self.pins = self._placement.pins
        self._own_log = OwnLog(store, ring.database, self._emit)
        self.membership.start()
        resyncs = SavedResyncs(ring.database, self._emit)
        self._collection = Collection(store, self.membership, self.peers, self.settings.collection_interval, resyncs)
        self.retired = self._collection.retired
        self._absence = Absence(self.membership, self.peers)
        self._reporter = Reporter(
            store, self.settings.report_interval * (1 + self.peers.many), self._collection.epochs,
            may_omit=self._collection.has_keys_outside, absent=self._absence.current,
        )  # fmt: skip
        # The total cost of reports is cubic in the number of nodes.
        self._reporter.routine_delay = 0.8 * self.settings.collection_interval * self.peers.many
        self.expiry = Expiry(self._reporter, self._collection, self._absence, self.settings.report_interval / 4)
        self.forwards = Forwards(identity.region, self.peers, path.links, self._emit)
        self.watching = Watching(self.membership, self.peers, path.links, self._emit)
        self.waits = RegionWaits(lambda: self.region_positions(store.origin), self._emit)
        self.report_soon = self._reporter.report_soon
        self.region = Region(store, self.membership, self.settings, self._emit)
        self.rests = Rests(store, identity.region)
        self._gateways = Gateways(
            store, identity, self.peers, self._reporter, self.region, self.membership, self.rests, topology
        )
        self.hub_routes: Gateways | None = None  # for the data path, while changes pass through other regions
        self._backfills = Backfills(self._gateways, path.send)
        self._log_order = LogOrder(store, ring.database, identity.region, self._backfills, self._emit, self._unsteady)
        self._fill_horizon = FillHorizon(store)
        self.refetches = RefetchSource(self.membership, is_damaged)
        self._relays = Relays(store, self.membership, self._gateways, self.settings, self.region, self._fill_horizon)
        self.version = ClusterVersion(
            self.membership, ring.version, path.links, self._emit, self.close_link,
            is_new=not origin_names(store), joins=ring.joins,
        )  # fmt: skip
        self.version.once_at(Release(0, 7), self._own_log.enable_renaming)
        self.version.once_at(Release(0, 7), lambda: self._reporter.enable_folding(lambda: self.retired.vector))
        self.partial_copies = PartialCopies(store, self.membership, self.settings)
        self.recording = StateRecording(
            store, self.membership, path.links, self._can_record, self._unsteady, self.partial_copies.announce
        )
        self.tenures: Tenures | None = None
        holder = Holder(identity.node, self.settings.lease_duration)
        if ring.version is not None and ring.database is not None:
            self.tenures = Tenures(
                ring.database, self.membership, path.links, self.settings, self._emit, self, holder, keep_void
            )
        self.fitness = Fitness()
        self.leases = Leases(
            store, self.membership, self.settings, self._emit, rng, holder, self.fitness,
            alive=self.region.is_alive, complete=lambda: self.region.complete, committed=lambda: path.committed,
            awaits_sync=awaits_sync, tenures=self.tenures,
        )  # fmt: skip
        reconciliations = Reconciliations(
            self.membership, self.leases, self.tenures, self.settings, self._emit, self._guard
        )
        self._state_gate = StateGate(
            store, self.membership, self.region, self._backfills, reconciliations, self.partial_copies
        )
        self.filling = Filling(
            store, self.membership, self.region, self._reporter, reconciliations, self._state_gate,
            self._fill_horizon, self.settings, rng,
        )  # fmt: skip
        parts = (
            self._gateways, self._relays, self.leases, self.filling, self.membership, self.watching,
            self.membership.residency,
        )  # fmt: skip
        self._part_handlers: list[Handler] = [part.handle for part in parts]
        self.pubsub: PubSubRouter | None = None
        self.hello_checks: list[Callable[[Hello], None]] = []  # of other modules: they raise `PeerError`
        self.handlers: list[Handler] = []  # of other modules: they see batches, and what no part takes
        self._writers: tuple[Writer, ...] = (
            self.region,
            reconciliations,
            self._collection,
            self._reporter,
            self.expiry,
            self.recording,
            *([self.tenures] if self.tenures is not None else []),
        )
        self._dialler = Dialler(identity.region, self.peers, self.settings, rng, self._gateways.follows)
        place = Place(identity.region, identity.node)
        reports = LinkReports(place, self.peers, path.links, store.now_ms, self._emit)
        queries = PositionQueries(place, reports, path.links, self._own_log, self._is_recovering)
        self.monitor = LinkMonitor(
            place, self.membership, reports, queries, self._dialler, self.rests, self.fitness,
            self.region.others_connected, self.settings.region_heartbeat_interval, self._emit,
        )  # fmt: skip
        self.version.once_at(REPORTS_SINCE, self.monitor.enable)
        self.links = Links(
            store, identity, self.settings, path, self.peers, peer_of, self._dialler, self.region, self.forwards,
            self._link_lost, resyncs,
        )  # fmt: skip
        self.driver = LinkDriver(
            self.settings, path, self.links, self.region, self._gateways, self._backfills, self._relays, self.rests,
            self.tenures, self._note_silence, clock, self._guard,
        )  # fmt: skip
        self.handshake = Handshake(
            store, identity, software, self.settings, path, self.peers, self._dialler, self.links, self.driver,
            self.membership, self.version, self._placement, self._own_log, self._gateways, self._relays, self.filling,
            self._fill_horizon, self.recording, self._log_order, self.tenures, self.hello_checks, self._told,
        )  # fmt: skip
        sources = [part.next_time for part in (self.filling, self.membership, self._relays, self._log_order)]
        sources += [self._reporter.due_at, self.waits.next_deadline, self._collection.due_at, self._gateways.next_time]
        sources += [self.recording.next_time, self.monitor.next_time]
        self._timers = Timers(self.path.links, self.rests.agreed, self._dialler, self.region, self.leases, sources)
        self._idleness = Idleness()
        self._stirred = True  # more than log positions may have changed since the last `finish`
        # When the region's heartbeats were last sent. They go together as one *beat*, since each wake-up costs CPU.
        self._beat_at = -math.inf
        # The fraction of an interval after which a peer's heartbeat starts the next beat. With many peers some are
        # always late, and each would start another one.
        self._beat_part = 0.9 if self.peers.many else 0.5
        self.ring_watchers: list[Callable[[], None]] = []  # called after any region's ring has changed
        self._watched_rings: object = None
        self._stopping = False
        path.attach(self, self._reporter)

    # -- the shell's events -----------------------------------------------------------------------

    def start(self, now: float) -> list[Effect]:
        """Begin: announce this node's origin, dial every peer."""
        self.path.committed = dict(self._store.applied)
        self._guard(now, None, self.version.review, now)
        self._guard(now, None, announce_origin, self._store, self.identity, self._own_log.begun)
        self._guard(now, None, self._own_log.note_run)
        if self.tenures is not None:
            self.tenures.start(now)
        self._guard(now, None, self.filling.start, now)
        self.leases.start(now)
        self.path.backlog.note(now)
        if self.peers.many:
            self._dialler.stagger(now, self._gateways.others_follow())
        self._dialler.arrange(now)
        return self.finish(now)

    def accepted(self, now: float, identity: Identity) -> tuple[int, list[Effect]]:
        """A peer has connected and its certificate says `identity`. Returns the connection's number."""
        return self.handshake.accepted(now, identity), self.finish(now)

    def dialled(self, now: float, connection: int, identity: Identity) -> list[Effect]:
        """A dial has succeeded and the peer's certificate says `identity`."""
        if (peer := self._dialler.ended(connection)) is None:
            return [Close(connection, "no longer wanted")]
        if self._dialler.answered(peer):
            self.handshake.dialled(now, connection, peer, identity)
        else:
            self._emit(Close(connection, "the link works"))
        return self.finish(now)

    def dial_failed(self, now: float, connection: int, reason: str) -> list[Effect]:
        """A dial has failed."""
        if (peer := self._dialler.ended(connection)) is not None:
            self.links.unreachable(now, peer, reason)
        return self.finish(now)

    def saved(self, now: float, storage: RingFile, error: EverwriteError | None) -> list[Effect]:
        """A `Save` to `storage` has ended, with an `error` if it has failed."""
        if self.path.failed or self._stopping:
            return []
        if storage is self.links.resyncs.file:
            self.links.resyncs.saved(failed=error is not None)
            return self.finish(now, stirred=False)
        self._guard(now, None, lambda: self.membership.vote_saves.saved(now, failed=error is not None))
        if error is not None:
            self.fail(now, None, error)
        return self.finish(now)

    def resume(self, now: float, connection: int) -> list[Effect]:
        """Handle the messages that a link has held back, in answer to the effect `Resume`."""
        return self.received(now, connection, None)

    def taken(self, now: float, connection: int) -> None:
        """The peer has read queued output, which counts as a sign of life."""
        if (link := self.path.links.get(connection)) is not None:
            link.session.held_up(now)

    def peer_busy(self, now: float, connection: int) -> list[Effect]:
        """The peer of a `DialMonitor` has signalled that its event loop is stalled: its silence is no failure."""
        peer = self.links.peer_of.get(connection)
        if peer is None or peer.receiver is None or (hello := peer.receiver.session.hello) is None:
            return []
        for link in (peer.receiver, peer.sender):
            if link is not None:
                link.session.busy(now)
        if peer.region != self.identity.region:
            return []
        self.leases.peer_busy(now, hello.node, hello.origin)
        return self.finish(now, stirred=not self.region.steady)

    def disconnected(self, now: float, connection: int, reason: str) -> list[Effect]:
        """A connection is gone. Unknown and closed ones are ignored."""
        if (link := self.path.links.get(connection)) is not None:
            peer = self.links.peer_of.get(connection)
            if peer is not None and not self._stopping:
                self.links.note_error(now, peer, "disconnected", f"the connection with peer {peer} has ended: {reason}")
            self.links.drop(now, link)
        return self.finish(now)

    def expire(self, now: float, limit: int, until_ms: float = math.inf) -> tuple[int, list[Effect]]:
        """Remove about `limit` expired keys and repair expiry conflicts; call it several times a second.

        Keys that expired after `until_ms` (Unix time) stay. Returns the work done, less than `limit` when there is no
        more for now, and effects. Raises ReadOnlyError when the disk is full.
        """
        database = self.membership.database
        if database is None or self.path.failed or self._stopping:
            return 0, []
        report_at = self._reporter.due_at()
        done = self.expiry.step(now, database, limit, until_ms)
        effects = self.local_write(now, ()) if done else []  # no quorum waits for removals
        if self.expiry.uncommitted or self._reporter.due_at() != report_at:
            effects += self.finish(now, stirred=False)
        return done, effects

    def set_pace(self, pace: BackgroundPace) -> None:
        """Make repairs, and the backlogs of links that open from now on, yield to requests."""
        self.filling.reconciliations.pace = self.path.pace = pace

    def part_changed(self, now: float) -> list[Effect]:
        """A part was changed from outside: do whatever that has made due."""
        self._idleness.note_activity(now)
        return self.review(now)

    def review(self, now: float) -> list[Effect]:
        """Do whatever is due."""
        if self.path.failed:
            return []
        beat, self.path.review_wanted = self._is_beat_near(now), False
        if beat:
            self._beat_at = now
            # A system entry whose writer has not called `local_write` would otherwise wait for the next write.
            self.path.wake_senders(now)
        if self._idleness.skips_review(now) and self._is_undisturbed() and self._timers.only_beat_due(now):
            return self._idle_beat(now, beat=beat)
        self._idleness.note_review(now)
        timed = beat or self.rests.changed
        self._guard(now, None, self._own_log.review, now)
        self.links.check_dials(now)
        self.refetches.expire(now)
        self._gateways.read_names(now)
        self.driver.check_links(now, beat=beat)
        self.waits.expire(now)
        self.region.tick(now)
        if (at := self.leases.next_time()) is not None and at <= now:
            self.leases.tick(now)
        elif beat and not self._stopping:
            self.leases.wake(now)
        self._guard(now, None, self.membership.tick, now)
        self._guard(now, None, self.filling.tick, now, self.monitor.detours)
        saved = self.tenures is not None and self._guard(now, None, self.tenures.save_commits, now)
        if self._guard(now, None, self._reporter.tick, now, self.path.committed) or saved:
            self.path.backlog.skip()
            self.path.wake_senders(now)
        self._guard(now, None, self._collection.tick, now, self.path.committed)
        self._relays.tick(now)
        self._guard(now, None, self.recording.tick, now)
        return self.finish(now, stirred=False, timed=timed or self._timers.stirs(now))

    def _is_undisturbed(self) -> bool:
        return self.path.steady and not (self._stirred or self._gateways.lagging)

    def _idle_beat(self, now: float, *, beat: bool) -> list[Effect]:
        """The part of `review` that keeps links, leases and failure detection going."""
        self.driver.check_links(now, beat=beat, idle=True)
        self.region.note_changes(now)
        if (at := self.leases.next_time()) is not None and at <= now:
            self.leases.tick(now)
        elif beat and at is not None and at < now + BEAT_JITTER * self.links.near_settings.heartbeat_interval:
            self.leases.wake(now)  # rather than on a timer of their own before the next beat
        if not (self._is_undisturbed() and self.region.steady):
            return self.finish(now)
        if not self.path.is_committing:
            self.path.persist(False)
        self.path.housekeeping_at = self._timers.plan_beat(now, stirred=True)
        return self.path.take_effects()

    def stop(self, now: float) -> list[Effect]:
        """Send `Goodbye` to every peer. No other effects follow."""
        self._stopping = True
        if self.tenures is not None and not self.path.failed:
            self.tenures.stop(now)
        self._effects += self._dialler.stop()
        for link in list(self.path.links.values()):
            self.links.close(now, link, "stopping", "this node is stopping")
        self.waits.expire(math.inf)
        self.region.tick(math.inf)
        return self.finish(now)

    # -- waiting for acknowledgement, asking the region -------------------------------------------

    def wait(self, now: float, timestamp: int, count: int, deadline: float | None) -> tuple[int, list[Effect]]:
        """Wait until `count` regions other than this one hold this node's updates up to `timestamp`.

        Returns a token, and effects; a later `Resolve` (perhaps among them) has the token and the number of
        regions that do, which is below `count` when the deadline (seconds, None for none) came first. Without
        a deadline, a count that can't be reached is answered at once.
        """
        return self.waits.begin(now, timestamp, count, deadline), self.finish(now, stirred=False)

    def ask(
        self, now: float, question: bytes, answers: int, deadline: float, replicas: tuple[str, ...] | None = None
    ) -> tuple[int, list[Effect]]:
        """Start a quorum read: ask `answers` other replicas of the region for their newer states of some keys.

        `question`: of `Store.question`, `deadline` in seconds. Only nodes in `replicas` are asked (None: all). Returns
        a token, and effects; an `Answered`, perhaps among them, has the token and how many answers were joined into the
        store: fewer than `answers` when the deadline came first, or too few replicas are alive.
        """
        readers = self.leases.readers(now, replicas, answers)
        return self.region.ask(now, question, answers, deadline, readers), self.finish(now, stirred=False)

    def admits_states(self, now: float, positions: Mapping[int, int]) -> tuple[bool, list[Effect]]:
        """Whether states with these transaction positions may be joined now; see `StateGate.admits`."""
        return self._state_gate.admits(now, positions), self.path.take_effects(self._stopping or self.path.failed)

    def request_backfills(self, now: float, positions: Mapping[int, int]) -> list[Effect]:
        """See `StateGate.request`."""
        self._state_gate.request(now, positions)
        return self.path.take_effects(self._stopping or self.path.failed)

    def change_ring(self, now: float, change: Change) -> tuple[Request, list[Effect]]:
        """Ask for a change of the region's ring; `Request.done` says when it is made, or can't be."""
        return self.membership.request(change), self.finish(now)

    def follow_pins(self, now: float) -> list[Effect]:
        """Add the pins that have been ordered; see online_pins.py. Call it about once a second."""
        if self.pins is None or self.path.failed or self._stopping:
            return []
        changed = self._guard(now, None, self.pins.step, now)
        for link in list(self.path.links.values()):
            if link.session.hello is not None and self.pins.has_diverged(link.session.hello):
                changed = True
                self.links.refuse(
                    now, link, "placement_mismatch", f"{link.session.who} has pins that this node cannot add"
                )
        if not changed:
            return self.path.take_effects()
        self.membership.link_changed()
        return self.local_write(now) + self.finish(now)

    # -- figures ----------------------------------------------------------------------------------

    def is_quiet(self, now: float) -> bool:
        """Whether the logs, links and parts have not changed for some seconds. Call it at least once a second."""
        return self._idleness.is_quiet(now, self._store.applied_dict()) and self.path.steady

    def region_positions(self, origin: int) -> dict[str, int]:
        """How far the regions that count for WAIT have acknowledged an origin of this region."""
        return self.membership.residency.full_copies(self.peers.region_positions(origin, self.membership.ring_of))

    def has_recovered(self) -> bool:
        """Whether the store has all that any peer has of its earlier incarnations."""
        return self._reporter.recovered

    def _is_recovering(self) -> bool:
        return not (self.has_recovered() and self.region.completeness.complete)

    def _lacks_votes(self) -> bool:
        return self._own_log.follows_rollback and not self.has_recovered()

    def is_rolled_back(self) -> bool:
        """See `OwnLog.is_rolled_back`."""
        return self._own_log.is_rolled_back()

    def closed_origin(self) -> int | None:
        """The origin since which all runs have stopped cleanly; None until each peer has answered or failed to."""
        has_asked = all(peer.held_of_ours is not None or peer.errors for peer in self.peers)
        return self._own_log.closed_since if has_asked else None

    def drained(self) -> bool:
        """Whether every connected peer has acknowledged the whole log."""
        return all(peer.sender.behind_since() is None for peer in self.peers if peer.sender is not None)

    def peers_keep_up(self, now: float) -> bool:
        """Whether no peer lacks a change of this node that is older than `KEEPING_UP_SECONDS`."""
        lags = (peer.lag(self.path.backlog) for peer in self.peers if not self._gateways.route(peer)[0])
        return all(lag.since is None or now - lag.since <= KEEPING_UP_SECONDS for lag in lags)

    def reachable(self) -> dict[str, list[str]]:
        """The nodes of each other region that requests reach, directly or through a neighbour."""
        return self.monitor.reachable(self.forwards.reachable(self.membership.rings()))

    def hubs(self) -> dict[str, str]:
        """For each region that gets this region's changes through a hub, the first hub on the way."""
        return self._gateways.hubs()

    def statuses(self, now: float) -> list[dict[str, Any]]:
        """The status of each peer."""
        backlog, route = self.path.backlog, self._gateways.route
        alive, origin = self.region.is_alive, self._store.origin
        return [peer.status(now, origin, backlog, alive(now, peer), *route(peer)) for peer in self.peers]

    def statistics(self) -> dict[str, int]:
        """Flat counters over all peers."""
        return {
            **(totals := self.peers.totals()),
            "answers_given": totals["sent_asks_served"],
            **self.region.statistics(),
            **self.filling.statistics(),
            **self._collection.statistics(),
            **self.expiry.statistics(),
            **self._relays.statistics(),
            "backfills": self._backfills.served,
            "dependency_waits": self._log_order.waits,
            "dependency_waivers": self._log_order.waivers + self._state_gate.waivers,
            "peers": len(self.peers),
            "connections": len(self.path.links),
            "waits": len(self.waits),
            "reporting": int(self._reporter.recovered),
        }

    # -- for `Tenures` ----------------------------------------------------------------------------

    def guarded(self, now: float, action: Callable[..., Any], *arguments: Any) -> Any:
        """Run a step that uses the store; see `fail`. Returns None after an error."""
        return self._guard(now, None, action, *arguments)

    def close_link(self, now: float, link: Receiver | Sender, cause: str, message: str) -> None:
        """End a connection, unless it has ended."""
        if link.session.connection in self.path.links:
            self.links.refuse(now, link, cause, message)

    def request_backfill(self, positions: Mapping[int, int]) -> None:
        """Ask the other replicas of this region for the logs with these positions."""
        for peer in self.membership.members():
            if peer.receiver is not None and peer.origin not in positions:
                self._backfills.request(peer.receiver, positions)

    def refill(self, now: float, partitions: Set[int]) -> None:
        """Bootstrap these partitions again; see `Filling.refill`."""
        self.filling.refill(now, partitions)

    def review_by(self, at: float) -> None:
        """Have `review` called at this time or earlier."""
        self.path.housekeeping_at = min(self.path.housekeeping_at, at)

    # -- for the data path ------------------------------------------------------------------------

    def note_commit(self, now: float) -> None:
        """A commit has ended while a part is not steady."""
        self._check_recovered(now)

    def tell_watchers(self, now: float) -> bool:
        """Send the changed keys to the nodes with caches; returns whether any have."""
        return bool(self._guard(now, None, self.watching.flush))

    def handle(self, now: float, link: Receiver | Sender, message: Message) -> bool:
        """Take a message that the data path leaves to the parts. Returns False if the link has ended."""
        # By type: a failing `isinstance` is slow for messages, whose class has a metaclass.
        kind = type(message)
        if kind in PUBSUB:
            self._effects += self.pubsub.handle(link, message) if self.pubsub is not None else ()
            return True
        if (kind is Heartbeat or kind is LeaseRequest) and link.settings is self.links.near_settings:
            self.path.review_wanted |= self._is_beat_near(now)
        elif type(message) is Heartbeat:
            self.path.review_wanted |= self.rests.heard(link, message.rest_ms)
        if type(message) is Heartbeat:
            self.driver.note_slowdown(now, link, message.slowdown)
        if kind is LeaseRequest or kind is LeaseGrant:
            self.leases.handle(now, link, message)
            if (at := self.leases.next_time()) is not None:
                self.path.housekeeping_at = min(self.path.housekeeping_at, at)
            return True
        if type(message) is Commits or type(message) is TenureNews:
            if self.tenures is not None:
                self.tenures.handle(now, link, message)
            if kind is TenureNews:
                self._stirred, self.path.steady = True, False
            return link.session.connection in self.path.links
        if type(message) is RingNews and self.membership.knows(message.ring):
            return True
        if type(message) is LinkNews:
            if self.monitor.reports.handle(now, link, message):
                self._stirred, self.path.steady = True, False
                self._guard(now, None, self._take_answers, now)
            return True
        if type(message) is VersionNews:
            self.version.handle(now, link, message)
            return True
        if kind is Relayed:
            self._relays.handle(now, link, message)
            self.path.steady &= not (self.region.uncommitted or self._gateways.passes_on)
            return True
        if not self._is_routine(link, message):
            self.path.steady = False
        self._stirred |= kind not in CALM
        if self._clock is not None and link.session.identity is not None:
            self._clock.heard(link.session.identity, message)
        if isinstance(link, Receiver):
            self.partial_copies.note_message(now, link, message)
        if kind is Heartbeat and self.path.steady:
            self.driver.handle(now, link, message)
        elif isinstance(message, Hello):
            self.handshake.greet(now, link, message)
            self._link_ready(now, link)
            self._guard(now, None, self.version.review, now)
        elif isinstance(message, Monitor):
            self.links.accept_monitor(now, link)
        elif isinstance(message, Refetch) and message.previous is not None:
            self.path.send(link, [link.session.encode(self.handshake.answer_opening(link.session, message.previous))])
        elif isinstance(message, Refetch):
            self._absence.interrupt(link.session.identity)
            self.path.send(link, [link.session.encode(self.refetches.answer(link.session, message))])
        elif isinstance(message, Goodbye):
            self.links.take_goodbye(now, link, message)
        elif isinstance(message, Probe):
            self._emit(SendFrame(link.session.connection, link.session.encode(Receipt(message.position)), urgent=True))
        elif isinstance(message, Receipt):
            self._emit(Delivered(link.session.connection, message.position))
        elif not (isinstance(message, (Answer, Reconcile, Reconciling)) and self._state_gate.defer(now, link, message)):
            return self._dispatch(now, link, message)
        return True

    def _dispatch(self, now: float, link: Receiver | Sender, message: Message) -> bool:
        """Hand a message to its part, or to its link. Returns False if the link has ended."""
        if isinstance(link, Sender) and type(message) is Backfill:
            self.driver.drive(link, self._backfills.serve, now, link, message)
            if link.settings is self.links.near_settings:
                self._state_gate.request_for_neighbour(message.positions)
        elif isinstance(link, Receiver) and type(message) is Backfilling:
            self._log_order.handle(link, message)
        elif not self.path.steady and self._offer(now, link, message):
            pass
        elif isinstance(link, Receiver) and isinstance(message, Answer):
            self.region.receive(now, link, message)
            if message.states:
                wanted = self.region.awaits(link, message)
                self.path.send(link, link.confirm_part(message.number, message.states[-1], wanted))
        else:
            return self.driver.handle(now, link, message)
        return True

    def _is_routine(self, link: Receiver | Sender, message: Message) -> bool:
        """Whether a message concerns only its link."""
        if not isinstance(message, Heartbeat):
            return isinstance(message, (Probe, Receipt))
        same = (message.reaches is None or link.session.reaches == frozenset(message.reaches)) and not self.handlers
        return same and (isinstance(link, Sender) or link.complete == message.complete)

    def _is_beat_near(self, now: float) -> bool:
        return now >= self._beat_at + self.links.near_settings.heartbeat_interval * self._beat_part

    def _offer(self, now: float, link: Receiver | Sender, message: Message) -> bool:
        return any(handle(now, link, message) for handle in (*self._part_handlers, *self.handlers))

    def _note_silence(self, now: float, link: Receiver | Sender, silent: bool) -> None:
        peer = self.links.peer_of.get(link.session.connection)
        if peer is not None and self.monitor.note_silence(now, peer, link, silent=silent):
            self._stirred = True

    def _link_ready(self, now: float, link: Receiver | Sender) -> None:
        self.monitor.reports.greeted(now, link)
        self._order_links()
        self.watching.greeted(link)
        if self.pubsub is not None:
            self._effects += self.pubsub.greeted(link)

    def _link_lost(self, now: float, link: Receiver | Sender) -> None:
        self._stirred, self.path.steady = True, False
        self.monitor.link_lost(link)
        self.filling.link_lost(now, link)
        self.watching.link_lost(link)
        if self.tenures is not None:
            self.tenures.gate.link_lost(link)
        if self.pubsub is not None:
            self._effects += self.pubsub.link_lost(link)
        self.refetches.link_lost(now, link.session.connection)
        for part in (self._relays, self._backfills, self._log_order, self.rests):
            part.link_lost(link.session.connection)
        self._state_gate.link_lost(link)
        if isinstance(link, Receiver):
            self.partial_copies.link_lost(now, link)

    def _order_links(self) -> None:
        """Keep transactions atomically visible, once the cluster has several regions."""
        own = self.identity.region
        # Never disabled again: a state that an earlier link has pulled may still be waiting for its transactions.
        self._state_gate.enabled |= any(peer.region != own for peer in self.peers)
        for peer in self.peers:
            if peer.receiver is not None:
                self._log_order.add(peer.receiver, is_local=peer.region == own, ordered=self._state_gate.enabled)

    def _can_record(self) -> bool:
        return self._gateways.whole and self.region.complete and bool(self.membership.members())

    def _unsteady(self) -> None:
        self.path.steady = False

    def _told(self, now: float, peer: Peer, hello: Hello) -> None:
        """Record the positions in a peer's validated hello."""
        peer.told(hello.origin, hello.applied)
        peer.announce(hello.address)
        self._note_held(now, peer, hello.applied)
        self.waits.advance()

    def _take_answers(self, now: float) -> None:
        for peer, positions in self.monitor.queries.answers(self.peers):
            self._own_log.check((peer.region, str(peer.node)), positions)
            self._note_held(now, peer, positions.applied)

    def _note_held(self, now: float, peer: Peer, applied: Mapping[int, int]) -> None:
        peer.held_of_ours = self._reporter.held_of_ours(applied)
        self.region.told(peer, applied)
        self._check_recovered(now)

    def _check_recovered(self, now: float) -> None:
        self._reporter.check_recovered((peer.region, peer.held_of_ours) for peer in self.peers)
        if self._guard(now, None, self.region.check, self.path.committed):
            self.path.wake_senders(now)
            self.driver.announce_complete(now)

    def _guard(self, now: float, link: Receiver | Sender | None, action: Callable[..., Any], *arguments: Any) -> Any:
        """Run a step; an error ends the connection that it concerns, or the node when the store has failed."""
        try:
            return action(*arguments)
        except EverwriteError as error:
            self.fail(now, link, error)
        return None

    def fail(self, now: float, link: Receiver | Sender | None, error: EverwriteError) -> None:
        """End the connection that an error concerns, or the node when the store has failed. Raises any other error."""
        self.path.steady = False
        if (cause := cause_of(error)) is None:
            if not isinstance(error, StorageError):
                raise error
            self.path.failed = True
            self._effects.append(Fail(error))
        elif link is None:
            self.links.log(logging.ERROR, cause, str(error))
        else:
            self.links.refuse(now, link, cause, str(error))

    # -- the end of every event -------------------------------------------------------------------

    def finish(self, now: float, *, stirred: bool = True, timed: bool = False) -> list[Effect]:
        """End an event: let every part react, and return the effects.

        `stirred`: anything may have changed. `timed`: the timers of links and dials have just been served.
        """
        self._stirred |= stirred
        self._log_order.note_changes(now)
        self.recording.note_changes(now)
        for link, message in () if self._state_gate.steady or self.path.failed else self._state_gate.release(now):
            self._guard(now, link, self._dispatch, now, link, message)
        while not self.path.failed:
            if self._guard(now, None, self.filling.note_changes, now):
                self.driver.announce_complete(now)
            if not self._guard(now, None, self.membership.note_changes, now, self._placement.holds_moves):
                break
            self._stirred = True
            self.region.set_members(now, self.membership.members())
            self._dialler.arrange(now)
        if self.membership.rings() is not self._watched_rings and not self.path.failed:
            self._watched_rings = self.membership.rings()
            for watcher in self.ring_watchers:
                watcher()
            self._guard(now, None, self.version.review, now)
        if not (self.path.is_committing or self.path.failed):
            self.path.persist(any(writer.uncommitted for writer in self._writers))
            for writer in self._writers:
                writer.uncommitted = False
        self.region.note_changes(now)
        self.watching.note_changes(now)
        if not (self._stopping or self.path.failed):
            if self.monitor.review(now, stirred=self._stirred or timed):
                self._stirred, self._gateways.graph = True, self.monitor.graph
                self._effects += self.pubsub.reroute() if self.pubsub is not None else ()
            if self._stirred:
                self.leases.wake(now)
        if self._stirred:
            self._idleness.note_activity(now)
        self._stirred |= timed
        if self._gateways.look(now, stirred=self._stirred):
            self._stirred = True
            self._dialler.arrange(now)
            tells = self._gateways.tells_anew()
            for link in list(self.path.links.values()):
                if link.session.hello is not None and self.driver.arrange(now, link) and tells:
                    self.driver.heartbeat(now, link)
            self._effects += self.pubsub.reroute() if self.pubsub is not None else ()
        self.hub_routes = self._gateways if self._gateways.passes_on else None
        over = self._stopping or self.path.failed
        if not over:
            self.path.housekeeping_at = self._timers.plan(now, stirred=self._stirred)
        self._stirred = False
        self.path.note_housekeeping(not over and self._parts_steady())
        return self.path.take_effects(over)

    def _parts_steady(self) -> bool:
        if self.path.is_committing and any(writer.uncommitted for writer in self._writers):
            return False
        return self._state_gate.steady and self.filling.steady and self.region.steady
