"""Records how far the log was synced, so that recovery can tell a lost tail from one that was never acknowledged.

The writer stores the position after each sync, without syncing it. It is therefore exact while the page cache lives,
and a lower bound after a reboot. docs/internals/formats/wal.md has the format.
"""

import os
import struct
from pathlib import Path
from typing import Final

from everwrite.errors import StorageError, newer_format
from everwrite.fs.files import Files
from everwrite.util.checksum import checksum
from everwrite.util.logs import log_event

__all__ = ["Watermark", "current_boot_id"]


_MAGIC: Final = b"EWRTSYN1"
_POSITION: Final = struct.Struct("<QQ")
_BODY: Final = struct.Struct("<8s16sQ")
_ALL_BITS: Final = (1 << 64) - 1


def current_boot_id() -> bytes:
    """Return 16 bytes that change when the machine reboots. Without /proc they are random."""
    try:
        return bytes.fromhex(Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").replace("-", ""))
    except OSError, ValueError:
        return os.urandom(16)


class Watermark:
    """The file `synced` in the log directory `folder`. `crashed_origin`: the newest origin that may have crashed.

    After `review`, `damaged_origin` is the newest origin of the store that may have lost synced frames, or 0.
    """

    def __init__(self, files: Files, folder: str, boot_id: bytes, crashed_origin: int) -> None:
        if len(boot_id) != 16:
            raise ValueError(f"boot_id has {len(boot_id)} bytes; it must have 16")
        self.path: Final = f"{folder}/synced"
        self.damaged_origin = 0
        self._files, self._folder, self.boot_id, self._crashed_origin = files, folder, boot_id, crashed_origin

    def review(self, end: int, dropped_bytes: int) -> None:
        """Judge a log whose valid frames stop at `end`, and persist the result. Raises StorageError.

        Call it before truncating the log, which destroys the evidence.
        """
        if reason := self._doubt(end, dropped_bytes):
            self.damaged_origin = self._crashed_origin
            log_event(
                "everwrite.wal", "error",
                "%s: %s. Acknowledged writes may be missing; a node with other replicas counts for no quorum until it "
                "has recovered from them [event=log_tail_damaged]", self._folder, reason,
            )  # fmt: skip
        body = _BODY.pack(_MAGIC, self.boot_id, self.damaged_origin)
        # The position stays unknown until the writer has synced the recovered log.
        self._files.replace_file(self.path, bytes(_POSITION.size) + body + _checksum_of(body))

    def _doubt(self, end: int, dropped_bytes: int) -> str | None:
        if self._files.exists(self.path):
            try:
                data = self._files.read_file(self.path)
            except StorageError as error:
                return f"its sync watermark is unreadable ({error})"
            body = data[_POSITION.size : -4]
            if body[:7] == _MAGIC[:7] and body[:8] > _MAGIC and data[-4:] == _checksum_of(body):
                raise newer_format(self.path, f"format version {body[7] - ord('0')}")
            if len(body) != _BODY.size or not body.startswith(_MAGIC) or data[-4:] != _checksum_of(body):
                return "its sync watermark is damaged"
            _, boot_id, self.damaged_origin = _BODY.unpack(body)
            synced, complement = _POSITION.unpack_from(data)
            if synced ^ complement == _ALL_BITS:
                if end < synced:
                    return f"the log was synced up to position {synced}, but is only valid up to {end}"
                if boot_id == self.boot_id:
                    return None
        return f"the log is torn or damaged at position {end}" if dropped_bytes else None


def _checksum_of(body: bytes) -> bytes:
    return checksum(body).to_bytes(4, "little")
