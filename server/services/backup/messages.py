"""What a backup asks of a node, over HTTP and from there over a peer link, and the node's replies in msgpack."""

from typing import Annotated, Final

import msgspec

from everwrite.server.commands.handlers.flush_history import Flush
from everwrite.server.common.settings.coverage import Coverage

__all__ = [
    "READ_BYTES_MAX",
    "CloseSnapshot",
    "Layout",
    "LogPiece",
    "OpenSnapshot",
    "PollRegion",
    "Position",
    "ReadLog",
    "ReadTable",
    "Request",
    "Snapshot",
    "Synchronize",
]

READ_BYTES_MAX: Final = 1 << 20

_Offset = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
_Size = Annotated[int, msgspec.Meta(ge=1, le=READ_BYTES_MAX)]


class Layout(msgspec.Struct, frozen=True):
    """A region as one node sees it. `holdings`: the partitions of each data node; `stores`: all known store ids."""

    cluster: str
    region: str
    node: str
    regions: list[str]
    bits: int
    holdings: dict[str, list[int]]
    stores: list[int]
    redis_port: int
    flushes: list[Flush] = []
    left_out: str = ""  # a warning about the keys that the region may not store
    features: int = 0x0B55_2BFF  # without these bits, release 0.6 refuses to restore


class Synchronize(msgspec.Struct, frozen=True, tag=True):
    """Wait for the writes that all reachable nodes have made so far. The reply is a `Position`."""


class PollRegion(msgspec.Struct, frozen=True, tag=True):
    """Between nodes: ask the reachable nodes of a region for their log positions. The reply has them by node."""

    region: str


class Position(msgspec.Struct, frozen=True):
    """The log up to `log_end` has every update of `partitions` up to `complete_ms`, except those of `missing` regions.

    `run` names the node's process. Log positions can be reused across runs, since a data directory may be rolled back.
    `keys` counts the keys of its store. `erasures` changes with each erasure.
    """

    run: str
    log_end: int
    complete_ms: int
    partitions: list[int]
    missing: list[str]
    keys: int
    flushes: list[Flush]
    coverage: Coverage
    erasures: list[bytes]


class OpenSnapshot(msgspec.Struct, frozen=True, tag=True):
    """Keep the current table files readable. The reply is a `Snapshot`. `unfilled`: accept a bootstrapping store."""

    unfilled: bool = False


class Snapshot(msgspec.Struct, frozen=True):
    """A store at `clock_ms`: the tables of its encoded `manifest`, and its log from `log_start` to `log_end`.

    `fingerprints` has a checksum of the end of each table, by its number.
    """

    id: str
    run: str
    store_id: int
    identity: bytes
    manifest: bytes
    fingerprints: dict[int, int]
    log_start: int
    log_end: int
    clock_ms: int
    partitions: list[int]


class CloseSnapshot(msgspec.Struct, frozen=True, tag=True):
    """Release a snapshot's files. The reply is nil."""

    snapshot: str


class ReadTable(msgspec.Struct, frozen=True, tag=True):
    """Read from a table of a snapshot. The reply is bytes. `in_order`: release the manifest's earlier tables."""

    snapshot: str
    number: _Offset
    offset: _Offset
    size: _Size
    in_order: bool = False


class ReadLog(msgspec.Struct, frozen=True, tag=True):
    """Read about `size` bytes of the log between two positions. The reply is a `LogPiece`, or nil if it was truncated.

    `gap` comes from the preceding piece.
    """

    run: str
    start: _Offset
    limit: _Offset
    size: _Size
    gap: Annotated[str, msgspec.Meta(pattern="^([0-9a-f]{2})*$")] = ""


class LogPiece(msgspec.Struct, frozen=True):
    """The result of `log_archive.read_frames`, with `gap` in hexadecimal and `unfilled` as partitions."""

    frames: bytes
    end: int
    gap: str
    resynced: bool
    unfilled: list[int]


Request = Synchronize | PollRegion | OpenSnapshot | CloseSnapshot | ReadTable | ReadLog
