"""Bounds the bytes of forwarded replies, so that a client with large ones delays only itself.

The target of a batch stops running it once its replies reach a limit (virtual_connections.pxd), and returns the rest.
The commands of clients with small replies go out again at once, in several batches, which soon separates them from the
others. Those of a client with large replies *wait* here until it has read the replies that it has. They then go in a
*paced* batch of their own. Only a few of these are in flight to each node, and short pipelines go first.

A leader also returns a write that Python would run, because it could not record the reply. That client's commands go
out again in an *unrecorded* batch of their own, and the others as above.

Invariants: a waiting batch has the slots of one connection, which pays for it, and is in no list of the `ForwardQueue`.
"""

cimport cython
from libc.stdint cimport int64_t, uint64_t

from everwrite.server.requests.connections.connection cimport Connection
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.routing.batches cimport Batch
from everwrite.server.requests.routing.forward_queue cimport ForwardQueue


@cython.final
cdef class Pacing:
    cdef ForwardQueue queue
    cdef Connections connections
    cdef Batch* waiting                 # in the order of their turns, which are in `opened_ns`
    cdef int64_t scan_ns                # monotonic time from which `release` looks at them again
    cdef unsigned int dealt             # connections that were given a lane
    cdef uint64_t paced                 # batches that have had to wait

    # Send on the commands slots[answered:end], which the batch's target has returned. `refusal`: a BatchRefusal.
    cdef void resume(self, Batch* batch, size_t end, int refusal) noexcept nogil
    # Move the waiting batches whose turn has come to the queue. Not within a round.
    cdef void release(self, int64_t now) noexcept nogil
    # Answer a connection's waiting commands with an error. Returns whether it is open, and waits for nothing else.
    cdef bint refuse(self, Connection* c, const char* error) noexcept nogil

    cdef void _hold(self, Batch* batch) noexcept nogil
    cdef Batch* _take(self, Batch** link) noexcept nogil
    cdef bint _is_backed_up(self, Connection* c, const Batch* batch) noexcept nogil
