"""The prefix filters of data blocks; see prefix_filter.pxd."""

from libc.stdint cimport uint32_t, uint64_t
from libc.string cimport memcmp

from everwrite.storage.block_cache cimport BlockCache
from everwrite.storage.table_format cimport (
    KEY_HASH_SEED, BlockView, Table, TableEntry, decode_entry, entry_offset, view_count,
)
from everwrite.storage.table_reader cimport (
    TABLE_ABSENT, TABLE_FOUND, TABLE_REMOVED, table_block_for, table_get, table_prefix_filters, table_separator,
    table_wasted_reads,
)
from everwrite.storage.table_set cimport SearchKey, TableRun, search_key_init, table_run_rank
from everwrite.util.coding cimport Slice, slice_compare, slice_equal, slice_of
from everwrite.util.hashing cimport hash64
from everwrite.util.key_order cimport common_prefix
from everwrite.util.pins cimport Counted, counted_release
from everwrite.util.status cimport Status, fault_corrupt

cdef enum PrefixFilterShape:
    # The bits above these hold the length. A filter of 0 is none.
    PREFIX_FILTER_BITS = 24
    PREFIX_FILTER_LENGTH_MAX = 255
    PREFIX_FILTER_STEMS_MAX = 8        # distinct prefixes; with more, a quarter of the absent ones would pass


cdef struct BlockSearch:
    BlockView view
    size_t count
    TableEntry found                   # the first entry that is not below the key
    bint has_found
    size_t shared                      # the most leading bytes that any entry has in common with the key


cdef inline bint _starts_with(Slice key, Slice prefix) noexcept nogil:
    return key.size >= prefix.size and memcmp(key.data, prefix.data, prefix.size) == 0


cdef inline uint32_t _stem_bits(Slice stem) noexcept nogil:
    cdef uint64_t drawn = hash64(stem, KEY_HASH_SEED)
    return <uint32_t>1 << <uint32_t>drawn % PREFIX_FILTER_BITS | <uint32_t>1 << (drawn >> 32) % PREFIX_FILTER_BITS


cdef inline bint _filter_rejects(uint32_t filter, Slice prefix) noexcept nogil:
    cdef size_t length = filter >> PREFIX_FILTER_BITS
    return 0 < length <= prefix.size and _stem_bits(slice_of(prefix.data, length)) & ~filter != 0


cdef inline bint _decode_nth(const BlockView* view, size_t i, TableEntry* e) noexcept nogil:
    cdef size_t at = entry_offset(view.content + view.entries_size, i)
    return at < view.entries_size and decode_entry(view.content + at, view.content + view.entries_size, e)


cdef int _search_block(Table* table, BlockCache cache, size_t number, Slice key, BlockSearch* search) noexcept nogil:
    """With OK, the caller has a reference to the view's holder."""
    cdef TableEntry e
    cdef int status = cache.fetch(table, number, &search.view)
    if status < 0:
        return status
    search.count, search.has_found, search.shared = view_count(table, number, &search.view), False, 0
    cdef size_t low = 0, high = search.count, middle
    while low < high:
        middle = (low + high) >> 1
        if not _decode_nth(&search.view, middle, &e):
            counted_release(search.view.holder)
            return fault_corrupt(table.path, table.offsets[number], "a block has a malformed entry")
        # The key's two neighbours are among those compared, and have the most in common with it.
        search.shared = max(search.shared, common_prefix(e.key, key, min(e.key.size, key.size)))
        if slice_compare(e.key, key) < 0:
            low = middle + 1
        else:
            high, search.found, search.has_found = middle, e, True
    return Status.OK


cdef void _learn_filter(uint32_t* filter, const BlockSearch* search, Slice absent) noexcept nogil:
    """Make the filter that tells `absent` from the block's keys, unless the present one has a length that does."""
    cdef size_t length = search.shared + 1, i
    cdef uint32_t bits = 0
    cdef int stems = 0
    cdef Slice stem = absent
    cdef TableEntry e
    if length > min(absent.size, <size_t>PREFIX_FILTER_LENGTH_MAX):
        return
    if length <= filter[0] >> PREFIX_FILTER_BITS <= absent.size:
        return
    stem.size = length
    for i in range(search.count):
        if not _decode_nth(&search.view, i, &e):
            return
        if e.key.size >= length and not _starts_with(e.key, stem):
            stem, stems = slice_of(e.key.data, length), stems + 1
            if stems > PREFIX_FILTER_STEMS_MAX:
                return
            bits |= _stem_bits(stem)
    filter[0] = <uint32_t>length << PREFIX_FILTER_BITS | bits


cdef int run_may_have_prefix(const TableRun* run, BlockCache cache, Slice prefix) noexcept nogil:
    cdef SearchKey start
    cdef BlockSearch search
    search_key_init(&start, prefix)
    cdef size_t rank = table_run_rank(run, &start)
    # A later table or block has such a key only if the key that it starts at has the prefix too.
    if rank < run.count and _starts_with(run.starts[rank].key, prefix):
        return 1
    if rank == 0 or slice_compare(prefix, run.tables[rank - 1].largest) > 0:
        return 0
    cdef Table* table = run.tables[rank - 1]
    cdef size_t number = table_block_for(table, prefix)
    if number + 1 < table.block_count and _starts_with(table_separator(table, number + 1), prefix):
        return 1
    cdef uint32_t* filter = table_prefix_filters(table) + number
    if _filter_rejects(filter[0], prefix):
        return 0
    cdef int status = _search_block(table, cache, number, prefix, &search)
    if status < 0:
        return status
    status = search.has_found and _starts_with(search.found.key, prefix)
    if not status:
        _learn_filter(filter, &search, prefix)
    counted_release(search.view.holder)
    return status


cdef int _search_directory(Table* table, BlockCache cache, Slice key, Counted** holder, Slice* value) noexcept nogil:
    cdef BlockSearch search
    cdef size_t number = table_block_for(table, key)
    cdef uint32_t* filter = table_prefix_filters(table) + number
    if _filter_rejects(filter[0], key):
        return TABLE_ABSENT
    cdef unsigned long long misses = cache.misses
    cdef int status = _search_block(table, cache, number, key, &search)
    if status < 0:
        return status
    if not (search.has_found and slice_equal(search.found.key, key)):
        _learn_filter(filter, &search, key)
        table_wasted_reads(table)[0] += cache.misses != misses and not _filter_rejects(filter[0], key)
        status = TABLE_ABSENT
    elif search.found.removed:
        status = TABLE_REMOVED
    else:
        holder[0], value[0] = search.view.holder, search.found.value
        return TABLE_FOUND
    counted_release(search.view.holder)
    return status


cdef int table_search(
    Table* table, BlockCache cache, Slice key, uint64_t key_hash, Counted** holder, Slice* value
) noexcept nogil:
    cdef uint32_t* wasted = table_wasted_reads(table)
    cdef int status
    if slice_compare(key, table.largest) > 0:
        return TABLE_ABSENT
    if wasted[0] < table.page_count or table.cached[table_block_for(table, key)]:
        status = _search_directory(table, cache, key, holder, value)
    else:
        status = table_get(table, cache, key, key_hash, holder, value)
    if status > TABLE_ABSENT and wasted[0]:
        wasted[0] -= 1      # the directory saves the read of a page
    return status
