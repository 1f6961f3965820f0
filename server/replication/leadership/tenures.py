"""The ledger's keeper, which stores it, exchanges it with peers, and applies it to the store.

A change of the tenures or seals goes through `publish`, in this order: journal the newly void writes, store the ledger,
send the change, and roll the store back. Invariant: on every link, such a change is sent before any message that
results from it.

It also computes this node's commit positions as a leader. Those are sent and stored lazily, by `step` and
`save_commits`.
"""

import logging
import math
import struct
from collections.abc import Callable, Mapping, Set
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from everwrite.api.database import Database
from everwrite.errors import ReadOnlyError
from everwrite.replica.identity import renaming_name
from everwrite.replica.log.ordered_writes import OrderedWrites
from everwrite.replica.store import take_timestamp
from everwrite.server.common.placement.ring import Ring, quorum_of
from everwrite.server.replication.leadership.commit_gate import CommitGate
from everwrite.server.replication.leadership.exported_logs import ExportedLogs, may_be_rolled_back
from everwrite.server.replication.leadership.former_ledger import FormerLedger
from everwrite.server.replication.leadership.holder import Holder
from everwrite.server.replication.leadership.ledger import Ledger, majority_position, write_ranges
from everwrite.server.replication.leadership.log_damage import LogDamage
from everwrite.server.replication.leadership.remote_losses import RemoteLosses
from everwrite.server.replication.leadership.replica_sets import ReplicaSets
from everwrite.server.replication.leadership.sealing import Sealing
from everwrite.server.replication.leadership.tails import Tail, minority_tails
from everwrite.server.replication.leadership.takeover import PositionReport
from everwrite.server.replication.leadership.void_writes import KeepVoid, VoidWrites
from everwrite.server.replication.protocol.catchup.committed_states import (
    REBALANCE_REPLAY_BYTES,
    CommittedStates,
    poll_delay,
)
from everwrite.server.replication.protocol.effects import Effect, Log, SendFrame
from everwrite.server.replication.protocol.identity.ack_record import AckRecord
from everwrite.server.replication.protocol.protocol import State
from everwrite.server.replication.protocol.receiver import Receiver
from everwrite.server.replication.protocol.reply_log import ReplyLog
from everwrite.server.replication.protocol.ring.membership import Link, Membership
from everwrite.server.replication.protocol.sender import Sender
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.protocol.wire.messages import Commits, Message, TenureNews

__all__ = ["Tenures"]

# A seal is kept until the stable horizon is this far past it, as a timestamp.
SEAL_KEPT: Final = 600_000 << 16
# A stored tenure that is this far ahead of the store's clock predates `everwrite repair-clock`.
AHEAD_MAX: Final = 10_000 << 16
# In lease durations: how long a restarted leader withholds its uncommitted writes. Their replies are lost, so clients
# get a definite outcome only if the successor voids them.
WITHHELD: Final = 1.25
# In lease durations: how long a new leader waits for the end of its predecessor's log.
BACKFILL_WAIT: Final = 0.25
# In lease durations: how long a candidate waits for the end of a sealed log before it yields to a replica that has it.
LAG_WAIT: Final = 0.25
WARN_SECONDS: Final = 10.0
SAVE_COMMITS_SECONDS: Final = 1.0
_STORED: Final = msgspec.msgpack.Decoder(tuple[TenureNews, Commits])


class ReplicationHost(Protocol):
    """The calls into the replication machine, which is in a higher layer."""

    def guarded(self, now: float, action: Callable[..., Any], *arguments: Any) -> Any: ...
    def close_link(self, now: float, link: Link, cause: str, message: str) -> None: ...
    def request_backfill(self, positions: Mapping[int, int]) -> None: ...
    def refill(self, now: float, partitions: Set[int]) -> None: ...
    def review_by(self, at: float) -> None: ...


class CommitRules(NamedTuple):
    """The fields of a `Sender` that keep uncommitted writes from its peer; see sender.pxd."""

    gate: CommitGate
    committed_only: bool
    committed_states: CommittedStates | None
    replies: ReplyLog | None


class Tenures:
    """The tenures of this node's region. `holder` has this node's lease, and `keep_void` journals void writes.

    A *neighbour* is another node of the region.
    """

    def __init__(
        self,
        database: Database,
        membership: Membership,
        links: Mapping[int, Link],
        settings: ReplicationSettings,
        emit: Callable[[Effect], None],
        host: ReplicationHost,
        holder: Holder,
        keep_void: KeepVoid,
    ) -> None:
        self._database = database
        self.writes = OrderedWrites(database)  # the store's side: what it treats as uncommitted or void
        # A timestamp from the start of this process: earlier tenures of this store belong to an earlier process.
        self._opened_at = take_timestamp(database)
        self.ledger = self._load(database.store_id)
        self.sealing = Sealing(self.ledger, membership.identity.node, database.origin)
        # Recent replies to forwarded writes, which outlive their leader; see outcomes.py.
        self.replies = ReplyLog(database, 3 * settings.request_timeout + settings.lease_duration)
        self.gate = CommitGate(
            self.writes,
            LogDamage(self.writes, membership),
            emit,
            refresh=self._commit,
            ask=self._ask,
            wake=host.review_by,
            close=self._close,
        )
        # (node, origin, start) of each leader's newest tenure.
        self.newest: tuple[tuple[str, int, int], ...] = ()
        # The store has rolled back all that the ledger voids. While False, no new tenure serves, and `step` retries.
        self.applied = False
        # Requests an fsync of this object's own log entries; the replication machine clears it. Unrelated to
        # `gate.uncommitted`, the writes that wait for a majority.
        self.uncommitted = False
        # Another replica has more of the sealed logs, so this node is unwilling to lead.
        self.lagging = False
        self._membership, self._links, self._holder = membership, links, holder
        self._emit, self._host, self._duration = emit, host, settings.lease_duration

        # Storing and sending the ledger.
        self._durable = True  # the last attempt to store it succeeded, so this node's acceptances count as votes
        self._unannounced = False  # this node's commit positions have risen since they were last sent
        self._user_changes = database.user_changes  # the store's count when a save was last scheduled
        self._save_at = math.inf  # when `save_commits` stores the commit positions
        self._asked_at: dict[int, float] = {}  # by origin: when its commit positions may be requested again
        self._greetings: dict[int, Ledger] = {}  # by connection: the sender's ledger, until its first `Commits`

        # Waiting for sealed logs.
        self._withheld_until = -math.inf  # see `WITHHELD`; -inf once it has ended
        self._backfill_until = -math.inf  # see `BACKFILL_WAIT`
        self._missing_since = math.inf  # since when proposals have waited for `Sealing.missing`
        self._lagged_at = -math.inf  # when the last one did
        self._warned_at = -math.inf  # of the last warning about `Sealing.stranded`
        self._shared_at = -math.inf  # when `_share_silent_log` last asked for a log
        self._exported = ExportedLogs()

        self._overfull_at: dict[int, int] | None = None  # the applied vector when the memtables became full
        self._limited_by: Ring | None = None  # the ring for which `_limit_replay` last ran

        self._former: FormerLedger | None = None  # of a copy, while it holds writes
        if not self.ledger.tenures and membership.ring is not None and len(membership.ring.nodes) > 1:
            self._former = FormerLedger(database, membership.identity, self._load)
            # Without their voters, so that they void no tenure of a deployment that the copy is new to.
            self.ledger.merge(TenureNews([], self._former.ledger.news(durable=False).seals, False))
        self.acks = AckRecord(database, {origin for origin, _, _ in self.ledger.unsealed()})
        self.void_writes = VoidWrites(
            database, self.writes, self.ledger, self.acks, membership.identity.node, emit, keep_void, host.refill
        )
        self.remote_losses = RemoteLosses(database, self.writes, self.void_writes, membership.ring_of)
        self._show_uncommitted()

    def start(self, now: float) -> None:
        """Roll back what the stored ledger voids."""
        self._withheld_until = now + WITHHELD * self._duration
        self._exported.start(now)
        if self._former is not None and (ring := self._membership.ring) is not None:
            held = self._former.held(self.ledger)
            self._host.guarded(now, self.void_writes.inherit, self._former.store_id, held, ring.bits)
            self._host.guarded(now, self._save, False)  # so that the next open defers flushes too
        own = self._database.store_id
        if (ring := self._membership.ring) is not None and self._database.system_get(renaming_name(own)):
            # Renaming an origin flushes uncommitted writes, as a backup does.
            self._host.guarded(now, self.void_writes.inherit, own, self.ledger.uncommitted(), ring.bits)
        self._host.guarded(now, self._apply, now)
        self._review_remote_losses(now)

    def stop(self, now: float) -> None:
        """Store the commit positions, so that the next process need not learn them from a leader."""
        self._commit(now)
        if self.ledger.commits:
            self._host.guarded(now, self._save, False)

    def save_commits(self, now: float) -> bool:
        """Store the commit positions soon after writes, so that the next process can tell if a seal contradicts them.

        Returns whether the log has grown. Raises StorageError.
        """
        if self._save_at <= now:
            self._save_at = math.inf
            return self._save(False)
        if self._save_at == math.inf and self.ledger.commits and self._user_changes != self._database.user_changes:
            self._user_changes, self._save_at = self._database.user_changes, now + SAVE_COMMITS_SECONDS
        return False

    def commit_rules(self, link: Sender) -> CommitRules:
        """What a greeted peer's stream may carry."""
        if not self._shares(link):
            return CommitRules(self.gate, True, None, None)
        return CommitRules(self.gate, self._withheld_until > -math.inf, CommittedStates(self._database), self.replies)

    def greeted(self, link: Link) -> None:
        """Send the ledger on a link whose handshake is complete."""
        if not isinstance(link, Sender):
            link.takes_prerequisites = self._shares(link)
            self._greetings = {number: each for number, each in self._greetings.items() if number in self._links}
            self._greetings[link.session.connection] = Ledger()
        if (hello := link.session.hello) is not None and self._is_near(link):
            self.acks.note(hello.node, hello.applied.get(self._database.origin, 0))
        elif hello is not None:
            self._exported.note_hello(hello)
        if self.ledger.tenures or self.ledger.seals:
            self._send_news(link, self.ledger.news(durable=self._durable))
            if self._shares(link):
                self._send(link, Commits(self.ledger.commit_news()))

    def handle(self, now: float, link: Link, message: TenureNews | Commits) -> None:
        """Handle a neighbour's ledger or commit positions, or another region's seals."""
        if (hello := link.session.hello) is None:
            return
        if not self._is_near(link):
            if isinstance(message, TenureNews):
                self.remote_losses.note_seals(now, hello.region, message, self._seals_kept_from())
                self._review_remote_losses(now)
            return
        if self._has_lost_writes(link, message):
            # The peer takes them for committed until it has read this node's ledger, so its first states may have them.
            self._close(now, link)
            return
        if isinstance(message, Commits):
            if self.ledger.merge_commits(message.positions):
                self._show_uncommitted()
                self.gate.release(now)
            if message.wanted:
                self._commit(now)
                self._send(link, Commits(self.ledger.commit_news()))
            return
        if message.durable:
            self.sealing.count(hello.node, message)
        changed, accepted = self.ledger.merge(message, self._seals_kept_from())
        if changed:
            self.publish(now, accepted=accepted)

    def step(self, now: float) -> None:
        """Do the periodic work: retry what has failed, and announce this node's commit positions."""
        if not self._durable and self._database.read_only_because is None:
            self.publish(now, accepted=True)
        if not self.applied:
            self._host.guarded(now, self._apply, now)
        if -math.inf < self._withheld_until <= now:
            self._stop_withholding()
        if now >= self._lagged_at + self._duration:
            self.lagging, self._missing_since = False, math.inf
        self._commit(now)
        self._review_remote_losses(now)
        self.gate.collect(now)
        if self._unannounced:
            self._unannounced, message = False, Commits(self.ledger.commit_news(self._database.origin))
            for peer in self._membership.peers:
                if (link := peer.receiver or peer.sender) is not None and self._shares(link):
                    self._send(link, message)
        if self.writes.flush_waits:
            self._ask(now, {each.origin for each in self.gate.uncommitted})
        self._host.guarded(now, self.gate.log_damage.check, now)
        self._share_silent_log(now)
        self._throttle()
        self._limit_replay()
        for link in self._links.values():
            if isinstance(link, Sender) and link.committed_states is not None:
                link.committed_states.close_if_idle(now)

    def publish(self, now: float, *, accepted: bool) -> None:
        """Store, send and apply the ledger after a change. `accepted`: the change is a vote, and must be durable."""
        self.void_writes.note_seals()
        self._host.guarded(now, self._preserve_void_writes, now)
        self.ledger.forget(self._seals_kept_from())
        self._durable = bool(self._host.guarded(now, self._save, accepted or not self._durable))
        news = self.ledger.take_changes(durable=self._durable)
        if self._durable:
            self.sealing.count(self._membership.identity.node, news)
        for link in self._links.values():
            self._send_news(link, news)
        self.applied = False
        self._host.guarded(now, self._apply, now)

    def propose(
        self,
        now: float,
        sets: ReplicaSets,
        reports: Mapping[str, PositionReport],
        partitions: int,
        floor: int,
        start: int,
        *,
        late: bool,
    ) -> None:
        """Call `Sealing.propose`, publish the result, and fetch the logs for which it waits."""
        sealing, stores = self.sealing, self._durable_stores()
        exported: Mapping[int, int] = {}
        # No node relays another's log if a region is sharded.
        if not self._membership.anywhere_sharded and may_be_rolled_back(self.ledger.tenures, reports.values()):
            own = self._membership.identity.region
            if self._exported.awaits_hello(now, (peer for peer in self._membership.peers if peer.region != own)):
                return
            exported = self._exported.positions
        if sealing.propose(
            sets, reports, partitions, floor, start, late=late, durable_stores=stores, exported=exported
        ):
            self.publish(now, accepted=True)
        if sealing.short_cuts:
            resyncing = any(isinstance(link, Receiver) and link.resyncing for link in self._links.values())
            self._exported.note_wait(now, sealing.short_cuts, resyncing=resyncing)
        if sealing.missing:
            if self._missing_since > now:
                self._host.request_backfill(sealing.missing)
            self._missing_since, self._lagged_at = min(self._missing_since, now), now
            self.lagging = now >= self._missing_since + LAG_WAIT * self._duration
        else:
            self._missing_since = math.inf
        if sealing.stranded and late and now >= self._warned_at + WARN_SECONDS:
            self._warned_at = now
            text = "committed writes of an earlier leader are only on a replica that is down: restart or replace it"
            self._emit(Log(logging.WARNING, "committed_log_missing", text))

    def tails(self, sets: ReplicaSets, reports: Mapping[str, PositionReport], partitions: int) -> list[Tail]:
        """The ends of sealed logs in `partitions` that this node and a majority may lack."""
        if not partitions or not (sets.ring.sharded or sets.ring.target is not None):
            return []
        applied, nodes = self._database.applied_dict(), self._durable_stores()
        return minority_tails(sets, self.ledger.seals, reports, partitions, applied, nodes)

    def follow_predecessors(self, now: float) -> bool:
        """Make other regions apply the sealed tenures before this node's next writes, by logging their cuts.

        Those regions may get the sealed writes from this node's log. So this returns False while it waits for them to
        arrive here, for at most `BACKFILL_WAIT`.
        """
        ring, own = self._membership.ring, self._membership.identity.region
        if ring is None or ring.sharded or all(peer.region == own for peer in self._membership.peers):
            return True
        cuts, missing = self._cuts()
        if missing and now < self._backfill_until:
            return False
        name = b"follows/%012x" % self._database.store_id
        dots = b"".join(struct.pack("<QQ", *dot) for dot in cuts.items() if dot[0] not in missing)
        if dots and self._database.system_get(name) != dots:
            self._host.guarded(now, lambda: self._database.system_set(name, dots, wait=False))
            self.uncommitted = True
        return True

    def unsealable(self, link: Link) -> int:
        """The partitions that cannot elect a leader until more replicas have bootstrapped; 0 on a remote `link`.

        A bootstrap of these must not wait for a commit.
        """
        if (ring := self._membership.ring) is None or not self._is_near(link):
            return 0
        found = 0
        filled = {node: state.filled for node, state in self._membership.states.items() if state.epoch}
        for partition in range(ring.partitions):
            members = ring.read_set(partition)
            able = sum(node not in filled or partition in filled[node] for node in members)
            found |= (able < quorum_of(len(members))) << partition
        return found

    def seconds_until_undivided(self) -> int:
        """The least time until one leader has all partitions, and every retained seal covers all of them.

        At 0, the ledger says the same about every partition, so the placement of keys may change.
        """
        every = (1 << ring.partitions) - 1 if (ring := self._membership.ring) is not None else 0
        now = self._database.now_ms() << 16
        ends = [seal.end for seal, mask in self.ledger.seals.items() if mask != every and seal.end >= now - SEAL_KEPT]
        if len({tenure.origin for tenure in self.ledger.tenures}) > 1:
            ends.append(now)
        return ((max(ends) + SEAL_KEPT - now) >> 16) // 1000 + 1 if ends else 0

    def _durable_stores(self) -> dict[int, str]:
        """The region's nodes by store id, if a crash loses nothing that they have acknowledged."""
        if self._database.durability != "always":
            return {}
        others = {peer.origin >> 16: str(peer.node) for peer in self._membership.members() if peer.origin}
        return {**others, self._database.store_id: self._membership.identity.node}

    def _share_silent_log(self, now: float) -> None:
        """Fetch a silent leader's log from the other replicas: with more than three, the seal may wait for that."""
        ring, members = self._membership.ring, self._membership.members()
        if ring is None or ring.sharded or len(ring.data_nodes()) <= 3 or now < self._shared_at + self._duration:
            return
        since = now - self._duration
        heard = {each.origin for each in members if each.receiver and each.receiver.session.heard_at > since}
        if silent := {origin for origin, _, _ in self.ledger.unsealed()} - heard - {self._database.origin}:
            self._shared_at, applied = now, self._database.applied_dict()
            self._host.request_backfill({origin: applied.get(origin, 0) + 1 for origin in silent})

    def _limit_replay(self) -> None:
        """Bound the log replay of a committed view while this node is a current replica of a moving partition."""
        if (ring := self._membership.ring) is not None and ring is not self._limited_by:
            self._limited_by, node = ring, self._membership.identity.node
            is_source = any(node in ring.assignments[partition].current for partition in ring.moving())
            self._database.maintenance.limit_replay(REBALANCE_REPLAY_BYTES if is_source else 0)

    def _throttle(self) -> None:
        """Bound the memtables that wait for a commit: pause the streams that the commit cannot depend on."""
        if not self.writes.overfull:
            if self._overfull_at is not None:
                self._overfull_at = None
                for link in self._links.values():
                    if isinstance(link, Receiver):
                        link.throttled = False
            return
        if self._overfull_at is None:
            self._overfull_at = self._database.applied_dict()
            text = "replication to this node pauses until a replica set has a leader again: the memtables are full"
            self._emit(Log(logging.WARNING, "uncommitted_backlog", text))
        held, ring = self._overfull_at, self._membership.ring
        awaited = {each.origin >> 16 for each in self.gate.uncommitted if each.after < held.get(each.origin, 0)}
        for link in self._links.values():
            if isinstance(link, Receiver) and (hello := link.session.hello) is not None:
                # In an unsharded region any neighbour may have to send the old leader's log.
                needed = self._is_near(link) and (ring is None or not ring.sharded or hello.store_id in awaited)
                link.throttled = not needed

    def _cuts(self) -> tuple[dict[int, int], dict[int, int]]:
        """The last cut of each sealed origin, and those of them that this node's log lacks."""
        cuts = {seal.origin: seal.cut for seal in sorted(self.ledger.seals) if seal.cut > seal.start}
        applied = self._database.applied_dict()
        return cuts, {origin: cut for origin, cut in cuts.items() if applied.get(origin, 0) < cut}

    def _has_lost_writes(self, link: Link, message: TenureNews | Commits) -> bool:
        """Collect a sender's first ledger. Returns True once it shows committed writes that are void here."""
        if (theirs := self._greetings.get(link.session.connection)) is None:
            return False
        if isinstance(message, TenureNews):
            theirs.merge(message)
            return False
        del self._greetings[link.session.connection]
        theirs.merge_commits(message.positions)
        unknown = self.ledger.void_beyond(theirs.void())
        return any(at > writes.after for writes in unknown for _, at in theirs.committed_within(writes))

    def _preserve_void_writes(self, now: float) -> None:
        """Journal the newly void writes. Raises StorageError.

        Until this has succeeded, the new seals are neither stored nor applied.
        """
        if (pending := self.void_writes.pending) and (ring := self._membership.ring) is not None:
            self.gate.collect(now)
            unflushable = [*self.gate.uncommitted, *(writes for writes, _ in pending)]
            self.writes.set_uncommitted(write_ranges(unflushable, ring.bits), ring.bits)
            self.void_writes.preserve(now, ring)

    def _load(self, store_id: int) -> Ledger:
        """The stored ledger of a store; an empty one if there is none."""
        ledger = Ledger()
        if (stored := self._database.system_get(b"tenures/%012x" % store_id)) is not None:
            news, commits = _STORED.decode(stored)
            if all(tenure.start < self._opened_at + AHEAD_MAX for tenure, _ in news.tenures):
                ledger.merge(news)
                ledger.merge_commits(commits.positions)
        return ledger

    def _save(self, wait: bool) -> bool:
        """Write the ledger to the store, with `wait` durably. Returns False if that is not possible yet."""
        if self.void_writes.pending:
            return False
        stored = self.ledger.news(durable=True), Commits(self.ledger.commit_news())
        try:
            self._database.system_set(self.writes.ledger_name, msgspec.msgpack.encode(stored), wait=wait)
        except ReadOnlyError:
            return False
        self.uncommitted = True
        return True

    def _apply(self, now: float) -> None:
        """Roll back the writes that the ledger voids, and update what depends on it. Raises StorageError."""
        if (ring := self._membership.ring) is None:
            return
        if self.void_writes.pending:
            self._show_uncommitted()
            return
        self.gate.collect(now)
        if self.writes.set_void(write_ranges(self.ledger.void(), ring.bits), ring.bits):
            self._emit(Log(logging.WARNING, "rollback", "rolled back the uncommitted writes of a deposed leader"))
        before = {each.origin for each in self.gate.uncommitted}
        self.applied = True
        self._show_uncommitted()
        sealed = before - {each.origin for each in self.gate.uncommitted}
        for link in list(self._links.values()) if sealed else ():
            # The states that are on their way may predate the sender's rollback.
            hello = link.session.hello
            pulls = not isinstance(link, Sender) and (link.session.state is State.PULLING or link.resyncing)
            if pulls and hello is not None and any(origin >> 16 == hello.store_id for origin in sealed):
                self._close(now, link)
        if sealed and not ring.sharded and (missing := self._cuts()[1]):
            # The old leader may be gone without having closed its connections.
            self._host.request_backfill(missing)
            self._backfill_until = now + BACKFILL_WAIT * self._duration
        newest = {each.node: (each.node, each.origin, each.start) for each in sorted(self.ledger.tenures)}
        self.newest = tuple(each for each in newest.values() if each[1])
        own = self._database.store_id
        if not any(origin >> 16 == own and start < self._opened_at for origin, start, _ in self.ledger.unsealed()):
            self._stop_withholding()
        self.gate.release(now)

    def _show_uncommitted(self) -> None:
        """Tell the gate and the store which writes are uncommitted, so that they are neither exported nor flushed."""
        ring = self._membership.ring
        # After a failed rollback, the store must go on treating the void writes as uncommitted.
        pending = [*(self.ledger.void() if not self.applied else ()), *self.remote_losses.held]
        if self._former is not None:
            pending += (held := self._former.held(self.ledger))
            self._former = self._former if held else None
        self.gate.uncommitted = [*self.ledger.uncommitted(), *pending]
        if ring is not None:
            self.writes.set_uncommitted(write_ranges(self.gate.uncommitted, ring.bits), ring.bits)

    def _review_remote_losses(self, now: float) -> None:
        if self.remote_losses.review(now):
            self._show_uncommitted()

    def _stop_withholding(self) -> None:
        self._withheld_until = -math.inf
        for link in self._links.values():
            if isinstance(link, Sender) and self._is_near(link):
                link.committed_only = False

    def _commit(self, now: float) -> None:
        """Raise this node's commit positions to what a majority has acknowledged.

        Acknowledgements count only while the lease is valid: a later one may postdate a successor's cut.
        """
        sets, partitions = self._holder.sets, self._holder.valid_at(now, self._database.now_ms(), self._membership.ring)
        if sets is None or not (partitions := partitions & self.sealing.chosen):
            return
        origin = self._database.origin
        acked = {peer.node: peer.acked.get(origin, 0) for peer in self._membership.members()}
        acked[self._membership.identity.node] = self.writes.durable_timestamp()
        led = [(members, mask) for members, mask in sets.writes.items() if mask & partitions]
        raised = 0
        # A moving partition has two sets, and the lower position counts.
        for at, mask in sorted((majority_position([acked.get(n, 0) for n in members]), mask) for members, mask in led):
            raised |= self.ledger.commit(origin, at, mask & partitions)
            partitions &= ~mask
        if raised:
            self._unannounced = True
            self._show_uncommitted()

    def _ask(self, now: float, origins: set[int]) -> None:
        """Ask the leaders with these origins for their commit positions, or all nodes if one is not connected."""
        due = {at for at in origins - {self._database.origin} if self._asked_at.get(at, -math.inf) <= now}
        self._asked_at.update(dict.fromkeys(due, now + poll_delay(0) / 2))
        links = {
            peer.origin: peer.receiver
            for peer in (self._membership.members() if due else ())
            if peer.receiver is not None and self._shares(peer.receiver)
        }
        for origin, link in links.items():
            if origin in due or not due <= links.keys():
                self._send(link, Commits([], wanted=True))

    def _seals_kept_from(self) -> int:
        """The timestamp before which seals are dropped."""
        return max(self._database.horizon.values(), default=0) - SEAL_KEPT

    def _close(self, now: float, link: Link) -> None:
        text = f"key states on the connection with {link.session.who} have writes that were not committed"
        self._host.close_link(now, link, "uncommitted", text)

    def _is_near(self, link: Link) -> bool:
        """Whether the link's peer is in this region."""
        identity = link.session.identity
        return identity is not None and identity.region == self._membership.identity.region

    def _shares(self, link: Link) -> bool:
        """Whether the link carries the whole ledger: its peer is in this region, and has sent its `Hello`."""
        return link.session.hello is not None and self._is_near(link)

    def _send_news(self, link: Link, news: TenureNews) -> None:
        """Other regions get only the chosen seals."""
        if self._shares(link):
            self._send(link, news)
        elif news.seals and link.session.hello is not None:
            self._send(link, TenureNews([], news.seals, False))

    def _send(self, link: Link, message: Message) -> None:
        self._emit(SendFrame(link.session.connection, link.session.encode(message), urgent=True))
