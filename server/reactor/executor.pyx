"""The path of one command; see executor.pxd."""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.string cimport memset, strlen

from everwrite.server.reactor.connection cimport (
    FLAG_ASK, KEPT_BUFFER_BYTES, OUTPUT_SOFT_BYTES_MAX, Connection, ConnectionState, connection_stamp, input_drop,
    monotonic_ns, must_wait, output_waiting, unix_ms, unix_ns,
)
from everwrite.server.reactor.connections cimport REPLY_BYTES_MIN
from everwrite.server.reactor.forwarding cimport DETOUR_NONE, DETOUR_SPLIT, Forwarder
from everwrite.server.reactor.held_replies cimport HeldReplies
from everwrite.server.reactor.leaders cimport ROLE_LEADER
from everwrite.server.reactor.levels cimport is_data_command
from everwrite.server.reactor.lookahead cimport Lookahead, look_ahead
from everwrite.server.reactor.python_commands cimport PythonCommands
from everwrite.server.reactor.quorum_reads cimport ASK_MIXED, ASK_UNDER_WAY
from everwrite.server.reactor.quorums cimport LEVEL_ALL
from everwrite.server.reactor.shedding cimport Shedding
from everwrite.server.redis.commands cimport Command, Family, check_call, find_command, reply_unknown, run_command
from everwrite.server.redis.cursors cimport cursors_free, cursors_init
from everwrite.server.redis.replies cimport is_word, reply_status
from everwrite.server.redis.resp cimport REQUEST_BYTES_MAX, Parsed, Reply, parser_next, reply_error, reply_raw
from everwrite.util.coding cimport Slice, buffer_free, buffer_init, put_bytes, slice_of
from everwrite.util.status cimport Status

cdef enum:
    COMMANDS_PER_TURN_MAX = 1024        # of one connection, before the others get theirs
    # The clock is looked at after so many commands, and after each that may take long.
    COMMANDS_PER_LOOK = 16
    HANDED_BYTES_MAX = 1 << 20          # arguments of one command that goes up to Python


@cython.final
cdef class Executor:
    """Runs the commands of a frontend's connections, a round at a time, under one lock of the store."""

    def __cinit__(self, HeldReplies replies, Forwarder forwarder, PythonCommands python, Shedding shedding):
        self.store = replies.store
        self.connections = replies.connections
        self.levels = replies.levels
        self.quorums = replies.quorums
        self.leaders = replies.leaders
        self.reads = forwarder.reads
        self.replies = replies
        self.forwarder = forwarder
        self.python = python
        self.shedding = shedding
        buffer_init(&self.scratch)
        self.call.cursors = &self.cursors
        self.call.scratch = &self.scratch
        if cursors_init(&self.cursors, unix_ms()) < 0:
            raise MemoryError("out of memory")

    def __dealloc__(self):
        buffer_free(&self.scratch)
        cursors_free(&self.cursors)

    # -- rounds

    cdef void begin_round(self, int64_t ends_ns) noexcept nogil:
        self.ends_ns = ends_ns
        self.over = False
        self.call.partition_bits = self.quorums.ring_bits
        self.call.serving = self.quorums.serving
        memset(self.round_calls, 0, sizeof(self.round_calls))

    cdef bint is_over(self) noexcept nogil:
        if not self.over:
            self.over = monotonic_ns() > self.ends_ns
        return self.over

    cdef bint wrote(self) noexcept nogil:
        return self.locked and self.store.keyspace.last_timestamp() != self.round_timestamp

    cdef void end_round(self) noexcept nogil:
        if self.locked:
            self.store.unlock()
            self.locked = False
        if self.scratch.capacity > KEPT_BUFFER_BYTES:
            buffer_free(&self.scratch)

    cdef void _lock(self) noexcept nogil:
        if not self.locked:
            self.store.lock()
            self.locked = True
            self.round_timestamp = self.store.keyspace.last_timestamp()

    # -- commands

    cdef void run(self, Connection* c, const uint8_t* data, size_t size) noexcept nogil:
        cdef size_t at = 0, consumed = 0
        cdef int turns = 0, look_at = 0, parsed, level
        cdef const Command* command
        cdef bint buffered = data == c.input.data, stopped = False
        cdef Lookahead ahead
        ahead.executed = ahead.seen = ahead.at = 0
        self.connections.touch(c)
        if self.leaders.leased:
            self.leaders.check()
        if c.stamped:
            c.age_ns = unix_ns() - c.arrived_ns if c.arrived_ns else 0
        while c.state == ConnectionState.CONNECTION_OPEN and not must_wait(c) and at < size:
            if output_waiting(c) > OUTPUT_SOFT_BYTES_MAX:
                c.paused = True
                break
            if turns == COMMANDS_PER_TURN_MAX or ((turns >= look_at or self.took_long) and self.is_over()):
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
                command = find_command(c.parser.args[0])
                level = self.levels.shared_level(c, command, &c.parser) if self.quorums.members > 1 else 0
                if (c.session or self.levels.wants_regions(c)) and is_data_command(command, &c.parser):
                    self._split(c)
                elif self.quorums.alone or self._may_run(c, command, level, data + at - consumed, size - at + consumed):
                    self._execute(c, command, level, slice_of(data + at - consumed, consumed))
                elif c.asking:
                    # Once the replicas have answered it begins anew, and then it runs.
                    at -= consumed
                else:
                    at += c.ahead
                    c.ahead = 0
                continue
            if parsed == Parsed.PARSE_ERROR:
                self.break_off(c, NULL)
            elif parsed == Parsed.PARSE_MEMORY:
                self.break_off(c, b"OOM out of memory for the request")
            break
        if c.state == ConnectionState.CONNECTION_OPEN:
            if buffered:
                input_drop(c, at)
            elif at < size and put_bytes(&c.input, data + at, size - at) < 0:
                self.break_off(c, b"OOM out of memory for the request")
            if stopped:
                self.connections.make_ready(c)
        if c.state != ConnectionState.CONNECTION_DEAD:
            self.connections.account(c)

    cdef bint _overdue(self, Connection* c) noexcept nogil:
        """Refuse the command that the connection's parser holds if it has waited too long to be worth running."""
        cdef const char* why = self.shedding.refusal(c)
        if why == NULL:
            return False
        self.connections.begin_reply(c)
        reply_error(&self.connections.reply_writer, why)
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
        if self.connections.reply_writer.failed:
            self.connections.drop(c)

    cdef bint _may_run(
        self, Connection* c, const Command* command, int level, const uint8_t* data, size_t size
    ) noexcept nogil:
        """Whether the command at the start of `data` may run now; else it was forwarded, refused, or has to wait."""
        cdef int asked, detour = DETOUR_NONE
        cdef bint leased = self.leaders.governs(level, c.flags), catching_up = False
        if leased and c.refusal == 0:
            self._lock()
            if self.quorums.sharded or self.leaders.least_role < ROLE_LEADER or self.quorums.short_of[level] or (
                not self.leaders.may_run()
            ):
                detour = self.forwarder.detour(c, command, data, size)
                catching_up = self.forwarder.routes.catching_up
        elif self.quorums.sharded and c.credit == 0:
            detour = self.forwarder.detour(c, command, data, size)
        if detour != DETOUR_NONE:
            if detour == DETOUR_SPLIT:
                self._split(c)
            return False
        if level == 0:
            return True
        if c.credit and c.refusal == 0:
            c.credit -= 1
            return True
        if leased and c.credit == 0 and level < LEVEL_ALL and not (catching_up or c.flags & FLAG_ASK):
            c.anew = False
            return True
        self.connections.begin_reply(c)
        if c.credit:
            c.credit -= 1
            self.reads.refuse(c, c.refusal)
            if c.credit == 0:
                c.refusal = 0
                c.deadline_ns = 0
        else:
            self._lock()
            asked = self.reads.ask(c, level, data, size)
            if asked == ASK_MIXED:
                self.forwarder.gather(c, data, size)
                return False
            if asked == ASK_UNDER_WAY:
                # Without a key that it could be asked for, it is going to be refused.
                c.credit -= not c.asking
                return not c.asking
        self._refused(c)
        return False

    cdef void _execute(self, Connection* c, const Command* command, int level, Slice text) noexcept nogil:
        """Run the command that the connection's parser holds, or hand it up."""
        cdef Reply* reply = self.connections.begin_reply(c)
        self.counters.commands_processed += 1
        c.commands += 1
        c.replies += 1
        self.call.args = c.parser.args
        self.call.count = c.parser.count
        self.call.reply = reply
        if command == NULL:
            if is_word(c.parser.args[0], b"POST") or is_word(c.parser.args[0], b"HOST:"):
                c.replies -= 1
                self.break_off(c, b"ERR this is not an HTTP port")
            else:
                reply_unknown(&self.call)
        else:
            c.last_command = command.index
            self.counters.calls[command.index] += 1
            if command.family == Family.FAMILY_CONTROL:
                if check_call(command, &self.call):
                    c.replies -= 1
                    self.python.hand_up(c, HANDED_BYTES_MAX, False)
                return
            self.round_calls[command.family] += 1
            if command.family == Family.FAMILY_CONNECTION:
                run_command(self.store, command, &self.call)
                self._take_limit(c)
            elif self.replies.store_failed:
                self.counters.commands_failed += 1
                reply_status(reply, Status.ERR_FAILED)
            else:
                self._run_on_store(c, command, level, text)
        if reply.failed:
            # Not even an error reply could be written: the connection would be out of step.
            self.connections.drop(c)

    cdef void _run_on_store(self, Connection* c, const Command* command, int level, Slice text) noexcept nogil:
        cdef size_t start = c.output.size
        cdef uint64_t before
        cdef int64_t manual_ms
        cdef bint changed
        self._lock()
        before = self.store.keyspace.last_timestamp()
        if self.leaders.governs(level, c.flags):
            # A pause of the process must not carry the command past the end of the lease.
            manual_ms = self.store.clock.manual_ms
            self.store.clock.manual_ms = self.leaders.wall_ms
            run_command(self.store, command, &self.call)
            self.store.clock.manual_ms = manual_ms
        else:
            run_command(self.store, command, &self.call)
        self.took_long = command.long_
        if self.call.unresolved and self.resolves and command.family == Family.FAMILY_READ:
            c.output.size = start
            c.replies -= 1
            self.python.hand_up(c, HANDED_BYTES_MAX, True)
            return
        changed = self.store.keyspace.last_timestamp() != before
        if command.family == Family.FAMILY_WRITE and (changed or level):
            c.last_write_timestamp = self.store.keyspace.last_timestamp()
        if level or self.store.keyspace.last_timestamp() > self.replies.synced:
            self.replies.note(c, command, text, start, level, changed)
        c.limit_ns = 0

    cdef void _take_limit(self, Connection* c) noexcept nogil:
        """Go by how long a command says that its client waits."""
        if self.call.limits_all:
            c.each_ns = self.call.limit_ns
            connection_stamp(c)
        elif self.call.limit_ns:
            c.limit_ns = self.call.limit_ns
        self.call.limit_ns = self.call.limits_all = 0

    cdef void _split(self, Connection* c) noexcept nogil:
        """Let Python see to a command: no single node answers for all that it is about, or a session has asked."""
        self.connections.begin_reply(c)
        self.counters.commands_processed += 1
        c.commands += 1
        self.python.hand_up(c, REQUEST_BYTES_MAX, False)

    cdef void break_off(self, Connection* c, const char* error) noexcept nogil:
        self.connections.touch(c)
        self.counters.protocol_errors += 1
        c.replies += 1
        self.connections.reply_writer.out = &c.output
        self.connections.reply_writer.failed = 0
        self.connections.reply_writer.limit = c.output.size + REPLY_BYTES_MIN
        if error != NULL:
            reply_error(&self.connections.reply_writer, error)
        else:
            reply_raw(&self.connections.reply_writer, b"-ERR ", 5)
            self.connections.reply_writer.failed |= put_bytes(&c.output, c.parser.error, strlen(c.parser.error))
            reply_raw(&self.connections.reply_writer, b"\r\n", 2)
        buffer_free(&c.input)
        c.state = ConnectionState.CONNECTION_CLOSING
        if self.connections.reply_writer.failed:
            self.connections.reply_writer.failed = 0
            self.connections.drop(c)
