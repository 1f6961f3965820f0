"""The live data of a store, counted by pool: the databases that share one limit.

A scan counts the keys that exist, and the stream of key changes keeps the count current.
Every replica counts, so a new leader can evict at once.

Reads are not in the log, so with several regions nodes *share* uses. A node reports a key's first use in each period,
unless it knows of one already, and each rise of its LFU counter. The period grows while the reports exceed their room.

Thread safety: the node's main thread only. `drain`, `scan`, `discount_expired` and `restart` need the store's lock.
"""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.crdt.databases cimport DATABASES, database_number
from everwrite.crdt.key_map cimport KeyMap, selecting_number
from everwrite.crdt.placement cimport PlacementRule
from everwrite.crdt.state cimport Head
from everwrite.keys.changes.change_cursor cimport ChangeCursor
from everwrite.keys.changes.key_changes cimport KeyChange
from everwrite.keys.keyspace cimport Keyspace
from everwrite.server.requests.eviction.key_table cimport KeySlot, KeyTable, TableMemory, table_prefetch
from everwrite.server.requests.routing.leaders cimport PARTITIONS_MAX
from everwrite.util.coding cimport Buffer, Slice
from everwrite.util.hashing cimport hash64

cdef enum:
    SHARED_POOL = DATABASES     # of the databases without a limit of their own; the others go by their numbers
    POOLS = DATABASES + 1
    # As Redis's defaults: a new key's counter, lfu-log-factor, and lfu-decay-time.
    LFU_INITIAL = 5
    LFU_LOG_FACTOR = 10
    LFU_DECAY_MS = 60000
    # Uses are applied, and victims chosen, in batches, so that their cache misses overlap.
    PENDING_USES_MAX = 16
    CANDIDATES_MAX = 8
    CONFIRMED_MAX = 1024
    SHARED_USES_BYTES = 64 << 10    # between two polls
    # The period is 2^n milliseconds.
    USE_PERIOD_BITS_MIN = 9
    USE_PERIOD_BITS_MAX = 14


cdef enum Ranking:
    RANK_NONE = 0               # noeviction
    RANK_LRU = 1
    RANK_LFU = 2
    RANK_RANDOM = 3
    RANK_TTL = 4


cdef struct Tally:
    int64_t bytes
    int64_t expiring            # keys with a TTL


cdef struct Candidate:
    uint64_t hash
    uint64_t used_at            # when it was chosen; a later use spares it


cdef struct Pool:
    int number
    int64_t limit               # bytes; 0: there is none
    int ranking
    bint needs_ttl              # a volatile policy
    KeyTable table
    Tally partitions[PARTITIONS_MAX]
    Tally in_scope              # the sum over `Usage.scope`
    int64_t share               # the part of `limit` for those partitions
    int64_t debt                # bytes that this node's own writes have added above the limit
    uint64_t oversized          # the hash of the last key that alone exceeded `share`; 0: none
    bint exhausted              # the last search for a victim among all keys has found none
    size_t hand_shard, hand_slot    # where the next search begins
    Candidate candidates[CANDIDATES_MAX]
    int candidate_count
    # Victims whose state a leader that is catching up has read from a quorum.
    Candidate confirmed[CONFIRMED_MAX]
    int confirmed_count
    bint needs_confirmation     # an eviction waits for more of them
    int64_t lowest_excess       # since the excess began; 0: there is none
    int64_t lowest_excess_ms    # when it was reached
    bint overdue                # the region that trims has left an excess


cdef struct PoolKey:
    Pool* pool
    uint64_t hash


cdef inline int64_t excess_of(const Pool* pool) noexcept nogil:
    return pool.in_scope.bytes - pool.share if pool.limit else 0


cdef inline int decayed_counter(const KeySlot* slot, uint64_t now) noexcept nogil:
    cdef int64_t periods = (<int64_t>(now >> 16) - <int64_t>(slot.used_at >> 16)) // LFU_DECAY_MS
    return slot.counter if periods <= 0 else <int>max(slot.counter - periods, <int64_t>0)


@cython.final
cdef class Usage:
    cdef Keyspace keys
    cdef ChangeCursor changes
    cdef int databases                      # bit n: the keys of database n are counted
    cdef bint incomplete                    # memory has run out, so the keys have to be counted anew
    cdef Pool* pools[POOLS]                 # NULL: not in use
    cdef Pool* by_number[DATABASES]         # NULL: the database is not counted
    cdef KeyMap key_map                     # as of `restart`
    cdef PlacementRule placement            # as of `restart`
    cdef uint8_t scope[PARTITIONS_MAX]      # the partitions for which this node enforces the limits
    cdef uint64_t evicted[POOLS]            # keys, whichever node has evicted them
    cdef uint64_t seed, random, last_use
    cdef PoolKey pending[PENDING_USES_MAX]
    cdef int pending_count
    cdef int use_period_bits                # 0: uses are not shared
    cdef Buffer shared_uses                 # to be reported; of each the stored key (a slice) and its LFU counter
    cdef bint scanning
    cdef Buffer cursor                      # the entry key at which the scan goes on
    cdef int64_t expired_until_ms           # keys that expire by then do not count
    cdef Buffer expiry_cursor               # the entry of the expiry index at which `discount_expired` goes on
    cdef Head head
    cdef TableMemory memory

    cdef inline Pool* pool_of_database(self, int database) noexcept nogil:
        """NULL also for standby copies and sealed generations, which no client can write."""
        cdef int number = database_number(database)
        if self.key_map.table.ids[number] == database or self.key_map.table.own[number] == database:
            return self.by_number[number]
        for number in range(DATABASES):
            if self.key_map.table.ids[number] == database:    # another region's instance, taken over
                return self.by_number[number]
        return NULL

    cdef inline Pool* pool_of(self, Slice key) noexcept nogil:
        cdef int number = selecting_number(&self.key_map.table, key)
        return self.by_number[number] if number >= 0 else NULL

    cdef inline uint64_t hash_of(self, Slice key) noexcept nogil:
        return hash64(key, self.seed) or 1

    cdef inline uint64_t now(self) noexcept nogil:
        """A timestamp as of `apply_uses`. It is above those of earlier uses, unless the clock was set back."""
        self.last_use += 1
        return self.last_use

    cdef inline void note_use(self, Pool* pool, uint64_t key_hash) noexcept nogil:
        """Queue a use of a key for `apply_uses`."""
        if self.pending_count == PENDING_USES_MAX:
            self.apply_uses()
        table_prefetch(&pool.table, key_hash)
        self.pending[self.pending_count] = PoolKey(pool, key_hash)
        self.pending_count += 1

    cdef inline uint64_t draw(self) noexcept nogil:
        """32 random bits."""
        self.random = self.random * 6364136223846793005ULL + 1442695040888963407ULL     # Knuth's MMIX
        return self.random >> 32

    # Forget all keys, and scan for those of `by_number`.
    cdef void restart(self, KeyMap key_map) noexcept nogil
    # Apply the new key changes. Not within an atomic group.
    cdef void drain(self) noexcept nogil
    # Go on with the scan until the monotonic time `until_ns`; after `drain`. A Status.
    cdef int scan(self, int64_t until_ns) noexcept nogil
    # Stop counting expired keys, whose removal waits for every node. After `drain`; False: `until_ns` has come first.
    cdef bint discount_expired(self, int64_t until_ns) noexcept nogil
    # Read the clock, and record the queued uses in the tables.
    cdef void apply_uses(self) noexcept nogil
    # Record the `shared_uses` of another node.
    cdef void merge_uses(self, Slice uses) noexcept nogil
    cdef void forget(self, Pool* pool, KeySlot* slot) noexcept nogil

    cdef void _use(self, Pool* pool, KeySlot* slot, uint64_t timestamp) noexcept nogil
    cdef void _use_and_share(self, Pool* pool, KeySlot* slot) noexcept nogil
    cdef void _apply(self, Pool* pool, uint64_t key_hash, const KeyChange* change) noexcept nogil
    cdef void _discount(self, Slice key) noexcept nogil
    cdef KeySlot* _add(self, Pool* pool, uint64_t key_hash, Slice key) noexcept nogil
    cdef void _resize(self, Pool* pool, KeySlot* slot, const KeyChange* change) noexcept nogil
    cdef void _tally(self, Pool* pool, int partition, int64_t size, int expiring) noexcept nogil
    cdef int _count(self, Slice key, Slice stored, int64_t until_ns) noexcept nogil
    cdef int _measure(self, Slice key, int64_t until_ns) noexcept nogil
    cdef int _measure_kind(self, int kind, int64_t until_ns, int64_t* total) noexcept nogil
