"""A snapshot of a map's tables; see table_view.pxd."""

cimport cython

from everwrite.storage.block_cache cimport BlockCache
from everwrite.storage.compaction cimport Collected, CompactionFilter, Cut, merge_to_table
from everwrite.storage.lsm_files cimport LsmFiles
from everwrite.storage.merge_iterator cimport (
    Merge, Source, merge_add_tables, merge_advance, merge_free, merge_init, merge_key, merge_removed, merge_seek,
)
from everwrite.storage.pacing cimport Pace, compaction_pace
from everwrite.storage.table_format cimport Table
from everwrite.storage.table_set cimport TableSet
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Slice, slice_equal
from everwrite.util.status cimport check

# Bounds a step whose lookups or garbage outweigh its output.
STEP_BLOCKS_MAX = 1 << 16


cdef int _lookup_init(Lookup* lookup, const TableSet* tables, size_t first, size_t stop) except -1:
    merge_free(&lookup.merge)
    lookup.positioned = False
    check(merge_init(&lookup.merge, tables.run_count))
    merge_add_tables(&lookup.merge, tables, first, stop)
    return 0


cdef inline int _lookup_finds(Lookup* lookup, BlockCache cache, Slice key) noexcept nogil:
    cdef int status
    if lookup.merge.count == 0:
        return 0
    status = merge_advance(&lookup.merge, cache, key) if lookup.positioned else merge_seek(&lookup.merge, cache, key)
    lookup.positioned = True
    return status if status <= 0 else slice_equal(merge_key(&lookup.merge), key)


# __dealloc__ needs `lsm` and `collector`.
@cython.no_gc_clear
cdef class TableView(CompactionFilter):
    """A context manager that keeps the present tables readable. The arguments are those of `Compactor`."""

    def __cinit__(self, LsmFiles lsm not None, terms=tuple, make_filter=None):
        self.lsm = lsm
        self.cache = BlockCache(lsm.files, 0, bypass=True)
        with lsm.manifest_lock:
            with nogil:
                self.version = lsm.versions.hold()
            lsm.check_open()
            self.tables, self.terms = lsm.manifest.tables, terms()
        if self.terms:
            self.collector = make_filter(*self.terms[:3])
            check(merge_init(&self.collector.elements, self.version.tables.run_count))
            merge_add_tables(&self.collector.elements, self.version.tables, 0, self.version.tables.count)

    def __dealloc__(self):
        self._release()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        with nogil:
            self._release()

    cdef void _release(self) noexcept nogil:
        merge_free(&self.newer.merge)
        merge_free(&self.older.merge)
        if self.collector is not None:
            merge_free(&self.collector.elements)
        if self.version != NULL:
            self.lsm.versions.release(self.version)
        self.version = NULL

    cdef int aim(self, size_t index, bint with_older) except -1:
        cdef const TableSet* tables = self.version.tables
        cdef size_t i, first = 0, stop = 0
        for i in range(tables.run_count):
            if stop <= index:
                first, stop = stop, stop + tables.runs[i].count
        _lookup_init(&self.newer, tables, 0, first)
        return _lookup_init(&self.older, tables, stop, tables.count if with_older else stop)

    cdef int hides_older(self, Slice key) noexcept nogil:
        cdef int found = _lookup_finds(&self.older, self.cache, key)
        return not merge_removed(&self.older.merge) if found == 1 else found or self.may_hide

    cdef int looks(self, const Merge* m, BlockCache cache) noexcept nogil:
        cdef int status = _lookup_finds(&self.newer, cache, merge_key(m))
        if status != 0:
            return status if status < 0 else Collected.DROPPED
        if not merge_removed(m):
            if self.collector is None:
                return Collected.KEPT
            status = self.collector.looks(m, cache)
            if status == Collected.SLIMMED:
                self.slimmed, self.collector.slimmed = self.collector.slimmed, self.slimmed
            if status != Collected.DROPPED:
                return status
        status = self.hides_older(merge_key(m))
        return status if status < 0 else Collected.MARKED if status else Collected.DROPPED

    def write(self, step, bint urgent):
        """Write a step's output, without rests if `urgent`. Returns the last two arguments of `apply_step`."""
        cdef Cut cut = Cut(size=step.limit, blocks=STEP_BLOCKS_MAX, whole_below=self.lsm.resident_stop, until=NULL)
        cdef Pace pace = compaction_pace(self.lsm, urgent)
        cdef bytes until = step.until
        cdef Slice stop
        cdef Merge merge
        cdef Table* table
        cdef Source* source
        cdef size_t i
        if until is not None:
            stop = bytes_slice(until)
            cut.until = &stop
        places = {info.number: place for place, info in enumerate(self.tables)}
        self.may_hide = not (step.bottom or step.sifts)
        if step.sifts:
            self.aim(places[step.inputs[0].number], True)
        check(merge_init(&merge, len(step.inputs)))
        try:
            flushes, rests = [], {}
            for info in step.inputs:
                i = places[info.number]
                merge_add_tables(&merge, self.version.tables, i, i + 1)
                table = self.version.tables.tables[i]
                flushes += table.oldest_flush, table.newest_flush
            number = self.lsm._take_number()
            output = merge_to_table(
                self.lsm.files, self.cache, self.lsm._table_path(number), number, (min(flushes), max(flushes)), &merge,
                False, self, &cut, &pace,
            )
            for i in range(merge.live):
                source = merge.order[i]
                rests[source.file.table.number] = slice_bytes(source.key), source.file.table.offsets[source.file.number]
            return output, rests
        finally:
            merge_free(&merge)
