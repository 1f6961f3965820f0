"""Counts the executed commands whose keys are in several partitions, and which cannot be divided.

They work while those partitions share a replica set, and get CROSSSLOT once a ring change has separated them.
"""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.server.commands.resp.dispatch cimport Command
from everwrite.server.commands.resp.resp cimport Parser
from everwrite.server.requests.routing.routes cimport Routes
from everwrite.util.coding cimport Slice


cdef enum:
    SPREADS_MAX = 64
    EXAMPLE_BYTES_MAX = 128


cdef struct Spread:
    # The count for one command in one database, with two keys of its latest call.
    int command
    int database
    uint64_t count
    int64_t last_ns         # monotonic
    uint8_t keys[2][EXAMPLE_BYTES_MAX]
    size_t sizes[2]
    size_t shared           # all keys of all counted calls start with this many bytes of `keys[0]`


@cython.final
cdef class KeySpread:
    cdef Routes routes
    cdef Spread spreads[SPREADS_MAX]    # when it is full, the longest unused entry is replaced
    cdef int used
    # Of the running command:
    cdef bint watching
    cdef Spread* counted                # its entry; NULL while all its keys are in one partition
    cdef size_t shared                  # all its keys so far start with this many bytes of `first`
    cdef int command
    cdef int64_t now_ns
    cdef Slice first                    # in the parser's input
    cdef int partition                  # of `first`; negative until it is needed

    # A command with several possible keys begins. Its keys are in stored form.
    cdef void begin(self, const Command* command, const Parser* parsed, int64_t now_ns) noexcept nogil
    # The running command, or its script, uses this stored key.
    cdef void note(self, Slice key) noexcept nogil

    cdef Spread* _entry(self, int database) noexcept nogil
