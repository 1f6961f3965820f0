"""What a live export knows of the collections in its target. It is a cache in a temporary file, lost at each start."""

import sqlite3
from collections.abc import Iterable
from typing import Final, NamedTuple

from everwrite.server.commands.types.lists.export import ListIndex

__all__ = ["Known", "MirrorIndex"]

_SCHEMA: Final = """
    PRAGMA cache_size = -32768;
    CREATE TABLE keys (key BLOB PRIMARY KEY, type TEXT, expiry_ms INTEGER, state BLOB) WITHOUT ROWID;
    CREATE TABLE items (key BLOB, position BLOB, hash INTEGER, PRIMARY KEY (key, position)) WITHOUT ROWID;
    CREATE TRIGGER cascade AFTER DELETE ON keys BEGIN DELETE FROM items WHERE key = old.key; END;
"""


class Known(NamedTuple):
    """A key of the target. `type` is named as in the feed, and `state` is that of a stream."""

    type: str
    expiry_ms: int | None
    state: bytes = b""


class MirrorIndex:
    """Changes are tentative until `commit`. Methods raise sqlite3.Error if the file cannot grow."""

    def __init__(self) -> None:
        self._table = sqlite3.connect("")
        self._table.executescript(_SCHEMA)
        self.commit, self.rollback, self.close = self._table.commit, self._table.rollback, self._table.close

    def clear(self) -> None:
        """Forget everything."""
        self._table.executescript("DELETE FROM items; DELETE FROM keys")

    def get(self, key: bytes) -> Known | None:
        """None if the key is unknown."""
        row = self._table.execute("SELECT type, expiry_ms, state FROM keys WHERE key = ?", (key,)).fetchone()
        return Known(*row) if row else None

    def put(self, key: bytes, known: Known) -> None:
        """Keeps the items of a list: a replacement runs no trigger."""
        self._table.execute("REPLACE INTO keys VALUES (?, ?, ?, ?)", (key, *known))

    def forget(self, keys: Iterable[bytes]) -> None:
        """Remove keys with their items."""
        self._table.executemany("DELETE FROM keys WHERE key = ?", zip(keys))

    def items(self, key: bytes) -> ListIndex:
        """Those of one list."""
        return ListIndex(self._table, key)
