"""What a replica has let others read lately: so a write that came too late can be told that nobody has seen it.

And what it has told so: no read may return that any more. Sans-I/O, and in memory alone, so that it doesn't reach back
for ever. Who asks says how far it has to: as many seconds as will have passed, by a clock that runs on while a process
stands still, when the answer has come. Later ones don't count. So neither clocks nor settings have to be the same. Such
a clock may stand still with its machine, though: so the newest timestamp that was forgotten counts, too.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Final

__all__ = ["SHOWN_MAX", "SHOWN_SECONDS", "Shown"]

SHOWN_MAX: Final = 100_000
# More than operations take, as a rule.
SHOWN_SECONDS: Final = 10.0


@dataclass(slots=True)
class _Kept:
    """Of one period, by the hash of a key and an origin: the newest write that was shown, and between which timestamp
    of the origin and which newer write what it has written was called unseen."""

    shown: dict[tuple[int, int], int] = field(default_factory=dict)
    unseen: dict[tuple[int, int], tuple[int, tuple[int, int]]] = field(default_factory=dict)

    def __len__(self) -> int:
        return len(self.shown) + len(self.unseen)

    def newest(self) -> int:
        """The newest timestamp of a write that it can tell something of; 0: of none."""
        return max(max(self.shown.values(), default=0), max((upto[0] for _, upto in self.unseen.values()), default=0))


class Shown:
    """The newest write of each key, by its origin, that reads may have returned, for the last `seconds` at least.

    `now` is in seconds of any monotonic clock. `back`: how many seconds what is asked has to reach back.
    """

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        # It knows of all that was shown since then: since it was first used.
        self._complete_since = math.inf
        self._turned = -math.inf
        # Of no write up to this timestamp it is sure.
        self._forgotten = 0
        self._recent, self._older = _Kept(), _Kept()

    def __len__(self) -> int:
        return len(self._recent) + len(self._older)

    def forget(self) -> None:
        """From now on this replica speaks for others, of whom it doesn't know what they have shown."""
        self._complete_since = math.inf
        self._forgotten = max(self._forgotten, self._recent.newest(), self._older.newest())
        self._recent, self._older = _Kept(), _Kept()

    def note(self, key: bytes, timestamp: int, origin: int, now: float) -> None:
        """Reads may return this write of a key from now on."""
        self._make_room(now)
        # Keys that share a hash are taken for one: too much is seen then, never too little.
        name = hash(key), origin
        self._recent.shown[name] = max(timestamp, self._recent.shown.get(name, 0))

    def is_unseen(self, key: bytes, origin: int, since: int, back: float, now: float) -> bool:
        """Whether no read got here what `origin` has written to a key after a timestamp that it took less than `back`
        seconds ago."""
        name = hash(key), origin
        return (
            self._reaches(back, now)
            and since >= self._forgotten
            and all(kept.shown.get(name, 0) <= since for kept in (self._recent, self._older))
        )

    def deny(self, key: bytes, origin: int, since: int, newest: tuple[int, int], now: float) -> None:
        """No read may return from now on what `origin` has written to a key after `since`: it was called unseen.

        `newest`: the newer write (timestamp and origin) that the replica has. What comes after that is another one.
        """
        self._make_room(now)
        name = hash(key), origin
        before = self._recent.unseen.get(name, (since, newest))
        self._recent.unseen[name] = min(since, before[0]), max(newest, before[1])

    def is_denied(self, key: bytes, write: tuple[int, int], newest: tuple[int, int], back: float, now: float) -> bool:
        """Whether a read that began less than `back` seconds ago may not return a write (timestamp and origin).

        `newest`: what the replica has. Where that is no newer one, it can't have called this one unseen.
        """
        if newest <= write:
            return False
        if write[0] <= self._forgotten or not self._reaches(back, now):
            return True
        denials = (kept.unseen.get((hash(key), write[1])) for kept in (self._recent, self._older))
        return any(denial is not None and denial[0] < write[0] and write < denial[1] for denial in denials)

    def _make_room(self, now: float) -> None:
        if now - self._turned >= self._seconds:
            self._forgotten = max(self._forgotten, self._older.newest())
            self._recent, self._older, self._turned = _Kept(), self._recent, now
        elif len(self._recent) >= SHOWN_MAX:
            self.forget()
        self._complete_since = min(self._complete_since, now)

    def _reaches(self, back: float, now: float) -> bool:
        self._complete_since = min(self._complete_since, now)
        return back <= min(self._seconds, now - self._complete_since)
