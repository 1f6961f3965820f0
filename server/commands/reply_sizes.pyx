"""Lower bounds of replies; see reply_sizes.pxd."""

from libc.string cimport strcmp

from everwrite.keys.collections cimport op_map_get
from everwrite.keys.strings cimport op_get
from everwrite.replica.store cimport Store
from everwrite.server.redis.dispatch cimport Call, Command, stored_arguments
from everwrite.server.redis.resp cimport ReplyFailure
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_init


cdef size_t least_reply_bytes(
    Store store, const Command* command, const Slice* args, size_t count, int database, size_t room
) noexcept nogil:
    cdef bint of_hash = strcmp(command.text, b"hget") == 0 or strcmp(command.text, b"hmget") == 0
    cdef size_t total = 0, at = 2 if of_hash else 1
    cdef Buffer space
    cdef Slice value
    cdef int found
    if not (of_hash or strcmp(command.text, b"get") == 0 or strcmp(command.text, b"mget") == 0):
        return 0
    buffer_init(&space)
    if database:
        args = stored_arguments(command, args, count, database, &space)
    while args != NULL and at < count and total <= room:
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
    if call.reply.failed or not may_outgrow(call.reply.out.size - mark, room, done, total):
        return False
    if least_reply_bytes(store, call.command, call.args, call.count, 0, room) > room:
        call.reply.failed = ReplyFailure.REPLY_TOO_LARGE
    return True
