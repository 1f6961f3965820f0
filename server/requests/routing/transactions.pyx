"""MULTI, EXEC and WATCH at the client's node; see transactions.pxd."""

cimport cython
from libc.stdint cimport uint8_t
from libc.string cimport memset, strlen

from everwrite.crdt.databases cimport without_database
from everwrite.crdt.key_map cimport KeyMap, stored_id, view_of
from everwrite.server.commands.handlers.internal.group_commands cimport database_after, runs_at_client
from everwrite.server.commands.resp.dispatch cimport (
    Call, Command, KeyWalk, check_call, command_of, keys_begin, keys_next, put_stored_key, reply_unknown,
)
from everwrite.server.commands.resp.replies cimport is_word, reply_sent
from everwrite.server.commands.resp.resp cimport (
    ARGUMENTS_MAX, BULK_BYTES_MAX, REPLY_BYTES_MAX, Parsed, Parser, Reply, ReplyScan, parser_free, parser_init,
    parser_next, parser_restart, reply_array, reply_bulk, reply_error, reply_ok, reply_raw, reply_scan,
)
from everwrite.server.requests.connections.connection cimport (
    AWAITS_NOTHING, AWAITS_RESULTS, AWAITS_VERSIONS, Connection, Transaction, buffer_reset,
)
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.connections.pending cimport pending_await, pending_limit
from everwrite.server.requests.routing.levels cimport Levels
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_init, buffer_slice, put_bytes, slice_of
from everwrite.util.decimals cimport write_decimal

from everwrite.server.commands.handlers.command_table import TABLE
from everwrite.server.commands.resp.decoding import decode_all

cdef enum:
    # The keys share one request with the other arguments of EW.EXEC and a context.
    KEYS_MAX = ARGUMENTS_MAX - 8
    WAIT_NS = 1_000_000

cdef const char* TRANSACTION_OOM = b"OOM out of memory for the transaction; nothing was done"

_VERBS = {
    "quit": VERB_QUIT, "reset": VERB_RESET, "multi": VERB_MULTI, "discard": VERB_DISCARD, "unwatch": VERB_UNWATCH,
    "watch": VERB_WATCH, "exec": VERB_EXEC,
}


cdef inline Reply _writer(Buffer* out) noexcept nogil:
    cdef Reply writer
    writer.out = out
    writer.protocol = 2
    writer.failed = 0
    writer.limit = REPLY_BYTES_MAX
    return writer


cdef inline void _put_word(Reply* writer, const char* word) noexcept nogil:
    reply_bulk(writer, slice_of(word, strlen(word)))


cdef size_t _header_bytes(const Buffer* reply) noexcept nogil:
    """The length of a reply's first line."""
    cdef size_t size = 1
    while size < reply.size and reply.data[size - 1] != c'\n':
        size += 1
    return size


cdef void _reply_unknown_subcommand(Call* call, const Command* container) noexcept nogil:
    cdef uint8_t letter
    cdef size_t i
    reply_raw(call.reply, b"-ERR unknown subcommand '", 25)
    reply_sent(call.reply, call.args[1], 128)
    reply_raw(call.reply, b"'. Try ", 7)
    for i in range(container.name_size):
        letter = (<const uint8_t*>container.name)[i]
        reply_raw(call.reply, &letter, 1)
    reply_raw(call.reply, b" HELP.\r\n", 8)


@cython.final
cdef class Transactions:
    """The transactions of the clients of `connections`. Their state is in each `Connection`."""

    def __cinit__(self, Connections connections, Levels levels):
        self.levels = levels
        self.connections = connections
        parser_init(&self.parser)
        buffer_init(&self.key)
        for index, row in enumerate(TABLE):
            # A write that Python runs could not be part of the atomic group.
            forbidden = "no_multi" in row.flags or row.encloses or (row.run is None and "write" in row.flags)
            effect = row.writes or "may_replicate" in row.flags
            verb = VERB_FORBIDDEN if forbidden else VERB_EFFECT if effect else VERB_OTHER
            self.verbs[index] = _VERBS.get(row.name, verb)

    def __dealloc__(self):
        parser_free(&self.parser)
        buffer_free(&self.key)

    cdef bint take(
        self, Connection* c, const Command* command, const Parser* parsed, Slice text, Reply* reply
    ) noexcept nogil:
        cdef Transaction* t = &c.transaction
        cdef int verb = self.verb_of(command)
        cdef Call call
        call.args = parsed.args
        call.count = parsed.count
        call.reply = reply
        call.databases, call.selectable = self.levels.databases, NULL
        if verb == VERB_EXEC and parsed.count > 1:
            self.end(c)
            reply_error(
                reply, b"EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command"
            )
        elif command == NULL:
            t.failed = True
            reply_unknown(&call)
        elif not check_call(command, &call):
            t.failed = t.open
        elif verb == VERB_QUIT or verb == VERB_RESET:
            self.end(c)
            return False
        elif verb == VERB_EXEC:
            self._exec(c, reply)
        elif verb == VERB_WATCH:
            self._watch(c, command, &call)
        elif verb == VERB_MULTI and t.open:
            reply_error(reply, b"ERR MULTI calls can not be nested")
        elif verb == VERB_MULTI:
            t.open = True
            t.database = c.session.database
            t.commands.size = 0
            t.keys.size, t.key_count = t.watched_bytes, t.watched_count
            reply_ok(reply)
        elif verb == VERB_DISCARD and not t.open:
            reply_error(reply, b"ERR DISCARD without MULTI")
        elif verb == VERB_DISCARD or not t.open:
            self.end(c)
            reply_ok(reply)
        else:
            self._queue(c, command, &call, text)
        return True

    cdef void end(self, Connection* c) noexcept nogil:
        cdef Transaction* t = &c.transaction
        t.open = t.failed = t.writes = t.replays = False
        t.count = t.key_count = t.watched_count = t.watched_bytes = 0
        buffer_reset(&t.keys)
        buffer_reset(&t.versions)
        if c.pending.awaits != AWAITS_RESULTS and t.results.size == 0:
            buffer_reset(&t.commands)

    cdef int remap(self, Connection* c, KeyMap before, KeyMap after) except -1:
        cdef Transaction* t = &c.transaction
        cdef Reply writer = _writer(&t.keys)
        cdef size_t count = 0
        t.database = after.successor(before, t.database)
        if t.keys.size == 0:
            return 0
        keys = decode_all(slice_bytes(buffer_slice(&t.keys)))
        t.keys.size = 0
        for key in keys:
            number = before.number_of(key)
            if number is not None:
                database = after.successor(before, before.ids[number])
                key = after.stored(database, slice_bytes(without_database(bytes_slice(key))))
            reply_bulk(&writer, bytes_slice(key))
            count += 1
            if count == t.watched_count:
                t.watched_bytes = t.keys.size
        if writer.failed:
            self.connections.drop(c)
        return 0

    # -- queueing

    cdef void _queue(self, Connection* c, const Command* command, Call* call, Slice text) noexcept nogil:
        cdef Transaction* t = &c.transaction
        cdef int database = database_after(command, call, t.database)
        cdef bint local = runs_at_client(command), queued = False
        if self.verbs[command.index] == VERB_FORBIDDEN:
            reply_error(call.reply, b"ERR Command not allowed inside a transaction")
        elif command.has_subcommands and command.run == NULL and call.count > 1:
            _reply_unknown_subcommand(call, command)
        elif t.failed:
            queued = True
        elif not local and not self._declare(c, command, call):
            reply_error(call.reply, TRANSACTION_OOM)
        elif self._fits(c, text.size, call.reply):
            queued = put_bytes(&t.commands, text.data, text.size) == 0
            if not queued:
                reply_error(call.reply, TRANSACTION_OOM)
        if not queued:
            t.failed = True
            buffer_reset(&t.commands)
            buffer_reset(&t.keys)
            return
        t.count += 1
        t.database = database
        t.writes |= self.verbs[command.index] == VERB_EFFECT
        t.replays |= local
        reply_raw(call.reply, b"+QUEUED\r\n", 9)

    cdef bint _declare(self, Connection* c, const Command* command, Call* call) noexcept nogil:
        """Add a command's keys to those of the transaction. False: out of memory."""
        cdef Transaction* t = &c.transaction
        cdef Reply writer = _writer(&t.keys)
        cdef KeyWalk walk = keys_begin(command, call.args, call.count)
        cdef int database
        while keys_next(&walk) and walk.position:
            database = stored_id(call.databases, t.database, walk.key)
            if database:
                self.key.size = 0
                writer.failed |= put_stored_key(&self.key, NULL, database, walk.key)
            reply_bulk(&writer, buffer_slice(&self.key) if database else walk.key)
            t.key_count += 1
        return not writer.failed

    cdef bint _fits(self, Connection* c, size_t more, Reply* reply) noexcept nogil:
        """Whether the transaction may grow by so many bytes. False: the error was replied."""
        cdef Transaction* t = &c.transaction
        if t.commands.size + t.keys.size + t.versions.size + more > BULK_BYTES_MAX or t.key_count > KEYS_MAX:
            reply_error(reply, b"ERR the transaction is too large: it may have 64 MiB and a million keys")
        elif not self.connections.has_room(c):
            reply_error(reply, b"ERR the node's memory for requests is used up; try again later")
        else:
            return True
        return False

    # -- WATCH

    cdef void _watch(self, Connection* c, const Command* command, Call* call) noexcept nogil:
        cdef Transaction* t = &c.transaction
        cdef Reply writer = _writer(&c.request)
        if t.open:
            reply_error(call.reply, b"ERR WATCH inside MULTI is not allowed")
            return
        if c.session.moving:
            reply_error(call.reply, b"TRYAGAIN the connection is moving to another node, and would lose the WATCH")
            return
        t.database = c.session.database
        t.commands.size = 0
        t.keys.size, t.key_count = t.watched_bytes, t.watched_count
        writer.failed = not self._declare(c, command, call)
        if not self._fits(c, 0, call.reply):
            return
        reply_array(&writer, call.count + 1)
        _put_word(&writer, b"EW.VERSIONS")
        # Only release 0.6 reads this word. It would take a session's dependencies for a change.
        _put_word(&writer, b"STATE" if c.session.causal else b"HISTORY")
        reply_raw(&writer, t.keys.data + t.watched_bytes, t.keys.size - t.watched_bytes)
        if writer.failed:
            c.request.size = 0
            reply_error(call.reply, TRANSACTION_OOM)
        else:
            pending_await(c, AWAITS_VERSIONS)

    cdef void _take_versions(self, Connection* c, Reply* reply) noexcept nogil:
        cdef Transaction* t = &c.transaction
        cdef size_t start = _header_bytes(&c.captured)
        if c.captured.data[0] != c'$' or start + 2 > c.captured.size:
            reply_raw(reply, c.captured.data, c.captured.size)
        elif put_bytes(&t.versions, c.captured.data + start, c.captured.size - start - 2) < 0:
            reply_error(reply, TRANSACTION_OOM)
        else:
            t.watched_bytes, t.watched_count = t.keys.size, t.key_count
            reply_ok(reply)

    # -- EXEC

    cdef bint is_plain_exec(self, const Connection* c, const Command* command, const Parser* parsed) noexcept nogil:
        cdef const Transaction* t = &c.transaction
        return self.verb_of(command) == VERB_EXEC and parsed.count == 1 and t.open and not (t.failed or t.replays)

    cdef int put_exec(self, Connection* c, Buffer* out) noexcept nogil:
        cdef Transaction* t = &c.transaction
        cdef Reply writer = _writer(out)
        cdef uint8_t database[24]
        cdef int view = view_of(self.levels.databases, c.session.database)
        reply_array(&writer, 4 + t.key_count)
        _put_word(&writer, b"EW.EXEC" if t.writes else b"EW.EXEC_RO")
        reply_bulk(&writer, slice_of(database, write_decimal(database, view)))
        reply_bulk(&writer, buffer_slice(&t.commands))
        reply_bulk(&writer, buffer_slice(&t.versions))
        reply_raw(&writer, t.keys.data, t.keys.size)
        return writer.failed

    cdef void _exec(self, Connection* c, Reply* reply) noexcept nogil:
        if not c.transaction.open:
            reply_error(reply, b"ERR EXEC without MULTI")
            return
        if c.transaction.failed:
            reply_error(reply, b"EXECABORT Transaction discarded because of previous errors.")
        elif self.put_exec(c, &c.request):
            c.request.size = 0
            reply_error(reply, TRANSACTION_OOM)
        elif c.transaction.replays:
            pending_await(c, AWAITS_RESULTS)
        self.end(c)

    cdef void resume(self, Connection* c) noexcept nogil:
        cdef Transaction* t = &c.transaction
        cdef Reply writer = _writer(&c.output)
        writer.limit += c.output.size
        if c.pending.awaits == AWAITS_VERSIONS:
            self._take_versions(c, &writer)
        elif c.pending.awaits == AWAITS_RESULTS and c.captured.data[0] == c'*' and c.captured.data[1] != c'-':
            t.results, c.captured = c.captured, t.results
            t.command_at = 0
            t.result_at = _header_bytes(&t.results)
            reply_raw(&writer, t.results.data, t.result_at)
        elif c.pending.awaits == AWAITS_RESULTS:
            reply_raw(&writer, c.captured.data, c.captured.size)
        pending_await(c, AWAITS_NOTHING)
        buffer_reset(&c.captured)
        self._replay(c, &writer)
        if writer.failed:
            self.connections.drop(c)

    cdef void _replay(self, Connection* c, Reply* reply) noexcept nogil:
        """Copy results to the output, up to the next command that this node has to run."""
        cdef Transaction* t = &c.transaction
        cdef ReplyScan scan
        cdef size_t consumed = 0
        cdef const uint8_t* text
        while t.result_at < t.results.size and c.request.size == 0 and not reply.failed:
            memset(&scan, 0, sizeof(scan))
            text = t.commands.data + t.command_at
            if (
                parser_next(&self.parser, text, t.commands.size - t.command_at, &consumed) != Parsed.PARSE_COMMAND
                or reply_scan(&scan, t.results.data + t.result_at, t.results.size - t.result_at) != Parsed.PARSE_COMMAND
            ):
                reply.failed = True
            elif runs_at_client(command_of(self.parser.args, self.parser.count)):
                reply.failed |= put_bytes(&c.request, text, consumed)
                if is_word(self.parser.args[0], b"WAIT"):
                    pending_limit(c, WAIT_NS)   # nothing blocks within a transaction
            else:
                reply_raw(reply, t.results.data + t.result_at, scan.at)
            t.command_at += consumed
            t.result_at += scan.at
        parser_restart(&self.parser)
        if c.request.size == 0:
            buffer_reset(&t.results)
            buffer_reset(&t.commands)
