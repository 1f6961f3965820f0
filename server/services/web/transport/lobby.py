"""Where HTTP connections wait between requests: one task polls all their sockets.

Waking a task per request costs more than serving a simple one. So the lobby calls back each ready connection, and
wakes that connection's own task only for a request that the fast path does not take.
"""

import logging
import select
from collections.abc import Callable
from typing import Final

import trio

__all__ = ["Lobby"]

logger = logging.getLogger("everwrite.http")

# Rounds without a turn of the event loop, while sockets stay ready.
BURST_SECONDS: Final = 0.001


class Lobby:
    """Polls the sockets of idle connections. `after_round` is called after each batch of callbacks.

    Attributes:
        now: The time at which the current round began, on trio's clock.
        senders: Called at the end of the round, if one is `in_round`. Writes in a row cost half as much, because a
            client with many connections is woken only once.
    """

    def __init__(self, after_round: Callable[[], object]) -> None:
        self.now = 0.0
        self.in_round = False
        self.senders: list[Callable[[], object]] = []
        self._after_round = after_round
        self._poller: select.epoll | None = None
        self._waiting: dict[int, tuple[trio.lowlevel.Task, Callable[[], bool]]] = {}

    @property
    def open(self) -> bool:
        """Whether `wait` may be called."""
        return self._poller is not None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled, and then release all connections."""
        with select.epoll() as poller:
            self._poller = poller
            task_status.started()
            try:
                while True:
                    await trio.lowlevel.wait_readable(poller)
                    self._burst(poller)
            finally:
                for descriptor in list(self._waiting):
                    self.release(descriptor)
                self._poller = None

    def _burst(self, poller: select.epoll) -> None:
        self.now = trio.current_time()
        until, waiting = self.now + BURST_SECONDS, self._waiting
        while self.now < until and (events := poller.poll(0)):
            released, self.in_round = False, True
            for descriptor, _ in events:
                try:
                    done = descriptor in waiting and waiting[descriptor][1]()
                except Exception:
                    logger.exception("an HTTP connection failed in the lobby, and was left to its task")
                    done = True
                if done:
                    self.release(descriptor)
                    released = True
            self._after_round()
            self.in_round = False
            for send in self.senders:
                send()
            self.senders.clear()
            if released:
                return
            self.now = trio.current_time()

    async def wait(self, descriptor: int, on_readable: Callable[[], bool]) -> None:
        """Have `on_readable` called whenever the socket is readable, until it returns True."""

        def abort(_raise_cancel: object) -> trio.lowlevel.Abort:
            self._remove(descriptor)
            return trio.lowlevel.Abort.SUCCEEDED

        assert self._poller is not None
        self._poller.register(descriptor, select.EPOLLIN)
        self._waiting[descriptor] = trio.lowlevel.current_task(), on_readable
        await trio.lowlevel.wait_task_rescheduled(abort)

    def release(self, descriptor: int) -> None:
        """End a connection's `wait`, if it is waiting."""
        if descriptor in self._waiting:
            trio.lowlevel.reschedule(self._remove(descriptor))

    def _remove(self, descriptor: int) -> trio.lowlevel.Task:
        assert self._poller is not None
        self._poller.unregister(descriptor)
        return self._waiting.pop(descriptor)[0]
