"""The context of a forwarded command; context.pxd has the format."""

from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.string cimport memmove

from everwrite.crdt.clock cimport Vector
from everwrite.crdt.databases cimport is_database_id
from everwrite.server.commands.resp.resp cimport REPLY_BYTES_MAX, Parser, Reply, reply_array, reply_bulk
from everwrite.server.requests.connections.client cimport session_adopt, session_raise
from everwrite.server.requests.connections.connection cimport Connection
from everwrite.server.requests.connections.virtual_connections cimport as_sender_sees
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, get_slice, get_u8, get_varint, load_u64,
    put_slice, put_u8, put_u64, put_varint, reader_left, reader_of, slice_of,
)

cdef enum:
    DOT_BYTES = 16


cdef int put_command(Buffer* out, const Connection* c, const Parser* parsed) noexcept nogil:
    cdef Buffer context
    cdef Reply writer
    cdef size_t i
    buffer_init(&context)
    writer.out = out
    writer.protocol = 2
    writer.limit = out.size + 2 * <size_t>REPLY_BYTES_MAX
    writer.failed = 0
    reply_array(&writer, parsed.count + (c != NULL))
    if c != NULL:
        writer.failed |= put_varint(&context, c.session.database)
        writer.failed |= put_slice(&context, slice_of(c.session.user.data, c.session.user.size))
        if c.session.causal:
            writer.failed |= put_u8(&context, 1)
            writer.failed |= put_vector(&context, &c.session.seen)
        reply_bulk(&writer, buffer_slice(&context))
    for i in range(parsed.count):
        reply_bulk(&writer, parsed.args[i])
    buffer_free(&context)
    return writer.failed


cdef Slice strip_context(Parser* parsed) noexcept nogil:
    cdef Slice context = parsed.args[0]
    if parsed.count < 2:
        return slice_of(NULL, 0)
    parsed.count -= 1
    memmove(parsed.args, parsed.args + 1, parsed.count * sizeof(Slice))
    return context


cdef bint adopt_context(Connection* c, Slice context) noexcept nogil:
    cdef Reader r = reader_of(context)
    cdef uint64_t database = get_varint(&r)
    cdef Slice user = get_slice(&r)
    cdef bint causal = reader_left(&r) != 0
    if r.failed or not is_database_id(<int64_t>database) or (causal and get_u8(&r) != 1):
        return False
    return session_adopt(c, as_sender_sees(c, <int>database), user, causal) and raise_token(c, r.at, reader_left(&r))


cdef int put_vector(Buffer* out, const Vector* vector) noexcept nogil:
    cdef size_t i
    cdef int failed = 0
    for i in range(vector.size):
        failed |= put_u64(out, vector.dots[i].origin)
        failed |= put_u64(out, vector.dots[i].timestamp)
    return failed


cdef bint raise_token(Connection* c, const uint8_t* data, size_t size) noexcept nogil:
    cdef size_t at = 0
    while at + DOT_BYTES <= size:
        if not session_raise(c, load_u64(data + at), load_u64(data + at + 8)):
            return False
        at += DOT_BYTES
    return at == size
