"""Sets of ordered writes; see write_ranges.pxd."""

cimport cython
from libc.stdint cimport uint8_t, uint64_t
from libc.stdlib cimport calloc, free

from everwrite.crdt.change cimport Change, change_parse
from everwrite.crdt.clock cimport Dot
from everwrite.crdt.digest cimport LEAF_BITS
from everwrite.crdt.placement cimport PlacementRule
from everwrite.crdt.state cimport SPACE_USER
from everwrite.util.coding cimport Buffer, Reader, Slice, get_slice, put_slice, reader_left, reader_of, slice_of
from everwrite.util.status cimport Status


@cython.final
cdef class WriteRanges:
    """A set of (origin, after, upto, bitmap of 2 ** `bits` partitions). Raises ValueError for a wrong bitmap size."""

    def __cinit__(self, items=(), int bits=0):
        cdef bytes bitmap
        self.items, self.bits = tuple([tuple(item) for item in items]), bits
        self.ranges = <WriteRange*>calloc(len(self.items) + 1, sizeof(WriteRange))
        if self.ranges == NULL:
            raise MemoryError("out of memory for a set of writes")
        for origin, after, upto, bitmap in self.items:
            if not 0 <= bits <= LEAF_BITS or len(bitmap) != ((1 << bits) + 7) // 8:
                raise ValueError(f"a bitmap of {len(bitmap)} bytes does not fit 2 ** {bits} partitions")
            self.ranges[self.count] = WriteRange(origin, after, upto, <const uint8_t*>bitmap)
            self.count += 1

    def __dealloc__(self):
        free(self.ranges)

    cdef bint overlaps(self, uint64_t origin, uint64_t after, uint64_t upto) noexcept nogil:
        cdef WriteRange each
        for each in self.ranges[: self.count]:
            if each.origin == origin and each.after < upto and after < each.upto:
                return True
        return False

    cdef bint has(self, PlacementRule placement, Dot dot, Slice key) noexcept nogil:
        cdef WriteRange each
        cdef int partition = -1
        if not dot.timestamp & 1 or key.data[0] != SPACE_USER:
            return False
        for each in self.ranges[: self.count]:
            if each.origin == dot.origin and each.after < dot.timestamp <= each.upto:
                if partition < 0:
                    partition = placement.partition(slice_of(key.data + 1, key.size - 1), self.bits)
                if each.partitions[partition >> 3] >> (partition & 7) & 1:
                    return True
        return False

    cdef bint touches(self, PlacementRule placement, Slice group) noexcept nogil:
        cdef Reader r = reader_of(group)
        cdef Change change
        while self.count and reader_left(&r) and change_parse(get_slice(&r), &change) == Status.OK:
            if change.parts.size and self.has(placement, change.dot, change.key):
                return True
        return False

    cdef int put_blanked(self, PlacementRule placement, Slice group, Buffer* out) noexcept nogil:
        cdef Reader r = reader_of(group)
        cdef Change change
        cdef Slice body
        cdef bint blank
        while reader_left(&r) and not r.failed:
            body = get_slice(&r)
            blank = change_parse(body, &change) == Status.OK and self.has(placement, change.dot, change.key)
            if blank:
                body.size = change.key.data + change.key.size - body.data
            if put_slice(out, body) != 0:
                return Status.ERR_MEMORY
            if blank:
                out.data[out.size - body.size] = 0  # its flags: a delta
        return Status.OK
