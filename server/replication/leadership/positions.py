"""The log positions that a replica reports to a new leader; `PositionReport` describes their use.

A replica can hold writes ahead of its log, because key states also arrive in quorum writes and bootstraps. These
positions are stored, since the applied vector does not show them.
"""

from collections.abc import Callable, Mapping

import msgspec

from everwrite.api.database import Database
from everwrite.crdt.clock import merge
from everwrite.server.replication.leadership.replica_sets import decode_mask, encode_mask
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.replication.protocol.wire.messages import LogPrefixes

__all__ = ["Positions", "as_prefixes"]


def as_prefixes(vector: Mapping[int, int]) -> LogPrefixes:
    """`vector` as log prefixes of all partitions. Up to release 0.3, nodes stored only such a vector."""
    return [(origin, timestamp, b"") for origin, timestamp in vector.items()]


class Positions:
    """The positions of `store`, a replica in `region`. `committed` returns its applied vector as of its last fsync."""

    def __init__(self, store: Database, region: str, committed: Callable[[], Mapping[int, int]]) -> None:
        self._store = store
        self._region = region
        self._committed = committed
        self._regions: dict[int, str] = {}  # a cache of each origin's region
        # `_joined`: by origin, the newest write that was stored for a quorum in a key state, ahead of its log.
        self._name = b"joined/%012x" % store.store_id
        saved = store.system_get(self._name)
        self._joined = msgspec.msgpack.decode(saved, type=dict[int, int]) if saved is not None else {}
        # `_filled`: the log prefixes that bootstraps have brought. A single key's state never extends a prefix, since
        # it says nothing about other keys.
        self._filled_name = b"log-prefixes/%012x" % store.store_id
        saved = store.system_get(self._filled_name)
        self._filled = msgspec.msgpack.decode(saved, type=LogPrefixes) if saved else as_prefixes(self._joined)

    def note_joined(self, context: Mapping[int, int]) -> bool:
        """Record durably that states with this context count toward a quorum. Returns whether the log has grown."""
        applied = self._store.applied
        if all(timestamp <= max(applied.get(at, 0), self._joined.get(at, 0)) for at, timestamp in context.items()):
            return False
        joined = {at: newest for at, newest in merge(self._joined, context).items() if newest > applied.get(at, 0)}
        if self._store.system_get(self._filled_name) is None:
            self._store.system_set(self._filled_name, msgspec.msgpack.encode(self._filled))
        self._store.system_set(self._name, msgspec.msgpack.encode(joined))
        self._joined = joined
        return True

    def note_filled(self, prefixes: LogPrefixes, partitions: bytes) -> None:
        """Record durably that `partitions` (empty: all) were copied from a replica with these log prefixes."""
        applied, masks = self._store.applied, dict[tuple[int, int], int]()
        for entries, within in ((self._filled, -1), (prefixes, decode_mask(partitions) or -1)):
            for origin, at, bitmap in entries:
                if at > applied.get(origin, 0) and (mask := (decode_mask(bitmap) or -1) & within):
                    masks[origin, at] = masks.get((origin, at), 0) | mask
        filled = [(origin, at, encode_mask(max(mask, 0))) for (origin, at), mask in masks.items()]
        if filled != self._filled:
            self._store.system_set(self._filled_name, msgspec.msgpack.encode(filled))
            self._filled = filled

    def prefixes(self) -> LogPrefixes:
        """How far this replica has every write of each origin, from its log or from bootstraps."""
        applied = self._store.applied
        ahead = [(origin, at, bitmap) for origin, at, bitmap in self._filled if at > applied.get(origin, 0)]
        return as_prefixes(self.of_region(applied)) + ahead

    def known(self) -> dict[int, int]:
        """An upper bound on the writes that this replica may have acknowledged for a quorum of its region."""
        return merge(self.of_region(self._store.applied), self._joined)

    def durable(self) -> dict[int, int]:
        """How far this replica durably holds each log."""
        store = self._store
        return merge(self._committed(), store.durable_applied, {store.origin: store.last_timestamp})

    def of_region(self, vector: Mapping[int, int]) -> dict[int, int]:
        """The part of `vector` that nodes of this region wrote, or nodes that are not known yet."""
        if not vector.keys() <= self._regions.keys():
            self._regions = {origin: region for origin, (region, _) in origin_names(self._store).items()}
        return {at: newest for at, newest in vector.items() if self._regions.get(at, self._region) == self._region}
