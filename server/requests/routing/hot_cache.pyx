"""Answers to reads of hot keys, in bounded memory; hot_cache.pxd says what holds."""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, malloc
from libc.string cimport memcmp, memcpy

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE

from everwrite.keys.changes.change_cursor cimport user_key_hash
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Slice, load_u64, slice_of
from everwrite.util.hashing cimport hash64

cdef enum:
    BYTES_MIN = 1 << 18
    BYTES_A_CHAIN = 512
    LEASES = 1 << 14
    ENTRY_BYTES_MAX = 1 << 20
    USES_MAX = 3
    GHOSTS_MIN = 16

cdef uint64_t TEXT_SEED = 0x71d67fffeda60000
cdef uint64_t ANYONE = 0xffffffffffffffff


cdef inline size_t _cost(size_t bytes) noexcept nogil:
    """What an allocation takes: the allocator's head, in units of 16 bytes."""
    return (bytes + 8 + 15) & ~<size_t>15


cdef inline uint8_t* _text_at(const Entry* entry) noexcept nogil:
    return <uint8_t*>entry + sizeof(Entry)


def hash_of_key(bytes key not None):
    """The hash by which a user's key is told to have changed."""
    return user_key_hash(bytes_slice(key))


def hash_of_text(bytes text not None):
    """The hash by which a request is remembered when its entry has gone."""
    return hash64(bytes_slice(text), TEXT_SEED)


@cython.final
cdef class HotCache:
    """Answers by request, of at most `bytes_max` bytes with everything, each for at most `ttl_ms`.

    Raises ValueError for less than 256 KiB, MemoryError.
    """

    def __cinit__(self, size_t bytes_max, int64_t ttl_ms):
        cdef size_t chains = 256
        if bytes_max < BYTES_MIN or ttl_ms < 1:
            raise ValueError(f"a cache has at least {BYTES_MIN} bytes and keeps an answer for at least 1 ms")
        while chains * BYTES_A_CHAIN < bytes_max:
            chains *= 2
        self.bytes_max = bytes_max
        self.mask = chains - 1
        self.ttl_ns = ttl_ms * 1_000_000
        self.budget = bytes_max - chains * (sizeof(Entry*) + sizeof(uint64_t)) - LEASES * sizeof(uint32_t)
        self.chains = <Entry**>calloc(chains, sizeof(Entry*))
        self.ghosts = <uint64_t*>calloc(chains, sizeof(uint64_t))
        self.leases = <uint32_t*>calloc(LEASES, sizeof(uint32_t))
        if self.chains == NULL or self.ghosts == NULL or self.leases == NULL:
            raise MemoryError("out of memory for a cache")
        self._end_leases()

    def __dealloc__(self):
        if self.chains != NULL:
            self.end_all()
        free(self.chains)
        free(self.ghosts)
        free(self.leases)

    # -- from Python

    @property
    def ttl_ms(self):
        """For how long an answer is given, also those that are here already."""
        return self.ttl_ns // 1_000_000

    @ttl_ms.setter
    def ttl_ms(self, int64_t ttl_ms):
        self.ttl_ns = ttl_ms * 1_000_000

    def get(self, bytes key not None, bytes text not None, int protocol, int64_t now_ns, uint64_t members=ANYONE):
        """The reply to a request of a key, or None."""
        cdef uint64_t key_hash = user_key_hash(bytes_slice(key))
        cdef const Entry* entry = self.find(key_hash, bytes_slice(text), protocol, members, now_ns)
        return None if entry == NULL else slice_bytes(self.reply_of(entry))

    def get_alone(self, bytes key not None, bytes text not None, int protocol, int64_t now_ns):
        """The same, whoever has answered, and whether that still counts or not."""
        cdef const Entry* entry = self.find_alone(user_key_hash(bytes_slice(key)), bytes_slice(text), protocol, now_ns)
        return None if entry == NULL else slice_bytes(self.reply_of(entry))

    def take_lease(self, bytes key not None):
        """A lease for an answer to be kept."""
        return self.lease(user_key_hash(bytes_slice(key)))

    def keep(
        self, bytes key not None, bytes text not None, int protocol, bytes reply not None, int member, uint32_t lease,
        int64_t now_ns,
    ):
        """Keep an answer of a member, unless the lease has ended; whether it is kept."""
        cdef uint64_t key_hash = user_key_hash(bytes_slice(key))
        return bool(self.put(key_hash, bytes_slice(text), protocol, bytes_slice(reply), member, lease, now_ns))

    def end_keys(self, bytes hashes not None):
        """These keys have changed: 8 bytes each, little-endian."""
        cdef const uint8_t* each = <const uint8_t*>PyBytes_AS_STRING(hashes)
        cdef size_t i, count = PyBytes_GET_SIZE(hashes) // 8
        with nogil:
            for i in range(count):
                self.end(load_u64(each + 8 * i))

    def forget(self, int member):
        """Nothing that a member has answered so far counts any more."""
        self.end_member(member)

    def clear(self):
        """Nothing counts any more."""
        self.end_all()

    def statistics(self):
        """Counters and gauges, by name."""
        return {
            "hot_cache_bytes": self.bytes_max - self.budget + self.bytes_used,
            "hot_cache_entries": self.queues[0].count + self.queues[1].count,
            "hot_cache_hits": self.counters.hits,
            "hot_cache_misses": self.counters.misses,
            "hot_cache_insertions": self.counters.insertions,
            "hot_cache_evictions": self.counters.evictions,
            "hot_cache_invalidations": self.counters.invalidations,
            "hot_cache_expirations": self.counters.expirations,
            "hot_cache_refused": self.counters.refused,
            "hot_cache_alone": self.counters.alone,
        }

    # -- entries

    cdef const Entry* find(
        self, uint64_t key_hash, Slice text, int protocol, uint64_t members, int64_t now_ns
    ) noexcept nogil:
        cdef Entry* entry = self._entry_of(key_hash, text, protocol)
        cdef bint expired = entry != NULL and entry.came_ns + self.ttl_ns <= now_ns
        if entry != NULL and (expired or entry.era != self.eras[entry.member]):
            self.counters.expirations += expired
            self._drop(entry)
            entry = NULL
        if entry == NULL or not members >> entry.member & 1:
            self.counters.misses += 1
            return NULL
        self.counters.hits += 1
        entry.uses += entry.uses < USES_MAX
        return entry

    cdef const Entry* find_alone(self, uint64_t key_hash, Slice text, int protocol, int64_t now_ns) noexcept nogil:
        cdef const Entry* entry = self._entry_of(key_hash, text, protocol)
        if entry == NULL or entry.came_ns + self.ttl_ns <= now_ns:
            return NULL
        self.counters.alone += 1
        return entry

    cdef Entry* _entry_of(self, uint64_t key_hash, Slice text, int protocol) noexcept nogil:
        cdef Entry* entry = self.chains[key_hash & self.mask]
        while entry != NULL and not (
            entry.key_hash == key_hash and entry.text_size == text.size and entry.protocol == protocol
            and memcmp(_text_at(entry), text.data, text.size) == 0
        ):
            entry = entry.chain
        return entry

    cdef Slice reply_of(self, const Entry* entry) noexcept nogil:
        return slice_of(_text_at(entry) + entry.text_size, entry.reply_size)

    cdef uint32_t lease(self, uint64_t key_hash) noexcept nogil:
        return self.leases[key_hash & (LEASES - 1)]

    cdef bint put(
        self, uint64_t key_hash, Slice text, int protocol, Slice reply, int member, uint32_t lease, int64_t now_ns
    ) noexcept nogil:
        cdef size_t cost = _cost(sizeof(Entry) + text.size + reply.size)
        cdef Entry* entry
        if (
            lease != self.leases[key_hash & (LEASES - 1)] or cost > self.budget // 8 or cost > ENTRY_BYTES_MAX
        ):
            self.counters.refused += 1
            return False
        entry = self._entry_of(key_hash, text, protocol)
        if entry != NULL:
            # Another one has asked for it meanwhile.
            self._drop(entry)
        self._make_room(cost)
        entry = <Entry*>malloc(sizeof(Entry) + text.size + reply.size)
        if entry == NULL:
            self.counters.refused += 1
            return False
        entry.key_hash = key_hash
        entry.text_hash = hash64(text, TEXT_SEED)
        entry.came_ns = now_ns
        entry.text_size = <uint32_t>text.size
        entry.reply_size = <uint32_t>reply.size
        entry.member = <uint8_t>member
        entry.era = self.eras[member]
        entry.protocol = <uint8_t>protocol
        memcpy(_text_at(entry), text.data, text.size)
        memcpy(_text_at(entry) + text.size, reply.data, reply.size)
        entry.chain = self.chains[key_hash & self.mask]
        self.chains[key_hash & self.mask] = entry
        self.bytes_used += cost
        self._push(entry, QUEUE_MAIN if self._was_here(entry.text_hash) else QUEUE_SMALL)
        self.counters.insertions += 1
        return True

    cdef void end(self, uint64_t key_hash) noexcept nogil:
        cdef Entry* entry = self.chains[key_hash & self.mask]
        cdef Entry* following
        self.leases[key_hash & (LEASES - 1)] += 1
        if self.leases[key_hash & (LEASES - 1)] == 0:
            self.leases[key_hash & (LEASES - 1)] = 1
        while entry != NULL:
            following = entry.chain
            if entry.key_hash == key_hash:
                self.counters.invalidations += 1
                self._drop(entry)
            entry = following

    cdef void end_member(self, int member) noexcept nogil:
        self.eras[member] += 1
        self._end_leases()

    cdef void end_all(self) noexcept nogil:
        cdef int queue
        self._end_leases()
        for queue in range(2):
            while self.queues[queue].oldest != NULL:
                self.counters.invalidations += 1
                self._drop(self.queues[queue].oldest)

    cdef void _end_leases(self) noexcept nogil:
        cdef size_t i
        for i in range(LEASES):
            self.leases[i] += 1
            self.leases[i] += self.leases[i] == 0

    # -- queues

    cdef void _push(self, Entry* entry, int queue) noexcept nogil:
        cdef Fifo* fifo = &self.queues[queue]
        entry.queue = <uint8_t>queue
        entry.uses = 0
        entry.newer = NULL
        entry.older = fifo.newest
        if fifo.newest != NULL:
            fifo.newest.newer = entry
        else:
            fifo.oldest = entry
        fifo.newest = entry
        fifo.bytes += _cost(sizeof(Entry) + entry.text_size + entry.reply_size)
        fifo.count += 1

    cdef void _unlink(self, Entry* entry) noexcept nogil:
        cdef Fifo* fifo = &self.queues[entry.queue]
        if entry.newer != NULL:
            entry.newer.older = entry.older
        else:
            fifo.newest = entry.older
        if entry.older != NULL:
            entry.older.newer = entry.newer
        else:
            fifo.oldest = entry.newer
        fifo.bytes -= _cost(sizeof(Entry) + entry.text_size + entry.reply_size)
        fifo.count -= 1

    cdef void _drop(self, Entry* entry) noexcept nogil:
        cdef Entry** place = &self.chains[entry.key_hash & self.mask]
        while place[0] != entry:
            place = &place[0].chain
        place[0] = entry.chain
        self._unlink(entry)
        self.bytes_used -= _cost(sizeof(Entry) + entry.text_size + entry.reply_size)
        free(entry)

    cdef void _make_room(self, size_t size) noexcept nogil:
        while self.bytes_used + size > self.budget:
            if self.queues[QUEUE_SMALL].bytes * 10 >= self.budget or self.queues[QUEUE_MAIN].oldest == NULL:
                self._evict_small()
            else:
                self._evict_main()

    cdef void _evict_small(self) noexcept nogil:
        """Let the oldest of the small queue go, or over to the main one if it was used there more than once."""
        cdef Entry* entry = self.queues[QUEUE_SMALL].oldest
        if entry.uses > 1:
            self._unlink(entry)
            self._push(entry, QUEUE_MAIN)
            return
        self.ghost_time += 1
        self.ghosts[entry.text_hash & self.mask] = (entry.text_hash >> 32 << 32) | self.ghost_time
        self.counters.evictions += 1
        self._drop(entry)

    cdef void _evict_main(self) noexcept nogil:
        """Let the oldest of the main queue go that wasn't used since it was looked at the last time."""
        cdef Entry* entry = self.queues[QUEUE_MAIN].oldest
        cdef uint8_t uses
        while entry.uses > 0:
            uses = entry.uses - 1
            self._unlink(entry)
            self._push(entry, QUEUE_MAIN)
            entry.uses = uses
            entry = self.queues[QUEUE_MAIN].oldest
        self.counters.evictions += 1
        self._drop(entry)

    cdef bint _was_here(self, uint64_t text_hash) noexcept nogil:
        """Whether a request's entry has gone from the small queue not longer ago than the main one is long."""
        cdef uint64_t ghost = self.ghosts[text_hash & self.mask]
        cdef size_t remembered = max(<size_t>GHOSTS_MIN, self.queues[QUEUE_MAIN].count)
        cdef uint32_t gone_since = self.ghost_time - <uint32_t>ghost
        return ghost != 0 and ghost >> 32 == text_hash >> 32 and gone_since < remembered
