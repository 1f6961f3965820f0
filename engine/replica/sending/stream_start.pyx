"""Opening a stream: finding the log position from which a receiver gets all that it lacks."""

from everwrite.replica.log.log_reader cimport read_log
from everwrite.replica.sending.resync cimport wanted_partitions
from everwrite.replica.store cimport Store

from everwrite.crdt.clock import covers
from everwrite.errors import ClosedError, LogCutError
from everwrite.replica.locking import Locked
from everwrite.replica.sending.stream import Stream


def open_stream(Store store not None, since, store_ids, partitions, int bits, withheld):
    """See `Store.open_stream`."""
    if store.errors.closed:
        raise ClosedError(f"{store.errors.path}: the store is closed")
    wanted = None if store_ids is None else set(store_ids)
    partitions, bits = wanted_partitions(store.keyspace, store_ids, partitions, bits)
    with Locked(store.keyspace):
        index = list(store.log.index)
        horizons = store.keyspace.horizon
    horizon = horizons.without(withheld).highest
    if partitions is not None and wanted is not None:
        # What others had behind them when this store collected it, they tell the receiver themselves.
        horizon = {origin: stamp for origin, stamp in horizon.items() if origin >> 16 in wanted}
    if not covers(since, horizon):
        raise LogCutError(
            f"{store.errors.path}: the receiver lacks what lies behind the horizon; a full resync is needed"
        )
    best = None
    for position, vector in index:
        if all(
            since.get(origin, 0) >= timestamp
            for origin, timestamp in vector.items()
            if wanted is None or origin >> 16 in wanted
        ):
            best = position
        else:
            break
    if best is None:
        raise LogCutError(
            f"{store.errors.path}: the log was cut past what the receiver holds; a full resync is needed"
        )
    try:
        return Stream(store, read_log(store.keyspace, best), since, store_ids, partitions, bits)
    except LogCutError as error:
        store.maintenance.bypass_log_damage(best, error)
        raise
