"""FLUSHDB and FLUSHALL."""

from everwrite.crdt.databases cimport DATABASES, without_database
from everwrite.crdt.key_map cimport mixes_scopes, view_of
from everwrite.crdt.state cimport SPACE_SYSTEM, Head, head_decode, head_free, head_init, put_entry_key
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.store cimport Store
from everwrite.server.commands.handlers.key_commands cimport delete_key
from everwrite.server.commands.handlers.key_listing cimport (
    ALL_DATABASES, LISTED_END, LISTED_KEY, SCAN_LOOKS_MAX, Listing, has_all_keys, keys_in, listing_close, listing_next,
    listing_open,
)
from everwrite.server.commands.handlers.rename_commands cimport abort_on_error, use_undeclared_key
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.server.commands.resp.replies cimport is_word, reply_syntax_error
from everwrite.server.commands.resp.resp cimport reply_error, reply_ok
from everwrite.storage.walk cimport Walk, walk_free, walk_init, walk_next
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_slice, empty_slice, get_slice, put_bytes, put_slice, reader_left, reader_of, slice_of,
)
from everwrite.util.status cimport Status

from everwrite.crdt import database_keys
from everwrite.errors import EverwriteError
from everwrite.server.commands.handlers.flush_history import record_flush
from everwrite.server.commands.handlers.index_catalog import CATALOG_PREFIX, drop_flushed

cdef Slice catalog_prefix = bytes_slice(CATALOG_PREFIX)

cdef enum:
    FLUSH_BATCH_BYTES = 1 << 16     # of the keys that are listed before they are deleted


cdef int _delete_listed(Store store, Call* call, int database, bint expired) noexcept nogil:
    """Delete the live keys of a database; with `expired`, those among its first entries that await removal."""
    cdef Listing listing
    cdef Buffer* batch = call.scratch
    cdef Reader names
    cdef Slice key
    cdef bint begun = False
    cdef int kind = 0, status = Status.OK, listed = LISTED_KEY
    while status >= 0 and listed == LISTED_KEY and keys_in(store.keyspace, database):
        listed = listing_open(
            store, &listing, call.databases, database, empty_slice(), &key if begun else NULL,
            SCAN_LOOKS_MAX * expired, expired,
        )
        begun = True
        batch.size = 0
        while listed >= 0 and batch.size < FLUSH_BATCH_BYTES:
            listed = listing_next(store, &listing, &key, &kind)
            if listed != LISTED_KEY:
                break
            if put_slice(batch, key):
                listed = Status.ERR_MEMORY
        listing_close(store, &listing)
        names = reader_of(buffer_slice(batch))
        status = listed
        while status >= 0 and reader_left(&names):
            key = get_slice(&names)
            status = delete_key(store, call, key)
            key = without_database(key)
    return status


cdef void _record_flush(Store store, const int* databases, int count, int view) noexcept with gil:
    record_flush(store, [database for database in databases[:count]], view=view)


cdef bint _may_have_indexes(Keyspace keys) noexcept nogil:
    """Whether the catalog has a record, or cannot be read. Most stores have none, and their flushes need no Python."""
    cdef Walk walk
    cdef Head head
    cdef Slice name
    cdef int status = walk_init(&walk, keys.lsm) or put_entry_key(&walk.prefix, SPACE_SYSTEM, catalog_prefix)
    status = status or put_bytes(&walk.edge, walk.prefix.data, walk.prefix.size)
    walk.now_ms = 0     # skip the empty registers of dropped indexes
    head_init(&head)
    while status == Status.OK and (status := walk_next(&walk, keys.lsm, &name)) > 0:
        status = head_decode(&head, keys.lsm.value(walk.it)) or head.value.size != 0
    head_free(&head)
    walk_free(&walk, keys.lsm)
    return status != Status.OK


cdef bint _drop_indexes(Store store, Call* call, const int* databases, int count) noexcept with gil:
    """As in Redis, a flush drops the indexes of its databases. False: the error was replied."""
    try:
        drop_flushed(store, (<object>call.host).frontend.key_map, [database for database in databases[:count]])
    except EverwriteError as error:
        text = f"ERR the indexes could not be dropped: {error}".encode()
        reply_error(call.reply, text)
        call.aborted = True
        return False
    return True


cdef bint _may_have_prefix(Store store, Call* call, int database, bytes prefix) noexcept:
    """Whether a live key of a database begins with `prefix`, or that cannot be read."""
    cdef Listing listing
    cdef Slice key, wanted = slice_of(<const char*>prefix, len(prefix))
    cdef int kind = 0, listed = listing_open(store, &listing, call.databases, database, wanted, NULL, 0, False)
    if listed >= 0:
        listed = listing_next(store, &listing, &key, &kind)
    listing_close(store, &listing)
    return listed != LISTED_END


cdef bint _refuses_home(Store store, Call* call, int database) noexcept with gil:
    """Whether this node may not delete the keys of a database, because of their homes. True: the error was replied."""
    key_map, table = (<object>call.host).frontend.key_map, (<object>call.host).home_table
    stems = [stem for stem in [key_map.stored(database, prefix) for prefix in (b"", *key_map.prefixes)] if stem]
    if stems and call.selectable != NULL and mixes_scopes(call.databases, database):
        # A listing covers either another region's regional keys or the global ones.
        reply_error(call.reply, b"CROSSSLOT the flush would run in another region, and the database has regional "
                    b"prefixes; nothing was done: send the command outside of transactions and scripts")
        return True
    home = table.home_of_all(stems)
    for prefix in map(database_keys.client_key, table.routes()):
        if home is None and (its := table.home_of(key_map.stored(database, prefix))) is not None:
            home = its if _may_have_prefix(store, call, database, prefix) else None
    if home is None:
        # The trace of another region's command knows whether this region may write that one's instances.
        for stem in stems if call.selectable != NULL else ():
            if key_map.instance_of(stem) and not use_undeclared_key(call, slice_of(<const char*>stem, len(stem))):
                return True
        return False
    error = (
        f"CROSSSLOT the flush would delete keys whose home is {home}; nothing was done: send the command "
        "outside of transactions and scripts"
    ).encode()
    reply_error(call.reply, error)
    return True


cdef void _flush(Store store, Call* call, const int* databases, int count) noexcept nogil:
    cdef int i, database, status = Status.OK
    if call.count > 2 or (call.count == 2 and not (is_word(call.args[1], b"ASYNC") or is_word(call.args[1], b"SYNC"))):
        reply_syntax_error(call.reply)
        return
    if not has_all_keys(call):
        return
    for i in range(count if call.host != NULL else 0):
        if keys_in(store.keyspace, databases[i]) and _refuses_home(store, call, databases[i]):
            return
    database = databases[0] if count == 1 else <int>ALL_DATABASES
    if keys_in(store.keyspace, database):
        _record_flush(store, databases, count, view_of(call.databases, 0))
    # Under residency rules, other regions may have keys that this flush leaves.
    if call.host != NULL and store.keyspace.unheld is None and _may_have_indexes(store.keyspace):
        if not _drop_indexes(store, call, databases, count):
            return
    for i in range(count):
        database = databases[i]
        if status >= 0:
            status = _delete_listed(store, call, database, False)
        if status >= 0:
            # They would go on taking space.
            status = _delete_listed(store, call, database, True)
    abort_on_error(call, status)
    if status >= 0:
        reply_ok(call.reply)


cdef void run_flushdb(Store store, Call* call) noexcept nogil:
    _flush(store, call, &call.database, 1)


cdef void run_flushall(Store store, Call* call) noexcept nogil:
    _flush(store, call, &call.databases.ids[0] if call.selectable == NULL else call.selectable, DATABASES)
