"""Bounded staleness: what a node may claim of other regions, and what it costs."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable

import msgspec
import pytest
import trio
import trio.testing

from everwrite.api.database import Database
from everwrite.errors import Stale, Unavailable
from everwrite.server.replication.protocol.protocol import Identity
from everwrite.server.replication.protocol.reports import announce_origin
from everwrite.server.replication.protocol.wire.request_kinds import POSITIONS
from everwrite.server.replication.replicator.arrivals import Arrivals
from everwrite.server.requests.rpc.rpc import Outcome
from everwrite.server.requests.sessions.watermarks import Watermarks
from tests.support.stores import open_store

FAR = 0xABCD0001
DELAY = 0.05


class Regions:
    """A node's other regions, whose answers take DELAY. `written` is how far each node's log has come."""

    def __init__(self, store: Database) -> None:
        self.written: dict[str, dict[int, int]] = {"eu/eu-0": {FAR: 5}, "ap/ap-0": {}}
        self.silent: set[str] = set()
        self.asked = 0
        self.store = store
        self.arrivals = Arrivals(store)
        self.marks = Watermarks(
            store,
            self.arrivals,
            own_region="us",
            regions=lambda: {"eu": ["eu/eu-0"], "ap": ["ap/ap-0"], "us": []},
            required=lambda region: int(region != "us"),
            call=self.call,
        )

    def arrive(self, positions: dict[int, int]) -> None:
        """The logs bring so much."""
        self.store.claim(positions)
        self.arrivals.log_grew()

    async def call(self, node: str, kind: int, payload: bytes, seconds: float) -> Outcome:
        assert (kind, payload.decode()) == (POSITIONS, node.partition("/")[0])
        self.asked += 1
        await trio.sleep(DELAY / 2)
        answer = msgspec.msgpack.encode(self.written[node])
        if node in self.silent:
            await trio.sleep(seconds)
            return Outcome(None)
        await trio.sleep(DELAY / 2)
        return Outcome(answer)


def run(play: Callable[[Regions, Database], object]) -> None:
    store = open_store(1, now_ms=1_700_000_000_000)
    regions = Regions(store)

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(regions.marks.run)
            await trio.testing.wait_all_tasks_blocked()
            await play(regions, store)  # type: ignore[misc]
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    store.close()


def test_a_region_counts_from_the_question_on_once_its_log_is_here() -> None:
    async def play(regions: Regions, store: Database) -> None:
        assert regions.marks.ages() == {"eu": math.inf, "ap": math.inf, "us": math.inf}
        with pytest.raises(Stale, match=r"\(limit 200 ms: eu never\)") as caught:
            await regions.marks.reach(0.2, 1.0)
        assert caught.value.ages == {"eu": math.inf}
        # What `eu` had written arrives.
        regions.arrive({FAR: 5})
        ages = await regions.marks.reach(0.2, 1.0)
        assert all(DELAY <= ages[region] <= 0.2 for region in ("eu", "ap"))

    run(play)


def test_a_bound_below_the_round_trip_cant_be_kept() -> None:
    async def play(regions: Regions, store: Database) -> None:
        store.claim({FAR: 5})
        with pytest.raises(Stale, match=r"limit 20 ms: ap .* ms, eu .* ms"):
            await regions.marks.reach(0.02, 0.5)
        assert regions.asked < 120

    run(play)


def test_reads_that_follow_each_other_needn_t_wait() -> None:
    async def play(regions: Regions, store: Database) -> None:
        store.claim({FAR: 5})
        await regions.marks.reach(0.4, 1.0)
        for _ in range(100):
            await trio.sleep(0.01)
            before = trio.current_time()
            await regions.marks.reach(0.4, 1.0)
            assert trio.current_time() == before
        assert regions.asked < 40
        regions.silent.add("eu/eu-0")
        await trio.sleep(1.0)
        with pytest.raises(Stale, match=r"limit 400 ms: eu \d+ ms\)"):
            await regions.marks.reach(0.4, 1.0)

    run(play)


def test_a_region_that_is_far_behind_is_asked_less_and_less_often() -> None:
    async def play(regions: Regions, store: Database) -> None:
        regions.written["ap/ap-0"] = {FAR: 5}
        tasks: list[int] = []

        async def read() -> None:
            with pytest.raises(Stale):
                await regions.marks.reach(0.1, 4.0)

        async with trio.open_nursery() as nursery:
            for _ in range(100):
                nursery.start_soon(read)
            for _ in range(39):
                await trio.sleep(0.1)
                tasks.append(trio.lowlevel.current_statistics().tasks_living)
        assert regions.asked < 60
        assert max(tasks) < 100 + 60
        # As soon as it has caught up, the age is a matter of a round trip again.
        begun = trio.current_time()
        regions.arrive({FAR: 5})
        await regions.marks.reach(0.1, 1.0)
        assert trio.current_time() - begun <= 2 * DELAY

    run(play)


@pytest.mark.slow
def test_a_log_may_be_as_far_behind_as_the_read_allows() -> None:
    async def play(regions: Regions, store: Database) -> None:
        lag = 6.0

        async def write() -> None:
            for timestamp in itertools.count(6):
                regions.written["eu/eu-0"] = {FAR: timestamp}
                nursery.start_soon(bring, timestamp)
                await trio.sleep(0.5)

        async def bring(timestamp: int) -> None:
            await trio.sleep(lag)
            regions.arrive({FAR: timestamp})

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            # Who allows less doesn't make the others' questions end.
            for limit in (30.0, 0.2):
                with pytest.raises(Stale):
                    await regions.marks.reach(limit, 1.0)
            await trio.sleep(lag)
            for _ in range(30):
                assert lag <= (await regions.marks.reach(30.0, 1.0))["eu"] <= 30.0
                with pytest.raises(Stale):
                    await regions.marks.reach(0.2, 1.0)
            nursery.cancel_scope.cancel()

    run(play)


def test_few_questions_wait_however_long_a_log_takes() -> None:
    async def play(regions: Regions, store: Database) -> None:
        regions.written["ap/ap-0"] = {FAR: 5}
        async with trio.open_nursery() as nursery:
            for limit in (1.0, 300.0):
                nursery.start_soon(regions.marks.reach, limit, 300.0)
            tasks: list[int] = []
            for _ in range(29):
                await trio.sleep(10.0)
                tasks.append(trio.lowlevel.current_statistics().tasks_living)
            assert max(tasks) < 70
            regions.arrive({FAR: 5})
            nursery.cancel_scope.cancel()
        # Those that the answer has made useless are over, once somebody asks again.
        await regions.marks.reach(1.0, 2.0)
        await regions.marks.reach(0.1, 2.0)
        assert trio.lowlevel.current_statistics().tasks_living < 12

    run(play)


def test_who_waits_is_woken_once_and_by_what_is_enough() -> None:
    async def play(regions: Regions, store: Database) -> None:
        looks = 0
        ages = regions.marks.ages

        def counted() -> dict[str, float]:
            nonlocal looks
            looks += 1
            return ages()

        regions.marks.ages = counted  # type: ignore[method-assign]
        async with trio.open_nursery() as nursery:
            for number in range(200):
                nursery.start_soon(regions.marks.reach, 0.1 + number / 100, 3.0)
            await trio.sleep(1.0)
            # Each has looked before it has begun to wait.
            assert looks < 200 + 200
            regions.arrive({FAR: 5})
        assert looks < 400 + 200

    run(play)


def test_a_node_tells_of_its_region_alone() -> None:
    store = open_store(1, now_ms=1_700_000_000_000)
    announce_origin(store, Identity("cluster", "us", "us-0"))
    store.put(b"k", b"v")
    store.claim({FAR: 5})
    marks = Regions(store).marks

    async def main() -> None:
        told = msgspec.msgpack.decode(await marks.serve(b"us", 1.0), type=dict[int, int])
        assert told == {store.origin: store.last_timestamp}

    trio.run(main)
    store.close()


@pytest.mark.parametrize(
    ("neighbour", "relays", "expected"), [(True, True, 9), (False, True, None), (True, False, None)]
)
def test_a_node_with_one_link_to_a_region_has_its_quorum_asked(
    neighbour: bool, relays: bool, expected: int | None
) -> None:
    async def call(node: str, _kind: int, payload: bytes, seconds: float) -> Outcome:
        if node == "eu-1":
            return Outcome(msgspec.msgpack.encode({FAR: 9}) if neighbour else None)
        try:
            return Outcome(await gateway.serve(payload if relays else b"eu", seconds))
        except Unavailable as error:
            return Outcome(None, str(error))

    def node_in(region: str, linked: str, required: int) -> Watermarks:
        store, links = open_store(required), {"eu": [linked]}
        return Watermarks(
            store, Arrivals(store), own_region=region, regions=lambda: links, required=lambda _: required, call=call
        )

    gateway, asking = node_in("eu", "eu-1", 1), node_in("us", "eu/eu-0", 2)
    positions = trio.run(asking.positions, "eu")
    assert (positions and positions[FAR]) == expected
