"""Replies that wait for durability and acknowledgements; see held_replies.pxd."""

cimport cython
from libc.errno cimport errno
from libc.stdint cimport UINT64_MAX, int64_t, uint64_t
from libc.stdio cimport snprintf
from libc.string cimport memset, strlen

from everwrite.crdt.state cimport SPACE_USER, head_context
from everwrite.replica.store cimport Store
from everwrite.server.commands.handlers.internal.once_commands cimport run_once
from everwrite.server.commands.resp.dispatch cimport (
    FAMILY_WRITE, KEY_BYTES_MAX, Command, KeyWalk, keys_begin, keys_next,
)
from everwrite.server.commands.resp.resp cimport Reply
from everwrite.server.common.util.poller cimport Interest, poller_add
from everwrite.server.replication.replicator.syncer cimport Syncer
from everwrite.server.requests.connections.client cimport session_raise
from everwrite.server.requests.connections.connection cimport (
    BATCH_NOT_SERVED, KEPT_BUFFER_BYTES, Connection, SourceKind, has_socket, input_prepend, is_dead, is_deferred,
    is_open, list_push, monotonic_ns, output_detach, output_retract,
)
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.connections.counts cimport record_latency
from everwrite.server.requests.connections.virtual_connections cimport return_batch
from everwrite.server.requests.routing.leaders cimport ROLE_HOLDER, ROLE_NONE, Leaders
from everwrite.server.requests.routing.levels cimport Levels
from everwrite.server.requests.routing.peer_replies cimport LEASE_LOST
from everwrite.server.requests.routing.quorum_reads cimport end_question
from everwrite.server.requests.routing.quorums cimport (
    LEVEL_LOCAL_QUORUM, LEVEL_ONE, PARTITION_ANY, Quorums, required_of,
)
from everwrite.server.requests.routing.stopped_store cimport reply_stopped
from everwrite.util.coding cimport Buffer, Slice, buffer_free, put_bytes, slice_of
from everwrite.util.status cimport Status

import os

cdef enum:
    # How long the reply of a command flagged `everywhere` waits for members beyond its quorum.
    EVERYWHERE_NS = 250_000_000


cdef inline Span* _spans(const Connection* c) noexcept nogil:
    return <Span*>c.held.spans.data


cdef inline size_t _span_count(const Connection* c) noexcept nogil:
    return c.held.spans.size // sizeof(Span)


@cython.final
cdef class HeldReplies:
    """Holds the replies of `connections`. Without a `syncer` it starts one if need be. Raises OSError."""

    def __cinit__(self, Store store, Connections connections, Levels levels, Leaders leaders, Syncer syncer):
        self.store = store
        self.connections = connections
        self.levels = levels
        self.quorums = leaders.quorums
        self.leaders = leaders
        if not store.committer.sync_always:
            self.synced = UINT64_MAX
            return
        self.syncer = Syncer(store) if syncer is None else syncer
        self.source.kind = SourceKind.SOURCE_SYNCER
        self.source.descriptor = self.syncer.descriptor
        if poller_add(connections.poller, self.source.descriptor, &self.source, Interest.WATCH_READ) < 0:
            raise OSError(errno, f"cannot watch the log's commits: {os.strerror(errno)}")

    # -- while a round runs

    cdef void note(
        self, Connection* c, const Command* command, Slice text, size_t start, int level, bint changed
    ) noexcept nogil:
        cdef uint64_t newest = self.store.keyspace.last_timestamp()
        cdef size_t before = c.held.spans.size
        cdef KeyWalk walk
        cdef int failed = 0
        cdef bint by_key, follows, whole
        cdef Span span
        if command.family != FAMILY_WRITE and newest <= self.synced and not (
            self.quorums.sharded or c.held.repeatable.size or command.everywhere or newest > self.quorums.quorum_held
        ):
            return  # the usual read: every write so far is durable
        memset(&span, 0, sizeof(span))
        span.leased = self.leaders.governs(level, c.batch.flags)
        span.writes = command.family == FAMILY_WRITE
        span.changed = changed
        span.in_session = c.session.causal and changed
        span.level = LEVEL_LOCAL_QUORUM if span.leased else LEVEL_ONE
        # "It is there already" promises as much as "it is there now"; an error promises nothing.
        if level and span.writes and (changed or (c.output.size > start and c.output.data[start] != b"-")):
            span.level = level
        span.partition = PARTITION_ANY
        span.timestamp = newest
        if command.everywhere and span.level > LEVEL_ONE:
            span.all_until_ns = monotonic_ns() + EVERYWHERE_NS
        # EW.ONCE may reply from its record, and a routed command may read keys that it does not name.
        by_key = not (changed or command.routed or command.run == run_once) and (span.leased or span.level == LEVEL_ONE)
        # Behind a reply that may have to be repeated, this one has to be repeated too.
        follows = span.leased and c.held.repeatable.size
        if not follows and (span.level == LEVEL_ONE or not self.quorums.sharded) and self._is_durable(&span):
            return
        if newest > max(self.synced, self.sync_wanted):
            # Even if no reply waits for it: until `synced` passes a background write, each read costs a second lookup.
            self.sync_wanted, self.wants_sync = newest, True
        span.start = start
        span.end = c.output.size
        span.text = c.held.repeatable.size
        whole = not command.keyed or (span.level == LEVEL_ONE and not by_key)
        if whole:
            failed = put_bytes(&c.held.spans, &span, sizeof(span))
        walk = keys_begin(command, c.parser.args, c.parser.count)
        while not whole and keys_next(&walk):
            if span.level > LEVEL_ONE:
                span.partition = self.leaders.partition_of(walk.key)
            span.timestamp = self._newest_write(walk.key) if by_key else newest
            if c.held.spans.size > before and _spans(c)[_span_count(c) - 1].partition == span.partition:
                _spans(c)[_span_count(c) - 1].timestamp = max(_spans(c)[_span_count(c) - 1].timestamp, span.timestamp)
            elif follows or not self._is_durable(&span):
                failed |= put_bytes(&c.held.spans, &span, sizeof(span))
        if c.held.spans.size > before:
            self.wants_sync |= newest > self.synced
            if span.leased and not changed:
                failed |= put_bytes(&c.held.repeatable, text.data, text.size)
            if before == 0:
                c.held.start = start
                c.held.latest_ns = self.levels.latest_deadline(c)
                # The deadline of the question that was before it, or its own.
                c.held.deadline_ns = c.read.deadline_ns
                if c.pending.limit_ns and not c.read.deadline_ns:
                    c.held.deadline_ns = monotonic_ns() + c.pending.limit_ns
        if failed:
            # Its reply must not go out unacknowledged.
            output_retract(c, start)
            self.connections.drop(c)

    cdef uint64_t _newest_write(self, Slice key) noexcept nogil:
        """The timestamp of this node's last write to a key, or a later one."""
        if key.size > KEY_BYTES_MAX:
            return 0
        if self.store.keyspace.load(SPACE_USER, key) < 0:
            return self.store.keyspace.last_timestamp()
        return head_context(&self.store.keyspace.head, self.store.keyspace.own_origin)

    cdef bint _is_durable(self, const Span* span) noexcept nogil:
        if span.all_until_ns and monotonic_ns() < span.all_until_ns and not _all_hold(self.quorums, span.timestamp):
            return False
        return span.timestamp <= self.synced and (
            span.level == LEVEL_ONE or self.quorums.reached(span.partition, span.level, span.timestamp)
        )

    cdef void hold(self, Connection* c) noexcept nogil:
        cdef int64_t now
        if c.held.active:
            return  # its client has gone, which shows as a socket that can be written to
        if c.held.spans.size == 0:
            self.let_go(c)
            return
        now = monotonic_ns()
        if c.held.deadline_ns == 0:
            c.held.deadline_ns = now + self.levels.patience(c)
        # However patient its client: a replica that is filled anew counts on it that no write that it has acknowledged
        # before is still under way after that time.
        c.held.deadline_ns = min(c.held.deadline_ns, now + self.levels.timeout_ns)
        c.held.active = True
        self.replies_held += not self.quorums.alone
        list_push(&self.connections.held, c)

    cdef void let_go(self, Connection* c) noexcept nogil:
        c.held.active = False
        c.held.deadline_ns = 0
        c.held.spans.size = c.held.reached = c.held.repeatable.size = 0
        if c.held.repeatable.capacity > KEPT_BUFFER_BYTES:
            buffer_free(&c.held.repeatable)
        end_question(c)

    # -- between rounds

    cdef void release(self) noexcept nogil:
        cdef size_t i, kept = 0
        cdef Connection* c
        # Checked after the acknowledgements have come: no successor can have been elected before they were given.
        cdef int64_t now = monotonic_ns()
        cdef bint live = now < self.leaders.until_ns, intact
        for i in range(self.connections.held.size):
            c = self.connections.held.items[i]
            if not is_dead(c) and self._waits(c, live):
                self.connections.held.items[kept] = c
                kept += 1
                continue
            intact = not is_dead(c) and self._rewind(c) and self._replace_failed(c)
            if intact and c.session.causal:
                intact = self._learn(c)
            if not intact:
                self.connections.drop(c)
            self.let_go(c)
            record_latency(c, &self.connections.latencies, now)
            if intact:
                self.connections.returning += has_socket(c)
                self.connections.flush(c)
                self.connections.make_ready(c)
            elif c.batch.token:
                self.connections.collect(c)
        self.connections.held.size = kept

    cdef bint _is_due(self, const Span* span, bint live) noexcept nogil:
        """Whether a reply may be sent. `live`: the lease has not expired."""
        return self._is_durable(span) and (
            not span.leased or (live and self.leaders.role(span.partition) >= ROLE_HOLDER)
        )

    cdef bint _waits(self, Connection* c, bint live) noexcept nogil:
        cdef const Span* span
        while c.held.reached < _span_count(c):
            span = _spans(c) + c.held.reached
            if span.failure == FAILURE_NONE and not self._is_due(span, live):
                return True
            c.held.reached += 1
        return False

    cdef bint holds_before(self, const Connection* c, size_t end, bint live, size_t* span) noexcept nogil:
        cdef const Span* spans = _spans(c)
        cdef bint held = False
        while span[0] < _span_count(c) and spans[span[0]].start < end:
            held = held or spans[span[0]].failure != FAILURE_NONE or not self._is_due(spans + span[0], live)
            span[0] += 1
        return held

    cdef bint _learn(self, Connection* c) noexcept nogil:
        """Add this node's writes to a session's token, as far as they are confirmed. Returns False if out of memory."""
        cdef size_t i
        cdef uint64_t newest = 0
        for i in range(_span_count(c)):
            if _spans(c)[i].failure == FAILURE_NONE:
                newest = max(newest, _spans(c)[i].timestamp)
        return session_raise(c, self.store.keyspace.own_origin, newest)

    cdef void take_sync(self) noexcept nogil:
        cdef uint64_t timestamp = 0
        cdef size_t i, at
        cdef Connection* c
        cdef int status
        if self.syncer is None:
            return
        status = self.syncer.take(&timestamp)
        self.synced = max(self.synced, timestamp)
        if status >= 0:
            return
        self.commit_failed()
        for i in range(self.connections.held.size):
            c = self.connections.held.items[i]
            for at in range(c.held.reached, _span_count(c)):
                if _spans(c)[at].timestamp > self.synced:
                    self._fail(_spans(c) + at, FAILURE_COMMIT)
        # On a full disk reads go on, and see these writes.
        self.store.lock()
        self.synced = self.store.keyspace.last_timestamp()
        self.store.unlock()

    cdef void commit_failed(self) noexcept nogil:
        # Without space the log gets it later: what waits now is answered as failed, but not what is to come.
        self.store_failed = self.store.errors.failed != 0 or self.store.errors.refused == Status.ERR_FAILED

    cdef void depose(self) noexcept nogil:
        cdef size_t i, at
        cdef Connection* c
        for i in range(self.connections.held.size):
            c = self.connections.held.items[i]
            for at in range(c.held.reached, _span_count(c)):
                if _spans(c)[at].leased and self.leaders.role(_spans(c)[at].partition) == ROLE_NONE:
                    self._fail(_spans(c) + at, FAILURE_DEPOSED)

    cdef void expire(self, int64_t now) noexcept nogil:
        cdef size_t i, at
        cdef Connection* c
        cdef Span* span
        cdef bint deferred
        for i in range(self.connections.held.size):
            c = self.connections.held.items[i]
            deferred = self.strict_until_ns <= now < self.levels.watchdog.deferred(c.held.deadline_ns, c.held.latest_ns)
            for at in range(c.held.reached, _span_count(c) if c.held.deadline_ns <= now else 0):
                span = _spans(c) + at
                span.all_until_ns = 0
                # Takeovers and fills count on the timeout of leaderless writes, and of those to a moving partition.
                if deferred and span.leased and not self.quorums.placement(max(span.partition, 0)).joint:
                    continue
                # A commit on this node alone has no deadline.
                if span.level > LEVEL_ONE and not self._is_due(span, now < self.leaders.until_ns):
                    self._fail(span, FAILURE_TIMEOUT)

    cdef void end_grace(self) noexcept nogil:
        cdef int64_t now = monotonic_ns()
        self.strict_until_ns = now + self.levels.timeout_ns
        if now < self.levels.watchdog.grace_until_ns():
            self.expire(now)

    cdef void _fail(self, Span* span, int failure) noexcept nogil:
        if span.failure != FAILURE_NONE:
            return
        span.failure = failure
        if not self.quorums.lacks(span.partition, span.level, span.timestamp, &span.lack):
            # It is this node's own confirmation that is missing.
            span.lack.required = required_of(span.level, self.quorums.placement(max(span.partition, 0)).writes)
            span.lack.received = span.lack.required - 1

    cdef bint _rewind(self, Connection* c) noexcept nogil:
        """After a lost tenure, put the last commands back into the input, as far as they changed nothing.

        Returns False if out of memory.
        """
        cdef size_t at = _span_count(c), first = at, end = c.output.size
        cdef const Span* span
        if c.held.repeatable.size == 0 or is_deferred(c) or c.run.first != NULL or c.pending.awaits or c.request.size:
            return True
        if not c.batch.refusal and (c.read.credit or not is_open(c)):
            return True
        while at:
            span = _spans(c) + at - 1
            if not span.leased or span.changed or (span.end != end and span.start != end):
                break
            at -= 1
            end = span.start
            if span.failure == FAILURE_DEPOSED or (first < _span_count(c) and span.start == _spans(c)[first].start):
                first = at
        if first == _span_count(c):
            return True
        span = _spans(c) + first
        if input_prepend(c, slice_of(c.held.repeatable.data + span.text, c.held.repeatable.size - span.text)) < 0:
            return False
        output_retract(c, span.start)
        c.held.spans.size = first * sizeof(Span)
        if c.batch.request_id or c.batch.split:
            # These commands have records, or their replies were sent ahead: they must not run here again.
            return_batch(c, c.batch.refusal or BATCH_NOT_SERVED)
        return True

    cdef bint _replace_failed(self, Connection* c) noexcept nogil:
        """Replace the replies that have failed by errors. Returns False if out of memory."""
        cdef Buffer before = c.output
        cdef const Span* span
        cdef size_t i, at = 0
        cdef int failed = 0
        for i in range(_span_count(c)):
            span = _spans(c) + i
            # Of a reply with several partitions the first failure tells.
            if span.failure != FAILURE_NONE and span.start >= at:
                if at == 0:
                    before = output_detach(c)
                failed |= put_bytes(&c.output, before.data + at, span.start - at) or self._put_failure(c, span)
                at = span.end
        if at:
            failed |= put_bytes(&c.output, before.data + at, before.size - at)
            buffer_free(&before)
        return not failed

    cdef int _put_failure(self, Connection* c, const Span* span) noexcept nogil:
        cdef char text[256]
        cdef const char* why
        cdef Reply* reply
        if span.failure == FAILURE_COMMIT:
            self.commit_failures += 1
            reply = self.connections.begin_reply(c)
            reply_stopped(reply, self.store, span.writes or span.changed)
            return reply.failed
        if not span.writes:
            self.read_timeouts += 1
            why = b"READTIMEOUT too few replicas have acknowledged the key's last write; nothing was done: try again"
        elif span.failure == FAILURE_DEPOSED:
            self.write_timeouts += 1
            why = LEASE_LOST
        else:
            self.write_timeouts += 1
            why = (b"WRITETIMEOUT written here, but not acknowledged by enough replicas in time: whether it survives "
                   b"is unknown")
        snprintf(text, sizeof(text), b"-%s (received %d, required %d)\r\n", why, span.lack.received, span.lack.required)
        return put_bytes(&c.output, text, strlen(text))


cdef bint _all_hold(Quorums quorums, uint64_t timestamp) noexcept nogil:
    """Whether every live member has acknowledged this node's writes up to `timestamp`."""
    cdef int member
    for member in range(1, quorums.members):
        if quorums.alive >> member & 1 and quorums.acked[member] < timestamp:
            return False
    return True
