"""A node that starts is the home of nothing until others have confirmed its table."""

from __future__ import annotations

import pytest
import trio

from everwrite.crdt.database_keys import database_prefix
from everwrite.errors import Unavailable
from everwrite.server.common.settings.instance_settings import Instance
from everwrite.server.requests.homes.home_table import Layout
from tests.server.requests.homes.world import KEY, World, play


@pytest.mark.parametrize("missed", [["a0"], ["a0", "a1"], ["a0", "a1", "c0"]])
def test_a_former_home_never_writes_although_stale_nodes_answer_first(missed: list[str]) -> None:
    async def main(world: World) -> None:
        assert world.writers() == ["a0", "a1"]
        world.kill(*missed)
        await world.nodes["b0"].mover.move(b"jobs:", "b", force=True)
        world.isolated = {"b"}
        world.start(*missed)
        await world.never_writes("a0", 2)
        world.isolated = set()
        await world.never_writes("a0", 2)
        assert {world.nodes[name].homes.home_of(KEY) for name in missed} == {"b"}

    play("a0 a1 b0 c0", main)


@pytest.mark.parametrize(("prefix", "name"), [(b"jobs:", "jobs:"), (database_prefix(2), "--database 2")])
def test_an_isolated_home_waits_after_a_restart_until_it_is_forced(prefix: bytes, name: str) -> None:
    async def main(world: World) -> None:
        await world.nodes["a0"].mover.move(prefix, "a")
        world.kill("a0", "b0")
        world.dialled = True
        world.start("a0")
        homes, mover, sync = world.nodes["a0"].homes, world.nodes["a0"].mover, world.nodes["a0"].sync
        known, advice = homes.table.known(), f"run `everwrite home move {name} a --force`"
        assert (bool(sync.ready_reasons()), sync.problems()) == (True, [])
        await trio.sleep(10)
        assert "a has restarted, and too few regions have confirmed" in homes.table.obstacle([prefix + KEY])
        assert (world.writers(b"cart"), sync.ready_reasons(), advice in str(sync.problems())) == (["a0"], [], True)
        with pytest.raises(Unavailable, match="region b can't be reached"):
            await mover.move(prefix, "a")
        assert (world.writers(prefix + KEY), homes.table.known()) == ([], known)
        await mover.move(prefix, "a", force=True)
        assert (world.writers(prefix + KEY), advice in str(sync.problems())) == (["a0"], False)

    play("a0 b0", main)


@pytest.mark.parametrize("names", ["a0 b0", "a0 b0 c0"])
@pytest.mark.parametrize(("dialled", "seconds"), [(True, 0.2), (False, 5.2)])
def test_a_regional_instance_resumes_while_all_other_regions_are_down(
    names: str, dialled: bool, seconds: float
) -> None:
    async def main(world: World) -> None:
        world.kill(*names.split())
        world.dialled = dialled
        world.start("a0")
        homes, instance = world.nodes["a0"].homes, Instance(2, "a")
        homes.table.lay_out(Layout({instance: [instance.move_prefix]}))
        homes.refresh()
        assert world.writers(instance.move_prefix + KEY) == []
        await world.never_writes("a0", seconds)
        assert world.writers(instance.move_prefix + KEY) == ["a0"]

    play(names, main)


@pytest.mark.parametrize("down", ["b0", "a1"])
def test_a_former_home_of_a_bucket_asks_every_reachable_node_before_it_resumes(down: str) -> None:
    async def main(world: World) -> None:
        world.kill("a0")
        await world.nodes["b0"].mover.move(b"jobs:", "b", force=True)
        world.kill(down, "c0")
        world.dialled = True
        world.start("a0")
        await world.never_writes("a0", 7)

    play("a0 a1 b0 c0", main)


@pytest.mark.parametrize(
    ("names", "down", "seconds"),
    [("a0 a1 b0", ["b0"], 0.2), ("a0 b0 c0", ["c0"], 3.2), ("a0 b0", [], 0.2), ("a0 a1", ["a1"], 0)],
)
def test_a_neighbour_or_a_majority_confirms_the_home(names: str, down: list[str], seconds: float) -> None:
    async def main(world: World) -> None:
        world.kill("a0", *down)
        world.start("a0")
        await trio.sleep(seconds)
        assert "a0" in world.writers()

    play(names, main)


def test_regions_that_never_ran_do_not_block_a_home() -> None:
    async def main(world: World) -> None:
        world.kill("a0", "c0", "d0")
        world.met = {"a", "b"}
        world.start("a0")
        await trio.sleep(3.2)
        assert world.writers() == ["a0"]

    play("a0 b0 c0 d0", main)


def test_a_region_that_reconnects_learns_a_forced_move_without_the_log() -> None:
    async def main(world: World) -> None:
        world.isolated = {"a"}
        await world.nodes["b0"].mover.move(b"jobs:", "b", force=True)
        await trio.sleep(2)
        world.isolated = set()
        await trio.sleep(1.2)
        assert world.writers() == ["b0"]

    play("a0 b0", main)


def test_a_region_that_answers_slowly_gets_more_time() -> None:
    async def main(world: World) -> None:
        world.kill("a0")
        await world.nodes["b0"].mover.move(b"jobs:", "b", force=True)
        world.latency_seconds = 5
        world.start("a0")
        await trio.sleep(20)
        assert world.writers() == ["b0"]

    play("a0 b0", main)


@pytest.mark.parametrize("instances", [[], [Instance(2, "a")]])
def test_a_node_with_regional_keys_asks_for_takeovers_that_only_the_configuration_has(instances) -> None:
    async def main(world: World) -> None:
        world.kill("a0")
        world.start("a0")
        node, asked = world.nodes["a0"], []
        node.homes.table.lay_out(Layout({each: [each.move_prefix] for each in instances}))

        async def fetch(nodes, _seconds) -> None:
            asked.append((nodes, node.homes.table.confirmed))

        node.sync._fetch_settings = fetch
        await trio.sleep(1)
        assert ((["b0"], False) in asked, node.homes.table.confirmed) == (bool(instances), True)

    play("a0 b0", main)
