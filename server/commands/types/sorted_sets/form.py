"""Sorted sets as Redis has them."""

from collections.abc import Iterator
from itertools import islice

from everwrite.server.commands.rdb.commands import Command, in_parts
from everwrite.server.commands.rdb.key_reader import KeyReader, as_map
from everwrite.server.commands.rdb.values import SortedSet
from everwrite.server.commands.types.forms import (
    Export,
    Form,
    edit_members,
    integer_footprint,
    texts_footprint,
)
from everwrite.server.commands.types.pages import PAGE_ROWS, Page, PageReader, offset_of, ranked_page


class SortedSetForm(Form[SortedSet]):
    """Also a geospatial index."""

    name, kinds, holder, size_command = b"zset", ("sorted set",), SortedSet, b"ZCARD"
    whole = b"ZRANGE", None, b"0", b"-1", b"WITHSCORES"
    page_commands = (b"ZRANGE", None, b"0", b"0"), (b"ZCARD", None)

    def parse(self, reader: KeyReader, reply: list[bytes]) -> SortedSet | None:
        return SortedSet(dict(zip(reply[::2], map(float, reply[1::2]), strict=True))) if reply else None

    def write(self, key: bytes, value: SortedSet) -> list[Command]:
        return in_parts(b"ZADD", key, [*value.scores.values()], [*value.scores])

    def footprint(self, value: SortedSet) -> int:
        numbers = sum(integer_footprint(score) if score % 1 == 0 else 8 for score in value.scores.values())
        return texts_footprint(value.scores) + numbers + 64 * len(value.scores) * (len(value.scores) > 128)

    def length(self, value: SortedSet) -> int:
        return len(value.scores)

    def head(self, value: SortedSet, count: int) -> SortedSet:
        return SortedSet(dict(islice(value.scores.items(), count)))

    def pages(self, reader: KeyReader) -> Iterator[SortedSet]:
        return filter(None, (self.parse(reader, page) for page in reader.scan(b"ZSCAN")))

    def joined(self, reader: KeyReader) -> SortedSet | None:
        scores = {name: score for page in self.pages(reader) for name, score in page.scores.items()}
        return SortedSet(scores) if scores else None

    def look_up(self, reader: KeyReader, page: SortedSet) -> SortedSet:
        found = zip(page.scores, reader.look_up(b"ZMSCORE", [*page.scores]), strict=True)
        return SortedSet({name: float(score) for name, score in found if score is not None})

    def element_row(self, name: bytes, value: bytes) -> tuple[bytes, ...]:
        return name, value

    async def page(self, reader: PageReader, position: bytes) -> Page:
        start = offset_of(position)
        scores = as_map(await reader.run(b"ZRANGE", None, start, start + PAGE_ROWS, b"WITHSCORES"))
        return ranked_page("Rank", ("Member", "Score"), [*scores.items()], start, await reader.run(b"ZCARD", None))

    def edits(self, export: Export) -> list[Command]:
        return edit_members(export, self, SortedSet, b"ZREM")
