"""DBSIZE, SCAN and RANDOMKEY at a follower that holds every key: it first applies what its region has acknowledged.

They are not forwarded to the leader, because a cursor belongs to one node and has to outlive a failover.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Final

import trio

from everwrite.server.conf.consistency import Level
from everwrite.server.quorum.remote import request_in

if TYPE_CHECKING:
    from everwrite.server.connections.client import Client
    from everwrite.server.quorum.remote import Remote
    from everwrite.server.replicator.arrivals import Arrivals

__all__ = ["Listings"]

# These commands need no quorum, so a follower that is further behind answers with what it has.
CATCH_UP_SECONDS: Final = 0.5


class Listings:
    """Answers clients by `reply`. `positions()` gives how far the region's logs have come; None if that is unknown."""

    def __init__(
        self,
        remote: Remote,
        arrivals: Arrivals,
        positions: Callable[[], Awaitable[Mapping[int, int] | None]],
        reply: Callable[[int, bytes], object],
    ) -> None:
        self._remote = remote
        self._arrivals = arrivals
        self._positions = positions
        self._reply = reply
        self._send, self._receive = trio.open_memory_channel[tuple[int, int, bytes, int]](float("inf"))

    def __call__(self, client: Client, args: list[bytes]) -> None:
        """Begin a command of a client; it is owed the reply from now on."""
        self._send.send_nowait((client.id, client.protocol, *request_in(client.database, args)))

    async def run(self) -> None:
        """Answer commands until cancelled. Those that wait together share one catch-up."""
        async for first in self._receive:
            others = self._receive.statistics().current_buffer_used
            waiting = [first, *(self._receive.receive_nowait() for _ in range(others))]
            with trio.move_on_after(CATCH_UP_SECONDS):
                await self._arrivals.reach(await self._positions() or {})
            for number, protocol, text, flags in waiting:
                reply = await self._remote.run_here(text, Level.ONE, protocol, CATCH_UP_SECONDS, flags=flags)
                self._reply(number, reply or b"-ERR the node is stopping; nothing was done\r\n")
