"""The stored form of the cluster version: the node's file `features` (docs/internals/formats/ring.md)."""

from typing import Final

import msgspec

from everwrite.errors import FormatError
from everwrite.server.common.placement.file import RingFile
from everwrite.server.common.settings.version import PREVIOUS_RELEASE, RELEASE, Release
from everwrite.server.replication.protocol.wire.messages import Basis, Version

__all__ = ["load_version", "save_version"]

# Releases before 0.5 stored feature bits, which stand for version 0.4. Two of them give the basis.
_BASIS_BITS: Final = {Basis.NEW: 1 << 30, Basis.ASSUMED: 1 << 29}
_STORED: Final = msgspec.msgpack.Decoder(int | Version)


def load_version(storage: RingFile) -> Version | None:
    """The stored version, if any, raised to at least `PREVIOUS_RELEASE`.

    Raises `FormatError` for the version of a newer release, and what `storage` raises.
    """
    if (data := storage.load()) is None:
        return None
    stored: int | Version = _STORED.decode(data)
    if isinstance(stored, int):
        basis = next((basis for basis, bit in _BASIS_BITS.items() if stored & bit), Basis.ESTABLISHED)
        stored = Version(Release(0, 4), basis)
    if stored.release > RELEASE:
        raise FormatError(
            f"the data directory was written by a newer release: its cluster version is {stored.release}, and this is "
            f"release {RELEASE}. Start release {stored.release} or later"
        )
    if stored.release >= PREVIOUS_RELEASE:
        return stored
    # FINALIZED would end the upgrade of peers that still run beside an older release.
    return Version(PREVIOUS_RELEASE, min(stored.basis, Basis.ESTABLISHED), _has_old_sketches(stored))


def save_version(storage: RingFile, version: Version) -> None:
    """Store `version` durably, unless it is stored already. Raises what `storage` raises."""
    if (data := msgspec.msgpack.encode(version)) != storage.load():
        storage.save(data, 2)


def _has_old_sketches(stored: Version) -> bool:
    """Versions before 0.6 imply the flag."""
    if stored.release < Release(0, 5):
        return stored.basis is not Basis.NEW
    if stored.release == Release(0, 5):
        return stored.basis is Basis.FINALIZED
    return stored.has_old_sketches
