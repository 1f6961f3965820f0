"""The stored form of the cluster version: the node's file `features` (docs/internals/formats/ring.md).

It has format version 2, which makes every release before 0.5 refuse the directory. Those releases stored feature
bits instead, and so does 0.5 until its upgrade is finalized.
"""

from __future__ import annotations

from typing import Final

import msgspec

from everwrite.errors import FormatError
from everwrite.server.common.placement.file import RingFile
from everwrite.server.common.settings.version import RELEASE, Release
from everwrite.server.replication.protocol.wire.messages import Basis, Version

__all__ = ["ALL_FEATURES", "OLDEST_VERSION", "load_version", "save_version"]

# The cluster version of all data that was not founded or finalized on a later release.
OLDEST_VERSION: Final = Release(0, 4)
# The feature bits of release 0.4, whose nodes and tools take a node without them for an older one.
ALL_FEATURES: Final = 0x0B55_2BFF
_BASIS_BITS: Final = {Basis.NEW: 1 << 30, Basis.ASSUMED: 1 << 29}
_STORED: Final = msgspec.msgpack.Decoder(int | Version)


def load_version(storage: RingFile) -> Version | None:
    """The stored version, if any. Raises `FormatError` for that of a newer release, and what `storage` raises."""
    if (data := storage.load()) is None:
        return None
    stored: int | Version = _STORED.decode(data)
    if isinstance(stored, int):
        basis = next((basis for basis, bit in _BASIS_BITS.items() if stored & bit), Basis.ESTABLISHED)
        return Version(OLDEST_VERSION, basis)
    if stored.release > RELEASE:
        raise FormatError(
            f"the data directory was written by a newer release: its cluster version is {stored.release}, and this is "
            f"release {RELEASE}. Start release {stored.release} or later"
        )
    return stored


def save_version(storage: RingFile, version: Version) -> None:
    """Store `version` durably, unless it is stored already. Raises what `storage` raises."""
    if (data := msgspec.msgpack.encode(version)) != storage.load():
        storage.save(data, 2)
