"""The memory table: entries, their arena, and the hash index over them."""

from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free, malloc, realloc
from libc.string cimport memcmp, memcpy, memmove, memset

from everwrite.storage.dead_ranges cimport DeadRanges
from everwrite.storage.huge_pages cimport HUGE_PAGE, huge_page_free, huge_page_new
from everwrite.storage.lsm_files cimport LsmFiles
from everwrite.storage.memtable_order cimport order_free, order_remove, order_update
from everwrite.storage.overflow cimport (
    is_overflowing, memtable_blank, memtable_release, overflow_free, overflow_holds, overflow_take,
)
from everwrite.storage.undo cimport undo_missing, undo_patched, undo_present, undo_reserve
from everwrite.util.coding cimport Slice, slice_of
from everwrite.util.pins cimport counted_init
from everwrite.util.prefetch cimport prefetch_line
from everwrite.util.status cimport Status
from everwrite.util.threads cimport pthread_mutex_destroy, pthread_mutex_init

cdef extern from *:
    """
    #include <stdlib.h>
    static void* ew_aligned(size_t alignment, size_t size) {
        void* at = NULL;
        return posix_memalign(&at, alignment, size) == 0 ? at : NULL;
    }
    """
    void* ew_aligned(size_t alignment, size_t size) noexcept nogil


cdef enum:
    CHUNK_FIRST = 16 << 10
    SEGMENT_HEADER = 64
    SEGMENT_FIRST_BITS = 4
    SEGMENT_BITS = 10
    DEPTH_LIMIT = 22                  # directory bits must not meet the bits that choose a slot
    EXTERNAL_ROOM = 64 << 10
    MALLOC_OVERHEAD = 16
    PREFETCH_DISTANCE = 12
    OVERFLOW_PENDING_MAX = 1 << 16
    WIDENED_SEGMENT_ENTRIES = 660     # on average at most, so that hardly any segment reaches 768 and splits
    WIDENED_SEGMENTS_PER_STEP = 128


cdef struct ChunkHeader:
    Chunk link
    bint is_huge_page


cdef struct Segment:
    # Open addressing with linear probing. A slot is 16 tag bits of the hash over a 48-bit address; 0 is free.
    uint32_t count
    uint32_t depth                     # how many upper hash bits all its entries share
    uint32_t bits


cdef inline uint64_t* _slots(Segment* segment) noexcept nogil:
    return <uint64_t*>(<uint8_t*>segment + SEGMENT_HEADER)


cdef inline Segment* _segment(uint64_t word) noexcept nogil:
    return <Segment*>(word & ~<uint64_t>63)


cdef inline size_t _directory_index(Memtable* t, uint64_t key_hash) noexcept nogil:
    return (key_hash >> 1) >> (63 - t.depth)


cdef Segment* _segment_new(Memtable* t, uint32_t bits, uint32_t depth) noexcept nogil:
    """A segment without entries. Those of the usual size lie in the arena, for its large pages, and are reused."""
    cdef size_t size = SEGMENT_HEADER + (<size_t>8 << bits)
    cdef Segment* segment
    if bits != SEGMENT_BITS:
        segment = <Segment*>ew_aligned(64, size)
        if segment != NULL:
            t.memory += size
    elif t.free_segments != NULL:
        segment = <Segment*>t.free_segments
        t.free_segments = (<void**>segment)[0]
    else:
        segment = <Segment*>((<uint64_t>_allocate(t, size + 56) + 56) & ~<uint64_t>63)
    if segment == NULL:
        return NULL
    memset(segment, 0, size)
    segment.bits = bits
    segment.depth = depth
    return segment


cdef void _segment_free(Memtable* t, Segment* segment) noexcept nogil:
    if segment.bits == SEGMENT_BITS:
        (<void**>segment)[0] = t.free_segments
        t.free_segments = segment
    else:
        t.memory -= SEGMENT_HEADER + (<size_t>8 << segment.bits)
        free(segment)


cdef Memtable* memtable_new(uint64_t seed) noexcept nogil:
    cdef Memtable* t = memtable_blank()
    cdef Segment* segment
    if t == NULL:
        return NULL
    t.directory = <uint64_t*>malloc(sizeof(uint64_t))
    segment = _segment_new(t, SEGMENT_FIRST_BITS, 0)
    if t.directory == NULL or segment == NULL:
        free(t.directory)
        free(segment)
        free(t)
        return NULL
    t.directory[0] = <uint64_t>segment | segment.bits
    t.seed = seed
    t.chunk_size = CHUNK_FIRST
    pthread_mutex_init(&t.order_lock, NULL)
    counted_init(&t.counted, _memtable_drop)
    return t


cdef void _memtable_drop(void* table) noexcept nogil:
    cdef Memtable* t = <Memtable*>table
    cdef size_t size = <size_t>1 << t.depth
    cdef size_t i = 0
    cdef size_t j
    cdef Segment* segment
    cdef Entry* e
    cdef Chunk* chunk
    while i < size:
        segment = _segment(t.directory[i])
        # Without such values there is nothing to free one by one, and no need to look at each entry.
        for j in range(<size_t>1 << segment.bits if t.has_external else 0):
            if _slots(segment)[j] != 0:
                e = slot_entry(_slots(segment)[j])
                if e.key_flags & ENTRY_EXTERNAL:
                    _external_free(t, e)
        i += size >> segment.depth
        _segment_free(t, segment)
    free(t.directory)
    while t.chunks != NULL:
        chunk = t.chunks
        t.chunks = chunk.next
        _chunk_free(t, chunk)
    order_free(t)
    overflow_free(t)
    pthread_mutex_destroy(&t.order_lock)
    free(t)


cdef Chunk* _chunk_new(Memtable* t, size_t size) noexcept nogil:
    cdef ChunkHeader* chunk = <ChunkHeader*>overflow_take(t, size)
    # Random access over hundreds of megabytes misses the TLB on every read unless pages are large.
    cdef bint is_huge_page = chunk == NULL and size == HUGE_PAGE
    if chunk == NULL:
        chunk = <ChunkHeader*>(huge_page_new() if is_huge_page else ew_aligned(64, size))
    if chunk != NULL:
        chunk.is_huge_page = is_huge_page
    return <Chunk*>chunk


cdef void _chunk_free(Memtable* t, Chunk* chunk) noexcept nogil:
    if (<ChunkHeader*>chunk).is_huge_page:
        huge_page_free(chunk)
    else:
        memtable_release(t, chunk)


cdef uint8_t* _allocate(Memtable* t, size_t size) noexcept nogil:
    """Bytes from the arena, at addresses of at most 48 bits; NULL when out of memory."""
    cdef Chunk* chunk
    cdef size_t chunk_size
    cdef uint8_t* at
    size = (size + 7) & ~<size_t>7
    if <size_t>(t.end - t.at) < size:
        chunk_size = max(t.chunk_size, size + sizeof(ChunkHeader))
        if t.chunk_size < HUGE_PAGE:
            t.chunk_size *= 2
        chunk = _chunk_new(t, chunk_size)
        if chunk == NULL:
            return NULL
        if (<uint64_t>chunk + chunk_size) >> 48:
            _chunk_free(t, chunk)
            return NULL
        chunk.next = t.chunks
        t.chunks = chunk
        t.at = <uint8_t*>chunk + sizeof(ChunkHeader)
        t.end = <uint8_t*>chunk + chunk_size
    at = t.at
    t.at += size
    t.memory += size
    return at


cdef inline uint8_t* _value_place(Entry* e) noexcept nogil:
    return <uint8_t*>e + sizeof(Entry) + (e.key_flags & KEY_SIZE_MASK)


cdef void _external_free(Memtable* t, Entry* e) noexcept nogil:
    cdef ExternalValue external
    memcpy(&external, _value_place(e), sizeof(ExternalValue))
    memtable_release(t, external.data)
    t.memory -= external.capacity + MALLOC_OVERHEAD
    e.key_flags &= ~<uint32_t>ENTRY_EXTERNAL


cdef int _external_make(Memtable* t, Slice value, Slice tail, ExternalValue* external) noexcept nogil:
    """A copy of the value, and its tail, in memory of its own, with room to grow."""
    cdef size_t size = value.size + tail.size
    cdef size_t room = size // 8
    external.capacity = (size + (room if room < EXTERNAL_ROOM else EXTERNAL_ROOM) + 15) & ~<uint64_t>15
    external.data = <uint8_t*>overflow_take(t, external.capacity)
    if external.data == NULL:
        external.data = <uint8_t*>malloc(external.capacity)
    if external.data == NULL:
        return Status.ERR_MEMORY
    memcpy(external.data, value.data, value.size)
    if tail.size:
        memcpy(external.data + value.size, tail.data, tail.size)
    return Status.OK


cdef void _external_attach(Memtable* t, Entry* e, const ExternalValue* external, size_t size) noexcept nogil:
    memcpy(_value_place(e), external, sizeof(ExternalValue))
    e.key_flags |= ENTRY_EXTERNAL
    t.has_external = True
    e.value_size = <uint32_t>size
    t.memory += external.capacity + MALLOC_OVERHEAD


cdef int _store_external(Memtable* t, Entry* e, Slice value, Slice tail) noexcept nogil:
    """Copy the value before what it replaces is freed, for it may lie in that."""
    cdef ExternalValue external
    if _external_make(t, value, tail, &external) < 0:
        return Status.ERR_MEMORY
    if e.key_flags & ENTRY_EXTERNAL:
        _external_free(t, e)
    _external_attach(t, e, &external, value.size + tail.size)
    return Status.OK


cdef int _store_parts(Memtable* t, Entry* e, Slice head, Slice tail) noexcept nogil:
    """Give an entry a large value that comes in two parts, in place when it fits."""
    cdef ExternalValue external
    cdef size_t size = head.size + tail.size
    if e.key_flags & ENTRY_EXTERNAL:
        memcpy(&external, _value_place(e), sizeof(ExternalValue))
        if size <= external.capacity and size >= external.capacity // 4:
            # The tail may stand here already, a few bytes away.
            memmove(external.data + head.size, tail.data, tail.size)
            memcpy(external.data, head.data, head.size)
            e.value_size = <uint32_t>size
            return Status.OK
    return _store_external(t, e, head, tail)


cdef int _store_value(Memtable* t, Entry* e, Slice value) noexcept nogil:
    """Give an entry a new value, in place when it fits. `value` may lie in the old one."""
    cdef ExternalValue external
    cdef uint8_t* place = _value_place(e)
    if not e.key_flags & ENTRY_EXTERNAL:
        if value.size <= e.inline_capacity:
            if value.size:
                memmove(place, value.data, value.size)
        elif _store_external(t, e, value, slice_of(NULL, 0)) < 0:
            return Status.ERR_MEMORY
    else:
        memcpy(&external, place, sizeof(ExternalValue))
        if value.size <= e.inline_capacity:
            if value.size:
                memcpy(place, value.data, value.size)
            memtable_release(t, external.data)
            t.memory -= external.capacity + MALLOC_OVERHEAD
            e.key_flags &= ~<uint32_t>ENTRY_EXTERNAL
        elif value.size <= external.capacity and value.size >= external.capacity // 4:
            memmove(external.data, value.data, value.size)
        elif _store_external(t, e, value, slice_of(NULL, 0)) < 0:
            return Status.ERR_MEMORY
    e.value_size = <uint32_t>value.size
    return Status.OK


cdef Entry* memtable_find(Memtable* t, uint64_t key_hash, Slice key) noexcept nogil:
    cdef uint64_t word = t.directory[_directory_index(t, key_hash)]
    cdef uint64_t* slots = _slots(_segment(word))
    cdef uint64_t mask = (<uint64_t>1 << (word & 63)) - 1
    cdef uint64_t i = (key_hash >> 32) & mask
    cdef uint64_t tag = key_hash << 48
    cdef uint64_t slot
    cdef Entry* e
    while True:
        slot = slots[i]
        if slot == 0:
            return NULL
        if (slot ^ tag) >> 48 == 0:
            e = slot_entry(slot)
            prefetch_line(<uint8_t*>e + 64)
            prefetch_line(<uint8_t*>e + 128)
            if (
                e.hash == <uint32_t>(key_hash >> 32)
                and (e.key_flags & KEY_SIZE_MASK) == key.size
                and memcmp(<uint8_t*>e + sizeof(Entry), key.data, key.size) == 0
            ):
                return e
        i = (i + 1) & mask


cdef int memtable_walk(Memtable* t, uint64_t* place, const uint64_t** slots, size_t* count) noexcept nogil:
    cdef Segment* segment = _segment(t.directory[_directory_index(t, place[0])])
    slots[0] = _slots(segment)
    count[0] = <size_t>1 << segment.bits
    # The upper bits that all entries of a segment share say where the next one begins, however the table has grown.
    place[0] = 0 if segment.depth == 0 else ((place[0] >> (64 - segment.depth)) + 1) << (64 - segment.depth)
    return place[0] != 0


cdef void memtable_prefetch_slot(Memtable* t, uint64_t key_hash) noexcept nogil:
    cdef uint64_t word = t.directory[_directory_index(t, key_hash)]
    prefetch_line(&_slots(_segment(word))[(key_hash >> 32) & ((<uint64_t>1 << (word & 63)) - 1)])


cdef void memtable_prefetch_room(Memtable* t, uint64_t key_hash) noexcept nogil:
    # The segment's count of entries.
    prefetch_line(_segment(t.directory[_directory_index(t, key_hash)]))


cdef void memtable_prefetch_entry(Memtable* t, uint64_t key_hash) noexcept nogil:
    cdef uint64_t word = t.directory[_directory_index(t, key_hash)]
    cdef uint64_t* slots = _slots(_segment(word))
    cdef uint64_t mask = (<uint64_t>1 << (word & 63)) - 1
    cdef uint64_t i = (key_hash >> 32) & mask
    cdef const uint8_t* place
    while slots[i] != 0:
        if (slots[i] ^ (key_hash << 48)) >> 48 == 0:
            place = <const uint8_t*>slot_entry(slots[i])
            prefetch_line(place)
            prefetch_line(place + 64)
            prefetch_line(place + 128)
            return
        i = (i + 1) & mask


cdef inline void _place(Segment* segment, uint32_t entry_hash, uint64_t slot) noexcept nogil:
    cdef uint64_t mask = (<uint64_t>1 << segment.bits) - 1
    cdef uint64_t i = entry_hash & mask
    while _slots(segment)[i] != 0:
        i = (i + 1) & mask
    _slots(segment)[i] = slot
    segment.count += 1


cdef void _point_directory(Memtable* t, uint32_t entry_hash, Segment* segment) noexcept nogil:
    """Let the directory's entries for `segment`, which holds `entry_hash`, lead to it."""
    cdef size_t length = <size_t>1 << (t.depth - segment.depth)
    cdef size_t start = ((<uint64_t>entry_hash << 31) >> (63 - segment.depth)) * length
    cdef size_t i
    for i in range(start, start + length):
        t.directory[i] = <uint64_t>segment | segment.bits


cdef void _spread(Segment* source, Segment* zeros, Segment* ones) noexcept nogil:
    """Move all slots of `source`; those whose next hash bit is set go to `ones`, when there is such a segment."""
    cdef size_t size = <size_t>1 << source.bits
    cdef uint64_t* slots = _slots(source)
    cdef size_t i
    cdef uint32_t entry_hash
    for i in range(size):
        if i + PREFETCH_DISTANCE < size and slots[i + PREFETCH_DISTANCE] != 0:
            prefetch_line(slot_entry(slots[i + PREFETCH_DISTANCE]))
        if slots[i] == 0:
            continue
        entry_hash = slot_entry(slots[i]).hash
        if ones != NULL and (entry_hash >> (31 - source.depth)) & 1:
            _place(ones, entry_hash, slots[i])
        else:
            _place(zeros, entry_hash, slots[i])


cdef int _double_directory(Memtable* t) noexcept nogil:
    cdef size_t size = <size_t>1 << t.depth
    cdef uint64_t* grown = <uint64_t*>malloc(2 * size * sizeof(uint64_t))
    cdef size_t i
    if grown == NULL:
        return Status.ERR_MEMORY
    for i in range(2 * size):
        grown[i] = t.directory[i >> 1]
    free(t.directory)
    t.directory = grown
    t.depth += 1
    t.memory += size * sizeof(uint64_t)
    return Status.OK


cdef int _grow(Memtable* t, uint32_t entry_hash, Segment* segment) noexcept nogil:
    """Make room in the full segment that `entry_hash` belongs to: double it while it is small, else split it."""
    cdef Segment* zeros
    cdef Segment* ones = NULL
    if segment.bits < SEGMENT_BITS or segment.depth == DEPTH_LIMIT:
        zeros = _segment_new(t, segment.bits + 1, segment.depth)
        if zeros == NULL:
            return Status.ERR_MEMORY
    else:
        if segment.depth == t.depth and _double_directory(t) < 0:
            return Status.ERR_MEMORY
        zeros = _segment_new(t, SEGMENT_BITS, segment.depth + 1)
        if zeros == NULL:
            return Status.ERR_MEMORY
        ones = _segment_new(t, SEGMENT_BITS, segment.depth + 1)
        if ones == NULL:
            _segment_free(t, zeros)
            return Status.ERR_MEMORY
    _spread(segment, zeros, ones)
    if ones == NULL:
        _point_directory(t, entry_hash, zeros)
    else:
        _point_directory(t, entry_hash & ~(<uint32_t>1 << (31 - segment.depth)), zeros)
        _point_directory(t, entry_hash | (<uint32_t>1 << (31 - segment.depth)), ones)
    _segment_free(t, segment)
    return Status.OK


def widen_index(LsmFiles lsm not None, size_t entries, uint64_t place):
    """Take a step of sizing the active memtable's index for so many entries. Needs the store's lock.

    A later split would read entries from all over the table. `place` is 0 at first, and then the last result.
    Returns None at the end. Raises MemoryError.
    """
    cdef Memtable* t = lsm.active
    cdef Segment* segment
    cdef uint32_t depth = 0
    while depth < DEPTH_LIMIT and <size_t>WIDENED_SEGMENT_ENTRIES << depth < entries:
        depth += 1
    for _ in range(WIDENED_SEGMENTS_PER_STEP):
        while (segment := _segment(t.directory[_directory_index(t, place << 32)])).depth < depth:
            if _grow(t, <uint32_t>place, segment) < 0:
                raise MemoryError("out of memory for the index of a memtable")
        place += <uint64_t>1 << (32 - depth)
        if place >> 32:
            return None
    return place


cdef int _reserve_pending(Memtable* t) noexcept nogil:
    cdef size_t capacity
    cdef Entry** grown
    if t.pending_count < t.pending_capacity:
        return Status.OK
    if t.pending_count >= OVERFLOW_PENDING_MAX and is_overflowing(t):
        return order_update(t)  # this list, and sorting it, take anonymous memory
    capacity = t.pending_capacity * 2 if t.pending_capacity else 16
    grown = <Entry**>realloc(t.pending, capacity * sizeof(void*))
    if grown == NULL:
        return Status.ERR_MEMORY
    t.memory += (capacity - t.pending_capacity) * sizeof(void*)
    t.pending = grown
    t.pending_capacity = capacity
    return Status.OK


cdef Entry* _insert(Memtable* t, uint64_t key_hash, Slice key, size_t inline_capacity) noexcept nogil:
    """A new entry with an empty value. NULL when out of memory, and then nothing has changed."""
    cdef Segment* segment = _segment(t.directory[_directory_index(t, key_hash)])
    cdef Entry* e
    while (segment.count + 1) * 4 > <uint64_t>3 << segment.bits:
        if _grow(t, <uint32_t>(key_hash >> 32), segment) < 0:
            return NULL
        segment = _segment(t.directory[_directory_index(t, key_hash)])
    if _reserve_pending(t) < 0:
        return NULL
    inline_capacity = (inline_capacity + 7) & ~<size_t>7
    e = <Entry*>_allocate(t, sizeof(Entry) + key.size + inline_capacity)
    if e == NULL:
        return NULL
    e.hash = <uint32_t>(key_hash >> 32)
    e.key_flags = <uint32_t>key.size
    e.value_size = 0
    e.inline_capacity = <uint32_t>inline_capacity
    memcpy(<uint8_t*>e + sizeof(Entry), key.data, key.size)
    # Where the next entry will be written.
    prefetch_line(t.at + 64)
    prefetch_line(t.at + 128)
    prefetch_line(t.at + 192)
    _place(segment, e.hash, (key_hash << 48) | <uint64_t>e)
    t.pending[t.pending_count] = e
    t.pending_count += 1
    t.count += 1
    return e


cdef inline size_t _slack(size_t value_size) noexcept nogil:
    """Bytes to set aside for a value: counters and contexts grow by a few bytes at each update."""
    if value_size > INLINE_LIMIT:
        return sizeof(ExternalValue)
    return value_size + min(value_size // 16, <size_t>8) + sizeof(ExternalValue)


cdef inline void _changed(Memtable* t, const Entry* e) noexcept nogil:
    if t.dead_ranges != NULL and (<DeadRanges>t.dead_ranges).memory:
        (<DeadRanges>t.dead_ranges).written(entry_key(e), entry_value(e), entry_removed(e))


cdef int _put_new(Memtable* t, uint64_t key_hash, Slice key, Slice value, Slice tail) noexcept nogil:
    cdef size_t size = value.size + tail.size
    cdef ExternalValue external
    cdef Entry* e
    cdef int status = Status.OK
    external.data = NULL
    # Whatever can fail comes before the entry is in the index.
    if t.undo != NULL and undo_reserve(t.undo) < 0:
        return Status.ERR_MEMORY
    if size > INLINE_LIMIT and _external_make(t, value, tail, &external) < 0:
        return Status.ERR_MEMORY
    e = _insert(t, key_hash, key, _slack(size))
    if e == NULL:
        memtable_release(t, external.data)
        return Status.ERR_MEMORY
    if t.undo != NULL:
        undo_missing(t.undo, e)
    if external.data != NULL:
        _external_attach(t, e, &external, size)
    else:
        status = _store_value(t, e, value)
    _changed(t, e)
    return status


cdef inline int _note(Memtable* t, Entry* e) noexcept nogil:
    return Status.OK if t.undo == NULL else undo_present(t.undo, e, entry_removed(e), entry_value(e))


cdef inline void _set_present(Memtable* t, Entry* e) noexcept nogil:
    if e.key_flags & ENTRY_REMOVED:
        e.key_flags &= ~<uint32_t>ENTRY_REMOVED
        t.removed -= 1
    _changed(t, e)


cdef int _set_value(Memtable* t, Entry* e, Slice value) noexcept nogil:
    if _store_value(t, e, value) < 0:
        return Status.ERR_MEMORY
    _set_present(t, e)
    return Status.OK


cdef void _set_removed(Memtable* t, Entry* e) noexcept nogil:
    if e.key_flags & ENTRY_EXTERNAL:
        _external_free(t, e)
    e.value_size = 0
    if not e.key_flags & ENTRY_REMOVED:
        e.key_flags |= ENTRY_REMOVED
        t.removed += 1
    _changed(t, e)


cdef int memtable_put(Memtable* t, uint64_t key_hash, Slice key, Slice value) noexcept nogil:
    """Set a value. ERR_TOO_LARGE or ERR_MEMORY: nothing has changed."""
    if key.size > KEY_SIZE_LIMIT or value.size > VALUE_SIZE_LIMIT:
        return Status.ERR_TOO_LARGE
    return memtable_put_at(t, memtable_find(t, key_hash, key), key_hash, key, value)


cdef int memtable_put_at(Memtable* t, Entry* e, uint64_t key_hash, Slice key, Slice value) noexcept nogil:
    if e == NULL:
        return _put_new(t, key_hash, key, value, slice_of(NULL, 0))
    if _note(t, e) < 0:
        return Status.ERR_MEMORY
    return _set_value(t, e, value)


cdef int memtable_put_parts(Memtable* t, uint64_t key_hash, Slice key, Slice head, Slice tail) noexcept nogil:
    cdef Entry* e
    if key.size > KEY_SIZE_LIMIT or head.size + tail.size > VALUE_SIZE_LIMIT:
        return Status.ERR_TOO_LARGE
    e = memtable_find(t, key_hash, key)
    if e == NULL:
        return _put_new(t, key_hash, key, head, tail)
    if e.value_size == head.size + tail.size and entry_value(e).data + head.size == tail.data:
        return memtable_patch(t, e, 0, head)
    if _note(t, e) < 0 or _store_parts(t, e, head, tail) < 0:
        return Status.ERR_MEMORY
    _set_present(t, e)
    return Status.OK


cdef int _reserve_value(Memtable* t, Entry* e, size_t size) noexcept nogil:
    """Make room for the value to grow to `size` bytes, and by an eighth more, so that appending is amortized O(1)."""
    cdef ExternalValue external
    cdef uint8_t* moved
    if not e.key_flags & ENTRY_EXTERNAL:
        if size <= e.inline_capacity:
            return Status.OK
        if _store_external(t, e, entry_value(e), slice_of(NULL, 0)) < 0:
            return Status.ERR_MEMORY
    memcpy(&external, _value_place(e), sizeof(ExternalValue))
    if size <= external.capacity:
        return Status.OK
    size += size // 8
    if not overflow_holds(t, external.data):
        external.data = <uint8_t*>realloc(external.data, size)
    elif (moved := <uint8_t*>malloc(size)) != NULL:
        external.data = <uint8_t*>memcpy(moved, external.data, e.value_size)
    else:
        external.data = NULL
    if external.data == NULL:
        return Status.ERR_MEMORY
    t.memory += size - external.capacity
    external.capacity = size
    memcpy(_value_place(e), &external, sizeof(ExternalValue))
    return Status.OK


cdef int memtable_patch(Memtable* t, Entry* e, size_t offset, Slice part) noexcept nogil:
    cdef size_t size = max(<size_t>e.value_size, offset + part.size)
    if size > VALUE_SIZE_LIMIT:
        return Status.ERR_TOO_LARGE
    if _reserve_value(t, e, size) < 0:
        return Status.ERR_MEMORY
    if t.undo != NULL and undo_patched(t.undo, e, entry_value(e), offset, part.size) < 0:
        return Status.ERR_MEMORY
    if offset > e.value_size:
        memset(<uint8_t*>entry_value(e).data + e.value_size, 0, offset - e.value_size)
    memtable_overwrite(t, e, offset, part, size)
    return Status.OK


cdef void memtable_overwrite(Memtable* t, Entry* e, size_t offset, Slice part, size_t size) noexcept nogil:
    if part.size:
        memcpy(<uint8_t*>entry_value(e).data + offset, part.data, part.size)
    e.value_size = <uint32_t>size
    _changed(t, e)


cdef int memtable_remove(Memtable* t, uint64_t key_hash, Slice key) noexcept nogil:
    """Leave a marker that hides the key's older values, here and in the tables below."""
    cdef Entry* e
    if key.size > KEY_SIZE_LIMIT:
        return Status.ERR_TOO_LARGE
    e = memtable_find(t, key_hash, key)
    if e != NULL:
        if _note(t, e) < 0:
            return Status.ERR_MEMORY
    else:
        if t.undo != NULL and undo_reserve(t.undo) < 0:
            return Status.ERR_MEMORY
        e = _insert(t, key_hash, key, sizeof(ExternalValue))
        if e == NULL:
            return Status.ERR_MEMORY
        if t.undo != NULL:
            undo_missing(t.undo, e)
    _set_removed(t, e)
    return Status.OK


cdef int memtable_restore(Memtable* t, Entry* e, bint removed, Slice value) noexcept nogil:
    if not removed:
        return _set_value(t, e, value)
    _set_removed(t, e)
    return Status.OK


cdef void _unindex(Memtable* t, const Entry* e) noexcept nogil:
    """Free an entry's slot, and move back those whose probes pass it (Knuth 6.4, algorithm R)."""
    cdef Segment* segment = _segment(t.directory[_directory_index(t, <uint64_t>e.hash << 32)])
    cdef uint64_t* slots = _slots(segment)
    cdef uint64_t mask = (<uint64_t>1 << segment.bits) - 1
    cdef uint64_t hole = e.hash & mask
    while slot_entry(slots[hole]) != e:
        hole = (hole + 1) & mask
    cdef uint64_t i = (hole + 1) & mask
    while slots[i] != 0:
        if (i - slot_entry(slots[i]).hash) & mask >= (i - hole) & mask:
            slots[hole], hole = slots[i], i
        i = (i + 1) & mask
    slots[hole] = 0
    segment.count -= 1


cdef void memtable_withdraw(Memtable* t, Entry* e) noexcept nogil:
    cdef size_t size = (sizeof(Entry) + (e.key_flags & KEY_SIZE_MASK) + e.inline_capacity + 7) & ~<size_t>7
    cdef bint is_unsorted = t.pending_count != 0 and t.pending[t.pending_count - 1] == e
    if e.key_flags & ENTRY_EXTERNAL:
        _external_free(t, e)
    t.removed -= entry_removed(e)
    t.count -= 1
    t.withdrawals += 1
    _unindex(t, e)
    order_remove(t, e)
    # The older value may be live, so dead ranges take it for an empty value, which no filter hides.
    e.value_size = 0
    e.key_flags &= ~<uint32_t>ENTRY_REMOVED
    _changed(t, e)
    # No cursor and no separator has seen it. A command that is repeated would otherwise take its space each time.
    if is_unsorted and <uint8_t*>e + size == t.at:
        t.at -= size
        t.memory -= size
