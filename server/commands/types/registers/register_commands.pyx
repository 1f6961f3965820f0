"""Native handlers of the EW.* commands on flags, and on max, min and multi-value registers."""

from libc.stdint cimport int64_t

from everwrite.crdt.state cimport KIND_FLAG, KIND_MAX, KIND_MIN, KIND_MULTI
from everwrite.types.registers.registers cimport (
    extreme_shown, op_extreme_update, op_flag_disable, op_register_load, op_register_write,
)
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call, note_lookup
from everwrite.server.commands.resp.replies cimport is_word, reply_count, reply_status
from everwrite.server.commands.resp.resp cimport (
    reply_array, reply_bulk, reply_error, reply_integer, reply_null, reply_ok,
)
from everwrite.server.commands.resp.values cimport integer_argument
from everwrite.util.coding cimport empty_slice


cdef int _load(Store store, Call* call, int kind) noexcept nogil:
    """1 with the writes in `element`, 0 for a missing key, or a negative Status whose error was replied."""
    cdef int status = op_register_load(store.keyspace, call.args[1], kind)
    if status < 0:
        reply_status(call.reply, status)
    else:
        note_lookup(call, status)
    return status


cdef void _reply_written(Call* call, int status) noexcept nogil:
    if status < 0:
        reply_status(call.reply, status)
    else:
        reply_ok(call.reply)


cdef void run_getflag(Store store, Call* call) noexcept nogil:
    cdef int status = _load(store, call, KIND_FLAG)
    if status >= 0:
        reply_integer(call.reply, status)


cdef void run_setflag(Store store, Call* call) noexcept nogil:
    if is_word(call.args[2], b"1"):
        _reply_written(call, op_register_write(store.keyspace, call.args[1], KIND_FLAG, empty_slice()))
    elif is_word(call.args[2], b"0"):
        _reply_written(call, op_flag_disable(store.keyspace, call.args[1]))
    else:
        reply_error(call.reply, b"ERR the value of a flag must be 0 or 1")


cdef void _get_extreme(Store store, Call* call, int kind) noexcept nogil:
    cdef int status = _load(store, call, kind)
    if status > 0:
        reply_integer(call.reply, extreme_shown(&store.keyspace.element, kind))
    elif status == 0:
        reply_null(call.reply)


cdef void _set_extreme(Store store, Call* call, int kind) noexcept nogil:
    cdef int64_t value = 0, shown = 0
    cdef int status
    if integer_argument(call.reply, call.args[2], &value):
        status = op_extreme_update(store.keyspace, call.args[1], kind, value, &shown)
        reply_count(call.reply, status, shown)


cdef void run_getmax(Store store, Call* call) noexcept nogil:
    _get_extreme(store, call, KIND_MAX)


cdef void run_setmax(Store store, Call* call) noexcept nogil:
    _set_extreme(store, call, KIND_MAX)


cdef void run_getmin(Store store, Call* call) noexcept nogil:
    _get_extreme(store, call, KIND_MIN)


cdef void run_setmin(Store store, Call* call) noexcept nogil:
    _set_extreme(store, call, KIND_MIN)


cdef void run_getmulti(Store store, Call* call) noexcept nogil:
    cdef int status = _load(store, call, KIND_MULTI)
    cdef size_t i, count = store.keyspace.element.size if status > 0 else 0
    if status >= 0:
        reply_array(call.reply, count)
    for i in range(count):
        reply_bulk(call.reply, store.keyspace.element.dots[i].value)


cdef void run_setmulti(Store store, Call* call) noexcept nogil:
    _reply_written(call, op_register_write(store.keyspace, call.args[1], KIND_MULTI, call.args[2]))
