"""The latest ranges of the log that hold only changes of one other store, so that streams need not read them.

A cache in memory. Invariants: a range is whole frames of one segment, but not its first; ranges are in log order.
Thread safety: needs the store's lock.
"""

from libc.stdint cimport uint64_t

cdef enum:
    FOREIGN_RANGES = 128


cdef struct ForeignRange:
    uint64_t start
    uint64_t end
    uint64_t store_id


cdef struct ForeignRanges:
    # All zeros is empty.
    ForeignRange ring[FOREIGN_RANGES]
    uint64_t count              # ever added


cdef inline void foreign_add(ForeignRanges* ranges, ForeignRange added) noexcept nogil:
    ranges.ring[ranges.count % FOREIGN_RANGES] = added
    ranges.count += 1


cdef inline ForeignRange foreign_after(const ForeignRanges* ranges, uint64_t position) noexcept nogil:
    """The first range that ends after `position`; without one, an empty range beyond any log."""
    cdef uint64_t low = ranges.count - min(ranges.count, <uint64_t>FOREIGN_RANGES), high = ranges.count, middle
    while low < high:
        middle = (low + high) // 2
        if ranges.ring[middle % FOREIGN_RANGES].end <= position:
            low = middle + 1
        else:
            high = middle
    return ranges.ring[low % FOREIGN_RANGES] if low < ranges.count else ForeignRange(<uint64_t>-1, <uint64_t>-1, 0)
