"""Answers clients from within a script that has run for longer than `busy-reply-threshold`.

The round that runs the script is still open, so nothing here uses the store, and the connections of that round whose
replies wait for its commit are left alone. So is every connection that is owed a reply.
"""

cimport cython
from libc.stdint cimport uint8_t

from everwrite.server.commands.resp.dispatch cimport Command
from everwrite.server.commands.resp.resp cimport Reply
from everwrite.server.commands.scripting.interpreter cimport BusyHandler
from everwrite.server.requests.connections.connection cimport RECEIVE_BYTES, Connection
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.reactor.executor cimport Executor
from everwrite.util.coding cimport Slice


@cython.final
cdef class BusyReplies(BusyHandler):
    cdef Executor executor
    cdef Connections connections
    cdef uint8_t received[RECEIVE_BYTES]    # the round's own buffer may hold the running command
    cdef object answer_kills                # see `Frontend`; None: there are no other nodes
    # Of the script:
    cdef bint is_function
    cdef bint wrote
    cdef bint stops

    cdef void _send_earlier_replies(self) noexcept nogil
    cdef void _answer_peers(self) noexcept with gil
    cdef const char* _kill(self, bint is_function) noexcept nogil
    cdef void _receive(self, Connection* c) noexcept nogil
    cdef void _answer_waiting(self, Connection* c) noexcept nogil
    cdef void _answer(self, Connection* c, Slice text, Reply* reply) noexcept nogil
    cdef void _refuse(self, Connection* c, const Command* command, Reply* reply) noexcept nogil
    cdef void _ask_python(self, Connection* c, Reply* reply) noexcept with gil
