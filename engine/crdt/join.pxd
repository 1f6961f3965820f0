"""THE join. Nothing else in the system merges two states.

Laws, for every function here: associative, commutative, idempotent; `mine` only grows in
the lattice's order. A state or delta arrives decoded; `Seen` is the causal context it
brings: exact dots for a delta, a version vector (the contexts of rows) for a full state.
Almeida, Shoker, Baquero: Delta state replicated data types (2018).
"""

from libc.stdint cimport uint64_t

from everwrite.crdt.clock cimport Dot
from everwrite.crdt.state cimport Element, Head, Replacement, Row
from everwrite.util.coding cimport Slice


cdef struct Seen:
    const Row* rows            # a full state's context, or NULL
    size_t row_count
    const unsigned char* dots  # 16 bytes each: a delta's removed dots or a clear's vector
    size_t dot_count
    bint vector                # the dots are a version vector: each covers its origin up to its timestamp
    Dot own                    # a delta's own dot


cdef enum Outcome:
    UNCHANGED = 0
    CHANGED = 1
    CONFLICT = 2               # added to CHANGED or UNCHANGED: concurrent writes met


cdef bint seen_covers(const Seen* seen, Dot dot) noexcept nogil
cdef bint has_dot(const Element* element, Dot dot) noexcept nogil
# Rows of a head, which carry its context, or those that a delta brings, which carry none.
cdef int join_rows(Row** mine, size_t* size, size_t* capacity, const Row* theirs, size_t count) noexcept nogil
# Put a row in its place among its origin's totals. Unlike a join, its floor resets none of the others. A `Status`.
cdef int add_total(Row** rows, size_t* size, size_t* capacity, const Row* row) noexcept nogil
cdef bint drop_empty_rows(Element* element) noexcept nogil   # returns whether anything is left of it
cdef int join_register(
    Head* mine, Dot dot, bint tombstone, Slice value, Dot over, uint64_t rank, bint yields
) noexcept nogil
cdef int join_expiry(Head* mine, Dot dot, long long deadline, int condition=*) noexcept nogil
# The newer one stays, and the other is returned. The caller has to remove that one's writes from the elements.
cdef Replacement join_replacement(Head* mine, Replacement theirs) noexcept nogil
cdef int join_head(Head* mine, const Head* theirs) noexcept nogil
cdef int join_element(
    Element* mine, const Row* context, size_t context_size, const Element* theirs, const Seen* seen
) noexcept nogil
