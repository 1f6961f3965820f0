"""DBSIZE, SCAN and RANDOMKEY at a node that holds every key, but is not a leader that has caught up.

The node applies what its region has acknowledged, and lists its own keys: its cursors then outlive a failover.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import trio

from everwrite.server.quorum.remote import request_in
from everwrite.server.scatter.fresh_listings import NO_LEADER

if TYPE_CHECKING:
    from everwrite.server.connections.client import Client
    from everwrite.server.scatter.fresh_listings import FreshListings

__all__ = ["Listings"]


class Listings:
    """Answers clients by `reply`. If this node is behind or rolls back, `at_leaders` takes the command over."""

    def __init__(
        self,
        fresh: FreshListings,
        reply: Callable[[int, bytes], object],
        *,
        at_leaders: Callable[[Client, list[bytes]], object],
        timeout_seconds: float,
    ) -> None:
        self._fresh, self._reply, self._timeout_seconds = fresh, reply, timeout_seconds
        self._at_leaders = at_leaders
        self._send, self._receive = trio.open_memory_channel[tuple["Client", list[bytes]]](float("inf"))

    def __call__(self, client: Client, args: list[bytes]) -> None:
        """Begin a command of a client; it is owed the reply from now on."""
        self._send.send_nowait((client, args))

    async def run(self) -> None:
        """Answer commands until cancelled."""
        async with trio.open_nursery() as nursery:
            async for client, args in self._receive:
                nursery.start_soon(self._answer, client, args)

    async def _answer(self, client: Client, args: list[bytes]) -> None:
        if client.closed:
            return
        number, protocol, seconds = client.id, client.protocol, client.take_patience(self._timeout_seconds)
        text, flags = request_in(client.database, args)
        began, reply = trio.current_time(), None
        while reply is None:
            with trio.move_on_after(seconds) as waiting:
                caught_up = await self._fresh.catch_up()
            if not waiting.cancelled_caught and caught_up:
                reply = await self._fresh.list_here(text, protocol, seconds, flags)
            if not self._fresh.is_deferred(seconds, began):
                break
        if waiting.cancelled_caught:
            self._reply(number, NO_LEADER)
        elif reply is not None:
            self._reply(number, reply or b"-ERR the node is stopping; nothing was done\r\n")
        else:
            self._at_leaders(client, args)
