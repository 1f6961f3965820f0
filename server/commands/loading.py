"""EW.LOAD: writes a key of any kind from its elements, for `everwrite restore`.

Unlike DUMP's format, a payload can hold every kind of the engine, and a part of a large collection.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

import msgspec

from everwrite.bindings import access, contents, ordered_access
from everwrite.server.redis.arguments import OK, SYNTAX, CommandError, word

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.commands.store_calls import StoreCall

__all__ = ["Words", "commands_for", "load", "payloads_of"]

# One payload is written under the store's lock.
PAYLOAD_ELEMENTS: Final = 2000
PAYLOAD_BYTES: Final = 1 << 20
STREAM_SUMMARY: Final = b"\0"

Words = tuple[bytes, ...]


class _Payload(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """`elements` are as for `Database.reinstate`; a bounded counter has one, its minimum and the amount above it."""

    kind: str
    elements: list[tuple[bytes, bytes]]
    field_expiries_ms: dict[bytes, int] = {}
    expiry_ms: int | None = None


_DECODER: Final = msgspec.msgpack.Decoder(_Payload)


def commands_for(store: Database, stored: bytes, key: bytes, kind: str, *, keep: bool = False) -> list[Words]:
    """The idempotent commands that write the value and TTL of a `stored` key under the name `key`.

    With `keep`, a single command leaves an existing key alone and replies nil. Several always replace it.
    """
    # A plain value that is newer than its siblings makes the key a string.
    if kind == "string" and not contents.held_content(store, stored, "multi"):
        expiry = (b"PXAT", b"%d" % at_ms) if (at_ms := access.deadline(store, stored)) else ()
        return [(b"SET", key, store[stored], *expiry, *[b"NX"] * keep)]
    first, *more = payloads_of(store, stored, "multi" if kind == "string" else kind)
    mode = b"NX" if keep and not more else b"REPLACE"
    return [(b"EW.LOAD", key, mode, first), *((b"EW.LOAD", key, b"APPEND", each) for each in more)]


def payloads_of(store: Database, key: bytes, kind: str) -> list[bytes]:
    """The payloads that rebuild a key that is no string: the first with REPLACE or NX, the others with APPEND."""
    if kind == "bounded counter" and (state := ordered_access.bounded_state(store, key)) is not None:
        elements = [(b"%d" % state[1], b"%d" % (state[0] - state[1]))]
    elif kind == "multi":
        # One of them may be a plain value or a counter, from before the bucket kept siblings.
        elements = [(b"", each.value) for each in store.siblings(key).values]
    else:
        elements = list(store.map(key).pairs() if kind == "map" else contents.held_content(store, key, kind))
    # A stream's elements are only accepted together with its summary.
    shared = [each for each in elements if each[0] == STREAM_SUMMARY] if kind == "stream" else []
    payloads = [_Payload(kind, shared + chunk) for chunk in _chunks(elements)]
    if kind == "map":
        for payload in payloads:
            expiries = ((name, access.field_deadline(store, key, name)) for name, _ in payload.elements)
            payload.field_expiries_ms = {name: at for name, at in expiries if at}
    payloads[-1].expiry_ms = access.deadline(store, key)
    return [msgspec.msgpack.encode(payload) for payload in payloads]


def _chunks(elements: list[tuple[bytes, bytes]]) -> Iterator[list[tuple[bytes, bytes]]]:
    start = size = 0
    for index, (name, value) in enumerate(elements):
        size += len(name) + len(value)
        if index > start and (index - start == PAYLOAD_ELEMENTS or size > PAYLOAD_BYTES):
            yield elements[start:index]
            start, size = index, len(name) + len(value)
    yield elements[start:]


def load(call: StoreCall) -> object:
    """EW.LOAD key NX|REPLACE|APPEND payload. With NX, the reply is nil if the key exists."""
    key, mode = call.args[1], word(call.args[2])
    if mode not in ("nx", "replace", "append"):
        raise CommandError(SYNTAX)
    try:
        payload = _DECODER.decode(call.args[3])
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise CommandError(f"ERR EW.LOAD: the payload is malformed: {error}") from None
    if payload.kind not in contents.RESTORABLE_KINDS or not payload.elements:
        raise CommandError("ERR EW.LOAD: the payload has an unknown kind, or no elements")
    call.require_types()
    if mode == "nx" and call.run("exists", key):
        return None
    try:
        if mode != "append":
            call.run("del", key)
        if payload.kind == "bounded counter":
            call.run("ew.bcounter", key, "min", payload.elements[0][0], "add", payload.elements[0][1])
        else:
            contents.reinstate(call.store, call.stored(key), payload.kind, payload.elements)
        if payload.kind == "stream":
            call.run("xlen", key)  # fails on a malformed summary
        for name, expiry_ms in payload.field_expiries_ms.items():
            call.run("hpexpireat", key, expiry_ms, "fields", 1, name)
        if payload.expiry_ms is not None:
            call.run("pexpireat", key, payload.expiry_ms)
    except CommandError:
        call.abort()
        raise
    return OK
