"""Counting live data; see usage.pxd."""

cimport cython
from libc.stdint cimport SIZE_MAX, int64_t, uint8_t, uint16_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memcpy, memset

from everwrite.crdt.databases cimport DATABASE_PREFIX_BYTES, DATABASES, database_number, reserved_range_of
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.key_map cimport KeyMap, owning_instance
from everwrite.crdt.kind_traits cimport DATA_TYPES, element_counts
from everwrite.crdt.state cimport (
    SPACE_USER, element_live, head_decode, head_free, head_init, put_entry_key, put_expiry_key,
)
from everwrite.crdt.visibility cimport live_elements_view
from everwrite.keys.changes.change_cursor cimport ChangeCursor
from everwrite.keys.changes.key_changes cimport (
    KEY_CLEARED, KEY_EVICTED, KEY_LIVE, KEY_OWN, KEY_WAS_LIVE, KeyChange, changed_key,
)
from everwrite.keys.data_type cimport DataType
from everwrite.keys.sizes cimport describe_head, first_unmeasured, head_written_at, mark_unmeasured
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.memory_limits cimport ENTRY_OVERHEAD_BYTES
from everwrite.server.requests.connections.connection cimport monotonic_ns
from everwrite.server.requests.eviction.key_table cimport (
    KeyRecord, KeySlot, record_key, record_of, table_add, table_clear, table_find, table_prefetch, table_remove,
)
from everwrite.server.requests.routing.quorums cimport PARTITION_BITS_MAX
from everwrite.storage.lsm cimport LsmIterator
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_slice, empty_slice, get_slice, get_u8, put_bytes, put_slice, put_u8,
    reader_left, reader_of, slice_compare, slice_of,
)
from everwrite.util.prefetch cimport prefetch_line
from everwrite.util.status cimport Status, fault_corrupt

import secrets

cdef enum:
    MEASURED_AT_ONCE = 64       # elements between two readings of the clock
    USAGE_BACKLOG_BYTES = 128 << 20     # large, because a reset costs a scan
    DRAINED_AT_ONCE = 16


@cython.final
cdef class Usage:
    """The sizes and uses of the keys in `store`. It counts nothing until `restart`."""

    def __cinit__(self, Store store not None):
        self.keys = store.keyspace
        self.changes = ChangeCursor(store, durable=False, backlog_bytes=USAGE_BACKLOG_BYTES)
        self.changes.stop()
        self.key_map = KeyMap()
        self.seed, self.random = secrets.randbits(64), secrets.randbits(64)
        head_init(&self.head)
        self.memory.heap_bytes_max, self.memory.lsm = SIZE_MAX, <void*>self.keys.lsm

    def __dealloc__(self):
        cdef int i
        for i in range(POOLS):
            if self.pools[i] != NULL:
                table_clear(&self.pools[i].table)
                free(self.pools[i])
        buffer_free(&self.shared_uses)
        buffer_free(&self.cursor)
        buffer_free(&self.expiry_cursor)
        head_free(&self.head)

    cdef void restart(self, KeyMap key_map) noexcept nogil:
        cdef Pool* pool
        cdef int i
        for i in range(POOLS):
            if (pool := self.pools[i]) != NULL:
                table_clear(&pool.table)
                memset(pool.partitions, 0, sizeof(pool.partitions))
                pool.in_scope.bytes = pool.in_scope.expiring = pool.debt = 0
        with gil:
            self.key_map = key_map
            self.placement = self.keys.placement
        self.databases = self.keys.sizes.unmeasured.size = 0
        for i in range(DATABASES):
            self.databases |= (self.by_number[i] != NULL) << database_number(key_map.table.ids[i])
        self.scanning = self.keys.sizes.wanted = self.databases != 0
        if self.scanning:
            self.changes.restart()
        else:
            self.changes.stop()
        self.expired_until_ms = self.keys.clock.now_ms()
        self.incomplete = put_entry_key(&self.cursor, SPACE_USER, empty_slice()) != 0
        self.incomplete |= put_expiry_key(&self.expiry_cursor, self.expired_until_ms + 1, empty_slice()) != 0

    # -- changes

    cdef void drain(self) noexcept nogil:
        cdef const KeyChange* change
        cdef const KeyChange* changes[DRAINED_AT_ONCE]
        cdef PoolKey places[DRAINED_AT_ONCE]
        cdef const KeySlot* slot
        cdef Slice key
        cdef size_t count, i
        self.apply_uses()
        while self.changes.peek() != NULL:
            # In three passes, so that the cache misses of a follower's long queue overlap.
            count = 0
            while count < DRAINED_AT_ONCE and (change := self.changes.take()) != NULL:
                changes[count], key = change, changed_key(change)
                places[count] = PoolKey(self.pool_of(key), self.hash_of(key))
                if places[count].pool != NULL:
                    table_prefetch(&places[count].pool.table, places[count].hash)
                    count += 1
            for i in range(count if count > 1 else 0):
                if (slot := table_find(&places[i].pool.table, places[i].hash)) != NULL:
                    prefetch_line(record_of(&places[i].pool.table, slot))
                    prefetch_line(&places[i].pool.partitions[slot.partition])
            for i in range(count):
                self._apply(places[i].pool, places[i].hash, changes[i])
        self.keys.changes.trim()

    cdef void _apply(self, Pool* pool, uint64_t key_hash, const KeyChange* change) noexcept nogil:
        cdef Slice key = changed_key(change)
        cdef bint own = change.flags & KEY_OWN
        cdef KeySlot* slot = table_find(&pool.table, key_hash)
        cdef int64_t before = pool.in_scope.bytes
        if change.flags & KEY_EVICTED and change.flags & KEY_WAS_LIVE:
            self.evicted[pool.number] += 1
        if not change.flags & KEY_LIVE:
            if slot != NULL:
                self.forget(pool, slot)
        elif slot != NULL:
            if not own:     # else its command has been recorded
                self._use(pool, slot, change.timestamp or self.now())
            self._resize(pool, slot, change)
        elif self.scanning and change.elements and change.flags & KEY_WAS_LIVE and (
            slice_compare(key, slice_of(self.cursor.data + 1, self.cursor.size - 1)) >= 0
        ):
            pass            # the scan has yet to measure its other elements
        elif (slot := self._add(pool, key_hash, key)) != NULL:
            slot.used_at = self.now() if own or change.timestamp == 0 else change.timestamp
            self._resize(pool, slot, change)
        if own:
            pool.debt += pool.in_scope.bytes - before
        pool.debt = min(pool.debt, excess_of(pool)) if excess_of(pool) > 0 else 0

    cdef void apply_uses(self) noexcept nogil:
        cdef uint64_t wall = <uint64_t>self.keys.clock.now_ms() << 16
        cdef KeySlot* slot
        cdef int i
        if self.last_use >> 16 != wall >> 16:
            self.last_use = wall
        for i in range(self.pending_count):
            if (slot := table_find(&self.pending[i].pool.table, self.pending[i].hash)) == NULL:
                continue
            if self.use_period_bits and self.shared_uses.size < SHARED_USES_BYTES:
                self._use_and_share(self.pending[i].pool, slot)
            else:
                self._use(self.pending[i].pool, slot, self.now())
        self.pending_count = 0

    cdef void _use_and_share(self, Pool* pool, KeySlot* slot) noexcept nogil:
        # Each key's periods begin at other times, so that the reports do not come in bursts.
        cdef uint64_t now = self.now(), phase = slot.hash & 0xffffffffULL
        cdef bint known = ((slot.used_at + phase) ^ (now + phase)) >> (16 + self.use_period_bits) == 0
        cdef uint8_t counter = slot.counter
        cdef size_t mark = self.shared_uses.size
        cdef Slice key
        self._use(pool, slot, now)
        if (known and slot.counter <= counter) or not pool.limit or pool.ranking > Ranking.RANK_LFU:
            return
        key = record_key(record_of(&pool.table, slot))
        if owning_instance(&self.key_map.table, key):
            return      # no other region evicts it
        if put_slice(&self.shared_uses, key) or put_u8(&self.shared_uses, slot.counter):
            self.shared_uses.size = mark

    cdef void merge_uses(self, Slice uses) noexcept nogil:
        cdef Reader r = reader_of(uses)
        cdef KeySlot* slot
        cdef Pool* pool
        cdef Slice key
        cdef int counter
        self.apply_uses()
        while reader_left(&r):
            key = get_slice(&r)
            counter = get_u8(&r)
            if r.failed:
                break
            if (pool := self.pool_of(key)) != NULL and (slot := table_find(&pool.table, self.hash_of(key))) != NULL:
                slot.counter = <uint8_t>max(decayed_counter(slot, self.last_use), counter)
                slot.used_at = max(slot.used_at, self.now())

    cdef void _use(self, Pool* pool, KeySlot* slot, uint64_t timestamp) noexcept nogil:
        cdef int counter
        cdef uint64_t odds
        if pool.ranking == Ranking.RANK_LFU:
            # A Morris counter: the higher it is, the less likely is an increment.
            counter = decayed_counter(slot, timestamp)
            odds = max(counter - LFU_INITIAL, 0) * LFU_LOG_FACTOR + 1
            if counter < 255 and self.draw() * odds >> 32 == 0:
                counter += 1
            slot.counter = <uint8_t>counter
        slot.used_at = max(slot.used_at, timestamp)

    cdef void forget(self, Pool* pool, KeySlot* slot) noexcept nogil:
        self._tally(pool, slot.partition, -record_of(&pool.table, slot).bytes, -<int>slot.expires)
        table_remove(&pool.table, slot)

    cdef KeySlot* _add(self, Pool* pool, uint64_t key_hash, Slice key) noexcept nogil:
        cdef KeySlot* slot = table_add(&pool.table, key_hash, key)
        if slot == NULL:
            self.incomplete = True
        else:
            slot.partition = <uint16_t>self.placement.partition(key, PARTITION_BITS_MAX)
            slot.counter = LFU_INITIAL
        return slot

    cdef void _resize(self, Pool* pool, KeySlot* slot, const KeyChange* change) noexcept nogil:
        cdef KeyRecord* record = record_of(&pool.table, slot)
        cdef bint expires = change.deadline != 0
        cdef int64_t size = record.key_bytes + ENTRY_OVERHEAD_BYTES + change.value_bytes
        if change.flags & KEY_CLEARED:
            record.element_bytes = 0
        record.element_bytes = max(record.element_bytes + change.growth, <int64_t>0) if change.elements else 0
        size += record.element_bytes
        if expires and change.deadline <= self.expired_until_ms:
            size, expires = 0, False
        self._tally(pool, slot.partition, size - record.bytes, <int>expires - slot.expires)
        record.bytes, record.deadline, slot.expires = size, change.deadline, expires
        if size > pool.share:
            pool.oversized = slot.hash

    cdef void _tally(self, Pool* pool, int partition, int64_t size, int expiring) noexcept nogil:
        pool.partitions[partition].bytes += size
        pool.partitions[partition].expiring += expiring
        if self.scope[partition]:
            pool.in_scope.bytes += size
            pool.in_scope.expiring += expiring

    # -- expiry

    cdef bint discount_expired(self, int64_t until_ns) noexcept nogil:
        cdef LsmIterator* it = self.keys.lsm.iterator()
        cdef Buffer* cursor = &self.expiry_cursor
        cdef Slice entry
        cdef size_t prefix
        cdef int status
        if it == NULL:
            return True
        status = self.keys.lsm.seek(it, buffer_slice(cursor))
        self.expired_until_ms = self.keys.clock.now_ms()
        self.incomplete |= put_expiry_key(cursor, self.expired_until_ms + 1, empty_slice()) != 0
        prefix = cursor.size
        while status > 0 and slice_compare(self.keys.lsm.key(it), buffer_slice(cursor)) < 0:
            entry = self.keys.lsm.key(it)
            if monotonic_ns() > until_ns:
                cursor.size = 0
                self.incomplete |= put_bytes(cursor, entry.data, entry.size) != 0
                self.keys.lsm.iterator_free(it)
                return False
            self._discount(slice_of(entry.data + prefix, entry.size - prefix))
            status = self.keys.lsm.next(it)
        self.keys.lsm.iterator_free(it)
        return True

    cdef void _discount(self, Slice key) noexcept nogil:
        cdef Pool* pool = self.pool_of(key)
        cdef KeySlot* slot = table_find(&pool.table, self.hash_of(key)) if pool != NULL else NULL
        cdef KeyRecord* record = record_of(&pool.table, slot) if slot != NULL else NULL
        if slot == NULL or not slot.expires or record.deadline > self.expired_until_ms:
            return      # the index has the TTLs of fields, too
        if record.element_bytes == 0:
            self.forget(pool, slot)
        else:
            # A later change of the key counts from these elements.
            self._tally(pool, slot.partition, -record.bytes, -1)
            record.bytes = slot.expires = 0

    # -- the scan

    cdef int scan(self, int64_t until_ns) noexcept nogil:
        cdef LsmIterator* it = self.keys.lsm.iterator()
        cdef uint8_t beyond[DATABASE_PREFIX_BYTES + 1]
        cdef Slice key
        cdef int number, status
        if it == NULL:
            return Status.ERR_MEMORY
        memcpy(beyond, b"?\0ew.db\0", DATABASE_PREFIX_BYTES)
        beyond[0] = SPACE_USER
        if self.keys.sizes.unmeasured.size:
            self.keys.lsm.iterator_free(it)
            return self._measure(slice_of(self.cursor.data + 1, self.cursor.size - 1), until_ns)
        status = self.keys.lsm.seek(it, buffer_slice(&self.cursor))
        while status > 0 and self.keys.lsm.key(it).data[0] == SPACE_USER:
            key = slice_of(self.keys.lsm.key(it).data + 1, self.keys.lsm.key(it).size - 1)
            if self.keys.sizes.unmeasured.size or monotonic_ns() > until_ns:
                self.incomplete |= put_entry_key(&self.cursor, SPACE_USER, key) != 0
                self.keys.lsm.iterator_free(it)
                return Status.OK
            number = reserved_range_of(key)
            if number == 0:
                status = self.keys.lsm.next(it)
            elif self.databases >> max(number, 0) & 1:
                status = self._count(key, self.keys.lsm.value(it), until_ns)
                status = status or self.keys.sizes.unmeasured.size != 0 or self.keys.lsm.next(it)
            else:
                # Skip a database that is not counted. The keys of database 0 lie on both sides of the others.
                beyond[<int>DATABASE_PREFIX_BYTES] = key.data[DATABASE_PREFIX_BYTES - 1] + 1 if number > 0 else 1
                if slice_compare(self.keys.lsm.key(it), slice_of(beyond, sizeof(beyond))) < 0:
                    status = self.keys.lsm.seek(it, slice_of(beyond, sizeof(beyond)))
                else:
                    status = self.keys.lsm.next(it) if _precedes_instances(key) else 0
        self.keys.lsm.iterator_free(it)
        self.scanning = status < 0
        return min(status, 0)

    cdef int _count(self, Slice key, Slice stored, int64_t until_ns) noexcept nogil:
        """Add a key that the scan has met, unless a change has already."""
        cdef Pool* pool = self.pool_of(key)
        cdef uint64_t key_hash = self.hash_of(key)
        cdef KeyChange found = KeyChange(0, 0, 0, 0, 0, 0, 0, 0)
        cdef KeySlot* slot
        if pool == NULL or table_find(&pool.table, key_hash) != NULL:
            return Status.OK
        if head_decode(&self.head, stored) < 0:
            return fault_corrupt(b"key state", 0, b"the head of a key can't be decoded")
        describe_head(&self.head, &found)
        if not found.flags & KEY_LIVE:
            return Status.OK
        slot = self._add(pool, key_hash, key)
        if slot == NULL:
            return Status.ERR_MEMORY
        slot.used_at = head_written_at(&self.head)
        self._resize(pool, slot, &found)
        return self._measure(key, until_ns) if found.elements else Status.OK

    cdef int _measure(self, Slice key, int64_t until_ns) noexcept nogil:
        """Count a key's elements from `unmeasured` on, which is left empty unless the time runs out. A Status."""
        cdef Pool* pool = self.pool_of(key)
        cdef KeySlot* slot = table_find(&pool.table, self.hash_of(key))
        cdef KeyChange found = KeyChange(0, 0, 0, 0, 0, 0, 0, 0)
        cdef int i, status = min(self.keys.load(SPACE_USER, key), 0)
        for i in range(self.keys.head.collection_count if slot != NULL else 0):
            if status == Status.OK and self.keys.head.collections[i].count:
                status = self._measure_kind(self.keys.head.collections[i].kind, until_ns, &found.growth)
        if status <= 0:
            self.keys.sizes.unmeasured.size = 0
        if slot != NULL and status < 0:
            self.forget(pool, slot)     # the scan will meet it again
        elif slot != NULL:
            describe_head(&self.keys.head, &found)
            self._resize(pool, slot, &found)
        return min(status, 0)

    cdef int _measure_kind(self, int kind, int64_t until_ns, int64_t* total) noexcept nogil:
        """Add the footprint of one of the loaded key's collections. A Status, or 1 if the time has run out."""
        cdef Walk walk
        cdef Slice name
        cdef size_t count = 0
        cdef int first = first_unmeasured(self.keys, &name)
        if kind < first:
            return Status.OK
        cdef int status = self.keys.walk_elements(kind, &walk)
        walk.now_ms = live_elements_view(kind)
        if kind == first:
            status = status or put_bytes(&walk.edge, name.data, name.size)
        while status >= 0 and (status := walk_next(&walk, self.keys.lsm, &name)) > 0:
            count += 1
            if count % MEASURED_AT_ONCE == 0 and monotonic_ns() > until_ns:
                status = mark_unmeasured(self.keys, kind, name) or 1
                break
            if walk_element(&walk, self.keys.lsm, &self.keys.element) < 0:
                status = fault_corrupt(b"key state", 0, b"an element can't be decoded")
            elif element_live(&self.keys.element) and element_counts(kind, name):
                total[0] += (<DataType>DATA_TYPES[kind]).footprint(&self.keys.element, name)
        walk_free(&walk, self.keys.lsm)
        return status


cdef inline bint _precedes_instances(Slice key) noexcept nogil:
    """Whether a key of database 0 sorts before some database's prefix; few lie between two of them."""
    return slice_compare(key, slice_of(b"\0ew.db\0\x20", DATABASE_PREFIX_BYTES)) < 0
