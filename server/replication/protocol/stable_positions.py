"""The log positions that garbage collection has found on every data node of this store's region. Sans-I/O."""

from collections.abc import Mapping
from functools import lru_cache
from types import MappingProxyType

import msgspec

from everwrite.api.database import Database
from everwrite.crdt.clock import merge
from everwrite.crdt.stability import ANNOUNCEMENTS, decode_announcement
from everwrite.crdt.tokens import Lack, lack_of
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.replication.protocol.system_entries import FilledEntry, filled_name

__all__ = ["fill_horizon_name", "lack_of_writes", "missing_positions", "stable_positions"]


def fill_horizon_name(store_id: int) -> bytes:
    """The system entry of a store that has filled partitions from a source whose horizon was ahead of its logs."""
    return b"fill-horizon/%012x" % store_id


def stable_positions(store: Database) -> Mapping[int, int]:
    """The merge of the announced horizons that have counted this region. Empty until a ring is sharded or changes."""
    regions = {origin >> 16: region for origin, (region, _) in origin_names(store).items()}
    near = frozenset(each for each, region in regions.items() if region == regions.get(store.store_id))
    return _merged(near, tuple(entry for _, entry in store.system_items(ANNOUNCEMENTS)))


# Each member announces a position for each member, and does so far less often than the ownership table asks.
@lru_cache(maxsize=4)
def _merged(near: frozenset[int], announcements: tuple[bytes, ...]) -> Mapping[int, int]:
    announced = map(decode_announcement, dict.fromkeys(announcements))
    return MappingProxyType(merge({}, *(horizon for members, horizon in announced if members & near)))


def missing_positions(store: Database, positions: Mapping[int, int]) -> dict[int, int]:
    """Those of `positions` whose writes a store's partitions may lack. Fills bring the stable ones without the logs."""
    applied = store.applied
    missing = {origin: at for origin, at in positions.items() if applied.get(origin, 0) < at}
    stable = stable_positions(store) if missing and _has_stable_writes(store) else {}
    return {origin: at for origin, at in missing.items() if stable.get(origin, 0) < at}


def lack_of_writes(store: Database, positions: Mapping[int, int]) -> Lack | None:
    """`lack_of` for the `missing_positions`."""
    return lack_of(store.applied, missing_positions(store, positions))


def _has_stable_writes(store: Database) -> bool:
    """Whether fills have overtaken the logs, and no partition had to do without a verified source."""
    if store.system_get(fill_horizon_name(store.store_id)) is None:
        return False
    noted = store.system_get(filled_name(store.store_id))
    return not (noted and any(msgspec.msgpack.decode(noted, type=FilledEntry).may_lack))
