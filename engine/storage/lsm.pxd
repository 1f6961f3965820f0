"""An ordered byte-string map: memory table, immutable sorted tables, merge iterator.

Knows nothing of clocks or data types. Keys to 132,000 bytes, values to 512 MiB.

Thread safety: every method is serialised by the caller (the store's lock); lsm_files.pxd names those that run on other
threads beside them.
"""

from libc.stdint cimport int64_t, uint32_t, uint64_t

from everwrite.storage.lsm_files cimport LsmFiles
from everwrite.storage.memtable cimport Entry
from everwrite.storage.versions cimport Version
from everwrite.util.coding cimport Slice
from everwrite.util.pins cimport ew_load


cdef struct Pin:
    # Keeps the memory behind a returned value alive. Initialise with pin_init; pin_release is idempotent.
    void* block


cdef struct LsmIterator      # opaque


cdef enum:
    UNFILTERED = -1          # in place of a time: only deletion markers are dead
    # `hit_score` rises while more than 3 of 4 lookups end in the active memtable.
    MISS_PENALTY = 3
    HIT_SCORE_HOT = 32
    HIT_SCORE_MAX = 64
    PREFETCHED_RUNS = 12


cdef struct Prefetched:
    # A key whose index lines are being fetched, and its table in each of the newest runs.
    uint64_t fixed_hash
    size_t count
    uint32_t places[PREFETCHED_RUNS]       # in the table set, which may have changed since


cdef void pin_init(Pin* pin) noexcept nogil
cdef void pin_release(Pin* pin) noexcept nogil


cdef class Lsm(LsmFiles):
    cdef unsigned long long noted_epoch        # of the versions when the cache was last told of their tables
    cdef Prefetched ahead[64]                  # by the keys' seeded hashes
    cdef int hit_score

    cdef inline bint is_hot(self) noexcept nogil:
        """Whether recent lookups ended in the active memtable, so that prefetching for a miss would be wasted."""
        return self.hit_score >= HIT_SCORE_HOT

    cdef inline bint is_all_in_memtable(self) noexcept nogil:
        """True only if nothing lies below the active memtable."""
        return self.empty_epoch == ew_load(&self.versions.epoch)

    # 1 found, 0 absent, negative error. *value stays valid until the pin is released, but,
    # when it lies in the active memory table, only until the next put or remove of the same key or the next freeze.
    cdef int get(self, Slice key, Pin* pin, Slice* value) noexcept nogil
    # The same for a caller that has the hashes: with this map's seed, and, unless it is 0 for unknown, with that of the
    # tables. *e becomes the entry in the active memory table, or NULL.
    cdef int find(
        self, Slice key, uint64_t key_hash, uint64_t fixed_hash, Entry** e, Pin* pin, Slice* value
    ) noexcept nogil
    # While set, what is looked up is going to be written: its block needs no copy in the cache.
    cdef void set_overwriting(self, bint value) noexcept nogil
    # While `cached_only`, get, seek and next answer Status.WOULD_BLOCK instead of waiting for a device, so that a
    # caller may hold the GIL for what is in memory. An iterator must then be sought again.
    cdef void set_cached_only(self, bint value) noexcept nogil
    # Hints that a get or put of the key follows soon: `prefetch` first, its result to `prefetch_entry` a little later.
    cdef uint64_t prefetch(self, Slice key) noexcept nogil
    cdef void prefetch_entry(self, uint64_t key_hash) noexcept nogil
    cdef int put(self, Slice key, Slice value) noexcept nogil
    cdef int put_parts(self, Slice key, Slice head, Slice tail) noexcept nogil      # see memtable_put_parts
    cdef int remove(self, Slice key) noexcept nogil

    # Iterators see puts and removes that happen while they are open (in key order, ahead of them);
    # removing or replacing the entry that an iterator stands on is allowed, its key() stays valid
    # until the next seek or next, its value() doesn't.
    cdef LsmIterator* iterator(self) noexcept nogil                     # NULL when out of memory
    cdef void iterator_free(self, LsmIterator* it) noexcept nogil
    # Declare that only keys in [lower, upper) matter to the caller, which lets the iterator use and record dead ranges.
    # All such keys must have the same first byte. A move may then end at the bounds, but may also return an entry
    # beyond them. Unless `now_ms` is UNFILTERED, moves also skip what the map's filter hides at that time, except for
    # one entry in some thousands, at which the caller can release its lock. The position is kept. OK or ERR_MEMORY.
    cdef int bound(self, LsmIterator* it, Slice lower, Slice upper, int64_t now_ms) noexcept nogil
    cdef int bound_to_prefix(self, LsmIterator* it, Slice prefix, int64_t now_ms) noexcept nogil
    # All of them: 1 standing on an entry, 0 there is none, negative error. A key given may be what key() returned.
    cdef int seek(self, LsmIterator* it, Slice key) noexcept nogil      # first entry >= key
    cdef int seek_for_prev(self, LsmIterator* it, Slice key) noexcept nogil     # last entry <= key
    # They may be mixed; turning round costs a seek. 0 when the iterator stood on nothing.
    cdef int next(self, LsmIterator* it) noexcept nogil
    cdef int prev(self, LsmIterator* it) noexcept nogil
    cdef Slice key(self, LsmIterator* it) noexcept nogil
    cdef Slice value(self, LsmIterator* it) noexcept nogil

    cdef bint wants_freeze(self) noexcept nogil                         # the active table is over its limit

    cdef int _find_below(
        self, Version* version, Slice key, uint64_t key_hash, const Prefetched* found, Pin* pin, Slice* value
    ) noexcept nogil
    cdef int _get_from_tables(
        self, Version* version, Slice key, const Prefetched* found, Pin* pin, Slice* value
    ) noexcept nogil
    cdef Version* _take_filled(self) noexcept nogil
    cdef Version* _take_version(self) noexcept nogil
    cdef void _return_version(self, Version* version) noexcept nogil
    cdef void _note_tables(self, const Version* version) noexcept nogil
    cdef int _renew(self, LsmIterator* it) noexcept nogil
    cdef int _prepare(self, LsmIterator* it, Slice* key) noexcept nogil
