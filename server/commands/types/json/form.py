"""JSON documents as RedisJSON has them."""

import re
from collections.abc import Iterator
from typing import Final

import msgspec

from everwrite.errors import JsonError
from everwrite.server.commands.rdb import redis_json
from everwrite.server.commands.rdb.commands import Command
from everwrite.server.commands.rdb.key_reader import KeyReader
from everwrite.server.commands.rdb.values import Document
from everwrite.server.commands.types.forms import (
    Export,
    Form,
    NeedsWholeKey,
)
from everwrite.server.commands.types.json.browsing import browse
from everwrite.server.commands.types.json.export import can_address, changes_to, edit_document
from everwrite.server.commands.types.pages import Page, PageReader
from everwrite.types.json.json_text import decode_json

_TOKEN: Final = re.compile(rb'"(?:[^"\\]|\\.)*+"(?:\s*:)?|[\[{]|[-+.\w]+')
# A copy that expires sooner might be gone before its edits arrive.
_EDITED_LIFE_MS_MIN: Final = 60_000


class JsonForm(Form[Document]):
    """A document is read whole."""

    name, kinds, holder, whole = redis_json.TYPE_NAME.encode(), ("json",), Document, (b"JSON.GET", None)
    page_commands, module, probe = ((b"JSON.GET", None),), "JSON", b"JSON.TYPE"

    def parse(self, reader: KeyReader, reply: bytes | None) -> Document | None:
        return None if reply is None else Document(reply)

    def write(self, key: bytes, value: Document) -> list[Command]:
        return [(b"JSON.SET", key, b"$", value.text)]

    async def page(self, reader: PageReader, position: bytes) -> Page:
        return browse(reader, position)

    def layout(self, value: bytes) -> Page:
        return Page(lines=msgspec.json.format(value, indent=2).split(b"\n"))

    def footprint(self, value: Document) -> int:
        return sum(16 + len(token[0]) for token in _TOKEN.finditer(value.text) if not token[0].endswith(b":"))

    def comparable(self, value: Document) -> object:
        """RedisJSON moves an object's last member into the place of a removed one, so the order does not count."""
        try:
            return msgspec.json.encode(decode_json(value.text), order="sorted")
        except JsonError:
            return value.text

    def replacement(self, export: Export) -> list[Command] | None:
        """The feed gives a document that is an array whole at each change. Its copy is edited if that is shorter."""
        event = export.event
        if event.op != "set" or not (event.value or b"").startswith(b"[") or event.snapshot or event.elements:
            return None
        if (edits := changes_to(export.key, b"$", event.value, export.ask)) is None:
            return None
        [old_ms] = export.ask([(b"PEXPIRETIME", export.key)])
        if old_ms != -1 and not (isinstance(old_ms, int) and old_ms > export.now_ms + _EDITED_LIFE_MS_MIN):
            return None
        export.state = b""
        return edits + (export.expire() or [(b"PERSIST", export.key)] * (old_ms != -1))

    def edits(self, export: Export) -> Iterator[Command]:
        if not all(map(can_address, texts := export.event.elements or {})):
            raise NeedsWholeKey
        return edit_document(export.key, export.event.value, texts, export.ask)
