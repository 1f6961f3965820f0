"""The log positions that garbage collection has found on every data node of this store's region. Sans-I/O."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from everwrite.crdt.clock import merge
from everwrite.crdt.stability import ANNOUNCEMENTS, decode_announcement
from everwrite.crdt.tokens import Lack, lack_of
from everwrite.server.replication.protocol.replicated_store import ReplicatedStore
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.replication.protocol.system_entries import FilledEntry, filled_name

__all__ = ["fill_horizon_name", "lack_of_writes", "stable_positions"]


def fill_horizon_name(store_id: int) -> bytes:
    """The system entry of a store that has filled partitions from a source whose horizon was ahead of its logs."""
    return b"fill-horizon/%012x" % store_id


def stable_positions(store: ReplicatedStore) -> dict[int, int]:
    """The merge of the announced horizons that have counted this region. Empty until a ring is sharded or changes."""
    regions = {origin >> 16: region for origin, (region, _) in origin_names(store).items()}
    near = {each for each, region in regions.items() if region == regions.get(store.store_id)}
    announced = (decode_announcement(entry) for _, entry in store.system_items(ANNOUNCEMENTS))
    return merge({}, *(horizon for members, horizon in announced if members & near))


def lack_of_writes(store: ReplicatedStore, positions: Mapping[int, int]) -> Lack | None:
    """`lack_of` for the partitions that a store serves: their fills have brought the stable writes without the logs."""
    lack = lack_of(store.applied, positions)
    if lack is None or not _has_stable_writes(store):
        return lack
    return lack_of(merge(store.applied, stable_positions(store)), positions)


def _has_stable_writes(store: ReplicatedStore) -> bool:
    """Whether fills have overtaken the logs, and no partition had to do without a verified source."""
    if store.system_get(fill_horizon_name(store.store_id)) is None:
        return False
    noted = store.system_get(filled_name(store.store_id))
    return not (noted and any(msgspec.msgpack.decode(noted, type=FilledEntry).may_lack))
