"""Lower bounds of replies; see reply_sizes.pxd."""

from libc.string cimport strcmp

from everwrite.crdt.key_map cimport KeyTable
from everwrite.crdt.state cimport Kind
from everwrite.keys.collections cimport op_map_get
from everwrite.keys.scans cimport Elements, elements_close, elements_next, elements_open
from everwrite.types.strings.strings cimport op_get
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call, Command, maps_keys, stored_arguments
from everwrite.server.commands.resp.resp cimport ReplyFailure
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_init


cdef inline bint _has_name(const Command* command, const char* name) noexcept nogil:
    return strcmp(command.text, name) == 0


cdef size_t _element_bytes(Store store, Slice key, int kind, bint names, bint values, size_t room) noexcept nogil:
    cdef Elements* it = NULL
    cdef Slice name, value
    cdef size_t total = 0
    if elements_open(store.keyspace, key, kind, &it) <= 0:
        return 0
    while total <= room and elements_next(store.keyspace, it, &name, &value) > 0:
        total += (name.size + BULK_BYTES_MIN if names else 0) + (value.size + BULK_BYTES_MIN if values else 0)
    elements_close(store.keyspace, it)
    return total


cdef size_t least_reply_bytes(
    Store store, const Command* command, const Slice* args, size_t count, const KeyTable* table, int database,
    size_t room,
) noexcept nogil:
    cdef bint of_hash = _has_name(command, b"hget") or _has_name(command, b"hmget")
    cdef bint of_set = _has_name(command, b"smembers"), pairs = _has_name(command, b"hgetall")
    cdef bint names = of_set or pairs or _has_name(command, b"hkeys"), values = pairs or _has_name(command, b"hvals")
    cdef size_t total = 0, at = 2 if of_hash else 1
    cdef Buffer space
    cdef Slice value
    cdef int found
    if not (of_hash or names or values or _has_name(command, b"get") or _has_name(command, b"mget")):
        return 0
    buffer_init(&space)
    if maps_keys(command, args, count, table, database):
        args = stored_arguments(command, args, count, table, database, &space)
    if args != NULL and count == 2 and (names or values):
        total = _element_bytes(store, args[1], Kind.KIND_SET if of_set else Kind.KIND_MAP, names, values, room)
    while args != NULL and at < count and total <= room and not (names or values):
        if of_hash:
            found = op_map_get(store.keyspace, args[1], args[at], &value)
        else:
            found = op_get(store.keyspace, args[at], &value)
        if found > 0:
            total += value.size
        at += 1
    buffer_free(&space)
    return total


cdef bint measure_reply(Store store, Call* call, size_t mark, size_t done, size_t total) noexcept nogil:
    cdef size_t room = call.reply.limit - mark
    if not reply_may_outgrow(call.reply, mark, done, total):
        return False
    if least_reply_bytes(store, call.command, call.args, call.count, NULL, 0, room) > room:
        call.reply.failed = ReplyFailure.REPLY_TOO_LARGE
    return True
