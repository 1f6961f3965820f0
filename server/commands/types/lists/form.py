"""Lists as Redis has them."""

from collections.abc import Iterator
from itertools import count, zip_longest

from everwrite.server.commands.rdb.commands import Command, in_parts
from everwrite.server.commands.rdb.key_reader import KeyReader
from everwrite.server.commands.rdb.values import List
from everwrite.server.commands.types.forms import (
    Ask,
    Export,
    Form,
    texts_footprint,
)
from everwrite.server.commands.types.lists.export import edit_list
from everwrite.server.commands.types.pages import PAGE_ROWS, Page, PageReader, offset_of, ranked_page


class ListForm(Form[List]):
    """Converts a list, from head to tail."""

    name, kinds, holder, whole, size_command = b"list", ("sequence",), List, (b"LRANGE", None, b"0", b"-1"), b"LLEN"
    page_commands = (b"LRANGE", None, b"0", b"0"), (b"LLEN", None)

    def parse(self, reader: KeyReader, reply: list[bytes]) -> List | None:
        return List(reply) if reply else None

    def write(self, key: bytes, value: List) -> list[Command]:
        return in_parts(b"RPUSH", key, [], value.items)

    def footprint(self, value: List) -> int:
        return texts_footprint(value.items)

    def length(self, value: List) -> int:
        return len(value.items)

    def head(self, value: List, count: int) -> List:
        return List(value.items[:count])

    def pages(self, reader: KeyReader) -> Iterator[List]:
        for start in count(0, reader.page_items):
            if not (page := reader.call(b"LRANGE", reader.key, b"%d" % start, b"%d" % (start + reader.page_items - 1))):
                return
            yield List(page)

    def joined(self, reader: KeyReader) -> List | None:
        return self.parse(reader, [item for page in self.pages(reader) for item in page.items])

    def paired(self, source: KeyReader, target: KeyReader) -> Iterator[tuple[List, List]]:
        return zip_longest(self.pages(source), self.pages(target), fillvalue=List([]))

    def read_state(self, key: bytes, ask: Ask) -> None:
        """The target does not know the positions."""

    def element_row(self, name: bytes, value: bytes) -> tuple[bytes, ...]:
        return (value,)

    async def page(self, reader: PageReader, position: bytes) -> Page:
        start = offset_of(position)
        items = await reader.run(b"LRANGE", None, start, start + PAGE_ROWS)
        return ranked_page("Index", ("Item",), [(each,) for each in items], start, await reader.run(b"LLEN", None))

    def edits(self, export: Export) -> Iterator[Command]:
        return edit_list(export.key, export.event.elements or {}, export.items(), export.ask)
