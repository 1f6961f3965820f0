"""The ends of sequences; see deques.pxd."""

cimport cython
from libc.stdint cimport int64_t, uint64_t
from libc.stdlib cimport calloc, free
from libc.string cimport memcpy, memmove

from everwrite.crdt.change cimport ELEMENT_WRITE
from everwrite.crdt.positions cimport Place, place_at_end, place_name
from everwrite.crdt.state cimport KIND_SEQUENCE, MAX_KEY, MAX_VALUE, Sum, head_count
from everwrite.keys.deltas cimport delta_begin, delta_end, put_element, put_removals
from everwrite.keys.key_caches cimport key_cache_limit
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.util.coding cimport (
    Buffer, Slice, buffer_free, buffer_reserve, buffer_slice, empty_slice, put_bytes, put_u8, store_u32,
)
from everwrite.util.hashing cimport hash64
from everwrite.util.slice_stack cimport stack_below, stack_clear, stack_pop, stack_push, stack_slices, stack_top
from everwrite.util.status cimport Status, fault_corrupt, fault_key

cdef enum:
    CACHED_SEQUENCES = 512
    WINDOW = 128                # positions that are read ahead
    WINDOW_BYTES = 16 << 10     # a larger window is cut to half of this


cdef struct Window:
    # The outermost positions at one end, as a stack with the outermost on top.
    Buffer stack
    uint64_t count


cdef struct Ends:
    # Valid for the sequence with this checksum and length.
    Sum sum
    uint64_t length
    Window windows[2]           # front, back
    size_t charged              # its part of `EndsCache.bytes`


cdef struct EndsCache:
    Ends slots[CACHED_SEQUENCES]    # first, as `Deques.cache` points to them
    size_t bytes                # of all windows; that of `last` may have changed since
    size_t last                 # the slot of the last operation
    size_t hand                 # the slot that is evicted next


@cython.final
cdef class Deques:
    """Operations at the ends of a keyspace's sequences."""

    def __cinit__(self, Keyspace keys not None):
        self.keys = keys

    def __dealloc__(self):
        cdef size_t i
        for i in range(CACHED_SEQUENCES if self.cache != NULL else 0):
            buffer_free(&self.cache[i].windows[0].stack)
            buffer_free(&self.cache[i].windows[1].stack)
        free(self.cache)
        buffer_free(&self.array)
        buffer_free(&self.scratch)
        buffer_free(&self.name)

    def memory_bytes(self):
        """What the cached positions take."""
        return 0 if self.cache == NULL else (<EndsCache*>self.cache).bytes

    cdef int64_t push(self, Slice key, bint back, const Slice* values, size_t count) noexcept nogil:
        cdef Ends* ends
        cdef Place place
        cdef Slice neighbour = empty_slice()
        cdef size_t i
        cdef int status = _open(self, key, &ends)
        if status < 0:
            return status
        for i in range(count):
            if values[i].size > <size_t>MAX_VALUE:
                return fault_key(Status.ERR_TOO_LARGE, key)
        if ends.length:
            status = _fill(self, ends, back, 1)
            if status < 0:
                return status
            neighbour = stack_top(&ends.windows[back].stack)
        # A place borrows from the neighbour, and the window is about to change.
        stack_clear(&self.scratch)
        if put_bytes(&self.scratch, neighbour.data, neighbour.size) != 0:
            return Status.ERR_MEMORY
        status = delta_begin(self.keys)
        status = status or put_removals(self.keys, KIND_SEQUENCE)
        if status < 0:
            return status
        if place_at_end(buffer_slice(&self.scratch), not back, self.keys.own_origin, self.keys.clock.last, &place) < 0:
            return fault_corrupt(b"key state", 0, b"a position can't be decoded")
        for i in range(count):
            if place_name(&place, i, count, &self.name) != 0 or put_element(
                self.keys, KIND_SEQUENCE, buffer_slice(&self.name), ELEMENT_WRITE,
                values[i if back else count - 1 - i], 0, False,
            ) != 0:
                return Status.ERR_MEMORY
            if self.name.size > <size_t>MAX_KEY:
                return fault_key(Status.ERR_TOO_LARGE, key)
        status = delta_end(self.keys)
        if status < 0:
            return status
        if _note_pushed(self, ends, back, &place, count) != 0:
            _forget(ends)
        _tag(self, ends)
        return <int64_t>ends.length

    cdef int64_t peek(self, Slice key, bint back, uint64_t count) noexcept nogil:
        cdef Ends* ends
        cdef int status
        if self.peeked_count:
            _limit(&self.peeked.windows[self.peeked_back])
            self.peeked_count = 0
        stack_clear(&self.array)
        status = _open(self, key, &ends)
        if status < 0:
            return status
        count = min(count, ends.length)
        if count == 0:
            return 0
        # One more, so that the next search starts at a live item and not at the deletion markers.
        status = _fill(self, ends, back, min(count + 1, ends.length))
        if status < 0:
            return status
        self.positions = stack_slices(&ends.windows[back].stack, count, &self.array)
        if self.positions == NULL:
            return Status.ERR_MEMORY
        self.peeked = ends
        self.peeked_back = back
        self.peeked_count = count
        return <int64_t>count

    cdef int value(self, size_t index, Slice* value) noexcept nogil:
        cdef int status = _load(self, index)
        if status == Status.OK:
            value[0] = self.keys.element.dots[self.keys.element.size - 1].value
        return status

    cdef int drop(self) noexcept nogil:
        cdef Window* near
        cdef Window* far
        cdef size_t i
        cdef int status
        if self.peeked_count == 0:
            return Status.OK
        status = delta_begin(self.keys)
        status = status or put_removals(self.keys, KIND_SEQUENCE)
        for i in range(self.peeked_count):
            status = status or _load(self, i)
            status = status or put_element(self.keys, KIND_SEQUENCE, self.positions[i], 0, empty_slice(), 0, True)
        status = status or delta_end(self.keys)
        if status < 0:
            return status
        near = &self.peeked.windows[self.peeked_back]
        far = &self.peeked.windows[not self.peeked_back]
        _tag(self, self.peeked)
        if far.count > self.peeked.length:
            # The other end's window reaches to the innermost of the removed items.
            i = far.count - self.peeked.length
            _drop_innermost(far, self.positions + self.peeked_count - i, i)
        for _ in range(self.peeked_count):
            stack_pop(&near.stack)
        near.count -= self.peeked_count
        self.peeked_count = 0
        _limit(near)
        return Status.OK


cdef inline void _charge_ends(EndsCache* cache, Ends* ends) noexcept nogil:
    cache.bytes -= ends.charged
    ends.charged = ends.windows[0].stack.capacity + ends.windows[1].stack.capacity
    cache.bytes += ends.charged


cdef Ends* _use_slot(EndsCache* cache, size_t slot, size_t bytes_max) noexcept nogil:
    """Count what the last operation has allocated, and evict other slots until the windows fit."""
    cdef Ends* victim
    _charge_ends(cache, &cache.slots[cache.last])
    cache.last = slot
    while cache.bytes > max(bytes_max, cache.slots[slot].charged):
        cache.hand = (cache.hand + 1) % CACHED_SEQUENCES
        if cache.hand != slot:
            victim = &cache.slots[cache.hand]
            buffer_free(&victim.windows[0].stack)
            buffer_free(&victim.windows[1].stack)
            _forget(victim)
            _charge_ends(cache, victim)
    return &cache.slots[slot]


cdef int _open(Deques self, Slice key, Ends** found) noexcept nogil:
    """Load a key, and find its entry of the cache."""
    cdef Ends* ends
    cdef int kind = self.keys.begin_as(key, KIND_SEQUENCE)
    cdef uint64_t length = head_count(&self.keys.head, KIND_SEQUENCE) if kind > 0 else 0
    if kind < 0:
        return kind
    if self.cache == NULL:
        self.cache = <Ends*>calloc(1, sizeof(EndsCache))
        if self.cache == NULL:
            return Status.ERR_MEMORY
    ends = found[0] = _use_slot(<EndsCache*>self.cache, hash64(key, 0) % CACHED_SEQUENCES, key_cache_limit(self.keys))
    if ends.length != length or ends.sum.low != self.keys.head.sum.low or ends.sum.high != self.keys.head.sum.high:
        _forget(ends)
        ends.sum = self.keys.head.sum
        ends.length = length
    return Status.OK


cdef inline void _tag(Deques self, Ends* ends) noexcept nogil:
    ends.sum = self.keys.head.sum
    ends.length = head_count(&self.keys.head, KIND_SEQUENCE)


cdef void _forget(Ends* ends) noexcept nogil:
    cdef int side
    for side in range(2):
        stack_clear(&ends.windows[side].stack)
        ends.windows[side].count = 0


cdef int _load(Deques self, size_t index) noexcept nogil:
    cdef int status = self.keys.load_element(KIND_SEQUENCE, self.positions[index])
    if status >= 0 and self.keys.element.size == 0:
        return fault_corrupt(b"key state", 0, b"an item of a sequence is missing")
    return min(status, 0)


cdef int _fill(Deques self, Ends* ends, bint back, uint64_t wanted) noexcept nogil:
    """Make a window hold at least `wanted` positions of the loaded key."""
    cdef Window* window = &ends.windows[back]
    cdef Walk walk
    cdef Slice position
    cdef uint64_t read = 0
    cdef int status
    if window.count >= wanted:
        return Status.OK
    status = self.keys.walk_elements(KIND_SEQUENCE, &walk)
    walk.reverse = back
    if window.count:
        # This end was used before, so reading ahead is likely to pay.
        wanted = min(wanted + WINDOW, ends.length)
        position = stack_top(&window.stack)
        status |= put_bytes(&walk.edge, position.data, position.size)
    elif back:
        # Above all positions, which begin with 0x40 or 0x80.
        status |= put_u8(&walk.edge, 0xFF)
    status = Status.ERR_MEMORY if status else Status.OK
    stack_clear(&self.scratch)
    while read < wanted and status >= 0:
        status = walk_next(&walk, self.keys.lsm, &position)
        if status == 0:
            status = fault_corrupt(b"key state", 0, b"a sequence has fewer items than its head counts")
        elif status > 0 and stack_push(&self.scratch, position) != 0:
            status = Status.ERR_MEMORY
        read += 1
    walk_free(&walk, self.keys.lsm)
    window.stack.size = window.count = 0
    if status >= 0 and buffer_reserve(&window.stack, self.scratch.size) < 0:
        status = Status.ERR_MEMORY
    while status >= 0 and self.scratch.size:
        stack_push(&window.stack, stack_pop(&self.scratch))
        window.count += 1
    stack_clear(&self.scratch)
    return min(status, 0)


cdef int _note_pushed(Deques self, Ends* ends, bint back, const Place* place, size_t count) noexcept nogil:
    """Add new items to the windows. Nonzero: the windows are not valid any more."""
    cdef Window* near = &ends.windows[back]
    cdef Window* far = &ends.windows[not back]
    cdef size_t i
    if count > WINDOW:
        return -1
    for i in range(count):
        if place_name(place, i if back else count - 1 - i, count, &self.name) != 0:
            return -1
        if stack_push(&near.stack, buffer_slice(&self.name)) != 0:
            return -1
        near.count += 1
        # A short queue lies wholly in the window of the end where it is popped.
        if far.count == ends.length + i and far.count < WINDOW and _push_under(far, buffer_slice(&self.name)) != 0:
            return -1
    _limit(near)
    _limit(far)
    return 0


cdef int _push_under(Window* window, Slice position) noexcept nogil:
    cdef Buffer* stack = &window.stack
    if buffer_reserve(stack, position.size + 4) < 0:
        return -1
    memmove(stack.data + position.size + 4, stack.data, stack.size)
    memcpy(stack.data, position.data, position.size)
    store_u32(stack.data + position.size, <unsigned int>position.size)
    stack.size += position.size + 4
    window.count += 1
    return 0


cdef void _limit(Window* window) noexcept nogil:
    """Bound the memory of a window."""
    if window.stack.capacity > 4 * WINDOW_BYTES:
        buffer_free(&window.stack)
        window.count = 0
    elif window.stack.size > WINDOW_BYTES:
        _keep_outermost(window, WINDOW_BYTES // 2)


cdef void _drop_innermost(Window* window, const Slice* positions, size_t count) noexcept nogil:
    cdef size_t i, size = 0
    for i in range(count):
        size += positions[i].size + 4
    window.stack.size -= size
    window.count -= count
    memmove(window.stack.data, window.stack.data + size, window.stack.size)


cdef void _keep_outermost(Window* window, size_t bytes_max) noexcept nogil:
    cdef size_t start = window.stack.size
    window.count = 0
    while start and window.stack.size - start < bytes_max:
        stack_below(&window.stack, &start)
        window.count += 1
    window.stack.size -= start
    memmove(window.stack.data, window.stack.data + start, window.stack.size)
