"""BUSY, SCRIPT KILL and FUNCTION KILL; see busy_replies.pxd."""

cimport cython
from libc.signal cimport SIGTERM
from libc.string cimport strcmp, strlen
from posix.signal cimport kill
from posix.unistd cimport getpid

from everwrite.server.commands.auth.policy cimport ALLOWED, AUDITED, Denial
from everwrite.server.commands.resp.dispatch cimport Call, Command, check_call, command_of, reply_unknown
from everwrite.server.commands.resp.replies cimport is_word
from everwrite.server.commands.resp.resp cimport (
    Parsed, Reply, parser_next, parser_restart, reply_error, reply_ok, reply_raw,
)
from everwrite.server.commands.scripting.interpreter cimport BusyHandler
from everwrite.server.common.util.poller cimport POLL_EVENTS_MAX, PollEvent, poller_take
from everwrite.server.requests.connections.access cimport anonymous_excess, judge_command
from everwrite.server.requests.connections.buffer_budget cimport budget_exceeded
from everwrite.server.requests.connections.connection cimport (
    OUTPUT_SOFT_BYTES_MAX, RECEIVE_BYTES, Connection, Source, SourceKind, has_sequel, has_socket, input_drop,
    input_waiting, is_dead, is_open, monotonic_ns, must_wait, output_waiting,
)
from everwrite.server.requests.connections.counts cimport record_latency
from everwrite.server.requests.connections.pending cimport pending_end
from everwrite.server.requests.connections.sockets cimport close_after_output, connection_receive
from everwrite.server.requests.connections.tls cimport tls_receive, uses_tls
from everwrite.server.requests.reactor.executor cimport Executor
from everwrite.server.requests.routing.transactions cimport (
    VERB_DISCARD, VERB_EXEC, VERB_MULTI, VERB_QUIT, VERB_UNWATCH, fail_transaction,
)
from everwrite.util.arguments cimport slice_bytes
from everwrite.util.coding cimport Slice, buffer_slice, put_bytes, slice_of

# Clients recognize these errors by Redis's words.
cdef const char* BUSY_SCRIPT = (
    b"BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE."
)
cdef const char* BUSY_FUNCTION = (
    b"BUSY Redis is busy running a script. You can only call FUNCTION KILL or SHUTDOWN NOSAVE."
)
cdef const char* UNKILLABLE = (
    b"UNKILLABLE Sorry the script already executed write commands against the dataset. You can either wait the script "
    b"termination or kill the server in a hard way using the SHUTDOWN NOSAVE command."
)
cdef const char* EXEC_REFUSED = b"-EXECABORT Transaction discarded because of: "


cdef inline bint _is_named(const Command* command, const char* name) noexcept nogil:
    return strcmp(command.text, name) == 0


cdef inline bint _is_at_rest(const Connection* c) noexcept nogil:
    """Whether the next reply of a connection is that of the next command on its socket."""
    return not (
        c.lists.touched or c.lists.ready or c.socket.paused or c.session.subscribed or c.session.muted
        or c.held.spans.size or must_wait(c) or has_sequel(c)
    )


@cython.final
cdef class BusyReplies(BusyHandler):
    """Serves the clients of `executor` while one of its scripts runs."""

    def __cinit__(self, Executor executor not None, answer_kills):
        self.answer_kills = answer_kills
        self.executor = executor
        self.connections = executor.connections

    cdef bint serve(self, bint is_function, bint wrote) noexcept nogil:
        cdef PollEvent events[POLL_EVENTS_MAX]
        cdef Reply script_reply = self.connections.reply_writer
        cdef Source* source
        cdef int i
        self.is_function, self.wrote, self.stops = is_function, wrote, False
        self._send_earlier_replies()
        # The poller is level-triggered, so the next round gets the events that are skipped here.
        for i in range(poller_take(self.connections.poller, events, POLL_EVENTS_MAX)):
            source = <Source*>events[i].owner
            if source.kind == SourceKind.SOURCE_LISTENER:
                self.connections.accept(source)
            elif source.kind == SourceKind.SOURCE_CLIENT or source.kind == SourceKind.SOURCE_TLS_CLIENT:
                self._receive(<Connection*>source)
            if self.stops:
                break
        self.connections.reply_writer = script_reply
        if self.answer_kills is not None and not self.stops:
            self._answer_peers()
        return self.stops

    cdef void _send_earlier_replies(self) noexcept nogil:
        """End the round for the clients that it has served before the script, if their replies need no commit."""
        cdef size_t i, kept = 0
        cdef Connection* c
        # While clients are woken, a second one is in the middle of its turn. Without a syncer, no reply has a span.
        if self.executor.waking or (self.executor.replies.syncer is None and self.executor.follows_write):
            return
        for i in range(self.connections.touched.size):
            c = self.connections.touched.items[i]
            if c == self.executor.script_scope.connection or c.held.spans.size or must_wait(c) or not (
                is_open(c) and has_socket(c)
            ):
                self.connections.touched.items[kept] = c
                kept += 1
                continue
            self.connections.take_touched(i)
            self.executor.replies.let_go(c)
            record_latency(c, &self.connections.latencies, monotonic_ns())
            self.connections.flush(c)
        self.connections.touched.size = kept

    cdef void _answer_peers(self) noexcept with gil:
        try:
            self.answer_kills(self._kill_for_peer)
        except Exception:
            self.executor.python.log.exception("answering another node failed while a script was running")

    def _kill_for_peer(self, bint is_function):
        cdef const char* refusal = self._kill(is_function)
        return b"+OK" if refusal == NULL else b"-" + <bytes>refusal

    cdef const char* _kill(self, bint is_function) noexcept nogil:
        """Stop the script for SCRIPT KILL or FUNCTION KILL. Returns the error if it goes on, else NULL."""
        if self.wrote:
            return UNKILLABLE
        if self.is_function != is_function:
            return BUSY_FUNCTION if self.is_function else BUSY_SCRIPT
        self.stops = True
        return NULL

    cdef void _receive(self, Connection* c) noexcept nogil:
        cdef ssize_t count
        if is_dead(c) or not _is_at_rest(c):
            return
        if c.input.size and budget_exceeded(&self.connections.budget):
            return
        if uses_tls(c):
            count = tls_receive(c, self.received, RECEIVE_BYTES)
        else:
            count = connection_receive(c, self.received, RECEIVE_BYTES)
        if count < 0 and output_waiting(c) == 0:
            self.connections.drop(c)
        elif count > 0 and is_open(c):
            if put_bytes(&c.input, self.received, count) < 0:
                self.connections.drop(c)
            else:
                self._answer_waiting(c)
        if not is_dead(c):
            self.connections.flush(c)

    cdef void _answer_waiting(self, Connection* c) noexcept nogil:
        cdef Slice waiting
        cdef size_t consumed = 0
        cdef int parsed
        cdef Reply* reply
        while is_open(c) and c.input.size:
            waiting = input_waiting(c)
            parsed = parser_next(&c.parser, waiting.data, waiting.size, &consumed)
            if parsed < 0 or self.stops or output_waiting(c) > OUTPUT_SOFT_BYTES_MAX or (
                c.session.anonymous_ns and self.executor.policy.requires_login
                and anonymous_excess(c, waiting.size - consumed if parsed == Parsed.PARSE_MORE else 0) != NULL
            ):
                # The executor sees to the rest after the script.
                parser_restart(&c.parser)
                self.connections.make_ready(c)
                return
            if parsed == Parsed.PARSE_MORE:
                input_drop(c, consumed)
                return
            reply = self.connections.begin_reply(c)
            self._answer(c, slice_of(waiting.data, consumed), reply)
            input_drop(c, consumed)
            self.executor.stats.add(c, 1)
            pending_end(c)
            if reply.failed:
                self.connections.drop(c)

    cdef void _answer(self, Connection* c, Slice text, Reply* reply) noexcept nogil:
        """Answer the command that the connection's parser holds."""
        cdef const Command* command = command_of(c.parser.args, c.parser.count)
        cdef Denial denial = judge_command(self.executor.policy, c, command, &c.parser)
        cdef int verb = self.executor.transactions.verb_of(command)
        cdef const char* refusal
        cdef Call call
        call.args, call.count, call.reply = c.parser.args, c.parser.count, reply
        if denial.verdict != ALLOWED:
            self.executor.policy.report(denial, buffer_slice(&c.session.user), c.id, b"toplevel", reply)
        if denial.verdict != ALLOWED and denial.verdict != AUDITED:
            pass
        elif command == NULL:
            reply_unknown(&call)
        elif not check_call(command, &call):
            pass
        elif verb == VERB_MULTI or verb == VERB_DISCARD or verb == VERB_UNWATCH:
            # A refused MULTI would let the rest of a pipelined transaction run on its own once the script has ended.
            self.executor.transactions.take(c, command, &c.parser, text, reply)
            return
        elif verb == VERB_QUIT:
            self._ask_python(c, reply)
        elif c.transaction.open:
            self._refuse(c, command, reply)
        elif _is_named(command, b"auth") or _is_named(command, b"hello"):
            self._ask_python(c, reply)
        elif _is_named(command, b"shutdown") and call.count == 2 and is_word(call.args[1], b"NOSAVE"):
            self.stops = True
            close_after_output(c)
            kill(getpid(), SIGTERM)
        elif not (_is_named(command, b"script|kill") or _is_named(command, b"function|kill")):
            self._refuse(c, command, reply)
        else:
            refusal = self._kill(_is_named(command, b"function|kill"))
            if refusal == NULL:
                reply_ok(reply)
            else:
                self.executor.stats.failed += 1
                reply_error(reply, refusal)
        fail_transaction(c)

    cdef void _refuse(self, Connection* c, const Command* command, Reply* reply) noexcept nogil:
        cdef const char* busy = BUSY_FUNCTION if self.is_function else BUSY_SCRIPT
        self.executor.stats.failed += 1
        if self.executor.transactions.verb_of(command) == VERB_EXEC:
            self.executor.transactions.end(c)
            reply_raw(reply, EXEC_REFUSED, strlen(EXEC_REFUSED))
        else:
            reply_raw(reply, b"-", 1)
        reply_raw(reply, busy, strlen(busy))
        reply_raw(reply, b"\r\n", 2)

    cdef void _ask_python(self, Connection* c, Reply* reply) noexcept with gil:
        """Run a command whose handler answers at once while a script is running."""
        cdef bytes answer
        cdef size_t i
        try:
            args = [slice_bytes(c.parser.args[i]) for i in range(c.parser.count)]
            answer = self.executor.python.handler(self.connections.client_of(c), args)
            reply_raw(reply, <const char*>answer, len(answer))
        except Exception:
            self.executor.python.log.exception("a command failed while a script was running")
            reply_error(reply, b"ERR internal error: see the node's log")
