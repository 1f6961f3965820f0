"""Sorted sets: members with scores, in the order of the scores.

An element is a member; its dots carry scores that were set (little-endian float64), its rows
increments, as running totals of float64 in the 8 bytes of a total. What is shown is in `scores.pxd`.
The order is an index of its own: see order_index.pxd.
"""

from libc.stdint cimport int64_t, uint64_t

from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.walk cimport Walk
from everwrite.util.coding cimport Buffer, Slice


cdef enum SortedSetFlag:
    # When a score is written; else always.
    SCORE_NEW = 1          # only to members that aren't there
    SCORE_OLD = 2          # only to members that are there
    SCORE_GREATER = 4      # to a member that is there, only a greater one
    SCORE_LESS = 8         # ... only a smaller one


cdef struct Members:
    # An open walk along the order: see members_open.
    Walk walk
    uint64_t last          # the farthest score of interest, sortable


cdef enum:
    SELECTED_BYTES_MIN = 6     # what a reply or a change adds to a member


cdef enum BoundKind:
    BOUND_NONE = 0
    BOUND_INCLUDED = 1
    BOUND_EXCLUDED = 2


cdef struct NameBound:
    int kind               # a BoundKind
    Slice name


cdef struct MemberRange:
    # A run of consecutive members. Name bounds assume that all scores are equal; otherwise the run starts at the first
    # member within its start bound and ends before the first one beyond its end bound.
    double score_min       # both included
    double score_max
    NameBound name_min
    NameBound name_max
    bint reverse
    uint64_t offset        # members to skip, in the direction of the run
    uint64_t limit
    size_t bytes_max       # of the members of a selection, with SELECTED_BYTES_MIN for each


cdef struct Selection:
    # Copies of members, valid until the buffer that holds them changes.
    size_t count
    Slice* members
    double* scores


# *added counts new members, *changed also those whose score became another. One change; none when
# nothing is written.
cdef int op_sorted_set_add(
    Keyspace keys, Slice key, const Slice* members, const double* scores, size_t count, int flags,
    int64_t* added, int64_t* changed
) noexcept nogil
# *score: in, the amount (finite); out, the new score as stored. ERR_OVERFLOW when a sum isn't finite any more.
cdef int op_sorted_set_increment(Keyspace keys, Slice key, Slice member, double* score) noexcept nogil
cdef int op_sorted_set_score(Keyspace keys, Slice key, Slice member, double* score) noexcept nogil  # 1, 0

# How many members come before one that is there: 1, or 0 when it isn't.
cdef int op_sorted_set_rank(Keyspace keys, Slice key, Slice member, uint64_t* rank) noexcept nogil
# The member with so many before it, or, from the end, behind it: 1, or 0 when there is none.
cdef int op_sorted_set_at(
    Keyspace keys, Slice key, uint64_t rank, bint from_end, Slice* member, double* score
) noexcept nogil

# Members with scores from `first` to `last`, both included; in reverse, `first` is the greater.
# With `after`, the walk goes on behind the member `after` at score `first`.
# Returns 1 (*it is open), 0 (no such key, *it is NULL), or an error.
cdef int members_open(
    Keyspace keys, Slice key, double first, double last, bint reverse, const Slice* after, Members** it
) noexcept nogil
cdef int members_next(Keyspace keys, Members* it, Slice* member, double* score) noexcept nogil  # 1, 0 at the end
cdef void members_close(Keyspace keys, Members* it) noexcept nogil

cdef MemberRange all_members(bint reverse) noexcept nogil
# Copy the members of a range to `memory`, replacing its contents. 1, 0 when there is no such key, or an error:
# ERR_TOO_LARGE beyond `bytes_max`, usually after a megabyte has been copied.
cdef int op_sorted_set_select(
    Keyspace keys, Slice key, const MemberRange* wanted, Buffer* memory, Selection* found
) noexcept nogil
# How many members lie within the bounds of a forward range without an offset. 1, 0 no such key, or an error.
cdef int op_sorted_set_count_range(Keyspace keys, Slice key, const MemberRange* wanted, uint64_t* count) noexcept nogil
