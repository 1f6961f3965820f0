"""This node's side of a connection on which it receives a peer's log.

Sans-I/O. Memory is bounded: while a pull is under way, at most the sender's window is held back.

The peer's log may also come by way of a node of this region (see relays.py). Then this connection is where it is
acknowledged, where states of keys come from, and where the log comes from again as soon as a relayed batch is missing.
"""

cimport cython
from libc.math cimport INFINITY
from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.batch cimport BATCH_CLAIM_RECORD, BATCH_SELECTED, BATCH_STATES
from everwrite.replica.receiving.batch_prefetch cimport BatchLoad
from everwrite.replica.receiving.decoded_batch cimport DecodedBatch
from everwrite.replica.store cimport Store
from everwrite.server.replication.protocol.failure_detector cimport FailureDetector
from everwrite.server.replication.protocol.session cimport Session

from collections import deque

from everwrite.crdt.need import Damaged, Dependency, Joining, LaterTransactions, Prerequisite
from everwrite.crdt.parts import position_of
from everwrite.errors import ClockDriftError, GapError, PeerError, ReadOnlyError, StorageError, TooLargeError, shown_key
from everwrite.replica.repair.exchange import check_part_follows, join_in_steps
from everwrite.server.common.placement.ring import includes
from everwrite.server.replication.protocol.wire import messages
from everwrite.server.replication.protocol.causes import REPAIR_RETRY_SECONDS, awaits_repair
from everwrite.server.replication.protocol.wire.codec import FRAME_BYTES_MAX
from everwrite.server.replication.protocol.wire.messages import (
    Heartbeat, KeyState, PartsTaken, Pull, Relayed, Reroute, Resync, ResyncEnd, Route, Want,
)
from everwrite.server.replication.protocol.protocol import Local, State, check_clock

__all__ = ["REFUSALS", "SETTLE_INTERVAL", "Receiver", "wanted_part"]

PULLS_MAX = 64
BACKLOG_STATE_BYTES = 8 << 20
# From the start of one step of a large join, or of a resync's end, to the next: they take a few milliseconds.
SETTLE_INTERVAL = 0.005
DISK_POLL_SECONDS = 0.0003
# Changes that arrive later than this are a backlog.
BACKLOG_DELAY_MS = 5000
# Why a store doesn't take a batch that is well-formed. Of a relayed one that is no fault of who has passed it on.
REFUSALS = (GapError, ClockDriftError, ReadOnlyError, TooLargeError)

cdef object Ack = messages.Ack, Batch = messages.Batch, PULLING = State.PULLING, RESYNCING = State.RESYNCING
cdef object RESYNC_BLOCKED = State.RESYNC_BLOCKED


def select_wanted(store, data, wanted):
    """The part of a batch that is about the partitions `wanted` (a bitmap; empty: all)."""
    return store.select_changes(data, wanted, (8 * len(wanted)).bit_length() - 1)[0] if wanted else data


def wanted_part(store, relayed, wanted):
    """The same of a relayed batch; empty when it may lack some of that."""
    if relayed.partitions == wanted:
        return relayed.data
    return select_wanted(store, relayed.data, wanted) if includes(relayed.partitions, wanted) else b""


cdef inline uint64_t _logged_bytes(store) noexcept:
    return (<Store>store).log.wal.appended_bytes if isinstance(store, Store) else 0


cdef bint _is_backlog(Receiver link, batch) except -1:
    """Whether a batch belongs to a resync or is old. The age is that of the last batch, which is known already."""
    return not batch.last_timestamp or link.replaying or (link.delay_ms or 0) > BACKLOG_DELAY_MS


cdef inline bint _holds_back(Session session) noexcept:
    return session.state is PULLING or session.state is RESYNC_BLOCKED


cdef inline bint _has_states(bytes data) noexcept:
    """Whether a batch has states, a claim or a record, by its first bytes: the array's, the version and the kind."""
    return len(data) > 2 and BATCH_STATES <= data[2] <= BATCH_CLAIM_RECORD and data[2] != BATCH_SELECTED


cdef inline _wanted_data(Receiver link, batch):
    if type(batch) is not Batch:
        return wanted_part(link._store, batch, link.wanted)
    return select_wanted(link._store, batch.data, link.wanted) if link._divides else batch.data


cdef _wait_for_disk(Receiver link):
    """If a batch has to wait for its turn to add data to a nearly full disk, the `Joining` that does; else None."""
    if not isinstance(link._store, Store):
        return None
    cdef Store store = link._store
    if not 0 < store.log.guard.replicated_until <= store.log.wal.end or not store.disk.delay(True):
        return None
    return Joining((lambda: store.disk.delay(True) > 0,))


cdef _wait_for_indexes(Receiver link):
    """If queries could not keep up with a further batch, the `Joining` that waits for the indexes; else None."""
    return Joining((link.awaits_indexes,)) if link.awaits_indexes is not None and link.awaits_indexes() else None


cdef _wait_for_blocks(Receiver link, batch, bytes data):
    """If the merges of a batch need blocks that the device is now reading, the `Joining` that waits; else None."""
    if not isinstance(link._store, Store) or _has_states(data):
        return None
    cdef Store store = link._store
    cdef DecodedBatch decoded = store.receiver.decoded
    cdef BatchLoad load
    if link._loading is batch:
        store.receiver.decoded, link._loaded = link._loaded, None
        return None
    if store.errors.closed or store.keyspace.lsm.is_all_in_memtable():
        return None
    if decoded is None or decoded.data is not data or decoded.envelope is None:
        decoded = DecodedBatch(data)
        decoded.decode()
    if decoded.is_loaded or not (load := BatchLoad(store.keyspace, decoded)).step():
        store.receiver.decoded = decoded
        return None
    link._loading, link._loaded, store.receiver.met_disk = batch, decoded, True
    return Joining((load.step,), DISK_POLL_SECONDS)


cdef _unless_damaged(Receiver link, read, tuple arguments):
    """The result of a method of the store; None if it has to wait for a table repair."""
    try:
        return read(*arguments)
    except StorageError as error:
        if not awaits_repair(error, link._store.failed_with):
            raise


@cython.final
cdef class Receiver:
    """Applies one peer's stream.

    Invariants: `acked_sequence <= applied_sequence`; a batch counts as applied only as a whole. While
    `_asked` holds something the session is PULLING; answers come in the order of the questions, and
    the store keeps each for its group. A relayed batch is applied only if it has
    all changes of what is wanted at that moment. While `horizon`, a `FillHorizon`, is ahead of the store, it screens
    each batch just before that is applied.
    """

    def __init__(self, Session session not None, store, settings, level, horizon, *, apply_states, on_blocked):
        self.apply_states, self.on_blocked = apply_states, on_blocked
        self.session = session
        self._horizon = horizon
        self.applied_sequence = 0
        self.acked_sequence = 0
        self.batches = 0
        self.changes = 0
        self.pulls = 0
        self.resyncs = 0
        self.failure = FailureDetector(
            session.opened_at,
            settings.heartbeat_interval,
            threshold=settings.suspicion_phi,
            deviation_min=settings.heartbeat_deviation_min,
        )
        session.failure = self.failure
        self.complete = False  # whether the sender holds all that it has ever acknowledged, by its heartbeats
        # The partitions last asked for (a bitmap; empty: all), how often was asked, and the last of these times that
        # the sender has said the same: from then on its stream carries them.
        self.wanted = b""
        self._wants = self._wants_confirmed = 0
        # How the log gets here, by what this node has asked last; how often it has; and what the stream is of that
        # arrives now. `relayed`: another node of the region is to relay it.
        self.route = self.arriving = Route.DIRECT
        self._reroutes = 0
        self.relayed = False
        self._divides = False  # whether batches may have more partitions than are wanted here
        self.relays = 0
        self.relays_missed = 0
        self._acked_relays = 0
        # What the commit under way covers.
        self._committing = False
        self._committing_sequence = self._committing_relays = 0
        self.delay_ms = None  # age of the newest change of the last batch when it was applied
        self._store = store
        self.settings = settings
        self._told = {}
        self._held = deque()
        self._held_bytes = 0
        # The batch that is partly applied, the change in it that lacks its key's state, and what was asked for.
        self._paused = None
        self._need = None
        # See topology/log_order.py: the update that the first held batch waits for, and the stores whose
        # updates are not awaited (None: all).
        self.dependency = self.waived = None
        self._superseded = 0  # the sender repeats the batches up to this one
        # When to go on with `_paused`, the end of a resync, or with the `_joining` that the first held batch waits for.
        self.settle_at, self._joining = INFINITY, None
        if isinstance(store, Store):
            join_in_steps(store)
        self._asked = deque()
        # What the sender has, from its hello and heartbeats: its newest timestamp, changes it hasn't sent, and the
        # timestamp after which something is known to exist there that isn't applied here. `level`: the one up to which
        # nothing was missing when this was last known, also over earlier connections; 0: never.
        self.newest = 0
        self._pending = 0
        self._behind = None
        self._followed = False  # whether nothing was missing at a moment since this connection began
        self.level = level

    # -- what the replicator drives ---------------------------------------------------------------

    def begin(self, told, partitions=b"", route=Route.DIRECT):
        """Remember what this node's hello has told: its vector, the partitions that it wants, and by which route."""
        self._told = dict(told)
        self.wanted = partitions
        self.route = self.arriving = route
        self.relayed, self._divides = route is Route.RELAYED, route is Route.RELAYING

    def want(self, partitions):
        """Ask for the changes of these partitions (a bitmap; empty: all) from now on; the frames to send.

        From when on they come is told by `carries`.
        """
        if partitions == self.wanted:
            return []
        self.wanted = partitions
        self._wants += 1
        return [self.session.encode(Want(self._wants, partitions))]

    def carries(self, partitions):
        """Whether the stream has all changes of these partitions, of whatever comes from now on."""
        return self.wanted == partitions and self._wants_confirmed == self._wants

    def reroute(self, route):
        """Get the log by this route from now on; the frames to send."""
        if route is self.route:
            return []
        self.route = route
        self._divides |= route is Route.RELAYING
        self._reroutes += 1
        return [self.session.encode(Reroute(self._reroutes, route))]

    def relay(self, message):
        """Take a batch of the sender's log that another node has passed on; the frames to answer the sender with."""
        if (
            _holds_back(self.session) or self._held or self._settles()
        ) and self._held_bytes <= self.settings.window_bytes:
            self._hold(message)
            return []
        return self._take(message)

    cpdef list handle(self, message):
        """Take a message that the session let through; the frames to answer with.

        Raises what `apply_batch` raises.
        """
        if type(message) is Batch and not _holds_back(self.session):
            return self._take_batch(message)
        if isinstance(message, Heartbeat):
            check_clock(self.session.who, message.now_ms, self._store.now_ms(), self.settings.max_clock_drift_ms)
            self.failure.heard(self.session.heard_at)
            self.newest = max(self.newest, message.newest)
            self._pending = message.pending
            self.complete = message.complete
            self._note_position()
            if self._behind is None:
                self.level = max(self.level, message.now_ms << 16)
            return []
        if isinstance(message, Reroute):
            self.arriving = message.route
            if message.number == self._reroutes:
                self.route = message.route  # the sender may have gone back to the direct one by itself
            return []
        if isinstance(message, KeyState):
            return self._supply(message)
        if _holds_back(self.session):
            self._hold(message)
            return []
        return self._take(message)

    def next_held(self):
        """Take one message that a pull held back; the frames to answer with."""
        message = self._held.popleft()
        if isinstance(message, (Batch, Relayed)):
            self._held_bytes -= len(message.data)
        self.session.step(type(message))
        return self._take(message)

    def confirm_part(self, number, bytes state, bint wanted=True):
        """The frames that confirm `state` if it is a part; see `PartsTaken`. Unless `wanted`, they refuse more."""
        if (at := position_of(state)) is None:
            return []
        return [self.session.encode(PartsTaken(number, at.name, at.number + 1 if wanted else at.total))]

    def report_positions(self):
        """Acknowledge the applied vector after the next commit, also without a batch."""
        self._progressed = True

    def unblock(self):
        """Stop waiting for `dependency`: `next_held` tries its batch again."""
        if self.dependency is not None and not self._asked:
            self.session.step(Local.UNBLOCKED)
        self.dependency = None

    def supersede(self):
        """The sender has restarted its stream: skip the batches that have arrived and are not applied."""
        for message in (self._paused, *self._held):
            if type(message) is Batch:
                self._superseded = message.sequence
        self.unblock()

    cdef bint has_held(self) except -1:
        """Whether `next_held` has something to take."""
        return bool(self._held) and not _holds_back(self.session) and not self._settles()

    def settle(self, double now):
        """Take a step of a large join or a resync's end; the frames to send. Raises what `apply_batch` raises."""
        if self._joining is not None:
            more = _unless_damaged(self, self._joining.step, ())
        else:
            more = _unless_damaged(self, self._store.settle, (self._paused.data,))
        if more is not False:
            interval = (self._joining and self._joining.interval) or SETTLE_INTERVAL
            self.settle_at = now + (interval if more else REPAIR_RETRY_SECONDS)
            return []
        self.settle_at = INFINITY
        if self._joining is None:
            return self._apply(self._paused)
        self._joining = None
        if not self._asked:
            self.session.step(Local.UNBLOCKED)
        return []

    cdef bint begin_commit(self) noexcept:
        """A commit may begin. Returns whether batches are applied that no acknowledgement covers yet."""
        self._committing_sequence = self.acked_sequence if self.throttled or self.paused else self.applied_sequence
        self._committing_relays = self.relays
        self._committing = (
            self._progressed or self._committing_sequence != self.acked_sequence or self.relays != self._acked_relays
        )
        self._progressed = False
        return self._committing

    cdef acknowledge(self, dict committed):
        """The frame that acknowledges what the commit has covered; None when there is nothing new.

        `committed` was the applied vector when the commit began.
        """
        if not self._committing:
            return None
        self._committing, self._acked_relays = False, self._committing_relays
        if self._committing_sequence <= self.acked_sequence:
            return self.remind(committed)
        self.acked_sequence = self._committing_sequence
        return self.session.encode(Ack(self.acked_sequence, self._news(committed)))

    cpdef remind(self, committed):
        """The frame that tells how far this node has come over other links; None when there is nothing new."""
        news = self._news(dict(committed))
        return self.session.encode(Ack(self.acked_sequence, news)) if news else None

    # -- figures ----------------------------------------------------------------------------------

    @property
    def pending(self):
        """Changes that the sender has and this node lacks, as far as it can tell."""
        held = sum([message.changes for message in self._held if isinstance(message, (Batch, Relayed))])
        return self._pending + held + (self._paused.changes if self._paused is not None else 0)

    @property
    def unapplied_bytes(self):
        """The size of the batches that have arrived and are not applied yet."""
        return self._held_bytes + (len(self._paused.data) if self._paused is not None else 0)

    @property
    def is_pulling(self):
        """Whether a pull has yet to be answered."""
        return bool(self._asked)

    @property
    def resyncing(self):
        """Whether whole states are arriving, instead of the log or between its batches."""
        return self._interleaved or self.replaying or self.session.state.in_resync

    def lag_seconds(self):
        """How old the oldest change may be that the sender is known to have and this node lacks; 0: it lacks none."""
        if not self.newest or self._behind is not None:
            self._note_position()  # heartbeats are yet to come, or another link may have brought the changes
        if self._behind is None:
            return 0.0
        return max(0.0, (self._store.now_ms() - (self._behind >> 16)) / 1000)

    # -- within -----------------------------------------------------------------------------------

    cdef bint _settles(self) noexcept:
        """Whether a batch waits for the steps of `settle`."""
        return self.settle_at < INFINITY

    cdef dict _news(self, dict committed):
        cdef dict news = {}
        for origin, timestamp in committed.items():
            if timestamp > self._told.get(origin, 0):
                news[origin] = self._told[origin] = timestamp
        return news

    cdef list _take_batch(self, batch):
        if <uint64_t>batch.sequence != self.applied_sequence + 1:
            raise PeerError(
                f"{self.session.who} sent batch {batch.sequence}, but {self.applied_sequence + 1} is next",
                cause="illegal_message",
            )
        self._paused = batch
        if not batch.last_timestamp and self.session.state is not RESYNCING:
            self._interleaved = True
        if self.session.state is RESYNCING and _unless_damaged(self, self._store.settle, (batch.data,)) is not False:
            self.settle_at = self.session.heard_at  # at once, after whoever waits for a turn
            return []
        return self._apply(batch)

    def _take(self, message):
        if isinstance(message, Batch):
            return self._take_batch(message)
        if isinstance(message, Relayed):
            if self.session.state is not State.STREAMING or self._settles() or self.throttled:
                return self._miss()
            self._paused = message
            return self._apply(message)
        if isinstance(message, Resync):
            self.resyncs += 1
            self._interleaved = False
        elif isinstance(message, Want):
            self._wants_confirmed = message.number
        elif isinstance(message, ResyncEnd) and message.sequence != (last := self.applied_sequence + self._settles()):
            raise PeerError(
                f"{self.session.who} ended a resync at batch {message.sequence}, but {last} was the last that it sent",
                cause="illegal_message",
            )
        return []

    cdef list _apply(self, batch):
        """Apply the batch as far as it goes; when states of keys are missing, ask for these."""
        cdef bint relayed = type(batch) is not Batch
        if not relayed and <uint64_t>batch.sequence <= self._superseded:
            self.applied_sequence, self._paused, self._need = batch.sequence, None, None
            return self._wait([])
        data = _wanted_data(self, batch)
        cdef uint64_t logged = _logged_bytes(self._store)
        try:
            if data and self._horizon is not None and self._horizon.ahead:
                data = self._horizon.screen(data)
            turn = data and (_wait_for_disk(self) or _wait_for_indexes(self) or _wait_for_blocks(self, batch, data))
            if turn:
                self._need = turn
            elif data and self.apply_states is not None and _has_states(data):
                self._need = self.apply_states(self, data)
            elif data and self.waived is not None:
                self._need = self._store.apply_in_order(data, self.waived)
                while type(self._need) is LaterTransactions:
                    obstacle = self.lookahead.apply(self._need.positions, data, self._backlog)
                    self._need, data = obstacle or (self._store.apply_in_order(data, self.waived), data)
            elif data:
                self._need = self._store.apply_batch(data)
        except REFUSALS as error:
            lacks_room = isinstance(error, ReadOnlyError) and isinstance(self._store, Store)
            if lacks_room and self._store.disk.take_postponed(True):
                self._need = Joining((self._store.disk.postpones_replicated,))
            elif not relayed:
                raise
            else:
                data = b""
        except StorageError as error:
            # The link stays, because this node's clients need it to reach the leader.
            if not awaits_repair(error, self._store.failed_with):
                raise
            self._need = Damaged()
        if _is_backlog(self, batch):
            self.backlog_bytes += _logged_bytes(self._store) - logged
        if not data:
            self._paused = self._need = None
            return self._miss() + self._wait([])
        # The position is reported even if the batch is not: the state that it waits for may wait for a commit.
        self._progressed |= self.throttled or (self.takes_prerequisites and self._need is not None)
        if self._need is None:
            self._count(batch)
            frames = self.reroute(Route.RELAYED) if self.relayed and relayed else []
            return frames + self._wait([]) if self._asked else frames
        if type(self._need) in (Damaged, Dependency, Joining):
            cause, self._paused, self._need = self._need, None, None
            self._held.appendleft(batch)
            self._held_bytes += len(batch.data)
            if type(cause) is Joining:
                self._joining, self.settle_at = cause, self.session.heard_at
            else:
                self.dependency = cause
                self.on_blocked(self)
            return self._wait([])
        if self._need in self._asked:
            return self._wait([])
        # Each answer takes a round trip: ask at once for what the rest of the batch is going to need, too.
        needs = _unless_damaged(self, self._store.needs, (data, PULLS_MAX)) or ()
        wanted = [need for need in needs if need not in self._asked]
        if self._need not in wanted:
            wanted.insert(0, self._need)
        # Not within a region: the answer for a later batch may wait for a commit that needs this one acknowledged.
        if self._held and not (self._asked or self.takes_prerequisites):
            chosen = {need[:2] for need in wanted}
            needs = _unless_damaged(self, self._store.needs_ahead, (self._backlog(data),)) or ()
            ahead = [need for need in needs if need[:2] not in chosen]
            # The store can only guess the sizes of states, so the last ones limit their number too.
            wanted += ahead[: max(PULLS_MAX, int(self._states * min(8, BACKLOG_STATE_BYTES / (self._state_bytes + 1))))]
            self._states = self._state_bytes = 0
        self.pulls += len(wanted)
        return self._wait(wanted)

    def _backlog(self, paused):
        """Yield the data of the paused batch, and of the held ones that follow it."""
        yield paused
        for message in self._held:
            if not (isinstance(message, (Batch, Relayed)) and (data := _wanted_data(self, message))):
                return
            yield data if self._horizon is None else self._horizon.screen(data)

    def _miss(self):
        """A relayed batch isn't applied, so that the next ones won't fit: let the log come from the sender itself."""
        self.relays_missed += 1
        return self.reroute(Route.DIRECT) if self.route is Route.RELAYED else []

    def _wait(self, wanted):
        self._asked += wanted
        if self._asked:
            self.session.step(Local.PULL_SENT)
        elif self.dependency is not None or self._joining is not None:
            self.session.step(Local.BLOCKED)
        return [self.session.encode(Pull(need.namespace_key, need.origin, need.timestamp)) for need in wanted]

    def _supply(self, message):
        if not self._asked:
            raise PeerError(f"{self.session.who} sent the state of a key without a request", cause="illegal_message")
        asked = self._asked[0]
        if message.key != asked.namespace_key:
            raise PeerError(
                f"{self.session.who} sent the state of the key {shown_key(message.key)}, but "
                f"{shown_key(asked.namespace_key)} was asked for",
                cause="illegal_message",
            )
        self._state_bytes += len(message.state)
        check_part_follows(self._store, message.state)
        taken = self.confirm_part(0, message.state)
        whole = self._store.supply_state(Prerequisite(*asked) if self.takes_prerequisites else asked, message.state)
        if self.lookahead is not None:
            self.lookahead.note(asked, message.transactions, is_whole=whole)
        if not whole:
            return taken + self._wait([])  # a part of a large state: the others follow
        self._asked.popleft()
        self._states += 1
        if asked != self._need:
            # Not needed any more, or not yet: another link or an earlier state has brought it.
            return taken + self._wait([])
        batch = self._paused
        assert batch is not None, "a need without its batch"
        return taken + self._apply(batch)

    cdef _count(self, batch):
        cdef uint64_t changes = batch.changes, last_timestamp = batch.last_timestamp
        self._paused = self._loading = None
        if type(batch) is Batch:
            self.applied_sequence = batch.sequence
            self.batches += 1
        else:
            self.relays += 1
        self.changes += changes
        self._pending -= min(self._pending, changes)
        if changes and last_timestamp:
            self.delay_ms = <int64_t>self._store.now_ms() - <int64_t>(last_timestamp >> 16)
        if self._behind is not None or not self._followed:
            self._note_position()

    def _hold(self, message):
        if isinstance(message, (Batch, Relayed)):
            self._held_bytes += len(message.data)
        self._held.append(message)
        # The sender's window is its own setting, hence the generous margin: what matters is a bound.
        if self._held_bytes > FRAME_BYTES_MAX + 2 * self.settings.window_bytes or len(self._held) > 100_000:
            raise PeerError(
                f"{self.session.who} exceeds the send window: {len(self._held)} messages and "
                f"{self._held_bytes} bytes wait for the key that was asked for",
                cause="flow_control",
            )

    def _note_position(self):
        hello = self.session.hello
        if hello is None:
            return
        applied = self._store.applied_dict().get(hello.origin, 0)
        self.newest = max(self.newest, hello.applied.get(hello.origin, 0))
        if applied >= self.newest:
            self._behind, self._followed = None, True
        else:
            # A log comes in its order: what is missing is younger than what is here.
            since = self._behind or (self.newest if self._followed else self.level)
            self._behind = max(applied, since) or self.newest
