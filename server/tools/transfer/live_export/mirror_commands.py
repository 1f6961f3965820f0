"""Turns the events of a live export into Redis commands."""

import re
import time
import zlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain, count
from typing import Final, NamedTuple

import msgspec

from everwrite.client.replies import ErrorReply
from everwrite.crdt.placement import key_slot
from everwrite.feed.events import Change
from everwrite.server.commands.rdb.commands import Command
from everwrite.server.commands.types.form_table import BY_EVENT, BY_NAME, event_name_of
from everwrite.server.commands.types.forms import Export, NeedsWholeKey
from everwrite.server.tools.transfer.checkpoint import EXPORT_CHECKPOINT
from everwrite.server.tools.transfer.live_export.mirror_feed import entry_of
from everwrite.server.tools.transfer.live_export.mirror_index import Known, MirrorIndex
from everwrite.server.tools.transfer.live_export.mirror_target import MirrorTarget
from everwrite.server.tools.transfer.report import Report
from everwrite.types.table import types_with

__all__ = ["Translation", "Translator", "edits_document", "failure_of", "may_fail"]

_COMPARED: Final = {name for name, form in BY_EVENT.items() if form and form.compares_copies}
_ARRAY_EDITS: Final = (b"JSON.ARRAPPEND", b"JSON.ARRINSERT", b"JSON.ARRPOP", b"JSON.ARRTRIM")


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


def edits_document(words: Command) -> bool:
    """Whether a command depends on the target's copy of a JSON document."""
    return words[0] in _ARRAY_EDITS or (words[0] == b"JSON.SET" and words[2] != b"$")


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
        # Documents whose edits have failed. They are written whole, since the same edits could fail again.
        self.failed_documents: set[bytes] = set()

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
        compared = {key: self._index.get(key) for key, event in events.items() if event.type in _COMPARED}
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
                its = self._commands(event, name, known.get(key) or compared.get(key))
            except NeedsWholeKey:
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
        for database in {key[0] for key in keys}.intersection(self._target.databases):
            ask, its = partial(self._target.ask, database), [key for key in keys if key[0] == database]
            replies = ask([(name, key[1:]) for key in its for name in (b"TYPE", b"PEXPIRETIME")])
            for key, kind, expiry_ms in zip(its, replies[::2], replies[1::2], strict=True):
                form = BY_NAME.get(self._target.connection.checked(kind))
                state = form and form.read_state(key[1:], ask)
                if form and state is not None and self._target.connection.checked(expiry_ms) != -2:
                    yield (
                        key,
                        Known(event_name_of(form), expiry_ms if expiry_ms > 0 else None, msgspec.msgpack.encode(state)),
                    )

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
        known = known if known and known.type == event.type else None
        export = Export(
            event, key, self._now_ms, self._is_redis, self._target.connection.has_field_ttls,
            partial(self._target.ask, database), lambda reason: self._report.skip(entry_of(event.key), reason),
            partial(self._index.items, event.key), *((known.state, known.expiry_ms) if known else (None, None)),
        )  # fmt: skip
        form = BY_EVENT[event.type]
        assert form is not None
        try:
            is_whole = event.key in self.failed_documents and event.type in types_with("nested")
            if is_whole or (commands := form.replacement(export)) is None:
                export.state = b""
                # The TTL each time, since the edits may have created the key anew.
                commands = [*_prepare(export), *form.edits(export), *export.expire()]
        finally:
            self._rewinds |= export.rewinds
        if export.state is not None:
            self._index.put(event.key, Known(event.type, expiry_ms, export.state))
        return commands


def _prepare(export: Export) -> list[Command]:
    """The commands that precede the edits of a copy. Raises NeedsWholeKey."""
    old_ms, expiry_ms = export.known_expiry_ms, export.event.expires_at_ms
    if export.event.op == "set":
        return [(b"UNLINK", export.key)]
    if export.known is None or (old_ms and old_ms <= export.now_ms):
        raise NeedsWholeKey
    if old_ms and old_ms != expiry_ms:
        # The copy may expire under its old TTL before this arrives.
        return [(b"EXISTS", export.key), *[(b"PERSIST", export.key)] * (not expiry_ms)]
    return []


def _staging_name(key: bytes) -> bytes:
    """A name in the same slot. It has the key's hash tag if it can, since a proxy may have its own hash function."""
    name, slot = key[1:], key_slot(key[1:])
    tag = found[1] if (found := re.match(rb"[^{]*\{([^}]+)\}", name)) else name
    tags = chain([tag], (b"%d" % number for number in count()))
    names = (b"%b:part:%08x{%b}" % (EXPORT_CHECKPOINT, zlib.crc32(name), each) for each in tags)
    return next(each for each in names if key_slot(each) == slot)
