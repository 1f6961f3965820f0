"""Reads the value of a key with ordinary commands: whole, or in pages if it is large."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import Any

from everwrite.errors import ServerError
from everwrite.server.commands.rdb.values import (
    Consumer,
    Group,
    Hash,
    List,
    Pending,
    RdbError,
    Set,
    SortedSet,
    Stream,
    StreamId,
    parse_id,
)

__all__ = ["KeyReader", "Words", "as_map"]

Words = tuple[bytes, ...]


def as_map(flat: list[Any]) -> dict[bytes, Any]:
    """A map that RESP2 has sent as an array."""
    return dict(zip(flat[::2], flat[1::2], strict=True))


class KeyReader:
    """Reads one key through `call`, which runs a command and returns its RESP2 reply or raises.

    `parse_*` take the reply to a type's `whole_command`, and `read_*` read `page_items` at a time. They return None if
    the key has become empty, and raise RdbError for a value that Redis's format cannot hold.
    """

    def __init__(
        self, call: Callable[..., Any], key: bytes, page_items: int = 5000, *, field_ttls: bool = True
    ) -> None:
        self._call = call
        self._key = key
        self._field_ttls = field_ttls
        self._page_items = page_items

    def parse_list(self, reply: list[bytes]) -> List | None:
        return List(reply) if reply else None

    def parse_set(self, reply: list[bytes]) -> Set | None:
        return Set(reply) if reply else None

    def parse_zset(self, reply: list[bytes]) -> SortedSet | None:
        return SortedSet(dict(zip(reply[::2], map(float, reply[1::2]), strict=True))) if reply else None

    def parse_hash(self, reply: list[bytes]) -> Hash | None:
        """The TTLs of the fields are read now."""
        return Hash(as_map(reply), self._field_expiries(reply[::2])) if reply else None

    def parse_stream(self, reply: list[Any]) -> Stream:
        info = as_map(reply)
        entries = [(parse_id(name), fields) for name, fields in info[b"entries"]]
        return _stream(entries, info, [_whole_group(as_map(group)) for group in info[b"groups"]])

    def _scan(self, command: bytes) -> Iterator[list[bytes]]:
        cursor = b""
        while cursor != b"0":
            cursor, items = self._call(command, self._key, cursor or b"0", b"COUNT", b"%d" % self._page_items)
            yield items

    def _range(self, command: Words, *before_count: bytes) -> Iterator[tuple[StreamId, list[Any]]]:
        """The rows of XRANGE or XPENDING, with their IDs."""
        start = b"-"
        while rows := self._call(*command, start, b"+", *before_count, b"%d" % self._page_items):
            yield from ((parse_id(row[0]), row[1:]) for row in rows)
            if len(rows) < self._page_items:
                return
            ms, sequence = parse_id(rows[-1][0])
            start = b"%d-%d" % divmod((ms << 64) + sequence + 1, 1 << 64)

    def read_list(self) -> List | None:
        items: list[bytes] = []
        while page := self._call(b"LRANGE", self._key, b"%d" % len(items), b"%d" % (len(items) + self._page_items - 1)):
            items += page
        return List(items) if items else None

    def read_set(self) -> Set | None:
        members = {member for page in self._scan(b"SSCAN") for member in page}
        return Set(list(members)) if members else None

    def read_zset(self) -> SortedSet | None:
        scores = {name: float(score) for page in self._scan(b"ZSCAN") for name, score in as_map(page).items()}
        return SortedSet(scores) if scores else None

    def read_hash(self) -> Hash | None:
        value = Hash({})
        for page in filter(None, self._scan(b"HSCAN")):
            value.fields |= as_map(page)
            value.expiries |= self._field_expiries(page[::2])
        return value if value.fields else None

    def _field_expiries(self, names: list[bytes]) -> dict[bytes, int]:
        if not self._field_ttls:
            return {}
        try:
            times = self._call(b"HPEXPIRETIME", self._key, b"FIELDS", b"%d" % len(names), *names)
        except ServerError as error:
            if "ERR unknown command" in str(error):
                return {}
            raise
        # A field that has gone meanwhile counts as expired.
        return {name: max(ms, 1) for name, ms in zip(names, times, strict=True) if ms != -1}

    def read_stream(self) -> Stream:
        entries = [(entry_id, fields) for entry_id, (fields,) in self._range((b"XRANGE", self._key), b"COUNT")]
        groups = self.read_groups()
        return _stream(entries, as_map(self._call(b"XINFO", b"STREAM", self._key)), groups)

    def read_groups(self) -> list[Group]:
        return [self._read_group(as_map(group)) for group in self._call(b"XINFO", b"GROUPS", self._key)]

    def _read_group(self, info: dict[bytes, Any]) -> Group:
        name, now_ms = info[b"name"], int(time.time() * 1000)
        consumers = map(as_map, self._call(b"XINFO", b"CONSUMERS", self._key, name))
        pending = [
            (owner, Pending(entry_id, now_ms - idle_ms if idle_ms >= 0 else 0, deliveries))
            for entry_id, (owner, idle_ms, deliveries) in self._range((b"XPENDING", self._key, name))
        ]
        return _group(info, [Consumer(each[b"name"], now_ms - each[b"idle"], -1, []) for each in consumers], pending)


def _stream(entries: list[tuple[StreamId, list[bytes]]], info: dict[bytes, Any], groups: list[Group]) -> Stream:
    if len(dict(entries)) < len(entries):
        raise RdbError("regions have added entries with the same ID, which Redis's format cannot hold")
    last_id, deleted_id = parse_id(info[b"last-generated-id"]), parse_id(info.get(b"max-deleted-entry-id", b"0-0"))
    return Stream(entries, last_id, deleted_id, max(info.get(b"entries-added", 0), len(entries)), groups)


def _group(info: dict[bytes, Any], known: list[Consumer], pending: list[tuple[bytes, Pending]]) -> Group:
    consumers = {each.name: each for each in known}
    for owner, each in pending:
        consumers.setdefault(owner, Consumer(owner, each.delivered_ms, -1, [])).pending.append(each)
    read, last_id = info.get(b"entries-read"), parse_id(info[b"last-delivered-id"])
    return Group(info[b"name"], last_id, -1 if read is None else read, [*consumers.values()])


def _whole_group(info: dict[bytes, Any]) -> Group:
    consumers = [
        Consumer(each[b"name"], each[b"seen-time"], each.get(b"active-time", -1), [])
        for each in map(as_map, info[b"consumers"])
    ]
    pending = [(owner or b"", Pending(parse_id(name), ms, count)) for name, owner, ms, count in info[b"pending"]]
    return _group(info, consumers, pending)
