"""Writes the notice with which the override of a lost write begins; see keys/override_races.pxd."""

from libc.stdint cimport uint64_t

from everwrite.bindings.groups cimport run_batch
from everwrite.crdt.change cimport PART_SEEN
from everwrite.keys.deltas cimport delta_begin, delta_end
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.override_races cimport NOTICE_MARK, has_notice_mark
from everwrite.replica.store cimport Store
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport put_u8, put_u64, put_varint
from everwrite.util.status cimport check

from everwrite.errors import ClockDriftError


def announce_override(Store store not None, bytes key not None, dict seen not None):
    """Have each replica note the key's content if it has writes beyond the version vector `seen`.

    Call it in the override's group. Raises ClockDriftError or StorageError.
    """
    run_batch(store, [_write_notice], [(store, key, seen)])


cdef int _begin_marked(Store store) except -1:
    """Begin an update at the next timestamp with NOTICE_MARK, at most 1/16 ms ahead."""
    cdef Keyspace keys = store.keyspace
    cdef uint64_t now
    while True:
        now = max(keys.clock.last, <uint64_t>keys.clock.now_ms() << 16)
        keys.clock.last = ((now + 2) | NOTICE_MARK | 1) - 2
        store._check(delta_begin(keys))
        if has_notice_mark(keys.clock.last):  # unless the next millisecond has begun
            return 0


def _write_notice(Store store, bytes key, dict seen):
    cdef Keyspace keys = store.keyspace
    if keys.clock.observe(max(seen.values())) < 0:
        raise ClockDriftError("a lost write has a timestamp too far ahead of this node's clock")
    store._check(keys.begin(bytes_slice(key)))
    _begin_marked(store)
    dots = [(keys.own_origin, keys.clock.last), *sorted(seen.items())]
    check(put_u8(&keys.delta, PART_SEEN) or put_varint(&keys.delta, len(dots)))
    for origin, timestamp in dots:
        check(put_u64(&keys.delta, origin) or put_u64(&keys.delta, timestamp))
    store._check(delta_end(keys))
