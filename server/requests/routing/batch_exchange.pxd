"""Sending batches of forwarded commands, and matching replies to them."""

cimport cython
from libc.stdint cimport int64_t

from everwrite.server.requests.connections.connection cimport Slot
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.routing.batches cimport Batch
from everwrite.server.requests.routing.caching cimport Caching
from everwrite.server.requests.routing.forward_queue cimport ForwardQueue
from everwrite.server.requests.routing.leaders cimport Leaders
from everwrite.server.requests.routing.pacing cimport Pacing
from everwrite.server.requests.routing.routes cimport Routes
from everwrite.server.requests.routing.shared_batches cimport SharedBatches
from everwrite.server.requests.routing.waves cimport Waves
from everwrite.util.coding cimport Slice


@cython.final
cdef class BatchExchange:
    cdef ForwardQueue queue
    cdef Connections connections
    cdef Leaders leaders
    cdef Routes routes
    cdef Caching caching
    cdef object peers                   # see `Frontend`
    cdef dict tenures                   # (origin, start) of each member's newest tenure
    cdef Pacing pacing
    cdef SharedBatches shared
    cdef Waves waves
    cdef int64_t due_ns                 # when `send` has to be called for batches that are held back; 0: none are

    # Hand out the replies of connections without a socket, and send the batches that were gathered.
    cdef int send(self) except -1

    cdef int _hand_out(self) except -1
    cdef bint _wave_holds(self, int64_t now) noexcept
    cdef bint _follows_writes(self, const Batch* batch, int64_t now) noexcept nogil
    cdef int64_t _next_departure(self, const Batch* batch) noexcept nogil
    cdef int _send(self, Batch* batch, int64_t now) except -1
    cdef int _send_away(self, Batch* batch, int flags) except -1
    cdef int _take_replies(self, Batch* batch, Slice replies) noexcept nogil
    cdef void _take_returned(self, Batch* batch, size_t end, int refusal) noexcept nogil
    cdef bint _take_reply(self, Batch* batch, size_t index, Slice reply) noexcept nogil
    cdef bint _take_session_reply(self, Batch* batch, Slot* slot, Slice reply) noexcept nogil
