"""Keeps the elements of ended lifetimes out of their collections; see crdt/ttl/lifetimes.pxd.

A write before the key's cut lies in an element of KIND_HIDDEN, whose name is the element's kind and name. So reads,
counts and ranks need not skip it. Moving a write there or back is no update, and is not logged.

Invariant: between merges, exactly the writes and live increments before the cut are hidden.
Thread safety: needs the lock. Functions are about the loaded key, and return a `Status`.
"""

from libc.stdint cimport uint64_t

from everwrite.crdt.change cimport Change
from everwrite.keys.data_type cimport DataType
from everwrite.keys.keyspace cimport Keyspace


cdef class HiddenPart(DataType):
    pass


cdef class EndedStatePart(DataType):
    pass


cdef int hide_writes(Keyspace keys, uint64_t cut) noexcept nogil       # the visible ones before `cut`
cdef int reveal_writes(Keyspace keys, uint64_t cut) noexcept nogil     # the hidden ones from `cut` on
# Both, for the elements that a delta names. With `only_joined`, just those whose earlier writes it refers to.
cdef int split_named(Keyspace keys, const Change* change, uint64_t cut, bint only_joined) noexcept nogil
# Before the sweep with the state in `keys.theirs`: hide what that hides, so that equal writes meet in one element.
cdef int align_with_state(Keyspace keys) noexcept nogil
cdef int put_hidden_removals(Keyspace keys) noexcept nogil      # the parts of a delta that remove all hidden writes
cdef int put_outlasted_removals(Keyspace keys) noexcept nogil   # those for the writes that end at `Lifetime.outlasted`
