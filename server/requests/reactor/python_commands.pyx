"""Commands that Python answers; see python_commands.pxd."""

cimport cython

from cpython.bytes cimport PyBytes_FromStringAndSize

from everwrite.server.commands.resp.dispatch cimport Family
from everwrite.server.commands.resp.resp cimport reply_error
from everwrite.server.requests.connections.connection cimport (
    KEPT_BUFFER_BYTES, PENDING_DEFERRED, PENDING_HANDED, PENDING_NONE, Connection, is_dead, list_push, monotonic_ns,
)
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.connections.latency cimport latency_note
from everwrite.server.requests.connections.pending cimport pending_end, pending_enter
from everwrite.server.requests.connections.subscriptions cimport is_subscription, may_chain
from everwrite.util.coding cimport (
    Reader, Slice, buffer_free, buffer_init, buffer_slice, get_slice, get_varint, put_slice, put_u8, put_varint,
    reader_of,
)

import logging

from everwrite.server.commands.resp.resp import Error, encode


@cython.final
cdef class PythonCommands:
    """Passes commands to `handler`; see `Frontend`."""

    def __cinit__(self, Connections connections, handler):
        self.connections = connections
        self.handler = handler
        self.log = logging.getLogger("everwrite.frontend")
        buffer_init(&self.handed_args)

    def __dealloc__(self):
        buffer_free(&self.handed_args)

    cdef void hand_up(self, Connection* c, size_t bytes_max, bint unresolved) noexcept nogil:
        cdef size_t i, mark = self.handed_args.size
        cdef int failed = put_varint(&self.handed_args, c.parser.count + unresolved)
        if unresolved:
            failed |= put_varint(&self.handed_args, 1) | put_u8(&self.handed_args, 0)
        for i in range(c.parser.count):
            failed |= put_slice(&self.handed_args, c.parser.args[i])
            if failed or self.handed_args.size - mark > bytes_max:
                self.handed_args.size = mark
                pending_end(c)
                if failed:
                    reply_error(&self.connections.reply_writer, b"OOM out of memory; the command was not run")
                else:
                    reply_error(&self.connections.reply_writer, b"ERR the arguments are longer than this command takes")
                return
        pending_enter(c, PENDING_HANDED)
        list_push(&self.connections.handed, c)

    cdef int answer(self) except -1:
        cdef Reader reader = reader_of(buffer_slice(&self.handed_args))
        cdef Connection* c
        cdef Slice arg
        cdef size_t i
        for i in range(self.connections.handed.size):
            c = self.connections.handed.items[i]
            args = []
            for _ in range(get_varint(&reader)):
                arg = get_slice(&reader)
                args.append(PyBytes_FromStringAndSize(<const char*>arg.data, arg.size))
            if c.pushes.size and not (
                c.session.muted or c.transaction.results.size or is_subscription(c.counts.last_command)
            ):
                # The command may change the protocol or end the subscriptions. Confirmations queue as pushes.
                self.connections.append_pushes(c)
            if is_dead(c):
                continue
            try:
                answer = self.handler(self.connections.client_of(c), args)
            except Exception:
                self.log.exception("command %s failed", args[0])
                answer = encode(Error("ERR internal error: see the node's log"))
            # The handler may have used `Frontend.reply`.
            if c.pending.state == PENDING_HANDED:
                pending_enter(c, PENDING_DEFERRED if answer is None else PENDING_NONE)
            if answer is None and may_chain(c):
                self.connections.make_ready(c)
            if answer is None or is_dead(c):
                continue
            latency_note(
                &self.connections.latencies, Family.FAMILY_CONTROL, 1, monotonic_ns() - self.connections.now_ns
            )
            self.connections.append(c, answer)
            if not is_dead(c):
                self.connections.flush(c)
                self.connections.make_ready(c)
        self.connections.handed.size = 0
        self.handed_args.size = 0
        if self.handed_args.capacity > KEPT_BUFFER_BYTES:
            buffer_free(&self.handed_args)
        return 0
