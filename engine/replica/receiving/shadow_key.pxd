"""A private copy of one key, which takes a state in steps while the store goes on serving and changing the original.

The copy is a snapshot of the store under a memtable of its own. The store's later changes of the key are read from the
log and merged after the state, which gives the same result because the join commutes. Each entry that the store writes
meanwhile is also written to that memtable, with the copy's value. So on top of the store, the memtable shows the copy.

Thread safety: needs the store's lock. Methods raise StorageError, after which the object is of no use.
"""

cimport cython
from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.change cimport Change
from everwrite.crdt.state cimport KIND_LAST
from everwrite.keys.elements cimport StateCursor
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.log.log_reader cimport LogReader
from everwrite.replica.receiving.watched_lsm cimport KeyWatch
from everwrite.storage.spool cimport Spool
from everwrite.util.coding cimport Buffer, Reader, Slice


cdef struct ParsedState:
    Change change
    Slice elements[KIND_LAST + 1]       # its parts, by kind


@cython.final
cdef class ShadowKey:
    cdef Keyspace keys, shadow
    cdef const ParsedState* state
    cdef KeyWatch watch
    cdef bint is_unfilled
    cdef bint takes_clears              # else a clear or a state among the changes makes it stale
    cdef readonly bint has_changed      # the store has logged a change of the key

    # The sweep.
    cdef int kind                       # above KIND_LAST: it is done
    cdef StateCursor theirs
    cdef Buffer place
    cdef int64_t growth

    # The store's changes.
    cdef dict context                   # of the store's head, when the log was last read to its end
    cdef uint64_t read_to
    cdef LogReader reader
    cdef Spool collected, replaying     # of slices
    cdef Reader unreplayed

    cdef int begin(self, const ParsedState* state, bint takes_clears) except -1
    cdef void end(self) noexcept                            # it must follow `begin`
    cdef bint is_stale(self) except -1                      # then it has to be made anew
    cdef bint step(self, int64_t budget) except -1          # returns whether the copy is still behind
    cdef int load(self, Keyspace keys) except -1

    cdef int _shield_written(self) except -1
    cdef bint _read_log(self, int64_t budget) except -1
    cdef int _collect(self, Slice payload) noexcept nogil
    cdef int _sweep_on(self, int64_t budget) except -1
    cdef int _next_kind(self) except -1
    cdef bint _replay_on(self, int64_t budget) except -1
