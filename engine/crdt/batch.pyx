"""The batch: what one store sends to another, as bytes.

docs/formats/batch.md shows the layout: a msgpack array around a zstd-compressed body, and a checksum. The same
bytes serve embedded stores (`Store.changes`) and the links between servers.
"""

from libc.stdint cimport uint8_t, uint32_t
from libc.string cimport memcmp

cimport cython

import struct
import threading
from collections import namedtuple

import msgpack
import zstandard

from everwrite.crdt.change cimport (
    PART_CLEAR, PART_ELEMENT, PART_ELEMENT_STATE, PART_HEAD, Change, Part, change_parse, part_next,
)
from everwrite.crdt.state cimport (
    KIND_MAP, KIND_STREAM, Element, Head, Row, element_decode, element_free, element_init, head_decode, head_free,
    head_init,
)
from everwrite.util.checksum cimport crc32c
from everwrite.util.coding cimport (
    Reader, Slice, get_slice, load_u32, load_u64, reader_left, reader_of, slice_of, store_u32,
)

from everwrite.crdt.partitions import PartitionSet
from everwrite.errors import FormatError, ProtocolError, TooLargeError

__all__ = [
    "CHANGES",
    "CLAIM",
    "CLAIMS",
    "MAX_BATCH_BODY",
    "SELECTED",
    "SELECTED_CLAIM",
    "STATES",
    "Batch",
    "Span",
    "decode_batch",
    "decode_horizon",
    "decode_scope",
    "encode_batch",
    "encode_horizon",
    "is_claim",
]

VERSION = 2
"""Of a batch with a stream, a field TTL or a float increment. Others have version 1, which release 0.1.0 reads."""
CHANGES = 1
"""Changes from the log, in log order: groups, each applied as a whole."""
STATES = 2
"""Full states of keys, part of a resync."""
CLAIM = 3
"""The end of a resync: with all its states joined, `spans` is held, and what the sender's horizon covers is settled."""

SELECTED = 4
"""Changes from the log of some partitions: those of others, which the receiver doesn't want, were skipped."""

SELECTED_CLAIM = 5
"""As CLAIM, of a resync of some partitions; `spans` are those of some origins."""
CLAIMS = (CLAIM, SELECTED_CLAIM)

MAX_BATCH_BODY = 160 << 20
"""Bytes that a body may have after decompression: the largest change and what surrounds it."""

_DOT = struct.Struct("<QQ")

cdef enum:
    MAX_SPANS = 1 << 16
    CHECKSUM_BYTES = 4
    # A zstd frame of one raw block: magic number, descriptor, content size, block header.
    RAW_HEADER_BYTES = 12
    RAW_BLOCK_BYTES_MAX = 128 << 10
    # Of what a thread keeps between batches.
    KEPT_BYTES_MAX = 1 << 19
    # Takes half the time of level 1, and less than sending a large body as it is.
    FAST_LEVEL = -7


class _Contexts(threading.local):
    """Those of zstd work without the GIL, so no two threads may share one; a new one costs more than a small batch."""

    def __init__(self):
        self.compress = zstandard.ZstdCompressor(level=1, write_content_size=True).compress
        self.compress_fast = zstandard.ZstdCompressor(level=FAST_LEVEL, write_content_size=True).compress
        self.decompress = zstandard.ZstdDecompressor().decompress
        self.pack = msgpack.Packer().pack
        self.last = None, None  # a body and its frame: the same changes go to several peers in a row


cdef object _contexts = _Contexts()

Span = namedtuple("Span", ("origin", "after", "upto"), module=__name__)
"""All updates of `origin` in (`after`, `upto`]."""


@cython.final
cdef class Batch:
    """A decoded envelope. `index` and `resync` are 0 unless it belongs to a resync."""

    cdef readonly object kind
    cdef readonly tuple spans
    cdef readonly object count
    cdef readonly bytes body
    cdef readonly object resync
    cdef readonly object index


def encode_batch(kind, spans, count, body, *, resync=0, index=0, bint compress=True, bint fast=False):
    """The bytes of a batch of `count` changes, states or (for a claim) state batches.

    Without `compress`, a body of up to 128 KiB is stored in its zstd frame as it is. `fast`: use a faster zstd level.
    """
    cdef uint8_t trailer[CHECKSUM_BYTES]
    cdef size_t size = len(body)
    if not compress and size <= RAW_BLOCK_BYTES_MAX:
        frame = _raw_frame(body)
    else:
        frame = _contexts.compress_fast(body) if fast else _compressed(body)
    # A packer's buffer never shrinks.
    pack = _contexts.pack if size <= KEPT_BYTES_MAX else msgpack.packb
    cdef bytes packed = pack([_version_of(kind, bytes(body)), kind, spans, count, size, frame, resync, index])
    store_u32(trailer, crc32c(0, <const char*>packed, len(packed)))
    return packed + trailer[:CHECKSUM_BYTES]


cdef int _version_of(kind, bytes body) except -1:
    """The oldest version that can hold a body, so that an old receiver is told to upgrade only when it must."""
    cdef Reader r = reader_of(slice_of(<const char*>body, len(body)))
    cdef Reader group
    cdef bint grouped = kind == CHANGES or kind == SELECTED
    cdef bint newer = False
    if not grouped and kind != STATES:
        return 1
    while reader_left(&r) and not (r.failed or newer):
        if not grouped:
            newer = _needs_version_2(get_slice(&r))
            continue
        group = reader_of(get_slice(&r))
        while reader_left(&group) and not (group.failed or newer):
            newer = _needs_version_2(get_slice(&group))
    return 2 if newer else 1


cdef bint _needs_version_2(Slice body) noexcept nogil:
    cdef Change change
    cdef Part part
    cdef size_t i
    if change_parse(body, &change) < 0:
        return False
    cdef Reader r = reader_of(change.parts)
    while part_next(&r, &part) == 1:
        if part.fraction or (part.tag == PART_CLEAR and part.kind >> KIND_STREAM):
            return True
        if (part.tag == PART_ELEMENT or part.tag == PART_ELEMENT_STATE) and part.kind >= KIND_STREAM:
            return True
        if part.tag == PART_HEAD and _head_needs_version_2(part.value):
            return True
        if part.tag == PART_ELEMENT_STATE and part.kind == KIND_MAP and _field_has_fraction(part.value):
            return True
        for i in range(part.floor_count):
            if load_u64(part.floors + i * 24 + 8) == 0:
                return True
    return False


cdef bint _has_fraction(const Row* rows, size_t count) noexcept nogil:
    cdef size_t i
    for i in range(count):
        if rows[i].fraction or rows[i].floor_fraction:
            return True
    return False


cdef bint _head_needs_version_2(Slice stored) noexcept nogil:
    cdef Head head
    head_init(&head)
    cdef bint newer = head_decode(&head, stored) >= 0 and (
        _has_fraction(head.rows, head.size)
        or (head.collection_count and head.collections[head.collection_count - 1].kind >= KIND_STREAM)
    )
    head_free(&head)
    return newer


cdef bint _field_has_fraction(Slice stored) noexcept nogil:
    cdef Element element
    element_init(&element)
    cdef bint found = element_decode(&element, stored) >= 0 and _has_fraction(element.rows, element.row_count)
    element_free(&element)
    return found


cdef bytes _compressed(body):
    last_body, frame = _contexts.last
    if body != last_body:
        frame = _contexts.compress(body)
        if len(body) <= KEPT_BYTES_MAX:
            _contexts.last = bytes(body), frame
    return frame


cdef void _put_raw_header(uint8_t* header, uint32_t size) noexcept:
    """Fill RAW_HEADER_BYTES, and one spare byte."""
    store_u32(header, <uint32_t>0xFD2FB528)
    header[4] = 0xA0  # a single segment, whose size takes four bytes
    store_u32(header + 5, size)
    store_u32(header + 9, size << 3 | 1)  # the last block, raw


cdef bytes _raw_frame(body):
    cdef uint8_t header[RAW_HEADER_BYTES + 1]
    _put_raw_header(header, len(body))
    return header[:RAW_HEADER_BYTES] + body


def encode_horizon(horizon):
    """The body of a claim: a version vector, which may be empty."""
    return b"".join([_DOT.pack(*dot) for dot in sorted(horizon.items())])


def is_claim(data):
    """Whether a batch can only be a claim, by its first bytes: the array's, the version and the kind."""
    return data[2:3] in (bytes((CLAIM,)), bytes((SELECTED_CLAIM,)))


def decode_horizon(body):
    """The version vector in the body of a claim."""
    return dict(_DOT.iter_unpack(body))


def decode_scope(body):
    """The partitions and the version vector in the body of a selected claim. Raises ProtocolError."""
    try:
        scope = PartitionSet(body[1 : 1 + ((1 << body[0]) + 7) // 8], body[0])
        return scope, decode_horizon(body[1 + len(scope.bitmap) :])
    except (IndexError, ValueError, struct.error) as error:
        raise _refuse(f"the partitions of a claim ({error})") from None


cdef bint _unsigned(value):
    # msgpack has no integers beyond 64 bits.
    return type(value) is int and value >= 0


def _refuse(reason):
    return ProtocolError(f"malformed batch: {reason}; nothing of it was applied")


def decode_batch(data):
    """Check and open a batch.

    Raises ProtocolError when it is malformed, TooLargeError when its body is over
    `MAX_BATCH_BODY`, FormatError when a newer release made it. Allocates no more than the
    input's size before every length has been checked.
    """
    cdef bytes whole = data if type(data) is bytes else bytes(memoryview(data))
    cdef const uint8_t* start = whole
    cdef Py_ssize_t length = len(whole) - CHECKSUM_BYTES
    cdef Batch batch = Batch.__new__(Batch)
    if length < 0 or crc32c(0, start, length) != load_u32(start + length):
        raise _refuse("its checksum doesn't match: it was cut short or altered on the way")
    try:
        fields = msgpack.unpackb(memoryview(whole)[:length], use_list=True, strict_map_key=True)
    except (ValueError, msgpack.exceptions.UnpackException) as error:
        raise _refuse(f"not msgpack ({error})") from None
    if not isinstance(fields, list) or not fields:
        raise _refuse("not an array")
    if fields[0] != 1 and fields[0] != VERSION:
        if isinstance(fields[0], int) and fields[0] > VERSION:
            raise FormatError(f"a batch of format version {fields[0]}; this release knows {VERSION}: upgrade it")
        raise _refuse(f"format version {fields[0]!r}")
    if len(fields) != 8:
        raise _refuse(f"{len(fields)} fields instead of 8")
    _, kind, raw_spans, count, size, packed, resync, index = fields
    if kind not in (CHANGES, STATES, CLAIM, SELECTED, SELECTED_CLAIM):
        raise _refuse(f"kind {kind!r}")
    if not (_unsigned(count) and _unsigned(size) and _unsigned(resync) and _unsigned(index) and type(packed) is bytes):
        raise _refuse("a number or the body has the wrong type")
    if not isinstance(raw_spans, list) or len(raw_spans) > MAX_SPANS:
        raise _refuse("the spans")
    spans = []
    for span in raw_spans:
        if not (
            isinstance(span, list) and len(span) == 3
            and _unsigned(span[0]) and _unsigned(span[1]) and _unsigned(span[2]) and span[1] <= span[2]
        ):
            raise _refuse(f"span {span!r}")
        spans.append(tuple.__new__(Span, span))
    if (kind == STATES and spans) or (kind == CLAIM and (size % _DOT.size or size > MAX_SPANS * _DOT.size)):
        raise _refuse("spans beside states, or a claim whose body is no version vector")
    if size > MAX_BATCH_BODY:
        raise TooLargeError(f"a batch body of {size} bytes; the limit is {MAX_BATCH_BODY}")
    batch.kind, batch.spans, batch.count, batch.resync, batch.index = kind, tuple(spans), count, resync, index
    batch.body = _open_body(packed, size)
    return batch


cdef bytes _open_body(bytes packed, Py_ssize_t size):
    cdef uint8_t header[RAW_HEADER_BYTES + 1]
    if size <= RAW_BLOCK_BYTES_MAX and len(packed) == RAW_HEADER_BYTES + size:
        _put_raw_header(header, size)
        if memcmp(header, <const char*>packed, RAW_HEADER_BYTES) == 0:
            return packed[RAW_HEADER_BYTES:]
    try:
        parameters = zstandard.get_frame_parameters(packed)
        if parameters.content_size != size:
            raise _refuse("the body's announced sizes differ")
        body = _contexts.decompress(packed, max_output_size=size)
    except zstandard.ZstdError as error:
        raise _refuse(f"the body can't be decompressed ({error})") from None
    if len(body) != size:
        raise _refuse("the body is shorter than announced")
    return body
