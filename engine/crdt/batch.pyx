"""The batch: what one store sends to another, as bytes.

docs/internals/formats/batch.md shows the layout: a msgpack array around a zstd-compressed body, and a checksum. The
same bytes serve embedded stores (`Store.changes`) and the links between servers.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free, malloc
from libc.string cimport memcmp, memcpy

cimport cython

import threading
from collections import namedtuple

from everwrite.crdt.key_filter cimport decode_filter
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.checksum cimport crc32c
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_reserve, buffer_slice, load_u32, put_bytes, reader_left,
    reader_of, slice_equal, slice_of, store_u32,
)
from everwrite.util.compression cimport Zstd
from everwrite.util.packing cimport (
    PACKED_BYTES_MAX, pack_array_header, pack_binary_header, pack_unsigned, unpack_array_header, unpack_binary,
    unpack_unsigned,
)
from everwrite.util.status cimport Status, check

from everwrite.crdt.horizons import decode_horizon
from everwrite.crdt.partitions import PartitionSet
from everwrite.errors import FormatError, ProtocolError, TooLargeError

__all__ = [
    "CHANGES",
    "CLAIM",
    "CLAIMS",
    "CLAIM_RECORD",
    "MAX_BATCH_BODY",
    "RECORD",
    "RECORDS",
    "SELECTED",
    "SELECTED_CLAIM",
    "STATES",
    "Batch",
    "Span",
    "decode_batch",
    "decode_scope",
    "encode_batch",
    "is_claim",
    "peek_batch",
]

VERSION = 3
CHANGES = <int>BATCH_CHANGES
"""Changes from the log, in log order: groups, each applied as a whole."""
STATES = <int>BATCH_STATES
"""Full states of keys, part of a resync."""
CLAIM = <int>BATCH_CLAIM
"""The end of a resync: with all its states joined, `spans` is held, and what the sender's horizon covers is settled."""

SELECTED = <int>BATCH_SELECTED
"""Changes from the log of some partitions: those of others, which the receiver doesn't want, were skipped."""

SELECTED_CLAIM = <int>BATCH_SELECTED_CLAIM
"""As CLAIM, of a resync of some partitions; `spans` are those of some origins."""
CLAIMS = (CLAIM, SELECTED_CLAIM)

RECORD = <int>BATCH_RECORD
"""A state record from the log: as STATES, with the span of its marker and then those that it depends on."""
CLAIM_RECORD = <int>BATCH_CLAIM_RECORD
"""The same, with a claim's batch as its body."""
RECORDS = (RECORD, CLAIM_RECORD)

MAX_BATCH_BODY = 160 << 20
"""Bytes that a body may have after decompression: the largest change and what surrounds it."""

cdef uint64_t _version = VERSION, _body_bytes_max = MAX_BATCH_BODY

cdef enum:
    FIELDS = 8
    MAX_SPANS = 1 << 16
    DOT_BYTES = 16
    CHECKSUM_BYTES = 4
    # A zstd frame of one raw block: magic number, descriptor, content size, block header.
    RAW_HEADER_BYTES = 12
    RAW_BLOCK_BYTES_MAX = 128 << 10
    # Of what a thread keeps between batches.
    KEPT_BYTES_MAX = 1 << 19
    # Takes half the time of level 1, and less than sending a large body as it is.
    FAST_LEVEL = -7


@cython.final
cdef class _Codec:
    """The zstd contexts of one thread: they work without the GIL, and a new one costs more than a small batch."""

    cdef Zstd small, fast
    cdef Buffer frame
    cdef Buffer body                    # of `frame`, if that has PACKING_SMALL: it goes to several regions in a row

    def __cinit__(self):
        self.small, self.fast = Zstd(1), Zstd(FAST_LEVEL)

    def __dealloc__(self):
        buffer_free(&self.frame)
        buffer_free(&self.body)

    cdef int compress(self, Slice body, bint fast) noexcept nogil:
        """Fill `frame`. A Status."""
        cdef int status
        if not fast and body.size and slice_equal(body, buffer_slice(&self.body)):
            return Status.OK
        self.frame.size = self.body.size = 0
        status = self.fast.compress(body, &self.frame) if fast else self.small.compress(body, &self.frame)
        if status >= 0 and not fast and body.size <= KEPT_BYTES_MAX:
            put_bytes(&self.body, body.data, body.size)     # without memory, the next call compresses again
        return status


class _PerThread(threading.local):
    def __init__(self):
        self.codec = _Codec()


cdef object _per_thread = _PerThread()

Span = namedtuple("Span", ("origin", "after", "upto"), module=__name__)
"""All updates of `origin` in (`after`, `upto`]."""


@cython.final
cdef class Batch:
    """A decoded envelope. `index` and `resync` are 0 unless it belongs to a resync."""

    def __dealloc__(self):
        free(self.bounds)

    @property
    def spans(self):
        """A tuple of `Span`."""
        return tuple([Span(each.origin, each.after, each.upto) for each in self.bounds[: self.span_count]])

    @property
    def body(self):
        """The body, decompressed."""
        return self._owner if <size_t>len(self._owner) == self.content.size else self.content.data[: self.content.size]


def encode_batch(
    int kind, spans, uint64_t count, body, *, uint64_t resync=0, uint64_t index=0, bint compress=True
):
    """The bytes of a batch of `count` changes, states or (for a claim) state batches.

    Without `compress`, a body of up to 128 KiB is stored in its zstd frame as it is.
    """
    cdef bytes content = bytes(body)
    cdef Buffer listed
    cdef Bounds bounds
    buffer_init(&listed)
    try:
        for bounds.origin, bounds.after, bounds.upto in spans:
            if put_bytes(&listed, &bounds, sizeof(bounds)) < 0:
                raise MemoryError("out of memory for a batch")
        return pack_batch(
            kind, &listed, count, bytes_slice(content), PACKING_SMALL if compress else PACKING_RAW, resync, index
        )
    finally:
        buffer_free(&listed)


cdef bytes pack_batch(
    int kind, const Buffer* spans, uint64_t count, Slice body, Packing packing, uint64_t resync, uint64_t index
):
    cdef const Bounds* bounds = <const Bounds*>spans.data
    cdef size_t i, span_count = spans.size // sizeof(Bounds)
    cdef bint raw = packing == PACKING_RAW and body.size <= RAW_BLOCK_BYTES_MAX
    cdef Slice payload = body
    cdef _Codec codec = None
    cdef uint8_t tail[2 * PACKED_BYTES_MAX]
    cdef uint8_t* at
    cdef Buffer head
    cdef int status
    buffer_init(&head)
    try:
        if not raw:
            codec = _per_thread.codec
            with nogil:
                status = codec.compress(body, packing != PACKING_SMALL)
            check(status)
            payload = buffer_slice(&codec.frame)
        if buffer_reserve(&head, (FIELDS + 4 * span_count) * PACKED_BYTES_MAX + RAW_HEADER_BYTES + 1) < 0:
            raise MemoryError("out of memory for a batch")
        at = pack_unsigned(pack_unsigned(pack_array_header(head.data, FIELDS), _version), kind)
        at = pack_array_header(at, span_count)
        for i in range(span_count):
            at = pack_unsigned(pack_array_header(at, 3), bounds[i].origin)
            at = pack_unsigned(pack_unsigned(at, bounds[i].after), bounds[i].upto)
        at = pack_unsigned(pack_unsigned(at, count), body.size)
        at = pack_binary_header(at, payload.size + raw * RAW_HEADER_BYTES)
        if raw:
            _put_raw_header(at, body.size)
            at += RAW_HEADER_BYTES
        head.size = at - head.data
        at = pack_unsigned(pack_unsigned(tail, resync), index)
        return _with_checksum(buffer_slice(&head), payload, slice_of(tail, at - &tail[0]))
    finally:
        buffer_free(&head)
        if codec is not None and body.size > KEPT_BYTES_MAX:
            buffer_free(&codec.frame)


cdef bytes _with_checksum(Slice head, Slice payload, Slice tail):
    cdef size_t size = head.size + payload.size + tail.size
    cdef bytes whole = PyBytes_FromStringAndSize(NULL, size + CHECKSUM_BYTES)
    cdef uint8_t* into = <uint8_t*>PyBytes_AS_STRING(whole)
    memcpy(into, head.data, head.size)
    if payload.size:
        memcpy(into + head.size, payload.data, payload.size)
    memcpy(into + head.size + payload.size, tail.data, tail.size)
    store_u32(into + size, crc32c(0, into, size))
    return whole


cdef void _put_raw_header(uint8_t* header, uint32_t size) noexcept:
    """Fill RAW_HEADER_BYTES, and one spare byte."""
    store_u32(header, <uint32_t>0xFD2FB528)
    header[4] = 0xA0  # a single segment, whose size takes four bytes
    store_u32(header + 5, size)
    store_u32(header + 9, size << 3 | 1)  # the last block, raw


def is_claim(data):
    """Whether a batch can only be a claim, by its first bytes: the array's, the version and the kind."""
    return data[2:3] in (bytes((CLAIM,)), bytes((SELECTED_CLAIM,)))


def peek_batch(bytes data not None):
    """A batch's kind and the id of its resync, unchecked and without its body. Raises ProtocolError."""
    cdef Reader r = reader_of(bytes_slice(data))
    cdef Batch spans = Batch.__new__(Batch)
    unpack_array_header(&r)
    unpack_unsigned(&r)
    kind = unpack_unsigned(&r)
    _read_spans(&r, spans)
    unpack_unsigned(&r)
    unpack_unsigned(&r)
    unpack_binary(&r)
    return kind, unpack_unsigned(&r)


cdef _check_claim(bytes body):
    try:
        if len(decode_horizon(body).highest) > MAX_SPANS:
            raise ValueError("too many origins")
    except ValueError as error:
        raise _refuse(f"a claim whose body is no version vector ({error})") from None


def decode_scope(body):
    """The partitions and the horizon in the body of a selected claim. Raises ProtocolError."""
    try:
        ignored = None
        if body[0] == SCOPE_HAS_FILTER:
            end = 5 + int.from_bytes(body[1:5], "little")
            ignored, body = decode_filter(body[5:end]), body[end:]
        scope = PartitionSet(body[1 : 1 + ((1 << body[0]) + 7) // 8], body[0], None, ignored)
        return scope, decode_horizon(body[1 + len(scope.bitmap) :])
    except (IndexError, ValueError) as error:
        raise _refuse(f"the partitions of a claim ({error})") from None


def _refuse(reason):
    return ProtocolError(f"malformed batch: {reason}; nothing of it was applied")


cpdef Batch decode_batch(data):
    """Check and open a batch.

    Raises ProtocolError when it is malformed, TooLargeError when its body is over
    `MAX_BATCH_BODY`, FormatError when a newer release made it. Only the body, which has that limit, can take
    memory out of proportion to the input.
    """
    cdef bytes whole = data if type(data) is bytes else bytes(memoryview(data))
    cdef const uint8_t* start = whole
    cdef Py_ssize_t length = len(whole) - CHECKSUM_BYTES
    cdef Batch batch = Batch.__new__(Batch)
    if length < 0 or crc32c(0, start, length) != load_u32(start + length):
        raise _refuse("its checksum doesn't match: it was cut short or altered on the way")
    cdef Reader r = reader_of(slice_of(start, length))
    cdef size_t fields = unpack_array_header(&r)
    cdef uint64_t version = unpack_unsigned(&r), kind, size
    if r.failed or fields == 0:
        raise _refuse("not a msgpack array that begins with a version")
    if version > _version:
        raise FormatError(f"a batch of format version {version}; this release knows {VERSION}: upgrade it")
    if version == 0:
        raise _refuse("format version 0")
    if fields != FIELDS:
        raise _refuse(f"{fields} fields instead of 8")
    kind = unpack_unsigned(&r)
    if r.failed or not BATCH_CHANGES <= kind <= (BATCH_CLAIM_RECORD if version >= 3 else BATCH_SELECTED_CLAIM):
        raise _refuse("its kind is no number" if r.failed else f"kind {kind}")
    _read_spans(&r, batch)
    batch.kind, batch.count = kind, unpack_unsigned(&r)
    size = unpack_unsigned(&r)
    cdef Slice frame = unpack_binary(&r)
    batch.resync = unpack_unsigned(&r)
    batch.index = unpack_unsigned(&r)
    if r.failed or reader_left(&r):
        raise _refuse("a number or the body has the wrong type or length")
    if kind == BATCH_STATES and batch.span_count:
        raise _refuse("spans beside states")
    if size > _body_bytes_max:
        raise TooLargeError(f"a batch body of {size} bytes; the limit is {MAX_BATCH_BODY}")
    if _is_raw(frame, size):
        batch._owner, batch.content = whole, slice_of(frame.data + RAW_HEADER_BYTES, size)
    else:
        batch._owner = _decompressed(frame, size)
        batch.content = bytes_slice(batch._owner)
    if kind == BATCH_CLAIM:
        _check_claim(batch.body)
    return batch


cdef _read_spans(Reader* r, Batch batch):
    cdef size_t i, count = unpack_array_header(r)
    cdef Bounds* span
    cdef bint triple
    if r.failed or count > MAX_SPANS or count > reader_left(r):
        raise _refuse("the spans")
    batch.bounds = <Bounds*>malloc(count * sizeof(Bounds) or 1)
    if batch.bounds == NULL:
        raise MemoryError("out of memory for a batch")
    for i in range(count):
        span = &batch.bounds[i]
        triple = unpack_array_header(r) == 3
        span.origin = unpack_unsigned(r)
        span.after = unpack_unsigned(r)
        span.upto = unpack_unsigned(r)
        if r.failed or not triple or span.after > span.upto:
            raise _refuse(f"span {i} is not an origin and two timestamps in order")
    batch.span_count = count


cdef bint _is_raw(Slice frame, size_t size) noexcept:
    cdef uint8_t header[RAW_HEADER_BYTES + 1]
    if size > RAW_BLOCK_BYTES_MAX or frame.size != RAW_HEADER_BYTES + size:
        return False
    _put_raw_header(header, size)
    return memcmp(header, frame.data, RAW_HEADER_BYTES) == 0


cdef bytes _decompressed(Slice frame, size_t size):
    cdef _Codec codec = _per_thread.codec
    cdef bytes body = PyBytes_FromStringAndSize(NULL, size)
    cdef uint8_t* into = <uint8_t*>PyBytes_AS_STRING(body)
    cdef int status
    with nogil:
        status = codec.small.decompress(frame, into, size)
    if status == Status.ERR_DECODE:
        raise _refuse("the body can't be decompressed, or is not of the announced size")
    check(status)
    return body
