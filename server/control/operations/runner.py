"""The loop and interface of every long operation. Its state is stored, so a restarted node takes the next step."""

import logging
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from typing import ClassVar, Final

import msgspec
import trio

from everwrite.errors import ConfigError, StorageError
from everwrite.server.common.util.cadence import next_beat, next_poll

__all__ = ["ABANDONED", "UNTIL_WOKEN", "LongOperation", "Runner"]

# In `waiting_for`, with the next step.
ABANDONED: Final = "an operator"
UNTIL_WOKEN: Final = math.inf
POLL_SECONDS: Final = 1.0
RETRY_SECONDS: Final = 5.0


class LongOperation(msgspec.Struct, frozen=True):
    """An unfinished operation, whose `id` is KIND or KIND:NAME. It has `done` some of a `total` of steps.

    `waiting_for`: the nodes, as REGION/NODE, or regions, each with what it is doing.
    `final`: why it cannot be cancelled; null if it can.
    """

    id: str
    subject: str
    phase: str
    done: int
    total: int
    waiting_for: dict[str, str]
    final: str | None

    def check_cancellable(self) -> None:
        """Raise `ConfigError` if it is `final`."""
        if self.final is not None:
            raise ConfigError(f"{self.id} cannot be cancelled: {self.final}")


class Runner(ABC):
    """Takes one node through the operations of one `kind`."""

    kind: ClassVar[str]
    # Gives the links a moment to come up before the first step.
    start_seconds: float = 0.0
    watcher: Callable[[str], object] | None = None  # see `announce`
    _pause: trio.CancelScope | None = None

    @abstractmethod
    async def step(self, nursery: trio.Nursery, /) -> float | None:
        """Do what is possible now, and start long work in `nursery`.

        Returns the seconds between steps, or None if only a change of the logs or the links can bring more work.
        """

    @abstractmethod
    def operations(self) -> Iterable[LongOperation]:
        """The unfinished operations that this node knows. Raises `StorageError`."""

    async def cancel(self, name: str, /) -> None:
        """Return to the state before an operation that this node lists without `final`. Raises `EverwriteError`."""
        raise ConfigError(f"no {self.kind} operation can be cancelled")

    def announce(self, operation: str) -> None:
        """Give the `watcher` the id of an operation that begins here, and may end before anybody lists it."""
        if self.watcher is not None:
            self.watcher(operation)

    def wake(self, *_: object) -> None:
        """Take the next step now."""
        if self._pause is not None:
            self._pause.cancel()

    async def run(self) -> None:
        """Until cancelled."""
        if self.start_seconds:
            await next_beat(self.start_seconds)
        async with trio.open_nursery() as nursery:
            while True:
                self._pause = trio.CancelScope()  # before the step, so that no wake-up is lost
                try:
                    period = await self.step(nursery)
                except StorageError as error:
                    logger = logging.getLogger(f"everwrite.{self.kind}")
                    logger.warning("%s has to wait: %s [event=%s_stalled]", self.kind, error, self.kind)
                    await trio.sleep(RETRY_SECONDS)
                    continue
                with self._pause:
                    if period is None:
                        await next_poll(POLL_SECONDS)
                    elif period == UNTIL_WOKEN:
                        await trio.sleep_forever()
                    else:
                        await next_beat(period)
