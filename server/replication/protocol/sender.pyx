"""This node's side of a connection on which a peer receives this node's log.

Sans-I/O: methods take the time and return frames. Memory is bounded: at most `window_bytes` of
batches are unacknowledged, and the log itself is the queue.
"""

cimport cython
from libc.math cimport INFINITY, floor
from libc.stdint cimport int64_t, uint64_t

from everwrite.server.replication.protocol.session cimport Session

from functools import partial
from itertools import takewhile

from everwrite.crdt.batch import is_claim
from everwrite.crdt.clock import covers
from everwrite.errors import EverwriteError, LogCutError, PeerError, StorageError
from everwrite.replica.repair.state_parts import parts_of
from everwrite.server.common.placement.topology import Selection, Stalls
from everwrite.server.replication.protocol.wire import messages
from everwrite.server.replication.protocol.causes import REPAIR_RETRY_SECONDS, awaits_repair
from everwrite.server.replication.protocol.catchup.answer_queue import AnswerQueue, QueuedAnswer
from everwrite.server.replication.protocol.catchup.committed_states import check_wait, poll_delay
from everwrite.server.replication.protocol.catchup.outgoing_resync import (
    BLOCKING_WAIT_SECONDS, INTERLEAVED_WAIT_SECONDS, OutgoingResync,
)
from everwrite.server.replication.protocol.wire.messages import (
    OVERWRITTEN, Answer, Ask, Heartbeat, KeyState, PartsTaken, Pull, Reroute, Resync, ResyncEnd, Route, Want,
)
from everwrite.server.replication.protocol.protocol import Local, State, check_clock
from everwrite.wal.damage import LogDamageError

__all__ = ["REPAIRS_SHARE", "Sender"]

TIMESTAMP_MAX = (1 << 64) - 1
# Whole states cost more than a log of the same size: keys are looked up, and each is sent once more if it is written.
COALESCE_FACTOR = 2
WEIGH_INTERVAL = 1.0
# Of a link's limit: a log that is far behind mustn't keep a repair waiting, nor the other way round.
REPAIRS_SHARE = 0.5
# Questions that wait behind a large state. Older and further ones stay unanswered, as by a slow replica.
ASKS_WAITING_MAX = 256
ASK_WAIT_SECONDS = 10.0
PULL_REPAIR_SECONDS_MAX = 30.0
PULL_REPAIR_POLL_SECONDS = 0.1
EVERY_PARTITION = b"\xff"
FIRST_RESYNC_WINDOW_BYTES = 64 << 10

cdef enum:
    # What has come of a batch is lost with its connection: one that takes longer than this is followed by smaller ones.
    BATCH_SECONDS = 1
    BATCH_BYTES_MIN = 8 << 10
    BATCH_BYTES_FIRST = 64 << 10
    RELAXED_INTERVALS_MAX = 3
    SCANNED_PER_SENT = 4  # bytes of the log that cost as much to pass over as one to send

# What is read of the log at once, which may have little for the peer: others are to get their turn.
LOG_BYTES_AT_ONCE = 4 << 20

# How soon a stream that has met an uncommitted write tries again: after a batch, and else at least and at most.
cdef double COMMIT_WAIT = 0.005, COMMIT_WAIT_MIN = 0.001, COMMIT_WAIT_MAX = 0.05
cdef object STREAMING = State.STREAMING, POSITIONING = State.POSITIONING


@cython.final
@cython.freelist(8)
cdef class _Sent:
    cdef int64_t size, changes
    cdef double since  # when the oldest change in it waited already
    cdef double at
    cdef tuple resync  # its id, and the number of its batches up to this one; None for a batch of the log


cdef bint _is_spaced(Sender link) except -1:
    """Whether `DataPath` has lengthened the link's flush interval, because the node has many links."""
    return link._limits.flush_interval > 0 and link._limits.flush_interval > <double>link.settings.flush_interval


cdef double _next_flush_at(Sender link) except? -1:
    """Spaced links flush at multiples of their interval, so that they share wake-ups."""
    cdef double interval = link._limits.flush_interval
    if _is_spaced(link):
        return (floor(link._flushed_at / interval + 0.001) + 1) * interval
    return link._flushed_at + interval


cdef bint _resync_awaits_acks(Sender link) except -1:
    """Slow start: a resync to another region has no more batches in flight than the receiver has acknowledged.

    Several start at once. The receiver stops all but one by withholding acknowledgements, and each of its replicas
    still has to join what is in flight.
    """
    if link.near_node is not None or link.unacked_bytes < <int64_t>FIRST_RESYNC_WINDOW_BYTES:
        return False
    cursor = link._transfers.resync
    return link._resync.batches is not None and cursor.id != 0 and 2 * len(link._unacked) > cursor.position.batch


@cython.final
cdef class Sender:
    """Streams the log to one peer, unless that gets it by another `route`.

    Invariants: `unacked_bytes` is at most `window_bytes`, or one batch. `flush_at` is infinite exactly
    when nothing waits to be sent, or when what waits goes with the next acknowledgement.
    """

    def __init__(self, Session session not None, store, settings):
        self.session = session
        self.unacked_bytes = 0
        self.unacked_changes = 0
        self.flush_at = INFINITY
        self.shared_until = -INFINITY  # so long a repair takes its share of the link's limit
        self.resyncs = 0
        self.pulls_served = 0
        self.asks_served = 0
        self.batches = 0
        self.changes = 0
        self.batch_bytes = 0
        self.body_bytes = 0  # of what is in these batches, before it was compressed
        # What the peer has acknowledged (with its hello, then with each Ack): its vector.
        self.acked = {}
        # The partitions of which the peer wants the changes, by its hello or last `Want` (a bitmap; empty: all).
        self.wanted = b""
        self._unconfirmed = None  # the number of a `Want`: the peer is yet to be told from when on it holds
        self.route = Route.DIRECT
        # The number of the last `Reroute`, and whether the peer is yet to be told from when on it holds.
        self._reroutes, self._rerouted = 0, False
        self._store = store
        self._selection = Selection(frozenset())
        self.settings = settings
        self._limits = Limits(
            settings.flush_interval, settings.flush_delay, settings.ack_wait, settings.relaxed_interval,
            settings.position_interval, settings.flush_changes, settings.relaxed_changes, settings.batch_changes_max,
            settings.batch_bytes_max, settings.log_batch_bytes, settings.raw_batch_bytes, settings.window_bytes,
            settings.link_bytes_per_second,
        )
        self._stream = None
        # What the stream is of, None when there is to be none; and what the peer lacks then.
        self._streamed = None
        self._relayed = False  # this node's own changes get to the peer by way of others
        self._eager = False
        self._relay_stalls = Stalls(settings.stalled_after)
        self._resync = None
        self._resync_keys = 0  # that it has looked at
        self._log_may_do = False  # once the peer has got further by others, the log may serve it after all
        # Which origins reach the peer neither here nor over another link.
        self.stalls = Stalls(settings.stalled_after)
        self._unacked = []  # the batches after `_acked_sequence`
        self._sequence = 0
        self._acked_sequence = 0
        self._acked_at = -INFINITY
        self._ack_seconds = 0.0  # how long the last batch took
        self._batch_bytes = BATCH_BYTES_FIRST
        self._counted = 0
        self._flushed_at = -INFINITY
        self._weigh_at = -INFINITY  # whether what is left of the log is worth sending
        self._paced_until = -INFINITY  # what was sent is as much as may be by then
        self._waiting_since = INFINITY
        self._throttled_until = -INFINITY  # a backlog yields to clients until then
        self._awaited = False  # a quorum waits for something that is not sent yet
        self._relaxed_until = -INFINITY
        # What is left to answer of questions whose answers are large.
        self._half_answered = []
        self.parts_at = INFINITY

    # -- what the replicator drives ---------------------------------------------------------------

    def greeted(self, hello, transfers, commit_rules, filters):
        """The peer's hello was accepted. `transfers` are the `PeerTransfers` to that peer.

        `commit_rules` are `CommitRules`, or None on a node without leases. `filters` are as in `filter_by`.
        """
        if commit_rules is not None:
            self.gate, self.committed_only, self.committed_states, self.replies = commit_rules
        self.filter_by(filters)
        self._transfers = transfers
        transfers.connected(hello.transfers)
        self._pulls, self._asks = AnswerQueue(), AnswerQueue()
        self.acked = dict(hello.applied)
        self.wanted = hello.partitions
        self.route = hello.route

    def filter_by(self, filters):
        """Apply `Residency.stream_filters` from the next batch on."""
        self.screen, self.withheld = filters

    def begin(self, double now, selection, backlog):
        """Start the stream where the peer's hello says that it stands; the frames to send first.

        `backlog` is the node's `Backlog`.
        """
        self._selection, self._backlog = selection, backlog
        since = backlog.lag(self.acked).since
        self._waiting_since = now if since is None else since
        return self._open(now)

    def carry(self, double now, selection):
        """From now on send this, and say so if the peer has asked for something; the frames to send first.

        The stream begins again at what the peer has acknowledged: what is on its way may go twice. So it does when
        nothing has come to the peer by way of others for `stalled_after`.
        """
        self._selection = selection
        if self.session.state is not State.STREAMING:
            return []  # a resync is under way: the stream that follows it is of this
        if self._interleaved is not None and selection.partitions != self._interleaved.partitions:
            return self._end_interleaved(now, None)
        if self.route is Route.RELAYED and self._gets_nothing(now):
            self.route, self._rerouted = Route.DIRECT, True
        if self._log_content() == self._streamed:
            return self._confirm()
        return self.restart(now, selection)

    def can_stream(self, selection):
        """Whether `restart` would send this directly and from the log."""
        if self.session.state is not STREAMING or self.route is not Route.DIRECT or self._interleaved is not None:
            return False
        return self._log_reaches(selection.store_ids, selection.partitions)

    def restart(self, double now, selection):
        """Stream this from what the peer has acknowledged; the frames to send first."""
        self._selection = selection
        self._close_stream()
        return self._open(now)

    def set_eager(self, bint eager):
        """Choose whether changes may leave before they are durable here."""
        self._eager = eager
        if self._stream is not None:
            self._stream.set_eager(eager)

    def handle(self, double now, message):
        """Take a message that the session let through, other than an `Ack`; the frames to answer with."""
        if isinstance(message, Heartbeat):
            check_clock(self.session.who, message.now_ms, self._store.now_ms(), self.settings.max_clock_drift_ms)
        if isinstance(message, Pull):
            self.pulls_served += 1
            number = 0 if self.committed_states is None else self.committed_states.number(message)
            self._pulls.waiting.append((now, message, number))
            frames = self._step_pulls(now)
            self._plan_parts(now)
            return frames
        if isinstance(message, PartsTaken):
            (self._asks if message.number else self._pulls).note_taken(message)
            self._plan_parts(now)
        if isinstance(message, Ask):
            self.asks_served += 1
            # The answer may name a position of the log that the peer then waits for.
            awaited = self._awaited
            self.hurry()
            self.write_noticed(now)
            self._awaited = awaited or self._waiting_since != INFINITY
            return self._answer(now, message)
        if isinstance(message, Want):
            # `carry` follows, and answers.
            self.wanted = message.partitions
            self._unconfirmed = message.number
        if isinstance(message, Reroute):
            # Here, too.
            self.route, self._reroutes, self._rerouted = message.route, message.number, True
        return []

    def next_held(self, double now):
        """Answer another piece of a question; return its number and the frames to send."""
        ask = self._half_answered.pop(0)
        return ask.number, self._answer(now, ask)

    def next_parts(self, double now):
        """Take a step of a queued answer or an interleaved resync; return a question's number or None, and frames."""
        try:
            if self._pulls.due_at(now) <= now:
                return None, self._step_pulls(now)
            if self._asks.due_at(now) <= now:
                return self._step_asks(now)
            return None, self._step_interleaved(now) if self._interleaved_due_at(now) <= now else []
        finally:
            self._plan_parts(now)

    def suspend(self, double now):
        """The connection is lost: leave what can resume to the `PeerTransfers`."""
        if self._pulls is None:
            return  # it was refused before it began to send
        self._transfers.disconnected(now, self._pulls.unconfirmed)
        self._pulls, self._asks = AnswerQueue(), AnswerQueue()  # releases the snapshots
        self.parts_at = INFINITY

    cdef void hurry(self) noexcept:
        """A quorum waits for this peer to acknowledge what the log has now."""
        self._awaited = True
        self._relaxed_until = self._throttled_until = -INFINITY

    cdef void relax(self, double now, int links) noexcept:
        """Other peers make up the quorums: for a while, send a batch only every `relaxed_interval` times `links`."""
        self._relaxed_seconds = self._limits.relaxed_interval * min(links, <int>RELAXED_INTERVALS_MAX)
        self._relaxed_until = now + self._relaxed_seconds

    cdef bint write_noticed(self, double now) except -1:
        """The log has grown. Returns True when there is something to send right now."""
        cdef const Limits* limits = &self._limits
        cdef int64_t pending
        cdef double due
        if self._stream is None or self.session.state is not STREAMING:
            return False
        if self._stream.idle():
            self._waiting_since = INFINITY
            return False
        if self._waiting_since == INFINITY:
            self._waiting_since = now
        pending = self._stream.pending()
        if now < self._relaxed_until and not self._awaited and pending < limits.relaxed_changes:
            due = self._flushed_at + self._relaxed_seconds
        elif pending >= limits.flush_changes:
            due = now
        elif self._unacked and max(self._ack_seconds, now - self._flushed_at) < limits.ack_wait:
            # The peer is busy with its fsync anyway, and so batches grow with the load.
            return False
        else:
            due = max(_next_flush_at(self), now + limits.flush_delay)
        due = max(due, self._paced_until, self._throttled_until)
        if due < self.flush_at:
            # Shut window: the acknowledgement that reopens it sends what waits.
            if self.unacked_bytes >= limits.window_bytes:
                return False
            self.flush_at = due
        return self.flush_at <= now

    cdef list flush(self, double now):
        """Send one batch if there is one and the window allows it, or all batches up to the last that can be reused.

        No more, so that the caller can let others run: when more is ready `flush_at` is `now`.
        """
        cdef list frames = self._flush_one(now)
        while self.flush_at <= now and self._stream is not None and self._stream.reusing:
            frames += self._flush_one(now)
        return frames

    cdef list _flush_one(self, double now):
        cdef const Limits* limits = &self._limits
        self.flush_at = INFINITY
        if self.unacked_bytes >= limits.window_bytes or (self._resync is not None and _resync_awaits_acks(self)):
            return []
        if self._paced_until > now or self._throttled_until > now:
            self.flush_at = max(self._paced_until, self._throttled_until)
            return []
        if self.throttle is not None and not self._awaited and (
            (self._resync is not None and not self._resync.held)
            or (self._stream is not None and <int64_t>self._stream.unread_bytes > limits.batch_bytes_max)
        ):
            return self._flush_backlog(now)
        return self._flush_step(now, self._batch_bytes, LOG_BYTES_AT_ONCE)

    cdef list _flush_backlog(self, double now):
        """Take a step that yields to this node's clients."""
        cdef int64_t size = self.throttle.begin_step(now), before = self.body_bytes, done
        cdef list frames = self._flush_step(now, min(size, self._batch_bytes), SCANNED_PER_SENT * size)
        # The step may have scanned much and sent little. A resync's batch, or one atomic group, may exceed the size.
        done = max(size, self.body_bytes - before, <int64_t>sum(map(len, frames)))
        if self._resync is not None:
            done = max(done, len(self._resync.held))  # it leaves without a step of its own
        self._throttled_until = self.throttle.end_step(now, done)
        self.flush_at = max(self.flush_at, self._paced_until, self._throttled_until)
        return frames

    cdef list _flush_step(self, double now, int64_t batch_bytes, int64_t log_bytes):
        cdef const Limits* limits = &self._limits
        cdef double position_at = self._flushed_at + limits.position_interval
        cdef int64_t body_bytes, changes
        cdef bint behind
        if self._resync is not None:
            return self._flush_resync(now)
        if (stream := self._stream) is None:
            return []
        behind = <int64_t>stream.pending() > limits.flush_changes
        if behind and self._overwritten(now):
            return self._begin_resync(now, OVERWRITTEN)
        body_bytes = stream.body_bytes
        if self.gate is not None:
            stream.committed_only = self.committed_only
            if self.committed_only:
                self.gate.refresh_once(now)
        try:
            data = stream.next_batch(
                limits.batch_changes_max if behind else limits.flush_changes,
                min(batch_bytes, limits.log_batch_bytes),
                position_at <= now,
                log_bytes,
                limits.raw_batch_bytes,
            )
        except LogCutError as error:
            return self._resync_after(now, error)
        if self.committed_only and stream.blocked:
            wait = min(max((now - self._waiting_since) / 4, COMMIT_WAIT_MIN), COMMIT_WAIT_MAX)
            self._paced_until = now + (wait if data is None else COMMIT_WAIT)
        if data is None and stream.awaits_claim:
            self._waiting_since = min(self._waiting_since, now)
            return []  # the next acknowledgement flushes again
        if data is None and not stream.caught_up():
            self.flush_at = max(now, self._paced_until)
            return []
        if data is None:
            self._waiting_since = INFINITY
            if stream.passed:
                self.flush_at = position_at
            elif _is_spaced(self):
                self._flushed_at = now  # else each write for another link would cause a read of the log
            return []
        self.batch_bytes += len(data)
        self.body_bytes += <int64_t>stream.body_bytes - body_bytes
        changes = <int64_t>stream.changes - self._counted
        self._counted += changes
        frame = self._batch(now, data, changes, stream.last_timestamp)
        if stream.caught_up():
            self._waiting_since, self._awaited = INFINITY, False
        else:
            # What is left is younger than what was sent, and the log is in order.
            age_ms = self._store.now_ms() - (stream.last_timestamp >> 16)
            self._waiting_since = now - max(0, age_ms) / 1000
            if self.unacked_bytes < limits.window_bytes:
                waits = self.committed_only and stream.blocked and _is_spaced(self)
                self.flush_at = _next_flush_at(self) if waits else now
        return [frame]

    cdef list acknowledge(self, double now, ack):
        """Take an `Ack`; the frames to answer with. Raises `PeerError`."""
        cdef uint64_t sequence = ack.sequence, count = sequence - self._acked_sequence
        cdef _Sent sent
        cdef int64_t size
        if not self._acked_sequence <= sequence <= self._sequence:
            raise PeerError(
                f"{self.session.who} acknowledged batch {sequence}, but batches {self._acked_sequence} to "
                f"{self._sequence} are what it can acknowledge",
                cause="illegal_message",
            )
        if count:
            # Each of them since the one before was through, or since it was sent.
            self._ack_seconds = (now - max(self._acked_at, (<_Sent>self._unacked[0]).at)) / count
            size = self._batch_bytes // 2 if self._ack_seconds > BATCH_SECONDS else self._batch_bytes * 2
            self._batch_bytes = min(max(size, <int64_t>BATCH_BYTES_MIN), self._limits.batch_bytes_max)
            self._acked_at = now
        while self._acked_sequence < sequence:
            sent = self._unacked.pop(0)
            self._acked_sequence += 1
            self.unacked_bytes -= sent.size
            self.unacked_changes -= sent.changes
            if sent.resync is not None and self._transfers.resync is not None:
                self._transfers.resync.release(*sent.resync)
        for origin, timestamp in (<dict?>ack.applied).items():
            if timestamp > self.acked.get(origin, 0):
                self.acked[origin] = timestamp
                if self._resync is not None and origin == self._store.origin:
                    self._weigh_at = now  # another node's resync has ended, so the log may serve the peer again
        if self.session.state is POSITIONING:
            return self._continue_after_resync(now)
        if self._interleaved is not None:
            self._plan_parts(now)
        if self.unacked_bytes >= self._limits.window_bytes:
            return []
        # Go on with what has waited for the acknowledgement.
        if self._resync is not None:
            self.flush_at = now if self.flush_at == INFINITY else self.flush_at
        elif self._waiting_since != INFINITY and self._stream is not None:
            self.write_noticed(now)
        return []

    def close(self):
        """Let go of the log."""
        self._close_stream()
        self._resync = self._interleaved = None

    # -- figures ----------------------------------------------------------------------------------

    def pending(self):
        """Changes not sent yet, or not acknowledged when others relay them, as far as it can tell."""
        if self._relayed:
            return self._backlog.lag(self.acked).changes
        return 0 if self._stream is None or self._stream.idle() else self._stream.pending()

    @property
    def resyncing(self):
        """Whether whole states go to the peer because its log position was cut."""
        return self.session.state.in_resync or self._interleaved is not None

    def resync_progress(self):
        """About what part of the keys the resync has gone through, 1 when all is sent; None: there is none."""
        if self._resync is None and self._interleaved is None:
            return 1.0 if self.resyncing else None
        # Deleted keys are looked at, too, and their number isn't known.
        return min(0.99, self._resync_keys / max(1, self._store.statistics().get("keys", 0)))

    def has_backlog(self, double now):
        """Whether a new change would wait behind much that is in flight, or that a rate limit holds back."""
        is_limited = self._limits.link_bytes_per_second and self._paced_until > now and self.pending()
        return bool(is_limited) or self.resyncing or self.unacked_bytes > 256 << 10

    def behind_since(self):
        """Since when the oldest change that the peer hasn't acknowledged waits; None when there is none."""
        if self._interleaved is not None:
            return self._interleaved.since
        if self._unacked:
            return (<_Sent>self._unacked[0]).since
        if self._relayed:
            return self._backlog.lag(self.acked).since
        return None if self._waiting_since == INFINITY else self._waiting_since

    # -- within -----------------------------------------------------------------------------------

    def _gets_nothing(self, double now):
        """Whether the peer has stood still for long although there is more of what it is to have."""
        stores = self._selection.store_ids
        here = {origin: held for origin, held in self._store.applied.items() if origin >> 16 in stores}
        return bool(self._relay_stalls.look(now, self._since(), here))

    def _content(self):
        """What the stream is to be of: stores, and partitions (a bitmap; empty: all)."""
        if self.route is Route.RELAYED:
            return None
        selection = self._selection
        return selection.store_ids, selection.relayed if self.route is Route.RELAYING else selection.partitions

    def _log_content(self):
        """The part of `_content` that comes from the log."""
        return self._content() if self._interleaved is None else self._commit_content()

    def _commit_content(self):
        """The part of `_content` that commits may wait for: this node's log, and those of unsealed leaders."""
        stores = {self._store.store_id, *[each.origin >> 16 for each in self.gate.uncommitted]}
        # With a bitmap, as in a sharded region, the horizon of the other stores does not matter.
        return self._selection.store_ids & stores, self._selection.partitions or EVERY_PARTITION

    def _close_stream(self):
        if self._stream is not None:
            self._stream.close()
            self._stream = None
        if self.committed_states is not None:
            self.committed_states.close()

    def _plan_parts(self, double now):
        self.parts_at = min(self._pulls.due_at(now), self._asks.due_at(now), self._interleaved_due_at(now))

    def _step_pulls(self, double now):
        pulls, frames = self._pulls, []
        if pulls.may_read:
            self._read_pull(now, *pulls.waiting.popleft())
        while pulls.answers and self._choose_committed(now, answer := pulls.answers[0]):
            for part in pulls.next_parts():
                known, answer.transactions = answer.transactions, None  # only the first part has the head
                transactions = self._store.transaction_positions([part]) if known is None else known
                frames.append(self.session.encode(KeyState(answer.request.key, part, transactions)))
            if answer.is_large:
                for each in pulls.answers:
                    each.began = now  # the time behind a large state is no wait for a commit
                break
        return frames

    def _read_pull(self, double now, double arrived_at, pull, number):
        if (answer := self._transfers.resume_pull(pull)) is not None:
            self._pulls.answers.append(answer)
            self._pulls.unconfirmed = answer
            return
        try:
            state = self._store.outgoing_state(pull.key)
        except StorageError as error:
            if self.gate is None or not awaits_repair(error, self._store.failed_with):
                raise
            if now > arrived_at + PULL_REPAIR_SECONDS_MAX:
                raise PeerError("the key that it has pulled was not repaired in time", cause="corruption") from None
            self._pulls.waiting.appendleft((arrived_at, pull, number))
            self._pulls.paused_until = now + PULL_REPAIR_POLL_SECONDS
            return
        awaited = None if self.gate is None else self.gate.exported(now, now)
        self._pulls.answers.append(answer := QueuedAnswer(pull, parts_of(state), now, number, awaited))
        if awaited is not None and not answer.is_large:
            answer.transactions = self._store.transaction_positions([answer.parts[0]])

    def _choose_committed(self, double now, answer):
        """Whether a pull's answer has only committed writes by now. In this region it soon gets an older state."""
        outcome = answer.awaited is None or self.gate.pursue(now, answer.awaited)
        if outcome is False and self.committed_states is None:
            raise PeerError("the state that it has pulled has writes that were not committed", cause="uncommitted")
        if not outcome:
            waited, is_near = now - answer.began, self.committed_states is not None
            is_due = is_near and waited >= self.committed_states.pull_wait()
            if not is_due or (state := self._read_committed(answer, now)) is None:
                check_wait(waited)
                self._pulls.paused_until = max(self._pulls.paused_until, now + poll_delay(0 if is_near else waited))
                return False
            answer.parts, answer.transactions = parts_of(state), None
        answer.awaited = None
        return True

    def _read_committed(self, answer, double now):
        if self.gate.log_damage.blocks_replay():
            return None
        try:
            return self.committed_states.answer(now, answer.request, answer.number, self.wanted)
        except LogDamageError as error:
            self.gate.log_damage.note(error)
            return None
        except EverwriteError as error:
            raise PeerError("cannot read a committed state of the pulled key", cause="uncommitted") from error

    def _step_asks(self, double now):
        asks = self._asks
        if not asks.answers:
            arrived_at, ask, _ = asks.waiting.popleft()
            return ask.number, self._answer(now, ask) if now < arrived_at + ASK_WAIT_SECONDS else []
        answer = asks.answers[0]
        if not (parts := asks.next_parts()):
            return None, []
        if not asks.answers:
            asks.waiting.appendleft((now, answer.request, answer.number))
        piece = Answer(answer.number, parts, True, {}, self._store.transaction_positions(parts))
        return answer.number, [self.session.encode(piece)]

    def _answer(self, double now, ask):
        limit = self.settings.batch_bytes_max
        positions, large = {}, []
        try:
            states, rest = self._store.answer_piece(ask.question, limit, None if ask.whole else positions, large)
        except StorageError as error:
            if not awaits_repair(error, self._store.failed_with):
                raise
            return []  # the peer asks another replica, as when this one is slow
        if large and self._asks.answers:
            if len(self._asks.waiting) < ASKS_WAITING_MAX:
                self._asks.waiting.append((now, ask, ask.number))
            return []
        if large:
            self._asks.answers.append(QueuedAnswer(Ask(ask.number, rest, ask.whole), large[0], now, ask.number))
            self._plan_parts(now)
        elif rest:
            self._half_answered.append(Ask(ask.number, rest, ask.whole))
        pieces = [[]]
        size = 0
        for state in states:
            if pieces[len(pieces) - 1] and size + len(state) > limit:
                pieces.append([])
                size = 0
            pieces[len(pieces) - 1].append(state)
            size += len(state)
        last, transactions = len(pieces) - 1, self._store.transaction_positions(states) if states else {}
        more = bool(rest or large)
        return [
            self.session.encode(
                Answer(ask.number, piece, more or index < last, {} if index < last else positions, transactions)
            )
            for index, piece in enumerate(pieces)
        ]

    def _confirm(self):
        """Say from when on the stream is as the peer has asked, once."""
        frames = []
        if self._rerouted:
            self._rerouted = False
            frames.append(self.session.encode(Reroute(self._reroutes, self.route)))
        if self._unconfirmed is not None:
            number, self._unconfirmed = self._unconfirmed, None
            frames.append(self.session.encode(Want(number, self.wanted)))
        return frames

    def _open(self, double now):
        """Begin what the peer is to get here."""
        frames = self._confirm()
        since = self.behind_since()
        self._streamed = content = self._log_content()
        self._relayed = content is None or self._store.store_id not in content[0]
        if content is None:
            self._relay_stalls = Stalls(self.settings.stalled_after)
            self.flush_at, self._transfers.resync = INFINITY, None
            return frames
        self._waiting_since = INFINITY if since is None else since
        try:
            self._stream = self._store.open_stream(self._since(), content[0], *_filter(content[1]), **self._screened())
            self._stream.set_eager(self._eager)
            if self.near_node is not None:
                self._stream.replay_records(self.acked)
            self._counted = self._stream.changes
        except LogCutError as error:
            frames += self._resync_after(now, error)
            self._log_may_do = True
            return frames
        frames += self.flush(now)
        if not self.resyncing:
            self._transfers.resync = None
        return frames

    cdef bint _overwritten(self, double now) except -1:
        """Whether most of what the peer lacks was overwritten since, so that whole states are much less to send."""
        if self._stream is None or now < self._weigh_at:
            return False
        self._weigh_at = now + WEIGH_INTERVAL
        if self._lacks_transactions():
            return False  # states arrive key by key
        figures = self._store.statistics()
        changes = figures.get("local_changes", 0) + figures.get("applied_changes", 0)
        lacking = self._stream.pending() * figures.get("log_appended_bytes", 0) // max(1, changes)
        held = sum([figures.get(name, 0) for name in ("memtable_bytes", "frozen_bytes", "table_bytes")])
        return lacking >= self.settings.coalesce_bytes and lacking > COALESCE_FACTOR * held

    def _lacks_transactions(self):
        return not covers(self._since(), self._store.transaction_positions())

    def _screened(self):
        # A peer that is behind only the horizon of keys that it does not store needs no resync.
        return {"withheld": self.withheld} if self.withheld else {}

    def _since(self):
        # What the peer writes now it has; without this, all of it would come back to it as an echo.
        hello = self.session.hello
        assert hello is not None
        return {**self.acked, hello.origin: TIMESTAMP_MAX}

    def _resync_after(self, double now, error):
        if self.gate is not None:
            self.gate.log_damage.note(error)
        if self.committed_states is None or not OutgoingResync.may_interleave(error):
            return self._begin_resync(now, str(error))
        if self._streamed == self._commit_content() or self._interleaved is not None:
            return self._begin_resync(now, str(error))  # the peer lacks the very log that commits need
        resync = OutgoingResync(str(error), self._states, self._transfers, self.gate, INTERLEAVED_WAIT_SECONDS)
        resync.since, resync.partitions = min(now, self._waiting_since), self._selection.partitions
        self._interleaved = resync
        self.resyncs += 1
        self._log_may_do, self._resync_keys = False, 0
        self._plan_parts(now)
        return self.restart(now, self._selection)

    def _begin_resync(self, double now, reason):
        """Send states instead of the log."""
        self.session.step(Local.LOG_CUT)
        self.resyncs += self._interleaved is None
        self.close()
        self._log_may_do, self._resync_keys = False, 0
        begin = partial(self._states, until_transaction=reason is OVERWRITTEN)
        wait_seconds = INFINITY if self.committed_states is None else BLOCKING_WAIT_SECONDS
        self._resync = OutgoingResync(reason, begin, self._transfers, self.gate, wait_seconds)
        self.flush_at = now
        return [self.session.encode(Resync(reason[:1000]))]

    def _states(self, bint committed, bint until_transaction=False):
        """The batches of a resync, of the current states or the `committed` ones."""
        source = self.committed_states.new_view(self._selection.partitions) if committed else self._store
        self._resync_keys = 0
        batches = source.resync_batches(
            self._since(), self._selection.store_ids, *_filter(self._selection.partitions), progress=self._looked_at,
            cursor=self._transfers.begin_resync(), **self._screened(),
        )
        # Where the log is still there, it takes over before a state can show part of a new transaction.
        return takewhile(lambda _: not self._lacks_transactions(), batches) if until_transaction else batches

    def _interleaved_due_at(self, double now):
        if self._interleaved is None or self._acked_sequence < <uint64_t>self._interleaved.sequence:
            return INFINITY
        return max(now, self._interleaved.due_at)

    def _step_interleaved(self, double now):
        resync = self._interleaved
        if self._log_does(now):
            return self._end_interleaved(now, None)
        try:
            data = resync.peek(now)
        except (LogDamageError, StorageError) as error:
            self._note_unreadable(error)
            resync.start_over()
            resync.due_at = now + REPAIR_RETRY_SECONDS
            return []
        if not data:
            return []
        if is_claim(data):
            if self.gate.may_interrupt(self):
                return self._end_interleaved(now, data)
            resync.wait(now)
            return []
        frame = self._states_batch(now, data)
        resync.held, resync.sequence = b"", self._sequence
        if self.throttle is not None:
            resync.due_at = self.throttle.end_step(now, max(self.throttle.begin_step(now), len(frame)))
        return [frame]

    def _end_interleaved(self, double now, claim):
        """Send the claim, if any, as a resync of its own: only there does the receiver settle its keys in steps."""
        frames = [self.session.encode(Resync(self._interleaved.reason[:1000]))]
        self.session.step(Local.LOG_CUT)
        self.close()
        if claim is not None:
            frames.append(self._states_batch(now, claim))
        return frames + self._end_resync(now)

    def _looked_at(self, keys):
        self._resync_keys = keys

    def _flush_resync(self, double now):
        resync = self._resync
        try:
            data = None if self._log_does(now) else resync.peek(now)
        except (LogDamageError, StorageError) as error:
            self._note_unreadable(error)
            # It ends without a claim, so another resync follows.
            data, resync.batches, resync.due_at = b"", iter(()), now + REPAIR_RETRY_SECONDS
        if data is None:
            return self._end_resync(now)
        if not data:
            self.flush_at = self._paced_until = max(now, resync.due_at)
            return []
        resync.held, frames = b"", [self._states_batch(now, data)]
        if self.unacked_bytes < self.settings.window_bytes:
            self.flush_at = now
        return frames

    def _note_unreadable(self, error):
        """Raise an error of a resync's source, unless a flush or a table repair will end it."""
        if isinstance(error, LogDamageError):
            self.gate.log_damage.note(error)
        elif not awaits_repair(error, self._store.failed_with):
            raise error

    def _states_batch(self, double now, data):
        frame = self._batch(now, data, 0, 0)
        if (cursor := self._transfers.resync).id:
            (<_Sent>self._unacked[len(self._unacked) - 1]).resync = cursor.id, cursor.position.batch
        return frame

    def _end_resync(self, double now):
        self._resync = None
        self.session.step(Local.RESYNC_SENT)
        return [self.session.encode(ResyncEnd(self._sequence))] + self._continue_after_resync(now)

    def _log_does(self, double now):
        """Whether the log serves the peer again, as if it had connected only now: others have brought it the rest."""
        content = self._content()
        if not self._log_may_do or now < self._weigh_at or content is None:
            return False
        self._weigh_at = now + WEIGH_INTERVAL
        return self._log_reaches(*content)

    def _log_reaches(self, store_ids, partitions):
        try:
            self._store.open_stream(self._since(), store_ids, *_filter(partitions), **self._screened()).close()
        except LogCutError:
            return False
        return True

    cdef bytes _batch(self, double now, data, int64_t changes, last_timestamp):
        if self.screen is not None:
            data = self.screen(data)
        cdef _Sent sent = _Sent.__new__(_Sent)
        cdef tuple replies = self.replies.attachment(now, &self._replies_sent) if self.replies is not None else None
        cdef bytes frame = self.session.encode(
            messages.Batch(self._sequence + 1, changes, last_timestamp, data, replies)
        )
        cdef double share
        self._sequence += 1
        if self._limits.link_bytes_per_second:
            share = 1 - REPAIRS_SHARE if now < self.shared_until else 1.0
            self._paced_until = max(now, self._paced_until) + len(frame) / (self._limits.link_bytes_per_second * share)
        sent.size, sent.changes, sent.at = len(frame), changes, now
        sent.since = now if self._waiting_since == INFINITY else self._waiting_since
        self._unacked.append(sent)
        self.unacked_bytes += sent.size
        self.unacked_changes += changes
        self.batches += 1
        self.changes += changes
        self._flushed_at = now
        return frame

    def _continue_after_resync(self, double now):
        # Only the peer knows what the states that it was sent have brought it to.
        if self._acked_sequence < self._sequence:
            return []
        self.session.step(Local.POSITION_KNOWN)
        return self._open(now)


def _filter(partitions):
    """What a stream is restricted to: partitions, None for all, and the number of bits that tell them apart."""
    return (partitions, (8 * len(partitions)).bit_length() - 1) if partitions else (None, 0)
