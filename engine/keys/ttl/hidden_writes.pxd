"""Keeps the elements of ended lifetimes out of their collections; see crdt/ttl/lifetimes.pxd.

What is hidden lies in elements of KIND_HIDDEN, so reads, counts and ranks need not skip it. Moving it there or back is
no update, and is not logged. A write lies alone, under its dot, because every lifetime may have written its element.
Increments, and writes that depend on others, form the element's hidden *side*. An empty *pointer* under each of their
dots leads to it, and may outlive it.

Invariant: between merges, exactly the writes and live increments before their run's cut are hidden.
Thread safety: needs the lock. Functions are about the loaded key, and return a `Status`.
"""

from everwrite.crdt.change cimport Change
from everwrite.crdt.clock cimport Dot
from everwrite.crdt.join cimport Seen
from everwrite.crdt.state cimport Element, Head
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice

cdef bint has_dependent_writes(int kind) noexcept nogil
# The dot by which a write in a hidden side belongs to a lifetime. An amount goes with its bounded counter's creation.
cdef Dot lifetime_dot(Slice side_name, Dot write) noexcept nogil
# Add the writes and rows of an element's shown side, and then of its hidden one. States are joined as such wholes.
cdef int add_side(Element* whole, const Element* side) noexcept nogil
# `rule` is the head that says what is hidden; with NULL, nothing is.
cdef int hide_writes(Keyspace keys, const Head* rule) noexcept nogil
cdef int reveal_writes(Keyspace keys, const Head* rule, Dot only) noexcept nogil    # `only` with origin 0: of any dot
cdef int reveal_sides(Keyspace keys) noexcept nogil
# Apply the rule to the elements that a delta names. With `only_joined`, just to those whose earlier writes it refers
# to. Without a rule it precedes the merge, and removes the lone writes that the delta names.
cdef int split_named(Keyspace keys, const Change* change, const Head* rule, bint only_joined) noexcept nogil
# Before the join with a state's encoded, shown element: show the writes that it shows, and hide those that it has seen.
cdef int align_element(Keyspace keys, int kind, Slice name, Slice theirs, const Seen* seen) noexcept nogil
# Before a clear: remove the lone writes that it has seen, and reveal the dependent ones. A clear of KIND_HIDDEN covers
# all kinds, and the archived runs.
cdef int clear_hidden(Keyspace keys, int kinds, const Seen* seen) noexcept nogil
