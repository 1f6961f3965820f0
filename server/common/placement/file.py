"""A node's state files, such as `ring` and `ring-votes` (docs/internals/formats/ring.md).

Each is stored twice, because no peer can give a node its votes back (Alagappan et al., FAST 2018).
"""

import threading
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from everwrite.errors import StorageError, newer_format
from everwrite.fs.files import Files, PosixFiles
from everwrite.integrity.node_state import mirror_name
from everwrite.server.common.placement.ring import Ring
from everwrite.storage.checked_table import is_damage
from everwrite.util.framed_file import HEADER_BYTES, framed, unframed

__all__ = ["RingFile", "decode_rings", "encode_rings"]

_MAGIC: Final = b"EWRTRING"
# The newest format version by file name, where it is not 1.
_VERSIONS: Final = {"features": 2}
_ADVICE: Final = (
    "replace this node by one with an empty data directory (everwrite ring apply --replace), because its consensus "
    "votes are lost"
)
# By path: a scrub must not write an older content over a concurrent save.
_LOCKS: Final[dict[Path, threading.RLock]] = {}


def encode_rings(rings: Iterable[Ring]) -> bytes:
    """What is saved in the file `ring`."""
    return msgspec.msgpack.encode([ring.encode() for ring in rings])


def decode_rings(data: bytes) -> list[Ring]:
    """The rings in what was saved. Raises `FormatError` for one of a newer release."""
    documents = msgspec.msgpack.decode(data, type=list[bytes])
    if any(map(Ring.is_newer, documents)):
        raise newer_format("the file `ring`", "the version of a ring")
    return [Ring.decode(document) for document in documents]


class RingFile:
    """A state file in a data directory, and its mirror. The mirror is read only if the file is damaged or missing."""

    def __init__(self, folder: Path, name: str, files: Files | None = None, *, mirrored: bool = True) -> None:
        self._mirrored = mirrored
        self.path: Final = folder / name
        self.mirror: Final = folder / mirror_name(name)
        self._files = files if files is not None else PosixFiles()
        self._lock = _LOCKS.setdefault(self.path, threading.RLock())

    def load(self) -> bytes | None:
        """What was saved last; None when nothing ever was.

        Raises FormatError, and CorruptionError or StorageError if neither copy can be read.
        """
        data = self._load_framed()
        return None if data is None else data[HEADER_BYTES:]

    def _load_framed(self) -> bytes | None:
        for path in (self.path, self.mirror):
            if (data := self._intact(path)) is not None:
                return data
        return self._read(self.path if self._files.exists(self.path) else self.mirror)

    def save(self, data: bytes, version: int = 1) -> None:
        """Durably replace the content with `data`, which has this format `version`.

        Raises ReadOnlyError when the disk is full, StorageError when it fails otherwise.
        """
        with self._lock:
            self._files.replace_file(self.path, framed(_MAGIC, version, data))
            if not self._mirrored:
                return
            try:
                self._files.replace_file(self.mirror, framed(_MAGIC, version, data))
            except StorageError:
                # The save has happened, so an older mirror must not stay. The next scrub writes it again.
                if self._files.exists(self.mirror):
                    self._files.remove(self.mirror)

    def heal(self) -> Path | None:
        """Rewrite a copy that is damaged, missing or out of date, and return its path. Raises as `load` and `save`."""
        with self._lock:
            if (data := self._load_framed()) is not None:
                for path in (self.path, self.mirror):
                    if self._intact(path) != data:
                        self._files.replace_file(path, data)
                        return path
        return None

    def remove(self) -> None:
        """Delete both copies durably. Raises StorageError."""
        for path in (self.mirror, self.path):
            if self._files.exists(path):
                self._files.remove(path)
                self._files.sync_folder(path.parent)

    def _intact(self, path: Path) -> bytes | None:
        try:
            return self._read(path)
        except StorageError as error:
            if not is_damage(error):
                raise
            return None

    def _read(self, path: Path) -> bytes | None:
        if not self._files.exists(path):
            return None
        data = self._files.read_file(path)
        unframed(data, _MAGIC, _VERSIONS.get(self.path.name, 1), str(path), "a state file", _ADVICE)
        return data
