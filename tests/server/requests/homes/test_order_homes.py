"""The homes of ordered commands in virtual time: placement, failover, drains and settings."""

import random

import pytest
import trio

from everwrite.crdt.buckets import Buckets
from everwrite.crdt.database_keys import database_prefix, instance_id
from everwrite.errors import ConfigError, Unavailable
from everwrite.server.common.placement.residency import ResidencyPlan, Rule
from everwrite.server.common.settings.ordering import Ordering, ordering_in
from everwrite.server.requests.homes.home_table import HomeTable
from everwrite.server.requests.homes.moves import ORDER_MARK, Move
from everwrite.server.requests.homes.order_table import ARRIVING, HERE, OWNED, OrderRows, order_routes, vacancies
from tests.server.requests.homes.world import play
from tests.support.stores import open_store

IN_2 = database_prefix(2)


def homes(world, key=b"lock"):
    """The regions with a node that would run an ordered command on a key."""
    tables = {name: node.homes.table for name, node in world.nodes.items()}
    return sorted({name[0] for name, table in tables.items() if table.orders and table.order_home_of([key]) is None})


async def passes(world, seconds, use=()):
    """Let time pass, with never two homes. `use`: the region and database of each ordered command in a step."""
    for _ in range(int(seconds * 4)):
        for region, number in use:
            for home in homes(world, database_prefix(number) + b"lock"):
                node = next(node for name, node in sorted(world.nodes.items(), reverse=True) if name[0] == home)
                node.used[0 if region == home else ord(region), number] += 1
        await trio.sleep(0.25)
        if not world.isolated:
            world.replicate()
        assert len(homes(world)) <= 1
        assert len(homes(world, IN_2 + b"lock")) <= 1


def run(names, main):
    play(names, main, is_finalized=True, ordering="home")


@pytest.mark.slow
def test_a_new_cluster_has_one_home_which_fails_over():
    async def main(world):
        await passes(world, 5)
        assert homes(world) == homes(world, IN_2 + b"lock") == ["a"]
        world.kill("a1")
        await passes(world, 9)
        assert homes(world) in (["b"], ["c"])
        assert not world.nodes["b1"].homes.table.newest(ORDER_MARK).fences
        world.start("a1")
        await passes(world, 10)
        assert homes(world) in (["b"], ["c"])

    run("a1 b1 c1", main)


@pytest.mark.slow
def test_the_home_follows_a_minute_of_use_and_leaves_other_databases():
    async def main(world):
        await passes(world, 45, [("c", 0), ("a", 2)])
        assert homes(world) == ["a"]
        await passes(world, 30, [("c", 0), ("a", 2)])
        assert (homes(world), homes(world, IN_2 + b"lock")) == (["c"], ["a"])
        await passes(world, 130, [("b", 0)] * 4 + [("c", 0)])
        assert homes(world) == ["c"]

    run("a1 a2 b1 c1", main)


@pytest.mark.slow
def test_an_operators_move_pins_the_home_until_it_is_cleared():
    async def main(world):
        await passes(world, 5)
        await world.nodes["c1"].orders.move(None, "b")
        await passes(world, 90, [("c", 0)])
        assert homes(world) == ["b"]
        await world.nodes["a1"].orders.move(None, "")
        await passes(world, 90, [("c", 0)])
        assert homes(world) == ["c"]
        with pytest.raises(ConfigError, match="no region"):
            await world.nodes["a1"].orders.move(0, "x")

    run("a1 b1 c1", main)


def test_two_regions_wait_for_a_forced_move():
    async def main(world):
        await passes(world, 5)
        world.kill("a1")
        await passes(world, 30)
        survivor = world.nodes["b1"].orders
        assert homes(world) == []
        with pytest.raises(Unavailable, match="add --force"):
            await survivor.move(None, "b")
        await survivor.move(None, "b", force=True)
        assert homes(world) == ["b"]
        world.start("a1")
        await passes(world, 10)
        assert homes(world) == ["b"]

    run("a1 b1", main)


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("down", ["", "c1", "c2"])
def test_the_home_moves_before_a_drain(down):
    async def main(world):
        await passes(world, 5)
        await world.nodes["a1"].mover.move(b"jobs:", "")
        world.kill(*{"": (), "c1": ("c1", "c2"), "c2": ("c2",)}[down])
        await world.nodes["a1"].switch.drain("a", "b")
        assert "a" not in homes(world)
        await passes(world, 8)
        assert homes(world) == ["b"]

    run("a1 b1 c1 c2", main)


def test_a_refused_move_changes_nothing():
    async def main(world):
        await passes(world, 5)
        world.kill("a3")
        with pytest.raises(Unavailable, match="a3"):
            await world.nodes["b1"].orders.move(2, "b")
        assert homes(world, IN_2 + b"lock") == ["a"]
        assert [each.prefix for each in world.nodes["a1"].homes.table.order_moves()] == [ORDER_MARK]

    run("a1 a2 a3 b1 c1", main)


@pytest.mark.slow
def test_a_home_that_was_moved_while_a_node_was_down_fails_over():
    async def main(world):
        await passes(world, 5)
        world.kill("c3")
        await world.nodes["a1"].orders.move(2, "b")
        await passes(world, 8)
        assert homes(world, IN_2 + b"lock") == ["b"]
        world.kill("b1")
        await passes(world, 10)
        assert homes(world, IN_2 + b"lock") in (["a"], ["c"])

    run("a1 b1 c1 c2 c3", main)


def test_keys_that_the_elected_home_may_not_store_get_another_while_a_region_is_down():
    async def main(world):
        rules = (Rule(0, b"eu:", ("a", "c")),)
        for node in world.nodes.values():
            residency = node.homes.table.residency
            residency.plan, residency.active = ResidencyPlan(1, old=rules, new=rules), True
            residency.obtainable = lambda _relay, vector: vector
        await passes(world, 5)
        assert homes(world, b"eu:lock") == ["a"]
        world.kill("a1")
        await passes(world, 12)
        assert (homes(world), homes(world, b"eu:lock")) == (["b"], ["c"])

    run("a1 b1 c1", main)


@pytest.mark.slow
def test_databases_that_one_command_uses_get_one_home():
    async def main(world):
        await passes(world, 75, [("b", 2), ("a", 0)])
        assert homes(world, IN_2 + b"lock") == ["b"]
        world.nodes["c1"].levels.crossed = 0b101
        await passes(world, 90, [("b", 2), ("a", 0)])
        assert homes(world, IN_2 + b"lock") == homes(world) == ["c"]

    run("a1 b1 c1", main)


@pytest.mark.sample(slow=1)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_there_are_never_two_homes_through_crashes_and_cuts(seed):
    async def main(world):
        chosen = random.Random(seed)
        await passes(world, 5)
        for _ in range(5):
            region, use = chosen.choice("abc"), [(chosen.choice("abc"), 0)]
            if crashes := chosen.random() < 0.5:
                world.kill(f"{region}1")
            else:
                world.isolated = {region}
            await passes(world, chosen.uniform(1, 15), use)
            world.isolated = set()
            world.start(*[f"{region}1"] * crashes)
            await passes(world, chosen.uniform(1, 70), use)
        await passes(world, 15)
        assert len(homes(world)) == 1

    run("a1 b1 c1", main)


def test_a_bucket_comes_before_its_database_and_the_cluster():
    settings = {"replication.ordering": "local", "databases.2.ordering": "home", "buckets.c.x:.ordering": "local"}
    table = HomeTable(open_store(1), "a", {b"owned:": "b"})
    table.ordering = ordering_in(settings | {"buckets.c.x:lock.ordering": "home"}, "home")
    table.take(Move(ORDER_MARK, 1, 1, "a", {}))
    expected = {
        b"k": 0, IN_2 + b"k": HERE, IN_2 + b"c.x:1": 0, b"c.x:lock": HERE, database_prefix(3) + b"c.x:lock": HERE,
        b"owned:1": OWNED, IN_2 + b"owned:1": OWNED, database_prefix(instance_id(2, "a")) + b"k": OWNED,
    }  # fmt: skip
    assert {key: Buckets(table.orders).level_of(key) for key in expected} == expected
    assert [move.prefix for move, _ in table.moves()] == [b"owned:"]


def test_keys_that_the_home_may_not_store_wait_for_a_row_of_their_own():
    rules = ((Rule(0, b"eu:", ("b", "c")),),)
    rows = OrderRows(Ordering(default=True), ((ORDER_MARK, "a"),), rules, (), ())
    assert vacancies(rows)[0] == ORDER_MARK + b"eu:"
    assert Buckets(order_routes(rows, (HERE,))).level_of(IN_2 + b"eu:1") == ARRIVING
    rows = rows._replace(regions=(*rows.regions, (ORDER_MARK + b"eu:", "b")))
    routes = Buckets(order_routes(rows, (HERE, 3)))
    assert (vacancies(rows), routes.level_of(IN_2 + b"eu:1"), routes.level_of(b"us:1")) == ([], 3, HERE)
