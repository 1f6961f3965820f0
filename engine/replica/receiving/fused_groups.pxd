"""Keeps a pulled state back until the transactions that it includes can be applied with it, in one atomic group.

That group is *fused* from consecutive groups of one origin. A point-in-time restore may cut it between two of them, so
a change is marked if it ends one and the next one ends in a later millisecond.
"""

from everwrite.crdt.change cimport Change

cdef bint ends_fused_group(const Change* change) noexcept nogil
