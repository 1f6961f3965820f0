"""The time and memory limits of a Lua state.

The allocator enforces the memory limit and a count hook the deadline. Native loops call `spend`, since no hook runs
in them. Once a limit is exceeded, `aborted` stays set and every handler of errors rethrows.
"""

from libc.stdint cimport int64_t, uint64_t

from everwrite.server.commands.scripting.lua cimport State, lua
from everwrite.util.coding cimport Buffer


cdef enum Abort:
    ABORT_NONE = 0
    ABORT_TIME = 1
    ABORT_MEMORY = 2
    ABORT_REFUSED = 3       # by the owner of the state, who knows why
    ABORT_KILLED = 4        # by `on_busy`


cdef enum:
    # Steps of native code between two readings of the clock; a step takes nanoseconds.
    WORK_PER_CHECK = 8192
    SIZE_CLASSES = 32


cdef struct Limits:
    size_t used             # bytes that the state has allocated
    size_t ceiling
    int64_t deadline_ns     # monotonic
    int64_t busy_ns         # monotonic time of the next call of `on_busy`
    bint (*on_busy)(void* context) noexcept nogil       # True: abort the script
    void* busy_context
    size_t work             # steps since the clock was read
    int aborted
    uint64_t run            # counts the scripts that were started
    State* thread           # the coroutine that is running
    size_t rearm_at         # when `used` passes this, the hook has to fire more often
    Buffer text             # where libraries build a string; none of them calls Lua code meanwhile
    void* owner
    # Freed small blocks by size class, linked through their first words. Lua frees in bursts, which malloc is slow at.
    void* spare[SIZE_CLASSES]
    size_t spare_bytes


cdef inline Limits* limits_of(State* L) noexcept nogil:
    cdef void* limits = NULL
    lua.getallocf(L, &limits)
    return <Limits*>limits


cdef int64_t monotonic_ms() noexcept nogil
# A state without libraries or limits. NULL: out of memory.
cdef State* limited_state(Limits* limits) noexcept nogil
cdef void close_state(Limits* limits, State* L) noexcept nogil
# Allow what runs next so much time, and so many bytes beyond those in use. After `busy_ms`, `on_busy` is called every
# few milliseconds. A time of 0 means never.
cdef void impose(Limits* limits, State* L, int64_t time_ms, int64_t busy_ms, size_t memory_bytes) noexcept nogil
cdef void lift(Limits* limits) noexcept nogil
# Tell which coroutine runs from now on.
cdef void switch_to(Limits* limits, State* thread) noexcept nogil

# These raise a Lua error if a limit is exceeded.
cdef int abort_script(State* L, int reason) noexcept nogil
cdef void check_limits(State* L, Limits* limits) noexcept nogil
cdef void check_room(State* L, Limits* limits, size_t size) noexcept nogil
cdef char* extend_text(State* L, Limits* limits, size_t size) noexcept nogil     # returns the new bytes
cdef void put_text(State* L, Limits* limits, const void* data, size_t size) noexcept nogil


cdef inline void spend(State* L, Limits* limits, size_t steps) noexcept nogil:
    limits.work += steps
    if limits.work >= WORK_PER_CHECK:
        check_limits(L, limits)
