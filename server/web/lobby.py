"""Where HTTP connections wait for their next request while a node refuses many.

To wake a connection's task, and to have trio watch its socket anew, costs as much as the refusal itself. Here one task
looks at all sockets that are ready, and a connection's own is woken only for what isn't refused.
"""

from __future__ import annotations

import math
import select
from collections.abc import Callable
from typing import Final

import trio

__all__ = ["Lobby"]

# For so long after a refusal others are expected. Else the lobby would only cost each request a turn of the loop.
OPEN_SECONDS: Final = 1.0


class Lobby:
    """See the module. `refused_at`: when a request was refused last, by trio's clock."""

    def __init__(self) -> None:
        self.refused_at = -math.inf
        self._poller: select.epoll | None = None
        self._waiting: dict[int, tuple[trio.lowlevel.Task, Callable[[], bool]]] = {}

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Look at those who wait, until cancelled; after that they wait by themselves."""
        with select.epoll() as poller:
            self._poller = poller
            task_status.started()
            try:
                while True:
                    await trio.lowlevel.wait_readable(poller)
                    for descriptor, _ in poller.poll(0):
                        if self._waiting[descriptor][1]():
                            trio.lowlevel.reschedule(self._leave(descriptor))
            finally:
                for descriptor in list(self._waiting):
                    trio.lowlevel.reschedule(self._leave(descriptor))
                self._poller = None

    async def wait(self, descriptor: int, look: Callable[[], bool]) -> None:
        """Have `look` called when a socket is readable, perhaps by another task, and never after a cancellation.

        Returns when it has answered True at the latest. It must not raise.
        """
        if self._poller is None or trio.current_time() - self.refused_at > OPEN_SECONDS:
            await trio.lowlevel.wait_readable(descriptor)
            look()
            return

        def abort(_raise_cancel: object) -> trio.lowlevel.Abort:
            self._leave(descriptor)
            return trio.lowlevel.Abort.SUCCEEDED

        self._poller.register(descriptor, select.EPOLLIN)
        self._waiting[descriptor] = trio.lowlevel.current_task(), look
        await trio.lowlevel.wait_task_rescheduled(abort)

    def _leave(self, descriptor: int) -> trio.lowlevel.Task:
        assert self._poller is not None
        self._poller.unregister(descriptor)
        return self._waiting.pop(descriptor)[0]
