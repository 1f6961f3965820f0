"""The commands that apply changes of a stream's elements (docs/internals/formats/stream.md) to a stream in Redis."""

import struct
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec

from everwrite.server.commands.rdb.commands import Command, with_items
from everwrite.server.commands.rdb.key_reader import as_map
from everwrite.server.commands.rdb.values import StreamId, parse_id
from everwrite.server.commands.types.forms import Ask

__all__ = ["StreamEdit", "StreamState", "read_stream_state"]

_ENTRY, _GROUP, _CONSUMER, _PENDING, _ACKNOWLEDGED = range(1, 6)
_ID: Final = struct.Struct(">QQ")
# XSETID takes 0-0 for "unchanged".
_LOWEST: Final = 0, 1
# A stream that has more entries behind a late one is copied whole.
REWOUND_ENTRIES_MAX = 10_000
_DELIVERY: Final = struct.Struct("<qq")


class StreamState(msgspec.Struct, array_like=True):
    """The counters of a stream in the target, and each group's last delivered ID and number of entries read."""

    last: StreamId = (0, 0)
    deleted: StreamId = (0, 0)
    added: int = 0
    groups: dict[bytes, tuple[StreamId, int] | None] = {}


def read_stream_state(key: bytes, ask: Ask) -> StreamState | None:
    """None if the target has no such stream."""
    summary, groups = ask([(b"XINFO", b"STREAM", key), (b"XINFO", b"GROUPS", key)])
    if not (isinstance(summary, list) and isinstance(groups, list)):
        return None
    info = as_map(summary)
    last, deleted = parse_id(info[b"last-generated-id"]), parse_id(info[b"max-deleted-entry-id"])
    return StreamState(last, deleted, info[b"entries-added"], {as_map(each)[b"name"]: None for each in groups})


class StreamEdit:
    """The `elements` of one event, for a stream in `state`, which `commands` updates.

    `repeats_ids` tells that entries of several regions share an ID; the target gets one of them. `rewinds` tells that
    the end of the stream is written again.
    """

    def __init__(self, key: bytes, elements: Mapping[bytes, list[bytes] | None], state: StreamState) -> None:
        self._key, self._state = key, state
        self._entries: dict[StreamId, list[bytes]] = {}
        self._removed: set[StreamId] = set()
        self._groups: dict[bytes, list[bytes] | None] = {}
        self._consumers: dict[tuple[bytes, bytes], bool] = {}
        self._pending: dict[tuple[bytes, StreamId], list[bytes] | None] = {}
        self.repeats_ids = False
        self.rewinds: list[Command] = []
        for name, values in sorted(elements.items()):
            self._take(name[0], name[1:], values)

    def _take(self, tag: int, name: bytes, values: list[bytes] | None) -> None:
        if tag == _ENTRY and values is None:
            self._removed.add(_id_of(name))
        elif tag == _ENTRY and values is not None:
            self.repeats_ids |= self._entries.setdefault(_id_of(name), values) is not values
        elif tag == _GROUP:
            self._groups[name] = values
        else:
            end = 4 + int.from_bytes(name[:4], "big")
            if tag == _CONSUMER:
                self._consumers[name[4:end], name[end:]] = values is not None
            elif tag == _PENDING or values is not None:
                self._pending[name[4:end], _id_of(name[end:])] = None if tag == _ACKNOWLEDGED else values

    def prepare(self, ask: Ask, *, may_rewind: bool) -> bool:
        """Whether `commands` can add all entries.

        Redis cannot insert an entry that has arrived late, so those behind it are deleted and added again.
        """
        key, state = self._key, self._state
        earlier = [each for each in self._entries if each <= state.last]
        found = dict(zip(earlier, ask([(b"XRANGE", key, _text(each), _text(each)) for each in earlier]), strict=True))
        if not all(isinstance(reply, list) for reply in found.values()):
            return False
        self.repeats_ids |= any(reply and reply[0][1] != self._entries[each] for each, reply in found.items())
        if (late := min((each for each, reply in found.items() if not reply), default=None)) is None:
            return True
        if not may_rewind or late <= _LOWEST:
            return False
        [tail] = ask([(b"XRANGE", key, _text(late), b"+", b"COUNT", b"%d" % (REWOUND_ENTRIES_MAX + 1))])
        if not isinstance(tail, list) or len(tail) > REWOUND_ENTRIES_MAX:
            return False
        before = (late[0], late[1] - 1) if late[1] else (late[0] - 1, 2**64 - 1)
        self.rewinds = [
            *with_items((b"XDEL", key), [name for name, _ in tail]),
            # The last ID cannot go below the highest deleted one.
            (b"XSETID", key, _text(state.last), b"MAXDELETEDID", _text(_LOWEST)),
            (b"XSETID", key, _text(before)),
        ]
        self._entries |= {parse_id(name): fields for name, fields in tail if parse_id(name) not in self._removed}
        state.last, state.deleted = before, _LOWEST
        return True

    def commands(self, summary: Sequence[Any] | None, *, creates: bool) -> Iterator[Command]:
        """`summary` is the event's value."""
        key, state = self._key, self._state
        yield from self.rewinds
        # XCLAIM needs its entry, so a pending entry that has been removed exists for a moment.
        wanted = self._entries.keys() | {each for (_, each), values in self._pending.items() if values}
        added = sorted(each for each in wanted if each > state.last)
        removed = sorted({*added, *(each for each in self._removed if each <= state.last)} - self._entries.keys())
        for each in added:
            yield b"XADD", key, _text(each), *self._entries.get(each, (b"", b""))
            state.last, state.added = each, state.added + 1
        if creates and not added:
            yield b"XGROUP", b"CREATE", key, b"export", b"0", b"MKSTREAM"
            yield b"XGROUP", b"DESTROY", key, b"export"
        if summary and (tuple(summary[0]), summary[2]) != (state.last, state.added):
            state.last, state.added = tuple(summary[0]), summary[2]
            yield b"XSETID", key, _text(state.last), b"ENTRIESADDED", state.added
        yield from self._group_commands()
        yield from self._delivery_commands()
        yield from self._removals(removed, summary)

    def _removals(self, removed: list[StreamId], summary: Sequence[Any] | None) -> Iterator[Command]:
        key, state = self._key, self._state
        first = _id_of(summary[3][1:]) if summary and summary[3] else None
        # Unlike a trim, XDEL raises the highest deleted ID, which hides the lag of groups.
        deleted = [each for each in removed if not summary or (first and each > first) or each == tuple(summary[1])]
        if deleted:
            yield from with_items((b"XDEL", key), [*map(_text, deleted)])
            state.deleted = max(state.deleted, deleted[-1])
        if len(deleted) < len(removed):
            yield b"XTRIM", key, *((b"MINID", _text(first)) if first else (b"MAXLEN", b"0"))
        if summary and tuple(summary[1]) != state.deleted:
            state.deleted = tuple(summary[1])
            yield b"XSETID", key, _text(state.last), b"MAXDELETEDID", _text(state.deleted)

    def _group_commands(self) -> Iterator[Command]:
        key, groups = self._key, self._state.groups
        for name, values in self._groups.items():
            if values is None and name in groups:
                del groups[name]
                yield b"XGROUP", b"DESTROY", key, name
            elif values is not None and groups.get(name) != (position := _position_of(values)):
                action, groups[name] = b"SETID" if name in groups else b"CREATE", position
                yield b"XGROUP", action, key, name, _text(position[0]), b"ENTRIESREAD", position[1]
        for (group, name), exists in self._consumers.items():
            if group in groups:
                yield b"XGROUP", b"CREATECONSUMER" if exists else b"DELCONSUMER", key, group, name

    def _delivery_commands(self) -> Iterator[Command]:
        acknowledged: dict[bytes, list[bytes]] = {}
        for (group, entry), values in self._pending.items():
            if group not in self._state.groups:
                continue
            if values is None:
                acknowledged.setdefault(group, []).append(_text(entry))
                continue
            times, counts = zip(*map(_DELIVERY.unpack_from, values), strict=True)
            yield (
                b"XCLAIM", self._key, group, values[-1][_DELIVERY.size :], b"0", _text(entry),
                b"TIME", times[-1], b"RETRYCOUNT", max(counts), b"FORCE", b"JUSTID",
            )  # fmt: skip
        for group, entries in acknowledged.items():
            yield from with_items((b"XACK", self._key, group), entries)


def _position_of(values: list[bytes]) -> tuple[StreamId, int]:
    records = [msgspec.msgpack.decode(each) for each in values]
    epoch = max(record[0] for record in records)
    newest = [record for record in records if record[0] == epoch]
    return max(_id_of(each[2]) for each in newest), max(-1 if each[3] is None else each[3] for each in newest)


def _id_of(data: bytes) -> StreamId:
    return _ID.unpack_from(data)


def _text(entry: StreamId) -> bytes:
    return b"%d-%d" % entry
