"""What sessions wait for, fetched of single keys: who is asked, how often, and by how many reads together."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import msgspec
import pytest
import trio
import trio.testing

from everwrite.api.database import Database
from everwrite.errors import Behind
from everwrite.server.replication.protocol.peer import PeerTable
from everwrite.server.replication.protocol.protocol import Identity
from everwrite.server.replication.protocol.wire.request_kinds import FETCH
from everwrite.server.replication.replicator.arrivals import Arrivals
from everwrite.server.requests.rpc.region_calls import StatesReply
from everwrite.server.requests.rpc.rpc import Outcome
from everwrite.server.requests.sessions.causal_sessions import Sessions
from everwrite.server.requests.sessions.fetches import Fetches
from tests.support.stores import open_store

NEAR = ["n1", "n2"]
REGIONS = {"eu": ["eu/e1", "eu/e2", "eu/e3"], "us": ["us/u1", "us/u2", "us/u3"]}
SECONDS = 2.0


class World:
    """A node whose logs stand still, others, and `there`, which one of them has."""

    def __init__(self) -> None:
        self.here, self.there = (open_store(number, now_ms=1_700_000_000_000) for number in (1, 2))
        self.having: set[str] = set()
        self.silent: set[str] = set()
        self.asked: Counter[str] = Counter()
        self.known: list[str] = []
        self.arrivals = Arrivals(self.here)
        self.remote: Any = SimpleNamespace(servers={}, ask=self.ask)
        coordination: Any = SimpleNamespace(
            node="n0", coordinators_of=lambda key: ["n0", *NEAR], serves=lambda key: True
        )
        fetches = Fetches(
            self.here, coordination, self.remote, self.arrivals,
            timeout_seconds=SECONDS, regions=lambda: REGIONS, holders=self.holders, check_owned=AsyncMock(),
        )  # fmt: skip
        self.sessions = Sessions(self.here, self.arrivals, fetches)

    async def reach_for(self, positions: dict[int, int], keys: list[bytes]) -> None:
        await self.sessions.reach(positions, keys, trio.current_time() + SECONDS)

    def holders(self, positions: Mapping[int, int]) -> list[str]:
        # What is here already needn't be known of others.
        assert set(positions) <= {self.there.origin}
        return self.known

    async def ask(self, node: str, kind: int, payload: bytes, seconds: float) -> Outcome:
        assert kind == FETCH
        self.asked[node] += 1
        await trio.sleep(seconds if node in self.silent else 0.01)
        if node not in self.having:
            return Outcome(None, "" if node in self.silent else "this node doesn't have it")
        question = msgspec.msgpack.decode(payload)[2]
        return Outcome(msgspec.msgpack.encode(StatesReply(self.there.answer(question))))

    def write(self, key: bytes) -> dict[int, int]:
        """Something that isn't here; what a session has seen that did it."""
        self.there.put(key, b"v")
        return dict(self.there.applied)


def run(play: Callable[[World, Database], Any]) -> None:
    async def main() -> None:
        world = World()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.sessions.fetches.run)
            await trio.testing.wait_all_tasks_blocked()
            await play(world, world.here)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_who_is_known_to_have_it_is_asked_and_hardly_anybody_else() -> None:
    async def play(world: World, here: Database) -> None:
        here.put(b"other", b"v")
        positions = world.write(b"k") | dict(here.applied)
        world.known, world.having = ["us/u2"], {"us/u2"}
        async with trio.open_nursery() as nursery:
            for _ in range(50):
                nursery.start_soon(world.reach_for, positions, [b"k"])
        assert here.get(b"k") == b"v"
        assert world.asked == {"us/u2": 1, "n1": 1}

    run(play)


@pytest.mark.parametrize("holder", ["n2", "eu/e3", "us/u3"])
def test_all_others_are_asked_soon(holder: str) -> None:
    async def play(world: World, here: Database) -> None:
        world.having, world.silent = {holder}, {"n1", "eu/e1"}
        begun = trio.current_time()
        await world.reach_for(world.write(b"k"), [b"k"])
        assert here.get(b"k") == b"v"
        assert trio.current_time() - begun < 0.2
        assert max(world.asked.values()) == 1

    run(play)


def test_what_nobody_has_is_asked_for_less_and_less_often() -> None:
    async def play(world: World, here: Database) -> None:
        positions = world.write(b"k")

        async def read() -> None:
            with pytest.raises(Behind):
                await world.reach_for(positions, [b"k"])

        async with trio.open_nursery() as nursery:
            for _ in range(50):
                nursery.start_soon(read)
        assert set(world.asked) == {*NEAR, *REGIONS["eu"], *REGIONS["us"]}
        assert world.asked.total() < 40
        # Nobody waits: nobody is asked.
        asked = world.asked.total()
        await trio.sleep(5.0)
        assert world.asked.total() == asked

    run(play)


def test_a_read_goes_on_when_the_log_brings_it_first() -> None:
    async def play(world: World, here: Database) -> None:
        positions = world.write(b"k")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.reach_for, positions, [b"k"])
            await trio.sleep(0.5)
            for batch in world.there.changes(here.applied):
                here.apply(batch)
            begun = trio.current_time()
            world.arrivals.log_grew()
        assert trio.current_time() == begun

    run(play)


def test_what_cant_be_joined_is_fetched_from_somebody_else() -> None:
    async def play(world: World, here: Database) -> None:
        positions = world.write(b"k")
        world.known, world.having = ["eu/e1"], {"n2"}
        ask = world.remote.ask

        async def lie(node: str, kind: int, payload: bytes, seconds: float) -> Outcome:
            outcome: Outcome = await ask(node, kind, payload, seconds)
            return Outcome(msgspec.msgpack.encode(StatesReply([b"nonsense"]))) if node == "eu/e1" else outcome

        world.remote.ask = lie
        await world.reach_for(positions, [b"k"])
        assert here.get(b"k") == b"v"

    run(play)


def test_peers_are_known_to_have_what_they_write_and_acknowledge() -> None:
    peers = PeerTable("eu", [])
    one, other, away = (peers.settle(Identity("test", "us", f"us-{number}")) for number in range(3))
    connected: Any = object()
    one.receiver = other.receiver = connected
    one.told(1 << 16, {2 << 16: 5})
    other.told(2 << 16, {1 << 16: 9, 3 << 16: 7})
    away.told(3 << 16, {})
    assert peers.holding({1 << 16: 9, 2 << 16: 6}) == [other, one]
    assert peers.holding({3 << 16: 7}) == [other]
    assert peers.holding({3 << 16: 8}) == []
