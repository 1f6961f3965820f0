"""How far a store has come with each origin's updates, as it shows it."""

import struct
from collections.abc import Buffer, ItemsView, Iterator, KeysView, Mapping
from typing import Self

from everwrite.errors import ProtocolError
from everwrite.util.checksum import checksum

__all__ = ["VersionVector"]

_MAGIC = b"EWV\x01"  # ends with the format version
_ENTRY = struct.Struct("<QQ")
_CHECKSUM = struct.Struct("<I")


class VersionVector(Mapping[int, int]):
    """A read-only mapping of origin to timestamp: the prefix of each origin's updates that a store holds."""

    def __init__(self, timestamps: Mapping[int, int]) -> None:
        self._timestamps = dict(timestamps)

    def to_bytes(self) -> bytes:
        """The form for sending or storing, which `from_bytes` reads: 8 bytes, and 16 for each origin."""
        content = _MAGIC + b"".join(_ENTRY.pack(*entry) for entry in sorted(self.items()))
        return content + _CHECKSUM.pack(checksum(content))

    @classmethod
    def from_bytes(cls, data: Buffer) -> Self:
        """Decode `to_bytes`. Raises ProtocolError for anything else."""
        data = bytes(memoryview(data))
        content, entries = data[: -_CHECKSUM.size], data[len(_MAGIC) : -_CHECKSUM.size]
        if not content.startswith(_MAGIC):
            raise ProtocolError("these bytes are not from VersionVector.to_bytes, or are from a newer release")
        if len(entries) % _ENTRY.size or not data.endswith(_CHECKSUM.pack(checksum(content))):
            raise ProtocolError("the version vector is truncated or damaged: its checksum does not match")
        return cls(dict(_ENTRY.iter_unpack(entries)))

    def __getitem__(self, origin: int) -> int:
        return self._timestamps[origin]

    def __iter__(self) -> Iterator[int]:
        return iter(self._timestamps)

    def __len__(self) -> int:
        return len(self._timestamps)

    # What a mapping has anyway, here without a call for each origin: servers compare and copy these all the time.

    def keys(self) -> KeysView[int]:
        """The origins."""
        return self._timestamps.keys()

    def items(self) -> ItemsView[int, int]:
        """Each origin with its timestamp."""
        return self._timestamps.items()

    def __repr__(self) -> str:
        return f"VersionVector({self._timestamps!r})"
