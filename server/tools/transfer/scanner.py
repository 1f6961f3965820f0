"""Walks over the keys and functions of a running server, Redis or Everwrite, with ordinary commands."""

import time
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property, partial
from typing import Any, Final

from everwrite.client.replies import ErrorReply
from everwrite.errors import AuthenticationError, ServerError
from everwrite.server.commands.rdb import hyperloglog, payloads
from everwrite.server.commands.rdb.foreign_sketches import FOREIGN, ForeignSketch
from everwrite.server.commands.rdb.key_reader import KeyReader, as_map
from everwrite.server.commands.rdb.reader import UNLIMITED
from everwrite.server.commands.rdb.values import Entry, Group, RdbError, Value
from everwrite.server.commands.types.form_table import BY_NAME, WITHOUT_FORMAT, why_without_format
from everwrite.server.commands.types.forms import Form
from everwrite.server.commands.types.streams.form import read_groups
from everwrite.server.tools.transfer.checkpoint import CHECKPOINT_PREFIX, OWN_KEYS
from everwrite.server.tools.transfer.connection import Connection, Words, is_unknown_command
from everwrite.server.tools.transfer.key_set import KeySet
from everwrite.server.tools.transfer.report import Report

__all__ = ["Scanner", "decode_dump"]

_SCAN_KEYS: Final = 500
# DUMP blocks the server for the whole value, so a collection with more elements is read in pages.
PAGE_ITEMS = 5000
_RESTARTS_MAX: Final = 20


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
        """Batches of keys with their database, without checkpoints. A key may occur twice."""
        for database in self.connection.databases if databases is None else databases:
            for page in self.scan(database):
                if keys := [key for key in page if database or not key.startswith(OWN_KEYS)]:
                    yield database, keys

    def checkpoints(self) -> set[bytes]:
        """The keys of the checkpoints of imports."""
        return {key for keys in self.scan(0, b"MATCH", CHECKPOINT_PREFIX + b"*") for key in keys}

    def streams(self) -> Iterator[tuple[int, bytes]]:
        """The database and key of each stream."""
        for database in self.connection.databases:
            for keys in self.scan(database, b"TYPE", b"stream", count=PAGE_ITEMS):
                yield from ((database, key) for key in keys)

    def foreign_sketches(self) -> Iterator[tuple[Entry, ForeignSketch]]:
        """The keys that cannot be converted, without their values. A server without their module is not scanned."""
        [modules] = self.connection.pipeline([(b"INFO", b"modules")])
        for name, sketch in FOREIGN.items():
            is_loaded = isinstance(modules, bytes) and f"name={sketch.module},".encode() in modules
            for database in self.connection.databases if is_loaded else ():
                for keys in self.scan(database, b"TYPE", name, count=PAGE_ITEMS):
                    yield from ((Entry(database, key, None), sketch) for key in keys)

    def skip_foreign_sketches(self) -> None:
        """Report them all as left out, ahead of a copy that would meet them one by one."""
        for entry, sketch in (found for each in self.servers() for found in each.foreign_sketches()):
            self._report.skip(entry, sketch.reason)

    def groups(self, database: int, key: bytes) -> list[Group]:
        """The consumer groups of a stream; none if it or one of them is gone."""
        try:
            return read_groups(self.reader(database, key))
        except ServerError as error:
            if error.code not in ("ERR", "NOGROUP", "WRONGTYPE"):
                raise
            return []

    def at(self, key: bytes) -> Scanner:
        """The scanner of the server that has a key."""
        return self

    def servers(self) -> list[Scanner]:
        """A scanner for each server that has a part of the keys."""
        return [self]

    def reader(self, database: int, key: bytes) -> KeyReader:
        """Reads one key in pages."""
        call = partial(self.connection.call, database=database)
        return KeyReader(call, key, PAGE_ITEMS, field_ttls=self.connection.has_field_ttls)

    def _until_one_process(self) -> Iterator[int]:
        """Repeat the loop's body if another process has taken over meanwhile: a cursor means nothing to that one."""
        for _ in range(_RESTARTS_MAX):
            yield (process := self.connection.process())
            if process == self.connection.process():
                return
            self._report.notify(f"{self.connection.endpoint} may have failed over or restarted; scanning again")
        raise ServerError(f"{self.connection.endpoint}: the server keeps changing during a scan; name a single server")

    def scan(self, database: int, *options: bytes, count: int = _SCAN_KEYS) -> Iterator[list[bytes]]:
        """The pages of a SCAN with these options."""
        for process in self._until_one_process():
            cursor = b""
            while cursor != b"0" and (not cursor or process == self.connection.process()):
                words = (b"SCAN", cursor or b"0", *options, b"COUNT", b"%d" % count)
                try:
                    cursor, keys = self.connection.call(*words, database=database)
                except ServerError as error:
                    if error.code == "RESIDENCY" and not cursor:
                        return  # the region has no key of this database
                    if error.code != "ERR" or process == self.connection.process():
                        raise
                    break
                yield keys

    def entries(self, databases: Sequence[int] | None = None) -> Iterator[Entry]:
        """All keys with their values, once each. This is no snapshot."""
        with KeySet() as seen:
            for database, keys in self.key_batches(databases):
                yield from (
                    each for each in self.read(database, seen.add_new(database, keys)) if each.value is not None
                )

    def delete_keys(self, batches: Iterable[tuple[int, list[bytes]]] | None = None) -> None:
        """Delete some `key_batches`, by default all. Unlike FLUSHDB it takes short steps, and the checkpoints stay."""
        for database, keys in self.key_batches() if batches is None else batches:
            for reply in self.connection.pipeline([(b"DEL", key) for key in keys], database):
                self.connection.checked(reply)

    def size(self) -> int:
        """The number of keys, roughly; 0 if it is unknown."""
        fields = (field for each in self.servers() for field in each.connection.info(b"keyspace").values())
        return sum(int(each[5:].partition(",")[0]) for each in fields if each.startswith("keys="))

    def size_bytes(self) -> int | None:
        """The size of the server's data in its own format, roughly; None if it does not tell."""
        if "everwrite_version" in self.connection.server_info:
            return None  # a node's figures leave out the other shards
        return sum(int(each.connection.info(b"memory").get("used_memory", 0)) for each in self.servers()) or None

    def read(self, database: int, keys: Sequence[bytes], large: dict[bytes, bytes] | None = None) -> list[Entry]:
        """An entry for each key. It has no value if the key does not exist or cannot be read.

        With `large`, collections of more than one page are not read: it gets their types, and their values are b"".
        """
        if not keys:
            return []
        kinds = self._types(database, keys)
        commands = [words for key in keys for words in (_first_read(key, kinds[key]), self.expiry_command(key))]
        replies = self.connection.pipeline(commands, database)
        values: dict[bytes, Any] = dict(zip(keys, replies[::2], strict=True))
        sizes = {key: reply for key, reply in values.items() if not (reply is None or isinstance(reply, bytes))}
        for key in sizes:
            if kinds[key] == b"string":
                self.connection.check_permission(sizes[key])
        if large is not None:
            large |= {key: kinds[key] for key, size in sizes.items() if isinstance(size, int) and size > PAGE_ITEMS}
            values |= {key: b"" for key in sizes if key in large}
            sizes = {key: size for key, size in sizes.items() if key not in large}
        values |= self._collections(database, sizes, kinds)
        return [self.entry(database, key, values[key], expiry) for key, expiry in zip(keys, replies[1::2], strict=True)]

    def read_present(
        self, database: int, keys: Sequence[bytes], large: dict[bytes, bytes] | None = None
    ) -> list[Entry]:
        """As `read`, for keys that are not transferred. The value of an unreadable one is empty."""
        report = self._report
        self._report = unreadable = Report(lambda _: None)
        try:
            entries = self.read(database, keys, large)
        finally:
            self._report = report
        return [each._replace(value=b"") if unreadable.has_skipped(each) else each for each in entries]

    def _types(self, database: int, keys: Sequence[bytes]) -> dict[bytes, Any]:
        replies = self.connection.pipeline([(b"TYPE", key) for key in keys], database)
        for reply in replies if ErrorReply in map(type, replies) else ():
            self.connection.check_permission(reply)
        return dict(zip(keys, replies, strict=True))

    @cached_property
    def _has_expiry_time(self) -> bool:
        connection = self.connection
        if connection.is_at_least((7, 0)) is False:
            return False
        return connection.in_cluster_mode or isinstance(connection.pipeline([(b"PEXPIRETIME", b"")])[0], int)

    def expiry_command(self, key: bytes) -> Words:
        """The command whose reply `entry` takes."""
        return b"PEXPIRETIME" if self._has_expiry_time else b"PTTL", key

    def entry(self, database: int, key: bytes, value: Value | None, expiry: Any) -> Entry:
        """The entry of a value and the reply to `expiry_command`."""
        if isinstance(value, bytes) and "everwrite_version" not in self.connection.server_info:
            value = hyperloglog.from_redis(value)
        if expiry == -1:
            return Entry(database, key, value)
        if self.connection.checked(expiry) < 0:
            return Entry(database, key, None)
        return Entry(database, key, value, expiry if self._has_expiry_time else int(time.time() * 1000) + expiry)

    def read_without_dump(self, database: int, key: bytes, kind: bytes, reply: Any = None) -> Value | None:
        """The value in a `reply` to `whole_command`, or without one from pages. None if it is gone or was reported."""
        reader, form = self.reader(database, key), BY_NAME[kind]
        value: Value | None
        try:
            if reply is None and form.size_command != Form.size_command:
                for _ in self._until_one_process():
                    value = form.joined(reader)
            else:
                value = form.parse(reader, self.connection.checked(reply))
            return value
        except (ServerError, RdbError) as error:
            if self.connection.call(b"TYPE", key, database=database) != b"none":
                self._report.skip(Entry(database, key, None), str(error))
            return None

    def libraries(self) -> dict[bytes, bytes]:
        """The code of the function libraries by name. Raises AuthenticationError if the user may not list them."""
        if self.connection.is_at_least((7, 0)) is False:
            return {}
        [reply] = self.connection.pipeline([(b"FUNCTION", b"LIST", b"WITHCODE")])
        if not isinstance(reply, ErrorReply):
            return {each[b"library_name"]: each[b"library_code"] for each in map(as_map, reply)}
        if self.connection.info(b"memory").get("number_of_libraries", "0" * is_unknown_command(reply)) != "0":
            text = f"{self.connection.endpoint}: the functions cannot be read ({reply})"
            if str(reply).startswith("NOPERM"):
                raise AuthenticationError(f"{text}: the user needs +function|list")
            self._report.skip(None, text)
        return {}

    def _collections(
        self, database: int, sizes: dict[bytes, Any], kinds: dict[bytes, Any]
    ) -> dict[bytes, Value | None]:
        values: dict[bytes, Value | None] = dict.fromkeys(sizes)
        small = []
        for key, size in sizes.items():
            if (kind := kinds[key]) in WITHOUT_FORMAT:
                self._report.skip(Entry(database, key, None), why_without_format(kind.decode()))
            elif isinstance(size, int) and size > PAGE_ITEMS:
                values[key] = self.read_without_dump(database, key, kind)
            elif size or kind != b"none":
                small.append((kind, key))
        dumps = self.connection.pipeline([(b"DUMP", key) for _, key in small], database) if small else []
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
        return values


def _first_read(key: bytes, kind: bytes) -> Words:
    """The command for a string's value, or another key's size. GET of any other type would count as an error."""
    return b"GET" if kind == b"string" else BY_NAME[kind].size_command if kind in BY_NAME else b"EXISTS", key
