"""The counters and sizes that a store reports."""

from everwrite.replica.store cimport Store
from everwrite.util.status cimport Status


def store_statistics(Store store not None):
    """Counters and sizes as a flat dict of name to int."""
    numbers = {
        "keys": store.keyspace.live_keys,
        "local_changes": store.keyspace.local_changes,
        "applied_changes": store.keyspace.applied_changes,
        "duplicate_changes": store.keyspace.duplicate_changes,
        "conflicts_lww": store.keyspace.conflicts_lww,
        "conflicts_type": store.keyspace.conflicts_type,
        "conflicts_add_remove": store.keyspace.conflicts_add_remove,
        "siblings_unseen": store.keyspace.siblings_unseen,
        "rank_indexes_made": store.keyspace.order.ranks_made,
        "rank_entries_visited": store.keyspace.order.rank_steps,
        "sampling_walks": store.sampler.walks,
        "pulled_bytes_kept": store.receiver.staging.kept_bytes,
        "join_lacks_bytes": store.receiver.joins.lacking_bytes(),
        "pulls": store.receiver.pulls,
        "resyncs": store.receiver.resyncs,
        "log_start": store.log.wal.start,
        "log_end": store.log.wal.end,
        "log_durable": store.log.wal.durable,
        "log_bytes": store.log.wal.end - store.log.wal.start,
        "log_appended_bytes": store.log.wal.appended_bytes,
        "log_torn_bytes": store.torn_bytes,
        "syncs": store.log.wal.syncs,
        "sync_nanoseconds": store.log.wal.sync_nanoseconds,
        "clock_ahead_ms": (<object>store.clock).ahead_ms,
        "read_only": int(
            store.errors.log_full or store.errors.refused == Status.ERR_READ_ONLY or store.log.guard.local_until == 0
        ),
    }
    numbers.update(store.keyspace.lsm.statistics())
    numbers.update(store.disk.statistics())
    return numbers
