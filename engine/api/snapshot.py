"""`Database.snapshot`: a frozen moment of a store as a read-only mapping."""

from typing import Self

from everwrite.api.database import Database
from everwrite.api.reads import Reads
from everwrite.bindings.frozen import FrozenStore
from everwrite.bindings.handles import ReadHandle

__all__ = ["FrozenDatabase", "Snapshot"]


class FrozenDatabase(FrozenStore, Database):
    """All of a database's reading, on a frozen store."""

    def close(self) -> None:
        """As `let_go`: the files are the parent's."""
        self.let_go()


class Snapshot(ReadHandle, Reads):
    """What a database held at one moment, whatever is written since. Made by `Database.snapshot`.

    A batch, local or received, is in it as a whole or not at all. Keys past their deadline at that moment are
    absent, others stay. The handles (`set`, `counter`, ...) read; writing through them raises ReadOnlyError.

    It keeps the memory and the files of its moment from being freed until it is closed, or the database is;
    from then on everything raises ClosedError. Use it as a context manager. Any thread may use it.
    """

    def close(self) -> None:
        """Let go of the memory and files that it holds. Once more is fine."""
        self._store.close()

    @property
    def closed(self) -> bool:
        """Whether it was closed, or the database was."""
        return self._store.closing()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    @property
    def time_ms(self) -> int:
        """The moment that it shows, Unix milliseconds."""
        return self._store.wall_ms()

    def __repr__(self) -> str:
        return f"<everwrite.Snapshot of {self._store.path!r}{' (closed)' if self.closed else ''}>"
