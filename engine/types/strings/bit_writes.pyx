"""Reading, writing and folding bit writes; see bit_writes.pxd."""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy, memmove, memset

from everwrite.crdt.change cimport ELEMENT_WRITE, REGISTER_FOLD, Patch, put_expiry, put_floors, put_register
from everwrite.crdt.clock cimport Dot, Vector, vector_covers, vector_get
from everwrite.crdt.digest cimport digest_key, head_item
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.kind_traits cimport DATA_TYPES
from everwrite.crdt.state cimport (
    BITS_NAME, BITS_WORD, KIND_BITS, KIND_MULTI, KIND_STRING, Element, Head, Sum, element_free, element_init,
    head_count, head_deadline, head_expired, head_write_dot, register_deadline, rows_sum, show, wide_t,
)
from everwrite.keys.data_type cimport DataType
from everwrite.keys.deltas cimport delta_begin, delta_end, put_element, put_removals, takes_updates
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.types.strings.strings cimport load_string
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_reserve, buffer_slice, empty_slice, get_slice, load_u32_big, load_u64, put_bytes,
    put_slice, put_u64, put_u8, reader_left, reader_of, slice_of, store_u32_big, store_u64,
)
from everwrite.util.hashing cimport hash64
from everwrite.util.status cimport Status, fault_corrupt

cdef enum:
    FOLD_WRITES_MIN = 256
    FOLD_BYTES_PER_WRITE = 256      # a fold logs the whole string, and waits for enough writes to share that cost
    FOLD_REMOVALS_BYTES = 16 << 20
    FOLD_LOOK_PERIOD_MIN = 32
    IDLE_FOLD_WRITES_MIN = 32
    IDLE_FOLD_LIFE_MS = 60000       # a bitmap that expires sooner is not worth a fold
    IDLE_FOLD_WORK_MAX = 4096       # of one step, in words; a key counts as IDLE_FOLD_KEY_WORK
    IDLE_FOLD_KEY_WORK = 16
    FOLD_QUEUE_BYTES_MAX = 1 << 20
    LOOKED_UP_BYTES_MAX = 32        # a longer range is walked
    VIEWED_BYTES_MAX = 16 << 10     # a longer range is taken from the whole string, which is then kept


# ---- reading ----


cdef int _show_base(Keyspace keys, Slice* value) noexcept nogil:
    cdef const Head* head = &keys.head
    value[0] = empty_slice()
    return show(head.has_register and not head.tombstone, head.dot, head.value, head.rows, head.size, keys.text, value)


cdef inline bint _needs_bits(Keyspace keys) noexcept nogil:
    """Whether the base from `op_bits_begin` lacks some writes. Among siblings it is a whole value."""
    return not keys.absent and head_count(&keys.head, KIND_BITS) != 0 and head_count(&keys.head, KIND_MULTI) == 0


cdef int op_bits_begin(Keyspace keys, Slice key, Slice* base) noexcept nogil:
    cdef int kind = keys.begin(key)
    base[0] = empty_slice()
    if kind <= 0:
        return kind
    if kind != KIND_STRING or head_count(&keys.head, KIND_MULTI):
        return load_string(keys, key, base)
    _show_base(keys, base)
    return 1


cdef void _apply_word(const Element* word, uint64_t start, uint64_t offset, size_t size, uint8_t* into) noexcept nogil:
    """Apply the writes of the word at byte `start` to a copy of the range at `offset`."""
    cdef const uint8_t* mask
    cdef uint64_t at
    cdef size_t i
    for i in range(word.size):
        for at in range(max(start, offset), min(start + BITS_WORD, offset + size)):
            mask = word.dots[i].value.data + (at - start)
            into[at - offset] = into[at - offset] & ~mask[0] | mask[<int>BITS_WORD] & mask[0]


cdef int _next_word(Keyspace keys, Walk* walk, Slice* name, Element* word) noexcept nogil:
    cdef int status = walk_next(walk, keys.lsm, name)
    if status > 0 and (name.size != BITS_NAME or walk_element(walk, keys.lsm, word) < 0):
        return fault_corrupt(b"key state", 0, b"an element can't be decoded")
    return status


cdef uint64_t _word_end(Slice name, const Element* word) noexcept nogil:
    """The size that a string needs for the writes of a word."""
    cdef uint64_t mask = 0, end = <uint64_t>load_u32_big(name.data) * BITS_WORD
    cdef size_t i
    for i in range(word.size):
        mask |= load_u64(word.dots[i].value.data)
    while mask:
        mask, end = mask >> 8, end + 1
    return end


cdef int _apply_range(Keyspace keys, uint64_t offset, size_t size, uint8_t* into) noexcept nogil:
    cdef uint8_t first[BITS_NAME]
    cdef uint64_t start = offset
    cdef Walk walk
    cdef Slice name
    store_u32_big(first, <uint32_t>(offset // BITS_WORD))
    cdef int status = keys.walk_elements(KIND_BITS, &walk) or put_bytes(&walk.edge, first, BITS_NAME)
    while status >= 0 and start < offset + size and (status := _next_word(keys, &walk, &name, &keys.element)) > 0:
        start = <uint64_t>load_u32_big(name.data) * BITS_WORD
        _apply_word(&keys.element, start, offset, size, into)
    walk_free(&walk, keys.lsm)
    return min(status, 0)


cdef int read_bits(Keyspace keys, Slice base, uint64_t offset, size_t size, uint8_t* into) noexcept nogil:
    cdef uint8_t name[BITS_NAME]
    cdef uint64_t index
    cdef int status
    memset(into, 0, size)
    if offset < base.size:
        memcpy(into, base.data + offset, min(<uint64_t>size, base.size - offset))
    if _needs_bits(keys) and size > LOOKED_UP_BYTES_MAX:
        return _apply_range(keys, offset, size, into)
    if _needs_bits(keys):
        for index in range(offset // BITS_WORD, (offset + size + BITS_WORD - 1) // BITS_WORD):
            store_u32_big(name, <uint32_t>index)
            status = keys.load_element(KIND_BITS, slice_of(name, BITS_NAME))
            if status < 0:
                return status
            _apply_word(&keys.element, index * BITS_WORD, offset, size, into)
    return Status.OK


cdef int view_bits(
    Keyspace keys, Slice base, uint64_t offset, size_t size, Buffer* room, Slice* view
) noexcept nogil:
    cdef int status = Status.OK
    if _needs_bits(keys) and size <= VIEWED_BYTES_MAX and not _is_shown(keys):
        if head_count(&keys.head, KIND_BITS) >= max(base.size // FOLD_BYTES_PER_WRITE, <size_t>IDLE_FOLD_WRITES_MIN):
            _queue_fold(keys)
        room.size = 0
        status = buffer_reserve(room, size) or read_bits(keys, base, offset, size, room.data)
        view[0] = slice_of(room.data, size)
        return status
    if _needs_bits(keys):
        status = show_with_bits(keys, &base)
    view[0] = slice_of(base.data + offset, size)
    return min(status, 0)


cdef int64_t size_with_bits(Keyspace keys, Slice base) noexcept nogil:
    cdef uint64_t size = base.size
    cdef Walk walk
    cdef Slice name
    if not _needs_bits(keys):
        return size
    cdef int status = keys.walk_elements(KIND_BITS, &walk) or put_u8(&walk.edge, 0xFF)
    walk.reverse = True
    status = status or _next_word(keys, &walk, &name, &keys.element)
    if status > 0:
        size = max(size, _word_end(name, &keys.element))
    walk_free(&walk, keys.lsm)
    return status if status < 0 else <int64_t>size


cdef inline Sum _state_item(Keyspace keys) noexcept nogil:
    return head_item(&keys.head, digest_key(buffer_slice(&keys.key)))


cdef bint _is_shown(Keyspace keys) noexcept nogil:
    """Whether `keys.bitmap` holds the loaded key's value. Building that takes a step for each written word."""
    if keys.bitmap.size == 0:
        return False
    cdef Sum state = _state_item(keys)
    return state.low == keys.bitmap_state.low and state.high == keys.bitmap_state.high


cdef int show_with_bits(Keyspace keys, Slice* value) noexcept nogil:
    cdef Buffer* shown = &keys.bitmap
    cdef Element word   # `keys.element` may hold the caller's siblings
    cdef Walk walk
    cdef Slice name
    cdef uint64_t end, writes = 0
    cdef int status = _show_base(keys, value)
    if head_count(&keys.head, KIND_BITS) == 0:
        return status
    if _is_shown(keys):
        value[0] = buffer_slice(shown)
        return 1
    shown.size = 0
    element_init(&word)
    status = keys.walk_elements(KIND_BITS, &walk) or put_bytes(shown, value.data, value.size)
    while status >= 0 and (status := _next_word(keys, &walk, &name, &word)) > 0:
        end, writes = _word_end(name, &word), writes + word.size
        if end > shown.size:
            if buffer_reserve(shown, end - shown.size) < 0:
                status = Status.ERR_MEMORY
                break
            memset(shown.data + shown.size, 0, end - shown.size)
            shown.size = end
        _apply_word(&word, <uint64_t>load_u32_big(name.data) * BITS_WORD, 0, shown.size, shown.data)
    walk_free(&walk, keys.lsm)
    element_free(&word)
    if writes >= max(shown.size // FOLD_BYTES_PER_WRITE, <size_t>IDLE_FOLD_WRITES_MIN):
        _queue_fold(keys)
    if status < 0:
        shown.size = 0
    value[0], keys.bitmap_state = buffer_slice(shown), _state_item(keys)
    return status or 1


cdef int64_t bit_write_bytes(Keyspace keys) noexcept nogil:
    cdef Walk walk
    cdef Slice name
    cdef int64_t total = 0
    if not _needs_bits(keys):
        return 0
    cdef int status = keys.walk_elements(KIND_BITS, &walk)
    while status >= 0 and (status := _next_word(keys, &walk, &name, &keys.element)) > 0:
        total += (<DataType>DATA_TYPES[<int>KIND_BITS]).footprint(&keys.element, name)
    walk_free(&walk, keys.lsm)
    return status or total


# ---- writing ----


cdef bint takes_bit_writes(Keyspace keys) noexcept nogil:
    cdef Slice key = keys.loaded_key()
    return keys.is_shared(key) and not keys.keeps_siblings(key) and head_count(&keys.head, KIND_MULTI) == 0


cdef int _put_word(Keyspace keys, uint64_t index, uint64_t mask, uint64_t bits) noexcept nogil:
    """The part that writes some bits of a word, and removes the writes that this hides entirely."""
    cdef uint8_t name[BITS_NAME]
    cdef uint8_t value[2 * BITS_WORD]
    cdef Element* word = &keys.element
    cdef size_t i, hidden = 0
    if mask == 0:
        return Status.OK
    store_u32_big(name, <uint32_t>index)
    store_u64(value, mask)
    store_u64(&value[<int>BITS_WORD], bits & mask)
    cdef int status = keys.load_element(KIND_BITS, slice_of(name, BITS_NAME))
    if status < 0:
        return status
    for i in range(word.size):
        if load_u64(word.dots[i].value.data) & ~mask == 0:
            word.dots[hidden] = word.dots[i]
            hidden += 1
    word.size = hidden
    return put_element(
        keys, KIND_BITS, slice_of(name, BITS_NAME), ELEMENT_WRITE, slice_of(value, sizeof(value)), 0, True
    )


cdef int op_write_bits(Keyspace keys, const Patch* patches, size_t count, const uint8_t* masks) noexcept nogil:
    cdef uint64_t at, index = 0, mask = 0, bits = 0
    cdef size_t i, j, done = 0
    cdef int status = _fold_if_due(keys)
    cdef bint was_shown = status == Status.OK and _needs_bits(keys) and _is_shown(keys)
    status = status or delta_begin(keys) or put_removals(keys, KIND_BITS)
    for i in range(count):
        for j in range(patches[i].bytes.size):
            at = patches[i].offset + j
            if at // BITS_WORD != index:
                status = status or _put_word(keys, index, mask, bits)
                index, mask, bits = at // BITS_WORD, 0, 0
            mask |= <uint64_t>(0xFF if masks == NULL else masks[done + j]) << at % BITS_WORD * 8
            bits |= <uint64_t>patches[i].bytes.data[j] << at % BITS_WORD * 8
        done += patches[i].bytes.size
    status = status or _put_word(keys, index, mask, bits) or delta_end(keys)
    if status == Status.OK and was_shown:
        _patch_shown(keys, patches, count, masks)
    return status


cdef void _patch_shown(Keyspace keys, const Patch* patches, size_t count, const uint8_t* masks) noexcept nogil:
    """Keep `keys.bitmap` valid after a local write, which is newer than all others. One that extends it voids it."""
    cdef uint8_t* into
    cdef uint8_t mask
    cdef size_t i, j, done = 0
    for i in range(count):
        if patches[i].offset + patches[i].bytes.size > keys.bitmap.size:
            keys.bitmap.size = 0
            return
        into = keys.bitmap.data + patches[i].offset
        for j in range(patches[i].bytes.size):
            mask = 0xFF if masks == NULL else masks[done + j]
            into[j] = into[j] & ~mask | patches[i].bytes.data[j] & mask
        done += patches[i].bytes.size
    keys.bitmap_state = _state_item(keys)


# ---- folding ----


cdef int64_t _foldable_writes(Keyspace keys, bint removes, bint stable_only) noexcept nogil:
    """Count the writes that can be folded, and with `removes` put their removals into the delta.

    Every concurrent fold includes a stable write. One that follows an unstable write of its word stays, to hide that.
    """
    cdef const Vector* horizon = keys.background()
    cdef Element* word = &keys.element
    cdef Walk walk
    cdef Slice name
    cdef int64_t total = 0
    cdef size_t i
    cdef int status = keys.walk_elements(KIND_BITS, &walk)
    while status >= 0 and not (removes and keys.delta.size > FOLD_REMOVALS_BYTES):
        status = _next_word(keys, &walk, &name, word)
        if status <= 0:
            break
        i = 0 if stable_only else word.size
        while i < word.size and vector_covers(horizon, word.dots[i].dot.origin, word.dots[i].dot.timestamp):
            i += 1
        word.size, total = i, total + <int64_t>i
        if removes and i:
            status = put_element(keys, KIND_BITS, name, 0, empty_slice(), 0, True)
    walk_free(&walk, keys.lsm)
    return status if status < 0 else total


cdef int _fold_if_due(Keyspace keys) noexcept nogil:
    cdef uint64_t period = max(head_count(&keys.head, KIND_BITS) // 2, <uint64_t>FOLD_LOOK_PERIOD_MIN)
    if not _needs_bits(keys):
        return op_outlast_eviction(keys, head_deadline(&keys.head))
    # Counting reads every word, so only a sample of the writes does it.
    if hash64(slice_of(&keys.local_changes, sizeof(uint64_t)), 0) % period:
        return Status.OK
    _queue_fold(keys)
    return min(_fold_stable(keys, FOLD_WRITES_MIN), 0)


cdef inline bint _may_be_defeated(Keyspace keys) noexcept nogil:
    """Whether the register is a yielding write that a plain one may yet replace. A fold of it would beat both."""
    return keys.head.yields and not vector_covers(keys.background(), keys.head.dot.origin, keys.head.dot.timestamp)


cdef int _fold_stable(Keyspace keys, int64_t writes_min) noexcept nogil:
    """Fold the stable writes if there are enough: 1, 0, or an error."""
    cdef wide_t total
    cdef Dot newest
    if rows_sum(keys.head.rows, keys.head.size, &total, &newest):
        return 0    # a fold that loses would still reset these increments
    if _may_be_defeated(keys) or keys.head.lifetime.next_end:   # or its bits would move to a longer lifetime
        return 0
    cdef int64_t stable = _foldable_writes(keys, False, True), size = size_with_bits(keys, keys.head.value)
    if size < 0 or stable < max(size // FOLD_BYTES_PER_WRITE, writes_min):
        return <int>min(stable, size, 0)
    return _fold_writes(keys, True, 0) or 1


cdef int op_outlast_eviction(Keyspace keys, int64_t deadline) noexcept nogil:
    # The eviction of a plain string removes only the write that it has seen.
    if keys.absent or not keys.is_shared_in(keys.evicting_databases, keys.loaded_key()) or takes_updates(keys):
        return Status.OK
    return _fold_writes(keys, True, deadline) if takes_bit_writes(keys) else Status.OK


cdef int op_fold_bits(Keyspace keys) noexcept nogil:
    return _fold_writes(keys, False, 0)


cdef int op_extend_bits(Keyspace keys, Slice value) noexcept nogil:
    cdef int64_t deadline = head_deadline(&keys.head)
    cdef int status = delta_begin(keys) or put_register(&keys.delta, 0, keys.head.dot, value)
    status = status or put_floors(&keys.delta, keys.head.rows, keys.head.size)
    if deadline:
        status = status or put_expiry(&keys.delta, deadline)
    return status or <int>min(_foldable_writes(keys, True, True), 0) or delta_end(keys)


cdef uint64_t _fold_rank(Keyspace keys) noexcept nogil:
    """A timestamp that beats the register and any collected tombstone, but neither the TTL nor a write to come."""
    cdef const Vector* horizon = keys.background()
    cdef uint64_t rank = 1
    cdef size_t i
    for i in range(horizon.size):
        rank = max(rank, horizon.dots[i].timestamp)
    if register_deadline(&keys.head):
        rank = min(rank, keys.head.ttls[0].dot.timestamp if keys.head.ttl_count else keys.head.expiry_dot.timestamp)
    return max(rank, head_write_dot(&keys.head).timestamp)


cdef int _fold_writes(Keyspace keys, bint stable_only, int64_t restated_ttl) noexcept nogil:
    cdef Slice value
    cdef bint is_ordered = keys.yields
    cdef int status = delta_begin(keys) or <int>min(_foldable_writes(keys, True, stable_only), 0)
    status = status or min(show_with_bits(keys, &value), 0)
    if _may_be_defeated(keys):
        # A yielding SET takes the place of the fold.
        keys.yields, restated_ttl = True, head_deadline(&keys.head)
        status = status or put_register(&keys.delta, 0, keys.head.dot, value)
    else:
        status = status or put_register(&keys.delta, REGISTER_FOLD, keys.head.dot, value)
        status = status or put_u64(&keys.delta, _fold_rank(keys))
    if restated_ttl:
        status = status or put_expiry(&keys.delta, restated_ttl)
    status = status or put_floors(&keys.delta, keys.head.rows, keys.head.size) or delta_end(keys)
    keys.yields = is_ordered
    # The head's value is borrowed from the delta, which the caller is about to overwrite.
    keys.bitmap.size, value = 0, keys.loaded_key()
    status = status or put_bytes(&keys.bitmap, value.data, value.size)
    value = buffer_slice(&keys.bitmap)
    keys.bitmap.size = 0
    return status or min(keys.begin(value), 0)


# ---- idle bitmaps ----


cdef bint _mark_queued(Keyspace keys, Slice key, bint queued) noexcept nogil:
    """Returns whether the key was marked before."""
    cdef uint64_t key_hash = hash64(key, 0)
    cdef uint32_t* slot = &keys.unfolded.queued[key_hash % (sizeof(keys.unfolded.queued) // sizeof(uint32_t))]
    cdef uint32_t before = slot[0], tag = <uint32_t>(key_hash >> 32) | 1
    slot[0] = tag * queued
    return before == tag


cdef void _queue_fold(Keyspace keys) noexcept nogil:
    cdef size_t size = keys.unfolded.keys.size
    if size < FOLD_QUEUE_BYTES_MAX and not _mark_queued(keys, keys.loaded_key(), True):
        if put_slice(&keys.unfolded.keys, keys.loaded_key()):
            keys.unfolded.keys.size = size


cdef int _fold_if_idle(Keyspace keys, uint64_t* work) noexcept nogil:
    cdef size_t i
    if not _needs_bits(keys) or keys.keeps_siblings(keys.loaded_key()):
        return 0
    if head_expired(&keys.head, keys.clock.now_ms() + IDLE_FOLD_LIFE_MS):
        return 0
    # The fold is no ordered write, so it must not repeat an update that a takeover could void.
    for i in range(keys.head.size):
        if keys.head.rows[i].context > vector_get(keys.background(), keys.head.rows[i].origin):
            _queue_fold(keys)
            return 0
    work[0] += head_count(&keys.head, KIND_BITS)
    return _fold_stable(keys, IDLE_FOLD_WRITES_MIN)


cdef int op_fold_idle(Keyspace keys) noexcept nogil:
    cdef Buffer* queue = &keys.unfolded.keys
    cdef size_t taken = 0, end = queue.size
    cdef uint64_t work = 0
    cdef int status = keys.errors.failed, folded = 0
    cdef Reader r
    cdef Slice key
    while status >= 0 and taken < end and work < IDLE_FOLD_WORK_MAX:
        r = reader_of(slice_of(queue.data + taken, end - taken))
        key = get_slice(&r)
        taken, work = end - reader_left(&r), work + IDLE_FOLD_KEY_WORK
        _mark_queued(keys, key, False)
        if (status := keys.begin(key)) == KIND_STRING:
            status = _fold_if_idle(keys, &work)
            folded += status
    if taken:
        queue.size -= taken
        memmove(queue.data, queue.data + taken, queue.size)
    return status if status < 0 else folded
