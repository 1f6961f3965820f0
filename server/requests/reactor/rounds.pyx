"""Rounds of the tick; see rounds.pxd."""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.stdio cimport snprintf
from libc.stdlib cimport free, malloc
from posix.unistd cimport read

from everwrite.keys.keyspace cimport Keyspace
from everwrite.server.commands.resp.resp cimport REPLY_BYTES_MAX
from everwrite.server.common.util.poller cimport POLL_EVENTS_MAX, Interest, poller_pause, poller_take
from everwrite.server.requests.connections.client_eviction cimport evict_stalled
from everwrite.server.requests.connections.connection cimport (
    RECEIVE_BYTES, Connection, ConnectionState, Source, SourceKind, input_waiting, is_blocked, is_dead, is_deferred,
    is_open, monotonic_ns, must_wait, output_retract, output_waiting,
)
from everwrite.server.requests.connections.counts cimport record_latency, round_replies
from everwrite.server.requests.connections.sockets cimport (
    close_after_output, connection_receive, discard_input, note_activity, note_full_input, socket_broken,
)
from everwrite.server.requests.connections.subscriptions cimport may_chain
from everwrite.server.requests.connections.tls cimport peer_closed, tls_receive, uses_tls
from everwrite.server.requests.reactor.executor cimport Executor
from everwrite.server.requests.routing.stopped_store cimport reply_stopped
from everwrite.storage.memtable_order cimport order_update
from everwrite.util.coding cimport buffer_reserve, put_bytes
from everwrite.util.status cimport Status

cdef enum:
    # A client that was just answered asks again at once, or not at all. Waiting here for this long costs less
    # than the outer loop's turn, which takes about as much of the processor as five requests.
    PAUSE_NS = 50000
    PAUSE_BACKOFF_MAX = 63
    GATHERS_MAX = 4
    BLOCKED_INPUT_BYTES_MAX = 1 << 20
    # A client whose input is full, and which reads no reply for so long, is taken to be stuck in its send.
    FULL_SECONDS_MAX = 5
    FULL_RECHECK_NS = 500_000_000
    # What a round runs commands for, and as long again as a commit has just taken, but not more than so long; then its
    # replies go out.
    ROUND_NS_MAX = 2000000
    COMMIT_NS_MAX = 50000000
    # How long work for other nodes is gathered before they get it, so that they work while this node does. Writes
    # cost an fsync per batch there, so their batches are larger.
    SHARE_READS_NS = 250000
    SHARE_WRITES_NS = 1000000
    # With this many forwarded commands in flight, a batch of reads does not wait for more clients.
    AMPLE_COMMANDS = 128
    # New keys that are sorted in an idle moment. A busy node leaves them to the next scan, as one sort costs less.
    IDLE_SORT_KEYS_MIN = 128
    IDLE_SORT_KEYS_MAX = 2048

cdef const char* PIPELINE_TOO_LONG = (
    b"-ERR the pipeline is too long: the client has to read its replies; this command was not run\r\n"
)


cdef inline int64_t _read(Connection* c, void* data) noexcept nogil:
    return tls_receive(c, data, RECEIVE_BYTES) if uses_tls(c) else connection_receive(c, data, RECEIVE_BYTES)


cdef void _sort_new_keys(Keyspace keys) noexcept nogil:
    """The node's periodic scans would otherwise sort all of them in one step."""
    if keys.trylock():
        if not keys.errors.failed and IDLE_SORT_KEYS_MIN <= keys.lsm.active.pending_count <= IDLE_SORT_KEYS_MAX:
            order_update(keys.lsm.active)   # without memory they stay pending
        keys.unlock()


@cython.final
cdef class Rounds:
    """Feeds `executor` from its connections' sockets."""

    def __cinit__(self, Executor executor):
        self.executor = executor
        self.connections = executor.connections
        self.replies = executor.replies
        self.round = executor.round
        self.evictions = executor.evictions
        self.round_ns = ROUND_NS_MAX
        self.received = <uint8_t*>malloc(RECEIVE_BYTES)
        if self.received == NULL:
            raise MemoryError("out of memory")

    def __dealloc__(self):
        free(self.received)

    cdef bint run(self, int* left) noexcept nogil:
        cdef bint more = self._run(left)
        if self.replies.wants_sync and self.replies.syncer is not None:
            self.replies.wants_sync = False
            self.replies.syncer.request()
        return more

    cdef bint _run(self, int* left) noexcept nogil:
        """An fsync, or a message to another node, costs as much as dozens of requests. So these wait a moment for the
        clients that were just answered, which are likely to ask again, but for no others."""
        cdef int64_t start = monotonic_ns()
        cdef bint served = False
        while left[0] > 0:
            left[0] -= 1
            if self._round() == 0:
                if self.connections.draining:
                    self.connections.drop_idle()
                    return False
                if not served or self.connections.served.size:
                    return False
                if self._has_pending() and not self.connections.returning:
                    return False
                if self.connections.slots_waiting >= AMPLE_COMMANDS and self._share_ns() == SHARE_READS_NS:
                    return False
                if not self._pause():
                    self.connections.returning = 0
                    if not self._has_pending():
                        _sort_new_keys(self.executor.store.keyspace)
                    return False
                served = False
                continue
            served = True
            if self.round.write_ns and self.round.over:
                left[0] = 0
            if self.connections.handed.size or self.connections.now_ns - start > TICK_NS_MAX:
                return True
            self.round_ns = self._share_ns()
            if self.round_ns < ROUND_NS_MAX and monotonic_ns() - start > self.round_ns:
                left[0] = 0
            if self.executor.events.lags():
                return True
        return True

    cdef bint _pause(self) noexcept nogil:
        """Wait a moment for a request. Returns whether one has come.

        A pause that ends without one costs a timer and a wake-up, as much as dozens of requests. So unless there is a
        batch to fill, each such pause in a row doubles the number of those that are skipped.
        """
        if self._has_pending():
            return poller_pause(self.connections.poller, PAUSE_NS)
        if self.pauses_to_skip:
            self.pauses_to_skip -= 1
            return False
        cdef bint came = poller_pause(self.connections.poller, PAUSE_NS)
        self.pause_backoff = 0 if came else min(2 * self.pause_backoff + 1, <int>PAUSE_BACKOFF_MAX)
        self.pauses_to_skip = self.pause_backoff // 2
        return came

    cdef int64_t _share_ns(self) noexcept nogil:
        if self.executor.quorums.members == 1 or not self._has_pending():
            return ROUND_NS_MAX
        return SHARE_WRITES_NS if self.wrote or self.executor.forwarder.queue.gathered_writes else SHARE_READS_NS

    cdef bint _has_pending(self) noexcept nogil:
        return self.replies.wants_sync or self.connections.held.size or (
            self.executor.quorums.members > 1
            and (self.wrote or self.connections.asking.size or self.connections.slots_waiting)
        )

    cdef int _round(self) noexcept nogil:
        """Receive, execute, commit, send. Returns how many sources had work."""
        cdef int count, more, gathered = 0
        cdef size_t r, resumed
        cdef Connection* c
        if self.executor.disk_waits.due_ns:
            self.executor.disk_waits.resume()
        self.evictions.evictor.resume()
        count = poller_take(self.connections.poller, self.events, POLL_EVENTS_MAX)
        count = max(count, 0)
        resumed = self.connections.ready.size
        if count == 0 and resumed == 0 and not self.evictions.evictor.due:
            return 0
        self.count += 1
        self.connections.now_ns = monotonic_ns()
        self.executor.begin_round(
            self.connections.now_ns + self.round_ns + min(self.commit_ns, COMMIT_NS_MAX)
        )
        # Those that become ready again in this round are for a later one, behind those that it has no time for.
        for r in range(resumed):
            if self.round.is_over():
                resumed = r
                break
            c = self.connections.take_ready(r)
            if is_open(c) and (not must_wait(c) or may_chain(c)):
                self.executor.run_waiting(c)
        if resumed:
            for r in range(resumed, self.connections.ready.size):
                self.connections.ready.items[r - resumed] = self.connections.ready.items[r]
            self.connections.ready.size -= resumed
        self._serve(count)
        # A commit costs far more than a look at the poller: let those join it that have become ready meanwhile.
        while gathered < GATHERS_MAX and self.round.wrote() and not self.round.over:
            more = poller_take(self.connections.poller, self.events, POLL_EVENTS_MAX)
            if more <= 0:
                break
            self._serve(more)
            count += more
            gathered += 1
        if self.evictions.evictor.due:
            self.evictions.enforce_limits()
            count += 1
        self._finish_round()
        return count + <int>resumed

    cdef void _serve(self, int count) noexcept nogil:
        """Handle the first `count` events that the poller reported."""
        cdef int i
        cdef Source* source
        cdef Connection* c
        cdef char drained[64]
        for i in range(count):
            source = <Source*>self.events[i].owner
            if source.kind == SourceKind.SOURCE_CLIENT or source.kind == SourceKind.SOURCE_TLS_CLIENT:
                c = <Connection*>source
                if self.events[i].broken and c.session.each_ns:
                    self.connections.drop(c)  # its client has given up what is left to read, and sent it elsewhere
                if self.events[i].writable:
                    self.connections.touch(c)
                if self.events[i].readable:
                    self._receive(c)
            elif source.kind == SourceKind.SOURCE_LISTENER:
                self.connections.accept(source)
            elif source.kind == SourceKind.SOURCE_SYNCER:
                self.replies.take_sync()
                self.synced = True
            else:
                while read(source.descriptor, drained, sizeof(drained)) == <ssize_t>sizeof(drained):
                    pass

    cdef int _commit(self) noexcept nogil:
        """End the round and commit what it wrote, or have the syncer do so. A Status."""
        cdef bint wrote = self.round.wrote()
        cdef int64_t began
        cdef int status
        if wrote and self.replies.syncer is not None:
            # So that replication can read it during the fsync. The commit reports a failure.
            self.executor.store.log.wal.flush()
        self.executor.end_round()
        self.commit_ns = 0
        self.wrote |= wrote
        self.commits += wrote
        if self.replies.syncer is not None:
            self.replies.wants_sync |= wrote
            return Status.OK
        if not wrote:
            return Status.OK
        began = monotonic_ns()
        status = self.executor.store.committer.commit()
        self.commit_ns = monotonic_ns() - began
        if status < 0:
            self.replies.commit_failed()
            return Status.ERR_FAILED
        return Status.OK

    cdef void _finish_round(self) noexcept nogil:
        """Commit what the round wrote, then send the replies that need not wait."""
        cdef size_t i, replies, _n
        cdef int status = self._commit()
        cdef int64_t now = monotonic_ns()
        cdef Connection* c
        for i in range(self.connections.touched.size):
            c = self.connections.take_touched(i)
            if is_dead(c):
                continue
            replies = round_replies(c) if status < 0 else 0
            if replies:
                # Reads of this round may have seen what is not durable: none of its replies goes out.
                output_retract(c, c.counts.mark)
                self.connections.reply_writer.out = &c.output
                self.connections.reply_writer.failed = 0
                self.connections.reply_writer.limit = c.output.size + REPLY_BYTES_MAX
                self.executor.stats.failed += replies
                for _n in range(replies):
                    reply_stopped(&self.connections.reply_writer, self.executor.store, True)
                self.replies.let_go(c)
                if self.connections.reply_writer.failed:
                    self.connections.drop(c)
                    continue
            self.replies.hold(c)
            if not c.held.active:
                record_latency(c, &self.connections.latencies, now)
            self.connections.flush(c)
        self.connections.touched.size = 0
        if self.synced:
            self.synced = False
            self.wrote = True
            self.replies.release()

    cdef void _receive_paused(self, Connection* c) noexcept nogil:
        """Keep the commands of a client that is not reading its replies: it may read only after it has sent them all.

        One client gets a quarter of the memory for buffers, and none grows once half of that memory is in use.
        """
        cdef size_t waiting = input_waiting(c).size, limit = self.connections.budget.limit // 4
        cdef int64_t count = -1, now_ns = self.connections.now_ns
        cdef int64_t stalled_ns = now_ns - <int64_t>FULL_SECONDS_MAX * 1000000000
        cdef char error[256]
        if waiting < limit and 0 < c.socket.full_ns <= stalled_ns:
            # It is not to fail for the memory of clients that have stopped.
            evict_stalled(self.connections, c, stalled_ns, limit)
        if waiting < limit and (waiting < BLOCKED_INPUT_BYTES_MAX or self.connections.budget.used < 2 * limit or (
            c.input.size + RECEIVE_BYTES <= c.input.capacity
        )):
            count = _read(c, self.received)
            note_activity(c, now_ns if count > 0 else c.socket.active_ns)
        elif not 0 < c.socket.full_ns <= stalled_ns or (
            must_wait(c) and not self.executor.forwarder.exchange.pacing.refuse(c, PIPELINE_TOO_LONG)
        ):
            # Back pressure is enough for a client that reads while it sends.
            note_full_input(c, now_ns)
            self.connections.recheck_ns = self.connections.recheck_ns or now_ns + FULL_RECHECK_NS
        else:
            snprintf(
                error, sizeof(error), b"ERR the pipeline is too long: %zu bytes of commands wait for the client to "
                b"read its replies (at most %zu, less while the node's buffers are half full); this command and the "
                b"following ones were not run", waiting, limit,
            )
            self.executor.break_off(c, error)
            return
        if count < 0:
            # Also at the end of the stream, which shows again after the waiting commands have run.
            self.connections.watch(c, c.socket.interest & ~Interest.WATCH_READ)
        elif put_bytes(&c.input, self.received, count) < 0:
            self.connections.drop(c)
        else:
            self.bytes_received += <uint64_t>count
            self.connections.account(c)

    cdef void _receive_blocked(self, Connection* c) noexcept nogil:
        """Keep what a blocked client sends: the end of its stream shows only behind that."""
        cdef int64_t count
        if c.input.size > BLOCKED_INPUT_BYTES_MAX or not self.connections.has_room(c):
            if peer_closed(c):
                self.connections.drop(c)
            else:
                self.connections.watch(c, c.socket.interest & ~Interest.WATCH_READ)
            return
        count = _read(c, self.received)
        if count < 0 or put_bytes(&c.input, self.received, count) < 0:
            self.connections.drop(c)
            return
        self.bytes_received += <uint64_t>count
        self.connections.account(c)

    cdef void _receive(self, Connection* c) noexcept nogil:
        cdef int64_t count
        cdef uint8_t* place = self.received
        if is_dead(c) or c.lists.ready:
            return
        # A TLS client ends with a record, which has to be read. Other input must not hide that it has left either.
        if is_blocked(c) or (
            is_deferred(c) and uses_tls(c) and not (c.pending.brief or c.session.anonymous_ns or may_chain(c))
        ):
            self._receive_blocked(c)
            return
        if is_deferred(c) and not c.pending.brief and peer_closed(c):
            self.connections.drop(c)
            return
        # One that has only ended its own half still gets its replies, within the time that they may wait.
        if must_wait(c) and socket_broken(c.socket.source.descriptor):
            self.connections.drop(c)
            return
        if c.socket.paused and is_open(c):
            self._receive_paused(c)
            return
        # A client that is still sending would never get to read the last replies.
        if c.socket.state == ConnectionState.CONNECTION_CLOSING and _read(c, place) >= 0:
            return
        if (must_wait(c) and not may_chain(c)) or c.socket.state == ConnectionState.CONNECTION_CLOSING:
            # With output waiting, a peer that is gone shows when it is written to.
            self.connections.watch(c, c.socket.interest & ~Interest.WATCH_READ)
            return
        if is_open(c) and c.input.size:
            # An incomplete command goes on where its beginning lies.
            if not self.connections.has_room(c):
                self.executor.break_off(c, b"ERR the node's memory for requests is used up; try again later")
                return
            if buffer_reserve(&c.input, RECEIVE_BYTES) < 0:
                self.executor.break_off(c, b"OOM out of memory for the request")
                return
            place = c.input.data + c.input.size
        self.executor.shedding.watch(c)
        count = _read(c, place)
        if count == 0:
            if uses_tls(c):
                self.connections.touch(c)   # the handshake may have something to send
            return
        if c.socket.state == ConnectionState.CONNECTION_LINGERING:
            if count < 0 or not discard_input(c, count):
                self.connections.drop(c)
            return
        if count < 0:
            if output_waiting(c) == 0:
                self.connections.drop(c)
            else:
                close_after_output(c)
                self.connections.touch(c)
            return
        self.bytes_received += <uint64_t>count
        self.connections.returning -= self.connections.returning > 0
        note_activity(c, self.connections.now_ns)
        if place != self.received:
            c.input.size += <size_t>count
            self.executor.run_waiting(c)
        else:
            self.executor.run(c, place, <size_t>count)
