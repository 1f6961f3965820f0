"""Time and memory limits; see limits.pxd."""

from libc.stdint cimport INT64_MAX, SIZE_MAX, int64_t
from libc.stdlib cimport free, realloc
from libc.string cimport memcpy
from posix.time cimport CLOCK_MONOTONIC, CLOCK_MONOTONIC_COARSE, clock_gettime, timespec

from everwrite.server.commands.scripting.lua cimport MASK_COUNT, Debug, State, lua
from everwrite.util.coding cimport buffer_free, buffer_reserve
from everwrite.util.prefetch cimport prefetch_line

cdef enum:
    # One instruction can take time in proportion to the heap (comparing strings, `next` on a sparse table). So the
    # hook fires after as many instructions as could touch this many bytes.
    BYTES_PER_HOOK = 16 << 20
    INSTRUCTIONS_PER_HOOK_MIN = 2
    KEPT_TEXT_BYTES = 1 << 16
    BUSY_INTERVAL_NS = 1_000_000
    CLASS_BYTES = 16
    SPARE_BYTES_MAX = 2 << 20


cdef inline int64_t _now_ns(int clock) noexcept nogil:
    cdef timespec now
    clock_gettime(clock, &now)
    return <int64_t>now.tv_sec * 1000000000 + now.tv_nsec


cdef int64_t monotonic_ms() noexcept nogil:
    return _now_ns(CLOCK_MONOTONIC_COARSE) // 1000000


cdef void _hook(State* L, Debug* frame) noexcept nogil:
    check_limits(L, limits_of(L))


cdef void switch_to(Limits* limits, State* thread) noexcept nogil:
    cdef size_t count = max(<size_t>BYTES_PER_HOOK // (limits.used + 1), <size_t>INSTRUCTIONS_PER_HOOK_MIN)
    limits.thread = thread
    limits.rearm_at = 2 * limits.used
    lua.sethook(thread, _hook, MASK_COUNT, 1 if limits.aborted else <int>count)


cdef inline size_t _size_class(size_t size) noexcept nogil:
    return (size - 1) // CLASS_BYTES


cdef inline void _release_block(Limits* limits, void* block, size_t size) noexcept nogil:
    cdef size_t number = _size_class(size)
    if number >= SIZE_CLASSES or limits.spare_bytes >= SPARE_BYTES_MAX:
        free(block)
        return
    (<void**>block)[0] = limits.spare[number]
    limits.spare[number] = block
    limits.spare_bytes += (number + 1) * CLASS_BYTES


cdef inline void* _resize_block(Limits* limits, void* block, size_t size) noexcept nogil:
    cdef size_t number = _size_class(size)
    if number >= SIZE_CLASSES:
        return realloc(block, size)
    if block != NULL or limits.spare[number] == NULL:
        return realloc(block, (number + 1) * CLASS_BYTES)
    block = limits.spare[number]
    limits.spare[number] = (<void**>block)[0]
    prefetch_line(limits.spare[number])     # it has been idle since the last collection
    limits.spare_bytes -= (number + 1) * CLASS_BYTES
    return block


cdef void* _allocate(void* context, void* block, size_t old_size, size_t size) noexcept nogil:
    cdef Limits* limits = <Limits*>context
    cdef void* moved = NULL
    if size == 0:
        _release_block(limits, block, old_size)
        limits.used -= old_size
        return NULL
    if size <= old_size or (limits.used <= limits.ceiling and size - old_size <= limits.ceiling - limits.used):
        moved = _resize_block(limits, block, size)
    if moved == NULL:
        limits.aborted = limits.aborted or Abort.ABORT_MEMORY
        return NULL
    limits.used += size - old_size
    if limits.used > limits.rearm_at and limits.thread != NULL:
        switch_to(limits, limits.thread)
    return moved


cdef State* limited_state(Limits* limits) noexcept nogil:
    limits.aborted = Abort.ABORT_NONE
    lift(limits)
    return lua.newstate(_allocate, limits)


cdef void close_state(Limits* limits, State* L) noexcept nogil:
    cdef size_t number
    lua.close(L)
    for number in range(SIZE_CLASSES):
        while limits.spare[number] != NULL:
            free(_resize_block(limits, NULL, (number + 1) * CLASS_BYTES))


cdef inline int64_t _after_ms(int64_t now_ns, int64_t time_ms) noexcept nogil:
    return now_ns + time_ms * 1000000 if 0 < time_ms < (INT64_MAX - now_ns) // 1000000 else INT64_MAX


cdef void impose(Limits* limits, State* L, int64_t time_ms, int64_t busy_ms, size_t memory_bytes) noexcept nogil:
    cdef int64_t now_ns = _now_ns(CLOCK_MONOTONIC)
    limits.ceiling = limits.used + memory_bytes
    limits.deadline_ns = _after_ms(now_ns, time_ms)
    limits.busy_ns = _after_ms(now_ns, busy_ms)
    limits.aborted = Abort.ABORT_NONE
    limits.work = 0
    limits.run += 1
    switch_to(limits, L)


cdef void lift(Limits* limits) noexcept nogil:
    limits.ceiling = SIZE_MAX
    limits.deadline_ns = limits.busy_ns = INT64_MAX
    limits.thread = NULL
    limits.text.size = 0
    if limits.text.capacity > KEPT_TEXT_BYTES:
        buffer_free(&limits.text)


cdef int abort_script(State* L, int reason) noexcept nogil:
    cdef Limits* limits = limits_of(L)
    limits.aborted = limits.aborted or reason
    # `aborted` tells the cause, so the error needs no value that would have to be allocated.
    lua.pushnil(L)
    return lua.error(L)


cdef void check_limits(State* L, Limits* limits) noexcept nogil:
    # The coarse clock is cheaper, and never ahead.
    cdef int64_t now_ns = _now_ns(CLOCK_MONOTONIC_COARSE)
    limits.work = 0
    if limits.aborted or now_ns > limits.deadline_ns:
        abort_script(L, Abort.ABORT_TIME)
    if now_ns > limits.busy_ns:
        if limits.on_busy(limits.busy_context):
            abort_script(L, Abort.ABORT_KILLED)
        limits.busy_ns = _now_ns(CLOCK_MONOTONIC) + BUSY_INTERVAL_NS


cdef void check_room(State* L, Limits* limits, size_t size) noexcept nogil:
    if limits.used > limits.ceiling or size > limits.ceiling - limits.used:
        abort_script(L, Abort.ABORT_MEMORY)


cdef char* extend_text(State* L, Limits* limits, size_t size) noexcept nogil:
    spend(L, limits, 1 + size)
    if size >= limits.text.capacity - limits.text.size:
        check_room(L, limits, size)
        check_room(L, limits, limits.text.size + size)
        if buffer_reserve(&limits.text, size + 1) < 0:
            abort_script(L, Abort.ABORT_MEMORY)
    limits.text.size += size
    return <char*>limits.text.data + limits.text.size - size


cdef void put_text(State* L, Limits* limits, const void* data, size_t size) noexcept nogil:
    memcpy(extend_text(L, limits, size), data, size)
