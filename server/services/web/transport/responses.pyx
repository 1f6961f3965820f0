"""The bytes of HTTP/1.1 responses."""

from libc.string cimport memchr
from libc.time cimport time, time_t

from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_init, buffer_slice, put_bytes
from everwrite.util.decimals cimport write_decimal

from email.utils import formatdate
from hashlib import blake2b
from http import HTTPStatus

cdef dict REASONS = {int(status): status.phrase.encode() for status in HTTPStatus}
# The first lines of a head by status, for the second `starts_at`.
cdef dict starts = {}
cdef time_t starts_at = 0
# Copying a hash is cheaper than creating one.
cdef object new_tag_hash = blake2b(digest_size=16).copy
cdef const char* HEX_DIGITS = b"0123456789abcdef"


def etag_of(value):
    """An entity tag: 128 bits of BLAKE2b, in quotes."""
    cdef char tag[34]
    cdef int at
    state = new_tag_hash()
    state.update(value)
    cdef bytes digest = state.digest()
    cdef const unsigned char* data = digest
    tag[0] = tag[33] = c'"'
    for at in range(16):
        tag[2 * at + 1], tag[2 * at + 2] = HEX_DIGITS[data[at] >> 4], HEX_DIGITS[data[at] & 15]
    return tag[:34]


cdef int _put(Buffer* out, const void* data, size_t size) except -1:
    if put_bytes(out, data, size) < 0:
        raise MemoryError("out of memory")
    return 0


cdef int _put_field(Buffer* out, bytes text, const char* end) except -1:
    cdef Slice field = bytes_slice(text)
    if memchr(field.data, c'\n', field.size) != NULL or memchr(field.data, c'\r', field.size) != NULL:
        raise ValueError("a response header contains a line end")
    _put(out, field.data, field.size)
    return _put(out, end, 2)


cdef int _put_head(Buffer* out, status, list headers) except -1:
    """All of a head but the empty line."""
    global starts_at
    cdef time_t now = time(NULL)
    if now != starts_at:
        starts.clear()
        starts_at = now
    cdef bytes start = starts.get(status)
    if start is None:
        line, date = b"HTTP/1.1 %d %s" % (status, REASONS.get(status, b"")), formatdate(now, usegmt=True).encode()
        start = starts[status] = b"%s\r\ndate: %s\r\nserver: everwrite\r\n" % (line, date)
    _put(out, <const char*>start, len(start))
    for name, value in headers:
        _put_field(out, <bytes?>name, b": ")
        _put_field(out, <bytes?>value, b"\r\n")
    return 0


def response_head(status, list headers not None):
    """The head of a response, with Date and Server added. Raises ValueError for a header that has a line end."""
    cdef Buffer out
    buffer_init(&out)
    try:
        _put_head(&out, status, headers)
        _put(&out, b"\r\n", 2)
        return slice_bytes(buffer_slice(&out))
    finally:
        buffer_free(&out)


def encode_reply(reply, str method not None, bint closes):
    """A whole `Reply` to a request with this method. `closes`: it is the last one on its connection."""
    cdef Buffer out
    cdef unsigned char digits[24]
    cdef bytes body
    status, headers, body = reply
    buffer_init(&out)
    try:
        _put_head(&out, status, headers)
        if status != 204 and status != 304:
            _put(&out, b"content-length: ", 16)
            _put(&out, digits, write_decimal(digits, len(body)))
            _put(&out, b"\r\n", 2)
        if closes:
            _put(&out, b"connection: close\r\n", 19)
        _put(&out, b"\r\n", 2)
        return slice_bytes(buffer_slice(&out)) + (b"" if method == "HEAD" else body)
    finally:
        buffer_free(&out)
