"""DBSIZE, SCAN and RANDOMKEY without a scan at the leaders.

A node that holds every key applies what its region has acknowledged, and lists its own keys: its cursors then outlive
a failover. Any other node answers DBSIZE from the key counts of all nodes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import trio

from everwrite.server.commands.resp.resp import encode
from everwrite.server.common.util.callers import CALLER, call_for
from everwrite.server.requests.rpc.remote import request_in
from everwrite.server.requests.scatter.fresh_listings import NO_LEADER

if TYPE_CHECKING:
    from everwrite.server.requests.connections.client import Client
    from everwrite.server.requests.scatter.fresh_listings import FreshListings
    from everwrite.server.requests.scatter.key_counts import KeyCounts

__all__ = ["Listings"]


class Listings:
    """Answers clients by `reply`. If this node is behind or rolls back, `at_leaders` takes the command over.

    `relayed(node, args, reply)` gives the reply to a command that a node of another region has run.
    """

    def __init__(
        self,
        fresh: FreshListings,
        reply: Callable[[int, bytes], object],
        *,
        counts: KeyCounts,
        sharded: Callable[[], bool],
        scope: Callable[[Client], frozenset[int] | None],
        at_leaders: Callable[[Client, list[bytes]], object],
        relayed: Callable[[str, list[bytes], bytes], bytes],
        timeout_seconds: float,
    ) -> None:
        self._fresh, self._reply, self._timeout_seconds = fresh, reply, timeout_seconds
        self._counts, self._sharded, self._at_leaders = counts, sharded, at_leaders
        self._scope, self._relayed = scope, relayed
        self._send, self._receive = trio.open_memory_channel[tuple["Client", list[bytes], bytes]](float("inf"))

    def __call__(self, client: Client, args: list[bytes]) -> None:
        """Begin a command of a client; it is owed the reply from now on."""
        self._send.send_nowait((client, args, CALLER.get()))

    async def run(self) -> None:
        """Answer commands until cancelled."""
        async with trio.open_nursery() as nursery:
            async for client, args, caller in self._receive:
                call_for(caller, nursery.start_soon, self._answer, client, args)

    async def _answer(self, client: Client, args: list[bytes]) -> None:
        if client.closed:
            return
        if self._sharded():
            await self._count(client, args)
            return
        number, protocol, seconds = client.id, client.protocol, client.take_patience(self._timeout_seconds)
        database = client.database
        if elsewhere := await self._fresh.list_elsewhere(lambda _after: args, seconds, database, protocol):
            self._reply(number, self._relayed(elsewhere[0], args, elsewhere[1]))
            return
        text, flags = request_in(database, args)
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

    async def _count(self, client: Client, args: list[bytes]) -> None:
        number, scope = client.id, self._scope(client)
        if args[0].lower() == b"dbsize" and (total := await self._counts.total(client.database, scope)) is not None:
            client.limit_seconds = 0
            self._reply(number, encode(total))
        else:
            self._at_leaders(client, args)
