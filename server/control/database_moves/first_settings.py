"""Holds the clients of a joining node until it has the cluster's settings, which say where their keys are stored."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from everwrite.server.control.database_moves.messages import Current, News
from everwrite.server.replication.protocol.features import Feature
from everwrite.server.replication.protocol.request_kinds import INSTANCES

if TYPE_CHECKING:
    from everwrite.server.control.config_sync.config_agent import ConfigAgent
    from everwrite.server.replication.protocol.messages import Hello
    from everwrite.server.requests.quorum.rpc import Call

__all__ = ["FirstSettings"]

HOLD_SECONDS_MAX: Final = 3.0
ASK_SECONDS: Final = 0.5
RETRY_SECONDS: Final = 0.02


class FirstSettings:
    """The log brings the settings too, but the node can forward commands before that. `hold(on)` pauses clients."""

    def __init__(self, configuration: ConfigAgent, call: Call, region: str, hold: Callable[[bool], object]) -> None:
        self._configuration, self._call, self._region, self._hold = configuration, call, region, hold
        self._neighbours: set[str] = set()
        self._greeted = trio.Event()

    def peer_greeted(self, hello: Hello) -> None:
        """Take a hello. The first from this region begins the pause."""
        if hello.region == self._region and hello.features & Feature.REGIONAL_PREFIXES:
            self._neighbours.add(hello.node)
            if not (self._greeted.is_set() or self._configuration.document.version):
                self._hold(True)
                self._greeted.set()

    async def run(self) -> None:
        """Fetch the settings once the pause has begun, and end it."""
        await self._greeted.wait()
        with trio.move_on_after(HOLD_SECONDS_MAX):
            while not self._configuration.document.version:
                if await self._fetch():
                    break
                await trio.sleep(RETRY_SECONDS)
        self._hold(False)

    async def _fetch(self) -> bool:
        """Ask every neighbour, since some may be joining too. Returns whether one has answered."""
        answered = False
        for node in sorted(self._neighbours):
            outcome = await self._call(node, INSTANCES, msgspec.msgpack.encode(Current(0)), ASK_SECONDS)
            with suppress(msgspec.DecodeError):
                if (document := msgspec.msgpack.decode(outcome.data or b"", type=News).document) is not None:
                    self._configuration.learn(document)
                    return True
                answered = True
        return answered
