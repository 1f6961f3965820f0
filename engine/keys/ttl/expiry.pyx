"""The removal of expired keys and fields; see expiry.pxd."""

cimport cython
from libc.stdint cimport INT64_MAX, int64_t, uint8_t, uint64_t

from everwrite.crdt.change cimport put_deadline_over
from everwrite.crdt.clock cimport Dot, dot_compare, vector_covers, vector_get
from everwrite.crdt.ttl.field_expiry cimport next_indexed, walk_field_index
from everwrite.crdt.key_filter cimport KeyFilter
from everwrite.crdt.state cimport (
    ROLE_SUMMARY, ROLE_TICK, SPACE_EXPIRY, Head, Kind, Row, TtlEntry, head_deadline, head_hidden_deadline, head_kind,
    head_ttl_dot, put_expiry_key,
)
from everwrite.keys.deltas cimport delta_begin, delta_end, put_removals, reset_increments, takes_updates
from everwrite.types.hashes.field_ttls cimport put_field_end
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.preloading cimport PRELOAD_POLLS_MAX, PRELOAD_READS_MAX, preload_cleared
from everwrite.keys.ttl.lifetime_writes cimport (
    drop_hidden_writes, has_other_writers, hide_ended_lifetimes, hides_expired_content, shares_lifetimes,
)
from everwrite.storage.lsm cimport UNFILTERED, LsmIterator
from everwrite.storage.walk cimport Walk, walk_free
from everwrite.util.coding cimport (
    Buffer, Slice, buffer_free, buffer_init, buffer_slice, empty_slice, load_u64, load_u64_big, put_bytes, slice_of,
)
from everwrite.util.status cimport Status, fault_corrupt

# The store that set a TTL removes the key; the others step in when that hasn't happened for so long.
cdef enum Reaping:
    FOREIGN_GRACE_MS = 60000
    FOREIGN_LOOKS = 16           # keys passed over for each that may be removed
    SCAN_WAITING_MAX = 16000     # keys passed over by all steps of a scan
    RESCAN_MS = 1000
    STALLED_MS = 5000            # a bound that is older waits for a member
    FIELDS_BYTES = 1 << 20       # of one change that removes fields


@cython.final
cdef class ReapScan:
    """Where `Store.reap_expired` resumes, so that small steps get past keys that wait for other stores."""

    def __cinit__(self):
        buffer_init(&self.cursor)

    def __dealloc__(self):
        buffer_free(&self.cursor)


cdef bint reap_due(Keyspace keys) noexcept nogil:
    return keys.next_deadline <= keys.clock.now_ms()


cdef LsmIterator* expiry_iterator(Keyspace keys) noexcept nogil:
    cdef uint8_t space = <uint8_t>SPACE_EXPIRY
    cdef LsmIterator* it = keys.lsm.iterator()
    # Without bounds, a move past the last entry would step over all deletion markers of the next space.
    if it != NULL and keys.lsm.bound_to_prefix(it, slice_of(&space, 1), UNFILTERED) < 0:
        keys.lsm.iterator_free(it)
        return NULL
    return it


cdef int64_t indexed_expiry(Slice stored) noexcept nogil:
    return <int64_t>load_u64_big(stored.data + 1) if stored.size >= 9 and stored.data[0] == SPACE_EXPIRY else 0


cdef Slice indexed_key(Slice stored) noexcept nogil:
    return slice_of(stored.data + 9, stored.size - 9)


cdef bint _is_stable(Keyspace keys, const ReapBound* bound, Dot ttl) noexcept nogil:
    """Whether every replica knew a TTL of the loaded key when it reported, and this store has their updates of it."""
    cdef bint is_field = dot_compare(ttl, head_ttl_dot(&keys.head)) != 0
    cdef const TtlEntry* entry
    cdef size_t i
    # After an eviction or a condition, the newest dot alone does not determine the TTL.
    for i in range(keys.head.size if bound.seen != NULL and keys.expired and keys.head.ttl_count else 0):
        if keys.head.rows[i].context > vector_get(bound.seen, keys.head.rows[i].origin):
            return False
    for i in range(keys.head.record.count if bound.seen != NULL and not is_field else 0):
        entry = &keys.head.record.entries[i]
        if not vector_covers(bound.seen, entry.dot.origin, entry.dot.timestamp):
            return False
    return keys.background() != &keys.nothing and (
        bound.seen == NULL or vector_covers(bound.seen, ttl.origin, ttl.timestamp)
    )


cdef bint _is_deferred(Keyspace keys, Dot ttl, int64_t overdue_ms) noexcept nogil:
    return ttl.origin >> 16 != keys.own_origin >> 16 and overdue_ms < <int64_t>FOREIGN_GRACE_MS


cdef int _remove_fields(
    Keyspace keys, int64_t before, int limit, const ReapBound* bound, bint defer_foreign, int64_t* retry_ms
) noexcept nogil:
    """Remove expired fields of the loaded key by one change, in order of time, until one has to wait.

    Returns their number. *retry_ms: when to look at the key again; INT64_MAX if no field TTL is left.
    """
    cdef Walk walk
    cdef Slice name
    cdef Dot ttl
    cdef int64_t deadline
    cdef int removed = 0
    cdef int status = walk_field_index(keys.lsm, keys.loaded_key(), keys.head.field_deadline, &walk)
    while status >= 0:
        deadline = next_indexed(keys.lsm, &walk, &name)
        retry_ms[0] = deadline if deadline > 0 else INT64_MAX
        if deadline <= 0 or deadline > before or removed >= limit or (removed and keys.delta.size > FIELDS_BYTES):
            status = <int>min(deadline, <int64_t>0)
            break
        status = keys.load_element(Kind.KIND_FIELD_TTL, name)
        if status >= 0 and keys.element.size == 0:
            status = fault_corrupt(b"key state", 0, b"the index of field TTLs names one that does not exist")
        if status < 0:
            break
        ttl = keys.element.dots[keys.element.size - 1].dot
        if defer_foreign and _is_deferred(keys, ttl, keys.clock.now_ms() - deadline):
            retry_ms[0] = deadline + <int64_t>FOREIGN_GRACE_MS
            break
        if not _is_stable(keys, bound, ttl) if bound != NULL else shares_lifetimes(keys, keys.loaded_key()):
            break   # another store may have renewed it
        status = Status.OK if removed else delta_begin(keys)
        status = status or put_field_end(keys, name, bound != NULL)
        removed += 1
    walk_free(&walk, keys.lsm)
    if status >= 0 and removed:
        status = delta_end(keys)
    return status if status < 0 else removed


cdef int _remove(Keyspace keys, bint stable) noexcept nogil:
    """Remove the loaded, expired key: what was observed of it, and its TTL."""
    cdef int status = delta_begin(keys)
    # A stable removal is concurrent with nothing, so it needs no end-of-lifetime floor.
    keys.expired = not stable
    status = status or put_removals(keys, Kind.KIND_NONE)
    return status if status < 0 else delta_end(keys)


cdef int _remove_any_size(Keyspace keys, Slice key, bint stable) noexcept nogil:
    if not stable and head_kind(&keys.head) and hides_expired_content(keys):
        return delta_begin(keys) or put_deadline_over(&keys.delta, head_ttl_dot(&keys.head)) or delta_end(keys)
    cdef int status = _remove(keys, stable)
    if status == Status.ERR_TOO_LARGE and not keys.log.grouping:
        status = reset_increments(keys, key) or _remove(keys, stable)
    return status


cdef void _pause_scan(Keyspace keys, ReapScan scan, Buffer* last, int64_t now) noexcept nogil:
    """Decide how a scan goes on after a full step, which has ended with the index entry `last`."""
    if scan.waiting >= SCAN_WAITING_MAX and not scan.has_removed:
        keys.next_deadline = now + RESCAN_MS
        return
    if 0 < scan.waiting < SCAN_WAITING_MAX:
        scan.cursor, last[0] = last[0], scan.cursor
    scan.unfinished, keys.next_deadline = True, min(keys.next_deadline, now)


cdef bint _may_remove(Keyspace keys, const ReapBound* bound, bint defer_foreign, Dot ttl, int64_t at_ms) noexcept nogil:
    """Whether what has expired at `at_ms` in the loaded key, by the update `ttl`, waits for no other store."""
    if defer_foreign and _is_deferred(keys, ttl, keys.clock.now_ms() - at_ms):
        return False
    return bound == NULL or _is_stable(keys, bound, ttl)


cdef int _end_lifetimes(Keyspace keys, const ReapBound* bound, bint defer_foreign) noexcept nogil:
    """Hide a lifetime of the loaded key that has ended, or remove hidden writes. Returns the work done."""
    cdef int64_t work = _removal_work(keys), upto_ms = keys.clock.now_ms()
    cdef const TtlEntry* entry
    cdef Row row
    cdef size_t i
    cdef int status = hide_ended_lifetimes(keys)
    if status or (defer_foreign and _is_deferred(
        keys, head_ttl_dot(&keys.head), upto_ms - head_hidden_deadline(&keys.head)
    )):
        return <int>work if status > 0 else status
    if has_other_writers(keys, keys.loaded_key()) if bound == NULL else keys.background() == &keys.nothing:
        return 0
    upto_ms = upto_ms if bound == NULL else min(upto_ms, bound.before_ms)
    # A busy key is never wholly stable. A member that lacks a TTL may still renew its lifetime.
    for i in range(keys.head.record.count if bound != NULL and bound.seen != NULL else 0):
        entry = &keys.head.record.entries[i]
        if entry.role < ROLE_TICK and not vector_covers(bound.seen, entry.dot.origin, entry.dot.timestamp):
            upto_ms = min(upto_ms, entry.until - 1)
            # So may one that lacks the TTL which this one has replaced. That is older than `since`.
            for row in keys.head.rows[: keys.head.size if entry.since and entry.role != ROLE_SUMMARY else 0]:
                if vector_get(bound.seen, row.origin) < min(row.context, entry.since):
                    upto_ms = min(upto_ms, <int64_t>(entry.since >> 16) - 1)
    status = drop_hidden_writes(keys, upto_ms)
    return <int>work if status > 0 else status


cdef inline bint _is_lifetime_end(const Head* head, int64_t deadline) noexcept nogil:
    return deadline == (head.lifetime.next_end or head_hidden_deadline(head)) != head_deadline(head)


cdef int note_ending(Keyspace keys, int64_t deadline) noexcept nogil:
    keys.ending_upto = max(keys.ending_upto, deadline)
    if deadline > indexed_expiry(buffer_slice(&keys.ending_from)):
        return Status.OK
    return put_expiry_key(&keys.ending_from, deadline, empty_slice())


cdef int _hide_endings(Keyspace keys, int limit, const ReapBound* bound) noexcept nogil:
    """Go on through the index, up to the present. Returns more than `limit` if it has not got there."""
    cdef Buffer* cursor = &keys.ending_from
    cdef int64_t upto = keys.clock.now_ms()
    cdef int passed = 0
    cdef Slice stored
    # The endings from before a restart are not noted. Removal finds them, unless it waits for a member.
    if bound == NULL or bound.before_ms + STALLED_MS > upto:
        upto = min(upto, keys.ending_upto)
    if max(indexed_expiry(buffer_slice(cursor)), keys.first_deadline, 1) > upto:
        return 0
    if indexed_expiry(buffer_slice(cursor)) < keys.first_deadline or cursor.size == 0:
        if put_expiry_key(cursor, keys.first_deadline, empty_slice()):
            return Status.ERR_MEMORY
    cdef LsmIterator* it = expiry_iterator(keys)
    cdef int status = Status.ERR_MEMORY if it == NULL else keys.lsm.seek(it, buffer_slice(cursor))
    while status > 0 and 0 < indexed_expiry(stored := keys.lsm.key(it)) <= upto:
        cursor.size = 0
        if (status := put_bytes(cursor, stored.data, stored.size)) or passed >= limit:
            passed += 1
            break
        if keys.lsm.value(it).size == 8 and load_u64(keys.lsm.value(it).data) == ENDING_MARK:
            status = min(keys.begin(indexed_key(buffer_slice(cursor))), 0) or hide_ended_lifetimes(keys)
        passed += 1
        status = keys.lsm.next(it) if status >= 0 else status
    if it != NULL:
        keys.lsm.iterator_free(it)
    if status >= 0 and passed <= limit:
        status = put_expiry_key(cursor, upto + 1, empty_slice())
    return status if status < 0 else passed


cdef int64_t _removal_work(Keyspace keys) noexcept nogil:
    """The loaded key and its elements, as `op_reap` counts them."""
    cdef int64_t work = 1
    cdef int i
    for i in range(keys.head.collection_count):
        work += <int64_t>min(keys.head.collections[i].count, 1 << 20)
    return work


cdef int _preload_fields(
    Keyspace keys, int64_t before, int64_t limit, const ReapBound* bound, bint defer_foreign, int* reads
) noexcept nogil:
    """Start the reads of `_remove_fields`, and add them to `reads`. Returns the number of fields."""
    cdef Walk walk
    cdef Slice name
    cdef int64_t deadline
    cdef int fields = 0, found
    cdef int status = walk_field_index(keys.lsm, keys.loaded_key(), keys.head.field_deadline, &walk)
    while status >= 0 and fields < limit and reads[0] < PRELOAD_READS_MAX:
        deadline = next_indexed(keys.lsm, &walk, &name)
        reads[0] += deadline == Status.ERR_MISSED
        if not 0 < deadline <= before:
            break
        found = keys.load_element(Kind.KIND_FIELD_TTL, name)
        if found > 0 and keys.element.size:
            if not _may_remove(keys, bound, defer_foreign, keys.element.dots[keys.element.size - 1].dot, deadline):
                break
        reads[0] += found == Status.ERR_MISSED
        reads[0] += keys.load_element(Kind.KIND_MAP, name) == Status.ERR_MISSED
        fields += 1
    walk_free(&walk, keys.lsm)
    return fields


cdef int64_t _preload_due(
    Keyspace keys, LsmIterator* it, Slice start, int64_t before, int64_t limit, const ReapBound* bound,
    bint defer_foreign,
) noexcept nogil:
    """Start the reads for `limit` units of work. Returns how many due keys, at most `limit`, need no further one."""
    cdef int64_t looked = 0, work = 0, ready = limit, deadline
    cdef int reads = 0, status
    keys.lsm.cache.begin_attempt(&keys.log.wal.end)
    keys.lsm.cache.allow_misses(True)
    status = keys.lsm.seek(it, start)
    while status > 0 and looked < limit and work < limit and reads < PRELOAD_READS_MAX:
        deadline = indexed_expiry(keys.lsm.key(it))
        if not 0 < deadline <= before:
            break
        status = keys.begin(indexed_key(keys.lsm.key(it)))
        if status >= 0 and head_deadline(&keys.head) != deadline and keys.head.field_deadline == deadline:
            work += _preload_fields(keys, before, limit - work, bound, defer_foreign, &reads)
        elif status >= 0 and keys.expired and _may_remove(
            keys, bound, defer_foreign, head_ttl_dot(&keys.head), deadline
        ):
            work += _removal_work(keys)
            status = preload_cleared(keys, -1)
        reads += status == Status.ERR_MISSED
        status = keys.lsm.next(it)
        if keys.lsm.cache.attempt.missed:
            ready = min(ready, looked)
        looked += 1
    return 0 if keys.lsm.cache.end_attempt() and looked == 0 else ready


cdef int op_reap(Keyspace keys, int limit, const ReapBound* bound, bint defer_foreign, ReapScan scan) noexcept nogil:
    cdef LsmIterator* it
    cdef Buffer due
    cdef Slice stored
    cdef int64_t deadline
    cdef int64_t now = keys.clock.now_ms()
    cdef int64_t before = now if bound == NULL else min(now, bound.before_ms)
    cdef int64_t next_look = INT64_MAX
    cdef int64_t first_left = INT64_MAX
    cdef int64_t retry_ms = INT64_MAX
    cdef int64_t looks_max = <int64_t>limit * FOREIGN_LOOKS if scan is None else <int64_t>limit + 1
    cdef bint resumes = scan is not None and scan.cursor.size > 0
    cdef int looked = 0, removed = 0, waiting = 0, hidden = 0, removed_before
    cdef int status
    if keys.errors.failed:
        return Status.ERR_FAILED
    cdef uint64_t changes = keys.local_changes
    if (status := _hide_endings(keys, limit, bound)) < 0 or status > limit:
        return min(status, limit)
    removed = <int>(keys.local_changes - changes)
    it = expiry_iterator(keys)
    if it == NULL:
        return Status.ERR_MEMORY
    buffer_init(&due)
    if resumes:
        status = put_bytes(&due, scan.cursor.data, scan.cursor.size)
        next_look, first_left = scan.next_look, keys.first_deadline
    else:
        # Not from the beginning: what was removed there stands in the way until all tables are merged.
        status = put_expiry_key(&due, keys.first_deadline, empty_slice())
    if status == 0 and scan is not None:
        if scan.polls < PRELOAD_POLLS_MAX and not keys.lsm.is_all_in_memtable():
            looks_max = _preload_due(keys, it, buffer_slice(&due), before, looks_max, bound, defer_foreign)
        scan.polls = 0 if looks_max else scan.polls + 1
        if scan.polls:
            scan.unfinished = True
            keys.lsm.iterator_free(it)
            buffer_free(&due)
            return 0
    if status == 0:
        status = keys.lsm.seek(it, buffer_slice(&due))
    while status > 0:
        stored = keys.lsm.key(it)
        deadline = indexed_expiry(stored)
        if deadline == 0:
            break
        if deadline > before or removed >= limit:
            if deadline > before or scan is None:
                next_look = min(next_look, deadline)
            first_left = min(first_left, deadline)
            break
        if looked == looks_max:
            # Keys that other regions are about to remove fill the front of the index: look again in a second.
            next_look = now + RESCAN_MS if scan is None else min(next_look, now + RESCAN_MS)
            first_left = min(first_left, deadline)
            break
        looked, removed_before = looked + 1, removed
        due.size = 0
        status = put_bytes(&due, stored.data, stored.size)
        if status == 0:
            status = keys.begin(indexed_key(buffer_slice(&due)))
        if status < 0:
            break
        if _is_lifetime_end(&keys.head, deadline):
            status = _end_lifetimes(keys, bound, defer_foreign)
            removed += max(status, 0)
            hidden += removed == removed_before
            # Either the key still waits, or its other index entries are new to this iterator.
            next_look, first_left = min(next_look, now + RESCAN_MS), min(first_left, deadline)
        elif head_deadline(&keys.head) != deadline and keys.head.field_deadline == deadline:
            status = _remove_fields(keys, before, limit - removed, bound, defer_foreign, &retry_ms)
            removed += max(status, 0)
            next_look = min(next_look, retry_ms)
            if keys.head.field_deadline:
                first_left = min(first_left, keys.head.field_deadline)
        elif head_deadline(&keys.head) != deadline:
            status = keys.lsm.remove(buffer_slice(&due))
            removed += 1
        elif defer_foreign and _is_deferred(keys, head_ttl_dot(&keys.head), now - deadline):
            next_look = min(next_look, deadline + <int64_t>FOREIGN_GRACE_MS)
            first_left = min(first_left, deadline)
        elif not keys.expired or (bound != NULL and not _is_stable(keys, bound, head_ttl_dot(&keys.head))):
            next_look = min(next_look, deadline)
            first_left = min(first_left, deadline)
        else:
            removed += <int>_removal_work(keys)
            status = _remove_any_size(keys, indexed_key(buffer_slice(&due)), bound != NULL)
        waiting += removed == removed_before
        # A tick may have indexed the key behind this iterator.
        if 0 < head_hidden_deadline(&keys.head) < first_left:
            next_look, first_left = min(next_look, now + RESCAN_MS), head_hidden_deadline(&keys.head)
        if status >= 0:
            status = keys.lsm.next(it)
    keys.lsm.iterator_free(it)
    if status >= 0:
        keys.next_deadline, keys.first_deadline = next_look, first_left
    if scan is not None:
        scan.waiting = waiting + resumes * scan.waiting
        scan.has_removed = removed > 0 or (resumes and scan.has_removed)
        # Replicated writes may add keys behind the cursor.
        scan.next_look = min(next_look, now + RESCAN_MS)
        scan.cursor.size, scan.unfinished = 0, False
        if status >= 0 and (removed >= limit or looked == looks_max):
            _pause_scan(keys, scan, &due, now)
    buffer_free(&due)
    if status < 0:
        return status
    # Keys that wait for the bound are looked at again on every call, so they must not count as work.
    return max(looked - hidden, removed) if bound == NULL else removed


cdef int op_reap_some(
    Keyspace keys, int limit, const ReapBound* bound, KeyFilter chosen, uint64_t created_after, Buffer* cursor,
    ReapScan scan,
) noexcept nogil:
    cdef LsmIterator* it
    cdef Slice stored
    cdef int64_t deadline, retry_ms = INT64_MAX, before = min(keys.clock.now_ms(), bound.before_ms)
    cdef int status, passed = 0
    if keys.errors.failed:
        return Status.ERR_FAILED
    if cursor.size == 0 and put_expiry_key(cursor, keys.first_deadline, empty_slice()):
        return Status.ERR_MEMORY
    it = expiry_iterator(keys)
    if it == NULL:
        return Status.ERR_MEMORY
    cdef int ready = limit
    if scan is not None:
        if scan.polls < PRELOAD_POLLS_MAX and not keys.lsm.is_all_in_memtable():
            ready = <int>_preload_due(keys, it, buffer_slice(cursor), before, limit, bound, chosen is not None)
        scan.polls, scan.unfinished = 0 if ready else scan.polls + 1, ready < limit
    status = keys.lsm.seek(it, buffer_slice(cursor)) if ready else 0
    while status > 0:
        stored = keys.lsm.key(it)
        deadline = indexed_expiry(stored)
        if not 0 < deadline <= before:
            status = put_expiry_key(cursor, before + 1, empty_slice())
            break
        cursor.size = 0
        status = put_bytes(cursor, stored.data, stored.size)
        if status < 0 or passed >= ready:
            break
        stored = keys.lsm.value(it)
        if chosen is not None and chosen.has(indexed_key(buffer_slice(cursor))):
            status = keys.begin(indexed_key(buffer_slice(cursor)))
            if status >= 0 and head_deadline(&keys.head) == deadline:
                if not _is_deferred(keys, head_ttl_dot(&keys.head), keys.clock.now_ms() - deadline):
                    if not keys.expired or not _is_stable(keys, bound, head_ttl_dot(&keys.head)):
                        break
                    status = _remove_any_size(keys, indexed_key(buffer_slice(cursor)), True)
            elif status >= 0 and _is_lifetime_end(&keys.head, deadline):
                status = _end_lifetimes(keys, bound, True)
            elif status >= 0 and keys.head.field_deadline == deadline:
                status = _remove_fields(keys, before, limit, bound, True, &retry_ms)
                if status > 0:
                    passed = limit      # the key has a new index entry, which this iterator may miss
                if status or retry_ms <= before:
                    break
        elif chosen is None and stored.size == 8 and load_u64(stored.data) > created_after:
            status = keys.begin(indexed_key(buffer_slice(cursor)))
            # Another store's concurrent increments or elements would need the TTL that the removal ends.
            if status >= 0 and head_deadline(&keys.head) == deadline and not takes_updates(keys):
                if not keys.expired or not _is_stable(keys, bound, head_ttl_dot(&keys.head)):
                    break
                status = _remove(keys, False)
        passed += 1
        if status >= 0:
            status = keys.lsm.next(it)
            if status == 0:
                status = put_expiry_key(cursor, before + 1, empty_slice())
    keys.lsm.iterator_free(it)
    return status if status < 0 else passed


cdef int64_t op_next_expiry(Keyspace keys, int64_t after_ms) noexcept nogil:
    cdef LsmIterator* it
    cdef Buffer start
    cdef int64_t found
    if keys.errors.failed:
        return Status.ERR_FAILED
    it = expiry_iterator(keys)
    if it == NULL:
        return Status.ERR_MEMORY
    buffer_init(&start)
    found = put_expiry_key(&start, max(keys.first_deadline, after_ms + 1), empty_slice())
    if found == 0:
        found = keys.lsm.seek(it, buffer_slice(&start))
    if found > 0:
        found = indexed_expiry(keys.lsm.key(it))
    keys.lsm.iterator_free(it)
    buffer_free(&start)
    return found
