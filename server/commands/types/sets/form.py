"""Sets as Redis has them."""

from collections.abc import Iterator

from everwrite.server.commands.rdb.commands import Command, in_parts
from everwrite.server.commands.rdb.key_reader import KeyReader
from everwrite.server.commands.rdb.values import Set
from everwrite.server.commands.types.forms import (
    Export,
    Form,
    edit_members,
    texts_footprint,
)
from everwrite.server.commands.types.pages import PAGE_ROWS, Page, PageReader


class SetForm(Form[Set]):
    """Converts a set, in no order."""

    name, kinds, holder, whole, size_command = b"set", ("set",), Set, (b"SMEMBERS", None), b"SCARD"
    page_commands = ((b"SSCAN", None, b"0"),)

    def parse(self, reader: KeyReader, reply: list[bytes]) -> Set | None:
        return Set(reply) if reply else None

    def write(self, key: bytes, value: Set) -> list[Command]:
        return in_parts(b"SADD", key, [], value.members)

    def footprint(self, value: Set) -> int:
        return texts_footprint(value.members) + 24 * len(value.members) * (len(value.members) > 512)

    def comparable(self, value: Set) -> object:
        return set(value.members)

    def length(self, value: Set) -> int:
        return len(value.members)

    def head(self, value: Set, count: int) -> Set:
        return Set(value.members[:count])

    def pages(self, reader: KeyReader) -> Iterator[Set]:
        return map(Set, reader.scan(b"SSCAN"))

    def joined(self, reader: KeyReader) -> Set | None:
        return self.parse(reader, [*{member for page in reader.scan(b"SSCAN") for member in page}])

    def look_up(self, reader: KeyReader, page: Set) -> Set:
        found = zip(page.members, reader.look_up(b"SMISMEMBER", page.members), strict=True)
        return Set([name for name, exists in found if exists])

    def element_row(self, name: bytes, value: bytes) -> tuple[bytes, ...]:
        return (name,)

    async def page(self, reader: PageReader, position: bytes) -> Page:
        cursor, members = await reader.run(b"SSCAN", None, position or b"0", b"COUNT", PAGE_ROWS)
        return Page(columns=("Member",), rows=[(each,) for each in members], next=None if cursor == b"0" else cursor)

    def edits(self, export: Export) -> list[Command]:
        return edit_members(export, self, lambda live: Set([*live]), b"SREM")
