"""What replication keeps in the system registers of a store, as msgpack."""

from __future__ import annotations

import msgspec

__all__ = ["Expelled", "FilledEntry", "OriginEntry", "ReportEntry", "RunEntry", "filled_name"]


class OriginEntry(msgspec.Struct, omit_defaults=True):
    """The node that writes as an origin, and a timestamp before its first write; see identity/origin_clashes.py."""

    region: str
    node: str
    begun: int = 0


class RunEntry(msgspec.Struct):
    """The first write of each run of a node. See `OwnLog` for the other fields."""

    origin: int
    closed_since: int
    unsent: dict[int, int]
    ends: dict[int, int] = {}


class ReportEntry(msgspec.Struct):
    """How far a store has come, durably, and by which rings (region: epoch) it says so, for garbage collection.

    The other fields are for the removal of expired keys: see `everwrite.crdt.ttl.expiry_bound.ClockReport`.
    `absent` has, by REGION/NODE, the timestamp since which the store has had no connection with a node.
    """

    applied: dict[int, int]
    rings: dict[str, int] = {}
    unsynced: dict[int, int] = {}
    clock_ms: int = 0
    wanted_ms: int = 0
    absent: dict[str, int] | msgspec.UnsetType = msgspec.UNSET
    folded: dict[int, int] | msgspec.UnsetType = msgspec.UNSET  # see `everwrite.crdt.retirement.fold`


class Expelled(msgspec.Struct, frozen=True):
    """An entry of the log about a store; its name ends with the store's id. `at_ms` is in Unix time."""

    region: str
    node: str
    at_ms: int


class FilledEntry(msgspec.Struct, array_like=True):
    """What filling keeps across restarts; in the store it is as durable as what it speaks of. Bitmaps.

    `epoch` is that of the ring that it was made by, `restricted` whether streams carried less than everything, and
    `patched` whether something was filled, since the last survey. For `unverified` and `lacking`, see
    replicator/repair/horizon_trust.py. `lacking` includes the partitions that are being refilled; release 0.3 omits it.
    """

    origin: int
    epoch: int
    restricted: bool
    held: bytes
    filled: bytes
    leaving: bytes
    purging: bytes
    patched: bool = True
    unverified: bytes = b""
    lacking: bytes | None = None

    @property
    def may_lack(self) -> bytes:
        """The partitions that may lack stable writes."""
        return self.unverified if self.lacking is None else self.lacking


def filled_name(store_id: int) -> bytes:
    """The name of a store's `FilledEntry`."""
    return b"filled/%012x" % store_id
