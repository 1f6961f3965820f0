"""A set of keys that takes constant memory."""

import sqlite3
from collections.abc import Iterable
from contextlib import AbstractContextManager

from everwrite.errors import StorageError

__all__ = ["KeySet"]


class KeySet(AbstractContextManager["KeySet"]):
    """Keys with their databases and a timestamp, in a temporary file. Raises StorageError if that cannot grow."""

    def __init__(self) -> None:
        self._table = sqlite3.connect("")
        self._table.executescript(
            "PRAGMA journal_mode = OFF; PRAGMA cache_size = -32768;"
            "CREATE TABLE keys (db INTEGER, key BLOB, stamp INTEGER, PRIMARY KEY (db, key)) WITHOUT ROWID"
        )

    def __exit__(self, *error: object) -> None:
        self._table.close()

    def add_new(self, database: int, keys: Iterable[bytes]) -> list[bytes]:
        """Add keys, and return those that were not in the set."""
        return [key for key in keys if self._run("INSERT OR IGNORE INTO keys VALUES (?, ?, 0)", database, key).rowcount]

    def put(self, database: int, key: bytes, stamp: int) -> None:
        """Add a key, or change its timestamp."""
        self._run("REPLACE INTO keys VALUES (?, ?, ?)", database, key, stamp)

    def stamp_of(self, database: int, key: bytes) -> int:
        """A key's timestamp; 0 if it is not in the set."""
        return sum(self._run("SELECT stamp FROM keys WHERE db = ? AND key = ?", database, key).fetchone() or ())

    def _run(self, statement: str, *values: object) -> sqlite3.Cursor:
        try:
            return self._table.execute(statement, values)
        except sqlite3.Error as error:
            raise StorageError(f"the temporary list of keys: {error}; set TMPDIR to a directory with space") from None
