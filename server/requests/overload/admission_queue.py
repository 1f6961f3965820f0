"""Where requests wait that Python carries out: over HTTP, and commands of sessions and at levels of regions.

`LoadShedder` decides; this gives it the time and the turns of the loop, and lets tasks wait. While nobody is inside, it
does nothing. What other nodes ask doesn't come through here: one request waiting for another could last for ever.
"""

import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, TypeVar

import trio

from everwrite.server.common.util.fair_shares import OnOveruse, ignore_overuse
from everwrite.server.requests.overload.admission import ASIDE_MAX, IDLE_TURNS, Disposition, Entry, LoadShedder

if TYPE_CHECKING:
    from everwrite.server.requests.reactor.shedding import Shedding

__all__ = ["BUSY", "EXPIRED", "GONE", "Gate", "turn_seconds"]

T = TypeVar("T")
LOOK_SECONDS: Final = 0.02
# For so many looks a request has to have had nothing to do to be set aside: under load a quorum takes some of them.
IDLE_LOOKS: Final = 10
BUSY: Final = "the node is overloaded; nothing was done: try again later"
EXPIRED: Final = "it has waited past its deadline; nothing was done"
GONE: Final = "the client has disconnected; nothing was done"
_OVERUSE: Final = "requests were refused by admission control"


async def turn_seconds() -> float:
    """How long it takes once round all that is ready to run: so long whatever is asked for now has to wait."""
    began = trio.current_time()
    await trio.lowlevel.checkpoint()
    return trio.current_time() - began


@dataclass(slots=True, eq=False)
class _Inside:
    """A request that has entered. `task`: the one that did; None once it has left. `ready`: the last turn in which that
    task, or one that it has begun, became ready to run. `aside`: it is among those of `LoadShedder.aside`."""

    task: trio.lowlevel.Task | None
    ready: int
    aside: bool = False


# Tasks inherit it from those that begin them.
_inside: Final[ContextVar[_Inside | None]] = ContextVar("inside", default=None)


class _Turns(trio.abc.Instrument):
    """How much processor time the last turn of the loop has taken, but for what is put `aside`.

    Besides, it notes which requests go on; `on_return` gets those of them that were set aside.

    Real time would count what a commit waits for the disk. And between two moments at which one task runs, others have
    run up to twice, or not at all: the order within a turn is random.
    """

    def __init__(self, on_return: Callable[[_Inside], None]) -> None:
        self.seconds = math.inf  # until one is over that was measured from its beginning on
        self.number = 0
        self._began = -math.inf
        self._on_return = on_return

    def task_scheduled(self, task: trio.lowlevel.Task) -> None:
        """It is ready, and runs in this turn or the next one."""
        inside = task.context.get(_inside)
        if inside is not None:
            inside.ready = self.number
            if inside.aside:
                self._on_return(inside)

    def after_io_wait(self, _timeout: float) -> None:
        """One begins."""
        self.number += 1
        self._began = time.thread_time()

    def before_io_wait(self, _timeout: float) -> None:
        """It is over."""
        self.seconds = time.thread_time() - self._began

    def aside(self, seconds: float) -> None:
        """So much of this turn doesn't count."""
        self._began += seconds


class Gate:
    """The admission queue. `shedding` knows the keys of low priority. If `open` is set at the start, it admits all."""

    def __init__(self, shedding: Shedding, on_overuse: OnOveruse = ignore_overuse) -> None:
        self.open = False
        self._shedding, self._on_overuse = shedding, on_overuse
        self._admission = LoadShedder()
        self._turns: _Turns | None = None  # while somebody is inside
        self._waiting: dict[Entry, trio.Event] = {}
        self._holding: set[_Inside] = set()  # who is inside and isn't set aside
        self._entered = trio.Event()

    def statistics(self) -> dict[str, int]:
        """Counters and gauges, by name."""
        admission = self._admission
        return {
            "requests_under_way": admission.running,
            "requests_aside": admission.aside,
            "requests_waiting": admission.waiting,
            "requests_limit": math.floor(admission.limit),
            "requests_refused_total": admission.refused,
            "requests_expired_total": admission.expired,
        }

    async def run(self) -> None:
        """Look how much processor time the loop takes for a turn while somebody is inside, until cancelled."""
        while True:
            self._entered = trio.Event()
            if not self._admission.inside:
                await self._entered.wait()
            self._turns = turns = _Turns(self._return)
            trio.lowlevel.add_instrument(turns)
            looks = deque([0] * IDLE_LOOKS, IDLE_LOOKS)  # the turns at which the last ones were
            try:
                while self._admission.inside:
                    await trio.sleep(LOOK_SECONDS)
                    self._set_aside(min(looks[0], turns.number - IDLE_TURNS))
                    looks.append(turns.number)
                    if math.isfinite(turns.seconds):
                        self._tell(self._admission.turned(trio.current_time(), turns.seconds))
            finally:
                trio.lowlevel.remove_instrument(turns)
                self._turns = None

    def apart(self, function: Callable[[], T]) -> Callable[[], T]:
        """The same function, for what isn't a request's: its processor time says nothing of how many there may be.

        So it is with all that Redis clients and their commits want in one turn.
        """

        def timed() -> T:
            if self._turns is None:
                return function()
            turns, began = self._turns, time.thread_time()
            try:
                return function()
            finally:
                turns.aside(time.thread_time() - began)

        return timed

    @property
    def crowded(self) -> bool:
        """Whether anybody waits; else nobody is turned away."""
        return self._admission.waiting > 0

    def turns_away(self, keys: Sequence[bytes], host: str = "") -> bool:
        """Whether a request that comes from `host` now is refused at once; counts those that are."""
        if self.open or not self._admission.turns_away(trio.current_time(), low=self._is_low(keys), host=host):
            return False
        self._on_overuse(_OVERUSE, host)
        return True

    def expect(self) -> None:
        """See `LoadShedder.expect`."""
        self._admission.expect(trio.current_time())

    async def enter(
        self, keys: Sequence[bytes], seconds: float = math.inf, gone: Callable[[], bool] = lambda: False, host: str = ""
    ) -> str:
        """Wait for a request's turn. Empty: it has come, and `leave` has to follow, in this task; else why it never
        will.

        `seconds`: how long its client waits. `gone` tells whether it has left meanwhile: it may have sent the request
        elsewhere and written again since, which this one must not undo.
        """
        if self.open:
            return ""
        now = trio.current_time()
        entry = self._admission.enter(now, low=self._is_low(keys), until=now + seconds, host=host)
        if self._admission.running:
            self._entered.set()
        waits = entry.place is Disposition.WAITS
        if waits:
            self._waiting[entry] = trio.Event()
            try:
                await self._waiting[entry].wait()
            except trio.Cancelled:
                self._give_up(entry)
                raise
            finally:
                del self._waiting[entry]
        if waits and entry.place is Disposition.BEGUN and gone():
            self.leave()
            self._admission.expired += 1
            return GONE
        if entry.place is Disposition.BEGUN:
            self._hold()
        elif entry.place is Disposition.REFUSED:
            self._on_overuse(_OVERUSE, host)
        return {Disposition.REFUSED: BUSY, Disposition.EXPIRED: EXPIRED}.get(entry.place, "")

    def leave(self) -> None:
        """A request that has entered is over."""
        if self.open:
            return
        inside = _inside.get()
        if inside is not None and inside.task is trio.lowlevel.current_task():
            if inside.aside:
                self._return(inside)
            self._holding.discard(inside)
            inside.task = None
        self._tell(self._admission.leave(trio.current_time()))

    def _hold(self) -> None:
        """This task's request has entered."""
        task, before = trio.lowlevel.current_task(), _inside.get()
        if before is None or before.task is not task:
            inside = _Inside(task, self._turns.number if self._turns is not None else 0)
            _inside.set(inside)
            self._holding.add(inside)

    def _set_aside(self, turn: int) -> None:
        """Give the places free of those that had nothing to do since this turn."""
        room = ASIDE_MAX - self._admission.aside
        idle = [inside for inside in self._holding if inside.ready < turn][:room]
        for inside in idle:
            inside.aside = True
        self._holding.difference_update(idle)
        self._tell(self._admission.set_aside(trio.current_time(), len(idle)))

    def _return(self, inside: _Inside) -> None:
        """One that was set aside goes on."""
        inside.aside = False
        self._holding.add(inside)
        self._admission.resume()

    def _give_up(self, entry: Entry) -> None:
        """Whoever waits for an entry has gone; its turn may have come at the same moment."""
        if entry.place is Disposition.WAITS:
            self._admission.give_up(entry)
        elif entry.place is Disposition.BEGUN:
            self.leave()

    def _is_low(self, keys: Sequence[bytes]) -> bool:
        self._admission.low_seconds = self._shedding.low_seconds
        return self._shedding.active and bool(keys) and all(map(self._shedding.is_low, keys))

    def _tell(self, settled: Iterable[Entry]) -> None:
        for entry in settled:
            self._waiting[entry].set()
