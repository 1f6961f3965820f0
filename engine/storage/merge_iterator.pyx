"""The merge of ordered sources."""

from libc.stdlib cimport free
from libc.string cimport memcmp, memmove

from everwrite.storage.block_cache cimport BlockCache
from everwrite.storage.memtable cimport Memtable, MemtableCursor, entry_key
from everwrite.storage.memtable_order cimport (
    cursor_next,
    cursor_previous,
    cursor_seek,
    cursor_seek_back,
)
from everwrite.storage.prefix_filter cimport run_may_have_prefix
from everwrite.storage.table_cursor cimport (
    table_cursor_free,
    table_cursor_init,
    table_cursor_next,
    table_cursor_previous,
    table_cursor_seek,
    table_cursor_seek_back,
    table_cursor_seek_last,
)
from everwrite.storage.table_set cimport SearchKey, TableRun, TableSet, is_trimmed, search_key_init, table_run_rank
from everwrite.util.coding cimport (
    Slice, buffer_free, buffer_init, buffer_slice, malloc_zeroed, put_bytes, slice_compare, slice_equal,
)
from everwrite.util.key_order cimport key_head
from everwrite.util.status cimport Status

cdef enum:
    STEPS_BEFORE_SEEK = 32


cdef int merge_init(Merge* m, size_t capacity) noexcept nogil:
    m.count = 0
    m.live = 0
    m.backwards = False
    buffer_init(&m.turn)
    m.sources = <Source*>malloc_zeroed((capacity + 1) * (sizeof(Source) + sizeof(void*)))
    if m.sources == NULL:
        return Status.ERR_MEMORY
    m.order = <Source**>(m.sources + capacity + 1)
    return Status.OK


cdef void merge_free(Merge* m) noexcept nogil:
    cdef size_t i
    for i in range(m.count):
        if m.sources[i].file.table != NULL:
            table_cursor_free(&m.sources[i].file)
    free(m.sources)
    buffer_free(&m.turn)
    m.sources = NULL
    m.order = NULL
    m.count = 0
    m.live = 0


cdef void merge_add_memtable(Merge* m, Memtable* t) noexcept nogil:
    cdef Source* source = &m.sources[m.count]
    source.age = m.count
    source.memory.table = t
    m.count += 1


cdef void merge_add_run(Merge* m, TableRun run) noexcept nogil:
    cdef Source* source = &m.sources[m.count]
    source.age, source.run = m.count, run
    table_cursor_init(&source.file, run.tables[0])
    m.count += 1


cdef void merge_add_tables(Merge* m, const TableSet* tables, size_t first, size_t stop) noexcept nogil:
    cdef size_t i, end = 0
    cdef TableRun run
    for i in range(tables.run_count):
        end = min(end + tables.runs[i].count, stop)
        if first < end:
            run.tables, run.starts, run.count = tables.tables + first, tables.starts + first, end - first
            merge_add_run(m, run)
            first = end


# ---- a run of tables: 1 standing on an entry, 0 at the end, negative error ----

cdef inline void _switch_table(Source* source, size_t index) noexcept nogil:
    if index != source.index:
        table_cursor_free(&source.file)
        table_cursor_init(&source.file, source.run.tables[index])
        source.index = index


cdef int _next_table(Source* source, BlockCache cache) noexcept nogil:
    cdef int status = 0
    while status == 0 and source.index + 1 < source.run.count:
        _switch_table(source, source.index + 1)
        status = table_cursor_seek(&source.file, cache, source.run.starts[source.index].key)
    return status


cdef inline int _onward_back(Source* source, BlockCache cache, int status) noexcept nogil:
    """Finish a backward move that returned `status`, and may have left its table."""
    cdef const SearchKey* start
    while True:
        start = &source.run.starts[source.index]
        if status == 1 and is_trimmed(source.file.table, start) and slice_compare(source.file.key, start.key) < 0:
            status = 0
        if status != 0 or source.index == 0:
            return status
        _switch_table(source, source.index - 1)
        status = table_cursor_seek_last(&source.file, cache)


cdef inline bint _switch_for_key(Source* source, Slice key) noexcept nogil:
    """Go to the table that can hold `key`. False: it is below the first one."""
    cdef SearchKey search
    cdef size_t rank
    search_key_init(&search, key)
    rank = table_run_rank(&source.run, &search)
    _switch_table(source, rank - 1 if rank else 0)
    return rank != 0


cdef int _run_seek(Source* source, BlockCache cache, Slice key) noexcept nogil:
    if not _switch_for_key(source, key):
        key = source.run.starts[0].key
    return table_cursor_seek(&source.file, cache, key) or _next_table(source, cache)


cdef int _run_seek_back(Source* source, BlockCache cache, Slice key, bint or_equal) noexcept nogil:
    if not _switch_for_key(source, key):
        return 0
    return _onward_back(source, cache, table_cursor_seek_back(&source.file, cache, key, or_equal))


# ---- both kinds of source as one: 1 and the key, 0 at the end, negative error ----

cdef inline int _arrived(Source* source, int status) noexcept nogil:
    if source.file.table != NULL:
        if status == 1:
            source.key = source.file.key
            source.head = key_head(source.key, 0)
        return status
    if status < 0 or source.memory.entry == NULL:
        return status
    source.key = entry_key(source.memory.entry)
    source.head = key_head(source.key, 0)
    return 1


cdef inline int _source_step(Source* source, BlockCache cache, bint backwards) noexcept nogil:
    if source.file.table != NULL:
        if backwards:
            return _arrived(source, _onward_back(source, cache, table_cursor_previous(&source.file, cache)))
        return _arrived(source, table_cursor_next(&source.file, cache) or _next_table(source, cache))
    return _arrived(source, cursor_previous(&source.memory) if backwards else cursor_next(&source.memory))


cdef int _source_seek(Source* source, BlockCache cache, Slice key) noexcept nogil:
    if source.file.table != NULL:
        return _arrived(source, _run_seek(source, cache, key))
    return _arrived(source, cursor_seek(&source.memory, source.memory.table, key))


cdef int _source_seek_back(Source* source, BlockCache cache, Slice key, bint or_equal) noexcept nogil:
    if source.file.table != NULL:
        return _arrived(source, _run_seek_back(source, cache, key, or_equal))
    return _arrived(source, cursor_seek_back(&source.memory, source.memory.table, key, or_equal))


# ---- the order of the sources ----

cdef inline bint _goes_before(const Source* a, const Source* b, bint backwards) noexcept nogil:
    cdef int c
    if a.head != b.head:
        return (a.head < b.head) ^ backwards
    c = slice_compare(a.key, b.key)
    if c != 0:
        return (c < 0) ^ backwards
    return a.age < b.age


cdef inline bint _same_key(const Source* a, const Source* b) noexcept nogil:
    cdef size_t size = a.key.size
    # Neighbouring keys have long prefixes in common, so the last byte tells most of them apart.
    if size != b.key.size or a.head != b.head or (size and a.key.data[size - 1] != b.key.data[size - 1]):
        return False
    return slice_equal(a.key, b.key)


cdef void _enter_source(Merge* m, Source* source) noexcept nogil:
    """Put a source in its place among the live ones."""
    cdef size_t i = m.live
    while i > 0 and _goes_before(source, m.order[i - 1], m.backwards):
        m.order[i] = m.order[i - 1]
        i -= 1
    m.order[i] = source
    m.live += 1


cdef void _leave(Merge* m, size_t position) noexcept nogil:
    memmove(&m.order[position], &m.order[position + 1], (m.live - position - 1) * sizeof(void*))
    m.live -= 1


cdef inline void _sink(Merge* m, size_t position) noexcept nogil:
    """The source at `position` has moved on: one comparison suffices while it stays ahead of the others."""
    cdef Source* source = m.order[position]
    while position + 1 < m.live and _goes_before(m.order[position + 1], source, m.backwards):
        m.order[position] = m.order[position + 1]
        position += 1
    m.order[position] = source


cdef bint _gather(Merge* m, Source* source, int status, int* result) noexcept nogil:
    """Take a source's seek into `result`. Returns whether to go on: after a miss, the other reads start too."""
    if status < 0:
        m.live, result[0] = 0, status
    elif status == 1 and result[0] >= 0:
        _enter_source(m, source)
        result[0] = 1
    return status >= 0 or status == Status.ERR_MISSED


cdef int merge_seek(Merge* m, BlockCache cache, Slice key) noexcept nogil:
    cdef size_t i
    cdef int result = 0
    m.live = 0
    m.backwards = False
    for i in range(m.count):
        if not _gather(m, &m.sources[i], _source_seek(&m.sources[i], cache, key), &result):
            break
    return result


cdef int merge_seek_back(Merge* m, BlockCache cache, Slice key, bint or_equal) noexcept nogil:
    cdef size_t i
    cdef int result = 0
    m.live = 0
    m.backwards = True
    for i in range(m.count):
        if not _gather(m, &m.sources[i], _source_seek_back(&m.sources[i], cache, key, or_equal), &result):
            break
    return result


cdef inline bint _is_past(Slice key, Slice prefix, bint backwards) noexcept nogil:
    cdef int order = memcmp(key.data, prefix.data, min(key.size, prefix.size))
    return order < 0 if backwards else order > 0


cdef int merge_seek_within(
    Merge* m, BlockCache cache, Slice prefix, Slice key, bint backwards, bint or_equal
) noexcept nogil:
    cdef Source* source
    cdef size_t i
    cdef int status, result = 0
    m.live = 0
    m.backwards = backwards
    for i in range(m.count):
        source = &m.sources[i]
        status = 1 if source.file.table == NULL else run_may_have_prefix(&source.run, cache, prefix)
        if status == 1:
            status = _source_seek_back(source, cache, key, or_equal) if backwards else _source_seek(source, cache, key)
        if status == 1 and _is_past(source.key, prefix, backwards):
            continue    # it would cost each step a comparison
        if not _gather(m, source, status, &result):
            break
    return result


cdef inline int _step_merge(Merge* m, BlockCache cache) noexcept nogil:
    cdef size_t same = 1
    cdef int status
    if m.live == 1:
        status = _source_step(m.order[0], cache, m.backwards)
        m.live = status == 1
        return status
    while same < m.live and _same_key(m.order[same], m.order[0]):
        same += 1
    # The first one goes last: the others are compared with the key that lies in its memory.
    while same > 0:
        same -= 1
        status = _source_step(m.order[same], cache, m.backwards)
        if status < 0:
            m.live = 0
            return status
        if status == 0:
            _leave(m, same)
        else:
            _sink(m, same)
    return 1 if m.live > 0 else 0


cdef int _turn(Merge* m) noexcept nogil:
    """Keep the current key, for the sources are about to move."""
    cdef Slice key = m.order[0].key
    m.turn.size = 0
    return Status.ERR_MEMORY if put_bytes(&m.turn, key.data, key.size) < 0 else Status.OK


cdef int merge_next(Merge* m, BlockCache cache) noexcept nogil:
    cdef int status
    if m.live == 0:
        return 0
    if m.backwards:
        if _turn(m) < 0:
            return Status.ERR_MEMORY
        status = merge_seek(m, cache, buffer_slice(&m.turn))
        if status <= 0 or not slice_equal(m.order[0].key, buffer_slice(&m.turn)):
            return status
    return _step_merge(m, cache)


cdef int merge_previous(Merge* m, BlockCache cache) noexcept nogil:
    if m.live == 0:
        return 0
    if not m.backwards:
        if _turn(m) < 0:
            return Status.ERR_MEMORY
        return merge_seek_back(m, cache, buffer_slice(&m.turn), False)
    return _step_merge(m, cache)


cdef int merge_refresh_newest(Merge* m, BlockCache cache) noexcept nogil:
    cdef Source* newest = &m.sources[0]
    cdef size_t i
    cdef int status
    cdef MemtableCursor before = newest.memory
    if m.backwards:
        status = _source_seek_back(newest, cache, m.order[0].key, True)
    else:
        status = _source_seek(newest, cache, m.order[0].key)
    if status < 0:
        newest.memory = before
        return status
    for i in range(m.live):
        if m.order[i] == newest:
            _leave(m, i)
            break
    if status == 1:
        _enter_source(m, newest)
    return Status.OK


cdef int merge_advance(Merge* m, BlockCache cache, Slice key) noexcept nogil:
    cdef int status = m.live != 0, _
    for _ in range(STEPS_BEFORE_SEEK):
        if status != 1 or slice_compare(m.order[0].key, key) >= 0:
            return status
        status = _step_merge(m, cache)
    return merge_seek(m, cache, key) if status == 1 else status
