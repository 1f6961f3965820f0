"""The header of small files: a magic number, a format version, and the CRC-32C of these and the payload."""

import struct

from everwrite.errors import CorruptionError, newer_format
from everwrite.util.checksum import checksum

__all__ = ["HEADER_BYTES", "framed", "unframed"]

HEADER_BYTES = 16


def framed(magic: bytes, version: int, payload: bytes) -> bytes:
    """The content of a file."""
    start = struct.pack("<8sI", magic, version)
    return start + struct.pack("<I", checksum(payload, checksum(start))) + payload


def unframed(data: bytes, magic: bytes, version_max: int, path: str, kind: str, advice: str) -> bytes:
    """The payload of a file of this `kind`. Raises CorruptionError, which gives the `advice`, and FormatError."""
    version, payload = int.from_bytes(data[8:12], "little"), data[HEADER_BYTES:]
    if data != framed(magic, version, payload):
        has_header = len(data) >= HEADER_BYTES and data[:8] == magic
        offset, fault = (12, "checksum mismatch") if has_header else (0, f"not {kind}")
        raise CorruptionError(f"{path}: damaged at byte offset {offset}: {fault}; {advice}", path=path, offset=offset)
    if not 1 <= version <= version_max:
        raise newer_format(path, f"{kind} of format version {version}")
    return payload
