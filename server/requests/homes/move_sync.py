"""Fetches the moves that a node has missed, ahead of the log: when it starts, and when a region becomes reachable.

A forced move skips the nodes that are down. A node that starts therefore executes no write as a home until its table
is *confirmed*: by a confirmed data node of its region, by all other regions, or after PATIENCE_SECONDS by a majority of
the regions. Regions that have never run do not count toward that majority, so a cluster's first region can start alone.

Regional instances do not depend on other regions being up. They resume without confirmation once the regions that have
not answered have proved unreachable, and at the latest after START_SECONDS.
"""

import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from everwrite.server.common.util.cadence import next_beat, next_poll
from everwrite.server.requests.homes.broadcast import MOVES, Answers, Broadcast
from everwrite.server.requests.homes.moves import Move, is_order, move_command, name_of
from everwrite.util.backoff import Backoff

if TYPE_CHECKING:
    from everwrite.server.requests.homes.homes import Homes

__all__ = ["MoveSync"]

logger = logging.getLogger("everwrite.homes")

PATIENCE_SECONDS: Final = 3.0
START_SECONDS: Final = 5.0
ASK_SECONDS: Final = 2.0
ASK_TIMEOUTS: Final = Backoff(ASK_SECONDS, 16.0)
POLL_SECONDS: Final = 1.0
POLL_SOON_SECONDS: Final = 0.05


class _Known(msgspec.Struct, array_like=True, frozen=True):
    """A node's newest moves and drains. `vouches`: it is a data node with a confirmed table."""

    moves: list[Move]
    vouches: bool


class MoveSync:
    """Confirms the table of `homes`. `met()` gives the regions that have ever run, as far as this node knows.

    `dialled()`: whether the first dial of every peer has succeeded or failed. A node that `stores` no keys executes no
    writes, so it needs no confirmation. `fetch_settings` is `FirstSettings.fetch`.
    """

    def __init__(
        self,
        homes: Homes,
        broadcast: Broadcast,
        *,
        met: Callable[[], Collection[str]],
        dialled: Callable[[], bool],
        stores: bool,
        fetch_settings: Callable[[Sequence[str], float], Awaitable[None]],
    ) -> None:
        self._homes, self._table, self._broadcast = homes, homes.table, broadcast
        self._met, self._dialled, self._stores, self._fetch_settings = met, dialled, stores, fetch_settings
        # The regions that have answered since the start, and since they last became reachable.
        self._heard: set[str] = set()
        self._current: set[str] = set()
        self._asking: set[str] = set()
        # Unanswered asks in a row, by region. The timeout grows, since repeated asks would add to an overload.
        self._unanswered: dict[str, int] = {}
        # Whether this region's nodes were asked after all links had their chance to come up.
        self._asked_neighbours = False
        self._began = trio.current_time()
        broadcast.handlers[MOVES] = self._answer
        self._table.confirmed = not (stores and broadcast.regions())
        homes.refresh()

    def ready_reasons(self) -> list[str]:
        """Why the node is not ready."""
        waits = self._is_starting() and not all(is_order(move.prefix) for move in self._table.unconfirmed())
        return ["asking the other regions whether a home was moved"] * waits

    def problems(self) -> list[str]:
        """The homes that this node has been unable to confirm since its start."""
        region, missing = self._broadcast.region, ", ".join(sorted(self._broadcast.regions().keys() - self._heard))
        return [
            f"{region} has restarted, and writes nothing to {name_of(move.prefix)} until {missing} can confirm that it "
            f"is still the home. If you have not moved it, run `{move_command(move.prefix, region)} --force`"
            for move in (() if self._is_starting() else self._table.unconfirmed())
        ]

    def _is_starting(self) -> bool:
        return trio.current_time() < self._began + START_SECONDS

    async def run(self) -> None:
        """Ask the regions that may know more, until cancelled."""
        self._began = trio.current_time()
        async with trio.open_nursery() as nursery:
            while True:
                linked = {region for region, nodes in self._broadcast.regions().items() if nodes}
                self._current &= linked
                own = set() if self._table.confirmed else {self._broadcast.region}
                for region in sorted((linked - self._current | own) - self._asking):
                    self._asking.add(region)
                    nursery.start_soon(self._sync, region)
                self._review()
                if self._table.unconfirmed():
                    await next_beat(POLL_SOON_SECONDS if self._is_starting() else POLL_SECONDS)
                else:
                    await next_poll(POLL_SECONDS)

    async def fetch(self, region: str, seconds: float = ASK_SECONDS) -> Answers | None:
        """Learn the moves that the nodes of a region know. None if the region does not answer."""
        answers = await self._broadcast.ask(region, MOVES, b"", seconds)
        if answers is not None:
            known = [msgspec.msgpack.decode(each, type=_Known) for each in answers.by_node.values()]
            self._table.learn(move for each in known for move in each.moves)
            vouched = any(each.vouches for each in known)
            if region == self._broadcast.region:
                self._table.confirmed |= vouched
            elif vouched or len(known) > len(answers.silent):
                self._note_heard(region)
            self._homes.refresh()
        return answers

    async def _sync(self, region: str) -> None:
        dialled = self._dialled()
        try:
            if relays := self._broadcast.relays(region):
                # A takeover that release 0.3 made while this node was down is stored only in the configuration.
                is_regional = any(not each.is_global for each in self._table.layout.instances)
                if is_regional and self._table.unconfirmed():
                    await self._fetch_settings(relays, ASK_SECONDS / 2)
                unanswered = self._unanswered.pop(region, 0)
                if await self.fetch(region, ASK_TIMEOUTS.delay(unanswered)) is None:
                    self._unanswered[region] = unanswered + 1
                self._asked_neighbours |= dialled and region == self._broadcast.region
        except msgspec.MsgspecError as error:
            logger.warning("region %s sent malformed home moves: %s [event=illegal_message]", region, error)
        finally:
            self._asking.discard(region)
        self._review()

    def _note_heard(self, region: str) -> None:
        self._heard.add(region)
        self._current.add(region)

    def _review(self) -> None:
        if self._table.confirmed:
            return
        regions = self._broadcast.regions()
        others = {*regions}
        missing = others - self._heard
        unreachable = self._asked_neighbours and not any(regions[each] for each in missing)
        if unreachable or not self._is_starting():
            self._table.instances_resumed = True
            self._homes.refresh()
        if missing and trio.current_time() < self._began + PATIENCE_SECONDS:
            return
        if len(missing.intersection(self._met())) <= len(others & self._heard):
            self._table.confirmed = True
            self._homes.refresh()

    def _answer(self, _payload: bytes) -> bytes:
        self._homes.refresh()
        return msgspec.msgpack.encode(_Known(self._table.known(), self._stores and self._table.confirmed))
