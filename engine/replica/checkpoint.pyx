"""Checkpoints; see checkpoint.pxd."""

import msgpack

from everwrite.crdt.clock cimport vector_dict, vector_load
from everwrite.crdt.databases cimport reserved_range_of
from everwrite.crdt.digest cimport LEAVES, leaves_bytes, leaves_load
from everwrite.crdt.horizons cimport Horizon
from everwrite.crdt.key_filter cimport decode_filter
from everwrite.crdt.partitions cimport leaf_set_bytes, leaf_set_load
from everwrite.crdt.placement cimport PlacementRule
from everwrite.crdt.state cimport SPACE_USER, Sum, put_entry_key, head_decode, head_kind
from everwrite.crdt.write_ranges cimport WriteRanges
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.walk cimport Walk, walk_free, walk_init, walk_next
from everwrite.util.coding cimport Slice, put_bytes, slice_of
from everwrite.util.compression cimport Zstd


cdef Horizon current_holders(Keyspace keys):
    found = {}
    for name, vector in {b"": keys.horizon.common, **keys.horizon.scopes}.items():
        # A horizon that was raised since, by a log or another store, may be more than they have said.
        reported, holders = keys.held_by.get(name, (None, None))
        found[name] = holders if reported == vector else {}
    common = found.pop(b"")
    return Horizon(common, found)


cdef Horizon _checkpoint_vectors(dict checkpoint, str field):
    return Horizon(checkpoint[field], checkpoint.get("scoped_" + field))


cdef object encode_checkpoint(Keyspace keys, position, resyncs=None):
    partitions, holders = {}, current_holders(keys)
    if keys.horizon.scopes:
        partitions["scoped_horizon"], partitions["scoped_holders"] = keys.horizon.scopes, holders.scopes
    # Without a horizon, the time of the next opening is the floor.
    if keys.horizon.base.size and keys.policies_since > max(keys.horizon.common.values()):
        partitions["basis_floor"] = keys.policies_since
    if resyncs:
        partitions["resyncs"] = resyncs
    if keys.selective:
        partitions["partitions"] = [leaf_set_bytes(&keys.unfilled), leaf_set_bytes(&keys.left)]
    if keys.unheld is not None:
        partitions["unheld"] = keys.unheld.encode()
    if keys.placement.bits:
        partitions["placement"] = [keys.placement.encode(), keys.displaced]
    cdef list reserved = keys.reserved_keys
    if any(reserved):
        partitions["reserved_keys"] = reserved
    if keys.rolled_back_end > keys.log.wal.start:
        partitions["rolled_back"] = [keys.rolled_back_end, keys.rolled_back.bits, keys.rolled_back.items]
    # Not `packb`, which is a function of Python: a signal handler that raises in there would fail the freeze.
    return msgpack.Packer().pack(
        {
            "position": position,
            "applied": vector_dict(&keys.applied),
            "horizon": keys.horizon.common,
            "holders": holders.common,
            "live_keys": keys.live_keys,
            "conflicts": [keys.conflicts_lww, keys.conflicts_type, keys.conflicts_add_remove],
            "clock": keys.clock.last,
            "index": keys.log.index,
            "digest": Zstd().frame(leaves_bytes(keys.leaves)),
            **partitions,
        }
    )


cdef object flushed_checkpoint(Keyspace keys):
    return msgpack.unpackb(keys.lsm.checkpoint, strict_map_key=False) if keys.lsm.checkpoint else None


cdef int restore_checkpoint(Keyspace keys, dict checkpoint) except -1:
    vector_load(&keys.applied, checkpoint["applied"])
    keys.horizon = _checkpoint_vectors(checkpoint, "horizon")
    keys.held_by = {name: (each, checkpoint["scoped_holders"][name]) for name, each in keys.horizon.scopes.items()}
    keys.held_by[b""] = checkpoint["horizon"], checkpoint["holders"]
    keys.policies_since = max(keys.policies_since, checkpoint.get("basis_floor", 0))
    keys.live_keys = checkpoint["live_keys"]
    if "reserved_keys" in checkpoint:
        keys.reserved_keys = checkpoint["reserved_keys"]
    else:
        _count_reserved_keys(keys)
    keys.unheld = decode_filter(checkpoint.get("unheld", b""))
    if "partitions" in checkpoint:
        keys.selective = True
        unfilled, left = checkpoint["partitions"]
        leaf_set_load(&keys.unfilled, unfilled)
        leaf_set_load(&keys.left, left)
    if "rolled_back" in checkpoint and not keys.rolled_back_end:
        keys.rolled_back_end, bits, ranges = checkpoint["rolled_back"]
        keys.rolled_back = WriteRanges(ranges, bits)
    rule, keys.displaced = checkpoint.get("placement", (b"", False))
    keys.placement = PlacementRule.decode(rule)
    keys.conflicts_lww, keys.conflicts_type, keys.conflicts_add_remove = checkpoint["conflicts"]
    keys.log.index = [(at, vector) for at, vector in checkpoint["index"] if at >= keys.log.wal.start]
    keys.clock.last = checkpoint["clock"]
    leaves_load(keys.leaves, Zstd().content(checkpoint["digest"], LEAVES * sizeof(Sum)))
    return 0


cdef void _count_reserved_keys(Keyspace keys) noexcept:
    """Count what a checkpoint leaves out if there is none of it, or if an older release has written it."""
    cdef Walk walk
    cdef Slice rest
    cdef int status = walk_init(&walk, keys.lsm)
    status |= put_entry_key(&walk.prefix, SPACE_USER, slice_of(b"\0ew.", 4))
    status |= put_bytes(&walk.edge, walk.prefix.data, walk.prefix.size)
    # A damaged table must not keep the store from opening; reads and verification report it.
    while status >= 0 and walk_next(&walk, keys.lsm, &rest) > 0:
        if head_decode(&keys.theirs, keys.lsm.value(walk.it)) >= 0 and head_kind(&keys.theirs):
            if (reserved := reserved_range_of(slice_of(rest.data - 4, rest.size + 4))) >= 0:
                keys.reserved_keys[reserved] += 1
    walk_free(&walk, keys.lsm)


cdef object flushed_position(Keyspace keys):
    flushed = flushed_checkpoint(keys)
    return 0 if flushed is None else flushed["position"]


def flushed_horizon(Keyspace keys):
    """What to collect by, and where not: what `Compactor` takes of it, nothing while it can't be told."""
    if not keys.lsm.checkpoint:
        return ()
    # A restart goes on from these: what a later horizon covers must still be there then.
    flushed = flushed_checkpoint(keys)
    with nogil:
        keys.lock()
    marked_at = keys.marked_at
    keys.unlock()
    # Leaves that were unfilled since the checkpoint, if only for a while, are so once more when it is replayed.
    if not (horizon := _checkpoint_vectors(flushed, "horizon")) or flushed["position"] < marked_at:
        return ()
    return horizon, _checkpoint_vectors(flushed, "holders"), flushed.get("partitions", [b""])[0], marked_at
