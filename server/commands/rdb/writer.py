"""Writes values in plain encodings, so that as many Redis versions as possible read them."""

import struct
from collections.abc import Sequence
from itertools import chain
from typing import BinaryIO, Final

from everwrite.server.commands.rdb import redis_json
from everwrite.server.commands.rdb.kernels import encode_length, encode_strings
from everwrite.server.commands.rdb.packed import listpack_of
from everwrite.server.commands.rdb.values import (
    MODULE_NAME_LETTERS,
    VALKEY_VERSION,
    Document,
    Encoding,
    Group,
    Hash,
    List,
    ModuleTag,
    Set,
    SortedSet,
    Stream,
    StreamId,
    Value,
)

__all__ = ["Writer", "encoding_of", "version_of"]

_NODE_ENTRIES: Final = 100
_STRINGS_PER_WRITE: Final = 256
_UNSIGNED: Final = (1 << 64) - 1
_ENCODINGS: Final = {
    bytes: Encoding.STRING,
    List: Encoding.LIST,
    Set: Encoding.SET,
    SortedSet: Encoding.ZSET_2,
    Hash: Encoding.HASH,
    Document: Encoding.MODULE,
}
_JSON_TYPE_ID: Final = redis_json.VERSION + sum(
    MODULE_NAME_LETTERS.index(letter) << 58 - 6 * at for at, letter in enumerate(redis_json.TYPE_NAME)
)
_VERSIONS: Final = {
    Encoding.STREAM_2: 10,
    Encoding.STREAM_3: 11,
    Encoding.HASH_TTL: 12,
    Encoding.VALKEY_HASH_TTL: VALKEY_VERSION,
}


def encoding_of(value: Value, version: int = 12) -> Encoding:
    """The type byte of a value for a reader of the RDB `version`. Field TTLs need at least version 12."""
    if isinstance(value, Stream):
        return {9: Encoding.STREAM, 10: Encoding.STREAM_2}.get(version, Encoding.STREAM_3)
    if isinstance(value, Hash) and value.expiries:
        return Encoding.VALKEY_HASH_TTL if version == VALKEY_VERSION else Encoding.HASH_TTL
    return _ENCODINGS[type(value)]


def version_of(encoding: Encoding) -> int:
    """The RDB version that a reader of this writer's `encoding` needs: 9 is Redis 5.0, 11 is 7.2, and 12 is 7.4."""
    return _VERSIONS.get(encoding, 9)


class Writer:
    """Encodes RDB data to `target`."""

    def __init__(self, target: BinaryIO) -> None:
        self._write = target.write

    def length(self, *numbers: int) -> None:
        """Unsigned 64-bit numbers in the length encoding."""
        for number in numbers:
            self._write(encode_length(number))

    def string(self, *strings: bytes) -> None:
        """Uncompressed strings."""
        for start in range(0, len(strings), _STRINGS_PER_WRITE):
            self._write(encode_strings(strings[start : start + _STRINGS_PER_WRITE]))

    def value(self, value: Value, encoding: Encoding) -> None:
        """A value in its `encoding_of`, without the type byte."""
        match value:
            case bytes():
                self.string(value)
            case List(items) | Set(items):
                self.length(len(items))
                self.string(*items)
            case SortedSet(scores):
                self.length(len(scores))
                for member, score in scores.items():
                    self._write(encode_strings((member,)) + struct.pack("<d", score))
            case Hash():
                self._hash(value, encoding)
            case Stream():
                self._stream(value, encoding)
            case Document(text):
                self.length(_JSON_TYPE_ID, ModuleTag.STRING)
                self.string(text)
                self.length(ModuleTag.END)

    def _hash(self, value: Hash, encoding: Encoding) -> None:
        earliest_ms = min(value.expiries.values(), default=0)
        if encoding == Encoding.HASH_TTL:
            self._write(struct.pack("<q", earliest_ms))
        self.length(len(value.fields))
        if encoding == Encoding.HASH:
            self.string(*chain.from_iterable(value.fields.items()))
            return
        for name, item in value.fields.items():
            if encoding == Encoding.HASH_TTL:
                self.length(value.expiries[name] - earliest_ms + 1 if name in value.expiries else 0)
            self.string(name, item)
            if encoding == Encoding.VALKEY_HASH_TTL:
                self._write(struct.pack("<q", value.expiries.get(name, -1)))

    def _stream(self, stream: Stream, encoding: Encoding) -> None:
        starts = range(0, len(stream.entries), _NODE_ENTRIES)
        self.length(len(starts))
        for start in starts:
            self._stream_node(stream.entries[start : start + _NODE_ENTRIES])
        first_id = stream.entries[0][0] if stream.entries else (0, 0)
        self.length(len(stream.entries), *stream.last_id)
        if encoding >= Encoding.STREAM_2:
            self.length(*first_id, *stream.max_deleted_id, stream.entries_added)
        self.length(len(stream.groups))
        for group in stream.groups:
            self._group(group, encoding)

    def _stream_node(self, entries: Sequence[tuple[StreamId, list[bytes]]]) -> None:
        (base_ms, base_sequence), names = entries[0][0], entries[0][1][::2]
        items: list[bytes | int] = [len(entries), 0, len(names), *names, 0]
        for (ms, sequence), fields in entries:
            shared = fields[::2] == names
            entry: list[bytes | int] = [2 if shared else 0, _signed(ms - base_ms), _signed(sequence - base_sequence)]
            entry += fields[1::2] if shared else [len(fields) // 2, *fields]
            items += [*entry, len(entry)]
        self.string(struct.pack(">QQ", base_ms, base_sequence), listpack_of(items))

    def _group(self, group: Group, encoding: Encoding) -> None:
        pending = sorted((each for consumer in group.consumers for each in consumer.pending), key=lambda each: each.id)
        self.string(group.name)
        self.length(*group.last_id)
        if encoding >= Encoding.STREAM_2:
            self.length(group.entries_read & _UNSIGNED)
        self.length(len(pending))
        for each in pending:
            self._write(struct.pack(">QQ", *each.id) + struct.pack("<q", each.delivered_ms))
            self.length(each.deliveries)
        self.length(len(group.consumers))
        for consumer in group.consumers:
            self.string(consumer.name)
            self._write(struct.pack("<q", consumer.seen_ms))
            if encoding >= Encoding.STREAM_3:
                self._write(struct.pack("<q", consumer.active_ms))
            self.length(len(consumer.pending))
            for each in consumer.pending:
                self._write(struct.pack(">QQ", *each.id))


def _signed(difference: int) -> int:
    """A difference of unsigned 64-bit numbers, wrapped into the signed range."""
    return (difference + (1 << 63) & _UNSIGNED) - (1 << 63)
