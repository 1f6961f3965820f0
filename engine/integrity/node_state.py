"""The files that a node keeps in its data directory beside the store. Backups and salvage copy them unparsed.

A new file of the server must be added here; tests/cluster/data_transfer/test_restore.py checks the list against
real nodes.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from everwrite.errors import LockedError
from everwrite.fs.files import Files
from everwrite.integrity.inspection import place

__all__ = ["JOURNAL", "JOURNAL_DIRECTORIES", "REBUILDING", "STATE_FILES", "mirror_name", "node_files"]

logger = logging.getLogger("everwrite.backup")

# Each is replaced atomically, so a copy is never torn.
STATE_FILES: Final = ("bootstrap", "config-votes", "erased", "features", "missed", "owner", "ring", "ring-votes")
# Exists while a node bootstraps the replacement of a damaged store.
REBUILDING: Final = "rebuilding"
# The conflict journal is a store of its own.
JOURNAL: Final = "conflicts"
JOURNAL_DIRECTORIES: Final = (f"{JOURNAL}/tables", f"{JOURNAL}/wal", JOURNAL)


def mirror_name(name: str) -> str:
    """The name of a state file's second copy."""
    return f"mirror.{name}"


@contextmanager
def node_files(files: Files, path: str) -> Iterator[list[str]]:
    """Yield the names, relative to the data directory `path`, of the node's files; none for an embedded store.

    The conflict journal stays locked during the block. If it is in use it cannot be copied consistently, and is left
    out with a warning. Raises StorageError.
    """
    names = [name for name in (*STATE_FILES, *map(mirror_name, STATE_FILES)) if files.exists(place(path, name))]
    lock = None
    if files.exists(place(path, JOURNAL, "IDENTITY")):
        try:
            lock = files.lock(place(path, JOURNAL, "LOCK"))
        except LockedError as error:
            logger.warning("the conflict journal is not copied: %s [event=journal_not_copied]", error)
    try:
        if lock is not None:
            names.append(f"{JOURNAL}/IDENTITY")
            for directory in JOURNAL_DIRECTORIES[:-1]:
                if files.exists(place(path, directory)):
                    names += [f"{directory}/{name}" for name in files.listdir(place(path, directory))]
        yield names
    finally:
        if lock is not None:
            lock.release()
