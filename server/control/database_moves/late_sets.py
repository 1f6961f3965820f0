"""The sets of late writes that an operator can list and discard, as system entries that replicate to every node."""

import hashlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import msgspec

from everwrite.crdt.database_keys import (
    ALL_REGIONS,
    LATE_MARK,
    database_of,
    database_prefix,
    instance_id,
    without_generation,
)
from everwrite.server.requests.homes.moves import Fence, Move, database_with, is_of_instance

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.common.settings.instance_settings import Instance

__all__ = ["LateSet", "LateSets"]

_GENERATIONS: Final = b"sealed/"
_FENCES: Final = b"late/"


class LateSet(msgspec.Struct, array_like=True, frozen=True):
    """The writes of the region `writer` beyond `positions`.

    They are in the late records of the fence `epoch` on `prefix`. Release 0.3 has left them in a whole `generation` of
    the database `number` of `region` instead.
    """

    number: int
    region: str
    generation: int
    writer: str
    at_ms: int
    positions: dict[int, int]
    prefix: bytes = b""
    epoch: int = 0

    @classmethod
    def of(cls, move: Move, fence: Fence) -> LateSet:
        """The late set of a complete fence."""
        return cls(0, ALL_REGIONS, 0, fence.region, fence.epoch >> 16, fence.cut or {}, move.prefix, fence.epoch)

    @property
    def id(self) -> int:
        """The id of its database; 0 for a bucket."""
        if not self.epoch:
            return instance_id(self.number, self.region, self.generation)
        return database_of(self.prefix) if database_with(self.prefix) or is_of_instance(self.prefix) else 0

    @property
    def keys(self) -> bytes:
        """The prefix of its stored keys."""
        if not self.epoch:
            return database_prefix(self.id)
        return LATE_MARK + hashlib.sha256(b"%016x" % self.epoch + self.prefix).digest()[:5]


class LateSets:
    """Lists and discards sets of late writes. `written` starts replication. Changes raise `StorageError`."""

    def __init__(self, store: Database, written: Callable[[], object]) -> None:
        self._store, self._written = store, written

    def of(self, instance: Instance) -> list[LateSet]:
        """The late sets of an instance, oldest first. Those of all buckets belong to the global database 0."""
        own = (
            late_set for late_set in self._all() if without_generation(late_set.id) == without_generation(instance.id)
        )
        # A copy that failed at its last step has left a late set of the current generation.
        return [late_set for late_set in own if late_set.epoch or late_set.id != instance.id]

    def ids(self) -> set[int]:
        """The ids, in generation 0, of the databases that have late sets."""
        return {without_generation(late_set.id) for late_set in self._all()}

    def _all(self) -> list[LateSet]:
        entries = [*self._store.system_items(_GENERATIONS), *self._store.system_items(_FENCES)]
        return [msgspec.msgpack.decode(entry, type=LateSet) for _, entry in entries if entry]

    def add(self, late_set: LateSet) -> bool:
        """Record a late set durably, unless it is known. False: it was discarded."""
        if (entry := self._store.system_get(_name_of(late_set))) is None:
            self._set(late_set, msgspec.msgpack.encode(late_set))
        return entry != b""

    def remove(self, late_set: LateSet) -> None:
        """Forget a late set whose keys were deleted."""
        self._set(late_set, b"")

    def _set(self, late_set: LateSet, entry: bytes) -> None:
        self._store.system_set(_name_of(late_set), entry)
        self._store.commit()
        self._written()


def _name_of(late_set: LateSet) -> bytes:
    return (
        _FENCES + b"%016x/" % late_set.epoch + late_set.prefix
        if late_set.epoch
        else _GENERATIONS + b"%08x" % late_set.id
    )
