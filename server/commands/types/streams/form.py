"""Streams as Redis has them."""

import time
from collections.abc import Iterator
from dataclasses import replace
from itertools import islice, zip_longest
from typing import TYPE_CHECKING, Any, Final

import msgspec

from everwrite.crdt.tokens import read_varint
from everwrite.server.commands.rdb.commands import Command
from everwrite.server.commands.rdb.key_reader import KeyReader, Words, as_map
from everwrite.server.commands.rdb.values import (
    Consumer,
    Group,
    Pending,
    RdbError,
    Stream,
    StreamId,
    parse_id,
)
from everwrite.server.commands.types.forms import (
    Ask,
    Export,
    Form,
    NeedsWholeKey,
    texts_footprint,
)
from everwrite.server.commands.types.pages import PAGE_ROWS, Page, PageReader
from everwrite.server.commands.types.streams.export import StreamEdit, StreamState, read_stream_state

if TYPE_CHECKING:
    from everwrite.server.commands.handlers.store_calls import StoreCall
    from everwrite.types.content import KeyContent


_REPEATED_ID: Final = "regions have added entries with the same ID, which Redis's format cannot hold"


class StreamForm(Form[Stream]):
    """Converts a stream, with its consumer groups."""

    name, kinds, holder, size_command = b"stream", ("stream",), Stream, b"XLEN"
    whole = b"XINFO", b"STREAM", None, b"FULL", b"COUNT", b"0"
    page_commands = (b"XRANGE", None, b"-", b"+"), (b"XREVRANGE", None, b"+", b"-"), (b"XINFO", b"GROUPS", None)

    def parse(self, reader: KeyReader, reply: list[Any]) -> Stream:
        info = as_map(reply)
        entries = [(parse_id(name), fields) for name, fields in info[b"entries"]]
        return _stream(entries, info, [_whole_group(as_map(group)) for group in info[b"groups"]])

    def write(self, key: bytes, value: Stream) -> Iterator[Command]:
        """The entries, the groups with their pending entries, and the counters."""
        entries = dict(value.entries)
        # XCLAIM needs its entry, so pending entries that have been removed exist for a moment.
        pending = {each.id for group in value.groups for consumer in group.consumers for each in consumer.pending}
        removed = sorted(pending - entries.keys())
        for entry_id in sorted([*entries, *removed]):
            yield b"XADD", key, b"%d-%d" % entry_id, *entries.get(entry_id, (b"", b""))
        if not entries and not removed:
            yield b"XGROUP", b"CREATE", key, b"restore", b"0", b"MKSTREAM"
            yield b"XGROUP", b"DESTROY", key, b"restore"
        for group in value.groups:
            yield from _write_group(key, group)
        yield b"XTRIM", key, *((b"MINID", b"%d-%d" % value.entries[0][0]) if entries else (b"MAXLEN", b"0"))
        for entry_id in removed:
            yield b"XDEL", key, b"%d-%d" % entry_id
        yield (
            b"XSETID", key, b"%d-%d" % value.last_id,
            b"ENTRIESADDED", b"%d" % value.entries_added, b"MAXDELETEDID", b"%d-%d" % value.max_deleted_id,
        )  # fmt: skip

    def footprint(self, value: Stream) -> int:
        return 256 + sum(8 + texts_footprint(fields[1::2]) for _, fields in value.entries)

    def check_loaded(self, call: StoreCall, content: KeyContent) -> None:
        call.run("xlen", call.args[1])  # fails on a malformed summary

    def comparable(self, value: Stream) -> object:
        groups = {
            group.name: (
                group.last_id,
                {
                    each.id: (consumer.name, each.deliveries)
                    for consumer in group.consumers
                    for each in consumer.pending
                },
            )
            for group in value.groups
        }
        return value.entries, value.last_id, groups

    def length(self, value: Stream) -> int:
        return len(value.entries)

    def head(self, value: Stream, count: int) -> Stream:
        return replace(value, entries=value.entries[:count], groups=[])

    def pages(self, reader: KeyReader) -> Iterator[Stream]:
        """Without the groups."""
        entries = _read_entries(reader)
        while page := [*islice(entries, reader.page_items)]:
            yield Stream(page, page[-1][0], (0, 0), len(page), [])

    def joined(self, reader: KeyReader) -> Stream:
        return _read_stream(reader, [*_read_entries(reader)])

    def paired(self, source: KeyReader, target: KeyReader) -> Iterator[tuple[Stream, Stream]]:
        yield from zip_longest(self.pages(source), self.pages(target), fillvalue=Stream([], (0, 0), (0, 0), 0, []))
        yield _read_stream(source, []), _read_stream(target, [])

    def element_row(self, name: bytes, value: bytes) -> tuple[bytes, ...]:
        if name[0] != 1:  # no entry; see docs/internals/formats/stream.md
            return ()
        row, at = [b"%d-%d" % (int.from_bytes(name[1:9]), int.from_bytes(name[9:17]))], read_varint(value, 0)[1]
        while at < len(value):
            size, at = read_varint(value, at)
            row.append(value[at : at + size])
            at += size
        return tuple(row)

    async def page(self, reader: PageReader, position: bytes) -> Page:
        entries = await reader.run(b"XRANGE", None, position or b"-", b"+", b"COUNT", PAGE_ROWS + 1)
        following = entries.pop()[0] if len(entries) > PAGE_ROWS else None
        newest = await reader.run(b"XREVRANGE", None, b"+", b"-", b"COUNT", PAGE_ROWS) if following else None
        groups = [as_map(group) for group in (await reader.run(b"XINFO", b"GROUPS", None) or ())[:PAGE_ROWS]]
        described = b"%(name)s: %(consumers)d consumers, %(pending)d pending, delivered up to %(last-delivered-id)s"
        return Page(
            facts=[("Group", described % group) for group in groups],
            columns=("ID", "Fields"),
            rows=[(entry_id, *fields) for entry_id, fields in entries],
            has_pairs=True,
            next=following,
            last=newest[-1][0] if newest else None,
        )

    def read_state(self, key: bytes, ask: Ask) -> object:
        return read_stream_state(key, ask)

    def edits(self, export: Export) -> list[Command]:
        state = StreamState() if export.known is None else msgspec.msgpack.decode(export.known, type=StreamState)
        edit = StreamEdit(export.key, export.event.elements or {}, state)
        appends = edit.prepare(export.ask, may_rewind=export.is_redis)
        export.rewinds = bool(edit.rewinds)
        if not appends and not export.event.part:
            raise NeedsWholeKey
        if edit.repeats_ids or not appends:
            export.skip("regions have added entries with the same ID; Redis holds only one")
        commands = [*edit.commands(export.event.value, creates=export.known is None)]
        export.state = msgspec.msgpack.encode(state)
        return commands


def _write_group(key: bytes, group: Group) -> Iterator[Command]:
    yield b"XGROUP", b"CREATE", key, group.name, b"%d-%d" % group.last_id, b"ENTRIESREAD", b"%d" % group.entries_read
    for consumer in group.consumers:
        yield b"XGROUP", b"CREATECONSUMER", key, group.name, consumer.name
        for each in consumer.pending:
            yield (
                b"XCLAIM", key, group.name, consumer.name, b"0", b"%d-%d" % each.id,
                b"TIME", b"%d" % each.delivered_ms, b"RETRYCOUNT", b"%d" % each.deliveries, b"FORCE", b"JUSTID",
            )  # fmt: skip


def _read_range(reader: KeyReader, command: Words, *before_count: bytes) -> Iterator[tuple[StreamId, list[Any]]]:
    """The rows of XRANGE or XPENDING, with their IDs."""
    start = b"-"
    while rows := reader.call(*command, start, b"+", *before_count, b"%d" % reader.page_items):
        yield from ((parse_id(row[0]), row[1:]) for row in rows)
        if len(rows) < reader.page_items:
            return
        ms, sequence = parse_id(rows[-1][0])
        start = b"%d-%d" % divmod((ms << 64) + sequence + 1, 1 << 64)


def _read_entries(reader: KeyReader) -> Iterator[tuple[StreamId, list[bytes]]]:
    previous = None
    for entry_id, (fields,) in _read_range(reader, (b"XRANGE", reader.key), b"COUNT"):
        if entry_id == previous:
            raise RdbError(_REPEATED_ID)
        yield (previous := entry_id), fields


def _read_stream(reader: KeyReader, entries: list[tuple[StreamId, list[bytes]]]) -> Stream:
    groups = read_groups(reader)
    return _stream(entries, as_map(reader.call(b"XINFO", b"STREAM", reader.key)), groups)


def read_groups(reader: KeyReader) -> list[Group]:
    """The consumer groups of a stream, with their pending entries."""
    return [_read_group(reader, as_map(group)) for group in reader.call(b"XINFO", b"GROUPS", reader.key)]


def _read_group(reader: KeyReader, info: dict[bytes, Any]) -> Group:
    name, now_ms = info[b"name"], int(time.time() * 1000)
    consumers = map(as_map, reader.call(b"XINFO", b"CONSUMERS", reader.key, name))
    pending = [
        (owner, Pending(entry_id, now_ms - idle_ms if idle_ms >= 0 else 0, deliveries))
        for entry_id, (owner, idle_ms, deliveries) in _read_range(reader, (b"XPENDING", reader.key, name))
    ]
    return _group(info, [Consumer(each[b"name"], now_ms - each[b"idle"], -1, []) for each in consumers], pending)


def _stream(entries: list[tuple[StreamId, list[bytes]]], info: dict[bytes, Any], groups: list[Group]) -> Stream:
    if len(dict(entries)) < len(entries):
        raise RdbError(_REPEATED_ID)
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
    pending = [(owner or b"", Pending(parse_id(name), ms, times)) for name, owner, ms, times in info[b"pending"]]
    return _group(info, consumers, pending)
