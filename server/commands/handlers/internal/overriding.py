"""EW.OVERRIDE: the new owner of a key cancels the late writes of a former one, and keeps them in a *late record*.

The record is a hidden hash in the key's partition. Its fields are the late changes and states, named by their dots,
the owner's state and context from before the first override, and the keys to which late transactions were applied.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final, cast

import msgspec

from everwrite.api.database import Database, open_database
from everwrite.bindings import contents
from everwrite.bindings.late_writes import removed_between, written_after
from everwrite.bindings.override_notices import announce_override
from everwrite.bindings.overrides import key_positions, override, override_page, replay
from everwrite.crdt.clock import covers, merge
from everwrite.crdt.database_keys import LATE_MARK
from everwrite.crdt.need import LateWrite
from everwrite.errors import ClockDriftError, ReadOnlyError, TooLargeError, translating
from everwrite.fs.scratch_files import ScratchFiles
from everwrite.server.commands.resp.arguments import SYNTAX, CommandError
from everwrite.server.replication.protocol.stable_positions import lack_of_writes
from everwrite.types.content import NO_CONTENT, KeyContent
from everwrite.types.table import types_with

if TYPE_CHECKING:
    from everwrite.replica.store import Store
    from everwrite.server.commands.handlers.store_calls import StoreCall

__all__ = ["Override", "late_values", "override_key", "run_override", "scratch_store"]

KEPT_BYTES_MAX: Final = 32 << 20
KEPT_ELEMENTS_MAX: Final = 100_000
PAGE_BYTES: Final = 256 << 10
_APPLIED: Final = b"applied/"
_BASE: Final = b"base"
_CONTEXT: Final = b"context"
_USER_SPACE: Final = b"\2"
_Elements = tuple[tuple[bytes, bytes], ...]
_CURSOR: Final = msgspec.msgpack.Decoder(tuple[bytes, dict[int, int]])


class Override(msgspec.Struct, array_like=True, frozen=True):
    """Late `writes` of one key, beyond the fence's `cut`. Without the name of a `record`, they are not kept.

    `positions` cover the key's other late writes, so that it is rewritten only once. `adopts`: they are states, and
    take effect. `cursor`: the reply to the previous step. `announces`: replicas journal concurrent writes.
    """

    writes: list[LateWrite]
    cut: dict[int, int]
    record: bytes = b""
    positions: dict[int, int] = {}
    adopts: bool = False
    cursor: bytes = b""
    announces: bool = False


def run_override(call: StoreCall) -> object:
    """EW.OVERRIDE key payload [ADOPT]. The reply is that of `override_key`."""
    with translating(msgspec.DecodeError, CommandError, "ERR EW.OVERRIDE: the payload is malformed: "):
        asked = msgspec.msgpack.decode(call.args[2], type=Override)
    if call.args[3:] != [b"ADOPT"] * asked.adopts:
        raise CommandError(SYNTAX)
    keys = {write.key for write in asked.writes}
    if len(keys) != 1 or not min(keys).endswith(call.args[1]) or not (asked.record or LATE_MARK).startswith(LATE_MARK):
        raise CommandError("ERR EW.OVERRIDE: the payload is about another key")
    dots = [*asked.positions.items(), *((write.origin, write.timestamp) for write in asked.writes)]
    if not all(0 < each < 1 << 64 for dot in dots for each in dot):
        raise CommandError("ERR EW.OVERRIDE: the payload has a write without a valid dot")
    if lack_of_writes(cast("Database", call.store), asked.cut):
        raise CommandError("TRYAGAIN this node lacks writes from before the fence")
    table = call.host.home_table if asked.adopts and call.host is not None else None
    # An adoption runs although its keys are not served, and would rewrite the late writes of an earlier fence.
    if table is not None and any(move and table.has_late_writes(move) for move in table.moves_of(keys)):
        raise CommandError("TRYAGAIN this node may have late writes from before the fence")
    try:
        return override_key(call.store, min(keys), asked)
    except msgspec.DecodeError:
        raise CommandError("ERR EW.OVERRIDE: the cursor is malformed") from None
    except (ClockDriftError, ReadOnlyError) as error:
        call.abort()
        raise CommandError(f"TRYAGAIN {error}") from None


def override_key(store: Store, key: bytes, asked: Override) -> int | bytes:
    """Carry out an `Override`, or its next step. Idempotent.

    Returns the cursor of the next step; after the last one 1, or 0 if late writes had taken effect in this store.
    """
    late = merge(asked.positions, *({write.origin: write.timestamp} for write in asked.writes))
    context, floors, elements = key_positions(store, key)
    fields = {} if asked.adopts else {_field_of(write): write.body for write in asked.writes}
    for write in asked.writes:
        fields[_APPLIED + _field_of(write)] = msgspec.msgpack.encode(write.applied) if write.applied else b""
    reply: int | bytes = 1
    if not covers(floors, late):
        base = b""
        if asked.announces:
            announce_override(store, key, merge(context, late))
        if asked.adopts:
            with scratch_store(store) as scratch:
                for state in (store.key_state(_USER_SPACE + key), *(write.body for write in asked.writes)):
                    replay(scratch, state)
                override(store, key, late, scratch)
                base, context = scratch.key_state(_USER_SPACE + key), merge(context, late)
        else:
            if elements <= KEPT_ELEMENTS_MAX and not asked.cursor:
                with suppress(TooLargeError):
                    base = store.key_state(_USER_SPACE + key)
            cursor = _CURSOR.decode(asked.cursor) if asked.cursor else None
            if cursor := override_page(store, key, late, cursor, PAGE_BYTES):
                reply = msgspec.msgpack.encode(cursor)
            elif not covers(merge(floors, asked.cut), {each: context[each] for each in late if each in context}):
                reply = 0
        fields |= {_BASE: base, _CONTEXT: msgspec.msgpack.encode(context)}
    kept = tuple((name, value) for name, value in fields.items() if 0 < len(value) <= KEPT_BYTES_MAX)
    if asked.record and kept:
        contents.add_content(store, asked.record, KeyContent("map", kept))
    return reply


def late_values(
    key: bytes, fields: dict[bytes, bytes], cut: Mapping[int, int], scratch: Store, original: Store
) -> tuple[str, _Elements, list[bytes], _Elements | None]:
    """A key's kind and `written_after` in the former owner's history, its `LateWrite.applied`, and removed elements.

    `fields` are those of its record. The removed elements are None if the key was too large to keep. The stores
    `scratch` and `original` must lack the key.
    """
    base, context = fields.pop(_BASE, None), fields.pop(_CONTEXT, None)
    dots = {
        name: {int.from_bytes(name[8:16]): int.from_bytes(name[:8])}
        for name in sorted(fields)
        if not name.startswith(_APPLIED)
    }
    history = merge(cut, *dots.values())
    if base is not None:
        replay(scratch, base, history)
        replay(original, base, history)
    for name, dot in dots.items():
        if not covers(key_positions(scratch, key)[0], dot):
            replay(scratch, fields[name], history)
    owned = merge(cut, msgspec.msgpack.decode(context, type=dict[int, int]) if context else {})
    lists = [fields.get(_APPLIED + name) for name, dot in dots.items() if not covers(owned, dot)]
    applied = {each for names in lists if names for each in msgspec.msgpack.decode(names, type=list[bytes])}
    content, written = contents.read_content(scratch, key), written_after(scratch, key, owned)
    kind = (contents.read_content(original, key) if content == NO_CONTENT else content).kind
    # An overwritten part of a document has lost its old elements too.
    paths = tuple(path for path, _ in written) if kind in types_with("nested") else ()
    removed = tuple(each for each in removed_between(original, scratch, key) if not each[0].startswith(paths))
    return kind, written, sorted(applied), None if base is None and context else removed


def scratch_store(like: Store) -> Database:
    """An empty store in memory, at the time of another."""
    return open_database("/scratch", "os", files=ScratchFiles(), background=False, now_ms=like.wall_ms())


def _field_of(write: LateWrite) -> bytes:
    return write.timestamp.to_bytes(8) + write.origin.to_bytes(8) + bytes([write.is_state])
