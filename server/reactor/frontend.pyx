"""The tick: all client sockets of a node, served natively.

One call of `Frontend.tick` runs a few rounds. A round takes the sockets that are ready, receives, parses and executes
under one lock of the store, commits once, and only then sends the replies. Commands that need Python end the round;
they are handed up in order, and a connection whose command is up there waits with its later ones.

Thread safety: none; everything is called from the thread of the trio loop. Others may use the store meanwhile.
"""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.stdlib cimport free, malloc
from libc.string cimport memset, strlen
from posix.unistd cimport read

from cpython.bytes cimport PyBytes_FromStringAndSize

from everwrite.replica.store cimport Store
from everwrite.server.reactor.connection cimport (
    KEPT_BUFFER_BYTES, LINGER_BYTES_MAX, OUTPUT_SOFT_BYTES_MAX, RECEIVE_BYTES, ConnectionState, Source, SourceKind,
    connection_receive, input_drop, list_push, monotonic_ns, must_wait, output_waiting,
    socket_broken, socket_ended, unix_ms, unix_ns,
)
from everwrite.server.reactor.forwarding cimport DETOUR_NONE, DETOUR_SPLIT
from everwrite.server.reactor.latency cimport latency_note
from everwrite.server.reactor.levels cimport ASK_MIXED, ASK_UNDER_WAY, REPLY_BYTES_MIN
from everwrite.server.reactor.lookahead cimport Lookahead, look_ahead
from everwrite.server.reactor.shedding cimport Shedding
from everwrite.server.reactor.statistics cimport TalliedConnections
from everwrite.server.redis.commands cimport arity_fits, check_call, find_command, reply_unknown, run_command
from everwrite.server.redis.cursors cimport cursors_free, cursors_init
from everwrite.server.redis.replies cimport is_word, reply_status
from everwrite.server.redis.resp cimport (
    REPLY_BYTES_MAX, REQUEST_BYTES_MAX, Parsed, Reply, parser_next, reply_error, reply_raw,
)
from everwrite.server.util.poller cimport Interest, poller_pause, poller_take
from everwrite.util.coding cimport (
    Reader, Slice, buffer_free, buffer_init, buffer_reserve, buffer_slice, get_slice, get_varint, put_bytes, put_slice,
    put_u8, put_varint, reader_of,
)
from everwrite.util.status cimport Status

import logging

from everwrite.server.redis.resp import Error, encode

cdef enum:
    ROUNDS_MAX = 32
    TICK_NS_MAX = 2000000
    # A client that was just answered asks again at once, or not at all. Waiting here for this long costs less
    # than the outer loop's turn, which takes about as much of the processor as five requests.
    PAUSE_NS = 50000
    COMMANDS_PER_TURN_MAX = 1024        # of one connection, before the others get theirs
    GATHERS_MAX = 4
    # What a round runs commands for, and as long again as a commit has just taken, but not more than so long; then its
    # replies go out. The clock is looked at after so many commands, and after each that may take long.
    ROUND_NS_MAX = 2000000
    COMMIT_NS_MAX = 50000000
    COMMANDS_PER_LOOK = 16
    HANDED_BYTES_MAX = 1 << 20          # arguments of one command that goes up to Python

TICK_WROTE = 1
TICK_MORE = 2


@cython.final
cdef class Frontend(TalliedConnections):
    """Serves Redis clients from a store.

    `handler(client, args)` answers the commands that need Python: it gets the command's
    arguments (a list of bytes, the name first) and returns the encoded reply, or `None`
    when `reply` will be called later. It must not block. An exception of it is logged and
    answered with an error.

    `clients_max` bounds the connections; `buffer_bytes_max` the memory of all their buffers together.
    """

    def __cinit__(self, Store store not None, handler, **limits):
        self.store = store
        self.handler = handler
        self.shedding = Shedding()
        self.log = logging.getLogger("everwrite.frontend")
        buffer_init(&self.handed_args)
        buffer_init(&self.scratch)
        self.received = <uint8_t*>malloc(RECEIVE_BYTES)
        if self.received == NULL or cursors_init(&self.cursors, unix_ms()) < 0:
            raise MemoryError("out of memory")

    def __dealloc__(self):
        buffer_free(&self.handed_args)
        buffer_free(&self.scratch)
        cursors_free(&self.cursors)
        free(self.received)

    # -- what the shell calls

    def tick(self):
        """Serve what is ready. Returns a bit mask: TICK_WROTE, TICK_MORE (call again without waiting)."""
        cdef int left = ROUNDS_MAX
        cdef int64_t began
        cdef bint more = True
        if self.closed:
            return 0
        if self.ticking:
            raise RuntimeError("tick called from within a tick")
        self.ticking = True
        self.wrote = False
        self.counters.ticks += 1
        self.call.partition_bits = self.quorums.ring_bits
        self.call.serving = self.quorums.serving
        try:
            began = monotonic_ns()
            while more and left > 0 and monotonic_ns() - began <= TICK_NS_MAX:
                with nogil:
                    more = self._rounds(&left)
                if self.handed.size:
                    self._answer_handed()
                    more = True
                self.send_questions()
        finally:
            self.ticking = False
            self.reap()
        return (TICK_WROTE if self.wrote else 0) | (TICK_MORE if more or self.ready.size else 0)

    # -- rounds

    cdef bint _rounds(self, int* left) noexcept nogil:
        """Run rounds until nothing is ready (False), or the limits are reached or Python is needed (True)."""
        cdef int64_t start = monotonic_ns()
        cdef bint served = False
        while left[0] > 0:
            left[0] -= 1
            if self._round() == 0:
                if self.draining:
                    self.drop_idle()
                    return False
                # Other replicas are waited for longer than clients: what is for them goes out first.
                if not served or self.members > 1 or not poller_pause(self.poller, PAUSE_NS):
                    return False
                served = False
                continue
            served = True
            if self.handed.size or self.now_ns - start > TICK_NS_MAX:
                return True
        return True

    cdef int _round(self) noexcept nogil:
        """Receive, execute, commit, send. Returns how many sources had work."""
        cdef int count, more, gathered = 0
        cdef size_t r, resumed
        cdef Connection* c
        count = poller_take(self.poller, self.events, POLL_EVENTS_MAX)
        count = max(count, 0)
        resumed = self.ready.size
        if count == 0 and resumed == 0:
            return 0
        self.counters.rounds += 1
        self.now_ns = monotonic_ns()
        self.round_over = False
        memset(self.round_calls, 0, sizeof(self.round_calls))
        # Those that become ready again in this round are for a later one, behind those that it has no time for.
        for r in range(resumed):
            if self._is_over():
                resumed = r
                break
            c = self.ready.items[r]
            c.ready = False
            if c.state == ConnectionState.CONNECTION_OPEN and not must_wait(c):
                self._run(c, c.input.data, c.input.size)
        if resumed:
            for r in range(resumed, self.ready.size):
                self.ready.items[r - resumed] = self.ready.items[r]
            self.ready.size -= resumed
        self._serve(count)
        # A commit costs far more than a look at the poller: let those join it that have become ready meanwhile.
        while gathered < GATHERS_MAX and self.locked and self.store.keyspace.last_timestamp() != self.round_timestamp:
            if self.round_over:
                break
            more = poller_take(self.poller, self.events, POLL_EVENTS_MAX)
            if more <= 0:
                break
            self._serve(more)
            count += more
            gathered += 1
        self._finish_round()
        return count + <int>resumed

    cdef bint _is_over(self) noexcept nogil:
        """Whether the round has run commands for as long as it may."""
        if not self.round_over:
            self.round_over = monotonic_ns() - self.now_ns > ROUND_NS_MAX + min(self.commit_ns, COMMIT_NS_MAX)
        return self.round_over

    cdef void _serve(self, int count) noexcept nogil:
        """Handle the first `count` events that the poller reported."""
        cdef int i
        cdef Source* source
        cdef Connection* c
        cdef char drained[64]
        for i in range(count):
            source = <Source*>self.events[i].owner
            if source.kind == SourceKind.SOURCE_CLIENT:
                c = <Connection*>source
                if self.events[i].broken and c.each_ns:
                    self.drop(c)  # its client has given up what is left to read, and sent it elsewhere
                if self.events[i].writable:
                    self.touch(c)
                if self.events[i].readable:
                    self._receive(c)
            elif source.kind == SourceKind.SOURCE_LISTENER:
                self.accept(source)
            else:
                while read(source.descriptor, drained, sizeof(drained)) == <ssize_t>sizeof(drained):
                    pass

    cdef void _finish_round(self) noexcept nogil:
        """Commit what the round wrote, then send its replies."""
        cdef size_t i
        cdef uint64_t _n
        cdef int family, status = Status.OK
        cdef int64_t elapsed
        cdef Connection* c
        cdef bint wrote
        if self.locked:
            wrote = self.store.keyspace.last_timestamp() != self.round_timestamp
            self.commit_ns = 0
            self.store.unlock()
            self.locked = False
            if wrote:
                self.wrote = True
                self.counters.commits += 1
                elapsed = monotonic_ns()
                status = self.store.committer.commit()
                self.commit_ns = monotonic_ns() - elapsed
                if status < 0:
                    # Without space the log gets it later: this round is answered as failed, but not those to come.
                    self.store_failed = self.store.errors.failed != 0 or self.store.errors.refused == Status.ERR_FAILED
                    status = Status.ERR_FAILED
        for i in range(self.touched.size):
            c = self.touched.items[i]
            c.touched = False
            if c.state == ConnectionState.CONNECTION_DEAD:
                continue
            if status < 0 and c.replies:
                # Reads of this round may have seen what is not durable: none of its replies goes out.
                c.output.size = c.mark
                self.reply_writer.out = &c.output
                self.reply_writer.failed = 0
                self.reply_writer.limit = c.output.size + REPLY_BYTES_MAX
                self.counters.commands_failed += c.replies
                for _n in range(c.replies):
                    reply_status(&self.reply_writer, status)
                self.let_go(c)
                if self.reply_writer.failed:
                    self.drop(c)
                    continue
            self.hold(c)
            self.flush(c)
        self.touched.size = 0
        elapsed = monotonic_ns() - self.now_ns
        for family in range(<int>Family.FAMILY_CONTROL):
            if self.round_calls[family]:
                latency_note(&self.latencies, family, self.round_calls[family], elapsed)

    # -- bytes in, commands, bytes out

    cdef void _receive(self, Connection* c) noexcept nogil:
        cdef int64_t count
        cdef uint8_t* place = self.received
        if c.state == ConnectionState.CONNECTION_DEAD or c.ready:
            return
        if c.deferred and socket_ended(c.source.descriptor):
            self.drop(c)
            return
        # One that has only ended its own half still gets its replies, within the time that they may wait.
        if must_wait(c) and socket_broken(c.source.descriptor):
            self.drop(c)
            return
        if must_wait(c) or c.paused or c.state == ConnectionState.CONNECTION_CLOSING:
            # With output waiting, a peer that is gone shows when it is written to.
            self.watch(c, c.interest & ~Interest.WATCH_READ)
            return
        if c.state == ConnectionState.CONNECTION_OPEN and c.input.size:
            # An incomplete command goes on where its beginning lies.
            if self.buffer_bytes > self.buffer_bytes_max:
                self._break_off(c, b"ERR the node's memory for requests is used up; try again later")
                return
            if buffer_reserve(&c.input, RECEIVE_BYTES) < 0:
                self._break_off(c, b"OOM out of memory for the request")
                return
            place = c.input.data + c.input.size
        self.shedding.watch(c)
        count = connection_receive(c, place, RECEIVE_BYTES)
        if count == 0:
            return
        if c.state == ConnectionState.CONNECTION_LINGERING:
            c.discarded += <size_t>count if count > 0 else 0
            if count < 0 or c.discarded > LINGER_BYTES_MAX:
                self.drop(c)
            return
        if count < 0:
            if output_waiting(c) == 0:
                self.drop(c)
            else:
                c.state = ConnectionState.CONNECTION_CLOSING
                self.touch(c)
            return
        self.counters.bytes_received += <uint64_t>count
        c.active_ns = self.now_ns
        if place != self.received:
            c.input.size += <size_t>count
            self._run(c, c.input.data, c.input.size)
        else:
            self._run(c, place, <size_t>count)

    cdef void _run(self, Connection* c, const uint8_t* data, size_t size) noexcept nogil:
        """Execute the commands at the start of `data`, and keep what is left of it."""
        cdef size_t at = 0, consumed = 0
        cdef int turns = 0, look_at = 0, parsed
        cdef bint buffered = data == c.input.data, stopped = False
        cdef Lookahead ahead
        ahead.executed = ahead.seen = ahead.at = 0
        self.touch(c)
        if c.stamped:
            c.age_ns = unix_ns() - c.arrived_ns if c.arrived_ns else 0
        while c.state == ConnectionState.CONNECTION_OPEN and not must_wait(c) and at < size:
            if output_waiting(c) > OUTPUT_SOFT_BYTES_MAX:
                c.paused = True
                break
            if turns == COMMANDS_PER_TURN_MAX or ((turns >= look_at or self.took_long) and self._is_over()):
                stopped = True
                break
            if turns >= look_at:
                look_at += COMMANDS_PER_LOOK
            self.took_long = False
            parsed = parser_next(&c.parser, data + at, size - at, &consumed)
            at += consumed
            if parsed == Parsed.PARSE_COMMAND:
                turns += 1
                if c.stamped and c.credit == 0 and self._overdue(c):
                    continue
                if at < size and self.locked:
                    look_ahead(&ahead, self.store, data, size, at)
                if (c.session or self.wants_regions(c)) and self._of_session(c):
                    self._split(c)
                elif self.alone or self._may_run(c, data + at - consumed, size - at + consumed):
                    self._execute(c)
                elif c.asking:
                    # Once the replicas have answered it begins anew, and then it runs.
                    at -= consumed
                else:
                    at += c.ahead
                    c.ahead = 0
                continue
            if parsed == Parsed.PARSE_ERROR:
                self._break_off(c, NULL)
            elif parsed == Parsed.PARSE_MEMORY:
                self._break_off(c, b"OOM out of memory for the request")
            break
        if c.state == ConnectionState.CONNECTION_OPEN:
            if buffered:
                input_drop(c, at)
            elif at < size and put_bytes(&c.input, data + at, size - at) < 0:
                self._break_off(c, b"OOM out of memory for the request")
            if stopped:
                self.make_ready(c)
        if c.state != ConnectionState.CONNECTION_DEAD:
            self.account(c)

    cdef bint _overdue(self, Connection* c) noexcept nogil:
        """Refuse the command that the connection's parser holds if it has waited too long to be worth running."""
        cdef const char* why = self.shedding.refusal(c)
        if why == NULL:
            return False
        self.begin_reply(c)
        reply_error(&self.reply_writer, why)
        self.counters.commands_overdue += 1
        self._refused(c)
        return True

    cdef void _refused(self, Connection* c) noexcept nogil:
        """Count a command that was answered without being run."""
        self.counters.commands_processed += 1
        self.counters.commands_failed += 1
        c.limit_ns = 0
        c.deadline_ns = 0 if c.anew else c.deadline_ns
        c.anew = False
        c.commands += 1
        c.replies += 1
        if self.reply_writer.failed:
            self.drop(c)

    cdef bint _of_session(self, Connection* c) noexcept nogil:
        """Whether the command that the connection's parser holds has to wait for what its session has seen."""
        cdef const Command* command = find_command(c.parser.args[0])
        return (
            command != NULL and command.first_key > 0 and command.run != NULL and arity_fits(command, c.parser.count)
        )

    cdef bint _may_run(self, Connection* c, const uint8_t* data, size_t size) noexcept nogil:
        """Whether the command at the start of `data` may run now; else it was refused, or other replicas are asked."""
        cdef int asked
        cdef int detour = self.detour(c, data, size) if self.quorums.sharded and c.credit == 0 else DETOUR_NONE
        if detour != DETOUR_NONE:
            if detour == DETOUR_SPLIT:
                self._split(c)
            return False
        c.shared_level = self.shared_level(c, find_command(c.parser.args[0]), &c.parser)
        if c.shared_level == 0:
            return True
        if c.credit and c.refusal == 0:
            c.credit -= 1
            return True
        self.begin_reply(c)
        if c.credit:
            c.credit -= 1
            self.refuse(c, c.refusal)
            if c.credit == 0:
                c.refusal = 0
                c.deadline_ns = 0
        else:
            self.lock()
            asked = self.ask(c, c.shared_level, data, size)
            if asked == ASK_MIXED:
                self.gather(c, data, size)
                return False
            if asked == ASK_UNDER_WAY:
                # Without a key that it could be asked for, it is going to be refused.
                c.credit -= not c.asking
                return not c.asking
        self._refused(c)
        return False

    cdef void _execute(self, Connection* c) noexcept nogil:
        """Run the command that the connection's parser holds, or hand it up."""
        cdef const Command* command
        cdef Reply* reply = self.begin_reply(c)
        cdef size_t start = c.output.size
        cdef uint64_t timestamp
        cdef int shared_level = 0 if self.alone else c.shared_level
        cdef bint changed
        self.counters.commands_processed += 1
        c.commands += 1
        c.replies += 1
        self.call.args = c.parser.args
        self.call.count = c.parser.count
        self.call.reply = reply
        self.call.cursors = &self.cursors
        self.call.scratch = &self.scratch
        command = find_command(c.parser.args[0])
        if command == NULL:
            if is_word(c.parser.args[0], b"POST") or is_word(c.parser.args[0], b"HOST:"):
                c.replies -= 1
                self._break_off(c, b"ERR this is not an HTTP port")
            else:
                reply_unknown(&self.call)
        else:
            c.last_command = command.index
            self.counters.calls[command.index] += 1
            if command.family == Family.FAMILY_CONTROL:
                if check_call(command, &self.call):
                    c.replies -= 1
                    self._hand_up(c, HANDED_BYTES_MAX, False)
                return
            self.round_calls[command.family] += 1
            if command.family == Family.FAMILY_CONNECTION:
                run_command(self.store, command, &self.call)
                self.take_limit(c, &self.call)
            elif self.store_failed:
                self.counters.commands_failed += 1
                reply_status(reply, Status.ERR_FAILED)
            else:
                self.lock()
                run_command(self.store, command, &self.call)
                self.took_long = command.long_
                if self.call.unresolved and self.resolves and command.family == Family.FAMILY_READ:
                    c.output.size = start
                    c.replies -= 1
                    self._hand_up(c, HANDED_BYTES_MAX, True)
                    return
                if command.family == Family.FAMILY_WRITE:
                    timestamp = self.store.keyspace.last_timestamp()
                    changed = timestamp != self.seen_timestamp
                    # "It is there already" promises as much as "it is there now"; an error promises nothing.
                    if changed or (shared_level and c.output.size > start and c.output.data[start] != b"-"):
                        self.seen_timestamp = c.last_write_timestamp = timestamp
                        if shared_level:
                            self.note_write(c, command, shared_level, start, timestamp)
                c.limit_ns = 0
        if reply.failed:
            # Not even an error reply could be written: the connection would be out of step.
            self.drop(c)

    cdef void _split(self, Connection* c) noexcept nogil:
        """Let Python see to a command: no single node answers for all that it is about, or a session has asked."""
        self.begin_reply(c)
        self.counters.commands_processed += 1
        c.commands += 1
        self._hand_up(c, REQUEST_BYTES_MAX, False)

    cdef void _hand_up(self, Connection* c, size_t bytes_max, bint unresolved) noexcept nogil:
        """Keep a copy of the command for Python, as its slices go with this turn. `unresolved`: begin with a NUL."""
        cdef size_t i, mark = self.handed_args.size
        cdef int failed = put_varint(&self.handed_args, c.parser.count + unresolved)
        if unresolved:
            failed |= put_varint(&self.handed_args, 1) | put_u8(&self.handed_args, 0)
        for i in range(c.parser.count):
            failed |= put_slice(&self.handed_args, c.parser.args[i])
            if failed or self.handed_args.size - mark > bytes_max:
                self.handed_args.size = mark
                c.replies += 1
                if failed:
                    reply_error(&self.reply_writer, b"OOM out of memory; the command was not run")
                else:
                    reply_error(&self.reply_writer, b"ERR the arguments are longer than this command takes")
                return
        c.deferred = c.handed = True
        list_push(&self.handed, c)

    cdef void _break_off(self, Connection* c, const char* error) noexcept nogil:
        """Answer with an error (the parser's when NULL) and close: what follows can't be understood."""
        self.touch(c)
        self.counters.protocol_errors += 1
        c.replies += 1
        self.reply_writer.out = &c.output
        self.reply_writer.failed = 0
        self.reply_writer.limit = c.output.size + REPLY_BYTES_MIN
        if error != NULL:
            reply_error(&self.reply_writer, error)
        else:
            reply_raw(&self.reply_writer, b"-ERR ", 5)
            self.reply_writer.failed |= put_bytes(&c.output, c.parser.error, strlen(c.parser.error))
            reply_raw(&self.reply_writer, b"\r\n", 2)
        buffer_free(&c.input)
        c.state = ConnectionState.CONNECTION_CLOSING
        if self.reply_writer.failed:
            self.reply_writer.failed = 0
            self.drop(c)

    # -- Python's part

    cdef int _answer_handed(self) except -1:
        """Let the handler answer the commands that were handed up, in order, and send the answers."""
        cdef Reader reader = reader_of(buffer_slice(&self.handed_args))
        cdef Connection* c
        cdef Slice arg
        cdef size_t i
        for i in range(self.handed.size):
            c = self.handed.items[i]
            args = []
            for _ in range(get_varint(&reader)):
                arg = get_slice(&reader)
                args.append(PyBytes_FromStringAndSize(<const char*>arg.data, arg.size))
            if c.state == ConnectionState.CONNECTION_DEAD:
                continue
            try:
                answer = self.handler(self.client_of(c), args)
            except Exception:
                self.log.exception("command %s failed", args[0])
                answer = encode(Error("ERR internal error: see the node's log"))
            c.handed = False
            if answer is None or c.state == ConnectionState.CONNECTION_DEAD:
                continue
            latency_note(&self.latencies, Family.FAMILY_CONTROL, 1, monotonic_ns() - self.now_ns)
            c.deferred = False
            self.append(c, answer)
            if c.state != ConnectionState.CONNECTION_DEAD:
                self.flush(c)
                self.make_ready(c)
        self.handed.size = 0
        self.handed_args.size = 0
        if self.handed_args.capacity > KEPT_BUFFER_BYTES:
            buffer_free(&self.handed_args)
        if self.scratch.capacity > KEPT_BUFFER_BYTES:
            buffer_free(&self.scratch)
        return 0
