"""Replies to forwarded commands that the forwarding node acts on.

The peer protocol carries plain RESP replies, so these outcomes travel as errors. Nodes of every release recognize them
by a fixed beginning, which is part of that protocol. They are written and recognized only here.
"""

from libc.string cimport memcmp, strlen

from everwrite.util.coding cimport Slice


cdef enum ReplyOutcome:
    OUTCOME_FINAL = 0           # the client gets it
    OUTCOME_BLOCKS = 1          # the attempt of a blocking command has found nothing; see blocking.pxd
    OUTCOME_UNROUTED = 2        # it was not run, because no node has taken it in time
    OUTCOME_READ_TIMEOUT = 3    # it has had no effect, because replicas did not answer
    OUTCOME_NOT_RUN = 4         # for another reason that may pass
    OUTCOME_DEPOSED = 5         # it has run, and its leader has lost the lease
    OUTCOME_NO_HOME = 6         # its home is absent or behind, or was lost before it answered


# Whole replies.
cdef const char* GONE
cdef const char* UNSERVED
# Error messages.
cdef const char* TOO_LATE
cdef const char* LEASE_LOST

cdef int outcome_of(Slice reply) noexcept nogil


cdef inline bint has_marker(Slice reply, const char* marker) noexcept nogil:
    return reply.size > strlen(marker) and memcmp(reply.data, marker, strlen(marker)) == 0
