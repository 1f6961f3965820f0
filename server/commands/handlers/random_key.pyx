"""RANDOMKEY."""

from libc.stdint cimport uint8_t, uint64_t

from everwrite.crdt.key_map cimport KeyTable, lists_key, mixes_scopes, stored_id
from everwrite.keys.scans cimport key_scan_next
from everwrite.replica.store cimport Store
from everwrite.server.commands.handlers.key_listing cimport (
    Listing, keys_in, listing_close, listing_next, listing_open, listing_seek,
)
from everwrite.server.commands.resp.dispatch cimport Call, client_key
from everwrite.server.commands.resp.replies cimport reply_status
from everwrite.server.commands.resp.resp cimport reply_bulk, reply_null
from everwrite.util.coding cimport Buffer, Slice, buffer_slice, empty_slice, put_bytes, put_u8, slice_compare, slice_of
from everwrite.util.status cimport Status


cdef enum:
    RANDOM_UNIFORM_MAX = 64         # keys of a database in which RANDOMKEY is uniform
    RANDOM_TRIES_MAX = 16           # at one byte position, until any existing byte will do


cdef int _key_from(Store store, Listing* listing, Slice start, Slice* key) noexcept nogil:
    """The listing's first key at or after `start`: 1, 0 or an error."""
    cdef int kind
    return listing_seek(store, listing, start) or listing_next(store, listing, key, &kind)


cdef int _draw_among_few(Store store, Listing* listing, Buffer* drawn) noexcept nogil:
    """Reservoir sampling of the listing's keys. 1, 0 if there are none, or an error."""
    cdef Slice key
    cdef uint64_t seen = 0
    cdef int kind, status
    while True:
        status = listing_next(store, listing, &key, &kind)
        if status <= 0:
            return status or seen > 0
        seen += 1
        if store.sampler.below(seen) == 0:
            drawn.size = 0
            if put_bytes(drawn, key.data, key.size):
                return Status.ERR_MEMORY


cdef int _last_branch(Store store, Listing* listing, Slice first, size_t* shared, int* byte) noexcept nogil:
    """The length of the prefix that `first` shares with the last key of the listing, and that key's next byte or -1."""
    cdef Slice last
    cdef int kind, status = listing_seek(store, listing, buffer_slice(&listing.prefix))
    shared[0], byte[0] = listing.prefix.size, 255
    if status < 0:
        return status
    # Go back from the successor of the prefix. The edge begins with the byte of the key space, which is below 0xFF.
    cdef Buffer* edge = &listing.keys.walk.edge
    while edge.data[edge.size - 1] == 0xFF:
        edge.size -= 1
    edge.data[edge.size - 1] += 1
    listing.keys.walk.reverse = listing.keys.walk.beyond_edge = True
    status = key_scan_next(store.keyspace, listing.keys, &last, &kind)
    if status <= 0 or slice_compare(last, first) < 0:
        return min(status, 0)
    while shared[0] < min(first.size, last.size) and first.data[shared[0]] == last.data[shared[0]]:
        shared[0] += 1
    byte[0] = last.data[shared[0]] if shared[0] < last.size else -1
    return Status.OK


cdef int _draw_by_descent(Store store, Listing* listing, Buffer* drawn) noexcept nogil:
    """Keys are stored in order and without ranks, so this descends their trie. 1, 0 if there are none, or an error.

    `drawn` is always the first key of the listing, whose prefix grows by at least one byte in each step.
    """
    cdef Slice key
    cdef size_t shared
    cdef int low, high, byte, tries, kind, status = listing_next(store, listing, &key, &kind)
    while status > 0:
        drawn.size = 0
        if put_bytes(drawn, key.data, key.size):
            return Status.ERR_MEMORY
        status = _last_branch(store, listing, buffer_slice(drawn), &shared, &high)
        low = drawn.data[shared] if shared < drawn.size else -1  # -1: the key that ends here
        listing.prefix.size = 0
        if status < 0 or put_bytes(&listing.prefix, drawn.data, shared) or put_u8(&listing.prefix, 0):
            return status or Status.ERR_MEMORY
        tries = 0
        while True:
            byte = low + <int>store.sampler.below(max(high - low, 0) + 1)
            if byte < 0:
                return 1
            listing.prefix.data[shared] = <uint8_t>byte
            listing.prefix.size = shared
            status = _key_from(store, listing, slice_of(listing.prefix.data, shared + 1), &key)
            tries += 1
            if status < 0 or (status and (key.data[shared] == byte or tries >= RANDOM_TRIES_MAX)):
                break
            if status == 0 and byte == low:
                return 1  # it has just expired
            if status == 0:
                high = byte - 1
        if status > 0:
            listing.prefix.data[shared] = key.data[shared]
            listing.prefix.size = shared + 1
    return status


cdef int _draw_among_scopes(Store store, Call* call, Listing* whole) noexcept nogil:
    """Descend into a random regional prefix, or into the global keys. 1, 0 if there is no key, or an error."""
    cdef const KeyTable* table = call.databases
    cdef Listing listing
    cdef Slice prefix, key
    cdef int i, at, kind, status, first = <int>store.sampler.below(table.count + 1)
    for i in range(table.count + 1):
        at = (first + i) % (table.count + 1)
        prefix = table.prefixes[at].text if at < table.count else empty_slice()
        status = listing_open(store, &listing, NULL, stored_id(table, call.database, prefix), prefix, NULL, 0, False)
        if status >= 0:
            status = _draw_by_descent(store, &listing, call.scratch)
        listing_close(store, &listing)
        if status < 0 or (status and lists_key(table, call.database, buffer_slice(call.scratch))):
            return status
    # The descent into the global keys may have ended at another region's.
    call.scratch.size = 0
    status = listing_next(store, whole, &key, &kind)
    return Status.ERR_MEMORY if status > 0 and put_bytes(call.scratch, key.data, key.size) else status


cdef void run_randomkey(Store store, Call* call) noexcept nogil:
    cdef Listing listing
    cdef int status = listing_open(store, &listing, call.databases, call.database, empty_slice(), NULL, 0, False)
    if status >= 0 and keys_in(store.keyspace, call.database) <= RANDOM_UNIFORM_MAX:
        status = _draw_among_few(store, &listing, call.scratch)
    elif status >= 0 and mixes_scopes(call.databases, call.database):
        status = _draw_among_scopes(store, call, &listing)
    elif status >= 0:
        status = _draw_by_descent(store, &listing, call.scratch)
    listing_close(store, &listing)
    if status < 0:
        reply_status(call.reply, status)
    elif status:
        reply_bulk(call.reply, client_key(call, buffer_slice(call.scratch)))
    else:
        reply_null(call.reply)
