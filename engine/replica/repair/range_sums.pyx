"""Sums over ranges of key hashes, for `reconcile`.

A *sum* has 16 bytes, and an *item* 24: the hash of a key and its sum. All numbers are little-endian. A range is named
by its first hash, the *prefix*, and by the number of upper `bits` that its hashes share.
"""

from libc.stdint cimport UINT64_MAX, uint8_t, uint64_t
from libc.string cimport memcmp

from everwrite.crdt.digest cimport LEAF_BITS, LEAVES, no_sum, sum_add
from everwrite.crdt.state cimport Sum
from everwrite.util.coding cimport load_u64, store_u64

cdef enum:
    RANGE_SUM_BYTES = 16
    RANGE_ITEM_BYTES = 24


cdef Py_ssize_t _items_below(bytes items, uint64_t bound) noexcept:
    cdef const uint8_t* data = items
    cdef Py_ssize_t low = 0, high = len(items) // RANGE_ITEM_BYTES, middle
    while low < high:
        middle = (low + high) // 2
        if load_u64(data + middle * RANGE_ITEM_BYTES) < bound:
            low = middle + 1
        else:
            high = middle
    return low


cdef (Py_ssize_t, Py_ssize_t) _range_bounds(bytes items, uint64_t prefix, int bits) noexcept:
    cdef uint64_t last = prefix | (UINT64_MAX >> bits if bits < 64 else 0)
    cdef Py_ssize_t end = len(items) // RANGE_ITEM_BYTES if last == UINT64_MAX else _items_below(items, last + 1)
    return _items_below(items, prefix), end


def item_bounds(bytes items not None, uint64_t prefix, int bits):
    """The start and end index of a range among `items`, which are in order of hash."""
    return _range_bounds(items, prefix, bits)


cdef void _store_sum(uint8_t* target, const uint8_t* first, Py_ssize_t count, Py_ssize_t stride) noexcept nogil:
    """Add `count` sums that are `stride` bytes apart."""
    cdef Sum total = no_sum()
    cdef Py_ssize_t i
    for i in range(count):
        sum_add(&total, Sum(load_u64(first + i * stride), load_u64(first + i * stride + 8)))
    store_u64(target, total.low)
    store_u64(target + 8, total.high)


def sums_of_items(bytes items not None, list prefixes not None, int bits):
    """The sum of each range."""
    cdef bytearray sums = bytearray(len(prefixes) * RANGE_SUM_BYTES)
    cdef const uint8_t* data = items
    cdef uint8_t* target = sums
    cdef Py_ssize_t start, end
    for prefix in prefixes:
        start, end = _range_bounds(items, prefix, bits)
        _store_sum(target, data + start * RANGE_ITEM_BYTES + 8, end - start, RANGE_ITEM_BYTES)
        target += RANGE_SUM_BYTES
    return bytes(sums)


def sums_of_leaves(bytes leaves not None, list prefixes not None, int bits):
    """The sum of each range, which is no finer than a leaf, from the sums of all leaves."""
    if len(leaves) != LEAVES * RANGE_SUM_BYTES or not 0 <= bits <= LEAF_BITS:
        raise ValueError(f"{len(leaves)} bytes of leaves have no ranges of {bits} bits")
    cdef bytearray sums = bytearray(len(prefixes) * RANGE_SUM_BYTES)
    cdef const uint8_t* data = leaves
    cdef uint8_t* target = sums
    cdef uint64_t prefix, count = 1 << (LEAF_BITS - bits)
    for prefix in prefixes:
        _store_sum(target, data + ((prefix >> (64 - LEAF_BITS)) & -count) * RANGE_SUM_BYTES, count, RANGE_SUM_BYTES)
        target += RANGE_SUM_BYTES
    return bytes(sums)


def counted_items(bytes items not None, uint64_t prefix, int bits):
    """The items of a range whose sums are not zero."""
    cdef const uint8_t* data = items
    cdef Py_ssize_t start, end, at
    start, end = _range_bounds(items, prefix, bits)
    runs = []
    for at in range(start, end):
        if not load_u64(data + at * RANGE_ITEM_BYTES + 8) | load_u64(data + at * RANGE_ITEM_BYTES + 16):
            runs.append(data[start * RANGE_ITEM_BYTES : at * RANGE_ITEM_BYTES])
            start = at + 1
    runs.append(data[start * RANGE_ITEM_BYTES : end * RANGE_ITEM_BYTES])
    return b"".join(runs)


def differing_ranges(list prefixes not None, bytes mine not None, bytes theirs not None):
    """The prefixes whose two sums differ."""
    if not len(mine) == len(theirs) == len(prefixes) * RANGE_SUM_BYTES:
        raise ValueError("each range needs one sum from each side")
    cdef const uint8_t* left = mine
    cdef const uint8_t* right = theirs
    cdef Py_ssize_t i
    found = []
    for i in range(len(prefixes)):
        if memcmp(left + i * RANGE_SUM_BYTES, right + i * RANGE_SUM_BYTES, RANGE_SUM_BYTES):
            found.append(prefixes[i])
    return found
