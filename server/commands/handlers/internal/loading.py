"""EW.LOAD: writes a key of any kind from its content, for restores.

A payload is a `KeyContent` in MessagePack. Unlike DUMP's format, it can hold every kind, and a part of a large key.
"""

from collections.abc import Iterator
from itertools import chain, islice
from typing import TYPE_CHECKING, Final

import msgspec

from everwrite.bindings import access, contents
from everwrite.replica.document_walks import read_lazily
from everwrite.server.commands.resp.arguments import OK, SYNTAX, CommandError, word
from everwrite.server.commands.types.form_table import BY_KIND
from everwrite.types.content import KeyContent
from everwrite.types.json.json_parts import json_parts
from everwrite.types.table import types_with

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.commands.handlers.store_calls import StoreCall

__all__ = ["Words", "commands_for", "content_pages", "load", "payloads_of"]

# One payload is written under the store's lock.
PAYLOAD_ELEMENTS: Final = 2000
PAYLOAD_BYTES: Final = 1 << 20

Words = tuple[bytes, ...]

_DECODER: Final = msgspec.msgpack.Decoder(KeyContent)


def commands_for(store: Database, stored: bytes, key: bytes, *, keep: bool = False) -> Iterator[Words]:
    """The idempotent commands that write the content of a `stored` key under the name `key`; none if it has expired.

    With `keep`, a single command leaves an existing key alone and replies nil. Several always replace it.
    """
    pages = content_pages(store, stored)
    if (content := next(pages, None)) is None:
        return
    if content.kind == "string":
        expiry = (b"PXAT", b"%d" % content.expiry_ms) if content.expiry_ms else ()
        yield b"SET", key, content.elements[0][1], *expiry, *[b"NX"] * keep
        return
    payloads = chain.from_iterable(map(payloads_of, chain([content], pages)))
    first, *second = islice(payloads, 2)
    yield b"EW.LOAD", key, b"NX" if keep and not second else b"REPLACE", first
    yield from ((b"EW.LOAD", key, b"APPEND", each) for each in chain(second, payloads))


def content_pages(store: Database, stored: bytes) -> Iterator[KeyContent]:
    """The content of a key that does not change, in parts of about PAYLOAD_BYTES. Only the last one has the TTL."""
    if store.kind(stored) in types_with("nested"):
        yield from _document_pages(store, stored)
        return
    held, after = contents.read_page(store, stored, None, PAYLOAD_BYTES)
    shared = held.shared_elements()
    while after is not None:
        page, after = contents.read_page(store, stored, after, PAYLOAD_BYTES)
        if page.elements:
            if held.elements:
                yield held._replace(expiry_ms=None)
            held = page._replace(elements=[*shared, *page.elements])
    if held.elements:
        yield held


def _document_pages(store: Database, stored: bytes) -> Iterator[KeyContent]:
    parts = json_parts(read_lazily(store, stored, PAYLOAD_BYTES), PAYLOAD_ELEMENTS, PAYLOAD_BYTES)
    held = next(parts)
    for part in parts:
        yield KeyContent("json", [held])
        held = part
    yield KeyContent("json", [held], expiry_ms=access.deadline(store, stored))


def payloads_of(content: KeyContent) -> list[bytes]:
    """The payloads that rebuild a key that is no string: the first with REPLACE or NX, the others with APPEND."""
    if len(content.elements) <= PAYLOAD_ELEMENTS and len(whole := msgspec.msgpack.encode(content)) <= PAYLOAD_BYTES:
        return [whole]
    return [msgspec.msgpack.encode(part) for part in content.split(PAYLOAD_ELEMENTS, PAYLOAD_BYTES)]


def load(call: StoreCall) -> object:
    """EW.LOAD key NX|REPLACE|APPEND payload. With NX, the reply is nil if the key exists."""
    key, mode = call.args[1], word(call.args[2])
    if mode not in ("nx", "replace", "append"):
        raise CommandError(SYNTAX)
    try:
        content = _DECODER.decode(call.args[3])
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise CommandError(f"ERR EW.LOAD: the payload is malformed: {error}") from None
    if content.kind not in contents.RESTORABLE_KINDS or not content.elements:
        raise CommandError("ERR EW.LOAD: the payload has an unknown kind, or no elements")
    if mode == "nx" and call.run("exists", key):
        return None
    try:
        if mode != "append":
            call.run("del", key)
        contents.add_content(call.store, call.stored(key), content)
        if content.kind in BY_KIND:
            BY_KIND[content.kind].check_loaded(call, content)
    except CommandError:
        call.abort()
        raise
    return OK
