"""The log-structured merge tree: what a key's newest value is, across memory tables and table files."""

cimport cython
from libc.stdlib cimport free
from libc.stdint cimport SIZE_MAX, UINT32_MAX, int64_t, uint32_t, uint64_t

from everwrite.storage.block_cache cimport BlockCache
from everwrite.storage.dead_ranges cimport RUN_MIN, DeadRange, RangeTree
from everwrite.storage.memtable cimport (
    Entry, Memtable, entry_removed, entry_value, memtable_find, memtable_prefetch_entry, memtable_prefetch_slot,
    memtable_put, memtable_put_parts, memtable_remove,
)
from everwrite.storage.merge_iterator cimport (
    Merge, merge_add_memtable, merge_add_run, merge_free, merge_init, merge_key, merge_next, merge_previous,
    merge_refresh_newest, merge_removed, merge_seek, merge_seek_back, merge_seek_within, merge_value,
)
from everwrite.storage.overflow cimport begin_overflow
from everwrite.storage.prefix_filter cimport table_search
from everwrite.storage.table_format cimport BLOCK_TARGET, KEY_HASH_SEED, Table
from everwrite.storage.table_reader cimport (
    TABLE_ABSENT, TABLE_FOUND, TABLE_REMOVED, table_get, table_has_page, table_prefetch, table_prefetch_entry,
)
from everwrite.storage.table_set cimport (
    SearchKey, TableRun, TableSet, is_trimmed, search_key_init, table_run_find, table_run_rank,
)
from everwrite.storage.versions cimport Version
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport (
    Buffer, Slice, buffer_free, buffer_init, buffer_slice, malloc_zeroed, put_bytes, slice_compare, slice_equal,
    slice_of,
)
from everwrite.util.hashing cimport hash64
from everwrite.util.pins cimport Counted, counted_hold, counted_release, ew_exchange, ew_load
from everwrite.util.status cimport Status, check


cdef enum:
    DETACHED_RUN_MIN = 2               # after a jump, stepping over a run also costs a seek, so shorter runs count
    HIDDEN_MAX = 2500                  # a filtered iterator stops at one of so many hidden entries
    SKIPPING_PREFIX_MIN = 2            # nearly every run has keys with a shorter one
    INDEX_SHARE = 4                    # the hash indexes of the newest runs may take this part of the block cache
    HEAP_EXCESS_BYTES = 16 << 20       # by which one update may take a memtable over its limit before it uses files


cdef inline void _bound_heap(Lsm lsm) noexcept nogil:
    if lsm.active.memory > lsm.memtable_bytes + HEAP_EXCESS_BYTES:
        begin_overflow(lsm.active, lsm)


cdef struct LsmIterator:
    Memtable* active                   # a reference each
    Version* version
    unsigned long long epoch           # of the versions when these two were taken
    size_t active_count                # keys of `active` when its place was last looked up
    size_t withdrawals                 # of `active` at the last seek
    Merge merge
    bint standing
    Buffer resume                      # the key at which the current move started
    # Set by `bound`.
    RangeTree* ranges                  # NULL: unbounded
    Buffer bounds                      # holds `lower` and `upper`
    Slice lower
    Slice upper
    bint is_prefix                     # `lower` is a prefix, and the merge may lack the runs without it
    bint resident                      # the merge has the tables' resident entries in place of their files
    bint filtered
    int64_t now_ms
    uint64_t hidden                    # hidden entries stepped over
    # After a run of dead entries.
    Buffer landing
    bint landed                        # `landing` is the current key
    bint detached                      # the entry is `landing` and `value`, and the merge is not positioned
    Slice value
    Pin pin


cdef inline int _take_hit(Lsm lsm, const Entry* e, Slice* value) noexcept nogil:
    lsm.hit_score += lsm.hit_score < HIT_SCORE_MAX
    value[0] = entry_value(e)
    return not entry_removed(e)


cdef void pin_init(Pin* pin) noexcept nogil:
    pin.block = NULL


cdef void pin_release(Pin* pin) noexcept nogil:
    if pin.block != NULL:
        counted_release(<Counted*>pin.block)
        pin.block = NULL


cdef inline void _pin(Pin* pin, Counted* block) noexcept nogil:
    counted_hold(block)
    pin_release(pin)
    pin.block = block


cdef inline bint _is_resident_key(Lsm lsm, Slice key) noexcept nogil:
    return key.size > 0 and key.data[0] < lsm.resident_stop


cdef int _get_resident(Memtable* entries, Slice key, Counted** holder, Slice* value) noexcept nogil:
    """As `table_get`."""
    cdef Entry* e = memtable_find(entries, hash64(key, entries.seed), key)
    if e == NULL:
        return TABLE_ABSENT
    if entry_removed(e):
        return TABLE_REMOVED
    counted_hold(&entries.counted)
    holder[0], value[0] = &entries.counted, entry_value(e)
    return TABLE_FOUND


cdef inline bint _uses_index(BlockCache cache, Table* table, uint64_t key_hash, size_t index_bytes) noexcept nogil:
    """Whether a lookup goes by a table's hash index, which with those of the newer runs has about `index_bytes`.

    Hashing spreads even a few hot keys over all pages. If these do not fit, they only push the keys' blocks out.
    """
    return (
        index_bytes <= cache.limit // INDEX_SHARE or table.mapped != NULL or cache.bypass
        or table_has_page(table, key_hash)
    )


cdef void _add_resident(Lsm lsm, Merge* merge, const TableRun* run) noexcept nogil:
    """Add a run's resident entries. They span tables only if it was written before `keep_resident`."""
    cdef Table* first = run.tables[0]
    if run.starts[0].key.size and not _is_resident_key(lsm, run.starts[0].key):
        return
    if first.resident == NULL or is_trimmed(first, run.starts) or (
        run.count > 1 and _is_resident_key(lsm, run.starts[1].key)
    ):
        merge_add_run(merge, run[0])
    else:
        merge_add_memtable(merge, <Memtable*>first.resident)


cdef inline void _prefetch_tables(
    const TableSet* tables, Slice key, uint64_t fixed_hash, Prefetched* found
) noexcept nogil:
    cdef SearchKey search
    cdef size_t i, rank, before = 0
    found.count = min(tables.run_count, <size_t>PREFETCHED_RUNS)
    if found.count == 0:
        return
    found.fixed_hash = fixed_hash or hash64(key, KEY_HASH_SEED)
    search_key_init(&search, key)
    for i in range(found.count):
        rank = table_run_rank(&tables.runs[i], &search)
        found.places[i] = before + rank - 1 if rank else UINT32_MAX
        before += tables.runs[i].count
    # Apart from the searches, whose mispredicted branches would make these cache misses wait for one another.
    for i in range(found.count):
        if found.places[i] != UINT32_MAX:
            table_prefetch(tables.tables[found.places[i]], found.fixed_hash)


# Iterators in the same garbage cycle release their version when they are deallocated.
@cython.no_gc_clear
cdef class Lsm(LsmFiles):
    """An ordered map of bytes to bytes.

    The mapping methods are for tools and tests: callers with many operations use the native
    ones. Like these, they must be serialised by the caller.
    """

    # ---- reading ----

    cdef int get(self, Slice key, Pin* pin, Slice* value) noexcept nogil:
        cdef Entry* e
        return self.find(key, hash64(key, self.seed), 0, &e, pin, value)

    cdef int find(
        self, Slice key, uint64_t key_hash, uint64_t fixed_hash, Entry** e, Pin* pin, Slice* value
    ) noexcept nogil:
        cdef Version* version
        cdef Prefetched places
        cdef int found
        cdef size_t i
        if self.is_hot():
            e[0] = memtable_find(self.active, key_hash, key)
            if e[0] != NULL:
                return _take_hit(self, e[0], value)
        memtable_prefetch_slot(self.active, key_hash)
        version = self._take_filled()
        if version != NULL:
            # Each of these places misses the processor's cache: better all at once than one after the other.
            for i in range(version.frozen_count):
                memtable_prefetch_slot(version.frozen[i], key_hash)
            _prefetch_tables(version.tables, key, fixed_hash, &places)
        e[0] = memtable_find(self.active, key_hash, key)
        if e[0] != NULL:
            found = _take_hit(self, e[0], value)
        else:
            self.hit_score = max(self.hit_score - MISS_PENALTY, 0)
            found = 0 if version == NULL else self._find_below(version, key, key_hash, &places, pin, value)
        if version != NULL:
            self._return_version(version)
        return found

    cdef int _find_below(
        self, Version* version, Slice key, uint64_t key_hash, const Prefetched* found, Pin* pin, Slice* value
    ) noexcept nogil:
        cdef Entry* e
        cdef size_t i
        for i in range(version.frozen_count):
            e = memtable_find(version.frozen[i], key_hash, key)
            if e != NULL:
                if entry_removed(e):
                    return 0
                _pin(pin, &version.frozen[i].counted)
                value[0] = entry_value(e)
                return 1
        return self._get_from_tables(version, key, found, pin, value)

    cdef Version* _take_filled(self) noexcept nogil:
        """The newest version, with a reference, unless there is nothing in it: then NULL."""
        cdef unsigned long long epoch = ew_load(&self.versions.epoch)
        cdef Version* version
        if epoch == self.empty_epoch:
            return NULL
        version = self._take_version()
        if version.frozen_count == 0 and version.tables.count == 0:
            # Taken before the version: when that has changed in between, the note is of an epoch that is over.
            self.empty_epoch = epoch
        return version

    cdef Version* _take_version(self) noexcept nogil:
        """The newest version, with a reference."""
        cdef Version* version
        if self.keeps:
            version = <Version*>ew_exchange(&self.kept, NULL)
            if version != NULL:
                if self.kept_epoch == ew_load(&self.versions.epoch):
                    return version
                self.versions.release(version)
            # Looked at first: when it changes before the version is held, the next read holds once more.
            self.kept_epoch = ew_load(&self.versions.epoch)
        return self.versions.hold()

    cdef void _return_version(self, Version* version) noexcept nogil:
        if self.keeps and self.kept_epoch == ew_load(&self.versions.epoch):
            version = <Version*>ew_exchange(&self.kept, version)
        if version != NULL:
            self.versions.release(version)

    cdef int _get_from_tables(
        self, Version* version, Slice key, const Prefetched* found, Pin* pin, Slice* value
    ) noexcept nogil:
        cdef Counted* holder
        cdef SearchKey search
        cdef Table* table
        cdef bint resident = _is_resident_key(self, key)
        cdef size_t i, index_bytes = 0
        cdef int status
        if version.tables.count == 0:
            return 0
        if self.noted_epoch != ew_load(&self.versions.epoch):
            self._note_tables(version)
        for i in range(version.tables.run_count):
            if i < found.count:
                table = version.tables.tables[found.places[i]] if found.places[i] < version.tables.count else NULL
            else:
                search_key_init(&search, key)
                table = table_run_find(&version.tables.runs[i], &search)
            if table == NULL:
                continue
            index_bytes += version.tables.runs[i].count * table.page_count * BLOCK_TARGET
            if resident and table.resident != NULL:
                status = _get_resident(<Memtable*>table.resident, key, &holder, value)
            elif _uses_index(self.cache, table, found.fixed_hash, index_bytes):
                status = table_get(table, self.cache, key, found.fixed_hash, &holder, value)
            else:
                status = table_search(table, self.cache, key, found.fixed_hash, &holder, value)
            if status == TABLE_FOUND:
                pin_release(pin)
                pin.block = holder
                return 1
            if status != TABLE_ABSENT:
                return status if status < 0 else 0
        return 0

    cdef void _note_tables(self, const Version* version) noexcept nogil:
        cdef size_t memory = 0
        cdef size_t i
        for i in range(version.tables.count):
            memory += version.tables.tables[i].memory
        self.noted_epoch = ew_load(&self.versions.epoch)
        self.cache.reserve(memory)

    cdef void set_cached_only(self, bint value) noexcept nogil:
        # An attempt has its own way not to wait.
        self.cache.cached_only = value and self.cache.attempt.log_end == NULL

    cdef void set_overwriting(self, bint value) noexcept nogil:
        self.cache.passing = value

    # ---- writing ----

    cdef uint64_t prefetch(self, Slice key) noexcept nogil:
        cdef uint64_t key_hash = hash64(key, self.seed)
        cdef Version* version
        memtable_prefetch_slot(self.active, key_hash)
        if self.is_hot() or self.is_all_in_memtable():
            return key_hash
        version = self._take_version()
        _prefetch_tables(version.tables, key, 0, &self.ahead[key_hash & 63])
        self._return_version(version)
        return key_hash

    cdef void prefetch_entry(self, uint64_t key_hash) noexcept nogil:
        cdef Version* version
        cdef const Prefetched* found = &self.ahead[key_hash & 63]
        cdef size_t i
        memtable_prefetch_entry(self.active, key_hash)
        if self.is_hot() or self.is_all_in_memtable():
            return
        version = self._take_version()
        for i in range(found.count):
            # Another key may have taken the place: then this fetches in vain.
            if found.places[i] < version.tables.count:
                table_prefetch_entry(version.tables.tables[found.places[i]], found.fixed_hash)
        self._return_version(version)

    cdef int put(self, Slice key, Slice value) noexcept nogil:
        _bound_heap(self)
        cdef int status = memtable_put(self.active, hash64(key, self.seed), key, value)
        if status == Status.OK:
            self.bytes_put += key.size + value.size
        return status

    cdef int put_parts(self, Slice key, Slice head, Slice tail) noexcept nogil:
        _bound_heap(self)
        cdef int status = memtable_put_parts(self.active, hash64(key, self.seed), key, head, tail)
        if status == Status.OK:
            self.bytes_put += key.size + head.size + tail.size
        return status

    cdef int remove(self, Slice key) noexcept nogil:
        _bound_heap(self)
        cdef int status = memtable_remove(self.active, hash64(key, self.seed), key)
        if status == Status.OK:
            self.bytes_put += key.size
        return status

    cdef bint wants_freeze(self) noexcept nogil:
        return self.active.memory + self.set_aside_bytes > self.memtable_bytes

    # ---- iterating ----

    cdef LsmIterator* iterator(self) noexcept nogil:
        cdef LsmIterator* it = <LsmIterator*>malloc_zeroed(sizeof(LsmIterator))
        if it == NULL:
            return NULL
        buffer_init(&it.resume)
        buffer_init(&it.bounds)
        buffer_init(&it.landing)
        if self._renew(it) < 0:
            self.iterator_free(it)
            return NULL
        return it

    cdef void iterator_free(self, LsmIterator* it) noexcept nogil:
        if it == NULL:
            return
        merge_free(&it.merge)
        pin_release(&it.pin)
        if it.version != NULL:
            self.versions.release(it.version)
        if it.active != NULL:
            counted_release(&it.active.counted)
        buffer_free(&it.resume)
        buffer_free(&it.bounds)
        buffer_free(&it.landing)
        free(it)

    cdef int _renew(self, LsmIterator* it) noexcept nogil:
        """Look at the newest version from here on. Positions are lost."""
        cdef unsigned long long epoch = ew_load(&self.versions.epoch)
        cdef Version* version = self.versions.hold()
        cdef Merge merge
        cdef size_t i
        if merge_init(&merge, version.frozen_count + version.tables.run_count + 1) < 0:
            self.versions.release(version)
            return Status.ERR_MEMORY
        merge_add_memtable(&merge, self.active)
        for i in range(version.frozen_count):
            merge_add_memtable(&merge, version.frozen[i])
        for i in range(version.tables.run_count):
            if it.resident:
                _add_resident(self, &merge, &version.tables.runs[i])
            else:
                merge_add_run(&merge, version.tables.runs[i])
        merge_free(&it.merge)
        it.merge = merge
        if it.version != NULL:
            self.versions.release(it.version)
        it.version = version
        counted_hold(&self.active.counted)
        if it.active != NULL:
            counted_release(&it.active.counted)
        it.active = self.active
        # Taken before the version: when that has changed in between, the next call renews once more.
        it.epoch = epoch
        return Status.OK

    cdef int bound(self, LsmIterator* it, Slice lower, Slice upper, int64_t now_ms) noexcept nogil:
        if it.is_prefix:
            it.is_prefix, it.withdrawals = False, SIZE_MAX      # the next move seeks in all runs again
        it.ranges = NULL
        it.filtered = False
        it.bounds.size = 0
        if it.resident != (upper.size > 0 and _is_resident_key(self, lower)):
            it.resident = not it.resident
            it.epoch = ~<uint64_t>0  # the next move renews the merge
        if lower.size == 0 or upper.size == 0:
            return Status.OK
        if put_bytes(&it.bounds, lower.data, lower.size) | put_bytes(&it.bounds, upper.data, upper.size):
            return Status.ERR_MEMORY
        it.lower = slice_of(it.bounds.data, lower.size)
        it.upper = slice_of(it.bounds.data + lower.size, upper.size)
        it.filtered = now_ms != UNFILTERED
        it.now_ms = now_ms if it.filtered else 0
        it.ranges = self.dead_ranges.tree(lower.data[0], it.filtered)
        return Status.OK

    cdef int bound_to_prefix(self, LsmIterator* it, Slice prefix, int64_t now_ms) noexcept nogil:
        cdef Slice stem = prefix
        cdef int status
        while stem.size and stem.data[stem.size - 1] == 0xFF:
            stem.size -= 1
        status = self.bound(it, prefix, stem, now_ms)
        if it.ranges != NULL:
            it.bounds.data[it.bounds.size - 1] += 1
        it.is_prefix = status == Status.OK and stem.size >= SKIPPING_PREFIX_MIN and not self.cache.bypass
        return status

    cdef int _prepare(self, LsmIterator* it, Slice* key) noexcept nogil:
        """Before a seek: look at the newest version, and keep the key apart, which may be what key() returned."""
        cdef int status
        it.standing = it.landed = it.detached = False
        if _keep(&it.resume, key[0]) < 0:
            return Status.ERR_MEMORY
        pin_release(&it.pin)
        if key.size:
            key.data = it.resume.data
        if it.epoch != ew_load(&self.versions.epoch):
            status = self._renew(it)
            if status < 0:
                return status
        it.active_count, it.withdrawals = it.active.count, it.active.withdrawals
        return Status.OK

    cdef int seek(self, LsmIterator* it, Slice key) noexcept nogil:
        return _move_from(self, it, key, False, True)

    cdef int seek_for_prev(self, LsmIterator* it, Slice key) noexcept nogil:
        return _move_from(self, it, key, True, True)

    cdef int next(self, LsmIterator* it) noexcept nogil:
        return _step(self, it, False)

    cdef int prev(self, LsmIterator* it) noexcept nogil:
        return _step(self, it, True)

    cdef Slice key(self, LsmIterator* it) noexcept nogil:
        return buffer_slice(&it.landing) if it.detached else merge_key(&it.merge)

    cdef Slice value(self, LsmIterator* it) noexcept nogil:
        return it.value if it.detached else merge_value(&it.merge)

    # ---- the mapping, for tools and tests ----

    def __contains__(self, bytes key not None):
        try:
            self[key]
        except KeyError:
            return False
        return True

    def __getitem__(self, bytes key not None):
        cdef Pin pin
        cdef Slice value
        cdef Slice k = bytes_slice(key)
        cdef int found
        self.check_open()
        pin_init(&pin)
        with nogil:
            found = self.get(k, &pin, &value)
        try:
            if check(found) == 0:
                raise KeyError(key)
            return slice_bytes(value)
        finally:
            pin_release(&pin)

    def __setitem__(self, bytes key not None, bytes value not None):
        cdef Slice k = bytes_slice(key)
        cdef Slice v = bytes_slice(value)
        cdef int status
        self.check_open()
        with nogil:
            status = self.put(k, v)
        check(status)

    def __delitem__(self, bytes key not None):
        """Remove a key, whether it is there or not: finding out would cost a read."""
        cdef Slice k = bytes_slice(key)
        cdef int status
        self.check_open()
        with nogil:
            status = self.remove(k)
        check(status)

    def items(self, bytes start not None=b""):
        """Yield (key, value) in key order from the first key that is >= `start`, with writes made meanwhile."""
        self.check_open()
        cdef LsmIterator* it = self.iterator()
        cdef Slice at = bytes_slice(start)
        cdef int status
        if it == NULL:
            raise MemoryError
        try:
            with nogil:
                status = self.seek(it, at)
            while check(status) == 1:
                yield slice_bytes(self.key(it)), slice_bytes(self.value(it))
                with nogil:
                    status = self.next(it)
        finally:
            self.iterator_free(it)


# ---- moving past dead entries: 1 standing, 0 at the end, negative error ----

cdef inline int _step(Lsm lsm, LsmIterator* it, bint backwards) noexcept nogil:
    cdef bint from_landing = it.landed
    cdef int status
    if not it.standing:
        return 0
    if (
        it.detached
        or it.epoch != ew_load(&lsm.versions.epoch)
        or it.withdrawals != it.active.withdrawals
        or (from_landing and _trusted_range(lsm, it, buffer_slice(&it.landing), backwards) != NULL)
    ):
        return _move_from(lsm, it, lsm.key(it), backwards, False)
    it.standing = False
    if from_landing:
        it.landed = False
        it.resume, it.landing = it.landing, it.resume
    if it.active_count != it.active.count:
        it.active_count = it.active.count
        status = merge_refresh_newest(&it.merge, lsm.cache)
        if status < 0:
            return status
    return _settle(lsm, it, _merge_step(lsm, it, backwards), backwards, from_landing)


cdef int _move_from(Lsm lsm, LsmIterator* it, Slice key, bint backwards, bint or_equal) noexcept nogil:
    cdef const DeadRange* dead
    cdef bint after_jump = it.detached and not or_equal
    cdef int status = lsm._prepare(it, &key)
    if status < 0:
        return status
    dead = _trusted_range(lsm, it, key, backwards)
    if dead == NULL:
        status = _merge_seek(lsm, it, key, backwards, or_equal)
        if status == 1 and _is_dead(lsm, it):
            return _skip_dead(lsm, it, NULL, backwards, after_jump)
        it.standing = status == 1
        return status
    if or_equal and slice_equal(key, dead.high if backwards else dead.low):
        status = _look_up(lsm, it, key)
        if status != 0:
            return status
    return _skip_dead(lsm, it, dead, backwards, False)


cdef inline int _settle(Lsm lsm, LsmIterator* it, int status, bint backwards, bint from_resume) noexcept nogil:
    """Finish a move of the merge that returned `status`. `from_resume`: it started at the key in `resume`."""
    if status != 1 or not _is_dead(lsm, it):
        it.standing = status == 1
        return status
    if not from_resume and it.ranges != NULL and _keep(&it.resume, merge_key(&it.merge)) < 0:
        return Status.ERR_MEMORY
    return _skip_dead(lsm, it, NULL, backwards, False)


cdef int _skip_dead(Lsm lsm, LsmIterator* it, const DeadRange* dead, bint backwards, bint after_jump) noexcept nogil:
    """Cross a run of dead entries that began at `resume`: from the range `dead`, or else from the merge's entry."""
    cdef uint64_t visited_before = lsm.dead_visited
    cdef uint64_t stepped = 0
    cdef uint64_t visited
    cdef bint jumped = False
    cdef Slice key
    cdef int status
    while True:
        if dead != NULL:
            jumped = True
            stepped = 0
            key = dead.low if backwards else dead.high
            if _is_beyond(it, key, backwards):
                status = 0
                break
            status = _look_up(lsm, it, key)
            if status != 0 or slice_equal(key, it.lower):
                break
            lsm.dead_visited += 1
            key = buffer_slice(&it.landing)
            dead = _trusted_range(lsm, it, key, backwards)
            if dead != NULL:
                continue
            status = _merge_seek(lsm, it, key, backwards, False)
        else:
            key = merge_key(&it.merge)
            if _is_beyond(it, key, backwards):
                status = 0
                break
            lsm.dead_visited += 1
            stepped += 1
            if stepped == 1:
                dead = _trusted_range(lsm, it, key, backwards)
            elif stepped % RUN_MIN == 0 and it.ranges != NULL:
                dead = lsm.dead_ranges.ahead(it.ranges, key, backwards, it.now_ms)
            if dead != NULL:
                continue
            if not merge_removed(&it.merge):
                it.hidden += 1
                if it.hidden % HIDDEN_MAX == 0:
                    status = 1
                    break
            status = _merge_step(lsm, it, backwards)
        if status != 1 or not _is_dead(lsm, it):
            break
    it.standing = status == 1
    visited = lsm.dead_visited - visited_before
    if after_jump and visited >= DETACHED_RUN_MIN:
        visited = max(visited, <uint64_t>RUN_MIN)
    if status >= 0 and it.ranges != NULL and visited >= (1 if jumped else <uint64_t>RUN_MIN):
        _record_run(lsm, it, visited, backwards)
    return status


cdef void _record_run(Lsm lsm, LsmIterator* it, uint64_t visited, bint backwards) noexcept nogil:
    """Record the keys between `resume` and the iterator's position as dead."""
    cdef Slice start = buffer_slice(&it.resume)
    cdef Slice end = it.lower if backwards else it.upper
    cdef Slice low, high
    if it.standing and not _is_beyond(it, lsm.key(it), backwards):
        end = lsm.key(it)
        # With the key at hand, the next run can be recorded from exactly here, and a jump from here finds it.
        it.landed = it.detached or _keep(&it.landing, end) == 0
    low, high = (end, start) if backwards else (start, end)
    if slice_compare(it.lower, low) <= 0 and slice_compare(low, high) < 0 and slice_compare(high, it.upper) <= 0:
        lsm.dead_ranges.record(it.ranges, low, high, visited, <uint32_t>lsm.compactions, it.now_ms)


cdef inline const DeadRange* _trusted_range(Lsm lsm, LsmIterator* it, Slice key, bint backwards) noexcept nogil:
    """The range ahead of `key` if a jump is known to pay. Splits and compactions may have left it nearly empty."""
    cdef const DeadRange* dead
    if it.ranges == NULL or it.ranges.root == NULL:
        return NULL
    dead = lsm.dead_ranges.ahead(it.ranges, key, backwards, it.now_ms)
    return dead if dead != NULL and dead.weight >= RUN_MIN and dead.era == <uint32_t>lsm.compactions else NULL


cdef int _look_up(Lsm lsm, LsmIterator* it, Slice key) noexcept nogil:
    """Stand on `key` if it is live. A point lookup is much cheaper than a seek in every source."""
    cdef int status = _keep(&it.landing, key)
    if status == 0:
        status = lsm.get(key, &it.pin, &it.value)
    if status == 1 and it.filtered and lsm.dead_ranges.filter.hides(key, it.value, it.now_ms):
        status = 0
    it.standing = it.detached = status == 1
    return status


cdef inline bint _is_dead(Lsm lsm, LsmIterator* it) noexcept nogil:
    if merge_removed(&it.merge):
        return True
    return it.filtered and lsm.dead_ranges.filter.hides(merge_key(&it.merge), merge_value(&it.merge), it.now_ms)


cdef inline bint _is_beyond(const LsmIterator* it, Slice key, bint backwards) noexcept nogil:
    if it.ranges == NULL:
        return False
    return slice_compare(key, it.lower) < 0 if backwards else slice_compare(key, it.upper) >= 0


cdef inline int _merge_step(Lsm lsm, LsmIterator* it, bint backwards) noexcept nogil:
    return merge_previous(&it.merge, lsm.cache) if backwards else merge_next(&it.merge, lsm.cache)


cdef int _merge_seek(Lsm lsm, LsmIterator* it, Slice key, bint backwards, bint or_equal) noexcept nogil:
    cdef int status
    if it.is_prefix:
        status = merge_seek_within(&it.merge, lsm.cache, it.lower, key, backwards, or_equal)
    elif backwards:
        status = merge_seek_back(&it.merge, lsm.cache, key, or_equal)
    else:
        status = merge_seek(&it.merge, lsm.cache, key)
    if status == 1 and not (backwards or or_equal) and slice_equal(merge_key(&it.merge), key):
        status = merge_next(&it.merge, lsm.cache)
    return status


cdef inline int _keep(Buffer* into, Slice key) noexcept nogil:
    into.size = 0
    return Status.OK if put_bytes(into, key.data, key.size) == 0 else Status.ERR_MEMORY
