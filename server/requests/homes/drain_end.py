"""Ends a stand-in's writes before a drained region, or its next stand-in, begins; docs/internals/protocols/moves.md."""

import logging
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from everwrite.errors import Unavailable
from everwrite.server.requests.homes.broadcast import DRAIN_END, Broadcast
from everwrite.server.requests.homes.forwarding.forwarder import HomeForwarder
from everwrite.server.requests.homes.homes import LOOK_SOON_SECONDS, MOVE_SECONDS, Homes
from everwrite.server.requests.homes.moves import Move

__all__ = ["DrainEnd"]

logger = logging.getLogger("everwrite.homes")

WAIT_SECONDS: Final = 5.0
# Forwarding resumes by itself if the initiator crashes.
PAUSE_SECONDS: Final = WAIT_SECONDS + MOVE_SECONDS


class _State(msgspec.Struct, array_like=True, frozen=True):
    """Whether a node has forwarded to the stand-in since it started, and whether a reply or the cut is outstanding."""

    has_forwarded: bool
    is_waiting: bool


class DrainEnd:
    """Waits for the writes that a stand-in has executed, and answers such waits of other nodes.

    `positions(region)` covers a region's acknowledged writes, and is None without its quorum. `stores()`: whether this
    node stores keys.
    """

    def __init__(
        self,
        homes: Homes,
        forwarder: HomeForwarder,
        broadcast: Broadcast,
        positions: Callable[[str], Awaitable[dict[int, int] | None]],
        stores: Callable[[], bool],
    ) -> None:
        self._homes, self._broadcast, self._positions, self._stores = homes, broadcast, positions, stores
        self._forwarder = forwarder
        broadcast.handlers[DRAIN_END] = self._answer

    async def leave_stand_in(self, move: Move, stand_in: str, force: bool) -> str:
        """Returns a warning if the move has to proceed without some writes. Raises `Unavailable`."""
        writer = move.region or move.drained

        async def catch_up(*, pause: bool) -> bool:
            with trio.move_on_after(WAIT_SECONDS):
                has_forwarded = await self._await_nodes(move.drained, replace(move, cut=None if pause else {}), force)
                if not (has_forwarded or move.region):
                    return True
                while stand_in in self._homes.reachable():
                    if (cut := await self._positions(stand_in)) is not None:
                        await self._await_nodes(writer, replace(move, cut=cut), force)
                        return True
                    await trio.sleep(LOOK_SOON_SECONDS)
                # A reply is released only when the drained region has its write. So once no request is in flight, no
                # client has seen a write that only the lost stand-in has.
                return move.region is None
            return False

        # The first pass keeps a backlog out of the pause.
        if await catch_up(pause=False) and await catch_up(pause=True):
            return ""
        problem = f"{writer} may lack writes that {stand_in} has executed for {move.drained}"
        if not force:
            is_lost = move.region and stand_in not in self._homes.reachable()
            remedy = f"restore {move.drained} first" if is_lost else "try again"
            raise Unavailable(f"{problem}: {remedy}, or add --force", required=1, alive=0)
        warning = f"{problem}; they merge when they arrive"
        logger.warning("%s [event=late_writes_merged]", warning)
        return warning

    async def _await_nodes(self, region: str, move: Move, force: bool) -> bool:
        """Poll until no node of a region is waiting. Returns whether any may have forwarded. Raises `Unavailable`."""
        while True:
            answers = await self._broadcast.ask(region, DRAIN_END, msgspec.msgpack.encode(move), WAIT_SECONDS)
            silent = [f"region {region}"] if answers is None else answers.silent
            # A next stand-in may have nodes that are down.
            needed = self._homes.data_nodes(region) if region == move.drained else ()
            missing = [name for name in silent if answers is None or name in needed]
            if missing and not force:
                reason = f"all nodes must acknowledge the move, but {missing[0]} can't be reached"
                raise Unavailable(reason, required=1, alive=0)
            states = [msgspec.msgpack.decode(each, type=_State) for each in answers.by_node.values()] if answers else []
            if not any(each.is_waiting for each in states):
                return bool(silent) or any(each.has_forwarded for each in states)
            await trio.sleep(LOOK_SOON_SECONDS)

    def _answer(self, payload: bytes) -> bytes:
        homes, move = self._homes, msgspec.msgpack.decode(payload, type=Move)
        stand_in = homes.table.drained().get(homes.region, "")
        if move.cut is None:
            self._forwarder.pause_stand_in(move, PAUSE_SECONDS)
            is_waiting = self._forwarder.in_flight[stand_in] > 0
        else:
            is_waiting = self._stores() and homes.table.lacks_cut(move)
        return msgspec.msgpack.encode(_State(self._forwarder.round_trips[stand_in] > 0, is_waiting))
