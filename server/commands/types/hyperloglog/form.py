"""HyperLogLogs, which are strings in Redis. No command reads or writes their registers."""

import re
from typing import TYPE_CHECKING, Final

from everwrite.bindings import contents
from everwrite.server.commands.rdb import hyperloglog, payloads
from everwrite.server.commands.rdb.commands import Command
from everwrite.server.commands.rdb.values import Value
from everwrite.server.commands.types.forms import (
    Export,
)
from everwrite.server.commands.types.pages import Page
from everwrite.server.commands.types.strings.form import StringForm
from everwrite.types.content import KeyContent

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.commands.handlers.store_calls import StoreCall

_DENSE: Final = b"HYLL\0"
# Its top bit marks the count that Redis has cached as stale.
_STALE_AT: Final = 15
# Changes that are closer than the size of a command share one.
_CHANGED: Final = re.compile(rb"[^\0](?:\0{0,48}[^\0])*")


class SketchForm(StringForm):
    """Converts a HyperLogLog, whose value in Redis is a string."""

    kinds, compares_copies = ("hyperloglog",), True
    page_commands = ()

    def layout(self, value: bytes) -> Page:
        return Page(facts=[("Distinct elements", f"about {int(value):,}".encode())])

    def dump(self, call: StoreCall, key: bytes) -> bytes:
        return hyperloglog.string_of(contents.read_content(call.store, call.stored(key)).elements)

    def replacement(self, export: Export) -> list[Command]:
        event = export.event
        string = hyperloglog.string_of(
            (name, each) for name, values in (event.elements or {}).items() for each in values
        )
        if not export.is_redis:
            return [restore_command(export.key, string, event.expires_at_ms or 0)]
        export.state = None if event.snapshot else string
        if export.known and export.known_expiry_ms == event.expires_at_ms:
            edits = _edit_sketch(export.key, export.known, string)
            return [export.set(string)] if edits is None else edits + export.expire()
        return [export.set(string)]


def restore_command(key: bytes, string: bytes, expiry_ms: int) -> Command:
    """SET would make it a plain string."""
    return b"RESTORE", key, b"%d" % expiry_ms, payloads.dump(string), b"REPLACE", b"ABSTTL"


def restore_sketch(call: StoreCall, key: bytes, value: Value) -> bool:
    """Write a value to a key of this node if it is a HyperLogLog."""
    if not isinstance(value, bytes) or (registers := hyperloglog.registers_of(value)) is None:
        return False
    redis_hash = hyperloglog.has_redis_hash(value)
    content = KeyContent("hyperloglog", hyperloglog.elements_of(registers, redis_hash=redis_hash))
    contents.add_content(call.store, call.stored(key), content)
    return True


def sketch_hashes(store: Database, key: bytes, kind: str) -> set[bool]:
    """Whether a HyperLogLog has Redis's hash function; empty for a key of another kind."""
    return {_has_redis_hash(contents.read_content(store, key))} if kind == "hyperloglog" else set()


def _has_redis_hash(content: KeyContent) -> bool:
    return not all(name for name, _ in content.elements)  # an element without a name marks it


def _edit_sketch(key: bytes, before: bytes, after: bytes) -> list[Command] | None:
    """Turn one HyperLogLog into another; None unless both are dense, since a sparse one shifts."""
    if len(before) != len(after) or not (before.startswith(_DENSE) and after.startswith(_DENSE)):
        return None
    changed = (int.from_bytes(before) ^ int.from_bytes(after)).to_bytes(len(after))
    spans = [each.span() for each in _CHANGED.finditer(changed)]
    spans += [(_STALE_AT, _STALE_AT + 1)] * bool(spans)
    return [(b"SETRANGE", key, start, after[start:end]) for start, end in spans]
