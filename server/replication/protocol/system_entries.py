"""What replication keeps in the system registers of a store, as msgpack."""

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
    """A store's report for garbage collection: its durable positions, and the epoch of each region's ring.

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
    """The record that a store was expelled, at the Unix time `at_ms`. The entry's name ends with the store's id."""

    region: str
    node: str
    at_ms: int


class FilledEntry(msgspec.Struct, array_like=True):
    """The state of a node's fills, which is as durable as the filled keys. Sets of partitions are bitmaps.

    `epoch` is that of its ring. `restricted`: streams carried only some partitions. `patched`: a partition was filled
    since the last survey. For `unverified` and `lacking`, see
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
