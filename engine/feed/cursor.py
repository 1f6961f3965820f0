"""Where a consumer stands in a change feed. docs/internals/formats/cursor.md has the encoding."""

import base64
import zlib
from collections.abc import Sequence
from typing import Annotated, Final, Literal, get_args

import msgspec

from everwrite.crdt.database_keys import DATABASE_ID_MAX
from everwrite.errors import CursorError

__all__ = [
    "Bookmark",
    "Remainder",
    "Selection",
    "Shard",
    "SnapshotMode",
    "Vector",
    "cursor_text",
    "decode_cursor",
    "encode_cursor",
    "join_shards",
    "snapshot_mode",
]

VERSION: Final = 1
CURSOR_BYTES_MAX: Final = 1 << 20
# Of all shards together. They bound the work that a crafted cursor causes.
ORIGINS_MAX: Final = 8192
VECTOR_ENTRIES_MAX: Final = 65_536
PREVIEWED_MAX: Final = 32
ALL_KEYS: Final = -1
REMAINDERS_MAX: Final = 4096

# Each mode adds a cause of snapshots: lost changes that the consumer has seen; no cursor; an expired cursor.
SnapshotMode = Literal["never", "after_loss", "initial", "when_needed"]
Unsigned = Annotated[int, msgspec.Meta(ge=0)]
Vector = Annotated[dict[Unsigned, Unsigned], msgspec.Meta(max_length=ORIGINS_MAX)]
Bitmap = Annotated[bytes, msgspec.Meta(max_length=512)]  # of at most 4,096 partitions
Key = Annotated[bytes, msgspec.Meta(max_length=65_537)]


class Selection(msgspec.Struct, array_like=True, frozen=True):
    """The keys of a feed: those of a Redis database, given by its id, that begin with a prefix.

    With `full_state`, a "set" event of the whole key replaces each "update" and "ttl" event. `mirror` selects
    the pages of all databases (mirror_page.pxd); it is a digest of which stored keys the region's clients see.
    With `ranges`, such a page has only the changed ranges of a large string, and no elements for a new TTL.
    """

    prefix: bytes = b""
    database: Annotated[int, msgspec.Meta(ge=0, le=DATABASE_ID_MAX)] = 0
    full_state: bool = False
    mirror: Unsigned = 0
    ranges: bool = False


class Bookmark(msgspec.Struct, array_like=True, frozen=True):
    """A place in the log of one `origin`: the frame at `offset`, less its first `skip` entries.

    Up to `checked`, that log is known to lack none of the consumer's changes.
    """

    origin: Unsigned
    offset: Unsigned
    skip: Unsigned
    checked: Unsigned


class Remainder(msgspec.Struct, array_like=True, frozen=True):
    """The elements of a stored `key`, from `start` on, that did not fit into the "set" event of a change."""

    key: Key
    kind: Annotated[int, msgspec.Meta(ge=0, le=255)]
    start: Key
    origin: Unsigned
    timestamp: Unsigned
    snapshot: bool


class Shard(msgspec.Struct, array_like=True, frozen=True):
    """The progress in some partitions. A cursor has one shard for each node that it reads from.

    Attributes:
        partitions: A bitmap; empty for all.
        position: The version vector of the changes that were delivered; None before the first read.
        seen: Covers every change that the delivered values include, and so may be ahead of `position`.
        floor: Changes up to this timestamp may have been delivered within a whole state.
        scan: The stored key from which a snapshot goes on; None without one.
        remainders: What is left of large keys.
        node: The node that was read last, as "region/node".
        bookmark: Saves that node the search for `position`.
        previewed: By the CRC-32 of a key, the timestamp up to which a whole state has shown its changes ahead of
            `position`. The entry -1 applies to all keys.
        database: The id of the database that a server has read, which includes its generation; None if unknown.
        regional: Whether the feed covers keys that only some regions have; None if unknown.
        excluded: A digest of the selected keys that residency rules kept out of the region that was read; 0 for none.
    """

    partitions: Bitmap = b""
    position: Vector | None = None
    seen: Vector = {}
    floor: Unsigned = 0
    scan: Key | None = None
    remainders: tuple[Remainder, ...] = ()
    node: str = ""
    bookmark: Bookmark | None = None
    previewed: Annotated[dict[int, Unsigned], msgspec.Meta(max_length=PREVIEWED_MAX)] = {}
    database: Annotated[int, msgspec.Meta(ge=0, le=DATABASE_ID_MAX)] | None = None
    regional: bool | None = None
    excluded: Unsigned = 0


_decoder: Final = msgspec.msgpack.Decoder(Annotated[list[Shard], msgspec.Meta(min_length=1, max_length=4096)])


def cursor_text(cursor: object) -> str:
    """A caller's `cursor` argument as text; empty for None. Raises TypeError."""
    if isinstance(cursor, bytes):
        return cursor.decode("latin-1")
    if cursor is None or isinstance(cursor, str):
        return cursor or ""
    raise TypeError(f"a cursor is text, not {type(cursor).__name__}")


def snapshot_mode(value: object) -> SnapshotMode:
    """The mode for a `snapshot` argument, where True is "initial" and False "after_loss". Raises ValueError."""
    modes: tuple[SnapshotMode, ...] = get_args(SnapshotMode)
    for mode in modes:
        if value == mode:
            return mode
    if value in (False, True):
        return "initial" if value else "after_loss"
    raise ValueError(f"snapshot is {value!r}; it must be never, after_loss, initial or when_needed")


def join_shards(shards: Sequence[Shard], partitions: bytes) -> Shard:
    """A shard of `partitions` that repeats whatever any of `shards` has yet to deliver."""
    scans = [shard.scan for shard in shards if shard.scan is not None]
    positions = [shard.position for shard in shards if shard.position is not None]
    least = positions[0] if positions else {}
    for position in positions:
        least = {origin: lower for origin, at in position.items() if (lower := min(at, least.get(origin, 0)))}
    seen: dict[int, int] = {}
    for shard in shards:
        seen.update({origin: at for origin, at in shard.seen.items() if at > seen.get(origin, 0)})
    previewed = [at for shard in shards for at in shard.previewed.values()]
    return Shard(
        partitions,
        dict(sorted(least.items())) if positions else None,
        dict(sorted(seen.items())),
        max(shard.floor for shard in shards),
        min(scans, default=None),
        tuple(dict.fromkeys(each for shard in shards for each in shard.remainders)),
        previewed={ALL_KEYS: max(previewed)} if previewed else {},
    )


def encode_cursor(shards: Sequence[Shard]) -> str:
    """The cursor as URL-safe text."""
    data = bytes([VERSION]) + zlib.compress(msgspec.msgpack.encode(shards), 1)
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def decode_cursor(cursor: str | bytes) -> list[Shard]:
    """The inverse of `encode_cursor`. Raises `CursorError`."""
    try:
        text = (cursor.encode() if isinstance(cursor, str) else cursor).strip()
        data = base64.b64decode(text + b"=" * (-len(text) % 4), altchars=b"-_", validate=True)
        inflater = zlib.decompressobj()
        content = inflater.decompress(data[1:], CURSOR_BYTES_MAX)
        if not inflater.eof or inflater.unused_data:
            raise ValueError("wrong length")
        if data[0] == VERSION:
            shards: list[Shard] = _decoder.decode(content)
            _check(shards)
            return shards
    except ValueError, RecursionError, zlib.error, msgspec.DecodeError:
        raise CursorError("the cursor is invalid: pass one that a change feed has returned, unchanged") from None
    raise CursorError(f"the cursor has version {data[0]}, and this release reads only version {VERSION}: upgrade it")


def _check(shards: Sequence[Shard]) -> None:
    """Raises ValueError for shards that no feed returns."""
    covered, entries, remainders, origins = 0, 0, 0, set[int]()
    for shard in shards:
        mask = int.from_bytes(shard.partitions, "little") if shard.partitions else -1
        if not mask or mask & covered:
            raise ValueError("no partitions of its own")
        covered |= mask
        if shard.position is None:
            raise ValueError("no position")
        origins.update(shard.position, shard.seen)
        entries += len(shard.position) + len(shard.seen)
        remainders += len(shard.remainders)
    if len(origins) > ORIGINS_MAX or entries > VECTOR_ENTRIES_MAX or remainders > REMAINDERS_MAX:
        raise ValueError("too large")
