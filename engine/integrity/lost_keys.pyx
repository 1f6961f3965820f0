"""The keys that damaged tables have lost; see lost_keys.pxd."""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.stdlib cimport calloc, free

import os

from everwrite.crdt.collector cimport put_owner
from everwrite.crdt.digest cimport DigestKey, digest_key, head_item, no_sum
from everwrite.crdt.state cimport (
    SPACE_ELEMENT, SPACE_EXPIRY, SPACE_FIELD_EXPIRY, SPACE_FREEING, SPACE_SYSTEM, SPACE_USER, Head, Sum, collection_key,
    head_deadline, head_decode, head_free, head_init, head_is_cleared, head_kind, head_partial_deadline, put_expiry_key,
)
from everwrite.fs.files cimport Files
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.block_cache cimport BlockCache
from everwrite.storage.compaction cimport Collected, CompactionFilter, merge_to_table
from everwrite.storage.merge_iterator cimport (
    Merge, merge_add_tables, merge_advance, merge_free, merge_init, merge_key, merge_next, merge_removed, merge_seek,
    merge_value,
)
from everwrite.storage.table_format cimport Table
from everwrite.storage.table_reader cimport table_close, table_open
from everwrite.storage.table_set cimport table_set_new
from everwrite.storage.table_writer cimport TableWriter
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport (
    Buffer, Slice, buffer_free, buffer_init, buffer_reserve, buffer_slice, put_bytes, put_u8,
    slice_compare, slice_of,
)
from everwrite.util.status cimport Status, check, fault_corrupt

from everwrite.storage.manifest import TableInfo

__all__ = ["KeyRanges", "MergedTables", "lost_ranges"]

# Each range costs a round trip. Beyond this number, neighbours are fetched together with the keys between them.
RANGES_MAX = 256


@cython.final
cdef class KeyRanges:
    """The union of half-open ranges (first, stop) of entry keys."""

    def __cinit__(self, ranges):
        self.ranges = []
        for first, stop in sorted(ranges):
            if self.ranges and first <= self.ranges[len(self.ranges) - 1][1]:
                first, before = self.ranges.pop()
                stop = max(stop, before)
            if first < stop:
                self.ranges.append((first, stop))
        self.edges = <Slice*>calloc(2 * len(self.ranges) + 1, sizeof(Slice))
        if self.edges == NULL:
            raise MemoryError
        for pair in self.ranges:
            for edge in pair:
                self.edges[self.edge_count] = bytes_slice(edge)
                self.edge_count += 1

    def __dealloc__(self):
        free(self.edges)

    cdef size_t edges_upto(self, Slice key) noexcept nogil:
        cdef size_t low = 0, high = self.edge_count, middle
        while low < high:
            middle = (low + high) >> 1
            if slice_compare(self.edges[middle], key) <= 0:
                low = middle + 1
            else:
                high = middle
        return low

    def within(self, int space):
        """The parts of the ranges whose keys begin with the byte `space`."""
        low, high = bytes([space]), bytes([space + 1])
        return [(max(first, low), min(stop, high)) for first, stop in self.ranges if first < high and stop > low]


# __dealloc__ needs `files`.
@cython.no_gc_clear
@cython.final
cdef class MergedTables:
    """A merge of table files, given as (path, `TableInfo`) with the newest first. Raises `StorageError`."""

    def __cinit__(self, Files files not None, list tables not None):
        cdef Table* table
        self.files = files
        buffer_init(&self.opened)
        check(buffer_reserve(&self.opened, len(tables) * sizeof(table)))
        check(merge_init(&self.merge, len(tables) + 1))
        opened = []
        for path, info in tables:
            name = os.fsencode(path)
            check(table_open(files, name, 0, info.size, False, &table))
            put_bytes(&self.opened, &table, sizeof(table))
            opened.append((<size_t>table, info))
        self.tables = table_set_new(opened)
        merge_add_tables(&self.merge, self.tables, 0, self.tables.count)

    def __dealloc__(self):
        cdef size_t i
        merge_free(&self.merge)
        for i in range(self.opened.size // sizeof(Table*)):
            table_close(self.files, (<Table**>self.opened.data)[i])
        buffer_free(&self.opened)
        free(self.tables)

    def write(self, str path not None, uint64_t number):
        """Write the merge, with its deletion markers, as the flush `number`. Returns its `TableInfo`; None if empty."""
        cache = BlockCache(self.files, 0, bypass=True)
        return merge_to_table(self.files, cache, path, number, (number, number), &self.merge, False)


cdef int _decode_merged_head(Head* head, const Merge* m) noexcept nogil:
    if head_decode(head, merge_value(m)) < 0:
        return fault_corrupt(b"key state", 0, b"the head of a key can't be decoded")
    return Status.OK


cdef int _has_lost_entries(const Merge* m, KeyRanges holes, Head* head, Buffer* name) noexcept nogil:
    """Whether elements or indexes of the current head may have been in a hole: 1, 0 or an error."""
    cdef Slice entry = merge_key(m)
    cdef size_t before
    cdef int space, status
    if merge_removed(m):
        return 0
    status = _decode_merged_head(head, m)
    if status < 0 or head.collection_count == 0:
        return status
    for space in range(SPACE_ELEMENT, SPACE_FIELD_EXPIRY + 1):
        if space == SPACE_EXPIRY:
            continue
        if collection_key(name, space, slice_of(entry.data + 1, entry.size - 1)):
            return Status.ERR_MEMORY
        before = holes.edges_upto(buffer_slice(name))
        # No kind, score or expiry time begins with these two bytes.
        if put_bytes(name, b"\xff\xff", 2):
            return Status.ERR_MEMORY
        if before & 1 or holes.edges_upto(buffer_slice(name)) != before:
            return 1
    return 0


cdef list _coarsened(list ranges):
    ranges = KeyRanges(ranges).ranges
    while len(ranges) > RANGES_MAX:
        ranges = [(ranges[i][0], ranges[min(i + 1, len(ranges) - 1)][1]) for i in range(0, len(ranges), 2)]
    return ranges


cdef list _owners_of_holes(MergedTables tables, KeyRanges holes, list collection_holes):
    """Ranges of the heads whose collections reach into holes."""
    cdef BlockCache cache = BlockCache(tables.files, 0, bypass=True)
    cdef Merge* m = &tables.merge
    cdef KeyRanges known
    cdef Head head
    cdef Buffer name
    cdef Slice end
    cdef bint inside = False
    cdef int status, lost = 0
    cdef list found = []
    head_init(&head)
    buffer_init(&name)
    try:
        first = bytes([SPACE_USER])
        status = check(merge_seek(m, cache, bytes_slice(first)))
        while True:
            with nogil:
                while status == 1 and merge_key(m).data[0] == SPACE_USER:
                    lost = _has_lost_entries(m, holes, &head, &name)
                    if lost != <int>inside:
                        break
                    status = merge_next(m, cache)
            check(lost)
            more = check(status) == 1 and merge_key(m).data[0] == SPACE_USER
            edge = slice_bytes(merge_key(m)) if more else bytes([SPACE_USER + 1])
            if inside:
                found.append((first, edge))
            if not more:
                break
            first, inside = edge, not inside
        # A hole may have held the deletion markers of a purged key, whose elements would show again without a head.
        known = KeyRanges(found + holes.within(SPACE_USER))
        orphans = set()
        for first, stop in collection_holes:
            status, end = check(merge_seek(m, cache, bytes_slice(first))), bytes_slice(stop)
            while status == 1 and slice_compare(merge_key(m), end) < 0:
                check(put_owner(&name, merge_key(m)))
                if not merge_removed(m) and not known.has(buffer_slice(&name)):
                    orphans.add(slice_bytes(buffer_slice(&name)))
                with nogil:
                    status = merge_next(m, cache)
            check(status)
        return found + [(owner, owner + b"\0") for owner in orphans]
    finally:
        head_free(&head)
        buffer_free(&name)


def lost_ranges(MergedTables tables not None, KeyRanges holes not None):
    """Sorted ranges of heads' entry keys that cover all lost keys. None spans both system and user keys.

    `tables` is what can still be read. Raises `StorageError`.
    """
    users, collection_holes = holes.within(SPACE_USER), []
    for space in range(SPACE_ELEMENT, SPACE_FIELD_EXPIRY + 1):
        if space != SPACE_EXPIRY:
            collection_holes += holes.within(space)
    if collection_holes:
        users += _owners_of_holes(tables, holes, collection_holes)
    return _coarsened(holes.within(SPACE_SYSTEM)) + _coarsened(users)


cdef class LostKeyFilter(CompactionFilter):
    """Masks the lost keys in a merge of all tables.

    The remaining keys are added to the digest and the counts of `patch`. It also gets their entries of the expiry index
    and the freeing queue that were in holes, since these follow from the heads.
    """

    def __cinit__(self, KeyRanges holes not None, KeyRanges lost not None, Keyspace patch not None):
        self.holes, self.lost, self.patch = holes, lost, patch
        head_init(&self.head)

    def __dealloc__(self):
        head_free(&self.head)

    def write_mask(self, MergedTables tables not None, str path not None, KeyRanges copied not None):
        """Write a deletion marker for each entry that it drops. Returns the file's `TableInfo`; None if it is empty.

        The file also gets the other entries of the expiry index and the freeing queue that are in `copied`.
        """
        cdef BlockCache cache = BlockCache(tables.files, 0, bypass=True)
        cdef TableWriter writer = TableWriter(tables.files, os.fsencode(path), 0, 0)
        cdef Merge* m = &tables.merge
        cdef uint8_t space = 0
        cdef int status
        with nogil:
            status = merge_seek(m, cache, slice_of(&space, 0))
            while status == 1:
                space = merge_key(m).data[0]
                status = <int>Collected.KEPT if merge_removed(m) else self.looks(m, cache)
                if status == Collected.DROPPED:
                    status = writer.add(merge_key(m), slice_of(&space, 0), True)
                elif status >= 0 and (space == SPACE_EXPIRY or space == SPACE_FREEING) and copied.has(merge_key(m)):
                    status = writer.add(merge_key(m), merge_value(m), merge_removed(m))
                if status >= 0:
                    status = merge_next(m, cache)
            if status == 0 and writer.entries:
                status = writer.finish()
        check(status)
        if writer.entries == 0:
            return None
        return TableInfo(0, writer.size, writer.entries, writer.removed, writer.smallest_key(), writer.largest_key())

    def supersede(self, MergedTables old not None, MergedTables new not None):
        """Prepare a merge of `new`, which has no holes: take the heads that it replaces in `old` out of the totals."""
        cdef BlockCache cache = BlockCache(old.files, 0, bypass=True)
        cdef uint8_t space = SPACE_USER
        cdef int status
        self.holes = KeyRanges(())
        with nogil:
            status = merge_seek(&old.merge, cache, slice_of(&space, 1))
            if status == 1:
                status = merge_seek(&new.merge, cache, slice_of(&space, 1))
            while status == 1 and merge_key(&new.merge).data[0] == SPACE_USER and not self.cancelled:
                status = merge_advance(&old.merge, cache, merge_key(&new.merge))
                if status == 1 and not (
                    merge_removed(&old.merge) or slice_compare(merge_key(&old.merge), merge_key(&new.merge))
                ):
                    status = _decode_merged_head(&self.head, &old.merge) or 1
                    if status == 1:
                        _count_head(self, merge_key(&old.merge), -1)
                if status == 1:
                    status = merge_next(&new.merge, cache)
        check(Status.ERR_CLOSED if self.cancelled else status)

    cdef int looks(self, const Merge* m, BlockCache cache) noexcept nogil:
        cdef Slice entry = merge_key(m)
        cdef int space = entry.data[0]
        cdef int status = Status.ERR_CLOSED if self.cancelled else put_owner(&self.slimmed, entry)
        if status < 0:
            return status
        if self.lost.has(buffer_slice(&self.slimmed)):
            return Collected.DROPPED
        if space == SPACE_EXPIRY or space == SPACE_FREEING:
            return Collected.DROPPED if self.holes.has(entry) else Collected.KEPT
        if space == SPACE_USER:
            status = _decode_merged_head(&self.head, m) or _keep_head(self, entry)
        return status if status < 0 else Collected.KEPT


cdef void _count_head(LostKeyFilter kept, Slice entry, int change) noexcept nogil:
    """Add the decoded head to the digest and the counts (1), or take it out of them (-1)."""
    cdef DigestKey hashes = digest_key(entry)
    cdef Sum item = head_item(&kept.head, hashes)
    kept.patch.replace_head(
        slice_of(entry.data + 1, entry.size - 1), kept.patch.leaf_to_write(entry, hashes),
        no_sum() if change > 0 else item, item if change > 0 else no_sum(), change if head_kind(&kept.head) else 0,
    )


cdef int _keep_head(LostKeyFilter kept, Slice entry) noexcept nogil:
    cdef Slice key = slice_of(entry.data + 1, entry.size - 1)
    cdef Buffer* name = &kept.slimmed
    cdef int i, kind, status
    _count_head(kept, entry, 1)
    status = _keep_expiry(kept, key, head_deadline(&kept.head))
    status = status or _keep_expiry(kept, key, head_partial_deadline(&kept.head))
    for i in range(kept.head.collection_count):
        kind = kept.head.collections[i].kind
        if status == Status.OK and head_is_cleared(&kept.head, kind):
            name.size = 0
            status = put_u8(name, SPACE_FREEING) or put_u8(name, <uint8_t>kind) or put_bytes(name, key.data, key.size)
            status = status or _keep_derived(kept)
    return status


cdef int _keep_expiry(LostKeyFilter kept, Slice key, int64_t deadline) noexcept nogil:
    return (put_expiry_key(&kept.slimmed, deadline, key) or _keep_derived(kept)) if deadline else Status.OK


cdef int _keep_derived(LostKeyFilter kept) noexcept nogil:
    cdef Slice name = buffer_slice(&kept.slimmed)
    return kept.patch.lsm.put(name, slice_of(NULL, 0)) if kept.holes.has(name) else Status.OK
