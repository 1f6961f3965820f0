"""The one clock type: hybrid logical timestamps and version vectors.

A timestamp is 64 bits: 48 of wall-clock milliseconds, 16 of logical counter. A version
vector maps origin (uint64) to timestamp; compare, merge and cover are defined here only.
"""

from libc.stdint cimport int64_t, uint16_t, uint64_t

from everwrite.util.coding cimport Buffer, Reader, get_u64, put_u64


cdef struct Dot:
    uint64_t origin
    uint64_t timestamp


cdef struct Vector:
    # Sorted by origin, no duplicates, no zero timestamps.
    Dot* dots
    size_t size
    size_t capacity


cdef enum Order:
    # Bits: 1 the first lacks something of the second, 2 the second of the first.
    EQUAL = 0
    BEFORE = 1      # the first is covered by the second
    AFTER = 2
    CONCURRENT = 3


cdef inline Dot get_dot(Reader* r) noexcept nogil:
    cdef uint64_t origin = get_u64(r)
    return Dot(origin, get_u64(r))


cdef inline int put_dot(Buffer* into, Dot dot) noexcept nogil:
    return put_u64(into, dot.origin) | put_u64(into, dot.timestamp)


# Inline, because each change is compared with several vectors on its way.
cdef inline size_t vector_position(const Vector* v, uint64_t origin) noexcept nogil:
    """The index that an origin has, or would get."""
    cdef size_t low = 0
    cdef size_t high = v.size
    cdef size_t middle
    while low < high:
        middle = (low + high) // 2
        if v.dots[middle].origin < origin:
            low = middle + 1
        else:
            high = middle
    return low


cdef inline uint64_t vector_get(const Vector* v, uint64_t origin) noexcept nogil:
    cdef size_t at = vector_position(v, origin)
    return v.dots[at].timestamp if at < v.size and v.dots[at].origin == origin else 0


cdef inline bint vector_covers(const Vector* v, uint64_t origin, uint64_t timestamp) noexcept nogil:
    return vector_get(v, origin) >= timestamp


cdef int _vector_insert(Vector* v, size_t at, uint64_t origin, uint64_t timestamp) noexcept nogil


cdef inline int vector_raise(Vector* v, uint64_t origin, uint64_t timestamp) noexcept nogil:
    """Keep the larger timestamp. Negative when out of memory."""
    cdef size_t at = vector_position(v, origin)
    if at == v.size or v.dots[at].origin != origin:
        return _vector_insert(v, at, origin, timestamp)
    if v.dots[at].timestamp < timestamp:
        v.dots[at].timestamp = timestamp
    return 0


cdef void vector_init(Vector* v) noexcept nogil
cdef void vector_free(Vector* v) noexcept nogil
# Take an origin back to an earlier timestamp (0: to nothing), when what came since was never shown to anybody.
cdef void vector_lower(Vector* v, uint64_t origin, uint64_t timestamp) noexcept nogil
cdef int vector_merge(Vector* into, const Vector* other) noexcept nogil
cdef int vector_compare(const Vector* a, const Vector* b) noexcept nogil
cdef int vector_load(Vector* v, object mapping) except -1
cdef dict vector_dict(const Vector* v)
cdef int dot_compare(Dot a, Dot b) noexcept nogil       # by timestamp, then origin: -1, 0, 1


cdef class HybridClock:
    # Never issues a timestamp twice, and none at or below one it has seen.
    cdef uint64_t last
    cdef int64_t manual_ms          # 0: the system's clock
    cdef uint64_t max_drift_ms
    cdef bint marks_ordered         # its timestamps are odd while `ordering`, and even otherwise
    cdef bint ordering              # a leader's command is running
    cdef uint64_t last_ordered
    cdef int64_t now_ms(self) noexcept nogil
    cdef uint64_t tick(self) noexcept nogil
    cdef int observe(self, uint64_t timestamp) noexcept nogil    # OK, or ERR_DRIFT (nothing merged)
