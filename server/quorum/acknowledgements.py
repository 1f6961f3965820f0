"""Writes that wait until enough replicas have acknowledged them, in the order in which that comes. Pure.

Replicas hold a log up to a timestamp. So of the writes that need the same quorum the oldest one is covered first, and
an acknowledgement costs nothing for those that go on waiting.
"""

from __future__ import annotations

import itertools
from bisect import bisect_left, insort
from collections.abc import Callable
from typing import Final, Generic, NamedTuple, TypeVar

__all__ = ["AcknowledgementWaits", "Quorum", "Wait"]

T = TypeVar("T")


class Quorum(NamedTuple):
    """What writes need: masks of the two sets of members of `Quorums.to_hold`, and a level."""

    writes: int
    joint: int
    level: int


class Wait(NamedTuple, Generic[T]):
    """One write. `number` keeps apart what has the same timestamp; `waiter` is the caller's."""

    timestamp: int
    number: int
    key: bytes
    waiter: T


class AcknowledgementWaits(Generic[T]):
    """Invariant: of each quorum the waits are in the order of their timestamps, and there is at least one."""

    def __init__(self) -> None:
        self._waits: Final[dict[Quorum, list[Wait[T]]]] = {}
        self._numbers = itertools.count()

    def add(self, quorum: Quorum, key: bytes, timestamp: int, waiter: T) -> Wait[T]:
        """Wait until a key's `quorum` holds the updates up to `timestamp`."""
        wait = Wait(timestamp, next(self._numbers), key, waiter)
        insort(self._waits.setdefault(quorum, []), wait)
        return wait

    def remove(self, quorum: Quorum, wait: Wait[T]) -> None:
        """Wait no longer; nothing happens when it is over already."""
        waits = self._waits.get(quorum, [])
        at = bisect_left(waits, wait)
        if waits[at : at + 1] == [wait]:
            del waits[at]
            if not waits:
                del self._waits[quorum]

    def covered(self, lacks: Callable[[bytes, int, int], object]) -> list[T]:
        """Take out those of which `lacks(key, level, timestamp)` is None by now."""
        found: list[T] = []
        for quorum, waits in list(self._waits.items()):
            count = 0
            while count < len(waits) and lacks(waits[count].key, quorum.level, waits[count].timestamp) is None:
                count += 1
            found += [wait.waiter for wait in waits[:count]]
            del waits[:count]
            if not waits:
                del self._waits[quorum]
        return found

    def clear(self) -> list[T]:
        """Take out all: the quorums are others now."""
        found = [wait.waiter for waits in self._waits.values() for wait in waits]
        self._waits.clear()
        return found
