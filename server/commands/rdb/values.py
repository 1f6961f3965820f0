"""The values that RDB data holds, and the numbers of their encodings."""

import enum
from dataclasses import dataclass, field
from string import ascii_lowercase, ascii_uppercase, digits
from typing import Final, NamedTuple

__all__ = [
    "MODULE_NAME_LETTERS", "VALKEY_VERSION", "Consumer", "Document", "Dump", "Encoding", "Entry", "Group", "Hash",
    "List", "ModuleTag", "Pending", "RdbError", "Set", "SortedSet", "Stream", "StreamId", "TooLarge", "Unsupported",
    "Value", "is_known_version", "parse_id",
]  # fmt: skip

# Redis 8.10 writes version 15. Valkey shares the versions up to 11, and has its own from 80 on; 9.2 writes 81.
REDIS_VERSION_MAX: Final = 15
VALKEY_VERSION: Final = 80
VALKEY_VERSION_MAX: Final = 81

# The ID of a module's type has nine of these, 6 bits each, and then 10 bits of encoding version.
MODULE_NAME_LETTERS: Final = f"{ascii_uppercase}{ascii_lowercase}{digits}-_"

# Milliseconds and sequence number.
StreamId = tuple[int, int]


class RdbError(ValueError):
    """The data is malformed, too large, or of an encoding that is not supported."""


class TooLarge(RdbError):
    """The decoded value would exceed the reader's limit."""


class Unsupported(RdbError):
    """A value has no equivalent in Everwrite. It was consumed, so reading can continue."""


def is_known_version(version: int) -> bool:
    """Whether data of this RDB version can be read."""
    return version <= REDIS_VERSION_MAX or VALKEY_VERSION <= version <= VALKEY_VERSION_MAX


def parse_id(text: bytes) -> StreamId:
    """A stream ID as a server replies it."""
    ms, _, sequence = text.partition(b"-")
    return int(ms), int(sequence)


class Encoding(enum.IntEnum):
    """The type byte in front of a value."""

    STRING = 0
    LIST = 1
    SET = 2
    ZSET = 3
    HASH = 4
    ZSET_2 = 5
    MODULE = 7
    HASH_ZIPMAP = 9
    LIST_ZIPLIST = 10
    SET_INTSET = 11
    ZSET_ZIPLIST = 12
    HASH_ZIPLIST = 13
    LIST_QUICKLIST = 14
    STREAM = 15
    HASH_LISTPACK = 16
    ZSET_LISTPACK = 17
    LIST_QUICKLIST_2 = 18
    STREAM_2 = 19
    SET_LISTPACK = 20
    STREAM_3 = 21
    VALKEY_HASH_TTL = 22
    VALKEY_PATH_HASH = 23
    HASH_TTL = 24
    HASH_LISTPACK_TTL = 25
    STREAM_4 = 26
    STREAM_5 = 27
    ARRAY = 28
    HASH_TEMPLATE_LISTPACK = 29
    HASH_TEMPLATE_LISTPACK_REF = 30
    HASH_TEMPLATE_ARRAY = 31
    HASH_TEMPLATE_ARRAY_REF = 32
    KEYDB_CRON = 64


class ModuleTag(enum.IntEnum):
    """The tag in front of each item that a module has saved."""

    END = 0
    SIGNED = 1
    UNSIGNED = 2
    FLOAT = 3
    DOUBLE = 4
    STRING = 5


@dataclass(slots=True)
class List:
    """A list, from head to tail."""

    items: list[bytes]


@dataclass(slots=True)
class Set:
    """A set."""

    members: list[bytes]


@dataclass(slots=True)
class SortedSet:
    """A sorted set."""

    scores: dict[bytes, float]


@dataclass(slots=True)
class Hash:
    """A hash. `expiries` has the Unix time in milliseconds of each field with a TTL."""

    fields: dict[bytes, bytes]
    expiries: dict[bytes, int] = field(default_factory=dict)


@dataclass(slots=True)
class Pending:
    """An entry that a consumer has not acknowledged."""

    id: StreamId
    delivered_ms: int
    deliveries: int


@dataclass(slots=True)
class Consumer:
    """A consumer of a group. `active_ms` is -1 if it has never read an entry."""

    name: bytes
    seen_ms: int
    active_ms: int
    pending: list[Pending]


@dataclass(slots=True)
class Group:
    """A consumer group. `entries_read` is -1 if it is unknown."""

    name: bytes
    last_id: StreamId
    entries_read: int
    consumers: list[Consumer]


@dataclass(slots=True)
class Stream:
    """A stream. Each entry has its ID and a flat list of fields and values."""

    entries: list[tuple[StreamId, list[bytes]]]
    last_id: StreamId
    max_deleted_id: StreamId
    entries_added: int
    groups: list[Group]


@dataclass(slots=True)
class Document:
    """A JSON document. Its text is validated only when it is written to a key."""

    text: bytes


class Dump(bytes):
    """A collection that has not been decoded, as the payload of RESTORE."""


Value = bytes | List | Set | SortedSet | Hash | Stream | Document


class Entry(NamedTuple):
    """A key. `value` is None if it does not exist, `expiry_ms` a Unix time or 0, and `offset` its place in a file."""

    database: int
    key: bytes
    value: Value | None
    expiry_ms: int = 0
    offset: int | None = None
