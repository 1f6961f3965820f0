"""Rounds: receive from the sockets that are ready, execute under one lock of the store, commit, send the replies."""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.server.common.util.poller cimport POLL_EVENTS_MAX, PollEvent
from everwrite.server.requests.connections.connection cimport Connection
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.reactor.evictions cimport Evictions
from everwrite.server.requests.reactor.executor cimport Executor
from everwrite.server.requests.reactor.store_round cimport StoreRound
from everwrite.server.requests.routing.held_replies cimport HeldReplies


cdef enum:
    TICK_NS_MAX = 2000000


@cython.final
cdef class Rounds:
    cdef Connections connections
    cdef Executor executor
    cdef StoreRound round
    cdef Evictions evictions
    cdef HeldReplies replies
    cdef uint8_t* received              # RECEIVE_BYTES, shared by all connections
    cdef PollEvent events[POLL_EVENTS_MAX]
    cdef int64_t round_ns               # what the next round may take
    cdef bint wrote                     # there is more in the log to replicate; the frontend resets it
    cdef bint synced                    # the syncer has finished a commit during this round
    cdef int64_t commit_ns              # what the last inline commit took
    cdef int pause_backoff              # 2^n - 1 after n pauses in a row without a request
    cdef int pauses_to_skip
    cdef uint64_t bytes_received
    cdef uint64_t count
    cdef uint64_t commits

    # Run at most `left` rounds: until nothing is ready (False), or a limit is reached or Python is needed (True).
    cdef bint run(self, int* left) noexcept nogil

    cdef bint _run(self, int* left) noexcept nogil
    cdef bint _pause(self) noexcept nogil
    cdef bint _has_pending(self) noexcept nogil
    cdef int64_t _share_ns(self) noexcept nogil
    cdef int _round(self) noexcept nogil
    cdef void _serve(self, int count) noexcept nogil
    cdef int _commit(self) noexcept nogil
    cdef void _finish_round(self) noexcept nogil
    cdef void _receive(self, Connection* c) noexcept nogil
    cdef void _receive_paused(self, Connection* c) noexcept nogil
    cdef void _receive_blocked(self, Connection* c) noexcept nogil
