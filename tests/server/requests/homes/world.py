"""The home subsystem of several regions in virtual time. Logs replicate only when a test says so."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import trio
import trio.testing

from everwrite.errors import EverwriteError
from everwrite.server.requests.homes.broadcast import Broadcast
from everwrite.server.requests.homes.lease_agent import LeaseAgent
from everwrite.server.requests.homes.move_sync import MoveSync
from everwrite.server.requests.homes.mover import Mover
from everwrite.server.requests.homes.order_steward import OrderSteward
from everwrite.server.requests.rpc.rpc import Outcome, Server
from everwrite.server.requests.rpc.witness_link import WitnessLink
from tests.support.doubles.homes import HomeParts
from tests.support.stores import exchange, open_store

KEY = b"jobs:1"


class Node:
    """One run of the node `name`, whose first letter is its region. `jobs:` is configured with the home `a`."""

    def __init__(self, world: World, name: str) -> None:
        self.scope, self.adopts = trio.CancelScope(), True
        self.witness = WitnessLink()
        self.servers: dict[int, Server] = {}
        store, region = world.stores[name], name[0]
        remote: Any = SimpleNamespace(servers=self.servers, ask=partial(world.ask, name))
        coordination: Any = SimpleNamespace(node=name, admit=lambda *_, **__: None)

        def regions() -> dict[str, list[str]]:
            linked = [other for other in world.nodes if world.reaches(name, other)]
            return {each: [n for n in linked if n[0] == each] for each in sorted(world.regions - {region})}

        def neighbours() -> list[str]:
            return [other for other in world.stores if other[0] == region and other != name]

        parts = HomeParts(
            store, region, {b"jobs:": "a"}, coordination, remote, regions=regions, neighbours=neighbours,
            data_nodes=lambda its: [other for other in world.stores if other[0] == its],
        )  # fmt: skip
        self.homes, self.switch = parts.homes, parts.switch
        coordination.living_neighbours = lambda: [other for other in neighbours() if other in world.nodes]
        self.homes.table.greeted = {each.store_id: (other[0], other) for other, each in world.stores.items()}
        self.broadcast = Broadcast(remote, place=(region, name), regions=regions, neighbours=neighbours)
        self.sync = MoveSync(
            self.homes,
            self.broadcast,
            met=lambda: world.met,
            dialled=lambda: world.dialled,
            stores=True,
            fetch_settings=AsyncMock(),
        )
        self.leases = LeaseAgent(
            store, self.homes, self.broadcast, self.sync, stores=True, data_nodes=lambda: [name, *neighbours()],
            living=coordination.living_neighbours, tunnelled=lambda _region: False, witness=self.witness,
            faults=lambda _node: 0,
        )  # fmt: skip
        self.mover = Mover(store, self.homes, node=name, electorate=self.leases.electorate, check_change=AsyncMock())
        if world.is_finalized:
            self.leases.follow_voters_with(self.mover)
        # Ordered commands that the node has run, by the code of the client's region and by database.
        self.used = Counter()
        self.levels = SimpleNamespace(crossed=0, use=SimpleNamespace(take=self._take_use))
        self.orders = OrderSteward(
            self.homes, self.mover, self.broadcast, SimpleNamespace(levels=self.levels, loading=False),
            default=world.ordering, may_order=lambda: True, living=lambda: [name, *coordination.living_neighbours()],
            met=lambda: world.met, users=lambda: {ord(each): each for each in world.regions},
        )  # fmt: skip
        self.switch._leave = self.orders.leave

    def _take_use(self):
        used, self.used = self.used, Counter()
        return used, []

    async def run(self) -> None:
        with self.scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.homes.run)
                nursery.start_soon(self.sync.run)
                nursery.start_soon(self.leases.run)
                nursery.start_soon(self.orders.run)
                # These stores have no keys to adopt or repair.
                while True:
                    await trio.sleep(0.1)
                    for move in self.homes.table.known() if self.adopts else ():
                        if self.homes.table.end_fences(move, move.fences):
                            self.homes.refresh()
                    for move in self.homes.table.served() if self.adopts else ():
                        for fence in move.fences if self.homes.table.lacks_adoption(move) else ():
                            self.homes.table.mark(move, fence, "adopted", {})
                            self.homes.refresh()


class World:
    """`nodes` are those that run. `isolated` regions reach no other."""

    def __init__(self, names: str, *, is_finalized: bool, ordering: str = "local") -> None:
        self.is_finalized, self.ordering = is_finalized, ordering
        self.stores = {name: open_store(number) for number, name in enumerate(names.split(), 1)}
        self.regions = {name[0] for name in self.stores}
        self.met = set(self.regions)
        self.nodes: dict[str, Node] = {}
        self.isolated: set[str] = set()
        # Whether dials of unreachable nodes fail at once, instead of timing out.
        self.dialled = False
        self.latency_seconds = 0.01
        self.nursery: trio.Nursery

    def reaches(self, name: str, other: str) -> bool:
        linked = name[0] == other[0] or self.isolated.isdisjoint((name[0], other[0]))
        return linked and other in self.nodes

    async def ask(self, name: str, other: str, kind: int, payload: bytes, seconds: float) -> Outcome:
        await trio.sleep(0.01 if name == other else self.latency_seconds)
        if not self.reaches(name, other):
            return Outcome(None, sent=False)
        try:
            return Outcome(await self.nodes[other].servers[kind](payload, seconds))
        except EverwriteError as error:
            return Outcome(None, str(error), sent=False)

    def start(self, *names: str) -> None:
        for name in names:
            self.nodes[name] = Node(self, name)
            self.nursery.start_soon(self.nodes[name].run)

    def kill(self, *names: str) -> None:
        for name in names:
            self.nodes.pop(name).scope.cancel()

    def replicate(self) -> None:
        """Bring every node that runs the logs of the others."""
        exchange(*(self.stores[name] for name in self.nodes))

    def writers(self, key: bytes = KEY) -> list[str]:
        """The nodes that would execute a write of a key."""
        return sorted(name for name, node in self.nodes.items() if node.homes.home_of(key) is None)

    async def never_writes(self, name: str, seconds: float) -> None:
        for _ in range(int(seconds * 20)):
            assert name not in self.writers()
            await trio.sleep(0.05)


def play(
    names: str, main: Callable[[World], Awaitable[None]], *, is_finalized: bool = False, ordering: str = "local"
) -> None:
    """Run `main` once the nodes with these names have started. Homes get voters unasked only if it `is_finalized`."""

    async def run() -> None:
        world = World(names, is_finalized=is_finalized, ordering=ordering)
        async with trio.open_nursery() as world.nursery:
            world.start(*world.stores)
            await trio.sleep(0.5)
            await main(world)
            world.nursery.cancel_scope.cancel()

    trio.run(run, clock=trio.testing.MockClock(autojump_threshold=0))
