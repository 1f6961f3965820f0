"""Sorting keys by eight bytes at a time.

Entries lie in the order of their arrival, all over the memory of their table: whoever compares two of them mostly waits
for both. So first the heads alone are sorted, by a step of distribution and then quicksort; the entries behind equal
heads are looked at after that, and asked for ahead.
"""

from libc.stdint cimport uint64_t
from libc.stdlib cimport free, malloc
from libc.string cimport memset

from everwrite.storage.memtable cimport KEY_SIZE_MASK, Entry, entry_key
from everwrite.util.coding cimport Slice, slice_compare, slice_of
from everwrite.util.key_order cimport common_prefix, key_head
from everwrite.util.prefetch cimport prefetch_line

cdef enum:
    INSERTION_SORT_LIMIT = 12
    BUCKETS = 1 << 11
    DISTRIBUTED = 4 * BUCKETS          # fewer items gain nothing by it
    SORT_AHEAD = 16                         # items between asking the processor for an entry and looking at it


cdef inline uint64_t _random(uint64_t* state) noexcept nogil:
    state[0] ^= state[0] << 13
    state[0] ^= state[0] >> 7
    state[0] ^= state[0] << 17
    return state[0]


cdef inline void _ask_for(const Entry* e) noexcept nogil:
    prefetch_line(e)
    prefetch_line(<const char*>e + 40)


# ---- heads alone ----

cdef void _sort_heads(Sortable* items, size_t size, uint64_t* random) noexcept nogil:
    """Quicksort by the heads. The pivot is random, so that no client can choose keys that make it quadratic."""
    cdef size_t below
    cdef size_t i
    cdef size_t above
    cdef uint64_t pivot
    cdef Sortable item
    while size > INSERTION_SORT_LIMIT:
        pivot = items[_random(random) % size].head
        below = 0
        i = 0
        above = size
        while i < above:
            item = items[i]
            if item.head < pivot:
                items[i] = items[below]
                items[below] = item
                below += 1
                i += 1
            elif item.head > pivot:
                above -= 1
                items[i] = items[above]
                items[above] = item
            else:
                i += 1
        # The smaller part by recursion: the depth stays below log2(size).
        if below < size - above:
            _sort_heads(items, below, random)
            items += above
            size -= above
        else:
            _sort_heads(items + above, size - above, random)
            size = below
    for i in range(1, size):
        item = items[i]
        below = i
        while below > 0 and items[below - 1].head > item.head:
            items[below] = items[below - 1]
            below -= 1
        items[below] = item


cdef void _distribute(const Sortable* items, Sortable* into, size_t size, uint64_t* random) noexcept nogil:
    """Sort by the heads: first into parts of their range, which are even for random keys, then each part."""
    cdef size_t ends[BUCKETS]
    cdef uint64_t smallest = items[0].head
    cdef uint64_t largest = smallest
    cdef unsigned shift = 0
    cdef size_t total = 0
    cdef size_t count
    cdef size_t i
    for i in range(size):
        smallest = min(smallest, items[i].head)
        largest = max(largest, items[i].head)
    while (largest - smallest) >> shift >= BUCKETS:
        shift += 1
    memset(ends, 0, sizeof(ends))
    for i in range(size):
        ends[(items[i].head - smallest) >> shift] += 1
    for i in range(BUCKETS):
        count = ends[i]
        ends[i] = total
        total += count
    for i in range(size):
        count = (items[i].head - smallest) >> shift
        into[ends[count]] = items[i]
        ends[count] += 1
    total = 0
    for i in range(BUCKETS):
        _sort_heads(into + total, ends[i] - total, random)
        total = ends[i]


# ---- keys behind equal heads: multikey quicksort (Bentley and Sedgewick 1997) on eight bytes at a time ----

cdef void _sort_few(Sortable* items, size_t size) noexcept nogil:
    cdef size_t i
    cdef size_t j
    cdef Sortable item
    for i in range(1, size):
        item = items[i]
        j = i
        while j > 0 and slice_compare(entry_key(items[j - 1].entry), entry_key(item.entry)) > 0:
            items[j] = items[j - 1]
            j -= 1
        items[j] = item


cdef void _set_heads(Sortable* items, size_t size, size_t skip) noexcept nogil:
    cdef size_t i
    for i in range(size):
        items[i].head = key_head(entry_key(items[i].entry), skip)


cdef size_t _common_of_all(Sortable* items, size_t size, size_t known) noexcept nogil:
    """How many bytes the keys share, of which the first `known` needn't be looked at."""
    cdef Slice first = entry_key(items[0].entry)
    cdef Slice other
    cdef size_t common = first.size - known
    cdef size_t i
    first = slice_of(first.data + known, common)
    for i in range(1, size):
        if common == 0:
            break
        other = entry_key(items[i].entry)
        common = common_prefix(first, slice_of(other.data + known, other.size - known), common)
    return known + common


cdef size_t _put_short_first(Sortable* items, size_t size, size_t skip) noexcept nogil:
    """Bring the keys to the front, in order, that end within their heads. Returns how many.

    A head has zeros behind the key's end: equal heads may be of keys that only differ in how many zeros they end with.
    There are eight of them at most, and they come before all keys that go on.
    """
    cdef size_t found = 0
    cdef size_t i
    cdef Sortable item
    for i in range(size):
        if (items[i].entry.key_flags & KEY_SIZE_MASK) < skip + 8:
            item = items[i]
            items[i] = items[found]
            items[found] = item
            found += 1
    _sort_few(items, found)
    return found


cdef inline size_t _run_end(const Sortable* items, size_t start, size_t size) noexcept nogil:
    """Where the heads end that equal the one at `start`."""
    cdef size_t i = start + 1
    while i < size and items[i].head == items[start].head:
        i += 1
    return i


cdef void _sort_equal(Sortable* items, size_t size, size_t skip, uint64_t* random) noexcept nogil:
    """Sort distinct keys that share their first `skip` bytes and the heads behind them. The heads change.

    Of the runs with equal heads that are found behind these, the largest is left to the loop, the others to recursion:
    the depth stays below log2(size).
    """
    cdef size_t largest
    cdef size_t largest_size
    cdef size_t start
    cdef size_t end
    while size > INSERTION_SORT_LIMIT:
        start = _put_short_first(items, size, skip)
        items += start
        size -= start
        skip = _common_of_all(items, size, skip + 8)
        _set_heads(items, size, skip)
        _sort_heads(items, size, random)
        largest = largest_size = start = 0
        while start < size:
            end = _run_end(items, start, size)
            if end - start > largest_size:
                largest = start
                largest_size = end - start
            start = end
        start = 0
        while start < size:
            end = _run_end(items, start, size)
            if start != largest and end - start > 1:
                _sort_equal(items + start, end - start, skip, random)
            start = end
        items += largest
        size = largest_size
    _sort_few(items, size)


cdef void _sort_ties(Sortable* items, size_t size, size_t skip, uint64_t* random) noexcept nogil:
    """Sort what lies behind equal heads, where those are in order. The heads stay as they are."""
    cdef size_t start = 0
    cdef size_t i
    cdef uint64_t head
    for i in range(1, size + 1):
        if i + SORT_AHEAD < size and items[i + SORT_AHEAD].head == items[i + SORT_AHEAD - 1].head:
            _ask_for(items[i + SORT_AHEAD - 1].entry)
            _ask_for(items[i + SORT_AHEAD].entry)
        if i < size and items[i].head == items[start].head:
            continue
        head = items[start].head
        if i - start > 1:
            _sort_equal(items + start, i - start, skip, random)
        while start < i:
            items[start].head = head
            start += 1


cdef Sortable* sort_entries(Entry** entries, size_t count, uint64_t seed, size_t* skip) noexcept nogil:
    cdef Sortable* items = <Sortable*>malloc(count * sizeof(Sortable))
    cdef Sortable* spread = NULL
    cdef uint64_t random = seed | 1
    cdef size_t i
    if items == NULL:
        return NULL
    for i in range(count):
        items[i].entry = entries[i]
    skip[0] = _common_of_all(items, count, 0)
    _set_heads(items, count, skip[0])
    if count >= DISTRIBUTED:
        spread = <Sortable*>malloc(count * sizeof(Sortable))
    if spread != NULL:
        _distribute(items, spread, count, &random)
        free(items)
        items = spread
    else:
        _sort_heads(items, count, &random)
    _sort_ties(items, count, skip[0], &random)
    return items
