"""Reads values in every encoding that Redis 3.0 to 8.10, Valkey and KeyDB write."""

import math
import struct
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from typing import BinaryIO, Final, TypeVar

from everwrite.server.commands.rdb import redis_json
from everwrite.server.commands.rdb.cursor import Cursor
from everwrite.server.commands.rdb.foreign_sketches import FOREIGN
from everwrite.server.commands.rdb.kernels import listpack_items
from everwrite.server.commands.rdb.packed import intset_items, ziplist_items
from everwrite.server.commands.rdb.values import (
    MODULE_NAME_LETTERS,
    VALKEY_VERSION,
    Consumer,
    Encoding,
    Group,
    Hash,
    List,
    ModuleTag,
    Pending,
    RdbError,
    Set,
    SortedSet,
    Stream,
    StreamId,
    Unsupported,
    Value,
)

__all__ = ["UNLIMITED", "Reader"]

T = TypeVar("T")
UNLIMITED: Final = 1 << 62
_UNSIGNED: Final = (1 << 64) - 1
_SPECIAL_SCORES: Final = {253: math.nan, 254: math.inf, 255: -math.inf}
_PLAIN_NODE: Final = 1
_PACKED_NODE: Final = 2
_PACKED_NAMES: Final = 0
_PLAIN_NAMES: Final = 1
_ENTRY_DELETED: Final = 1
_ENTRY_HAS_MASTER_FIELDS: Final = 2


class Reader:
    """Decodes values of the RDB `version` from `source`. All methods raise RdbError for data that is malformed.

    `value_bytes_max` bounds the memory of one decoded value, which compression makes much larger than its encoding.
    `omitted` names what the last value had besides its content, and is empty if there was nothing.
    """

    def __init__(self, source: BinaryIO, value_bytes_max: int, version: int = 0) -> None:
        self.cursor = cursor = Cursor(source, value_bytes_max)
        self.length, self.string, self._take, self._time = cursor.length, cursor.string, cursor.take, cursor.time
        self.version = version
        self.omitted = ""
        self._bytes_max = value_bytes_max
        self._templates: dict[int, list[bytes]] = {}

    def value(self, encoding: int) -> Value:
        """The value that follows the type byte `encoding`. A collection is never empty, except for a stream.

        Raises Unsupported, after consuming the value, for a type that Everwrite does not have.
        """
        self.cursor.renew()
        self.omitted = ""
        read = (_VALKEY_DECODERS if self.version >= VALKEY_VERSION else _REDIS_DECODERS).get(encoding)
        if read is None:
            raise Unsupported(f"{self._skip_foreign(encoding)} is not supported")
        return read(self)

    def read_template(self) -> None:
        """Consume a hash template: the field names that later hashes of the file refer to by its ID."""
        number = self.length()
        if number in self._templates:
            raise RdbError(f"the hash template {number} is defined twice")
        self._templates[number] = self.cursor.strings()

    def module_type(self) -> tuple[str, int]:
        """The name and the encoding version in the 64-bit ID of a module's type."""
        number = self.length()
        return "".join(MODULE_NAME_LETTERS[number >> shift & 63] for shift in range(58, 4, -6)), number & 1023

    def skip_module_data(self) -> list[redis_json.ModuleItem]:
        """Consume the tagged items that a module has saved, and return the first two."""
        return [item for at, item in enumerate(self._module_items()) if at < 2]

    def _module_items(self) -> Iterator[redis_json.ModuleItem]:
        while tag := self.length():
            if tag in (ModuleTag.SIGNED, ModuleTag.UNSIGNED):
                self.cursor.spend(0)
                yield self.length()
            elif tag in (ModuleTag.FLOAT, ModuleTag.DOUBLE):
                self.cursor.spend(0)
                yield struct.unpack("<f", self._take(4))[0] if tag == ModuleTag.FLOAT else self._binary_score()
            elif tag == ModuleTag.STRING:
                yield self.string()
            else:
                raise RdbError("the data of a module is malformed")

    def _module_value(self) -> Value:
        name, version = self.module_type()
        if name == redis_json.TYPE_NAME:
            return redis_json.document_of(version, [*self._module_items()])
        self.skip_module_data()
        if sketch := FOREIGN.get(name.encode()):
            raise Unsupported(sketch.reason)
        raise Unsupported(f"the module type {name} is not supported")

    def _skip_foreign(self, encoding: int) -> str:
        """Consume a value of a type that Everwrite does not have, and return the type's description."""
        match encoding:
            case Encoding.HASH_ZIPMAP:
                self.string()
                return "the zipmap encoding of Redis 2.4"
            case Encoding.ARRAY if self.version < VALKEY_VERSION:
                count = self.length()
                if self.length():
                    self.length()
                for _ in range(count):
                    _index, tag = self.length(), self.length()
                    self._take(8) if tag in (1, 2) else self.string()
                return "the array type"
            case Encoding.VALKEY_PATH_HASH if self.version > VALKEY_VERSION:
                for _ in range(self.length()):
                    _path, _fields = self.string(), self.cursor.strings(2)
                return "the path hash type"
            case Encoding.KEYDB_CRON if self.version < VALKEY_VERSION:
                _script, _times = self.string(), self._take(16)
                _keys, _arguments = self.cursor.strings(), self.cursor.strings()
                return "the cron type of KeyDB"
        raise RdbError(f"the RDB type {encoding} is unknown")

    def _repeat(self, read: Callable[[], T]) -> list[T]:
        return [read() for _ in range(self.length())]

    def _packed(self, items_of: Callable[[bytes], Iterator[bytes]]) -> list[bytes]:
        items = []
        for item in items_of(self.string()):
            self.cursor.spend(0)
            items.append(item)
        return items

    def _listpack(self) -> list[bytes]:
        items = listpack_items(self.string(), self._bytes_max // 64)
        self.cursor.spend(0, len(items))
        return items

    def _quicklist_node(self) -> list[bytes]:
        container = self.length()
        if container not in (_PLAIN_NODE, _PACKED_NODE):
            raise RdbError("a list has an unknown kind of node")
        return [self.string()] if container == _PLAIN_NODE else self._listpack()

    def _text_score(self) -> float:
        size = self._take(1)[0]
        return _SPECIAL_SCORES[size] if size in _SPECIAL_SCORES else _parsed(float, self._take(size))

    def _hash_with_offsets(self) -> Hash:
        earliest_ms = self._time()
        return _hash_with_ttls(self._repeat(lambda: self._field_with_ttl(earliest_ms)))

    def _packed_hash_with_ttls(self) -> Hash:
        self._time()
        rows = _rows(self._listpack(), 3)
        return _hash_with_ttls([(name, value, _parsed(int, expiry)) for name, value, expiry in rows])

    def _valkey_hash(self) -> Hash:
        return _hash_with_ttls(self._repeat(lambda: (self.string(), self.string(), max(self._time(), 0))))

    def _template(self, number: int) -> list[bytes]:
        if number not in self._templates:
            raise RdbError(f"the hash template {number} is not defined")
        return self._templates[number]

    def _inline_template(self) -> list[bytes]:
        form = self.length()
        if form not in (_PACKED_NAMES, _PLAIN_NAMES):
            raise RdbError("a hash template has an unknown encoding")
        return self._listpack() if form == _PACKED_NAMES else self.cursor.strings()

    def _packed_template_hash(self, names: list[bytes] | None) -> Hash:
        """The listpack begins with the template's ID, also if the `names` were inline."""
        number, *values = self._listpack() or [b""]
        if names is None:
            names = self._template(_parsed(int, number))
        if len(names) != len(values):
            raise RdbError("a hash does not match its template")
        return _hash(_flat(zip(names, values, strict=True)))

    def _plain_template_hash(self, names: list[bytes]) -> Hash:
        return _hash(_flat((name, self.string()) for name in names))

    def _binary_score(self) -> float:
        score: float = struct.unpack("<d", self._take(8))[0]
        return score

    def _field_with_ttl(self, earliest_ms: int) -> tuple[bytes, bytes, int]:
        offset = self.length()
        return self.string(), self.string(), earliest_ms + offset - 1 if offset else 0

    def _id(self) -> StreamId:
        return self.length(), self.length()

    def _raw_id(self) -> StreamId:
        self.cursor.spend(0)
        return struct.unpack(">QQ", self._take(16))

    def _stream(self, encoding: int) -> Stream:
        entries = _flat(self._repeat(self._stream_node))
        count, last_id = self.length(), self._id()
        max_deleted_id, entries_added = (0, 0), count
        if encoding >= Encoding.STREAM_2:
            _first_id, max_deleted_id, entries_added = self._id(), self._id(), self.length()
        ids = [(0, 0), *(entry[0] for entry in entries)]
        if count != len(entries) or ids != sorted(set(ids)) or ids[-1] > last_id:
            raise RdbError("the entries of a stream are inconsistent")
        groups = self._repeat(lambda: self._group(encoding))
        if encoding >= Encoding.STREAM_4:
            self._skip_producers()
        return Stream(entries, last_id, max_deleted_id, entries_added, groups)

    def _skip_producers(self) -> None:
        _seconds, _count_max = self.length(), self.length()
        for _ in range(self.length()):
            self.string()
            if self._repeat(lambda: (self.string(), self._id())):
                self.omitted = "the idempotency records of XADD IDMP"
        _added, _duplicates = self.length(), self.length()

    def _stream_node(self) -> list[tuple[StreamId, list[bytes]]]:
        """The live entries of one listpack. IDs are relative to the node's, and fields may be its master entry's."""
        master_id = self.string()
        if len(master_id) != 16:
            raise RdbError("a stream has a malformed node")
        base_ms, base_sequence = struct.unpack(">QQ", master_id)
        items = iter(self._listpack())

        def take(count: int) -> list[bytes]:
            taken = list(islice(items, min(max(count, 0), self._bytes_max)))
            if len(taken) != count:
                raise RdbError("a stream has a malformed node")
            return taken

        def numbers(count: int) -> list[int]:
            return [_parsed(int, item) for item in take(count)]

        live, deleted, field_count = numbers(3)
        names = take(field_count)
        take(1)
        entries = []
        for _ in range(live + deleted):
            flags, ms, sequence = numbers(3)
            if flags & _ENTRY_HAS_MASTER_FIELDS:
                self.cursor.spend(sum(map(len, names)))
                fields = _flat(zip(names, take(field_count), strict=True))
            else:
                fields = take(2 * numbers(1)[0])
            take(1)
            if not flags & _ENTRY_DELETED:
                entries.append(((base_ms + ms & _UNSIGNED, base_sequence + sequence & _UNSIGNED), fields))
        return entries

    def _group(self, encoding: int) -> Group:
        name, last_id = self.string(), self._id()
        entries_read = self.length() if encoding >= Encoding.STREAM_2 else _UNSIGNED
        unowned = {each.id: each for each in self._repeat(lambda: Pending(self._raw_id(), self._time(), self.length()))}
        consumers = self._repeat(lambda: self._consumer(encoding, unowned))
        # XNACK leaves entries without an owner. A consumer with the empty name keeps them claimable.
        if encoding >= Encoding.STREAM_5 and (released := self._claimed(unowned)):
            consumers.append(Consumer(b"", 0, -1, released))
        if unowned:
            raise RdbError("a pending entry has no consumer")
        return Group(name, last_id, -1 if entries_read == _UNSIGNED else entries_read, consumers)

    def _consumer(self, encoding: int, unowned: dict[StreamId, Pending]) -> Consumer:
        name, seen_ms = self.string(), self._time()
        active_ms = self._time() if encoding >= Encoding.STREAM_3 else seen_ms
        return Consumer(name, seen_ms, active_ms, self._claimed(unowned))

    def _claimed(self, unowned: dict[StreamId, Pending]) -> list[Pending]:
        try:
            return self._repeat(lambda: unowned.pop(self._raw_id()))
        except KeyError:
            raise RdbError("a consumer owns an entry that is not pending") from None


def _parsed[T](kind: Callable[[bytes], T], text: bytes) -> T:
    try:
        return kind(text)
    except ValueError:
        raise RdbError("a number is malformed") from None


def _flat[T](groups: Iterable[Iterable[T]]) -> list[T]:
    return list(chain.from_iterable(groups))


def _rows(items: list[bytes], width: int) -> Iterator[tuple[bytes, ...]]:
    if len(items) % width:
        raise RdbError("a packed container ends within an element")
    return zip(*[iter(items)] * width, strict=True)


def _filled[T](items: list[T]) -> list[T]:
    if not items:
        raise Unsupported("a collection is empty")
    return items


def _check_distinct(distinct: int, count: int) -> None:
    if distinct != count:
        raise RdbError("a collection has an element twice")


def _set(members: list[bytes]) -> Set:
    _check_distinct(len(set(_filled(members))), len(members))
    return Set(members)


def _sorted_set(pairs: list[tuple[bytes, float]]) -> SortedSet:
    scores = dict(_filled(pairs))
    _check_distinct(len(scores), len(pairs))
    if any(map(math.isnan, scores.values())):
        raise RdbError("a score is not a number")
    return SortedSet(scores)


def _packed_sorted_set(items: list[bytes]) -> SortedSet:
    try:
        pairs = list(zip(items[::2], map(float, items[1::2]), strict=True))
    except ValueError:
        raise RdbError("a packed sorted set is malformed") from None
    return _sorted_set(pairs)


def _hash(items: list[bytes]) -> Hash:
    if len(_filled(items)) % 2:
        raise RdbError("a packed container ends within an element")
    fields = dict(zip(items[::2], items[1::2], strict=True))
    _check_distinct(2 * len(fields), len(items))
    return Hash(fields)


def _hash_with_ttls(rows: list[tuple[bytes, bytes, int]]) -> Hash:
    fields = {name: value for name, value, _ in _filled(rows)}
    _check_distinct(len(fields), len(rows))
    return Hash(fields, {name: expiry for name, _, expiry in rows if expiry})


_DECODERS: Final[dict[int, Callable[[Reader], Value]]] = {
    Encoding.STRING: lambda r: r.string(),
    Encoding.LIST: lambda r: List(_filled(r.cursor.strings())),
    Encoding.LIST_ZIPLIST: lambda r: List(_filled(r._packed(ziplist_items))),
    Encoding.LIST_QUICKLIST: lambda r: List(_filled(_flat(r._repeat(lambda: r._packed(ziplist_items))))),
    Encoding.LIST_QUICKLIST_2: lambda r: List(_filled(_flat(r._repeat(r._quicklist_node)))),
    Encoding.SET: lambda r: _set(r.cursor.strings()),
    Encoding.SET_INTSET: lambda r: _set(r._packed(intset_items)),
    Encoding.SET_LISTPACK: lambda r: _set(r._listpack()),
    Encoding.ZSET: lambda r: _sorted_set(r._repeat(lambda: (r.string(), r._text_score()))),
    Encoding.ZSET_2: lambda r: _sorted_set(r._repeat(lambda: (r.string(), r._binary_score()))),
    Encoding.ZSET_ZIPLIST: lambda r: _packed_sorted_set(r._packed(ziplist_items)),
    Encoding.ZSET_LISTPACK: lambda r: _packed_sorted_set(r._listpack()),
    Encoding.HASH: lambda r: _hash(r.cursor.strings(2)),
    Encoding.HASH_ZIPLIST: lambda r: _hash(r._packed(ziplist_items)),
    Encoding.HASH_LISTPACK: lambda r: _hash(r._listpack()),
    Encoding.MODULE: Reader._module_value,
    Encoding.STREAM: lambda r: r._stream(Encoding.STREAM),
    Encoding.STREAM_2: lambda r: r._stream(Encoding.STREAM_2),
    Encoding.STREAM_3: lambda r: r._stream(Encoding.STREAM_3),
}
# Redis and Valkey number their newer types independently.
_REDIS_DECODERS: Final[dict[int, Callable[[Reader], Value]]] = {
    **_DECODERS,
    Encoding.HASH_TTL: Reader._hash_with_offsets,
    Encoding.HASH_LISTPACK_TTL: Reader._packed_hash_with_ttls,
    Encoding.STREAM_4: lambda r: r._stream(Encoding.STREAM_4),
    Encoding.STREAM_5: lambda r: r._stream(Encoding.STREAM_5),
    Encoding.HASH_TEMPLATE_LISTPACK: lambda r: r._packed_template_hash(r._inline_template()),
    Encoding.HASH_TEMPLATE_LISTPACK_REF: lambda r: r._packed_template_hash(None),
    Encoding.HASH_TEMPLATE_ARRAY: lambda r: r._plain_template_hash(r._inline_template()),
    Encoding.HASH_TEMPLATE_ARRAY_REF: lambda r: r._plain_template_hash(r._template(r.length())),
}
_VALKEY_DECODERS: Final[dict[int, Callable[[Reader], Value]]] = {
    **_DECODERS,
    Encoding.VALKEY_HASH_TTL: Reader._valkey_hash,
}
