"""Fences and generations in the ownership table, without a cluster."""

from __future__ import annotations

from contextlib import nullcontext
from itertools import product
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
import trio
from msgspec.structs import replace

from everwrite.crdt.database_keys import ALL_REGIONS, database_prefix, instance_id
from everwrite.errors import ConfigError, Unavailable
from everwrite.server.common.settings.global_settings import changed, check
from everwrite.server.common.settings.instance_settings import Instance, database_ids, instances_in
from everwrite.server.control.database_moves.early_states import EarlyStates
from everwrite.server.control.database_moves.fence_agent import FenceAgent
from everwrite.server.control.database_moves.messages import Clear, States, Transfer
from everwrite.server.control.database_moves.transfers import InstanceMoves
from everwrite.server.requests.homes.home_table import HomeTable, Layout
from everwrite.server.requests.homes.moves import Fence, Move, begin, complete
from tests.server.requests.homes.world import World, play
from tests.support.stores import open_store

PREFIX = database_prefix(2)


def key_in(generation: int, name: bytes = b"q") -> bytes:
    return database_prefix(instance_id(2, ALL_REGIONS, generation)) + name


def lay_out(table: HomeTable, *instances: Instance) -> None:
    table.lay_out(Layout({each: [database_prefix(each.id)] for each in instances}))
    table.refresh()


def test_a_sealed_database_survives_the_settings() -> None:
    copied = "7:9 ffffffffffffffff:8000000000000001"
    instance = Instance(2, ALL_REGIONS, generation=3, sealed_ms=1_800_000_000_001, previous=1, copied=copied)
    settings = changed({}, instance.changes())
    check(settings, {}, resolvers=[])
    assert (instances_in(settings), instance.copy_positions) == ([instance], {2**64 - 1: 2**63 + 1, 7: 9})
    assert database_ids(settings, "a")[1:4] == [1, 2 + (3 << 24), 3]


def test_a_move_of_release_0_3_waits_for_its_generation() -> None:
    table = HomeTable(open_store(1), "b", {b"jobs:": "c"})
    table.take(Move(PREFIX, 9 << 16, 1, "b", {}, seal_ms=9, former="a"))
    table.take(complete(table.begin(PREFIX, "b", 0, fenced=False), {}))
    assert table.home_of(key_in(0)) == "b"
    lay_out(table, Instance(2, ALL_REGIONS, generation=1, sealed_ms=9))
    assert table.home_of_all([key_in(1), key_in(1, b"jobs:1")]) is None
    table.take(Move(PREFIX, 10 << 16, 1, None, {}))
    assert (table.home_of(key_in(1)), table.home_of(key_in(1, b"jobs:1"))) == (None, "c")


def test_a_later_generation_is_written_only_under_the_lease() -> None:
    now = 0.0
    table = HomeTable(open_store(1), "b", {}, lambda: now)
    lay_out(table, Instance(2, ALL_REGIONS, generation=1, sealed_ms=9))
    table.leases[PREFIX] = (move := Move(PREFIX, 9 << 16, 1, "b", {}, voters=("a", "b", "c"), seal_ms=9)).order, 4.5
    table.take(move)
    assert table.home_of(key_in(1)) is None
    now = 4.5
    assert table.home_of(key_in(1)) == "b"
    assert "has no lease" in table.obstacle([key_in(1)])


@pytest.mark.parametrize(("is_fenced", "is_relayed"), [(False, False), (True, False), (False, True)])
def test_a_generation_that_release_0_3_has_replaced_loses_its_owner(is_fenced, is_relayed):
    """Only `c` runs this release, and `a` has copied the instance back from `b`."""
    taken = Instance(2, "a", holder="b", alias=9, sealed_ms=9)
    returned = taken._replace(generation=1, holder="", alias=0)
    relayed = Move(taken.move_prefix, taken.epoch, 1, "b", {})  # as 0.3 passes it on
    original = replace(relayed, fences=(Fence("a", taken.epoch, {}),) * is_fenced, last_writer="a")
    move = relayed if is_relayed else original

    async def main(world):
        homes = world.nodes["c0"].homes
        for node in world.nodes.values():
            node.adopts = False
            lay_out(node.homes.table, taken)
            node.homes.accept(move)
        agent = FenceAgent(world.stores["c0"], SimpleNamespace(node="api"), homes, Mock(), *[None] * 5)
        world.nursery.start_soon(agent.run)
        await trio.sleep(5)
        assert homes.table.newest(move.prefix) == move
        for node in world.nodes.values():
            node.homes.table.lay_out(Layout({returned: [returned.move_prefix]}))
            node.homes.refresh()
        await trio.sleep(0.5)
        assert ("a0" in world.writers(move.prefix + b"q")) is not (is_fenced or is_relayed)
        assert not homes.table.retired()
        homes.table.learn([original])
        assert homes.table.retired() == [original] * is_relayed

    play("a0 b0 c0", main)


def test_an_instance_moves_with_all_its_stored_prefixes() -> None:
    table, instance = HomeTable(open_store(1), "b", {}), Instance(0, "a")
    keys = [instance.move_prefix + b"q", b"kept:q", b"global"]
    table.lay_out(Layout({instance: [instance.move_prefix, b"kept:"]}))
    table.take(move := complete(table.begin(instance.move_prefix, "c", 1, fenced=True), {}))
    assert ([*map(table.home_of, keys)], move.fences, table.moves()) == (["c", "c", None], (Fence("a", 1, {}),), [])
    table.take(move := complete(table.begin(instance.move_prefix, "a", 2, fenced=False), {}))
    assert ([*map(table.home_of, keys)], move.fences) == (["a", "a", None], (Fence("a", 1, {}),))
    table.take(Move(b"", 3, 1, "b", {}, drained="a"))
    assert table.writer_of(move) == "b"
    assert table.begin(instance.move_prefix, "c", 4, fenced=True).fences[1:] == (Fence("b", 4), Fence("a", 5))


def test_an_instance_is_written_only_under_the_move_that_the_configuration_names() -> None:
    table, held = HomeTable(open_store(1), "b", {}), Instance(1, "a", holder="b", alias=9, sealed_ms=5)
    lay_out(table, held)
    homes = [table.home_of(held.move_prefix)]
    for began_ms in (4, 5, 6):
        table.take(Move(held.move_prefix, began_ms << 16, 1, "b", {}))
        homes.append(table.home_of(held.move_prefix))
    assert homes == ["b", "b", None, "b"]


def test_a_seal_after_an_interrupted_move_fences_the_last_writer() -> None:
    table = HomeTable(open_store(1), "b", {b"x": "a"})
    table.take(table.begin(b"x", "c", 1, fenced=False))
    assert table.begin(b"x", "b", 2, fenced=True).fences == (Fence("a", 2),)


@pytest.mark.parametrize(("links", "complete"), [([], True), (["c0"], False), (["c0"], True)])
def test_an_elected_home_adopts_the_states_of_a_majority(links: list[str], complete: bool) -> None:
    async def ask(region: str, *_: object) -> bytes:
        states = [(b"x", b"%s0" % region.encode()), (b"y", b"")]
        return msgspec.msgpack.encode(States(states, {}, complete or region == "b"))

    store, regions = open_store(1), {node[0] for node in ("b0", *links)}
    node = SimpleNamespace(table=HomeTable(store, "b", {}), ask_region=ask, reachable=lambda: regions, data_nodes=list)
    node.table.take(move := Move(b"x", 1, 1, "b", {}, voters=("a", "b", "c"), fences=(Fence("a", 1, {}),)))
    early = EarlyStates(store, node, node, None, None)
    with nullcontext() if links and complete else pytest.raises(Unavailable, match="no majority"):
        assert trio.run(early.fetch, move) == {b"b0", b"c0"}


def test_a_fence_keeps_its_cut_through_later_moves() -> None:
    a, b = 1 << 16, 2 << 16
    first = complete(begin(Move(b"x", 0, 0, "a", {}), "b", 10, 2, (), "a", fenced=True), {a: 5, b: 1})
    # The fenced region stands for election, and loses it, or wins it and fails again.
    candidacy = begin(first, "a", 20, 1, first.fences, "b", fenced=True)
    lost = complete(begin(candidacy, "c", 30, 3, candidacy.fences, "a", fenced=True), {a: 9, b: 7})
    won = complete(candidacy, {a: 9, b: 7})
    assert lost.fences == won.fences == (Fence("a", 10, {a: 5, b: 1}), Fence("b", 20, {a: 9, b: 7}))
    assert begin(won, "c", 30, 3, won.fences, "a", fenced=True).fences[2:] == (Fence("a", 30),)


def test_fences_outrank_the_copy_that_release_0_3_has_stored() -> None:
    table, move = HomeTable(open_store(1), "b", {}), Move(b"x", 1, 1, "b", {}, fences=(Fence("a", 1, {}),))
    table.learn([replace(move, fences=()), move, replace(move, fences=())])
    assert table.newest(b"x") == move


@pytest.mark.slow
def test_a_fenced_region_becomes_the_home_again_only_after_its_repair() -> None:
    async def main(world: World) -> None:
        homes, mover = world.nodes["b0"].homes, world.nodes["b0"].mover
        for node in world.nodes.values():
            node.adopts = False

        async def writers() -> list[str]:
            world.replicate()
            await trio.sleep(1.1)
            return world.writers()

        await mover.move(b"jobs:", "b", force=True, automatic=False)
        await mover.move(b"jobs:", "c")
        (fence,) = (move := homes.table.newest(b"jobs:")).fences
        assert (await writers(), fence.region) == ([], "a")
        homes.table.mark(move, fence, "adopted", {})
        assert await writers() == ["c0"]
        for region, force in product(("a", ""), (False, True)):
            with pytest.raises(Unavailable, match="a/a0 may still have late writes to jobs:"):
                await mover.move(b"jobs:", region, force=force)
        with pytest.raises(Unavailable, match="may still have late writes"):
            await mover.move(b"jobs:urgent:", "b")
        world.kill("a2")
        for name in ("a0", "a1"):
            world.nodes[name].homes.table.end_fences(move, [fence])
        await writers()
        await mover.move(b"jobs:", "a", force=True, seal=False)
        world.start("a2")
        world.nodes["a2"].adopts = False
        assert await writers() == ["a0", "a1"]
        assert homes.table.newest(b"jobs:").fences[0].ends.keys() == {1, 2}

    play("a0 a1 a2 b0 c0", main)


def test_late_writes_take_effect_only_in_the_last_reachable_copy_and_on_request() -> None:
    async def main(world: World) -> None:
        mover, world.nodes["a0"].adopts = world.nodes["a0"].mover, False
        await mover.move(b"jobs:", "b", force=True)
        world.kill("b0")
        with pytest.raises(Unavailable, match="wait for b, or move the keys to c first"):
            await mover.move(b"jobs:", "a", force=True)
        world.kill("c0")
        with pytest.raises(Unavailable, match="wait for b, or add --force --merge"):
            await mover.move(b"jobs:", "a", force=True)
        await mover.move(b"jobs:", "a", force=True, seal=False)
        move = (table := world.nodes["a0"].homes.table).newest(b"jobs:")
        assert (move.region, [table.has_reached(move, each, "merged") for each in move.fences]) == ("a", [True])

    play("a0 b0 c0", main)


@pytest.mark.parametrize(
    ("prefix", "region", "options", "fenced"),
    [
        (b"jobs:", "b", {"force": True}, ["a"]),
        (b"jobs:urgent:", "b", {"force": True}, ["a"]),
        (b"jobs:", "b", {"force": True, "seal": False}, []),
        (b"jobs:", "b", {}, []),
        (b"jobs:", "a", {"force": True}, []),
        (b"jobs:", "", {"force": True}, []),
        (b"cart:", "b", {"force": True}, []),
    ],
)
def test_a_forced_move_fences_the_former_home_unless_it_merges(prefix, region, options, fenced) -> None:
    async def main(world: World) -> None:
        await world.nodes["b0"].mover.move(prefix, region, **options)
        assert [each.region for each in world.nodes["b0"].homes.table.newest(prefix).fences] == fenced

    play("a0 b0", main)


def coordinator(instance, *moves):
    """A node of `b` and its `InstanceMoves`, whose moves end with `SystemExit` once the instance is paused."""
    node = AsyncMock()
    node.table, node.drained = HomeTable(open_store(1), "b", {}), dict
    node.table.learn(moves)
    node.document = SimpleNamespace(settings=changed({}, instance.changes()), leader="b", version=1)
    transfers = InstanceMoves(
        node,
        node,
        node,
        node,
        node,
        region="b",
        regions=dict,
        expelled=list,
        now_ms=int,
        check_change=AsyncMock(),
        intents=Mock(),
    )
    transfers._check, transfers._catch_up = AsyncMock(), AsyncMock(side_effect=SystemExit)
    return node, transfers


@pytest.mark.parametrize(("was_copying", "latest"), [(False, 0), (True, 5)])
def test_a_pause_marks_only_a_stored_partial_copy_for_deletion(was_copying, latest):
    node, transfers = coordinator(Instance(2, "a", latest=5, moving=was_copying))
    with pytest.raises(SystemExit):
        trio.run(transfers.transfer, Transfer(2, "a", "b", 9))
    [paused] = instances_in(changed({}, node.change.call_args.args[0].changes))
    assert (paused.moving, paused.generation, paused.latest) == (True, 0, latest)


@pytest.mark.parametrize("owner", ["b", "c"])
def test_a_hand_back_corrects_a_move_whose_pause_release_0_3_has_ended(owner):
    instance = Instance(2, "b", sealed_ms=9)
    _, transfers = coordinator(instance, Move(instance.move_prefix, instance.epoch, 1, owner, {}))
    for force, outcome in ((False, ConfigError), (True, SystemExit)):
        with pytest.raises(outcome) if owner == "c" else nullcontext():
            assert trio.run(transfers.transfer, Transfer(2, "b", "b", 0, force=force)) is None


@pytest.mark.parametrize(
    ("silent", "force", "has_cut", "waits"),
    [("c", False, False, True), ("a", False, False, False), ("c", True, False, False), ("c", False, True, False)],
)
def test_a_resumed_hand_back_waits_for_its_holder(silent, force, has_cut, waits):
    paused, order = Instance(2, "b", holder="c", alias=9, moving=True, sealed_ms=9), Transfer(2, "b", "b", 0, force)
    epoch, owner = (paused.epoch, "b") if has_cut else (1, "c")
    node, transfers = coordinator(paused, Move(paused.move_prefix, epoch, 1, owner, {}))
    node.survey.return_value.silent = [silent]
    transfers._intents.of.return_value.order = order
    with pytest.raises(ConfigError, match="is unreachable: wait") if waits else pytest.raises(SystemExit):
        trio.run(lambda: transfers.transfer(order, resumes=True))
    assert transfers._intents.record.called != waits


def test_an_interrupted_copy_of_release_0_3_becomes_a_fence_and_is_deleted() -> None:
    node, copying = AsyncMock(), Instance(2, ALL_REGIONS, generation=1, latest=2, moving=True)
    node.document = SimpleNamespace(settings=changed({}, copying.changes()), leader="b", version=1)
    node.run_everywhere.return_value = []
    transfers = InstanceMoves(
        node,
        node,
        node,
        node,
        node,
        region="b",
        regions=dict,
        expelled=list,
        now_ms=int,
        check_change=AsyncMock(),
        intents=Mock(),
    )
    trio.run(transfers.waive_copy, Move(PREFIX, 7, 1, "b", {1: 5}, seal_ms=9, former="a"))
    assert node.announce.call_args.args[0].fences == (Fence("a", 8, {1: 5}),)
    node.run_everywhere.assert_awaited_once_with(Clear(instance_id(2, ALL_REGIONS, 2)))
