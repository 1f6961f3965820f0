"""The path of one command; see executor.pxd."""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.string cimport strcmp, strlen

from everwrite.crdt.clock cimport vector_dict, vector_lower, vector_raise
from everwrite.server.commands.auth.policy cimport ALLOWED, AUDITED, Denial, authorize_nested
from everwrite.server.commands.resp.dispatch cimport (
    Call, Command, Family, arity_fits, check_call, command_of, find_command, reply_unknown, run_command,
)
from everwrite.server.commands.resp.memory_limits cimport MemoryLimits, oom_error
from everwrite.server.commands.resp.replies cimport forget_damage, is_word
from everwrite.server.commands.resp.resp cimport (
    REQUEST_BYTES_MAX, Parsed, Reply, parser_next, reply_array, reply_bulk, reply_error, reply_integer, reply_raw,
)
from everwrite.server.replication.protocol.reply_log cimport ReplyLog
from everwrite.server.requests.connections.access cimport anonymous_excess, judge_command, needs_judging
from everwrite.server.requests.connections.buffer_budget cimport REPLY_BYTES_MIN
from everwrite.server.requests.connections.client cimport (
    session_begin_skip, session_learn, session_note_write, session_retire, session_set_deadline,
)
from everwrite.server.requests.connections.connection cimport (
    AWAITS_ATTEMPT, AWAITS_NOTHING, BATCH_NOT_SERVED, BATCH_REPLIES_FULL, BATCH_REPLY_WITHHELD, BATCH_WOULD_DEFER,
    FLAG_ASK, FLAG_CALL, FLAG_RECORD_READS, KEPT_BUFFER_BYTES, OUTPUT_SOFT_BYTES_MAX, Connection, buffer_reset,
    has_sequel, input_clear, input_drop, input_waiting, is_bound, is_dead, is_open, is_parked, is_skipped,
    monotonic_ns, must_wait, output_retract, output_waiting,
)
from everwrite.server.requests.connections.context cimport adopt_context, carries_contexts, put_vector, strip_context
from everwrite.server.requests.connections.counts cimport count_call, note_command
from everwrite.server.requests.connections.databases cimport call_database, key_database
from everwrite.server.requests.connections.pending cimport (
    pending_await, pending_brief, pending_end, pending_limit, pending_readmit,
)
from everwrite.server.requests.connections.sockets cimport (
    close_after_output, connection_stamp, measure_input_age, socket_pause,
)
from everwrite.server.requests.connections.subscriptions cimport is_subscription, may_chain
from everwrite.server.requests.connections.virtual_connections cimport batch_is_full, reply_needs_pacing, return_batch
from everwrite.server.requests.eviction.evictor cimport Evictor
from everwrite.server.requests.reactor.admission cimport (
    ADMIT_DEFER_BRIEFLY, ADMIT_FORWARD, ADMIT_REFUSE, ADMIT_RETURN, ADMIT_ROUTE, ADMIT_RUN, Admission, is_health_check,
    may_write,
)
from everwrite.server.requests.reactor.command_stats cimport CommandStats
from everwrite.server.requests.reactor.disk_waits cimport (
    DiskWaits, end_disk_wait, is_paced, is_woken, may_restart, note_undone,
)
from everwrite.server.requests.reactor.events cimport Events
from everwrite.server.requests.reactor.evictions cimport Evictions
from everwrite.server.requests.reactor.forwarding cimport DETOUR_NONE, DETOUR_SPLIT, Forwarder
from everwrite.server.requests.reactor.lookahead cimport look_ahead
from everwrite.server.requests.reactor.python_commands cimport PythonCommands
from everwrite.server.requests.reactor.redirects cimport Redirects
from everwrite.server.requests.reactor.shedding cimport Shedding
from everwrite.server.requests.reactor.store_round cimport StoreRound
from everwrite.server.requests.routing.blocking cimport Blocking
from everwrite.server.requests.routing.held_replies cimport HeldReplies
from everwrite.server.requests.routing.key_spread cimport KeySpread
from everwrite.server.requests.routing.levels cimport is_data_command
from everwrite.server.requests.routing.quorum_reads cimport (
    ASK_MIXED, ASK_UNDER_WAY, QuorumReads, cancel_repeat, discard_credit, restore_credit, take_credit,
)
from everwrite.server.requests.routing.quorums cimport LEVEL_ALL, LEVEL_LOCAL_QUORUM
from everwrite.server.requests.routing.routes cimport Routes
from everwrite.server.requests.routing.script_scope cimport ScriptScope
from everwrite.server.requests.routing.sessions cimport session_begin
from everwrite.server.requests.routing.stopped_store cimport correct_disk_error, reply_stopped, stopped_by_damage
from everwrite.server.requests.routing.transactions cimport VERB_EFFECT, VERB_MULTI, fail_transaction
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_slice, put_bytes, slice_of

cdef enum:
    COMMANDS_PER_TURN_MAX = 1024        # of one connection, before the others get theirs
    # The clock is looked at after so many commands, and after each that may take long.
    COMMANDS_PER_LOOK = 16
    HANDED_BYTES_MAX = 1 << 20          # arguments of one command that goes up to Python
    WAITED_TIMEOUTS = 6                 # request timeouts, for which a command waits; see `ScriptScope.waits`
    CHAINED_BYTES_MAX = 1024            # of a subscription command; a longer one may have a name that is refused


cdef bint _chains(Admission admission, Connection* c, size_t size) noexcept nogil:
    """Whether the parsed command, of `size` bytes, is a subscription that cannot fail. An error must wait its turn."""
    cdef const Command* command = command_of(c.parser.args, c.parser.count)
    if command == NULL or not command.subscription or not arity_fits(command, c.parser.count):
        return False
    return size <= CHAINED_BYTES_MAX and admission.authorizes(c, command, &c.parser)


cdef bint _only_reads(Connection* c) noexcept nogil:
    cdef const Command* command = command_of(c.parser.args, c.parser.count)
    return command != NULL and (command.family == Family.FAMILY_READ or strcmp(command.text, b"ping") == 0)


cdef bint _retries_write(Connection* c) noexcept nogil:
    """Whether a woken client is about to pop. Unless it runs at once, a later command gets its item."""
    cdef size_t consumed = 0
    if c.request.size == 0 or c.pending.awaits != AWAITS_ATTEMPT:
        return False
    cdef int parsed = parser_next(&c.parser, c.request.data, c.request.size, &consumed)
    return parsed == Parsed.PARSE_COMMAND and not _only_reads(c)


cdef inline uint64_t _block_reads(Store store) noexcept nogil:
    return store.keyspace.lsm.cache.hits + store.keyspace.lsm.cache.misses


cdef inline bint _waits_for_turn(Executor executor, Connection* c, const Command* command) noexcept nogil:
    """Park the connection if its parsed command has to wait behind another client, or for its turn to add data."""
    if command != NULL and executor.disk_waits.claims.size and executor.disk_waits.park_behind_claim(c, command):
        return True
    if command == NULL or not command.keyed:
        return False
    if executor.blocking.reservations.until_ns and executor.blocking.reservations.holds(c, command):
        return executor.disk_waits.park_reserved(c)
    if is_woken(c, command):
        return False
    executor.round.lock()
    return is_paced(executor.store, command) and executor.disk_waits.park_paced(c)


cdef inline bint _waits_for_repair(Executor executor, Connection* c, size_t reply_at, uint64_t before) noexcept nogil:
    """Park the connection if its command has failed without any effect, on a damaged table or for want of space."""
    if reply_at >= c.output.size or c.output.data[reply_at] != c'-':
        return False
    if executor.store.errors.failed or executor.store.keyspace.last_timestamp() != before:
        return False
    if not executor.disk_waits.park_failed(c, slice_of(c.output.data + reply_at, c.output.size - reply_at)):
        return False
    discard_credit(c)
    return True


cdef bint _waits_for_keys(Executor executor, Connection* c, int level) noexcept nogil:
    """Let a command that was rolled back wait for its undeclared keys. False: its time is up."""
    if not executor.script_scope.waits:
        return executor.script_scope.fetch(c, level)
    if is_bound(c):
        return_batch(c, BATCH_NOT_SERVED)   # it waits at its sender, where it holds up no other client
        return True
    if c.disk.since_ns and monotonic_ns() > c.disk.since_ns + WAITED_TIMEOUTS * executor.levels.timeout_ns:
        if not executor.reads.outwaits_resync(c):
            return False
    return executor.disk_waits.park_reserved(c)


cdef bint _may_see_part(Executor executor, const Connection* c, const Command* command, int level) noexcept nogil:
    """Whether the parsed command depends on a key that may show part of a transaction. A plain write does not."""
    if command.family == Family.FAMILY_WRITE and not (command.routed or command.encloses):
        if not executor.levels.classes.is_ordered(command, c.parser.args, c.parser.count):
            return False
    cdef KeyWalk walk = keys_begin(command, c.parser.args, c.parser.count)
    executor.round.lock()
    while keys_next(&walk):
        if executor.reads.may_be_partial(level, walk.key):
            return True
    return False


cdef bint _queues_into_full_database(Executor executor, const Connection* c, const Command* command) noexcept nogil:
    """Whether EXEC would refuse the parsed command for maxmemory. False if another node may run it."""
    cdef Call call
    if executor.frame.call.memory == NULL or executor.quorums.members > 1 or executor.levels.home_count:
        return False
    if executor.transactions.verb_of(command) != VERB_EFFECT or not arity_fits(command, c.parser.count):
        return False
    executor.round.lock()
    executor.evictions.before_command()
    call.args, call.count, call.database = c.parser.args, c.parser.count, c.transaction.database
    return (<MemoryLimits>executor.frame.call.memory).refuses(command, &call)


@cython.final
cdef class Executor:
    """Runs the commands of a frontend's connections, a round at a time, under one lock of the store."""

    def __cinit__(
        self, HeldReplies replies, Routes routes, QuorumReads reads, Blocking blocking, PythonCommands python,
        Shedding shedding, ReplyLog reply_log, on_damage, encode_token,
    ):
        self.frame = blocking.frame
        self.reply_log = reply_log
        self.encode_token = encode_token
        self.store = replies.store
        self.connections = replies.connections
        self.levels = replies.levels
        self.quorums = replies.quorums
        self.leaders = replies.leaders
        self.reads = reads
        self.replies = replies
        self.blocking = blocking
        self.python = python
        self.shedding = shedding
        self.events = Events(replies, self.frame)
        self.round = StoreRound(self.events)
        self.admission = Admission(self.round, self.connections, routes, self.levels, shedding)
        self.policy, self.transactions = self.admission.policy, self.admission.transactions
        self.forwarder = Forwarder(self.admission, reads, replies, blocking)
        self.script_scope = ScriptScope(self.frame, reads, KeySpread(routes), self.admission.keys)
        self.frame.call.policy = <void*>self.policy
        self.frame.call.authorize = authorize_nested
        self.stats = CommandStats(self.connections, self.forwarder.queue)
        self.disk_waits = DiskWaits(self.store, self.connections, on_damage)
        self.redirects = Redirects(routes, self.levels)
        self.evictions = Evictions(Evictor(self.store, self.levels, self.frame), self.round)
        self.token_command = find_command(bytes_slice(b"EW.TOKEN"))
        self.frame.call.cursors = &self.admission.cursors

    # -- rounds

    cdef void begin_round(self, int64_t ends_ns) noexcept nogil:
        self.round.begin(ends_ns)
        self.frame.call.partition_bits = self.quorums.ring_bits
        self.frame.call.serving = self.quorums.serving
        self.frame.call.sharded = self.quorums.sharded

    cdef void end_round(self) noexcept nogil:
        self.round.end()
        if self.frame.scratch.capacity > KEPT_BUFFER_BYTES:
            buffer_free(&self.frame.scratch)

    # -- commands

    cdef void run(self, Connection* c, const uint8_t* data, size_t size) noexcept nogil:
        cdef size_t at = 0, consumed = 0, taken
        cdef int turns = 0, look_at = 0, parsed
        cdef bint buffered = data == input_waiting(c).data, stopped = False, chained
        cdef const char* excess
        self.prefetched = 0
        self.connections.touch(c)
        self.connections.has_room(c)    # for its replies
        pending_brief(c, False)
        self.stats.since_ns = monotonic_ns()
        if self.leaders.leased:
            self.leaders.check()
        measure_input_age(c)
        while is_open(c) and (at < size or has_sequel(c)):
            chained = must_wait(c)
            if chained and not may_chain(c):
                break
            if batch_is_full(c):
                return_batch(c, BATCH_REPLIES_FULL)
                break
            if output_waiting(c) > OUTPUT_SOFT_BYTES_MAX:
                socket_pause(c, True)
                break
            if turns == COMMANDS_PER_TURN_MAX or is_skipped(c) or (
                (turns >= look_at or self.took_long) and self.round.is_over()
                and (has_sequel(c) or not self.round.has_time_to_read())
                and not (self.waking and turns == 0 and _retries_write(c))
            ):
                stopped = True
                break
            if turns >= look_at:
                look_at += 1 if self.round.write_ns else COMMANDS_PER_LOOK
            self.took_long = False
            turns += 1
            if has_sequel(c):
                taken = self._resume(c, slice_of(data + at, size - at))
                self.stats.show(c, slice_of(data + at, taken))
                at += taken
                if c.request.size and c.session.causal and c.held.spans.size:
                    break
            else:
                parsed = parser_next(&c.parser, data + at, size - at, &consumed)
                if c.session.anonymous_ns and self.policy.requires_login and parsed >= 0:
                    excess = anonymous_excess(c, size - at - consumed if parsed == Parsed.PARSE_MORE else 0)
                    if excess != NULL:
                        self.break_off(c, excess)
                        break
                if parsed != Parsed.PARSE_COMMAND:
                    at += consumed
                    if parsed == Parsed.PARSE_ERROR:
                        if chained:
                            self.connections.append_pushes(c)
                        self.break_off(c, NULL)
                    elif parsed == Parsed.PARSE_MEMORY:
                        self.break_off(c, b"OOM out of memory for the request")
                    break
                if chained and not _chains(self.admission, c, consumed):
                    break
                if self.round.write_ns and self.round.over and not _only_reads(c):
                    stopped = True
                    break
                self.prefetched -= 1
                taken = self._dispatch(c, slice_of(data + at, consumed), size - at, not c.pending.readmitted)
                if taken == 0:
                    break
                pending_readmit(c, False)
                session_begin_skip(c)
                end_disk_wait(c)
                at += taken
            if self.blocking.signals.size and not self.waking:
                self._run_woken(c)
        if c.session.tracking and at and is_open(c):
            self.events.track(c, slice_of(data, at))
        if is_open(c):
            if buffered:
                input_drop(c, at)
            elif at < size and put_bytes(&c.input, data + at, size - at) < 0:
                self.break_off(c, b"OOM out of memory for the request")
            if stopped:
                self.connections.make_ready(c)
        if not is_dead(c):
            self.connections.account(c)

    cdef void run_waiting(self, Connection* c) noexcept nogil:
        cdef Slice waiting = input_waiting(c)
        self.run(c, waiting.data, waiting.size)

    cdef size_t _dispatch(self, Connection* c, Slice text, size_t available, bint sent) noexcept nogil:
        """See to the command that the connection's parser holds. `available`: the input from its start on.

        `sent`: the client has sent it; else it is a further step of a command that was authorized.
        Returns how much of that was used. 0: the command has to wait, and begins anew.
        """
        cdef const Command* command
        cdef Slice rest = slice_of(text.data, available)
        cdef size_t start = c.output.size, credit = c.read.credit
        cdef bint runs, current, sees_part, retried = c.pending.awaits == AWAITS_ATTEMPT and c.blocking.ticket
        cdef int level, verdict
        self.forwarder.ahead = 0
        if carries_contexts(c) and not adopt_context(c, strip_context(&c.parser)):
            self.break_off(c, b"ERR the context of a forwarded command is malformed")
            return 0
        command = command_of(c.parser.args, c.parser.count)
        if c.batch.flags & FLAG_CALL and is_data_command(command, &c.parser):
            self._divert(c, command, ADMIT_FORWARD, text)
            return text.size
        if self.admission.holds_back(c, command, sent):
            return 0
        # The user may have lost a right since a transaction queued this command.
        if (sent or c.transaction.results.size) and needs_judging(self.policy, c, command) and self._denies(c, command):
            self.stats.note(c, command, start, text, False)
            return text.size
        if (
            c.session.subscribed or c.socket.clustered or c.socket.sentinel or self.transactions.concerns(c, command)
        ) and self._intercept(c, command, text, sent):
            return text.size
        verdict = self.admission.resolve_keys(c, &c.parser, key_database(c), &command)
        level = self.levels.shared_level(c, command, &c.parser) if self.quorums.members > 1 else 0
        if verdict == ADMIT_RUN:
            if command != NULL and command.may_block and c.batch.token == 0:
                self.blocking.begin(c, text)
            verdict = self.admission.decide(c, command, level)
        runs = verdict == ADMIT_RUN or (verdict == ADMIT_ROUTE and not self._detours(c, command, rest))
        if runs and (level or (self.reads.checks(0) and is_data_command(command, &c.parser))):
            current = level == 0 or (self.leaders.governs(level, c.batch.flags) and level < LEVEL_ALL and not (
                c.batch.flags & FLAG_ASK or (verdict == ADMIT_ROUTE and self.forwarder.routes.catching_up)
            ))
            sees_part = self.reads.partial and not credit and _may_see_part(self, c, command, level)
            runs = take_credit(c, current and not sees_part) or self._read_quorum(c, level, current, rest)
        if runs and self.admission.loading and is_data_command(command, &c.parser):
            runs, verdict = False, self.admission.refuse_loading(c, level)
        if runs:
            if self.prefetched <= 0 and available > text.size and self.round.locked and c.session.database == 0:
                self.prefetched = look_ahead(self.store, text.data, available)
            if _waits_for_turn(self, c, command):
                restore_credit(c, credit)
                return 0
            if level == 0 and command != NULL and not command.keyed and self.admission.lists_at_leader(c, command):
                level = LEVEL_LOCAL_QUORUM  # like a read, it waits until a majority holds the writes that it shows
            self._execute(c, command, level, text)
            if self.missed:
                self.missed = False
                restore_credit(c, credit)
                self.disk_waits.park_missed(
                    c, command, slice_of(text.data + text.size, available - text.size), self.stats.since_ns
                )
                return 0
        elif verdict > ADMIT_ROUTE:
            self._divert(c, command, verdict, text)
        if is_parked(c):
            return 0
        if runs and c.batch.token and command != NULL and command.may_block and (
            self.frame.call.blocks
        ):
            # Its sender attempts it again, and the reply that says so is no error.
            self.stats.note(c, NULL, c.output.size, text, runs)
        else:
            self.stats.note(c, NULL if retried else command, start, text, runs)
        if sent:
            self.stats.show(c, slice_of(text.data, text.size + self.forwarder.ahead))
        if c.pending.awaits and not (must_wait(c) or c.captured.size):
            pending_await(c, AWAITS_NOTHING)    # it was answered here
        return text.size + self.forwarder.ahead

    cdef bint _intercept(self, Connection* c, const Command* command, Slice text, bint sent) noexcept nogil:
        """Answer a command by the connection's mode or port, or queue it. False: it goes on to its admission."""
        cdef size_t start = c.output.size
        if c.session.subscribed and c.session.protocol == 2 and self.events.answer_subscriber(c, command):
            self.stats.add(c, 1)
        elif (c.socket.clustered or c.socket.sentinel) and sent and self.redirects.refuses(c, command):
            fail_transaction(c)
            self._refuse(c, self.redirects.error)
            self.stats.note(c, command, start, text, False)
        elif c.transaction.open and _queues_into_full_database(self, c, command):
            fail_transaction(c)
            self._refuse(c, oom_error())
            self.stats.note(c, command, start, text, False)
        elif self.transactions.concerns(c, command) and self._transact(c, command, text):
            self.stats.note(c, command, start, text, True)
            self.stats.show(c, text)
        else:
            return False
        return True

    cdef bint _transact(self, Connection* c, const Command* command, Slice text) noexcept nogil:
        """Queue a command, or run one that controls a transaction. False: it has to run as usual."""
        cdef Reply* reply = self.connections.begin_reply(c)
        if not self.transactions.take(c, command, &c.parser, text, reply):
            return False
        if self.transactions.verb_of(command) >= VERB_MULTI:
            self.stats.call(c, command)
        elif command != NULL:
            note_command(c, command.index)
        if c.request.size == 0:
            self.stats.add(c, 1)
        if reply.failed:
            self.connections.drop(c)
        return True

    cdef bint _detours(self, Connection* c, const Command* command, Slice rest) noexcept nogil:
        """Pass the command at the start of `rest` on, unless its route leads to this node."""
        cdef int detour = self.forwarder.detour(c, command, rest.data, rest.size)
        if detour == DETOUR_SPLIT:
            self._defer(c)
        return detour != DETOUR_NONE

    cdef void _divert(self, Connection* c, const Command* command, int verdict, Slice text) noexcept nogil:
        """Act on an AdmissionVerdict by which the command does not run now."""
        if verdict == ADMIT_REFUSE:
            self._refuse(c, self.admission.error)
        elif verdict == ADMIT_RETURN:
            return_batch(c, BATCH_NOT_SERVED)
        elif verdict != ADMIT_FORWARD:
            pending_brief(c, verdict == ADMIT_DEFER_BRIEFLY)
            self._defer(c)
        elif not self._detours(c, command, text):
            self.forwarder.gather(c, text.data, text.size)

    cdef size_t _resume(self, Connection* c, Slice following) noexcept nogil:
        """Take the next step of the connection's last command. Returns how much of the `following` input was used."""
        cdef size_t consumed = 0, taken
        cdef Buffer request = c.request
        cdef bint blocking = c.pending.awaits == AWAITS_ATTEMPT
        if request.size == 0:
            if blocking:
                self.blocking.resume(c)
                if c.session.tracking:
                    self.events.track_blocked(c, False)
            else:
                self.transactions.resume(c)
            return 0
        if parser_next(&c.parser, request.data, request.size, &consumed) != Parsed.PARSE_COMMAND:
            self.break_off(c, b"OOM out of memory for the request")
            return 0
        self.forwarder.following = following
        c.request.size = 0
        taken = self._dispatch(c, buffer_slice(&request), request.size, False)
        if taken == 0:
            c.request.size = request.size
            return 0
        buffer_reset(&c.request)
        if blocking and c.session.tracking:
            self.events.track_blocked(c, True)
        end_disk_wait(c)
        return taken - request.size

    cdef void _run_woken(self, Connection* running) noexcept nogil:
        """Serve this node's blocked clients that the last command has made ready, before any other command runs."""
        cdef size_t at = 0
        cdef Connection* c
        self.waking = True
        while self.blocking.signals.size or at < self.blocking.woken.size:
            if self.blocking.signals.size:
                self.blocking.wake_ready()
                continue
            c = (<Connection**>(self.blocking.woken.data + at))[0]
            at += sizeof(c)
            if c != running and is_open(c) and not must_wait(c):
                self.run_waiting(c)
        self.blocking.woken.size = 0
        self.waking = False

    cdef void _block(self, Connection* c, size_t start) noexcept nogil:
        """Block a client whose command has found nothing, and remove the reply from `start` on."""
        output_retract(c, start)
        pending_end(c)
        discard_credit(c)
        self.blocking.block(c, 0, self.frame.call.block_ms, buffer_slice(&self.frame.retry))

    cdef void _refuse(self, Connection* c, const char* why) noexcept nogil:
        reply_error(self.connections.begin_reply(c), why)
        discard_credit(c)
        self._refused(c)

    cdef bint _denies(self, Connection* c, const Command* command) noexcept nogil:
        """Refuse the command that the connection's parser holds if its user may not run it."""
        cdef Denial denial = judge_command(self.policy, c, command, &c.parser)
        cdef const char* context = b"toplevel"
        if denial.verdict == ALLOWED or (denial.verdict == AUDITED and (c.transaction.results.size or c.disk.since_ns)):
            return False    # a queued or parked command is already in the audit log
        if c.transaction.open or c.transaction.results.size:
            context = b"multi"
        self.policy.report(denial, buffer_slice(&c.session.user), c.id, context, self.connections.begin_reply(c))
        if denial.verdict == AUDITED:
            return False
        fail_transaction(c)
        discard_credit(c)
        self._refused(c)
        return True

    cdef void _refused(self, Connection* c) noexcept nogil:
        """End a command that was answered without being run."""
        self.stats.refuse(c)
        pending_end(c)
        cancel_repeat(c)
        if self.connections.reply_writer.failed:
            self.connections.drop(c)

    cdef bint _read_quorum(self, Connection* c, int level, bint current, Slice rest) noexcept nogil:
        """Ask the replicas for the commands in `rest`, or refuse the first. Returns whether that one runs now."""
        cdef Reply* reply = self.connections.begin_reply(c)
        cdef size_t start = c.output.size
        cdef int asked
        if c.read.credit:
            self.reads.refuse_covered(c)
            self._refused(c)
            return False
        self.round.lock()
        forget_damage()
        asked = self.reads.ask(c, level, current, rest.data, rest.size)
        if _waits_for_repair(self, c, start, self.store.keyspace.last_timestamp()):
            output_retract(c, start)
            return False
        correct_disk_error(reply, start, self.store, False, False)
        if asked == ASK_UNDER_WAY:
            # Without a key that it could be asked for, it is going to be refused.
            return not is_parked(c) and take_credit(c, True)
        if asked == ASK_MIXED:
            self.forwarder.gather(c, rest.data, rest.size)
        else:
            self._refused(c)
        return False

    cdef void _execute(self, Connection* c, const Command* command, int level, Slice text) noexcept nogil:
        """Run the command that the connection's parser holds, or hand it up."""
        cdef Call* call = &self.frame.call
        cdef Reply* reply = self.connections.begin_reply(c)
        cdef size_t start
        self.stats.add(c, 1)
        call.args = c.parser.args
        call.count = c.parser.count
        call.reply = reply
        call.database = call_database(c, command, self.levels.databases)
        call.user = buffer_slice(&c.session.user)
        call.client_id = c.id
        if command == NULL:
            if is_word(c.parser.args[0], b"POST") or is_word(c.parser.args[0], b"HOST:"):
                self.break_off(c, b"ERR this is not an HTTP port")
            else:
                reply_unknown(call)
        else:
            self.stats.call(c, command)
            if command.family == Family.FAMILY_CONTROL or is_health_check(c, command, &c.parser):
                if command == self.token_command and c.session.causal and c.parser.count == 1 and self._tell_token(c):
                    return
                if check_call(command, call):
                    self.python.hand_up(c, HANDED_BYTES_MAX, False)
                return
            count_call(c, command.family, self.connections.now_ns)
            if command.family == Family.FAMILY_CONNECTION:
                start = c.output.size
                run_command(self.store, command, call)
                self._take_limit(c)
                if self.events.has_staged:
                    self.events.settle(c, call, 0, start, False)
            elif self.replies.store_failed or stopped_by_damage(self.store):
                self.stats.failed += 1
                reply_stopped(reply, self.store, False)
            else:
                if c.disk.undone_reads == 0:
                    self.connections.key_samples.offer(command, &c.parser)
                self._run_on_store(c, command, level, text)
        if reply.failed:
            # Not even an error reply could be written: the connection would be out of step.
            self.connections.drop(c)

    cdef void _run_on_store(self, Connection* c, const Command* command, int level, Slice text) noexcept nogil:
        cdef Call* call = &self.frame.call
        cdef size_t start = c.output.size, first, spans = c.held.spans.size
        cdef uint64_t before, settled = self.events.settled
        cdef bint ready, changed, session = c.session.causal and is_data_command(command, &c.parser)
        self.round.lock()
        self.evictions.before_command()
        forget_damage()
        before = self.store.keyspace.last_timestamp()
        self.follows_write = before != self.round.timestamp
        if session and carries_contexts(c):
            reply_array(call.reply, 2)
        first = c.output.size
        self.frame.retry.size = call.blocks = 0
        self.script_scope.begin(c)
        if not command.only_key:
            self.script_scope.spread.begin(command, &c.parser, self.connections.now_ns)
        if command.keyed and command.family == Family.FAMILY_WRITE and self.admission.keys.order_home:
            self.store.keyspace.yields = True
            self.levels.use.note(c.batch.region, command, &c.parser)
        ready = self._call(c, command, level)
        self.store.keyspace.yields = False
        if self.missed:
            self.stats.retract(c, start)
            self.stats.retract_call(c, command)
            return
        if not ready or (session and self.script_scope.is_trial()) or (
            call.unresolved and self.resolves and command.family == Family.FAMILY_READ
        ):
            if session:
                self.stats.retract(c, start)
                self._defer(c)
            else:
                output_retract(c, start)
                self.python.hand_up(c, HANDED_BYTES_MAX, True)
            return
        self.took_long = command.long_
        if (self.script_scope.stale and _waits_for_keys(self, c, level)) or (
            not is_woken(c, command) and _waits_for_repair(self, c, first, before)
        ):
            self.stats.retract(c, start)
            return
        changed = self.store.keyspace.last_timestamp() != before
        if reply_needs_pacing(c, start) and not changed and self.events.settled == settled:
            self.stats.retract(c, start)
            return_batch(c, BATCH_REPLY_WITHHELD)
            return
        correct_disk_error(call.reply, first, self.store, command.family == Family.FAMILY_WRITE, changed)
        if self.blocking.queue_count and (changed or command.may_block):
            self.blocking.note_write(command, &c.parser)
        if c.batch.region:
            self.blocking.reservations.note(c, command, slice_of(c.output.data + first, c.output.size - first))
        if call.blocks and command.may_block:
            if not c.batch.token:
                self._block(c, first)
                return
            output_retract(c, first)
            self.blocking.reply_blocks(call.reply, call.block_ms, buffer_slice(&self.frame.retry))
        if command.family == Family.FAMILY_WRITE and (changed or level):
            session_note_write(c, self.store.keyspace.last_timestamp())
        if session:
            self._end_session_command(c, start, changed)
        if c.batch.request_id and (may_write(command) or c.batch.flags & FLAG_RECORD_READS):
            self.reply_log.record(
                c.batch.request_id, c.counts.commands - 1, self.store.keyspace.last_timestamp(),
                slice_of(c.output.data + start, 0 if call.reply.failed else c.output.size - start),
            )
        if level or self.store.keyspace.last_timestamp() > self.replies.synced:
            self.replies.note(c, command, text, start, level, changed)
        if session and not carries_contexts(c):
            if c.held.spans.size > spans:
                # This node's writes join the token when the reply is released.
                vector_lower(&self.frame.seen, self.store.keyspace.own_origin, 0)
            call.reply.failed |= not session_learn(c, &self.frame.seen, &self.connections.retired)
        pending_end(c)
        # Last, so that the reply does not wait for the evictions.
        self.evictions.after_command()

    cdef bint _call(self, Connection* c, const Command* command, int level) noexcept nogil:
        """Run a command's handler. False: it was not run, because its session has to wait or it has `missed`."""
        cdef Call* call = &self.frame.call
        cdef int64_t manual_ms = self.store.clock.manual_ms
        cdef size_t start = c.output.size
        cdef uint64_t before, hits = call.hits, misses = call.misses, reads = _block_reads(self.store)
        cdef bint leased = self.leaders.governs(level, c.batch.flags), ready = True, changed
        call.level = level
        call.leased = leased
        if leased:
            # A pause of the process must not carry the command past the end of the lease.
            self.store.clock.manual_ms = self.leaders.wall_ms
            self.store.clock.ordering = True
        call.restarts = may_restart(c)
        call.repeated = c.disk.undone_reads != 0
        self.store.keyspace.lsm.cache.begin_attempt(&self.store.log.wal.end)
        # Sessions and enclosing commands read their keys where they cannot miss.
        if call.restarts and (c.session.causal or not command.restarts):
            ready = self.disk_waits.readahead.has_keys(command, call.args, call.count)
        if ready and (c.session.causal or c.session.seen.size) and is_data_command(command, &c.parser):
            ready = session_begin(self.store, self.levels, c, command, call, &self.frame.seen)
        # A session's dependencies are no write of the command.
        before = self.store.keyspace.last_timestamp()
        if ready:
            call.selectable = &c.batch.selectable[0] if c.batch.selects else NULL
            run_command(self.store, command, call)
            call.selectable = NULL
        self.missed = self.store.keyspace.lsm.cache.end_attempt()
        if self.missed:
            call.hits, call.misses, call.aborted = hits, misses, True
            note_undone(c, _block_reads(self.store) - reads + 1)
        if self.events.has_staged:
            # A discarded EVAL_RO may have stored its script.
            changed = self.store.keyspace.last_timestamp() != before and not self.script_scope.stale
            self.events.settle(c, call, level, start, changed)
        if leased:
            self.store.clock.manual_ms = manual_ms
            self.store.clock.ordering = False
        return ready

    cdef void _end_session_command(self, Connection* c, size_t start, bint changed) noexcept nogil:
        """Complete `seen` for the reply that begins at `start`, and append it if the command was forwarded."""
        cdef Reply* reply = self.frame.call.reply
        cdef size_t first = start + (4 if carries_contexts(c) else 0)
        if first >= c.output.size or c.output.data[first] == b"-":
            # The session must not wait for what may never come of a failed command.
            self.frame.seen.size = 0
        elif changed:
            reply.failed |= vector_raise(
                &self.frame.seen, self.store.keyspace.own_origin, self.store.keyspace.last_timestamp()
            ) < 0
        if carries_contexts(c):
            session_retire(&self.frame.seen, &self.connections.retired)
            self.frame.scratch.size = 0
            reply.failed |= put_vector(&self.frame.scratch, &self.frame.seen) != 0
            reply_bulk(reply, buffer_slice(&self.frame.scratch))

    cdef bint _tell_token(self, Connection* c) noexcept with gil:
        """Answer EW.TOKEN within the round, so that it leaves with the reply before it. False: it was not."""
        if self.encode_token is None:
            return False
        session_retire(&c.session.seen, &self.connections.retired)
        try:
            token = self.encode_token(vector_dict(&c.session.seen))
        except Exception:
            # The handler runs into the same error, and reports it.
            return False
        reply_bulk(self.frame.call.reply, bytes_slice(token))
        return True

    cdef void _take_limit(self, Connection* c) noexcept nogil:
        """Go by how long a command says that its client waits."""
        cdef Call* call = &self.frame.call
        if call.limits_all:
            session_set_deadline(c, call.limit_ns)
            connection_stamp(c)
        elif call.limit_ns:
            pending_limit(c, call.limit_ns)
        call.limit_ns = call.limits_all = 0

    cdef void _defer(self, Connection* c) noexcept nogil:
        """Let Python see to a command: no single node answers for all that it is about, or its session has to wait."""
        cdef bint goes_back = c.session.causal and carries_contexts(c)
        if c.batch.request_id and not goes_back and may_write(command_of(c.parser.args, c.parser.count)):
            # Python may run it after this tenure, although its sender repeats it after the seal.
            return_batch(c, BATCH_WOULD_DEFER)
            return
        self.connections.begin_reply(c)
        self.stats.add(c, 1)
        discard_credit(c)
        if goes_back:
            # The client's node has the session, and waits for it.
            reply_integer(&self.connections.reply_writer, 0)
        else:
            if c.batch.request_id:
                self.reply_log.record(c.batch.request_id, c.counts.commands - 1, 0, slice_of(b"", 0))
            if is_subscription(c.counts.last_command):
                note_command(c, -1)    # the deferred reply is not a confirmation
            self.python.hand_up(c, REQUEST_BYTES_MAX, False)

    cdef void break_off(self, Connection* c, const char* error) noexcept nogil:
        self.connections.touch(c)
        self.stats.protocol_errors += 1
        self.connections.reply_writer.out = &c.output
        self.connections.reply_writer.failed = 0
        self.connections.reply_writer.limit = c.output.size + REPLY_BYTES_MIN
        if error != NULL:
            reply_error(&self.connections.reply_writer, error)
        else:
            reply_raw(&self.connections.reply_writer, b"-ERR ", 5)
            self.connections.reply_writer.failed |= put_bytes(&c.output, c.parser.error, strlen(c.parser.error))
            reply_raw(&self.connections.reply_writer, b"\r\n", 2)
        input_clear(c)
        close_after_output(c)
        if self.connections.reply_writer.failed:
            self.connections.reply_writer.failed = 0
            self.connections.drop(c)
