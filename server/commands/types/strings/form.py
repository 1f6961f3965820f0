"""Strings as Redis has them."""

from collections.abc import Iterator, Mapping

from everwrite.server.commands.rdb import hyperloglog
from everwrite.server.commands.rdb.commands import Command
from everwrite.server.commands.rdb.key_reader import KeyReader
from everwrite.server.commands.types.forms import (
    Export,
    Form,
)
from everwrite.server.commands.types.pages import PAGE_BYTES, Page, PageReader, offset_of, text_page


class StringForm(Form[bytes]):
    """Also a HyperLogLog that is read from Redis."""

    name, holder, whole = b"string", bytes, (b"GET", None)
    kinds: tuple[str, ...] = "string", "multi"
    page_commands: tuple[tuple[bytes | None, ...], ...] = (b"GETRANGE", None, b"0", b"0"), (b"STRLEN", None)

    def parse(self, reader: KeyReader, reply: bytes | None) -> bytes | None:
        return reply

    def write(self, key: bytes, value: bytes) -> list[Command]:
        return [(b"SET", key, value)]

    async def page(self, reader: PageReader, position: bytes) -> Page:
        start = offset_of(position)
        text = await reader.run(b"GETRANGE", None, start, start + PAGE_BYTES - 1)
        return text_page(text, start, await reader.run(b"STRLEN", None) or start + len(text))

    def footprint(self, value: bytes) -> int:
        if (registers := hyperloglog.registers_of(value)) is None:
            return len(value)
        return sum(min(2 * (48 - packed.count(0)), 48) for _, packed in hyperloglog.elements_of(registers))

    def comparable(self, value: bytes) -> object:
        return hyperloglog.registers_of(value) or value

    def length(self, value: bytes) -> int:
        return len(value)

    def head(self, value: bytes, count: int) -> bytes:
        return value[:count]

    def pages(self, reader: KeyReader) -> Iterator[bytes]:
        """Only the first."""
        yield bytes(reader.call(b"GETRANGE", reader.key, b"0", b"%d" % (reader.page_items - 1)))

    def replacement(self, export: Export) -> list[Command] | None:
        return [export.set(export.event.value), *self.edits(export)] if export.event.op == "set" else None

    def edits(self, export: Export) -> list[Command]:
        return _write_ranges(export.key, export.event.elements or {})


def _write_ranges(key: bytes, ranges: Mapping[bytes, bytes]) -> list[Command]:
    """Apply the `elements` of a string's event, whose names begin with their offsets. Adjacent ones are joined."""
    joined: list[tuple[int, bytearray]] = []
    for name, data in ranges.items():
        offset = int.from_bytes(name[:4], "big")
        if joined and joined[-1][0] + len(joined[-1][1]) == offset:
            joined[-1][1].extend(data)
        else:
            joined.append((offset, bytearray(data)))
    return [(b"SETRANGE", key, offset, bytes(data)) for offset, data in joined]
