"""The sealed generations of instances, as system entries that replicate to every node."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import msgspec

from everwrite.crdt.database_keys import instance_id

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.common.settings.instance_settings import Instance

__all__ = ["Seal", "Seals"]

_ENTRIES: Final = b"sealed/"


class Seal(msgspec.Struct, array_like=True, frozen=True):
    """A generation that the region `writer` wrote. Its successor has the writes up to `positions`, and no others."""

    number: int
    region: str
    generation: int
    writer: str
    at_ms: int
    positions: dict[int, int]

    @property
    def id(self) -> int:
        """The generation's database id."""
        return instance_id(self.number, self.region, self.generation)


class Seals:
    """`written` tells replication of a write to the store. Changes raise `StorageError`."""

    def __init__(self, store: Database, written: Callable[[], object]) -> None:
        self._store, self._written = store, written

    def of(self, instance: Instance) -> list[Seal]:
        """The seals of an instance's former generations."""
        seals = (msgspec.msgpack.decode(entry, type=Seal) for _, entry in self._store.system_items(_ENTRIES) if entry)
        # A takeover that failed at its last step has left a seal of the current generation.
        return [seal for seal in seals if (seal.number, seal.region) == instance[:2] and seal.id != instance.id]

    def add(self, seal: Seal) -> None:
        """Record a seal durably."""
        self._set(seal, msgspec.msgpack.encode(seal))

    def remove(self, seal: Seal) -> None:
        """Forget a seal whose keys were deleted."""
        self._set(seal, b"")

    def _set(self, seal: Seal, entry: bytes) -> None:
        self._store.system_set(_ENTRIES + b"%08x" % seal.id, entry)
        self._store.commit()
        self._written()
