"""EW.LATTICE: the type of a key as stores merge it."""

from cpython.bytes cimport PyBytes_AS_STRING

from everwrite.crdt.state cimport KIND_LAST, KIND_MULTI, KIND_STRING, head_count, row_live
from everwrite.keys.generic cimport op_type
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.server.commands.resp.replies cimport reply_status
from everwrite.server.commands.resp.resp cimport reply_simple

from everwrite.types.table import KIND_NAMES

_LATTICES = [name.encode() for name in KIND_NAMES]
_LATTICES[KIND_MULTI] = b"siblings"
cdef const char* lattices[KIND_LAST + 1]
for _lattice_kind, _lattice_name in enumerate(_LATTICES):
    lattices[_lattice_kind] = PyBytes_AS_STRING(_lattice_name)


cdef void run_lattice(Store store, Call* call) noexcept nogil:
    cdef int kind = op_type(store.keyspace, call.args[1])
    cdef size_t i
    if kind < 0:
        reply_status(call.reply, kind)
        return
    if kind == KIND_STRING and store.keyspace.has_policies and head_count(&store.keyspace.head, KIND_MULTI):
        kind = KIND_MULTI  # increments that are concurrent with a SET are one of its siblings
    if kind == KIND_STRING:
        for i in range(store.keyspace.head.size):
            if row_live(&store.keyspace.head.rows[i]):
                reply_simple(call.reply, b"counter")
                return
        reply_simple(call.reply, b"register")
    else:
        reply_simple(call.reply, lattices[kind])
