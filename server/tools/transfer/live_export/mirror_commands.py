"""Turns the events of a live export into Redis commands."""

from __future__ import annotations

import re
import time
import zlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain, count
from typing import Any, Final, NamedTuple

import msgspec

from everwrite.client.replies import ErrorReply
from everwrite.crdt.placement import key_slot
from everwrite.feed.events import Change
from everwrite.server.commands.rdb import hyperloglog, redis_json
from everwrite.server.commands.rdb.commands import Command, with_items, write_hash, write_set, write_zset
from everwrite.server.commands.rdb.types import commands_of
from everwrite.server.commands.rdb.values import Hash, Set, SortedSet
from everwrite.server.tools.transfer.checkpoint import EXPORT_CHECKPOINT
from everwrite.server.tools.transfer.live_export.mirror_feed import entry_of
from everwrite.server.tools.transfer.live_export.mirror_index import Known, MirrorIndex
from everwrite.server.tools.transfer.live_export.mirror_json import can_address, changes_to, edit_document
from everwrite.server.tools.transfer.live_export.mirror_lists import edit_list
from everwrite.server.tools.transfer.live_export.mirror_streams import StreamEdit, StreamState, read_stream_state
from everwrite.server.tools.transfer.live_export.mirror_strings import edit_sketch, write_ranges
from everwrite.server.tools.transfer.live_export.mirror_target import NO_FIELD_TTLS, MirrorTarget
from everwrite.server.tools.transfer.report import Report

__all__ = ["Translation", "Translator", "failure_of", "may_fail"]

_REMOVALS: Final = {"hash": b"HDEL", "set": b"SREM", "zset": b"ZREM"}
_EDITED: Final = frozenset({*_REMOVALS, "list", "stream", "json"})
_ARRAY_EDITS: Final = (b"JSON.ARRAPPEND", b"JSON.ARRINSERT", b"JSON.ARRPOP", b"JSON.ARRTRIM")
# A copy that expires sooner might be gone before its edits arrive.
_EDITED_LIFE_MS_MIN: Final = 60_000


class _NeedsWholeKey(Exception):
    """An update cannot be applied to what the target has."""


class Translation(NamedTuple):
    """The `commands` by key, and the `stale` keys, whose updates need the whole key instead.

    Attributes:
        staged: The keys whose copies are still under their `_staging_name` afterwards.
        rewinds: Whether the end of a stream is written again.
    """

    commands: dict[bytes, list[Command]]
    stale: list[bytes]
    staged: list[bytes]
    rewinds: bool


def may_fail(words: Command) -> bool:
    """Whether a command can fail even though only the export writes to the target."""
    return words[0] in (b"EXISTS", b"JSON.SET", b"RENAME", b"XCLAIM", *_ARRAY_EDITS)


def failure_of(words: Command, reply: object) -> str:
    """Why a command has not done its job; empty if it has."""
    if isinstance(reply, ErrorReply):
        return str(reply)
    if words[0] == b"XCLAIM" and reply == []:
        return "a pending entry that was deleted from the stream is left out"
    return "a part of the key is missing" if words[0] in (b"EXISTS", b"JSON.SET") and not reply else ""


class Translator:
    """Keeps `index` as the target will be after the commands, and tells `report` what the target cannot hold."""

    def __init__(self, target: MirrorTarget, index: MirrorIndex, report: Report) -> None:
        self._target, self._index, self._report = target, index, report
        self._is_redis = "everwrite_version" not in target.connection.server_info
        self._now_ms, self._rewinds = 0.0, False

    def translate(
        self,
        events: Mapping[bytes, Change],
        staged: Collection[bytes],
        unfinished: Collection[bytes],
        *,
        trusts_target: bool,
    ) -> Translation:
        """The commands for `events`. More elements of the `unfinished` keys are to come.

        Such a key is built under another name, and replaces its old copy at the end. `staged` are those so far.
        `trusts_target`: a key that is missing in the index is current in the target, not left from an earlier snapshot.
        """
        self._now_ms, self._rewinds = time.time() * 1000, False
        known = {key: self._index.get(key) for key, event in events.items() if event.op == "update"}
        sketches = {key: self._index.get(key) for key, event in events.items() if event.type == "hyperloglog"}
        self._index.forget(key for key, event in events.items() if event.op != "update")
        if trusts_target:
            known.update(self._look_up([key for key, found in known.items() if found is None and key not in staged]))
        commands: dict[bytes, list[Command]] = {key: [(b"UNLINK", _staging_name(key))] for key in staged}
        stale, still_staged = [], {key for key in staged if key in unfinished and key not in events}
        for key, event in events.items():
            continues = key in staged and event.op == "update"
            # The first copy has no old key to replace.
            replaces = event.op == "set" and not (event.snapshot and trusts_target) and key[0] in self._target.databases
            name = _staging_name(key) if continues or (replaces and key in unfinished) else key[1:]
            try:
                its = self._commands(event, name, known.get(key) or sketches.get(key))
            except _NeedsWholeKey:
                stale.append(key)
                continue
            if name != key[1:] and key in unfinished:
                still_staged.add(key)
            elif continues:
                its.append((b"RENAME", name, key[1:]))
            commands[key] = its if name != key[1:] else commands.get(key, []) + its
        for key in still_staged - events.keys():
            del commands[key]
        return Translation(commands, stale, sorted(still_staged), self._rewinds)

    def _look_up(self, keys: Sequence[bytes]) -> Iterator[tuple[bytes, Known]]:
        """Lists are left out, since the target does not know their positions."""
        for database in {key[0] for key in keys}.intersection(self._target.databases):
            ask, its = partial(self._target.ask, database), [key for key in keys if key[0] == database]
            replies = ask([(name, key[1:]) for key in its for name in (b"TYPE", b"PEXPIRETIME")])
            for key, kind, expiry_ms in zip(its, replies[::2], replies[1::2], strict=True):
                name = self._target.connection.checked(kind).decode().replace(redis_json.TYPE_NAME, "json")
                state = read_stream_state(key[1:], ask) if name == "stream" else ()
                if name != "list" and state is not None and self._target.connection.checked(expiry_ms) != -2:
                    yield key, Known(name, expiry_ms if expiry_ms > 0 else None, msgspec.msgpack.encode(state))

    def _commands(self, event: Change, key: bytes, known: Known | None) -> list[Command]:
        """`key` is the name of the copy in the target."""
        database, expiry_ms = event.key[0], event.expires_at_ms
        is_gone = event.op == "delete" or (expiry_ms is not None and expiry_ms <= self._now_ms)
        if not is_gone and (refusal := self._target.refusal(database, event.type)):
            self._report.skip(entry_of(event.key), refusal)
            is_gone = True
        if is_gone:
            self._index.forget([event.key] if known else [])
            return [(b"UNLINK", key)] if database in self._target.databases else []
        if event.type == "hyperloglog":
            return self._write_sketch(event, key, known)
        if event.op == "set" and event.type not in _EDITED:
            return [_set(key, event.value, expiry_ms), *(write_ranges(key, event.elements) if event.elements else ())]
        if (array_edits := self._edit_root_array(event, key)) is not None:
            self._index.put(event.key, Known(event.type, expiry_ms))
            return array_edits
        commands: list[Command] = []
        if event.op == "set":
            commands.append((b"UNLINK", key))
        elif known is None or known.type != event.type or (known.expiry_ms and known.expiry_ms <= self._now_ms):
            raise _NeedsWholeKey
        elif known.expiry_ms and known.expiry_ms != expiry_ms:
            # The copy may expire under its old TTL before this arrives.
            commands += [(b"EXISTS", key), *[(b"PERSIST", key)] * (not expiry_ms)]
        edits, state = self._edits(event, key, known)
        self._index.put(event.key, Known(event.type, expiry_ms, state))
        # Each time, since the edits may have created the key anew.
        return commands + edits + ([(b"PEXPIREAT", key, expiry_ms)] if expiry_ms else [])

    def _edit_root_array(self, event: Change, key: bytes) -> list[Command] | None:
        """The feed gives a document that is an array whole at each change. None: it has to be written so."""
        is_array = event.type == "json" and event.op == "set" and (event.value or b"").startswith(b"[")
        if not is_array or event.snapshot or event.elements:
            return None
        ask, expiry_ms = partial(self._target.ask, event.key[0]), event.expires_at_ms
        if (edits := changes_to(key, b"$", event.value, ask)) is None:
            return None
        [old_expiry_ms] = ask([(b"PEXPIRETIME", key)])
        if old_expiry_ms == -1:
            return edits + ([(b"PEXPIREAT", key, expiry_ms)] if expiry_ms else [])
        if isinstance(old_expiry_ms, int) and old_expiry_ms > self._now_ms + _EDITED_LIFE_MS_MIN:
            return [*edits, (b"PEXPIREAT", key, expiry_ms) if expiry_ms else (b"PERSIST", key)]
        return None

    def _write_sketch(self, event: Change, key: bytes, known: Known | None) -> list[Command]:
        registers = ((name, each) for name, values in (event.elements or {}).items() for each in values)
        string, expiry_ms = hyperloglog.string_of(registers), event.expires_at_ms
        if not self._is_redis:
            return commands_of(key, string, expiry_ms or 0)
        if not event.snapshot:
            self._index.put(event.key, Known(event.type, expiry_ms, string))
        if (
            known
            and known[:2] == (event.type, expiry_ms)
            and (edits := edit_sketch(key, known.state, string)) is not None
        ):
            return edits + ([(b"PEXPIREAT", key, expiry_ms)] if expiry_ms else [])
        return [_set(key, string, expiry_ms)]

    def _edits(self, event: Change, key: bytes, known: Known | None) -> tuple[list[Command], bytes]:
        elements, ask = event.elements or {}, partial(self._target.ask, event.key[0])
        if event.type == "string":
            return write_ranges(key, elements), b""
        if event.type == "list":
            return [*edit_list(key, elements, self._index.items(event.key), ask)], b""
        if event.type == "json":
            if not all(map(can_address, elements)):
                raise _NeedsWholeKey
            return [*edit_document(key, event.value, elements, ask)], b""
        if event.type != "stream":
            return [*self._edit_members(event, key, elements)], b""
        state = msgspec.msgpack.decode(known.state, type=StreamState) if known else StreamState()
        edit = StreamEdit(key, elements, state)
        appends = edit.prepare(ask, may_rewind=self._is_redis)
        self._rewinds |= bool(edit.rewinds)
        if not appends and not event.part:
            raise _NeedsWholeKey
        if edit.repeats_ids or not appends:
            self._report.skip(entry_of(event.key), "regions have added entries with the same ID; Redis holds only one")
        return [*edit.commands(event.value, creates=known is None)], msgspec.msgpack.encode(state)

    def _edit_members(self, event: Change, key: bytes, elements: dict[bytes, Any]) -> Iterator[Command]:
        ttls = event.fields_expire_at_ms or {}
        live = {
            name: value
            for name, value in elements.items()
            if value is not None and not 0 < ttls.get(name, 0) <= self._now_ms
        }
        ttls = {name: at for name, at in ttls.items() if name in live}
        if ttls and not self._target.connection.has_field_ttls:
            self._report.skip(entry_of(event.key), NO_FIELD_TTLS)
            ttls = {}
        if live and event.type == "hash":
            yield from write_hash(key, Hash(live, ttls))
        elif live:
            yield from write_set(key, Set([*live])) if event.type == "set" else write_zset(key, SortedSet(live))
        if len(live) < len(elements) and event.op == "update":
            yield from with_items((_REMOVALS[event.type], key), [*elements.keys() - live.keys()])


def _set(key: bytes, value: Any, expiry_ms: int | None) -> Command:
    return (b"SET", key, value, b"PXAT", expiry_ms) if expiry_ms else (b"SET", key, value)


def _staging_name(key: bytes) -> bytes:
    """A name in the same slot. It has the key's hash tag if it can, since a proxy may have its own hash function."""
    name, slot = key[1:], key_slot(key[1:])
    tag = found[1] if (found := re.match(rb"[^{]*\{([^}]+)\}", name)) else name
    tags = chain([tag], (b"%d" % number for number in count()))
    names = (b"%b:part:%08x{%b}" % (EXPORT_CHECKPOINT, zlib.crc32(name), each) for each in tags)
    return next(each for each in names if key_slot(each) == slot)
