"""Switching an open store to another placement rule, durably."""

from everwrite.crdt.placement cimport PlacementRule
from everwrite.replica.checkpoint cimport flushed_position
from everwrite.replica.sharding.relocation cimport relocate
from everwrite.replica.store cimport Store

from everwrite.replica.identity import PlacementState
from everwrite.replica.locking import Locked


def set_placement(Store store not None, PlacementRule rule not None, state=PlacementState.FINAL):
    """Switch to another placement rule, durably, and record its `PlacementState`. A switch reads every key.

    No key is added or dropped, so a store that holds only some partitions needs `everwrite ring migrate` instead.
    Streams that are open keep the old rule. Raises StorageError.
    """
    state = PlacementState(state)
    store.errors.check_usable()
    if rule != store.keyspace.placement and store.keyspace.selective:
        # Replay depends on which keys were unfilled, so no frame of the old rule may be replayed under the new one.
        store._checkpoint()
    if _relocate(store, rule, state):
        store._checkpoint()


def switch_placement(Store store not None, PlacementRule rule not None):
    """Like `set_placement`, but flushes only committed writes. Either all partitions must be filled, or none.

    Returns False, without switching, while a replay of the log would still mark partitions. That starts a flush:
    try again later.
    """
    store.errors.check_usable()
    if store.keyspace.marked_at and store.keyspace.marked_at >= flushed_position(store.keyspace):
        _flush_soon(store)
        return False
    if _relocate(store, rule, PlacementState.FINAL):
        _flush_soon(store)  # or else the next open would read every key again
    return True


def _relocate(Store store not None, PlacementRule rule, state):
    """Switch rules under the lock. Returns whether any key has changed its leaf."""
    cdef bint switches = rule != store.keyspace.placement, moved = False
    with Locked(store.keyspace):
        before = store.keyspace.placement
        moved = switches and relocate(store.keyspace, rule)
        try:
            store.identity_file.record_placement(rule.encode(), state)
        except BaseException:
            if switches:
                relocate(store.keyspace, before)
            raise
    return moved


def _flush_soon(Store store not None):
    store.maintenance.freeze()
    if store.maintenance.thread is None:
        store.maintenance.flush_frozen()
    else:
        store.maintenance.wake.set()
