"""Decides which commands of Redis Cluster clients get MOVED, and keeps data commands off the sentinel port.

A redirect is only an optimization, because every node can forward. So a command is redirected only if its client can
follow: all of its keys have one slot, that slot places them, and another node that this one reaches leads it.
A stranded node (discovery/stranding.py) cannot forward, and redirects to a replica that it does not reach.
"""

cimport cython

from everwrite.server.commands.resp.dispatch cimport Command
from everwrite.server.requests.connections.connection cimport Connection
from everwrite.server.requests.routing.levels cimport Levels
from everwrite.server.requests.routing.routes cimport Routes

cdef enum:
    REDIRECT_ADDRESS_BYTES = 300
    MOVED_BYTES = 320


cdef struct RedirectTarget:
    char address[REDIRECT_ADDRESS_BYTES]


@cython.final
cdef class Redirects:
    cdef Routes routes
    cdef Levels levels
    cdef bint stranded
    cdef bytes memory                   # of `targets`
    cdef const RedirectTarget* targets
    cdef bytes numbered                 # the memory of `numbers`
    cdef const unsigned char* numbers   # by partition: 1 + the index of its target; 0: it has none
    cdef int partitions
    cdef char error[MOVED_BYTES]        # the reply, after `refuses` has returned true

    # Whether the parsed command is to be answered with `error`. Its keys must not be in stored form yet.
    cdef bint refuses(self, const Connection* c, const Command* command) noexcept nogil
    cdef bint _moves(self, const Connection* c, const Command* command) noexcept nogil
