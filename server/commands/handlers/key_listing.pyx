"""Iterating over and counting the keys of a database; see key_listing.pxd."""

from libc.stdint cimport UINT64_MAX, int64_t, uint8_t, uint64_t
from libc.string cimport memcmp, memcpy

from everwrite.crdt.databases cimport (
    DATABASES, INSTANCE_PREFIX_BYTES, database_number, database_of, is_instance, reserved_range_of, without_database,
)
from everwrite.crdt.key_map cimport KeyTable, listed_id, lists_key, mixes_scopes
from everwrite.keys.ttl.expired_tally cimport TALLY_STEP, tally_advance
from everwrite.keys.scans cimport Keys, key_scan_close, key_scan_next, key_scan_open, key_scan_seek
from everwrite.replica.store cimport Store
from everwrite.server.commands.handlers.internal.once_commands cimport MARK_BYTES, record_end
from everwrite.server.commands.resp.dispatch cimport Call, put_stored_key
from everwrite.server.commands.resp.replies cimport reply_status
from everwrite.server.commands.resp.resp cimport reply_error, reply_integer
from everwrite.storage.lsm cimport UNFILTERED
from everwrite.util.coding cimport (
    Buffer, Slice, buffer_free, buffer_init, buffer_slice, empty_slice, put_bytes, put_u8, slice_compare, slice_of,
)
from everwrite.util.status cimport Status


cdef int listing_seek(Store store, Listing* listing, Slice start) noexcept nogil:
    if listing.keys != NULL:
        return key_scan_seek(listing.keys, start)
    listing.keys = key_scan_open(store.keyspace, start)
    if listing.keys == NULL:
        return Status.ERR_MEMORY
    listing.keys.looks_max = listing.looks_max
    if listing.with_expired:
        listing.keys.now = 0
        listing.keys.walk.now_ms = UNFILTERED
    return Status.OK


cdef int _enter_range(Store store, Listing* listing, Slice name, bint behind) noexcept nogil:
    """Go on at a client key, or behind it."""
    cdef Buffer start
    cdef int status
    listing.database = listed_id(listing.table, listing.selected, name, &listing.end)
    listing.prefix.size = 0
    buffer_init(&start)
    status = put_stored_key(&listing.prefix, NULL, listing.database, listing.wanted)
    status |= put_stored_key(&start, NULL, listing.database, name)
    if behind:
        status |= put_u8(&start, 0)     # the next key in byte order
    status = Status.ERR_MEMORY if status else listing_seek(store, listing, buffer_slice(&start))
    buffer_free(&start)
    return status


cdef int listing_open(
    Store store, Listing* listing, const KeyTable* table, int database, Slice prefix, const Slice* after,
    int64_t looks_max, bint with_expired,
) noexcept nogil:
    listing.keys = NULL
    listing.table, listing.selected, listing.wanted = table, database, prefix
    listing.looks_max = looks_max
    listing.with_expired = with_expired
    buffer_init(&listing.prefix)
    return _enter_range(store, listing, prefix if after == NULL else after[0], after != NULL)


cdef void listing_close(Store store, Listing* listing) noexcept nogil:
    key_scan_close(store.keyspace, listing.keys)
    buffer_free(&listing.prefix)


cdef int listing_next(Store store, Listing* listing, Slice* key, int* kind) noexcept nogil:
    cdef int status
    while True:
        status = _next_stored(store, listing, key, kind)
        if status < 0 or listing.end.size == 0:
            return status
        if status and slice_compare(without_database(key[0]), listing.end) < 0:
            return status
        if not _has_start(listing.end, listing.wanted):
            return LISTED_END
        status = _enter_range(store, listing, listing.end, False)
        if status < 0:
            return status


cdef inline bint _has_start(Slice key, Slice prefix) noexcept nogil:
    return prefix.size == 0 or (key.size >= prefix.size and memcmp(key.data, prefix.data, prefix.size) == 0)


cdef int _next_stored(Store store, Listing* listing, Slice* key, int* kind) noexcept nogil:
    """The next key with the current range's id. The id 0 jumps over the other ids and the records of EW.ONCE."""
    cdef uint8_t beyond[INSTANCE_PREFIX_BYTES]
    cdef int status, reserved
    while True:
        status = key_scan_next(store.keyspace, listing.keys, key, kind)
        if status <= 0:
            return status
        if not _has_start(key[0], buffer_slice(&listing.prefix)):
            return LISTED_END
        reserved = reserved_range_of(key[0])
        if listing.database or (reserved < 0 and database_of(key[0]) == 0):
            return status
        if reserved < 0:
            memcpy(beyond, key.data, sizeof(beyond))
            beyond[sizeof(beyond) - 1] += 1
            status = listing_seek(store, listing, slice_of(beyond, sizeof(beyond)))
        elif reserved == 0:
            status = listing_seek(store, listing, slice_of(record_end(), MARK_BYTES))
        elif key.data[7] < DATABASES:
            status = listing_seek(store, listing, slice_of(b"\0ew.db\0\x10", 8))
        else:
            status = listing_seek(store, listing, slice_of(b"\0ew.db\0\x20", 8))
        if status < 0:
            return status


cdef bint has_all_keys(Call* call) noexcept nogil:
    if call.sharded:
        reply_error(call.reply, b"CROSSSLOT the database spans several replica sets; nothing was done: send the "
                    b"command outside of transactions and scripts")
    return not call.sharded


cdef int64_t _count_standby(Store store, const KeyTable* table, int number, uint64_t* budget) noexcept nogil:
    """The other regions' keys under the regional prefixes of a database, or an error. Each key costs `budget`."""
    cdef Buffer stem
    cdef Keys* keys
    cdef Slice key
    cdef int64_t found = 0
    cdef int i, kind, status = Status.OK
    if not mixes_scopes(table, number):
        return 0
    buffer_init(&stem)
    # The stored keys of the keepers, and then all instances.
    for i in range(table.count + 1):
        stem.size = 0
        if i < table.count:
            status = put_stored_key(&stem, NULL, number, table.prefixes[i].text)
        else:
            status = put_bytes(&stem, b"\0ew.db\0", 7) | put_u8(&stem, DATABASES + number)
        keys = NULL if status else key_scan_open(store.keyspace, buffer_slice(&stem))
        status = Status.ERR_MEMORY if keys == NULL else key_scan_next(store.keyspace, keys, &key, &kind)
        while status > 0 and budget[0] and _has_start(key, buffer_slice(&stem)):
            budget[0] -= 1
            found += not lists_key(table, number, key)
            status = key_scan_next(store.keyspace, keys, &key, &kind)
        key_scan_close(store.keyspace, keys)
        if status < 0:
            break
    buffer_free(&stem)
    return status if status < 0 else found


cdef bint count_takes_long(Store store, const KeyTable* table, int database, uint64_t keys_max) noexcept nogil:
    if keys_in(store.keyspace, database) <= keys_max:
        return False
    return is_instance(database) or (_count_standby(store, table, database, &keys_max) >= 0 and keys_max == 0)


cdef void run_dbsize(Store store, Call* call) noexcept nogil:
    cdef Listing listing
    cdef Slice key
    cdef int64_t found = 0, standby
    cdef uint64_t budget = UINT64_MAX
    cdef int kind = 0, status, number = database_number(call.database)
    if call.database == number or (
        call.database == call.databases.own[number] and call.databases.shared[number] == number
    ):
        tally_advance(store.keyspace, TALLY_STEP)
        found = <int64_t>keys_in(store.keyspace, number) - store.keyspace.tally.totals.keys[number]
        standby = _count_standby(store, call.databases, number, &budget)
        if standby < 0:
            reply_status(call.reply, <int>standby)
        else:
            reply_integer(call.reply, found - standby)
        return
    # The store's count includes the standby copies of other regions.
    status = listing_open(store, &listing, call.databases, call.database, empty_slice(), NULL, 0, False)
    while status >= 0:
        status = listing_next(store, &listing, &key, &kind)
        if status <= 0:
            break
        found += 1
    listing_close(store, &listing)
    if status < 0:
        reply_status(call.reply, status)
    else:
        reply_integer(call.reply, found)
