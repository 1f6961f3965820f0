"""Joins large states in bounded steps, between which the store serves others.

The steps validate the state, write its log frames ahead, and join it into a `ShadowKey`. Nothing of that is visible or
durable. The last step splices the frames into the log and hands the shadow's memtable to the store.

Thread safety: needs the store's lock, except `LargeJoin.step` and `forget_idle`, which take it.
"""

cimport cython
from libc.stdint cimport uint64_t

from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.space.horizon cimport Settler


@cython.final
cdef class LargeJoins:
    cdef Keyspace keys
    cdef bint in_steps                  # the store's user takes the steps; see `Joining`
    cdef list joins
    # Freeing large files takes long, so these are left to `forget_idle`.
    cdef object spent
    cdef list handed_over               # a `_HeldMemtable` for each that the store still uses

    # If `in_steps`: a `Joining` while some of these states need more steps. Else None.
    cdef object unready(self, states)
    # Take all steps that these states still need. The two methods below follow under the same hold of the lock.
    cdef int prepare(self, states) except -1
    cdef uint64_t log_in_pieces(self, list states) except 0
    # As `Settler.join_state` if `logs`, else as `Settler.apply`.
    cdef int merge(self, Settler settler, state, bint logs) except? -1
    cdef void restart(self) noexcept    # something that the log does not show may have changed the keys
    cdef uint64_t lacking_bytes(self) noexcept      # of disk space, for a join that was refused
    cdef int forget_idle(self, bint all) except -1
