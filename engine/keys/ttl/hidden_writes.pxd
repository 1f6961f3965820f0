"""Keeps the elements of ended lifetimes out of their collections; see crdt/ttl/lifetimes.pxd.

A hidden write lies in an element of KIND_HIDDEN, whose name is the element's kind and name. So reads,
counts and ranks need not skip it. Moving a write there or back is no update, and is not logged.

Invariant: between merges, exactly the writes and live increments before their run's cut are hidden.
Thread safety: needs the lock. Functions are about the loaded key, and return a `Status`.
"""

from everwrite.crdt.change cimport Change
from everwrite.crdt.state cimport Element, Head
from everwrite.keys.data_type cimport DataType
from everwrite.keys.keyspace cimport Keyspace


cdef class HiddenPart(DataType):
    pass


cdef class EndedStatePart(DataType):
    pass


# Add the writes and rows of an element's shown side, and then of its hidden one. States are joined as such wholes.
cdef int add_side(Element* whole, const Element* side) noexcept nogil
# `rule` is the head that says what is hidden; with NULL, nothing is.
cdef int hide_writes(Keyspace keys, const Head* rule) noexcept nogil
cdef int reveal_writes(Keyspace keys, const Head* rule) noexcept nogil
# Both, for the elements that a delta names. With `only_joined`, just those whose earlier writes it refers to.
cdef int split_named(Keyspace keys, const Change* change, const Head* rule, bint only_joined) noexcept nogil

# The parts of a delta that remove hidden writes. All of them, and whatever else the store has seen of the elements:
cdef int put_hidden_removals(Keyspace keys, bint with_register) noexcept nogil
cdef int put_hidden_string(Keyspace keys, bint with_register) noexcept nogil
# Some of the elements' writes before their run's cut. Returns 1 if it has not looked at all.
cdef int put_cut_elements(Keyspace keys, bint follows_writes) noexcept nogil
