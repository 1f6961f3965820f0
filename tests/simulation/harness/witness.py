"""The server's witness on the simulated network, and a data node's link to it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final

import trio

from everwrite.api.database import open_database
from everwrite.errors import EverwriteError
from everwrite.server.common.settings.global_config import WITNESS_NODE
from everwrite.server.control.region_health.health import LOOK_SECONDS
from everwrite.server.control.witness.voter import Witness
from everwrite.server.replication.protocol.protocol import Identity
from everwrite.server.replication.replicator.network.exchanges import DIAL_SECONDS
from everwrite.server.requests.rpc.rpc import Outcome
from everwrite.server.requests.rpc.witness_link import WitnessLink
from tests.simulation.harness.disks import DATA
from tests.simulation.harness.node import CLUSTER, PORT
from tests.simulation.harness.world import START_MS, World
from tests.support.native import MemoryFiles

if TYPE_CHECKING:
    from tests.simulation.harness.node import Node

REGION: Final = "witness"
SETTING: Final = f"{REGION}@{REGION}{PORT}"
STORE_ID: Final = 99
RETRANSMIT_SECONDS: Final = 0.2


class WitnessSite:
    """A witness that never stops. `Network` cuts its links like those of a node."""

    def __init__(self, world: World) -> None:
        self.identity = Identity(CLUSTER, REGION, WITNESS_NODE)
        self._world = world
        store = open_database(DATA, "always", files=MemoryFiles(), background=False, store_id=STORE_ID, now_ms=START_MS)
        self._voter = Witness(store, REGION, world.now, None, lambda _votes: None)
        self._tick()

    def __repr__(self) -> str:
        return REGION

    def _tick(self) -> None:
        self._voter.tick(self._world.now)
        self._world.after(LOOK_SECONDS, self._tick)

    def answer(self, sender: Node, kind: int, payload: bytes) -> Outcome:
        try:
            return Outcome(self._voter.answer(self._world.now, sender.identity[1:], kind, payload))
        except EverwriteError as error:
            return Outcome(None, str(error))


class SimulatedWitnessLink(WitnessLink):
    """Replaces the TLS connection. A cut holds requests and replies back, and a refusal resets the connection."""

    def __init__(self, node: Node, site: Any) -> None:
        super().__init__()
        self._node, self._site, self._network = node, site, node.network
        self._is_connected = False

    async def connect(self, config: object, witness: object, use: Callable[[], Awaitable[str]]) -> str:
        if self._network.is_cut(self._node, self._site):
            await trio.sleep(DIAL_SECONDS)
            return "it does not answer in time"
        await trio.sleep(2 * self._network.latency(self._node, self._site))
        if self._is_refused():
            return "connection refused"
        self._is_connected = True
        try:
            return await use()
        finally:
            self._is_connected = self.is_up = False

    async def ask(self, kind: int, payload: bytes, seconds: float) -> Outcome:
        if not self._is_connected or self._is_refused():
            return Outcome(None, sent=False)
        with trio.move_on_after(seconds):
            await self._travel(self._node, self._site)
            outcome = self._site.answer(self._node, kind, payload)
            await self._travel(self._site, self._node)
            if not self._is_refused():
                return outcome
        return Outcome(None)

    def _is_refused(self) -> bool:
        return (self._node, self._site) in self._network.refusals

    async def _travel(self, *pair: Any) -> None:
        network = self._network
        await trio.sleep(network.latency(*pair))
        while frozenset(pair) in network.cuts or pair in network.one_way_cuts:  # noqa: ASYNC110 - as TCP retries
            await trio.sleep(RETRANSMIT_SECONDS)
