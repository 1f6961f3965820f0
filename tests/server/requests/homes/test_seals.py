"""The parts of a home's seal that need no cluster."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import trio

from everwrite.crdt.database_keys import ALL_REGIONS, RECORD_MARK, database_prefix, instance_id
from everwrite.errors import ConfigError, Unavailable
from everwrite.server.common.settings.global_settings import changed, check
from everwrite.server.common.settings.instance_settings import Instance, database_ids, instances_in
from everwrite.server.control.database_moves.early_states import EarlyStates
from everwrite.server.control.database_moves.messages import Ahead, Copy
from everwrite.server.replication.replicator.arrivals import Arrivals
from everwrite.server.requests.homes.home_table import HomeTable, Move
from everwrite.server.requests.quorum.rpc import Outcome
from tests.server.requests.homes.world import World, play
from tests.support.stores import exchange, open_store

PREFIX = database_prefix(2)


def key_in(generation: int, name: bytes = b"q") -> bytes:
    return database_prefix(instance_id(2, ALL_REGIONS, generation)) + name


def test_a_sealed_database_survives_the_settings() -> None:
    positions = {2**64 - 1: 2**63 + 1, 7: 9}
    instance = Instance(2, ALL_REGIONS, generation=3, sealed_ms=1_800_000_000_001, previous=1).with_copy(positions)
    settings = changed({}, instance.changes())
    check(settings, {}, regions=["a"], resolvers=[])
    assert (instances_in(settings), instance.copy_positions) == ([instance], positions)
    assert database_ids(settings, "a")[1:4] == [1, 2 + (3 << 24), 3]


def test_only_the_selected_and_the_opened_generation_can_be_written() -> None:
    def writable() -> list[int]:
        table.refresh()
        return [generation for generation in range(5) if table.home_of(key_in(generation)) is None]

    table = HomeTable(open_store(1), "b", {b"jobs:": "c"})
    table.take(Move(PREFIX, 7 << 16, 1, "a", {}))
    table.take(move := table.with_seal(Move(PREFIX, 9 << 16, 1, "b", {})))
    table.generations = {2: Instance(2, ALL_REGIONS, moving=True, opened=instance_id(2, ALL_REGIONS, 1))}
    assert (writable(), move.seal_ms, move.former) == ([1], 9, "a")
    assert "still copying the database" in table.obstacle([key_in(0)])
    table.generations, table.copying = {2: Instance(2, ALL_REGIONS, generation=0, sealed_ms=9)}, {2}
    assert writable() == []
    table.generations, table.copying = {2: Instance(2, ALL_REGIONS, generation=1, sealed_ms=9)}, set()
    assert (writable(), table.home_of(key_in(1, b"jobs:1"))) == ([1], None)
    table.take(Move(PREFIX, 10 << 16, 1, None, {}))
    assert (writable(), table.home_of(key_in(1, b"jobs:1"))) == ([1], "c")


def test_a_later_generation_is_written_only_under_the_lease() -> None:
    now = 0.0
    table = HomeTable(open_store(1), "b", {}, lambda: now)
    table.generations = {2: Instance(2, ALL_REGIONS, generation=1, sealed_ms=9)}
    table.leases[PREFIX] = (move := Move(PREFIX, 9 << 16, 1, "b", {}, voters=("a", "b", "c"), seal_ms=9)).order, 4.5
    table.take(move)
    assert table.home_of(key_in(1)) is None
    now = 4.5
    assert table.home_of(key_in(1)) == "b"
    assert "has no lease" in table.obstacle([key_in(1)])


def test_later_moves_inherit_an_unfinished_seal_unless_they_are_forced() -> None:
    async def main(world: World) -> None:
        homes = world.nodes["b0"].homes
        with pytest.raises(ConfigError, match="from one home to another"):
            await homes.move(PREFIX, "b", force=True, seal=True)
        await homes.move(PREFIX, "a")
        await homes.move(PREFIX, "b", force=True, seal=True)
        await homes.move(PREFIX, "c")
        world.replicate()
        await trio.sleep(1.1)
        assert (world.writers(key_in(0)), homes.table.newest(PREFIX).former) == ([], "a")
        with pytest.raises(Unavailable, match="is being copied"):
            await homes.move(PREFIX, "")
        await homes.move(PREFIX, "c", force=True)
        world.replicate()
        await trio.sleep(1.1)
        assert world.writers(key_in(0)) == ["c0"]

    play("a0 b0 c0", main)


def test_a_forced_move_keeps_a_seal_that_has_finished_elsewhere() -> None:
    async def main(world: World) -> None:
        homes = world.nodes["c0"].homes
        await homes.move(PREFIX, "a")
        await homes.move(PREFIX, "b", force=True, seal=True)
        seal_ms = homes.table.newest(PREFIX).seal_ms

        async def update_configuration(_at_once: bool) -> None:
            homes.table.generations = {2: Instance(2, ALL_REGIONS, generation=1, sealed_ms=seal_ms)}

        homes.check_sealing = update_configuration
        await homes.move(PREFIX, "a", force=True)
        world.replicate()
        await trio.sleep(1.1)
        # The new home has not heard of the new generation.
        assert (world.writers(key_in(0)), homes.table.newest(PREFIX).seal_ms) == ([], seal_ms)

    play("a0 b0 c0", main)


def test_a_copy_gets_the_states_that_a_witness_has_ahead_of_the_log() -> None:
    lost, home, witness = (open_store(number) for number in (1, 2, 3))
    lost[key_in(0, b"balance")] = b"0"
    exchange(lost, home, witness)
    keys = [key_in(0, b"balance"), key_in(0, b"new"), database_prefix(3) + b"other"]
    keys += [RECORD_MARK + bytes(14) + key for key in keys[1:]]
    for key in keys:
        lost[key] = b"100"
    witness.join_states(lost.answer(witness.question(keys)))

    async def call(_node: str, _kind: int, payload: bytes, _seconds: float) -> Outcome:
        return Outcome(
            msgspec.msgpack.encode(await early_at(witness).answer(msgspec.msgpack.decode(payload, type=Ahead)))
        )

    def early_at(store: Any) -> EarlyStates:
        coordination: Any = SimpleNamespace(partition_of=lambda _key: 0, living_neighbours=list)
        return EarlyStates(store, coordination, Arrivals(store), call, region="b", regions=lambda: {"c": ["c/0"]})

    trio.run(early_at(home).fetch, Copy(2, 0, dict(witness.applied), False, frozenset([0]), ("c",)))
    assert [home.get(key) for key in keys] == [b"100", b"100", None, b"100", None]
