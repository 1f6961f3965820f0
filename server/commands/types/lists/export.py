"""The commands that apply the feed's changes of a list, which name positions, to a list in Redis."""

import secrets
from collections.abc import Iterable, Iterator, Mapping
from itertools import accumulate, pairwise, takewhile
from typing import TYPE_CHECKING, Final

from everwrite.server.commands.rdb.commands import Command, in_parts
from everwrite.server.commands.types.forms import Ask

if TYPE_CHECKING:
    import sqlite3

__all__ = ["ListIndex", "edit_list"]

# LREM and LINSERT find an item by its value, so it gets this unique one within the transaction.
_MARKER: Final = b"everwrite:" + secrets.token_hex(16).encode()


class ListIndex:
    """The feed's positions of a list's items, which Redis addresses by index, and the hashes of their values."""

    def __init__(self, table: sqlite3.Connection, key: bytes) -> None:
        self._table, self._key = table, key

    def hash_at(self, position: bytes) -> int | None:
        """None if there is no such item."""
        query = "SELECT hash FROM items WHERE key = ? AND position = ?"
        row = self._table.execute(query, (self._key, position)).fetchone()
        return row[0] if row else None

    def end(self, count: int, *, tail: bool) -> list[bytes]:
        """The outermost positions, from the outside inwards."""
        query = f"SELECT position FROM items WHERE key = ? ORDER BY position {'DESC' * tail} LIMIT ?"
        return [position for (position,) in self._table.execute(query, (self._key, count))]

    def count(self, start: bytes, stop: bytes) -> int:
        """The number of items from `start` up to, but without, `stop`."""
        query = "SELECT count(*) FROM items WHERE key = ? AND position >= ? AND position < ?"
        return int(self._table.execute(query, (self._key, start, stop)).fetchone()[0])

    def write(self, items: dict[bytes, bytes]) -> None:
        """Add or replace values by position."""
        rows = ((self._key, position, hash(value)) for position, value in items.items())
        self._table.executemany("REPLACE INTO items VALUES (?, ?, ?)", rows)

    def remove(self, positions: Iterable[bytes]) -> None:
        """Remove items."""
        rows = ((self._key, position) for position in positions)
        self._table.executemany("DELETE FROM items WHERE key = ? AND position = ?", rows)


def edit_list(key: bytes, changes: Mapping[bytes, bytes | None], index: ListIndex, ask: Ask) -> Iterator[Command]:
    """Updates `index` too. `ask` reads from the target, which has run none of these commands yet."""
    present = {at: found for at in changes if (found := index.hash_at(at)) is not None}
    written = {
        at: value for at, value in sorted(changes.items()) if value is not None and hash(value) != present.get(at)
    }
    removed = {at for at in present if changes[at] is None}
    head, tail = _trim(removed, index, tail=False), _trim(removed, index, tail=True)
    if head or tail:
        yield b"LTRIM", key, head, -1 - tail
    first, last = index.end(1, tail=False) + index.end(1, tail=True) or (b"", b"")
    inner = sorted([*removed, *(at for at in written if first <= at <= last)])
    places = dict(zip(inner, accumulate(index.count(*span) for span in pairwise([b"", *inner])), strict=True))
    inserted = [at for at in inner if at not in present]
    pivots = dict(
        zip(inserted, ask([(b"LINDEX", key, b"%d" % (head + places[at] - 1)) for at in inserted]), strict=True)
    )
    # From the tail, so that the earlier indexes stay valid.
    for at in reversed(inner):
        if at in removed:
            yield b"LSET", key, places[at], _MARKER
            yield b"LREM", key, 1, _MARKER
        elif at in present:
            yield b"LSET", key, places[at], written[at]
        else:
            yield b"LSET", key, places[at] - 1, _MARKER
            yield b"LINSERT", key, b"AFTER", _MARKER, written[at]
            # If the list has expired, these commands fail, and it is copied again.
            yield b"LSET", key, places[at] - 1, pivots[at] if isinstance(pivots[at], bytes) else b""
    if before := [value for at, value in written.items() if at < first]:
        yield from in_parts(b"LPUSH", key, [], before[::-1])
    if after := [value for at, value in written.items() if at > last]:
        yield from in_parts(b"RPUSH", key, [], after)
    index.remove(removed)
    index.write(written)


def _trim(removed: set[bytes], index: ListIndex, *, tail: bool) -> int:
    """Take the run of removed items at one end out of both arguments, and return its length."""
    run = [*takewhile(removed.__contains__, index.end(len(removed), tail=tail))] if removed else []
    removed.difference_update(run)
    index.remove(run)
    return len(run)
