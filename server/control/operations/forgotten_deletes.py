"""Tells a later run of an import which keys an application has changed, after compaction has dropped the trace.

Compaction notes such updates in memory, by key hash. One system entry keeps what the imports need of that through
restarts, and shares it with the nodes that have not compacted those keys themselves.
"""

from bisect import bisect_left
from collections.abc import Collection
from typing import TYPE_CHECKING, Final

import msgspec

from everwrite.bindings.explain import forgotten_updates

if TYPE_CHECKING:
    from everwrite.api.database import Database

__all__ = ["ForgottenDeletes"]

# An import stops for a single key, so a sample of an application's deletes is usually enough.
SAVED_MAX = 4096
_ENTRY: Final = b"transfer/forgotten"


class _Saved(msgspec.Struct):
    """The stored notes: timestamps by key hash. `lost` is that of an update for which there was no room."""

    notes: dict[int, int] = {}
    lost: int = 0


class ForgottenDeletes:
    """Methods raise `StorageError`."""

    def __init__(self, store: Database) -> None:
        self._store = store
        self._updates = forgotten_updates(store)
        self._entry, self._saved = b"", _Saved()
        # What the last `save` has seen: the number of notes, the bounds and the entry.
        self._seen: tuple[int, list[int], bytes] | None = None
        self.load()

    @property
    def has_news(self) -> bool:
        """Whether this node has forgotten any update since it started."""
        return self._updates.count > 0

    def lost(self) -> int:
        """A timestamp above each import's bound after which an update has been forgotten without a note."""
        self.load()
        return max(self._saved.lost, self._updates.lost)

    def load(self) -> None:
        """Have EW.WRITTEN use the notes of the system entry."""
        if (entry := self._store.system_get(_ENTRY) or b"") != self._entry:
            self._entry, self._saved = entry, msgspec.msgpack.decode(entry, type=_Saved) if entry else _Saved()
            self._updates.saved = self._saved.notes

    def save(self, bounds: Collection[int]) -> None:
        """Store the notes that are newer than one of `bounds`, the last writes of imports. Call `load` first."""
        ordered, saved = sorted(bounds), self._saved
        seen = self._updates.count, ordered, self._entry
        is_full = len(saved.notes) >= SAVED_MAX and saved.lost > max(ordered, default=0)
        if not ordered or is_full or seen == self._seen:
            return

        def passed(timestamp: int) -> int:
            return bisect_left(ordered, timestamp)

        # A timestamp is replaced only by one beyond a further bound, so that a busy key does not rewrite the entry.
        notes = dict(saved.notes)
        for key_hash, timestamp in self._updates.newer_than(ordered[0]).items():
            if passed(timestamp) > passed(notes.get(key_hash, 0)):
                notes[key_hash] = timestamp
        lost = self._updates.lost
        if len(notes) > SAVED_MAX:
            # The newest notes concern the most imports.
            ranked = sorted(notes, key=notes.__getitem__, reverse=True)
            lost = max(lost, notes[ranked[SAVED_MAX]])
            notes = {key_hash: notes[key_hash] for key_hash in ranked[:SAVED_MAX]}
        wanted = _Saved(notes, max(lost, saved.lost))
        # The last writer of the entry wins, so each node adds its own notes again until they are in it.
        has_changed = notes != saved.notes or passed(lost) > passed(saved.lost)
        if has_changed:
            self._store.system_set(_ENTRY, msgspec.msgpack.encode(wanted))
        self._seen = None if has_changed else seen
