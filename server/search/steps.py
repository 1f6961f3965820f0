"""Search work is written as generators that yield between bounded steps, so that it needs no event loop of its own."""

import heapq
from collections.abc import Callable, Generator, Iterable, Iterator
from itertools import islice
from typing import Any, Final, TypeVar

from everwrite.server.commands.resp.arguments import CommandError

__all__ = ["RESULTS_MAX", "WAIT", "Allowance", "Records", "Steps", "batches", "sorted_in_steps", "too_many_results"]

T = TypeVar("T")
# Yields None where it may be suspended, and WAIT if it cannot go on yet.
Steps = Generator[bool | None, None, T]
WAIT: Final = True
# The content of a checkpoint: plain data, each item about a step's work. Readers take them in the writer's order.
Records = Iterator[Any]

RESULTS_MAX: Final = 100_000
QUERY_MEMORY_BYTES: Final = 128 << 20
# A query below this size never fails for what others hold.
SMALL_BYTES: Final = 256 << 10
_RUN: Final = 1024


def too_many_results() -> CommandError:
    """The error beyond `RESULTS_MAX`."""
    return CommandError(f"ERR a query may rank or return {RESULTS_MAX} results, including its offset: narrow it down")


class Allowance:
    """Counts the bytes that a query holds. Its `pool` counts those of all queries, up to `most`."""

    def __init__(self, pool: Allowance | None = None, most: int = QUERY_MEMORY_BYTES) -> None:
        self._pool, self.most, self.used = pool, most, 0

    def add(self, size: int) -> None:
        """Count more bytes, or fewer. Raises `CommandError` beyond a limit."""
        self.used += size
        if (pool := self._pool) is not None:
            pool.used += size
        if size > 0 and self.used > SMALL_BYTES:
            if self.used > (most := min(self.most, (pool or self).most)):
                raise CommandError(f"ERR the query needs more than {most >> 20} MiB: ask for fewer results or fields")
            if pool is not None and pool.used > pool.most:
                raise CommandError("OVERLOADED the node's memory for large queries is used up; try again later")


def batches[T](items: Iterable[T], size: int = 128) -> Iterator[list[T]]:
    """The items, in lists for one step each."""
    left = iter(items)
    while some := list(islice(left, size)):
        yield some


def sorted_in_steps[T](items: list[T], key: Callable[[T], Any], count: int) -> Steps[list[T]]:
    """The first `count` items of a stable sort."""
    if len(items) <= _RUN:
        return sorted(items, key=key)[:count]
    runs = []
    for start in range(0, len(items), _RUN):
        runs.append(sorted(items[start : start + _RUN], key=key)[:count])
        yield None
    found = []
    for some in batches(islice(heapq.merge(*runs, key=key), count), _RUN):
        found += some
        yield None
    return found
