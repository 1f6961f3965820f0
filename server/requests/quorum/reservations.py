"""Who writes a key next at SERIAL: the reservations that one replica has granted.

The acceptor of Paxos (Lamport, *The part-time parliament*, 1998; Rystsov, *CASPaxos: replicated state machines without
logs*, 2018), with a *window* of timestamps as the ballot. Who has reserved a window with a majority may write the key
once, with a timestamp inside of it. Windows of one key that a majority has granted never overlap, since any two
majorities share a replica. So the order of the ballots is that of the timestamps, by which registers are joined:
what came too late loses everywhere, by itself, and what was chosen is what every level shows.

A reservation holds others off until its window is over, or its write is here. It is *open* as long as that write may
still turn up: then nobody can say by reading what the key holds, only by writing it again, which buries the late one.

Sans-I/O, and in memory alone: a replica that may have forgotten reservations (it has started, or the ring has changed)
takes part in none that could overlap with these, and takes all keys that weren't written since for open.
"""

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

import msgspec

__all__ = ["RESERVATIONS_MAX", "Reservations", "Window", "Written"]

RESERVATIONS_MAX: Final = 100_000


class Window(msgspec.Struct, array_like=True, frozen=True):
    """Timestamps from `start` to before `end`, reserved by the store `origin`."""

    start: int
    end: int
    origin: int


class Written(NamedTuple):
    """The newest write of a key that a store shows something of; zeros: there is none."""

    timestamp: int
    origin: int


class _Held(NamedTuple):
    window: Window
    # An earlier one is open, too.
    indebted: bool = False
    # Given back: others needn't wait for its end.
    abandoned: bool = False


class Reservations:
    """A replica's reservations. `forgotten` is a timestamp above all windows that it may have forgotten.

    `partition_of` gives the partition of a key.
    """

    def __init__(self, forgotten: int, partition_of: Callable[[bytes], int] = lambda _key: 0) -> None:
        self._forgotten = forgotten
        # The same of single partitions.
        self._moved: dict[int, int] = {}
        self._partition_of = partition_of
        self._held: dict[bytes, _Held] = {}

    def __len__(self) -> int:
        return len(self._held)

    def forget(self, before: int, partitions: Iterable[int] | None = None) -> None:
        """Others may have granted windows of keys that end before this timestamp, and this replica speaks for them now.

        `partitions`: the keys' ones; None: all.
        """
        if partitions is None:
            self._forgotten = max(self._forgotten, before)
            self._moved.clear()
        else:
            self._moved |= dict.fromkeys(partitions, before)

    def _since(self, key: bytes) -> int:
        """What was granted of a key before this timestamp may be forgotten."""
        return max(self._forgotten, self._moved.get(self._partition_of(key), 0) if self._moved else 0)

    def is_open(self, key: bytes, newest: Written) -> bool:
        """Whether a write of the key, whose newest is this one, may still turn up."""
        return key in self._held or newest.timestamp < self._since(key)

    def grant(self, key: bytes, window: Window, newest: Written) -> bool:
        """Reserve a window of a key for its store, if none that was granted overlaps and nothing newer was written."""
        held = self._held.get(key)
        if held is not None and held.window == window:
            return True
        if window.start < self._since(key) or window.start <= newest.timestamp:
            return False
        if held is not None and window.start < (held.window.start + 1 if held.abandoned else held.window.end):
            return False
        if held is None and len(self._held) >= RESERVATIONS_MAX:
            self.forget(max(each.window.end for each in self._held.values()))
            self._held.clear()
            return False
        self._held[key] = _Held(window, indebted=held is not None)
        return True

    def abandon(self, key: bytes, window: Window) -> None:
        """Whoever has reserved the window won't write."""
        held = self._held.get(key)
        if held is None or held.window != window:
            return
        if held.indebted:
            self._held[key] = held._replace(abandoned=True)
        else:
            del self._held[key]

    def accept(self, key: bytes, window: Window, written: Written, newest: Written) -> bool:
        """Whether a write counts that was joined here, after which `newest` is the key's: the reservation is over."""
        held = self._held.get(key)
        if window.start < self._since(key) or newest != written:
            return False
        if held is not None and held.window.start > window.start:
            return False
        self._held.pop(key, None)
        return True
