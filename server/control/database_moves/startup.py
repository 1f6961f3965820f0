"""Keeps a node that starts from serving an instance that was taken over while it was down."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from everwrite.server.common.settings.global_settings import regional_in
from everwrite.server.control.database_moves.messages import Current, News
from everwrite.server.replication.protocol.request_kinds import INSTANCES
from everwrite.server.requests.quorum.rpc import Request, call_peers, everybody

if TYPE_CHECKING:
    from everwrite.server.control.config_sync.config_agent import ConfigAgent
    from everwrite.server.requests.homes.regional_databases import RegionalDatabases
    from everwrite.server.requests.quorum.rpc import Call

__all__ = ["Startup"]

# A region that starts during a partition serves its instances after this time.
PAUSE_SECONDS: Final = 5.0
ASK_SECONDS: Final = 1.0
RETRY_SECONDS: Final = 0.5

_NEWS: Final = msgspec.msgpack.Decoder(News)


class Startup:
    """Pauses writes to regional databases until a running node, or every other region, has told its configuration.

    `regions()` gives the other regions with their reachable nodes, `neighbours()` the reachable data nodes of this one.
    """

    def __init__(
        self,
        configuration: ConfigAgent,
        databases: RegionalDatabases,
        call: Call,
        *,
        regions: Callable[[], Mapping[str, Sequence[str]]],
        neighbours: Callable[[], Sequence[str]],
    ) -> None:
        self._configuration, self._databases, self._call = configuration, databases, call
        self._regions, self._neighbours = regions, neighbours
        self.paused = bool(regional_in(configuration.document.settings) and regions())
        self._greeted = trio.Event()
        databases.pause(self.paused)

    def peer_greeted(self) -> None:
        """A link has come up, so there may be another node to ask."""
        self._greeted.set()

    def ready_reasons(self) -> list[str]:
        """Why the node is not ready."""
        return ["asking the other regions whether a regional database was taken over"] * self.paused

    async def run(self) -> None:
        """Ask until the pause can end."""
        heard: set[str] = set()
        with trio.move_on_after(PAUSE_SECONDS):
            while self.paused:
                self._greeted = trio.Event()
                if await self._ask(heard):
                    break
                with trio.move_on_after(RETRY_SECONDS):
                    await self._greeted.wait()
        self.paused = False
        self._databases.pause(False)

    async def _ask(self, heard: set[str]) -> bool:
        regions = self._regions()
        payload = msgspec.msgpack.encode(Current(self._configuration.document.version))
        nodes = [*self._neighbours(), *(node for each in regions.values() for node in each)]
        request = Request(self._call, INSTANCES, payload, _NEWS.decode, ASK_SECONDS)
        answers = (await call_peers(request, everybody(nodes))).answers
        for news in answers.values():
            if news.document is not None:
                self._configuration.learn(news.document)
        heard.update(region for region, each in regions.items() if not answers.keys().isdisjoint(each))
        return heard >= regions.keys() or any(news.settled for news in answers.values())

    def answer(self, asked: Current) -> News:
        """What to tell another node that starts."""
        document = self._configuration.document
        return News(document if document.version > asked.version else None, not self.paused)
