"""Random elements; see sampling.pxd."""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.stdlib cimport calloc, free
from libc.string cimport memcmp

from everwrite.crdt.clock cimport Dot, dot_compare
from everwrite.crdt.kind_traits cimport TRAITS
from everwrite.crdt.state cimport element_live, head_find
from everwrite.keys.collections cimport op_cardinality
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.scans cimport Elements, elements_close, elements_next, elements_open_from
from everwrite.types.hashes.field_ttls cimport load_live_field
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_slice, empty_slice, put_bytes, put_u8
from everwrite.util.hashing cimport hash64
from everwrite.util.slice_stack cimport stack_clear, stack_pop, stack_push, stack_slices
from everwrite.util.status cimport Status

import os

cdef enum:
    POOLS = 8192
    POOL_WAYS = 16              # a key may use any of so many pools: two that shared one would walk for every draw
    POOLS_BYTES_MAX = 32 << 20
    POOLED_FROM = 32            # smaller collections are walked for every draw
    POOL_SHARE = 8
    POOL_BYTES_MAX = 256 << 10
    WALKED_MAX = 65536
    WALKED_PER_MS = 10          # of a pool's lifetime once elements have been added
    PROBES_MAX = 512            # seeks that are spent on finding a random place


cdef struct Pool:
    uint64_t key_hash
    uint64_t used               # `draws` at its last use
    Buffer stack
    uint64_t count              # of names in the stack
    Buffer resume               # where the next walk starts
    uint64_t size               # of the collection when it was walked
    Dot newest                  # its newest write then
    int64_t stale_ms


@cython.final
cdef class Sampler:
    """Draws random elements from a keyspace's collections."""

    def __cinit__(self, Keyspace keys not None):
        self.keys = keys
        self.state = int.from_bytes(os.urandom(8), "little")

    def __dealloc__(self):
        cdef size_t i
        for i in range(POOLS if self.pools != NULL else 0):
            buffer_free(&self.pools[i].stack)
            buffer_free(&self.pools[i].resume)
        free(self.pools)
        buffer_free(&self.drawn)
        buffer_free(&self.array)

    cdef uint64_t below(self, uint64_t limit) noexcept nogil:
        # SplitMix64 (Steele, Lea and Flood, 2014).
        cdef uint64_t mixed
        self.state += 0x9E3779B97F4A7C15ULL
        mixed = (self.state ^ (self.state >> 30)) * 0xBF58476D1CE4E5B9ULL
        mixed = (mixed ^ (mixed >> 27)) * 0x94D049BB133111EBULL
        return (mixed ^ (mixed >> 31)) % limit

    cdef int64_t draw(self, Slice key, int kind, uint64_t count) noexcept nogil:
        cdef int64_t size = 0
        cdef int64_t found = op_cardinality(self.keys, key, kind, &size)
        if found < 0 or size == 0 or count == 0:
            return min(found, 0)
        count = min(count, <uint64_t>size)
        if size >= POOLED_FROM and count <= <uint64_t>min(size, WALKED_MAX) // (2 * POOL_SHARE):
            found = _draw_pooled(self, key, kind, size, count)
            if found < 0 or <uint64_t>found == count:
                return found
        return _select(self, key, kind, empty_slice(), size, count, NULL)


cdef int64_t _draw_pooled(Sampler self, Slice key, int kind, uint64_t size, uint64_t count) noexcept nogil:
    """Draw from the loaded key's pool. Fewer than `count` only if the collection has fewer than it counts."""
    cdef uint64_t key_hash = hash64(key, kind)
    cdef Dot newest = head_find(&self.keys.head, kind).newest
    cdef Pool* pool
    cdef int64_t found
    if self.pools == NULL:
        self.pools = <Pool*>calloc(POOLS, sizeof(Pool))
        if self.pools == NULL:
            return Status.ERR_MEMORY
    pool = _pool_for(self, key_hash)
    if pool.count and (
        dot_compare(newest, pool.newest) == 0
        or (size <= pool.size + pool.size // POOL_SHARE and self.keys.clock.now_ms() < pool.stale_ms)
    ):
        found = _take(self, pool, kind, count)
        if found < 0 or <uint64_t>found == count:
            return found
    while self.pool_bytes > POOLS_BYTES_MAX:
        _empty_pool(self, &self.pools[self.below(POOLS)])
    pool.newest = newest
    self.pool_bytes -= pool.stack.capacity + pool.resume.capacity
    found = _fill_pool(self, pool, key, kind, size, count)
    self.pool_bytes += pool.stack.capacity + pool.resume.capacity
    return found


cdef Pool* _pool_for(Sampler self, uint64_t key_hash) noexcept nogil:
    """The pool of a key, in place of the least recently used one if it has none."""
    cdef Pool* ways = &self.pools[key_hash % (POOLS // POOL_WAYS) * POOL_WAYS]
    cdef Pool* pool = ways
    cdef int i
    for i in range(POOL_WAYS):
        if ways[i].key_hash == key_hash:
            pool = &ways[i]
            break
        if ways[i].used < pool.used:
            pool = &ways[i]
    else:
        _empty_pool(self, pool)
    self.draws += 1
    pool.key_hash, pool.used = key_hash, self.draws
    return pool


cdef void _empty_pool(Sampler self, Pool* pool) noexcept nogil:
    self.pool_bytes -= pool.stack.capacity + pool.resume.capacity
    buffer_free(&pool.stack)
    buffer_free(&pool.resume)
    pool.count = 0


cdef int64_t _fill_pool(Sampler self, Pool* pool, Slice key, int kind, uint64_t size, uint64_t count) noexcept nogil:
    """Walk the loaded key for a draw of `count`, and for the draws that follow."""
    cdef uint64_t walked = min(size, <uint64_t>WALKED_MAX)
    cdef int64_t found
    self.walks += 1
    pool.count = 0
    pool.size = size
    pool.stale_ms = self.keys.clock.now_ms() + <int64_t>(walked // WALKED_PER_MS)
    if walked == size:
        pool.resume.size = 0
    elif pool.resume.size == 0:
        found = _random_place(self, key, kind, &pool.resume)
        if found < 0:
            return found
    found = _select(
        self, key, kind, buffer_slice(&pool.resume), walked, walked // POOL_SHARE,
        NULL if walked == size else &pool.resume,
    )
    if found < 0:
        return found
    # The first `count` are this draw; the others are kept for later ones.
    pool.stack.size = 0
    while <uint64_t>found > count:
        found -= 1
        if pool.stack.size + self.names[found].size + 4 <= POOL_BYTES_MAX:
            pool.count += stack_push(&pool.stack, self.names[found]) == 0
    return found


cdef int64_t _take(Sampler self, Pool* pool, int kind, uint64_t count) noexcept nogil:
    """Move up to `count` names that are still in the loaded key from a pool to `names`."""
    cdef uint64_t found = 0
    cdef Slice name
    cdef int status
    stack_clear(&self.drawn)
    while pool.count and found < count:
        name = stack_pop(&pool.stack)
        pool.count -= 1
        status = load_live_field(self.keys, name) if TRAITS[kind].expiring else self.keys.load_element(kind, name)
        if status < 0:
            return status
        if status and element_live(&self.keys.element):
            if stack_push(&self.drawn, name) != 0:
                return Status.ERR_MEMORY
            found += 1
    return _shuffle(self, found)


cdef int64_t _select(
    Sampler self, Slice key, int kind, Slice start, uint64_t walked, uint64_t count, Buffer* resume
) noexcept nogil:
    """Select `count` of the `walked` elements from `start` on, wrapping around, into `names`.

    Selection sampling (Knuth, The Art of Computer Programming 2, 3.4.2). `resume` gets the place where the walk ended.
    """
    cdef Elements* it
    cdef Slice name, value
    cdef uint64_t found = 0
    cdef bint wraps = start.size != 0
    cdef int status = elements_open_from(self.keys, key, kind, start, &it)
    stack_clear(&self.drawn)
    while status > 0 and walked and found < count:
        status = elements_next(self.keys, it, &name, &value)
        if status == 0 and wraps:
            wraps = False
            elements_close(self.keys, it)
            status = elements_open_from(self.keys, key, kind, empty_slice(), &it)
        elif status > 0:
            if self.below(walked) < count - found:
                found += 1
                if stack_push(&self.drawn, name) != 0:
                    status = Status.ERR_MEMORY
            walked -= 1
    if resume != NULL:
        resume.size = 0
        if status > 0 and put_bytes(resume, name.data, name.size) | put_u8(resume, 0):
            status = Status.ERR_MEMORY
    elements_close(self.keys, it)
    return status if status < 0 else _shuffle(self, found)


cdef int64_t _shuffle(Sampler self, uint64_t count) noexcept nogil:
    """Put the strings of `drawn` into `names`, in random order."""
    cdef uint64_t i, other
    stack_clear(&self.array)
    self.names = stack_slices(&self.drawn, count, &self.array)
    if self.names == NULL:
        return Status.ERR_MEMORY
    for i in range(1, count):
        other = self.below(i + 1)
        self.names[i], self.names[other] = self.names[other], self.names[i]
    return <int64_t>count


cdef int _random_place(Sampler self, Slice key, int kind, Buffer* prefix) noexcept nogil:
    """Descend the trie of the element names: extend `prefix` by one of the bytes that follow it, again and again."""
    cdef int probes = 0, choices, following, chosen = 0
    while probes < PROBES_MAX:
        choices = following = 0
        while following < 256:
            following = _next_byte(self, key, kind, prefix, following)
            probes += 1
            if following < 0:
                return following
            if following < 256:
                choices += 1
                if self.below(choices) == 0:
                    chosen = following
            following += 1
        if choices == 0:
            break
        if put_u8(prefix, <uint8_t>chosen) != 0:
            return Status.ERR_MEMORY
    return Status.OK


cdef int _next_byte(Sampler self, Slice key, int kind, Buffer* prefix, int least) noexcept nogil:
    """The smallest byte from `least` on that follows `prefix` in an element's name; 256 if there is none."""
    cdef Elements* it
    cdef Slice name, value
    cdef int status, following = 256
    if put_u8(prefix, <uint8_t>least) != 0:
        return Status.ERR_MEMORY
    status = elements_open_from(self.keys, key, kind, buffer_slice(prefix), &it)
    prefix.size -= 1
    if status > 0:
        status = elements_next(self.keys, it, &name, &value)
    if status > 0 and name.size > prefix.size and memcmp(name.data, prefix.data, prefix.size) == 0:
        following = name.data[prefix.size]
    elements_close(self.keys, it)
    return status if status < 0 else following
