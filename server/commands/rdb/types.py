"""The types that Redis and Everwrite share, and how a value of each is read and written with commands.

DUMP, RESTORE, import, export and their verification all go by this table.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

import msgspec

from everwrite.errors import JsonError
from everwrite.server.commands.rdb import commands, hyperloglog, payloads, redis_json
from everwrite.server.commands.rdb.commands import Command
from everwrite.server.commands.rdb.key_reader import KeyReader, Words
from everwrite.server.commands.rdb.values import Document, Hash, List, Set, SortedSet, Stream, Value
from everwrite.types.json.json_text import decode_json

__all__ = ["BY_KIND", "BY_NAME", "TYPES", "ValueType", "commands_of", "type_of"]


class ValueType(NamedTuple):
    """`name` is the reply of TYPE, and `kinds` are the engine's kinds that the commands of this type can read."""

    name: bytes
    kinds: tuple[str, ...]
    holder: type
    # The command that reads a whole value, with None for the key, and the parser of its reply.
    whole: tuple[bytes | None, ...]
    parse: Callable[[KeyReader, Any], Value | None]
    # The commands that write a value to a key that does not exist.
    write: Callable[[bytes, Any], Iterable[Command]]
    # The command that counts the elements, and the reader for many of them.
    size_command: bytes = b"EXISTS"
    read_pages: Callable[[KeyReader], Value | None] | None = None
    # A value without its encoding, and without the times and statistics that replicas of Redis do not share either.
    comparable: Callable[[Any], object] = lambda value: value

    def whole_command(self, key: bytes) -> Words:
        """The command that reads all of a key."""
        return tuple(key if word is None else word for word in self.whole)


def _comparable_stream(stream: Stream) -> object:
    groups = {
        group.name: (
            group.last_id,
            {each.id: (consumer.name, each.deliveries) for consumer in group.consumers for each in consumer.pending},
        )
        for group in stream.groups
    }
    return stream.entries, stream.last_id, groups


def _comparable_document(document: Document) -> object:
    """RedisJSON moves an object's last member into the place of a removed one, so the order does not count."""
    try:
        return msgspec.json.encode(decode_json(document.text), order="sorted")
    except JsonError:
        return document.text


TYPES: Final = (
    ValueType(
        b"string", ("string", "multi"), bytes, (b"GET", None), lambda _, reply: reply, commands.write_string,
        comparable=lambda value: hyperloglog.registers_of(value) or value,
    ),
    ValueType(
        b"list", ("sequence",), List, (b"LRANGE", None, b"0", b"-1"), KeyReader.parse_list, commands.write_list,
        b"LLEN", KeyReader.read_list,
    ),
    ValueType(
        b"set", ("set",), Set, (b"SMEMBERS", None), KeyReader.parse_set, commands.write_set,
        b"SCARD", KeyReader.read_set, lambda value: set(value.members),
    ),
    ValueType(
        b"zset", ("sorted set",), SortedSet, (b"ZRANGE", None, b"0", b"-1", b"WITHSCORES"), KeyReader.parse_zset,
        commands.write_zset, b"ZCARD", KeyReader.read_zset,
    ),
    ValueType(
        b"hash", ("map",), Hash, (b"HGETALL", None), KeyReader.parse_hash, commands.write_hash,
        b"HLEN", KeyReader.read_hash,
    ),
    ValueType(
        b"stream", ("stream",), Stream, (b"XINFO", b"STREAM", None, b"FULL", b"COUNT", b"0"), KeyReader.parse_stream,
        commands.write_stream, b"XLEN", KeyReader.read_stream, _comparable_stream,
    ),
    ValueType(
        redis_json.TYPE_NAME.encode(), ("json",), Document, (b"JSON.GET", None),
        lambda _, reply: None if reply is None else Document(reply), commands.write_json,
        comparable=_comparable_document,
    ),
)  # fmt: skip
BY_NAME: Final = {each.name: each for each in TYPES}
BY_KIND: Final = {kind: each for each in TYPES for kind in each.kinds}
_BY_HOLDER: Final = {each.holder: each for each in TYPES}
_EMPTY_STRING: Final = payloads.dump(b"")


def type_of(value: Value) -> ValueType:
    """The type of a value. A HyperLogLog is a string, as in Redis."""
    return _BY_HOLDER[type(value)]


def commands_of(key: bytes, value: Value, expiry_ms: int = 0, *, replace: bool = False) -> list[Command]:
    """The commands that write a value that expires at `expiry_ms` (0: never). `replace`: the key may exist."""
    expiry = b"%d" % expiry_ms
    if isinstance(value, bytes) and hyperloglog.registers_of(value) is not None:
        # SET would make it a plain string.
        return [(b"RESTORE", key, expiry, payloads.dump(value), b"REPLACE", b"ABSTTL")]
    written = [*type_of(value).write(key, value)]
    if isinstance(value, bytes):
        return [(*written[0], b"PXAT", expiry)] if expiry_ms else written
    # Restoring an expired value clears the key. DEL would count as a winning delete, and so undo a concurrent one.
    clear = (b"RESTORE", key, b"1", _EMPTY_STRING, b"REPLACE", b"ABSTTL")
    return [*[clear] * replace, *written, *[(b"PEXPIREAT", key, expiry)] * bool(expiry_ms)]
