"""Encodes the results of FT.SEARCH and FT.AGGREGATE: flat in RESP2, and a map each in RESP3."""

from libc.stdint cimport SIZE_MAX

from everwrite.server.commands.resp.resp cimport Reply, reply_array, reply_bulk, reply_map, reply_null, reply_raw
from everwrite.server.search.values cimport as_text
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Buffer, buffer_free, buffer_init, buffer_slice

from everwrite.server.commands.resp.resp import encode, format_float
from everwrite.server.search.values import TIE_BREAK

__all__ = ["encode_results"]


cdef int _put_encoded(Reply* reply, bytes data) except -1:
    reply_raw(reply, <const char*>data, len(data))
    return 0


cdef int _put_value(Reply* reply, value) except -1:
    if type(value) is bytes or type(value) is float:
        text = as_text(value)
        reply_bulk(reply, bytes_slice(text))
    elif value is None:
        reply_null(reply)
    elif type(value) is dict:
        reply_map(reply, len(value) - (TIE_BREAK in value))
        for name, each in (<dict>value).items():
            if type(name) is bytes:
                _put_value(reply, name)
                _put_value(reply, each)
    else:
        reply_array(reply, len(value))
        for each in value:
            _put_value(reply, each)
    return 0


cdef inline int _put_label(Reply* reply, bytes label) except -1:
    return _put_encoded(reply, label) if reply.protocol == 3 else 0


def encode_results(list results not None, options, int protocol):
    """The items of a reply for some hits or, if `options` are those of FT.AGGREGATE, for some rows."""
    cdef bint are_hits = not options.aggregates, content = options.content
    cdef bint scores = are_hits and options.with_scores, sort_keys = options.with_sort_keys
    cdef Buffer output
    cdef Reply reply
    buffer_init(&output)
    reply.out, reply.protocol, reply.failed, reply.limit = &output, protocol, 0, SIZE_MAX // 2
    try:
        for result in results:
            if protocol == 3:
                reply_map(&reply, 1 + are_hits + scores + sort_keys + content)
            if are_hits:
                _put_label(&reply, b"+id\r\n")
                _put_value(&reply, result.key)
            if scores:
                _put_label(&reply, b"+score\r\n")
                _put_encoded(&reply, encode(result.score, protocol))
            if sort_keys:
                if (key := result.sort_key) is not None:
                    key = b"$" + key if type(key) is bytes else b"#" + format_float(key)
                _put_label(&reply, b"+sortkey\r\n")
                _put_value(&reply, key)
            if content:
                _put_label(&reply, b"+extra_attributes\r\n")
                _put_value(&reply, result.fields if are_hits else result)
            _put_label(&reply, b"+values\r\n*0\r\n")
        if reply.failed:
            raise MemoryError("out of memory")
        return slice_bytes(buffer_slice(&output))
    finally:
        buffer_free(&output)
