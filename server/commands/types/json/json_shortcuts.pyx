"""JSON.SET and JSON.GET of a whole small document. Every other form goes to the handlers of json_commands.py."""

from everwrite.documents.whole_documents cimport op_document_get, op_document_set
from everwrite.replica.store cimport Store
from everwrite.server.commands.handlers.store_calls cimport run_python
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.server.commands.resp.replies cimport reply_status
from everwrite.server.commands.resp.resp cimport reply_bulk, reply_null, reply_ok
from everwrite.util.coding cimport Buffer, Slice, put_u8, slice_of
from everwrite.util.status cimport Status


cdef inline bint _is_json_root(Slice path) noexcept nogil:
    return path.size == 1 and path.data[0] in b"$."


cdef void run_json_set(Store store, Call* call) noexcept nogil:
    cdef int status = Status.WOULD_BLOCK
    if call.count == 4 and _is_json_root(call.args[2]):
        status = op_document_set(store.keyspace, call.args[1], call.args[3])
    if status == Status.WOULD_BLOCK:
        run_python(store, call)
    elif status < 0:
        call.aborted = True
        reply_status(call.reply, status)
    else:
        reply_ok(call.reply)


cdef void run_json_get(Store store, Call* call) noexcept nogil:
    cdef Buffer* text = call.scratch
    cdef size_t start = text.size
    cdef int status = Status.WOULD_BLOCK
    if call.count == 2 or (call.count == 3 and _is_json_root(call.args[2])):
        status = put_u8(text, c'[') or op_document_get(store.keyspace, call.args[1], text)
    if status == 0:
        reply_null(call.reply)
    elif status != 1 or put_u8(text, c']'):
        text.size = start
        run_python(store, call)
    elif call.count == 3 and call.args[2].data[0] == c'$':
        # A JSONPath gives the array of its matches.
        reply_bulk(call.reply, slice_of(text.data + start, text.size - start))
    else:
        reply_bulk(call.reply, slice_of(text.data + start + 1, text.size - start - 2))
