"""The cursors of FT.AGGREGATE. Each holds the remaining rows of a complete result, at its client's node."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from everwrite.server.commands.resp.arguments import CommandError
from everwrite.server.search.querying.options import Options
from everwrite.server.search.serving.replies import Results, encoded
from everwrite.server.search.steps import Allowance, Steps, batches
from everwrite.server.search.values import size_of

__all__ = ["Cursors", "Owner"]

CURSORS_MAX: Final = 1024
# A user, a database id, and the name by which the query has called its index.
Owner = tuple[bytes, int, bytes]


@dataclass(slots=True)
class _Cursor:
    owner: Owner
    options: Options
    left: Results  # last first
    memory: Allowance
    count: int
    expires_at: float = 0.0


class Cursors:
    """Their rows count in the `pool` of all queries. The methods raise `CommandError`."""

    def __init__(self, pool: Allowance, clock: Callable[[], float]) -> None:
        self._pool, self._clock = pool, clock
        self._open: dict[int, _Cursor] = {}

    def open(self, owner: Owner, options: Options, results: Results, protocol: int) -> Steps[bytes]:
        """The reply with the first rows."""
        if len(results.items) > options.cursor_count and len(self._open) >= CURSORS_MAX:
            raise CommandError(f"ERR a node may have {CURSORS_MAX} cursors: read them to the end, or run FT.CURSOR DEL")
        results.items.reverse()
        cursor = _Cursor(owner, options, results, Allowance(self._pool), options.cursor_count)
        try:
            for some in batches(results.items, 512):
                cursor.memory.add(size_of(some))
                yield None
        except BaseException:
            cursor.memory.add(-cursor.memory.used)
            raise
        # Below 2 ** 53, for clients whose numbers are doubles.
        return (yield from self._page(secrets.randbelow(1 << 52) + 1, cursor, protocol))

    def read(self, owner: Owner, number: int, count: int, protocol: int) -> Steps[bytes]:
        """The reply with the next `count` rows; 0: as many as last time."""
        cursor = self._take(owner, number, "Cursor not found")
        cursor.count = count or cursor.count
        return (yield from self._page(number, cursor, protocol))

    def delete(self, owner: Owner, number: int) -> None:
        """FT.CURSOR DEL."""
        memory = self._take(owner, number, "Cursor does not exist").memory
        memory.add(-memory.used)

    def expire(self, *, everything: bool = False) -> None:
        """Drop the cursors that have been idle for too long, or all."""
        now = self._clock()
        for number, cursor in [*self._open.items()]:
            if everything or now >= cursor.expires_at:
                del self._open[number]
                cursor.memory.add(-cursor.memory.used)

    def _take(self, owner: Owner, number: int, error: str) -> _Cursor:
        if (cursor := self._open.get(number)) is None or cursor.owner != owner or self._clock() >= cursor.expires_at:
            raise CommandError(error)
        return self._open.pop(number)

    def _page(self, number: int, cursor: _Cursor, protocol: int) -> Steps[bytes]:
        """A cursor whose page fails is closed, so that no reader misses rows."""
        left, is_open = cursor.left, False
        try:
            rows = left.items[: -cursor.count - 1 : -1]
            del left.items[-cursor.count :]
            reply = yield from encoded(left._replace(items=rows), cursor.options, protocol)
            if is_open := bool(left.items):
                cursor.expires_at = self._clock() + cursor.options.cursor_idle_ms / 1000
                self._open[number] = cursor
        finally:
            used = cursor.memory.used
            cursor.memory.add(-(used * len(rows) // (len(rows) + len(left.items))) if is_open else -used)
        return b"*2\r\n%s:%d\r\n" % (reply, number if is_open else 0)
