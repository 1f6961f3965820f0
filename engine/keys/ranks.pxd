"""The index of ranks of sorted sets, sequences and documents: which element has a rank, and which rank a place has.

A B+ tree of counts over the order of the live elements (Bayer and McCreight 1972, with the subtree sizes of Knuth,
The Art of Computer Programming 3, 6.2.3), whose nodes aren't pages: each branch is an entry of the store, so that it
shares memory, files, snapshots and undoing with the elements. A *place* is what elements are ordered by, as bytes:
score and member, position or path. A *span* of level 1 reaches from its place to that of the next one of its level; its
entry holds how many live elements lie in it. A span of level 2 holds spans of level 1, and so on: its *steps*.

An entry is: space byte, length of the key (4 bytes, big-endian), key, kind, level (from 1), place; the value is the
count (8 bytes). The head of the key tells the number of levels. The index is derived and local, made at the first
question that a walk wouldn't answer quickly, from then on written in the same step as the elements, and dropped when
the collection becomes small or is cleared.

Invariants, while the head tells of levels: each level begins with a span at the empty place; the places of a level are
among those of the level below; a count is the sum of the steps' counts; no span, nor the highest level as a whole, has
more than SPAN_MAX steps; without levels there is no entry.
Thread safety: everything needs the keyspace's lock.
"""

from libc.stdint cimport uint64_t

from everwrite.crdt.state cimport Element
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.walk cimport Walk
from everwrite.util.coding cimport Slice


cdef enum:
    SPAN_MAX = 128             # steps of a span; one with more is split in the middle
    SPAN_MIN = 32              # one with fewer is joined to a neighbour under the same span
    SPAN_JOINED = 96           # ... unless both together have more than this; also what a new index fills
    NEAR = 128                 # up to so many elements from an end are walked
    RANKED_FROM = 256          # live elements of a collection that gets an index
    RANKED_UNTIL = 64          # ... and that loses it again
    RANKED_LARGE = 65536       # an index of so many elements is worth a table file before the next start


cdef struct Level:
    # A walk along a level of the loaded key's order: of level 0, the elements themselves.
    Walk walk
    Element element            # of a document, to tell whether it is live
    bint counted               # its entries hold counts
    Slice place                # where it stands; borrowed, until it moves
    uint64_t count             # elements of the span; 1 for an element


cdef struct Extent:
    # Where a span begins and the next one of its level does.
    Slice first
    Slice end
    bint open                  # there is no next one
    uint64_t elements


# How many live elements of the loaded key lie before a place, be it taken or not.
cdef int rank_of(Keyspace keys, int kind, Slice place, uint64_t* rank) noexcept nogil
# The place of the live element with this rank, into place_found: 1, or 0 when there are no more.
cdef int rank_find(Keyspace keys, int kind, uint64_t rank) noexcept nogil
# A live element has come to (1) or gone from (-1) a place of the loaded key: order, head and count tell already.
cdef int rank_note(Keyspace keys, int kind, Slice place, int difference) noexcept nogil
cdef int rank_drop(Keyspace keys, int kind) noexcept nogil
# Store the loaded head, in which only `levels` has changed.
cdef int put_ranked_head(Keyspace keys) noexcept nogil
