"""Keeps a pulled state back until the transactions that it includes can be applied with it, in one atomic group.

That group is *fused* from consecutive groups of one origin. A point-in-time restore may cut it between two of them, so
changes are marked if their group ends in their millisecond, and the next one ends later. All of them have the mark,
because a sharded receiver gets only some.
"""

from everwrite.crdt.change cimport Change

cdef bint ends_fused_group(const Change* change) noexcept nogil
