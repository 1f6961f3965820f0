"""Counts replies and errors as they leave for a client's socket.

Only there is a reply final: it may come from another node or from Python, and a held one may still become an error.
"""

cimport cython
from libc.stdint cimport uint64_t

from everwrite.server.requests.connections.connection cimport Connection, output_waiting


cdef enum:
    SENT_CODES_MAX = 64
    SENT_CODE_BYTES_MAX = 31


cdef struct SentCode:
    char code[SENT_CODE_BYTES_MAX + 1]
    uint64_t count


@cython.final
cdef class ReplyCounts:
    cdef readonly uint64_t replies
    cdef SentCode codes[SENT_CODES_MAX]     # the first is ERR
    cdef size_t code_count

    # Count the unsent output behind `c.scan.counted`.
    cdef void count(self, Connection* c) noexcept nogil

    cdef inline void note_sent(self, Connection* c) noexcept nogil:
        """After `count` and a send: what is left of the output has been counted."""
        c.scan.counted = output_waiting(c)
