"""Writes the notice with which the override of a lost write begins; see keys/override_races.pxd."""

from everwrite.bindings.groups cimport run_batch
from everwrite.crdt.change cimport PART_SEEN
from everwrite.keys.deltas cimport delta_begin, delta_end
from everwrite.keys.keyspace cimport Keyspace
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


def _write_notice(Store store, bytes key, dict seen):
    cdef Keyspace keys = store.keyspace
    if keys.clock.observe(max(seen.values())) < 0:
        raise ClockDriftError("a lost write has a timestamp too far ahead of this node's clock")
    store._check(min(keys.begin(bytes_slice(key)), 0) or delta_begin(keys))
    dots = [(keys.own_origin, keys.clock.last), *sorted(seen.items())]
    check(put_u8(&keys.delta, PART_SEEN) or put_varint(&keys.delta, len(dots)))
    for origin, timestamp in dots:
        check(put_u64(&keys.delta, origin) or put_u64(&keys.delta, timestamp))
    store._check(delta_end(keys))
