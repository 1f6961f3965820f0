"""Streams for Python: entries, and the region of generated IDs.

An ID is 16 bytes that sort as IDs do: milliseconds and sequence, both big-endian. An entry's *reference* is its ID
followed by 8 bytes that name its writer; it differs even between entries that two regions gave the same ID.
Every function raises `WrongTypeError` for a key of another type.
"""

from libc.stdint cimport UINT64_MAX, uint8_t, uint32_t, uint64_t

from everwrite.crdt.state cimport KIND_STREAM
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.store cimport Store
from everwrite.storage.walk cimport walk_free
from everwrite.types.streams.stream_format cimport STREAM_ID_BYTES, StreamId, load_id, store_id
from everwrite.types.streams.streams cimport EntryWalk, entries_next, entries_open, entries_take
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Reader, Slice, get_slice, get_varint, reader_left, reader_of

import zlib

MIN_ID = bytes(16)
MAX_ID = b"\xff" * 16


cdef bytes _id_bytes(StreamId value):
    cdef uint8_t stored[STREAM_ID_BYTES]
    store_id(stored, value)
    return stored[:STREAM_ID_BYTES]


cdef StreamId _id_of(bytes stored) except *:
    if len(stored) != STREAM_ID_BYTES:
        raise ValueError(f"a stream ID has {STREAM_ID_BYTES} bytes, not {len(stored)}")
    return load_id(<const uint8_t*>stored)


cdef list _items(Slice body):
    cdef Reader r = reader_of(body)
    get_varint(&r)
    items = []
    while reader_left(&r) and not r.failed:
        items.append(slice_bytes(get_slice(&r)))
    return items


def set_region(Store store not None, region):
    """Derive the sequence part of generated IDs from a region's name. None: there is only one region."""
    store.keyspace.stream_id_tag = 0 if region is None else <uint32_t>(1 + zlib.crc32(region.encode()) % 999_999)


def entries(Store store not None, bytes key not None, low=MIN_ID, high=MAX_ID, count=None, *, reverse=False,
            dict after=None):
    """(reference, fields and values) of the entries with IDs from `low` to `high`.

    Returns at most `count`, except that entries with equal IDs stay together. With `after`, returns only entries of the
    writers that it names, with IDs above the one it gives for each.
    """
    cdef Keyspace keys = store.keyspace
    cdef StreamId start = _id_of(low)
    cdef StreamId stop = _id_of(high)
    cdef uint64_t wanted = UINT64_MAX if count is None else count
    cdef bint backwards = reverse
    cdef EntryWalk walk
    found = []
    store.lock()
    try:
        if not store._check(keys.begin_as(bytes_slice(key), KIND_STREAM)) or wanted == 0:
            return found
        try:
            store._check(entries_open(keys, &walk, start, stop, wanted, backwards))
            while store._check(entries_next(keys, &walk)):
                if after is None or (walk.writer in after and after[walk.writer] < _id_bytes(walk.id)):
                    found.append((walk.name.data[1 : walk.name.size], _items(walk.body)))
                    entries_take(&walk)
        finally:
            walk_free(&walk.walk, keys.lsm)
    finally:
        store.unlock()
    return found
