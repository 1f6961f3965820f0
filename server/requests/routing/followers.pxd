"""Which followers get this node's writes at once, so that their acknowledgements release the held replies.

Each of them costs a batch and an fsync, so they are few: a follower that shares more of this node's partitions is
preferred, unless it has just been slow. The others get fewer, larger batches. Safety does not depend on the choice.
"""

cimport cython
from libc.stdint cimport int64_t, uint64_t

from everwrite.server.requests.routing.held_replies cimport HeldReplies
from everwrite.server.requests.routing.quorums cimport MEMBERS_MAX, Quorums


@cython.final
cdef class Followers:
    cdef HeldReplies replies
    cdef Quorums quorums
    cdef int weights[MEMBERS_MAX]               # partitions of this leader that the member holds
    cdef int64_t slow_until_ns[MEMBERS_MAX]     # monotonic
    cdef int64_t slow_at_ns[MEMBERS_MAX]        # when the member was last found slow
    cdef int64_t avoided_ns[MEMBERS_MAX]        # how long the member was avoided last time
    cdef int64_t switched_ns                    # when any member was last found slow

    # A small set of other members whose acknowledgements would release all held replies, as a bit mask.
    cdef uint64_t awaited(self) noexcept nogil
    # Leaders or the ring have changed.
    cdef void weigh(self) noexcept nogil
    # The members have other numbers.
    cdef void forget(self) noexcept nogil
    # Call it every 20 ms while replies are held. Returns whether others are awaited now.
    cdef bint note_slow(self, int64_t now) noexcept nogil

    cdef uint64_t _complete_quorum(self, uint64_t chosen, uint64_t replicas, int level, int64_t now) noexcept nogil
    cdef int _weight(self, int member, int rival, int64_t now) noexcept nogil
    cdef bint _is_better(self, int member, int other, int64_t now) noexcept nogil
    cdef void _avoid(self, int member, int64_t now) noexcept nogil
