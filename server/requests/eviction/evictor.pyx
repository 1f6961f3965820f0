"""Enforcing the limits; see evictor.pxd."""

cimport cython
from libc.stdint cimport UINT64_MAX, int64_t, uint8_t, uint64_t
from libc.stdlib cimport calloc, free

from everwrite.crdt.databases cimport DATABASES, REGION_TAG_MASK, database_number, database_of, put_database_prefix
from everwrite.crdt.guarded_clock cimport GuardedClock
from everwrite.crdt.key_filter cimport KeyFilter
from everwrite.keys.generic cimport op_evict
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call, Command, KeyWalk, keys_begin, keys_next
from everwrite.server.commands.resp.memory_limits cimport MemoryLimits
from everwrite.server.requests.connections.connection cimport monotonic_ns
from everwrite.server.requests.eviction.key_table cimport (
    TABLE_SHARDS, KeyRecord, KeySlot, TableShard, record_key, record_of, table_bytes, table_clear, table_find,
)
from everwrite.server.requests.eviction.usage cimport (
    CANDIDATES_MAX, CONFIRMED_MAX, LFU_INITIAL, POOLS, SHARED_POOL, SHARED_USES_BYTES, USE_PERIOD_BITS_MAX,
    USE_PERIOD_BITS_MIN, Candidate, Pool, Ranking, Usage, decayed_counter, excess_of,
)
from everwrite.server.requests.routing.call_frame cimport CallFrame
from everwrite.server.requests.routing.leaders cimport PARTITIONS_MAX, ROLE_CATCHING_UP
from everwrite.server.requests.routing.levels cimport Levels
from everwrite.server.requests.routing.quorums cimport PARTITION_BITS_MAX
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, get_slice, get_u8, put_bytes, put_u8, reader_left,
    reader_of,
)
from everwrite.util.prefetch cimport prefetch_line
from everwrite.util.status cimport Status

from everwrite.server.common.settings.consistency import Level

cdef enum:
    SAMPLES = 10
    # Slots after which a search is content with fewer samples, and after which it gives up.
    SEARCHED_SLOTS_USUAL = 2048
    SEARCHED_SLOTS_MAX = 1 << 18
    KEYS_PER_CANDIDATE_MIN = 1024
    PIN_PROBES = 8
    SETTLING_MS = 5000          # of elections and hand-backs
    OVERDUE_MS = 5000           # in which an excess has not fallen
    VICTIM_POLL_NS = 200_000
    PUT_OFF_NS_MAX = 1_000_000_000      # a failed read looks like a slow one
    DEBT_SHARE_DIVISOR = 64     # a debt above this part of the share slows the writers: evictions wait for the disk

cdef int LEVEL_SERIAL = Level.SERIAL
cdef dict RANKINGS = {
    "": Ranking.RANK_NONE, "lru": Ranking.RANK_LRU, "lfu": Ranking.RANK_LFU, "random": Ranking.RANK_RANDOM,
    "ttl": Ranking.RANK_TTL,
}


cdef inline uint64_t _rank(Pool* pool, const KeySlot* slot, uint64_t now) noexcept nogil:
    """The sample with the lowest rank is evicted."""
    if pool.ranking == Ranking.RANK_LRU:
        return slot.used_at
    if pool.ranking == Ranking.RANK_LFU:
        return <uint64_t>decayed_counter(slot, now) << 56 | slot.used_at >> 8
    if pool.ranking == Ranking.RANK_TTL:
        return record_of(&pool.table, slot).deadline if slot.hash else 0
    return (slot.hash ^ now) * 0x9e3779b97f4a7c15ULL >> 1


def withhold_uses(KeyFilter withheld not None, bytes uses not None):
    """A report of `Evictor.take_uses` without some keys."""
    cdef Reader r = reader_of(bytes_slice(uses))
    cdef Slice key
    kept = []
    while reader_left(&r) and not r.failed:
        start = len(uses) - reader_left(&r)
        key = get_slice(&r)
        get_u8(&r)
        if not (r.failed or withheld.has(key)):
            kept.append(uses[start : len(uses) - reader_left(&r)])
    return b"".join(kept)


@cython.final
cdef class Evictor(MemoryLimits):
    """The limits of one node, which has none until `configure`."""

    def __cinit__(self, Store store not None, Levels levels not None, CallFrame frame not None):
        self.frame = frame
        self.store = store
        self.levels = levels
        self.leaders = levels.leaders
        self.quorums = self.leaders.quorums
        self.usage = Usage(store)

    def __dealloc__(self):
        buffer_free(&self.victim)

    # -- for the node

    def limit_table_memory(self, size_t size):
        """Keep what the tables of keys need beyond `size` bytes in files."""
        self.usage.memory.heap_bytes_max = size

    def configure(self, shared, dict own not None):
        """Set the cluster's limit, and those of the databases that have their own, by number.

        A limit is (bytes or 0, Redis's name of a policy). Keys are counted anew only if their pools change.
        """
        cdef Usage usage = self.usage
        cdef Pool* pool
        cdef bint regrouped = False
        cdef int i, evicting = 0, needing_ttl = 0
        limits = {
            number: (size, RANKINGS[policy.partition("-")[2]], policy.startswith("volatile"))
            for number, (size, policy) in {**own, SHARED_POOL: shared}.items() if size or policy != "noeviction"
        }
        for i in limits:
            if usage.pools[i] == NULL:
                usage.pools[i] = <Pool*>calloc(1, sizeof(Pool))
                if usage.pools[i] == NULL:
                    raise MemoryError("out of memory")
                usage.pools[i].number, usage.pools[i].table.memory = i, &usage.memory
        usage.apply_uses()  # they refer to their pools
        self.limited_count = 0
        for i in range(POOLS):
            pool = usage.pools[i]
            if i in limits:
                pool.limit, pool.ranking, pool.needs_ttl = limits[i]
                pool.candidate_count = pool.confirmed_count = 0
                self.limited[self.limited_count] = pool
                self.limited_count += pool.limit != 0
            elif pool != NULL:
                table_clear(&pool.table)
                free(pool)
                usage.pools[i], regrouped = NULL, True
        for i in range(DATABASES):
            pool = usage.pools[i if i in own else SHARED_POOL]
            regrouped |= pool != usage.by_number[i]
            usage.by_number[i] = pool
            evicting |= (pool != NULL and pool.limit != 0 and pool.ranking != Ranking.RANK_NONE) << i
            needing_ttl |= (pool != NULL and pool.needs_ttl) << i
        self.store.keyspace.evicting_databases, self.store.keyspace.volatile_databases = evicting, needing_ttl
        self.active = bool(limits)
        self.frame.call.memory = <void*>self if self.active else NULL
        self.due &= self.active
        if regrouped:
            self._recount()
        self._update_shares()

    def _recount(self):
        with nogil:
            self.store.lock()
            self.usage.restart(self.levels.key_map)
            self.store.unlock()

    def poll(self, *, bint trims, bint restricted=False):
        """Say whether this region trims, and whether there are residency rules.

        Returns whether there is work, which the frontend's next tick does.
        """
        cdef Usage usage = self.usage
        cdef int i
        if not self.active:
            return False
        if _is_outdated(usage, self.levels):
            self._recount()
        self.trims, self.restricted = trims, restricted
        usage.apply_uses()
        self._update_shares()
        self.expiry_due = usage.keys.first_deadline <= self.store.clock.now_ms()
        self.due = usage.scanning or self.expiry_due or usage.changes.has_unread()
        for i in range(self.limited_count):
            self._watch_excess(self.limited[i])
            self.due |= self.leads and self.limited[i].ranking and excess_of(self.limited[i]) > 0
        return self.due

    def take_uses(self, *, bint wanted):
        """The uses to report since the last call, for `merge_uses`. `wanted`: whether to collect the next ones."""
        cdef Usage usage = self.usage
        cdef int bits = usage.use_period_bits
        usage.apply_uses()
        uses = slice_bytes(buffer_slice(&usage.shared_uses))
        usage.shared_uses.size = 0
        if len(uses) >= SHARED_USES_BYTES:
            bits += 1
        elif len(uses) < SHARED_USES_BYTES // 4:
            bits -= 1
        usage.use_period_bits = min(max(bits, <int>USE_PERIOD_BITS_MIN), <int>USE_PERIOD_BITS_MAX) if wanted else 0
        return uses

    def merge_uses(self, bytes uses not None):
        """Record the uses that another node has reported. Unknown keys and a truncated entry are ignored."""
        self.usage.merge_uses(bytes_slice(uses))

    def aliases(self):
        """The databases that were taken over under another number: the original number by that one."""
        cdef const int* ids = self.levels.databases.ids
        return {i: database_number(ids[i]) for i in range(DATABASES) if database_number(ids[i]) != i}

    def propose(self):
        """The stored keys of victims that wait for a quorum read, after which the caller passes them to `confirm`."""
        cdef const KeySlot* slot
        cdef Pool* pool
        cdef size_t _n
        cdef int i
        found = []
        for i in range(self.limited_count):
            pool = self.limited[i]
            if not pool.needs_confirmation:
                continue
            pool.needs_confirmation = False
            # One sweep at most, since a second would choose the same keys.
            for _n in range(min(1 + pool.table.count // SAMPLES, <size_t>CONFIRMED_MAX)):
                if (slot := self._sample(pool)) == NULL:
                    break
                if self._may_be_stale(slot):
                    found.append(slice_bytes(record_key(record_of(&pool.table, slot))))
            if pool.oversized and (slot := table_find(&pool.table, pool.oversized)) != NULL:
                found.append(slice_bytes(record_key(record_of(&pool.table, slot))))
        return found

    def confirm(self, keys, int64_t reviews):
        """These stored keys were read from a quorum, which began at that count of `reviews`."""
        cdef const KeySlot* slot
        cdef Pool* pool
        cdef bytes key
        self.usage.apply_uses()
        for key in keys if reviews == self.reviews else ():
            pool = self.usage.pool_of(bytes_slice(key))
            slot = table_find(&pool.table, self.usage.hash_of(bytes_slice(key))) if pool != NULL else NULL
            if slot != NULL:
                pool.confirmed_count = min(pool.confirmed_count + 1, <int>CONFIRMED_MAX)
                pool.confirmed[pool.confirmed_count - 1] = Candidate(slot.hash, slot.used_at)

    @property
    def counting(self):
        """Whether the keys that existed when a limit was set, or at the start, are still being counted."""
        return self.usage.scanning

    @property
    def evicted_keys(self):
        """The keys that evictions have removed from this node's store."""
        return sum(self.usage.evicted)

    def pools(self):
        """By database number, or None for the cluster's limit: (bytes used, keys evicted, bytes of the key table).

        A node that holds only some partitions extrapolates the bytes used to the whole region.
        """
        cdef Pool* pool
        cdef int i
        found = {}
        if self.active:
            with nogil:
                self.store.lock()
                if not self.store.keyspace.atomic:
                    self.catch_up()
                self.store.unlock()
        for i in range(POOLS):
            if (pool := self.usage.pools[i]) != NULL:
                used = pool.in_scope.bytes
                if self.scope_size and not self._is_pinned(i):
                    used = used * PARTITIONS_MAX // self.scope_size
                found[None if i == SHARED_POOL else i] = used, self.usage.evicted[i], table_bytes(&pool.table)
        return found

    # -- for commands

    cdef bint is_full(self, int database) noexcept nogil:
        return self._is_full(self.usage.pool_of_database(database))

    cdef bint _is_full(self, const Pool* pool) noexcept nogil:
        if pool == NULL or excess_of(pool) <= 0:
            return False
        return pool.ranking == Ranking.RANK_NONE or (
            pool.needs_ttl and not self.usage.scanning and (pool.in_scope.expiring == 0 or pool.exhausted)
        )

    cdef bint refuses(self, const Command* command, const Call* call) noexcept nogil:
        cdef int database = call.database
        cdef bint stored = False    # the keys of a queued command do not have their prefix yet
        cdef KeyWalk walk
        if not command.grows:
            return False
        # The last key decides: only COPY has keys in two databases, and that one is its destination.
        walk = keys_begin(command, call.args, call.count)
        while keys_next(&walk):
            stored |= database_of(walk.key) != 0
            database = database_of(walk.key) if stored else database
        return self.is_full(database)

    cdef void touch(self, const Command* command, const Call* call) noexcept nogil:
        cdef KeyWalk walk
        cdef Pool* pool
        if command.no_touch or call.internal:
            return
        walk = keys_begin(command, call.args, call.count)
        while keys_next(&walk) and walk.position:
            pool = self.usage.pool_of(walk.key)
            if pool != NULL and pool.ranking:
                self.usage.note_use(pool, self.usage.hash_of(walk.key))

    cdef uint64_t last_use(self, Slice key) noexcept nogil:
        cdef Pool* pool = self.usage.pool_of(key)
        cdef KeySlot* slot = table_find(&pool.table, self.usage.hash_of(key)) if pool != NULL else NULL
        self.usage.apply_uses()
        return slot.used_at if slot != NULL else 0

    cdef int frequency(self, Slice key) noexcept nogil:
        cdef Pool* pool = self.usage.pool_of(key)
        if pool == NULL or pool.ranking != Ranking.RANK_LFU:
            return -1
        cdef KeySlot* slot = table_find(&pool.table, self.usage.hash_of(key))
        self.usage.apply_uses()
        return decayed_counter(slot, self.usage.now()) if slot != NULL else LFU_INITIAL

    # -- shares

    cdef void review(self) noexcept nogil:
        cdef int i
        self.reviews += 1
        for i in range(self.limited_count):
            self.limited[i].confirmed_count = 0
        self._update_shares()

    cdef void _update_shares(self) noexcept nogil:
        cdef int shift = PARTITION_BITS_MAX - self.quorums.ring_bits, size_before = self.scope_size, i, at
        cdef bint alone = self.quorums.members == 1, inside, changed = False, whole
        cdef int64_t now_ms
        cdef Pool* pool
        if not self.active:
            return
        self.leads = alone
        for at in range(1 << self.quorums.ring_bits if self.leaders.leased else 0):
            self.leads |= self.leaders.roles[at] >= ROLE_CATCHING_UP
        self.scope_size = 0
        for at in range(PARTITIONS_MAX):
            if self.leads and not alone:
                inside = self.leaders.roles[at >> shift] >= ROLE_CATCHING_UP
            else:
                inside = self.quorums.coordinates(at >> shift)
            changed |= self.usage.scope[at] != inside
            self.usage.scope[at] = inside
            self.scope_size += inside
        now_ms = self.store.clock.now_ms()
        if changed and size_before:
            self.settled_ms = now_ms + SETTLING_MS
        # The lower bound covers a clock that was set back.
        whole = self.scope_size == PARTITIONS_MAX or self.settled_ms - SETTLING_MS <= now_ms < self.settled_ms
        for i in range(POOLS):
            if (pool := self.usage.pools[i]) == NULL:
                continue
            pool.share, pool.exhausted = pool.limit, False
            if not (whole or self._is_pinned(i)):
                pool.share = <int64_t>(<double>pool.limit * self.scope_size / <double>PARTITIONS_MAX)
            if changed:
                pool.in_scope.bytes = pool.in_scope.expiring = pool.debt = 0
                for at in range(PARTITIONS_MAX):
                    pool.in_scope.bytes += pool.partitions[at].bytes * self.usage.scope[at]
                    pool.in_scope.expiring += pool.partitions[at].expiring * self.usage.scope[at]

    cdef bint _is_pinned(self, int number) noexcept nogil:
        """Whether one partition has all keys of a pool. Unrelated keys share one only in a pinned database."""
        cdef int bits = self.store.keyspace.placement.bits, found = -1, partition, probe
        cdef Buffer key
        if number == SHARED_POOL or bits == 0:
            return False
        buffer_init(&key)
        for probe in range(PIN_PROBES):
            key.size = 0
            if put_database_prefix(&key, self.levels.databases.ids[number]) | put_u8(&key, 0x80 + 13 * probe):
                break
            partition = <int>self.store.keyspace.placement.partition(buffer_slice(&key), bits)
            if probe and partition != found:
                found = -1
                break
            found = partition
        buffer_free(&key)
        return found >= 0

    cdef void _watch_excess(self, Pool* pool) noexcept nogil:
        cdef int64_t excess = max(excess_of(pool), <int64_t>0), now_ms = self.store.clock.now_ms()
        if pool.lowest_excess == 0 or excess < pool.lowest_excess or now_ms < pool.lowest_excess_ms:
            pool.lowest_excess, pool.lowest_excess_ms = excess, now_ms
        pool.overdue = excess > 0 and (
            pool.overdue or (now_ms - pool.lowest_excess_ms >= OVERDUE_MS and self._has_exclusive_keys(pool))
        )

    cdef bint _has_exclusive_keys(self, const Pool* pool) noexcept nogil:
        """Whether a pool may have keys that only this region can evict."""
        cdef int i
        for i in range(DATABASES):
            if self.usage.by_number[i] == pool and self.levels.databases.ids[i] & REGION_TAG_MASK:
                return True
        return self.restricted or self.levels.home_count != 0 or self.levels.databases.count != 0

    # -- evicting

    cdef bint prepare(self, int64_t until_ns) noexcept nogil:
        if _is_outdated(self.usage, self.levels):
            self.due = False    # until the next poll
            return False
        self.usage.drain()
        if self.usage.scanning and self.usage.scan(until_ns) < 0:
            self.due = False
        if self.expiry_due and not self.usage.scanning:
            self.expiry_due = not self.usage.discount_expired(until_ns)
        return not (self.usage.scanning or self.expiry_due)

    cdef bint evict(self, bint trimming) noexcept nogil:
        cdef Pool* pool
        cdef int i
        if not self.leads or self.usage.scanning:
            return False
        for i in range(self.limited_count):
            pool = self.limited[i]
            if excess_of(pool) <= 0:
                pool.overdue = pool.lowest_excess = 0
            elif pool.exhausted or pool.needs_confirmation or self._is_full(pool):
                continue
            elif (pool.debt > 0 or (trimming and (self.trims or pool.overdue))) and self._evict_from(pool):
                return True
        return False

    cdef bint _evict_from(self, Pool* pool) noexcept nogil:
        cdef bint leased = self.quorums.members > 1, may_miss = self._may_put_off(pool)
        cdef int64_t manual_ms = self.store.clock.manual_ms
        cdef KeySlot* slot
        cdef Slice key
        cdef int status, evicting = self.store.keyspace.evicting_databases
        if (leased and not self.leaders.may_run()) or (<GuardedClock>self.store.clock).refuses_writes:
            return False
        if _is_outdated(self.usage, self.levels) or (may_miss and self.retry_ns):
            return False
        slot = self._choose(pool)
        if slot == NULL:
            pool.exhausted = not pool.needs_confirmation
            return False
        key = record_key(record_of(&pool.table, slot))
        self.victim.size = 0
        if put_bytes(&self.victim, key.data, key.size) < 0:
            return False
        if leased:
            # An ordered write, as in `Executor._call`.
            self.store.clock.manual_ms, self.store.clock.ordering = self.leaders.wall_ms, True
        if self.levels.home_count and self.levels.homes.level(key):
            # No other region writes the key, except a later home, which this eviction must not defeat.
            self.store.keyspace.evicting_databases = 0
        # A victim that a quorum has confirmed cannot be chosen again.
        if may_miss and not self._may_be_stale(slot):
            self.store.keyspace.lsm.cache.begin_attempt(&self.store.log.wal.end)
            self.store.keyspace.lsm.cache.allow_misses(True)
        status = op_evict(self.store.keyspace, key)
        if self.store.keyspace.lsm.cache.end_attempt():
            self._put_off(pool, slot.hash != pool.oversized)
            status = Status.ERR_MISSED
        else:
            self.put_off_ns = 0
        self.store.keyspace.evicting_databases = evicting
        if leased:
            self.store.clock.manual_ms, self.store.clock.ordering = manual_ms, False
        if status >= 0 and not self.catch_up():
            self.usage.forget(pool, slot)   # the cursor was reset
        self.victim_was_live = status > 0
        return status >= 0

    cdef bint _may_put_off(self, const Pool* pool) noexcept nogil:
        return pool.debt <= pool.share // DEBT_SHARE_DIVISOR and (
            self.put_off_ns == 0 or monotonic_ns() - self.put_off_ns < PUT_OFF_NS_MAX
        )

    cdef void _put_off(self, Pool* pool, bint is_candidate) noexcept nogil:
        """Keep the victim that has missed for the retry, and start the reads of the next ones."""
        cdef const KeySlot* slot
        cdef int i
        self.store.keyspace.lsm.cache.begin_attempt(&self.store.log.wal.end)
        self.store.keyspace.lsm.cache.allow_misses(True)
        for i in range(pool.candidate_count):
            if (slot := table_find(&pool.table, pool.candidates[i].hash)) != NULL:
                self.store.keyspace.begin(record_key(record_of(&pool.table, slot)))
        self.store.keyspace.lsm.cache.end_attempt()
        pool.candidate_count += is_candidate
        self.retry_ns = monotonic_ns() + VICTIM_POLL_NS
        self.put_off_ns = self.put_off_ns or monotonic_ns()

    cdef KeySlot* _choose(self, Pool* pool) noexcept nogil:
        cdef KeySlot* slot = table_find(&pool.table, pool.oversized) if pool.oversized else NULL
        # A key above the share goes first, since evicting all others would not make room for it.
        if slot == NULL or record_of(&pool.table, slot).bytes <= pool.share or not self._may_evict(pool, slot):
            slot, pool.oversized = NULL, 0
        while slot == NULL and (pool.candidate_count or self._find_candidates(pool)):
            pool.candidate_count -= 1
            slot = self._still_victim(pool, &pool.candidates[pool.candidate_count])
        if slot == NULL or not self._may_be_stale(slot):
            return slot
        # Take a confirmed victim in its place. An oversized key is proposed last, so it comes first.
        if pool.oversized and pool.confirmed_count and pool.confirmed[pool.confirmed_count - 1].hash != pool.oversized:
            pool.confirmed_count = 0
        while pool.confirmed_count:
            pool.confirmed_count -= 1
            if (slot := self._still_victim(pool, &pool.confirmed[pool.confirmed_count])) != NULL:
                return slot
        pool.needs_confirmation = True
        return NULL

    cdef KeySlot* _still_victim(self, Pool* pool, const Candidate* candidate) noexcept nogil:
        cdef KeySlot* slot = table_find(&pool.table, candidate.hash)
        return slot if slot != NULL and slot.used_at == candidate.used_at and self._may_evict(pool, slot) else NULL

    cdef int _find_candidates(self, Pool* pool) noexcept nogil:
        """Choose the next victims, and prefetch what their eviction reads. Returns how many there are."""
        cdef size_t wanted = min(1 + pool.table.count // KEYS_PER_CANDIDATE_MIN, <size_t>CANDIDATES_MAX), found = 0, i
        cdef const KeyRecord* records[CANDIDATES_MAX]
        cdef uint64_t hashes[CANDIDATES_MAX]
        cdef const KeySlot* slot
        while found < wanted and (slot := self._sample(pool)) != NULL:
            pool.candidates[found] = Candidate(slot.hash, slot.used_at)
            records[found] = record_of(&pool.table, slot)
            prefetch_line(records[found])
            prefetch_line(records[found] + 1)
            prefetch_line(&pool.partitions[slot.partition])
            found += 1
        for i in range(found):
            hashes[i] = self.store.keyspace.prefetch(record_key(records[i]))
            prefetch_line(&self.store.keyspace.leaves[self.usage.placement.leaf(record_key(records[i]))])
        for i in range(found):
            self.store.keyspace.prefetch_entry(hashes[i])
        pool.candidate_count = <int>found
        return pool.candidate_count

    cdef KeySlot* _sample(self, Pool* pool) noexcept nogil:
        """The worst of the next keys under a hand that sweeps the table, whose order is random."""
        cdef uint64_t now = self.usage.now(), lowest = UINT64_MAX, rank, eligible
        cdef bint by_name = self.levels.home_count or self.levels.across
        cdef const uint8_t* scope = self.usage.scope
        cdef uint8_t all_keys = not pool.needs_ttl
        cdef TableShard* shard
        cdef KeySlot* slot
        cdef KeySlot* chosen = NULL
        cdef size_t _lap, at, searched = 0, samples = 0
        for _lap in range(TABLE_SHARDS + 1):
            shard = &pool.table.shards[pool.hand_shard]
            for at in range(pool.hand_slot, shard.capacity):
                # Without branches, since the processor cannot predict which slots are in use.
                slot = &shard.slots[at]
                eligible = <uint8_t>(slot.hash != 0) & scope[slot.partition] & (slot.expires | all_keys)
                if by_name and eligible:
                    eligible = self._may_evict(pool, slot) != 0
                rank = _rank(pool, slot, now) | (eligible - 1)
                chosen = slot if rank < lowest else chosen
                lowest = min(lowest, rank)
                samples += eligible
                searched += 1
                if samples == SAMPLES or searched >= (SEARCHED_SLOTS_USUAL if samples else SEARCHED_SLOTS_MAX):
                    pool.hand_slot = at + 1
                    return chosen
            pool.hand_shard, pool.hand_slot = (pool.hand_shard + 1) % TABLE_SHARDS, 0
        return chosen

    cdef bint _may_evict(self, Pool* pool, const KeySlot* slot) noexcept nogil:
        cdef Slice key
        if not self.usage.scope[slot.partition] or (pool.needs_ttl and not slot.expires):
            return False
        key = record_key(record_of(&pool.table, slot))
        if self.levels.home_count and self.levels.is_away(key):
            return False
        # Every write of a SERIAL key has to go through consensus.
        return not self.levels.across or (self.levels.buckets.level(key) or self.levels.default_level) != LEVEL_SERIAL

    cdef bint _may_be_stale(self, const KeySlot* slot) noexcept nogil:
        """Whether this node may lack an acknowledged write of a key."""
        cdef int partition = slot.partition >> (PARTITION_BITS_MAX - self.quorums.ring_bits)
        return self.quorums.members > 1 and self.leaders.roles[partition] == ROLE_CATCHING_UP


cdef bint _is_outdated(Usage usage, Levels levels) noexcept nogil:
    """Whether the keys have to be counted anew."""
    if usage.incomplete or usage.changes.was_reset():
        return True
    return usage.placement is not usage.keys.placement or usage.key_map is not levels.key_map
