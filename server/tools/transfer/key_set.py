"""A set of keys that takes constant memory."""

import sqlite3
from collections.abc import Iterable
from contextlib import AbstractContextManager

from everwrite.errors import StorageError

__all__ = ["KeySet"]


class KeySet(AbstractContextManager["KeySet"]):
    """Keys with their databases, in an unnamed temporary file. Raises StorageError if that cannot grow."""

    def __init__(self) -> None:
        self._table = sqlite3.connect("")
        self._table.executescript(
            "PRAGMA journal_mode = OFF; PRAGMA cache_size = -32768;"
            "CREATE TABLE keys (db INTEGER, key BLOB, PRIMARY KEY (db, key)) WITHOUT ROWID"
        )

    def __exit__(self, *error: object) -> None:
        self._table.close()

    def add_new(self, database: int, keys: Iterable[bytes]) -> list[bytes]:
        """Add keys, and return those that were not in the set."""
        insert = self._table.cursor().execute
        try:
            return [key for key in keys if insert("INSERT OR IGNORE INTO keys VALUES (?, ?)", (database, key)).rowcount]
        except sqlite3.Error as error:
            raise StorageError(f"the temporary list of keys: {error}; set TMPDIR to a directory with space") from None
