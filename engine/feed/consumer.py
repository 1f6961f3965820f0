"""What `watch` returns: an endless iterator of events that knows its cursor."""

import math
import time
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple, Self

from everwrite.feed.events import Change
from everwrite.util.quantities import Duration, to_seconds

__all__ = ["AsyncChangeFeed", "ChangeFeed", "Fetched"]

FETCH_SECONDS_MAX: Final = 1.0


class Fetched(NamedTuple):
    """Events, the cursor after them, and whether that is the end of the feed for now."""

    events: list[Change]
    cursor: str
    caught_up: bool


class _Progress:
    def __init__(self, cursor: str, first: Fetched) -> None:
        self._cursor = cursor
        self._take(first)

    @property
    def cursor(self) -> str:
        """Resumes the feed without missing an event that has not been returned yet. Save it after handling those that
        have. It is empty only before the first event of a new snapshot."""
        return self._cursor if self._events else self._last.cursor

    @property
    def caught_up(self) -> bool:
        """Whether all changes that were available at the last fetch have been returned."""
        return self._last.caught_up and not self._events

    def _take(self, fetched: Fetched) -> None:
        self._last, self._events = fetched, deque(fetched.events)

    def _drain(self) -> list[Change]:
        events = list(self._events)
        self._events.clear()
        return events

    def _next_wait(self, deadline: float) -> float:
        self._cursor = self._last.cursor
        return max(0.0, min(FETCH_SECONDS_MAX, deadline - time.monotonic()))


def _deadline(timeout: Duration | None) -> float:
    return math.inf if timeout is None else time.monotonic() + to_seconds(timeout, "timeout")


class ChangeFeed(_Progress):
    """An endless iterator of `Change`s, made by `watch`. It holds no resources, and is for one thread at a time.

    After an error it can be used again, and goes on where it was.
    """

    def __init__(self, fetch: Callable[[str, float], Fetched], cursor: str, first: Fetched) -> None:
        super().__init__(cursor, first)
        self._fetch = fetch

    def poll(self, timeout: Duration | None = None) -> list[Change]:
        """The next batch of events; empty if there is none within `timeout` seconds (None: wait for ever).

        `cursor` advances even then. Raises `CursorExpiredError` if the consumer has fallen behind the log.
        """
        self._fill(_deadline(timeout))
        return self._drain()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change:
        self._fill(math.inf)
        return self._events.popleft()

    def _fill(self, deadline: float) -> None:
        while not self._events:
            self._take(self._fetch(self._last.cursor, self._next_wait(deadline)))
            if time.monotonic() >= deadline:
                return


class AsyncChangeFeed(_Progress):
    """`ChangeFeed` for `async for`, made by `AsyncClient.watch`. Cancellation loses no event."""

    def __init__(self, fetch: Callable[[str, float], Awaitable[Fetched]], cursor: str, first: Fetched) -> None:
        super().__init__(cursor, first)
        self._fetch = fetch

    async def poll(self, timeout: Duration | None = None) -> list[Change]:  # noqa: ASYNC109
        """As `ChangeFeed.poll`."""
        await self._fill(_deadline(timeout))
        return self._drain()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change:
        await self._fill(math.inf)
        return self._events.popleft()

    async def _fill(self, deadline: float) -> None:
        while not self._events:
            self._take(await self._fetch(self._last.cursor, self._next_wait(deadline)))
            if time.monotonic() >= deadline:
                return
