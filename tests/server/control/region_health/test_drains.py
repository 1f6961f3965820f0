"""A region is drained however much its nodes hold and have to do, and it can be told at any time how far that is."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Iterator
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from everwrite.errors import EverwriteError, Unavailable, UnreachableError
from everwrite.server.commands.types.bounded_counters.bounded_commands import quota_shares, rights_wanted
from everwrite.server.control.region_health import drains as drains_module
from everwrite.server.control.region_health.drains import SILENCE_SECONDS, Drains
from everwrite.server.requests.quorum import counter_rights as rights_module
from everwrite.server.requests.quorum.counter_rights import Rights
from everwrite.server.requests.rpc.rpc import Outcome, Server
from everwrite.server.tools.cmdline import cli
from everwrite.server.tools.cmdline import region as region_command
from tests.server.services.web.routes.test_ring_routes import call
from tests.support.doubles.fake_node import FakeNode
from tests.support.doubles.homes import HomeParts
from tests.support.doubles.node_calls import answer_with
from tests.support.stores import exchange, open_store

PLACES = [("ap", "ap-0"), ("ap", "ap-1"), ("ap", "ap-2"), ("eu", "eu-0"), ("us", "us-0")]


class Node:
    """What a node has that takes part in a drain."""

    def __init__(self, world: World, number: int, region: str, name: str) -> None:
        self.name = name
        self.store = open_store(number + 1)
        self.servers: dict[int, Server] = {}
        remote: Any = SimpleNamespace(servers=self.servers, ask=world.ask)
        coordination: Any = SimpleNamespace(node=name)

        def neighbours() -> list[str]:
            return [other for where, other in PLACES if where == region and other != name]

        parts = HomeParts(
            self.store, region, {}, coordination, remote, neighbours=neighbours,
            regions=lambda: {where: world.there(where) for where, _ in PLACES if where != region},
        )  # fmt: skip
        self.homes, self.switch = parts.homes, parts.switch
        self.rights = Rights(
            self.store, remote, place=(region, name), holders=lambda _key: PLACES,
            names=world.names, recovered=lambda: True, changed=lambda: None, apart=lambda function: function,
            allows=lambda *_: True,
        )  # fmt: skip
        self.drains = Drains(
            self.homes, self.switch, self.rights, remote, region=region, node=name, neighbours=neighbours
        )


class World:
    """The region `ap` of three nodes, and two others. Nobody reaches who is `away`."""

    def __init__(self) -> None:
        self.away: set[str] = set()
        self.nodes = {name: Node(self, number, region, name) for number, (region, name) in enumerate(PLACES)}
        # Everybody knows everybody's origin.
        exchange(*(node.store for node in self.nodes.values()))

    def there(self, region: str) -> list[str]:
        return [name for where, name in PLACES if where == region and name not in self.away]

    def names(self) -> dict[int, tuple[str, str]]:
        return {self.nodes[place[1]].store.origin: place for place in PLACES}

    async def ask(self, node: str, kind: int, payload: bytes, seconds: float) -> Outcome:
        if node in self.away:
            return Outcome(None, sent=False)
        with trio.move_on_after(seconds):
            try:
                return Outcome(await self.nodes[node].servers[kind](payload, seconds))
            except EverwriteError as error:
                return Outcome(None, str(error), sent=False)
        return Outcome(None)

    def play(self, main: Callable[[], Awaitable[None]], clock: trio.abc.Clock | None = None) -> None:
        """Run something while all nodes do."""

        async def run() -> None:
            async with trio.open_nursery() as nursery:
                for node in self.nodes.values():
                    nursery.start_soon(node.drains.run)
                await trio.testing.wait_all_tasks_blocked()
                await main()
                nursery.cancel_scope.cancel()

        trio.run(run, clock=clock or trio.testing.MockClock(autojump_threshold=0))

    async def drained(self, **how: bool) -> dict[str, Any]:
        """What comes of draining `ap` to `eu`, as `us-0` sees it."""
        drains = self.nodes["us-0"].drains
        drains.start("ap", "eu", force=how.get("force", False))
        assert drains.status()["state"] == "running"
        while drains.status()["state"] == "running":  # noqa: ASYNC110
            await trio.sleep(0.1)
        return drains.status()


@pytest.fixture
def world() -> Iterator[World]:
    world = World()
    yield world
    for node in world.nodes.values():
        rights_wanted.pop(node.store.store_id, None)
        quota_shares.pop(node.store.store_id, None)
        node.store.close()


def test_what_may_be_taken_from_counters_goes_to_the_other_region(world: World) -> None:
    for number, name in enumerate(world.there("ap")):
        store = world.nodes[name].store
        store.set(b"no counter").add(b"member")
        for key in (b"", b"stock", name.encode()):
            store.bounded_counter(key).increment(10 + number)

    async def main() -> None:
        found = await world.drained()
        assert (found["state"], found["drained"], found["nodes_left"], found["counters"]) == ("done", True, [], 9)
        # Once more: nothing is left.
        assert (await world.drained())["counters"] == 0

    world.play(main)
    exchange(*(node.store for node in world.nodes.values()))
    heir = world.nodes["eu-0"].store
    for key, rights in ((b"", 33), (b"stock", 33), (b"ap-0", 10), (b"ap-1", 11), (b"ap-2", 12)):
        assert heir.bounded_counter(key).rights_by_origin == {heir.origin: rights}


def test_the_node_that_was_asked_knows_at_once(world: World) -> None:
    """Its answer to `everwrite region restore` called the region drained still, until the log had brought the news."""
    homes, switch = world.nodes["us-0"].homes, world.nodes["us-0"].switch

    async def main() -> None:
        await switch.drain("ap", "eu")
        assert homes.drained() == {"ap": "eu"}
        await switch.drain("ap", None)
        assert homes.drained() == {}

    world.play(main)


@pytest.mark.slow
def test_nodes_take_as_long_as_they_need_and_all_at_once(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    async def hand_over(region: str, note: Callable[[], object], _wanted: Callable[[], bool]) -> bool:
        assert region == "eu"
        for _ in range(5000):
            await trio.sleep(1.0)
            note()
        return True

    monkeypatch.setattr(drains_module, "POLL_SECONDS", 5.0)
    for name in world.there("ap"):
        monkeypatch.setattr(world.nodes[name].rights, "hand_over", hand_over)

    async def main() -> None:
        drains = world.nodes["us-0"].drains
        drains.start("ap", "eu", force=False)
        await trio.sleep(1000.0)
        found = drains.status()
        assert (found["state"], found["drained"], found["nodes_left"]) == ("running", True, ["ap-0", "ap-1", "ap-2"])
        assert 2970 <= found["counters"] <= 3000
        # Who asks once more waits for the same; another one has to wait.
        drains.start("ap", "eu", force=False)
        with pytest.raises(Unavailable, match="ap is being drained to eu"):
            drains.start("eu", "us", force=False)
        await trio.sleep(4010.0)
        assert drains.status()["state"] == "done"

    world.play(main)


def test_requests_get_most_of_the_time_meanwhile(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = trio.testing.MockClock()
    node = world.nodes["ap-0"]
    slow = make_slow(node, 300, clock, monkeypatch)
    given, works = [0], False

    def apart(function: Callable[[], bool]) -> Callable[[], bool]:
        def run() -> bool:
            nonlocal works
            works = True
            try:
                return function()
            finally:
                works = False

        return run

    def give(key: bytes, heir: int) -> int:
        assert works, "its time counts as that of requests"
        return slow(key, heir)

    monkeypatch.setattr(node.rights, "_apart", apart)
    monkeypatch.setattr(node.rights, "_give_all", give)

    async def main() -> None:
        async with trio.open_nursery() as nursery:

            async def request() -> None:
                while True:
                    clock.jump(0.001)
                    given.append(node.rights.given)
                    await trio.lowlevel.checkpoint()

            nursery.start_soon(request)
            assert await node.rights.hand_over("eu", lambda: None, lambda: True)
            nursery.cancel_scope.cancel()

    world.play(main, clock)
    assert max(after - before for before, after in pairwise(given)) == 1
    assert len(given) > 2 * 300


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("then", [None, "us", "eu"])
def test_a_region_gives_rights_away_only_while_it_is_drained(
    then: str | None, world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = trio.testing.MockClock(autojump_threshold=0)
    node, passes = world.nodes["ap-0"], 0
    monkeypatch.setattr(node.rights, "_give_all", make_slow(node, 300, clock, monkeypatch))
    hand_over = node.rights.hand_over

    async def counted(region: str, note: Callable[[], object], wanted: Callable[[], bool]) -> bool:
        nonlocal passes
        passes += 1
        return await hand_over(region, note, wanted)

    monkeypatch.setattr(node.rights, "hand_over", counted)

    async def main() -> None:
        world.nodes["us-0"].drains.start("ap", "eu", force=False)
        while node.rights.given < 100:  # noqa: ASYNC110
            await trio.sleep(0.001)
        # By another node, which knows nothing of the first one.
        other = world.nodes["eu-0"]
        await other.switch.drain("ap", then)
        given = node.rights.given
        assert given < 300
        if then is not None:
            other.drains.start("ap", then, force=False)
        await trio.sleep(100.0)
        assert node.rights.given == (given if then is None else 300)
        assert passes == (2 if then == "us" else 1)
        exchange(*(each.store for each in world.nodes.values()))
        heirs = {name: world.nodes[name].store.origin for name in ("ap-0", "eu-0", "us-0")}
        held = dict.fromkeys(heirs, 0)
        for number in range(300):
            rights = node.store.bounded_counter(b"%d" % number).rights_by_origin
            for name, origin in heirs.items():
                held[name] += rights.get(origin, 0)
        rest = {None: "ap-0", "us": "us-0", "eu": "eu-0"}[then]
        assert held == {name: (given if name == "eu-0" else 0) + (300 - given) * (name == rest) for name in heirs}

    world.play(main, clock)


def make_slow(
    node: Node, counters: int, clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> Callable[[bytes, int], int]:
    """Give a node so many counters, each with one right; what hands one over in as long as a portion may take."""
    for number in range(counters):
        node.store.bounded_counter(b"%d" % number).increment(1)
    give_all = node.rights._give_all

    def give(key: bytes, heir: int) -> int:
        clock.jump(rights_module.PORTION_SECONDS)
        return give_all(key, heir)

    return give


@pytest.mark.slow
def test_a_drain_that_a_node_hasnt_heard_of_doesnt_take_place(world: World) -> None:
    world.away.add("ap-1")

    async def main() -> None:
        found = await world.drained()
        assert (found["state"], found["drained"]) == ("failed", False)
        assert "all nodes must acknowledge the move, but ap-1 can't be reached" in found["reason"]
        assert world.nodes["ap-0"].homes.drained() == {}
        found = await world.drained(force=True)
        assert (found["state"], found["drained"], found["nodes_left"]) == ("done", True, ["ap-1"])

    world.play(main)


def test_a_node_that_ends_meanwhile_keeps_its_rights_until_it_is_asked_again(world: World) -> None:
    node = world.nodes["ap-1"]
    node.store.bounded_counter(b"stock").increment(5)

    async def main() -> None:
        drains = world.nodes["us-0"].drains
        drains.start("ap", "eu", force=False)
        while not drains.status()["drained"]:
            await trio.lowlevel.checkpoint()
        world.away.add("ap-1")
        node.drains._own = None
        await trio.sleep(SILENCE_SECONDS + 1.0)
        found = drains.status()
        assert (found["state"], found["drained"], found["reason"]) == ("failed", True, "ap-1: no answer")
        world.away.clear()
        assert (await world.drained())["state"] == "done"
        assert node.store.bounded_counter(b"stock").rights == 0

    world.play(main)


@pytest.mark.parametrize("heard", [True, False])
def test_a_region_that_is_restored_meanwhile_isnt_drained(
    heard: bool, world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(world.nodes["ap-2"].rights, "hand_over", slow_hand_over)

    async def main() -> None:
        drains = world.nodes["us-0"].drains
        drains.start("ap", "eu", force=True)
        await trio.sleep(1.0)
        await world.nodes["us-0"].switch.drain("ap", None)
        if heard:
            exchange(*(node.store for node in world.nodes.values()))
        await trio.sleep(1.0 if heard else SILENCE_SECONDS + 1.0)
        found = drains.status()
        assert (found["state"], found["drained"]) == ("failed", False)
        assert "restored" in found["reason"]

    world.play(main)


@pytest.mark.slow
def test_a_node_that_comes_back_has_yet_to_hear_of_the_drain(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is the first one to be asked, and the others go on meanwhile."""
    monkeypatch.setattr(world.nodes["ap-2"].rights, "hand_over", slow_hand_over)
    world.nodes["ap-0"].store.bounded_counter(b"stock").increment(5)
    world.away.add("ap-0")

    async def main() -> None:
        drains = world.nodes["us-0"].drains
        drains.start("ap", "eu", force=True)
        await trio.sleep(1.0)
        world.away = {"ap-1", "ap-2"}
        await trio.sleep(1.0)
        world.away.clear()
        await trio.sleep(2 * SILENCE_SECONDS)
        found = drains.status()
        assert (found["state"], found["drained"], found["nodes_left"]) == ("running", True, ["ap-0", "ap-2"])
        # Its log has brought it.
        exchange(*(node.store for node in world.nodes.values()))
        await trio.sleep(1.0)
        assert drains.status()["nodes_left"] == ["ap-2"]
        assert world.nodes["ap-0"].store.bounded_counter(b"stock").rights == 0
        await trio.sleep(100.0)
        assert drains.status()["state"] == "done"

    world.play(main)


async def slow_hand_over(_region: str, _note: Callable[[], object], wanted: Callable[[], bool]) -> bool:
    """In place of `Rights.hand_over`."""
    for _ in range(100):
        await trio.sleep(1.0)
        if not wanted():
            return False
    return True


@pytest.mark.parametrize(
    ("calls", "error", "status", "said"),
    [
        (0, UnreachableError("no answer"), 1, "`everwrite status` shows if apac is drained"),
        (1, KeyboardInterrupt(), 130, "`everwrite status` shows if apac is drained"),
        (3, KeyboardInterrupt(), 130, "apac is drained, and its nodes continue to transfer their rights"),
        (3, UnreachableError("no answer"), 1, "apac is drained, and its nodes continue to transfer their rights"),
        (6, KeyboardInterrupt(), 130, "apac is drained, but may still have unreplicated writes"),
    ],
)
def test_the_command_says_how_things_stand_when_it_is_cut_short(
    calls: int,
    error: BaseException,
    status: int,
    said: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    node, left = FakeNode(), calls

    def answer(_address: str, method: str, path: str, body: bytes = b"") -> Any:
        nonlocal left
        if not left and path != "/v1/plan":
            raise error
        left -= path != "/v1/plan"
        return call(node, method, path, body)[1]

    assert run_drain(answer, monkeypatch) == status
    output, errors = capsys.readouterr()
    assert said in errors
    assert ("are now forwarded to eu" in output) == (calls > 1)


@pytest.mark.parametrize(
    ("reason", "said"),
    [
        ("", "apac-0 still to hand over rights of bounded counters: 200 counters so far"),
        ("apac-1: no answer", "apac is drained, but the transfer of rights is incomplete: apac-1: no answer"),
        ("apac-1 hasn't heard of it", "apac isn't drained: apac-1 hasn't heard of it"),
    ],
)
def test_the_command_says_how_far_it_is_and_what_fails(
    reason: str, said: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    node = FakeNode()
    node.regions.drain_reason = reason

    def answer(_address: str, method: str, path: str, body: bytes = b"") -> Any:
        return call(node, method, path, body)[1]

    assert run_drain(answer, monkeypatch) == (1 if reason else 0)
    assert said in capsys.readouterr().err


def test_the_command_says_what_an_expelled_region_leaves_unwritten(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    node = FakeNode()
    answer_with(monkeypatch, lambda _, *asked: call(node, *filter(None, asked))[1])
    region_command.expel.main(["apac", "--dry-run"], standalone_mode=False)
    assert ("whose home it is: cart:" in capsys.readouterr().out, node.regions.expelled) == (True, [])
    monkeypatch.setattr(sys, "argv", ["everwrite", "region", "expel", "apac"])
    with pytest.raises(SystemExit):
        cli.main()
    lines = capsys.readouterr().out.splitlines()
    assert "`everwrite region take-over apac` moves any homes and regional keys that it has" in lines
    assert any("loses its rights in bounded counters" in line for line in lines)


def run_drain(answer: Callable[..., Any], monkeypatch: pytest.MonkeyPatch) -> Any:
    """The exit status of `everwrite region drain` when nodes answer so."""
    answer_with(monkeypatch, answer)
    monkeypatch.setattr(sys, "argv", ["everwrite", "region", "drain", "apac", "--to", "eu"])
    with pytest.raises(SystemExit) as caught:
        cli.main()
    return caught.value.code
