"""Which requests a node begins, keeps waiting, or refuses when it gets more of them than it can do. Sans-I/O.

Meant for what takes Python's time and waits for other nodes; there a limit on how many are under way costs nothing, and
without one all of them get late together. The limit follows the processor time that one *turn* of the event loop takes,
in which every task that is ready runs once: what requests cost each other here, and nothing else. So neither a slow
region, in which requests wait for others while the loop is idle, nor a slow disk lowers it. Nor do other processes that
have the processor: a lower limit would bring none of it back, and how long requests may wait is a matter of real time.
The rule is the gradient of Netflix's concurrency-limits (limit times wanted over measured latency, within bounds),
applied to the turn.

A request that was begun and waits for others for more than a moment needs no processor time, so it is *set aside*: its
place is free for another one, and when it goes on it takes one at once, over the limit if need be. What it began isn't
begun in vain, and those that come later wait until the limit has room again.

What is over the limit waits, normal requests ahead of those of low priority. Waiting has two bounds, as in Maurer,
*Fail at Scale*, ACM Queue 13(8), 2015 (after CoDel): a long one for bursts, and a short one while the queue is a
standing one, that is hasn't been empty for a while. Requests that would wait for longer are refused at once.
A client host with at most half of the average backlog goes ahead of the others, like a sparse flow in FQ-CoDel.

Invariants: `running` and `aside` are together the requests that were begun and not ended; while some wait, `running` is
at the limit, or above it.
"""

import enum
import math
from collections import Counter, deque
from dataclasses import dataclass
from typing import Final

__all__ = ["Disposition", "Entry", "LoadShedder"]

# What a turn of the loop may take: with a few steps for each request, it adds some tens of milliseconds.
TURN_SECONDS: Final = 0.005
# Turns are judged by the quickest one of a window, of at least so many: a single one may be a pause of the collector.
WINDOW_SECONDS: Final = 0.1
LOOKS_MIN: Final = 3
# So many slow windows in a row are a load that lasts; fewer are a few long turns one after the other.
LASTING_WINDOWS: Final = 3
LIMIT_FIRST: Final = 64.0
LIMIT_MIN: Final = 16.0
LIMIT_MAX: Final = 65536.0
# What has had nothing to do for so many turns, and from one look to the next, waits for others: an answer that is there
# already takes some turns, too.
IDLE_TURNS: Final = 4
# More than so many aren't set aside: each takes some memory.
ASIDE_MAX: Final = 8192
# A queue that hasn't been empty for so long is no burst any more.
STANDING_SECONDS: Final = 0.5
# How long a request may wait then, and how long in a burst.
WAIT_SECONDS: Final = 0.1
BURST_SECONDS: Final = 2.0
# Who waits already is given up after so many times as long: to refuse later costs more.
LATE: Final = 5
# How long a slow turn counts: without one nothing is refused.
SLOW_SECONDS: Final = 2.0


class Disposition(enum.Enum):
    """What has become of a request."""

    WAITS = "waits"
    BEGUN = "begun"
    REFUSED = "refused"
    EXPIRED = "expired"


@dataclass(slots=True, eq=False)
class Entry:
    """One request. `until`: when its client gives up."""

    came: float
    until: float
    low: bool
    host: str = ""
    sparse: bool = False
    place: Disposition = Disposition.WAITS


class LoadShedder:
    """The adaptive concurrency limit and its queue. Times are seconds of one monotonic clock.

    `low_seconds`: how long a request of low priority may wait.
    """

    def __init__(self, *, low_seconds: float = math.inf) -> None:
        self.low_seconds = low_seconds
        self.limit = LIMIT_FIRST
        self.running = 0
        self.aside = 0
        self.refused = 0
        self.expired = 0
        self._queues: tuple[deque[Entry], deque[Entry]] = deque(), deque()  # normal, low
        self._sparse: deque[Entry] = deque()  # ahead of them
        self._backlogs = Counter[str]()  # the waiting requests of each host that has any
        self._expected = 0  # that were let through and are yet to enter
        self._expected_at = -math.inf
        self._empty_at = -math.inf
        self._slow_at = -math.inf
        self._refused_at = -math.inf
        self._window_ends = -math.inf
        self._looks = 0  # in the window
        self._quickest = math.inf  # turn of the window
        self._left = 0  # in the window
        self._slow_windows = 0  # in a row, up to the last one
        self._pace = 0.0  # requests a second that the node can do; 0: it isn't known

    @property
    def inside(self) -> int:
        """How many requests were begun and not ended."""
        return self.running + self.aside

    @property
    def waiting(self) -> int:
        """How many requests wait for their turn."""
        return len(self._sparse) + sum(map(len, self._queues))

    def wait(self, now: float, *, low: bool = False, host: str = "") -> float:
        """About how long a request that comes now would wait.

        That is as long as those ahead of it take, going by the last ones, or at least as the next one has waited.
        """
        is_sparse = self._is_sparse(host, low=low)
        longest, ahead = 0.0, 0 if is_sparse else self._coming(now)
        for queue in (self._sparse, *self._queues[: 0 if is_sparse else 1 + low]):
            if queue:
                longest, ahead = max(longest, now - queue[0].came), ahead + len(queue)
        return max(longest, ahead / self._pace) if self._pace else longest

    def turns_away(self, now: float, *, low: bool = False, host: str = "") -> bool:
        """Whether a request that comes now isn't worth waiting, and is refused; counts those that are."""
        if self.wait(now, low=low, host=host) <= self._bound(now, low=low):
            return False
        self.refused += 1
        if not low:
            self._refused_at = now
        return True

    def expect(self, now: float) -> None:
        """A request wasn't turned away, and will `enter` once it is parsed: its place in the queue is kept.

        Else all that come in one turn of the loop would be let through, and most refused when that costs much more.
        """
        if not self._coming(now):
            self._expected, self._expected_at = 0, now
        self._expected += 1

    def _coming(self, now: float) -> int:
        # Some never do: they can't be parsed.
        return self._expected if now - self._expected_at < WINDOW_SECONDS else 0

    def enter(self, now: float, *, low: bool = False, until: float = math.inf, host: str = "") -> Entry:
        """Take a request: it is begun, waits, or is refused. Whoever is begun has to `leave`."""
        entry = Entry(now, until, low, host, self._is_sparse(host, low=low))
        expected = self._coming(now) > 0
        self._expected -= expected
        if not self.waiting:
            self._empty_at = now
        if not self.waiting and self.running < math.floor(self.limit):
            self._begin(entry)
        elif (low or not expected) and self.turns_away(now, low=low, host=host):
            entry.place = Disposition.REFUSED
        else:
            self._queue_of(entry).append(entry)
            self._backlogs[host] += 1
        return entry

    def set_aside(self, now: float, count: int) -> list[Entry]:
        """So many requests that were begun wait for others, at most `ASIDE_MAX` with those that do already: they give
        their places back. Returns those that have waited for one and no longer do."""
        self.running -= count
        self.aside += count
        return self._go_on(now)

    def resume(self) -> None:
        """One that was set aside goes on."""
        self.running += 1
        self.aside -= 1

    def leave(self, now: float) -> list[Entry]:
        """A request that was begun, and isn't set aside, has ended. Returns those that have waited and no longer do."""
        self.running -= 1
        self._left += 1
        return self._go_on(now)

    def give_up(self, entry: Entry) -> None:
        """Take a waiting request out of its queue."""
        self._queue_of(entry).remove(entry)
        self._backlogs[entry.host] -= 1
        if not self._backlogs[entry.host]:
            del self._backlogs[entry.host]

    def _queue_of(self, entry: Entry) -> deque[Entry]:
        return self._sparse if entry.sparse else self._queues[entry.low]

    def _is_sparse(self, host: str, *, low: bool) -> bool:
        return not low and 0 < 2 * (self._backlogs[host] + 1) * len(self._backlogs) <= self.waiting

    def turned(self, now: float, seconds: float) -> list[Entry]:
        """The loop has just taken so much processor time for a turn; to be told every few hundredths of a second while
        requests are here. Returns those that no longer wait."""
        self._quickest = min(self._quickest, seconds)
        self._looks += 1
        if now >= self._window_ends and self._looks >= LOOKS_MIN:
            self._follow_turns(now)
            self._follow_pace(now)
            self._looks = self._left = 0
            self._quickest = math.inf
            self._window_ends = now + WINDOW_SECONDS
        return self._go_on(now)

    def _follow_turns(self, now: float) -> None:
        """Set the limit by the window that ends."""
        slow = self._quickest > TURN_SECONDS
        self._slow_windows = self._slow_windows + 1 if slow else 0
        lasting = self._slow_windows >= LASTING_WINDOWS or (slow and now - self._slow_at <= SLOW_SECONDS)
        if lasting:
            self._slow_at = now
            # It says nothing of what isn't used.
            self.limit = min(self.limit, max(self.running, LIMIT_MIN))
        if lasting or (self.waiting and not slow):
            step = min(2.0, max(0.5, TURN_SECONDS / max(self._quickest, 1e-9)))
            self.limit = min(LIMIT_MAX, max(LIMIT_MIN, self.limit * step))

    def _follow_pace(self, now: float) -> None:
        """Learn from the window that ends what the node can do: only while some waited was it asked for all of that."""
        begun = self._window_ends - WINDOW_SECONDS
        if not self.waiting:
            self._pace = 0.0
        elif self._empty_at <= begun:
            pace = self._left / (now - begun)
            self._pace = (self._pace + pace) / 2 if self._pace else pace

    def _bound(self, now: float, *, low: bool) -> float:
        if now - self._slow_at > SLOW_SECONDS:
            return math.inf
        # Where requests take long, a few that wait do so for long, too.
        standing = self.waiting + self._coming(now) >= math.floor(self.limit) and (
            # Once some were refused, a queue that was empty for a moment is no new burst.
            now - self._empty_at > STANDING_SECONDS or now - self._refused_at < STANDING_SECONDS
        )
        bound = WAIT_SECONDS if standing else BURST_SECONDS
        return min(bound, self.low_seconds) if low else bound

    def _is_late(self, now: float, entry: Entry) -> bool:
        """Whether one that waits isn't worth it any more: more have come in a burst than the standing queue takes."""
        return (entry.low or self.waiting > self.limit) and now - entry.came > LATE * self._bound(now, low=entry.low)

    def _begin(self, entry: Entry) -> None:
        entry.place = Disposition.BEGUN
        self.running += 1

    def _turn_down(self, entry: Entry, place: Disposition) -> None:
        entry.place = place
        self.refused += place is Disposition.REFUSED
        self.expired += place is Disposition.EXPIRED

    def _go_on(self, now: float) -> list[Entry]:
        """Begin what the limit has room for, and turn down what has waited for too long."""
        settled = []
        for queue in (self._sparse, *self._queues):
            while queue:
                entry = queue[0]
                if entry.until <= now:
                    self._turn_down(entry, Disposition.EXPIRED)
                elif self._is_late(now, entry):
                    self._turn_down(entry, Disposition.REFUSED)
                elif self.running < math.floor(self.limit):
                    self._begin(entry)
                else:
                    break
                self.give_up(entry)
                settled.append(entry)
        if not self.waiting:
            self._empty_at = now
        return settled
