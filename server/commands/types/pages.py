"""A page of a key's value, as the dashboard shows it. A `View` makes one, and the dashboard knows no type."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from everwrite.errors import ConfigError

if TYPE_CHECKING:
    from everwrite.replica.store import Store

__all__ = [
    "PAGE_BYTES",
    "PAGE_ROWS",
    "Page",
    "PageReader",
    "View",
    "offset_of",
    "ranked_page",
    "text_page",
    "whole_characters",
]

PAGE_ROWS: Final = 20
PAGE_BYTES: Final = 4096


@dataclass(frozen=True, slots=True)
class PageReader:
    """Reads a key at this replica.

    `run(NAME, ARGUMENT...)` runs a command with the key in place of None, and returns its RESP2 reply, or None if the
    user may not run it. It raises `ConfigError` for an error reply.
    """

    store: Store
    key: bytes  # as it is stored
    run: Callable[..., Awaitable[Any]]


@dataclass(frozen=True, slots=True)
class Page:
    """Any of: facts, lines of text and a table. A position names a page; the first one's is empty."""

    facts: Sequence[tuple[str, bytes]] = ()
    lines: Sequence[bytes] = ()
    columns: Sequence[str] = ()
    # The cells beyond the other columns belong to the last one, as pairs of a name and a value.
    rows: Sequence[Sequence[bytes]] = ()
    has_pairs: bool = False
    # A column before the others that counts from this number, with its heading.
    numbering: tuple[str, int] | None = None
    # A column after the others of Unix times in ms, with its heading.
    times: tuple[str, Sequence[int | None]] | None = None
    links: Sequence[bytes | None] = ()  # for each row, the position of its content
    next: bytes | None = None
    last: bytes | None = None


class View:
    """How a type is shown. A type without one is shown by its value in `why`."""

    kinds: tuple[str, ...]  # the engine's types that its commands read
    # The commands that `page` runs, with None for the key. A user sees pages with the right to the first one.
    page_commands: tuple[tuple[bytes | None, ...], ...] = ()

    async def page(self, reader: PageReader, position: bytes) -> Page:
        """A bounded part of a key. Raises `ConfigError`."""
        raise NotImplementedError

    def element_row(self, name: bytes, value: bytes) -> tuple[bytes, ...]:
        """What clients see of an element of a `KeyContent`; empty for an internal one."""
        return ()

    def layout(self, value: bytes) -> Page | None:
        """A short value that has no pages, if it is not best shown as it is."""
        return None


def offset_of(position: bytes) -> int:
    """The number in a position. Raises `ConfigError`."""
    if position and not (position.isdigit() and len(position) <= 18):
        raise ConfigError("the cursor is not one of this key")
    return int(position or 0)


def ranked_page(
    heading: str, columns: Sequence[str], rows: Sequence[Sequence[bytes]], start: int, size: int | None
) -> Page:
    """The page from index `start` of a collection of `size` elements. `rows` has one more, if there is one."""
    has_more = len(rows) > PAGE_ROWS
    return Page(
        columns=columns,
        rows=rows[:PAGE_ROWS],
        numbering=(heading, start),
        next=b"%d" % (start + PAGE_ROWS) if has_more else None,
        last=b"%d" % ((size - 1) // PAGE_ROWS * PAGE_ROWS) if has_more and size else None,
    )


def whole_characters(text: bytes) -> bytes:
    """A part of a longer text, without a UTF-8 character that its end has cut."""
    try:
        text.decode()
    except UnicodeDecodeError as error:
        if error.reason == "unexpected end of data" and error.start:
            return text[: error.start]
    return text


def text_page(text: bytes, start: int, size: int, position: Callable[[int], bytes] = b"%d".__mod__) -> Page:
    """The page of the `text` from byte `start` of a string of `size` bytes. `position` names an offset."""
    text = whole_characters(text) if start + len(text) < size else text
    end = start + len(text)
    has_more = bool(text) and end < size
    return Page(
        facts=[("Bytes", f"{start:,} to {max(end - 1, start):,} of {size:,}".encode())],
        lines=[text],
        next=position(end) if has_more else None,
        last=position(max(size - PAGE_BYTES, end)) if has_more else None,
    )
