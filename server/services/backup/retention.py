"""Deletes old backups, and the objects that no remaining backup needs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from everwrite.errors import BackupError
from everwrite.server.services.backup.locks import Lock
from everwrite.server.services.backup.repository import Entry, LogRange, Repository

__all__ = ["Retention", "prune"]


class Retention(NamedTuple):
    """Keep the `newest` backups, and every restorable moment of the `seconds` before the latest one."""

    newest: int = 1
    seconds: int = 0

    def kept(self, entries: Sequence[Entry]) -> list[Entry]:
        """The entries to keep, of a catalog that is not empty. Empty backups never displace the last one with keys."""
        since_ms = entries[-1].backup.cut_ms - self.seconds * 1000
        older = len(entries) - max(1, self.newest)
        last_filled = next((each for each in reversed(entries) if each.backup.keys != 0 or each.archive.keys), None)
        return [
            entry
            for index, entry in enumerate(entries)
            if index >= older or entry is last_filled or (self.seconds and entry.archive.until_ms >= since_ms)
        ]


def prune(repository: Repository, lock: Lock, retention: Retention) -> list[str]:
    """Apply a retention, and return the ids of the deleted backups.

    Raises `BackupError`, before it deletes anything, if another backup is running or the catalog is damaged.
    """
    destination = repository.destination
    with lock.exclusive() as alone:
        if not alone:
            raise BackupError(f"{repository.url}: another backup is running, or was killed in the last minutes")
        entries, damaged = repository.catalog()
        if damaged:
            raise BackupError(f"{min(damaged.values())}; delete that object to resume the retention")
        kept = retention.kept(entries) if entries else []
        expired = sorted({entry.backup.id for entry in entries} - {entry.backup.id for entry in kept})
        # The records go first, so that an interruption leaves no backup without its data.
        for name in expired:
            destination.delete(f"backups/{name}")
        sources = [source for entry in kept for source in entry.backup.sources]
        needed = {part.name for source in sources for part in source.parts()}
        needed |= {f"archive/{entry.backup.id}" for entry in kept}
        starts: dict[str, int] = {}
        for source in sources:
            starts[source.series] = min(source.log_start, starts.get(source.series, source.log_start))
        for folder in ("archive", "tables", "log"):
            for name in destination.sizes(folder).keys() - needed:
                log = LogRange.parse(name)
                # A temporary file may belong to this process's archiver.
                writing = "/." in name and (folder == "archive" or name.split("/")[1] in starts)
                if not writing and (log is None or log.end <= starts.get(log.series, log.end)):
                    destination.delete(name)
    return expired
