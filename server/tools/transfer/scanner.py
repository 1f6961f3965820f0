"""Walks over the keys and functions of a running server, Redis or Everwrite, with ordinary commands."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from functools import cached_property, partial
from typing import Any, Final

from everwrite.client.replies import ErrorReply
from everwrite.errors import AuthenticationError, ServerError
from everwrite.server.commands.rdb import payloads
from everwrite.server.commands.rdb.key_reader import KeyReader, as_map
from everwrite.server.commands.rdb.reader import UNLIMITED
from everwrite.server.commands.rdb.types import BY_NAME
from everwrite.server.commands.rdb.values import Entry, Group, RdbError, Value
from everwrite.server.tools.transfer.checkpoint import CHECKPOINT_PREFIX
from everwrite.server.tools.transfer.connection import Connection, Words, is_unknown_command
from everwrite.server.tools.transfer.report import Report

__all__ = ["Scanner", "decode_dump"]

_SCAN_KEYS: Final = 500
# DUMP blocks the server for the whole value, so a collection with more elements is read in pages.
PAGE_ITEMS = 5000


def decode_dump(reply: Any) -> Value | Exception | None:
    """The value in a reply to DUMP, None if there is none, or the reason why it is unreadable."""
    if reply is None or isinstance(reply, ErrorReply):
        return reply
    try:
        return payloads.load(reply, UNLIMITED)
    except RdbError as error:
        return error


class Scanner:
    """Reads through `connection`. Keys that cannot be read go to `report`. Raises what `Connection.call` raises."""

    def __init__(self, connection: Connection, report: Report) -> None:
        self.connection = connection
        self._report = report

    def key_batches(self, databases: Sequence[int] | None = None) -> Iterator[tuple[int, list[bytes]]]:
        """Batches of keys with their database, without the checkpoints of imports. A key may occur twice."""
        for database in self.connection.databases if databases is None else databases:
            for page in self._scan(database):
                if keys := [key for key in page if database or not key.startswith(CHECKPOINT_PREFIX)]:
                    yield database, keys

    def checkpoints(self) -> set[bytes]:
        """The keys of the checkpoints of imports."""
        return {key for keys in self._scan(0, b"MATCH", CHECKPOINT_PREFIX + b"*") for key in keys}

    def streams(self) -> Iterator[tuple[int, bytes]]:
        """The database and key of each stream."""
        for database in self.connection.databases:
            for keys in self._scan(database, b"TYPE", b"stream", count=PAGE_ITEMS):
                yield from ((database, key) for key in keys)

    def groups(self, database: int, key: bytes) -> list[Group]:
        """The consumer groups of a stream; none if it or one of them is gone."""
        try:
            return self._reader(database, key).read_groups()
        except ServerError as error:
            if error.code not in ("ERR", "NOGROUP", "WRONGTYPE"):
                raise
            return []

    def _reader(self, database: int, key: bytes) -> KeyReader:
        return KeyReader(partial(self.connection.call, database=database), key, PAGE_ITEMS)

    def _scan(self, database: int, *options: bytes, count: int = _SCAN_KEYS) -> Iterator[list[bytes]]:
        cursor = b""
        while cursor != b"0":
            words = (b"SCAN", cursor or b"0", *options, b"COUNT", b"%d" % count)
            try:
                cursor, keys = self.connection.call(*words, database=database)
            except ServerError as error:
                if error.code != "RESIDENCY" or cursor:
                    raise
                return  # the region has no key of this database
            yield keys

    def entries(self) -> Iterator[Entry]:
        """All keys with their values. This is no snapshot, and a key may occur twice."""
        for database, keys in self.key_batches():
            yield from (entry for entry in self.read(database, keys) if entry.value is not None)

    def delete_keys(self, databases: Sequence[int] | None = None) -> None:
        """Like FLUSHDB, but in short steps, and the checkpoints stay."""
        for database, keys in self.key_batches(databases):
            for reply in self.connection.pipeline([(b"DEL", key) for key in keys], database):
                self.connection.checked(reply)

    def size(self) -> int:
        """The number of keys, roughly; 0 if it is unknown."""
        fields = self.connection.info(b"keyspace").values()
        return sum(int(each[5:].partition(",")[0]) for each in fields if each.startswith("keys="))

    def read(self, database: int, keys: Sequence[bytes]) -> list[Entry]:
        """An entry for each key. It has no value if the key does not exist or cannot be read."""
        commands = [words for key in keys for words in ((b"GET", key), self.expiry_command(key))]
        replies = self.connection.pipeline(commands, database)
        values: list[Any] = replies[::2]
        others = [at for at, value in enumerate(values) if isinstance(value, ErrorReply)]
        for at in others:
            self.connection.check_permission(values[at])
        for at, value in zip(others, self._collections(database, [keys[at] for at in others]), strict=True):
            values[at] = value
        return [self.entry(database, *each) for each in zip(keys, values, replies[1::2], strict=True)]

    @cached_property
    def _has_expiry_time(self) -> bool:
        return isinstance(self.connection.pipeline([(b"PEXPIRETIME", b"")])[0], int)

    def expiry_command(self, key: bytes) -> Words:
        """The command whose reply `entry` takes."""
        return b"PEXPIRETIME" if self._has_expiry_time else b"PTTL", key

    def entry(self, database: int, key: bytes, value: Value | None, expiry: Any) -> Entry:
        """The entry of a value and the reply to `expiry_command`."""
        if expiry == -1:
            return Entry(database, key, value)
        if self.connection.checked(expiry) < 0:
            return Entry(database, key, None)
        return Entry(database, key, value, expiry if self._has_expiry_time else int(time.time() * 1000) + expiry)

    def read_without_dump(self, database: int, key: bytes, kind: bytes, reply: Any = None) -> Value | None:
        """The value in a `reply` to `whole_command`, or without one from pages. None if it is gone or was reported."""
        reader, value_type = self._reader(database, key), BY_NAME[kind]
        try:
            if reply is None and value_type.read_pages is not None:
                return value_type.read_pages(reader)
            return value_type.parse(reader, self.connection.checked(reply))
        except (ServerError, RdbError) as error:
            if self.connection.call(b"TYPE", key, database=database) != b"none":
                self._report.skip(Entry(database, key, None), str(error))
            return None

    def libraries(self) -> dict[bytes, bytes]:
        """The code of the function libraries by name. Raises AuthenticationError if the user may not list them."""
        [reply] = self.connection.pipeline([(b"FUNCTION", b"LIST", b"WITHCODE")])
        if not isinstance(reply, ErrorReply):
            return {each[b"library_name"]: each[b"library_code"] for each in map(as_map, reply)}
        if self.connection.info(b"memory").get("number_of_libraries", "0" * is_unknown_command(reply)) != "0":
            text = f"{self.connection.endpoint}: the functions cannot be read ({reply})"
            if str(reply).startswith("NOPERM"):
                raise AuthenticationError(f"{text}: the user needs +function|list")
            self._report.skip(None, text)
        return {}

    def _collections(self, database: int, keys: list[bytes]) -> list[Value | None]:
        if not keys:
            return []
        kinds = self.connection.pipeline([(b"TYPE", key) for key in keys], database)
        counts = [
            (BY_NAME[kind].size_command if kind in BY_NAME else b"EXISTS", key)
            for key, kind in zip(keys, kinds, strict=True)
        ]
        sizes = self.connection.pipeline(counts, database)
        large = {
            key: kind
            for key, kind, size in zip(keys, kinds, sizes, strict=True)
            if isinstance(size, int) and size > PAGE_ITEMS
        }
        values = {key: self.read_without_dump(database, key, kind) for key, kind in large.items()}
        small = [(kind, key) for key, kind in zip(keys, kinds, strict=True) if key not in large]
        dumps = self.connection.pipeline([(b"DUMP", key) for _, key in small], database)
        unreadable = []
        for (kind, key), value in zip(small, map(decode_dump, dumps), strict=True):
            if not isinstance(value, Exception):
                values[key] = value
            elif kind in BY_NAME and kind != b"string":  # GET has failed already
                unreadable.append((kind, key))
            elif kind != b"none":
                self.connection.check_permission(value)
                self._report.skip(Entry(database, key, None), str(value))
        if unreadable:
            replies = self.connection.pipeline([BY_NAME[kind].whole_command(key) for kind, key in unreadable], database)
            for (kind, key), reply in zip(unreadable, replies, strict=True):
                values[key] = self.read_without_dump(database, key, kind, reply)
        return [values.get(key) for key in keys]
