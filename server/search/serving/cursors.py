"""The cursors of FT.AGGREGATE. Each holds the remaining rows of a complete result, at its client's node."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from everwrite.server.commands.resp.arguments import CommandError
from everwrite.server.search.querying.options import Options
from everwrite.server.search.schema.definitions import Definition
from everwrite.server.search.serving.replies import Results, encoded
from everwrite.server.search.steps import Allowance, Steps, batches
from everwrite.server.search.values import size_of

__all__ = ["Cursors", "Owner"]

CURSORS_MAX: Final = 1024
# A user, a database id, and the name by which the query has called its index.
Owner = tuple[bytes, int, bytes]
# Rows are encoded alike whatever their query was, so a cursor need not keep its text and PARAMS.
_ROWS: Final = Options(aggregates=True, text=b"", whole=False)
_NOT_FOUND: Final = "Cursor not found"


@dataclass(slots=True)
class _Cursor:
    owner: Owner
    definition: Definition  # only the prefixes
    left: Results  # last first
    memory: Allowance
    count: int
    idle_seconds: float
    generation: int
    expires_at: float = 0.0


class Cursors:
    """Their rows count in the `pool` of all queries, and may take half of it. The methods raise `CommandError`.

    Attributes:
        generation: Counts the erasures. They miss a cursor that is being opened or read, which therefore checks it.
    """

    def __init__(self, pool: Allowance, clock: Callable[[], float]) -> None:
        self._pool, self._clock = pool, clock
        self._open: dict[int, _Cursor] = {}
        self._size_bytes = self.generation = 0

    def open(
        self, owner: Owner, definition: Definition, options: Options, results: Results, protocol: int, generation: int
    ) -> Steps[bytes]:
        """The reply with the first rows. `generation` is that from before the query read any."""
        stays_open = len(results.items) > options.cursor_count
        if stays_open and len(self._open) >= CURSORS_MAX:
            raise CommandError(f"ERR a node may have {CURSORS_MAX} cursors: read them to the end, or run FT.CURSOR DEL")
        results.items.reverse()
        kept, idle_seconds = Definition(prefixes=definition.prefixes), options.cursor_idle_ms / 1000
        cursor = _Cursor(owner, kept, results, Allowance(self._pool), options.cursor_count, idle_seconds, generation)
        try:
            self._count(cursor, size_of(kept.prefixes))
            for some in batches(results.items, 512):
                self._count(cursor, sum(map(size_of, some)))
                if stays_open and self._size_bytes > (most := self._pool.most // 2):
                    raise CommandError(
                        f"OVERLOADED a node's cursors may hold {most >> 20} MiB: "
                        "ask for fewer rows, read the others to the end, or run FT.CURSOR DEL"
                    )
                yield None
        except BaseException:
            self._release(cursor)
            raise
        # Below 2 ** 53, for clients whose numbers are doubles.
        return (yield from self._page(secrets.randbelow(1 << 52) + 1, cursor, protocol))

    def definition_of(self, owner: Owner, number: int) -> Definition:
        """The prefixes of the index that the rows came from. Its name may mean another index by now."""
        return self._find(owner, number, _NOT_FOUND).definition

    def read(self, owner: Owner, number: int, count: int, protocol: int) -> Steps[bytes]:
        """The reply with the next `count` rows; 0: as many as last time."""
        cursor = self._find(owner, number, _NOT_FOUND)
        del self._open[number]
        cursor.count = count or cursor.count
        return (yield from self._page(number, cursor, protocol))

    def delete(self, owner: Owner, number: int) -> None:
        """FT.CURSOR DEL."""
        self._release(self._find(owner, number, "Cursor does not exist"))
        del self._open[number]

    def expire(self, *, everything: bool = False) -> None:
        """Drop the cursors that have been idle for too long, or all."""
        now = self._clock()
        self.generation += everything
        for number, cursor in [*self._open.items()]:
            if everything or now >= cursor.expires_at:
                self._release(self._open.pop(number))

    def _find(self, owner: Owner, number: int, error: str) -> _Cursor:
        if (cursor := self._open.get(number)) is None or cursor.owner != owner or self._clock() >= cursor.expires_at:
            raise CommandError(error)
        return cursor

    def _count(self, cursor: _Cursor, size: int) -> None:
        self._size_bytes += size
        cursor.memory.add(size)

    def _release(self, cursor: _Cursor) -> None:
        self._count(cursor, -cursor.memory.used)

    def _page(self, number: int, cursor: _Cursor, protocol: int) -> Steps[bytes]:
        """A cursor whose page fails is closed, so that no reader misses rows."""
        left, is_open = cursor.left, False
        try:
            rows = left.items[: -cursor.count - 1 : -1]
            del left.items[-cursor.count :]
            reply = yield from encoded(left._replace(items=rows), _ROWS, protocol)
            for some in batches(rows if left.items else (), 512):
                self._count(cursor, -sum(map(size_of, some)))
                yield None
            if cursor.generation != self.generation:
                raise CommandError("ERR an erasure has closed the cursor: run the query again")
            if is_open := bool(left.items):
                cursor.expires_at = self._clock() + cursor.idle_seconds
                self._open[number] = cursor
        finally:
            if not is_open:
                self._release(cursor)
        return b"*2\r\n%s:%d\r\n" % (reply, number if is_open else 0)
