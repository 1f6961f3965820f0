"""EW.SIBLINGS and EW.RESOLVE: the concurrent values of a string."""

from everwrite.crdt.clock cimport Vector, vector_free, vector_init, vector_load
from everwrite.keys.keyspace cimport SetFlag
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call, note_lookup
from everwrite.server.commands.resp.replies cimport reply_status
from everwrite.server.commands.resp.resp cimport reply_error, reply_null, reply_ok, reply_raw
from everwrite.types.strings.siblings cimport op_sibling_write, op_siblings
from everwrite.util.coding cimport Slice
from everwrite.util.status cimport Status

from everwrite.bindings.siblings import siblings
from everwrite.errors import EverwriteError, TokenError
from everwrite.server.commands.resp.resp import encode
from everwrite.server.common.settings.token_keys import tokens_of
from everwrite.server.replication.protocol.reports import origin_names


cdef void run_siblings(Store store, Call* call) noexcept nogil:
    cdef int count = op_siblings(store.keyspace, call.args[1])
    if count < 0:
        reply_status(call.reply, count)
        return
    note_lookup(call, count > 0)
    if count == 0:
        reply_null(call.reply)
    else:
        _reply_siblings(store, call)


cdef void _reply_siblings(Store store, Call* call) noexcept with gil:
    cdef bytes encoded
    cdef Slice key = call.args[1]
    try:
        found = siblings(store, key.data[: key.size])
        names = origin_names(store)
        values = []
        for each in found.values:
            region, node = names.get(each.origin, (None, None))
            values.append({
                "value": each.value, "region": region, "node": node, "at_ms": each.timestamp >> 16,
                "origin": f"{each.origin:016x}", "timestamp": str(each.timestamp),
            })
        encoded = encode(
            {"context": tokens_of(store).encode(found.context), "values": values}, call.reply.protocol
        )
        reply_raw(call.reply, <const char*>encoded, len(encoded))
    except EverwriteError:
        reply_error(call.reply, b"ERR the values of the key can't be read")


cdef int _load_context(Store store, Slice text, Vector* seen) noexcept with gil:
    try:
        vector_load(seen, tokens_of(store).decode(text.data[: text.size]))
    except TokenError:
        return Status.ERR_DECODE
    except MemoryError:
        return Status.ERR_MEMORY
    return Status.OK


cdef void run_resolve(Store store, Call* call) noexcept nogil:
    cdef Vector seen
    cdef Slice old
    cdef bint found
    cdef int status
    vector_init(&seen)
    status = _load_context(store, call.args[2], &seen)
    if status == Status.ERR_DECODE:
        reply_error(call.reply, b"ERR the context must be one that EW.SIBLINGS has answered; nothing was changed")
    else:
        if status == Status.OK:
            status = op_sibling_write(
                store.keyspace, call.args[1], call.args[3], SetFlag.SET_KEEPTTL, 0, &seen, &old, &found
            )
        if status == Status.ERR_GUARD:
            reply_error(call.reply, b"BEHIND this node lacks some of what the context names; nothing was done: try "
                        b"again, or ask another node")
        elif status < 0:
            reply_status(call.reply, status)
        else:
            reply_ok(call.reply)
    vector_free(&seen)
