"""HyperLogLog commands, on the engine's sketches."""

from libc.stdint cimport int64_t

from everwrite.crdt.state cimport KIND_HYPERLOGLOG, KIND_STRING
from everwrite.keys.generic cimport op_type
from everwrite.types.hyperloglog.hyperloglog cimport op_sketch_create
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call, note_lookup
from everwrite.server.commands.resp.replies cimport reply_status
from everwrite.server.commands.resp.resp cimport reply_error, reply_integer, reply_ok
from everwrite.util.status cimport Status


cdef void _reply_failure(Store store, Call* call, int status) noexcept nogil:
    """Redis has another error text if the first key of a wrong type is a string."""
    cdef int kind = 0
    cdef size_t i
    for i in range(1, call.count if status == Status.ERR_WRONG_TYPE else 0):
        kind = op_type(store.keyspace, call.args[i])
        if kind and kind != KIND_HYPERLOGLOG:
            break
    if kind == KIND_STRING:
        reply_error(call.reply, b"WRONGTYPE Key is not a valid HyperLogLog string value.")
    elif status == Status.ERR_WRONG_TYPE and (kind == 0 or kind == KIND_HYPERLOGLOG):
        reply_error(call.reply, b"WRONGTYPE the HyperLogLogs have different hash functions, so their union would "
                    b"count common items twice: count them separately")
    else:
        reply_status(call.reply, status)


cdef void run_pfadd(Store store, Call* call) noexcept nogil:
    cdef bint grew = False
    cdef int status
    if call.count == 2:
        status = op_sketch_create(store.keyspace, call.args[1])
        grew = status > 0
    else:
        status = store.sketches.add(call.args[1], call.args + 2, call.count - 2, &grew)
    if status < 0:
        _reply_failure(store, call, status)
    else:
        reply_integer(call.reply, grew)


cdef void run_pfcount(Store store, Call* call) noexcept nogil:
    cdef int64_t items = 0
    cdef int status = store.sketches.count(call.args + 1, call.count - 1, &items)
    if status < 0:
        _reply_failure(store, call, status)
    else:
        note_lookup(call, items > 0)
        reply_integer(call.reply, items)


cdef void run_pfmerge(Store store, Call* call) noexcept nogil:
    cdef bint grew = False
    cdef int status = store.sketches.merge(call.args[1], call.args + 2, call.count - 2, &grew)
    if status >= 0 and not grew:
        status = op_sketch_create(store.keyspace, call.args[1])
    if status < 0:
        _reply_failure(store, call, status)
    else:
        reply_ok(call.reply)
