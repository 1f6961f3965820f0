"""Tells a later run of an import where compaction may have dropped the trace of an application's delete.

Compaction notes such updates in memory, by Redis Cluster slot. One system entry keeps what the imports need of that
through restarts, and shares it with the nodes that have never had those keys.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import reduce
from operator import or_
from typing import TYPE_CHECKING, Final

import msgspec

from everwrite.bindings.explain import forgotten_updates

if TYPE_CHECKING:
    from everwrite.api.database import Database

__all__ = ["SLOT_BITMAP_BYTES", "ForgottenDeletes"]

SLOT_BITMAP_BYTES: Final = 2048
_ENTRY: Final = b"transfer/forgotten"


class ForgottenDeletes:
    """A set of slots is an int with one bit for each. Methods raise `StorageError`."""

    def __init__(self, store: Database) -> None:
        self._store = store
        self._updates = forgotten_updates(store)

    @property
    def has_news(self) -> bool:
        """Whether this node has forgotten any update since it started."""
        return self._updates.newest > 0

    def slots_after(self, timestamp: int) -> int:
        """The slots in which an update that is newer than `timestamp` has been forgotten."""
        return self._slots_after(timestamp, self._saved())

    def save(self, bounds: Collection[int], *, keeps_others: bool) -> None:
        """Store `slots_after` for each of `bounds`. `keeps_others`: a running import may return to an earlier bound."""
        saved = self._saved()
        wanted = {bound: slots for bound in bounds if (slots := self._slots_after(bound, saved))}
        # The last writer of the entry wins, so each node adds its own slots again until they are in it.
        if not wanted.items() <= saved.items():
            merged = saved | wanted if keeps_others else wanted
            bitmaps = {bound: slots.to_bytes(SLOT_BITMAP_BYTES, "little") for bound, slots in merged.items()}
            self._store.system_set(_ENTRY, msgspec.msgpack.encode(bitmaps))

    def _slots_after(self, timestamp: int, saved: dict[int, int]) -> int:
        later = (slots for bound, slots in saved.items() if bound >= timestamp)
        return reduce(or_, later, self._updates.slots_after(timestamp))

    def _saved(self) -> dict[int, int]:
        entry = self._store.system_get(_ENTRY)
        bitmaps = msgspec.msgpack.decode(entry, type=dict[int, bytes]) if entry else {}
        return {bound: int.from_bytes(bitmap, "little") for bound, bitmap in bitmaps.items()}
