"""Turning automatic failover on and off, and the leases of whole nodes, in virtual time."""

from __future__ import annotations

from unittest.mock import patch

import pytest
import trio

from everwrite.crdt.database_keys import database_prefix
from everwrite.errors import ConfigError, Unavailable
from everwrite.server.common.placement.residency import ResidencyPlan, Rule
from everwrite.server.common.settings.global_settings import check
from everwrite.server.control.witness.voter import Witness
from everwrite.server.requests.homes.database_homes import move_databases
from everwrite.server.requests.homes.home_table import Layout
from everwrite.server.requests.homes.in_sync import SyncReports
from everwrite.server.requests.homes.lease_grantor import LEASE_SECONDS
from everwrite.server.requests.homes.lease_holder import CALM_TICK_SECONDS, SETTLE_SECONDS, TICK_SECONDS
from everwrite.server.requests.homes.moves import Move
from everwrite.server.requests.rpc.rpc import Outcome
from tests.server.requests.homes.world import KEY, World, play
from tests.support.stores import open_store


async def settle(world: World, seconds: int) -> None:
    for _ in range(seconds):
        world.replicate()
        await trio.sleep(1)


def test_automatic_failover_is_refused_with_its_cause() -> None:
    async def two_regions(world: World) -> None:
        with pytest.raises(ConfigError, match=r"needs at least 3 regions.*there are only a, b"):
            await world.nodes["a0"].mover.move(b"jobs:", "a", automatic=True)

    async def three_regions(world: World) -> None:
        node = world.nodes["a0"]
        with pytest.raises(ConfigError, match="needs a home region"):
            await node.mover.move(b"jobs:", "", automatic=True)
        with pytest.raises(ConfigError, match="leave out --force"):
            await node.mover.move(b"jobs:", "a", automatic=True, force=True)
        world.kill("c1")
        with pytest.raises(Unavailable, match="c/c1 is unreachable"):
            await node.mover.move(b"jobs:", "a", automatic=True)
        assert (world.writers(), node.homes.table.known()) == (["a0"], [])

    play("a0 b0", two_regions)
    play("a0 b0 c0 c1", three_regions)
    with pytest.raises(ConfigError, match=r"needs databases\.2\.home"):
        check({"databases.2.failover": "automatic"}, {}, resolvers=())


def test_a_home_without_a_majority_stops_until_it_is_forced_to_be_manual() -> None:
    async def main(world: World) -> None:
        node = world.nodes["a0"]
        await node.mover.move(b"jobs:", "a", automatic=True)
        await settle(world, 6)
        assert world.writers() == ["a0"]
        world.kill("b0", "c0")
        await trio.sleep(4.5)
        assert world.writers() == []
        assert "a, the home of the key, has no lease from a majority" in node.homes.table.obstacle([KEY])
        await node.mover.move(b"jobs:", "a", force=True)
        await world.never_writes("a0", 1)
        await node.mover.move(b"jobs:", "a", force=True, automatic=False)
        world.replicate()
        assert world.writers() == ["a0"]

    play("a0 b0 c0", main)


@pytest.mark.slow
def test_a_home_that_loses_its_local_majority_moves_and_the_settings_leave_it_there() -> None:
    async def main(world: World) -> None:
        key, homes, mover = database_prefix(2) + b"q", world.nodes["c0"].homes, world.nodes["c0"].mover
        settings = {"databases.2.home": "a", "databases.2.failover": "automatic"}
        await move_databases(homes, mover, {}, settings)
        await settle(world, 6)
        assert world.writers(key) == ["a0", "a1", "a2"]
        world.kill("a1", "a2")
        await settle(world, 9)
        (move,) = world.nodes["b0"].homes.table.served()
        assert (world.writers(key), move.fences[0].region) == (["b0"], "a")
        world.start("a1", "a2")
        await settle(world, 1)
        assert world.writers(key) == ["b0"]
        await move_databases(homes, mover, settings, settings | {"databases.2.failover": "manual"})
        await settle(world, 2)
        assert (world.writers(key), homes.shown()[0]["failover"]) == (["b0"], "manual")

    play("a0 a1 a2 b0 c0", main)


@pytest.mark.slow
def test_the_voters_follow_expelled_and_added_regions_one_at_a_time() -> None:
    async def main(world: World) -> None:
        world.kill("d0")
        world.regions = {*"abc"}
        home = world.nodes["a0"]
        await home.mover.move(b"jobs:", "a", automatic=True)
        await settle(world, 6)
        assert home.leases.problems() == []
        world.kill("c0")
        world.regions = {*"ab"}
        await settle(world, 6)
        assert world.writers() == ["a0"]
        assert (
            "jobs: cannot fail over, with 2 voting regions left: run `everwrite home move jobs: a`"
            in home.leases.problems()[0]
        )
        world.regions = {*"abd"}
        world.start("d0")
        voters = []
        for _ in range(10):
            voters.append("".join(home.homes.table.newest(b"jobs:").voters))
            await settle(world, 1)
        assert ([*dict.fromkeys(voters)], home.leases.problems()) == (["abc", "ab", "abd"], [])
        world.kill("a0")
        await settle(world, 10)
        assert world.writers() == ["b0"]

    play("a0 b0 c0 d0", main)


def voters_of(world: World, prefix: bytes = b"jobs:") -> set[str]:
    """As each node knows them."""
    return {"".join(name[0] for name in node.homes.table.newest(prefix).voters) for node in world.nodes.values()}


@pytest.mark.parametrize(("names", "voters"), [("a0 b0", ""), ("a0 b0 c0", "abc")])
def test_a_move_gives_a_home_voters_where_it_can_and_a_young_cluster_does_not_wait(names: str, voters: str) -> None:
    async def main(world: World) -> None:
        homes, mover = world.nodes["a0"].homes, world.nodes["a0"].mover
        await mover.move(b"cart:", "b")
        await move_databases(homes, mover, {}, {"databases.2.home": "b"})
        await settle(world, 1)
        for prefix in b"cart:", database_prefix(2):
            assert (voters_of(world, prefix), world.writers(prefix + b"1")) == ({voters}, ["b0"])

    play(names, main)


@pytest.mark.slow
def test_a_home_has_voters_while_there_are_three_regions() -> None:
    async def main(world: World) -> None:
        for regions, voters in ("ab", ""), ("abc", "abc"), ("ab", ""), ("abc", "abc"):
            world.regions = {*regions}
            world.start("c0") if voters else world.kill("c0")
            await settle(world, 6)
            assert (voters_of(world), world.writers(), world.nodes["a0"].leases.problems()) == ({voters}, ["a0"], [])
        world.kill("a0")
        await settle(world, 10)
        assert world.writers() == ["b0"]

    play("a0 b0 c0", main, is_finalized=True)


@pytest.mark.slow
def test_a_home_gets_voters_once_a_witness_answers() -> None:
    async def main(world: World) -> None:
        world.nodes["a0"].witness.region = "w"
        await settle(world, 6)
        assert voters_of(world) == {""}
        witness = Witness(open_store(8), "w", trio.current_time(), None, len)
        for name in world.nodes:
            connect(world, name, witness)
        await settle(world, 8)
        world.kill("a0")
        await settle(world, 10)
        assert (voters_of(world), world.writers()) == ({"abw"}, ["b0"])

    play("a0 b0", main, is_finalized=True)


@pytest.mark.slow
def test_a_manual_home_stays_manual_until_an_operator_changes_that() -> None:
    async def main(world: World) -> None:
        mover, database = world.nodes["c0"].mover, database_prefix(2)
        await mover.move(b"jobs:", "a", automatic=False)
        await mover.move(b"jobs:", "b")
        for node in world.nodes.values():
            # Release 0.6 has recorded the choice only in the settings.
            node.homes.table.lay_out(Layout(manual=[database]))
            node.homes.accept(Move(database, 1, 1, "a", {}))
        await settle(world, 6)
        world.kill("b0")
        world.start("b0")
        await settle(world, 8)
        assert voters_of(world) == voters_of(world, database) == {""}
        await mover.move(b"jobs:", "b", automatic=True)
        assert voters_of(world) == {"abc"}

    play("a0 b0 c0", main, is_finalized=True)


@pytest.mark.slow
@pytest.mark.parametrize("is_finalized", [False, True])
def test_a_former_home_gives_itself_no_voters(is_finalized: bool) -> None:
    async def main(world: World) -> None:
        world.isolated = {"a"}
        await world.nodes["b0"].mover.move(b"jobs:", "b", force=True)
        await settle(world, 4)
        world.isolated = set()
        await settle(world, 8)
        assert (voters_of(world), world.writers()) == ({"abc" * is_finalized}, ["b0"])

    play("a0 b0 c0", main, is_finalized=is_finalized)


def connect(world: World, name: str, witness: Witness) -> None:
    async def ask(kind: int, payload: bytes, _seconds: float) -> Outcome:
        await trio.sleep(0.01)
        return Outcome(witness.answer(trio.current_time(), (name[0], name), kind, payload))

    link = world.nodes[name].witness
    link.region, link.store_id, link.is_up, link.ask = "w", witness._store_id, True, ask


@pytest.mark.sample(slow=4)
@pytest.mark.slow
@pytest.mark.parametrize("cut_after_seconds", range(0, 12, 2))
@pytest.mark.parametrize("replaced_at", ["a0", "b0"])
def test_a_witness_and_its_replacement_never_give_two_regions_a_majority(replaced_at, cut_after_seconds) -> None:
    async def main(world: World) -> None:
        old, new = (Witness(open_store(number), "w", trio.current_time(), None, len) for number in (8, 9))
        for name in world.nodes:
            connect(world, name, old)
        await world.nodes["a0"].mover.move(b"jobs:", "a", automatic=True)
        await settle(world, 7)
        assert (world.writers(), world.nodes["a0"].leases.problems()) == (["a0"], [])
        connect(world, replaced_at, new)
        # Otherwise the check of the lag would hide a second writer.
        with patch.object(SyncReports, "may_succeed", return_value=True):
            await settle(world, cut_after_seconds)
            world.isolated = {"a"}
            for _ in range(80):
                await trio.sleep(0.25)
                assert len(world.writers()) <= 1

    play("a0 b0", main)


@pytest.mark.slow
def test_a_new_witness_becomes_a_voter_and_the_status_reports_a_stale_region() -> None:
    async def main(world: World) -> None:
        home = world.nodes["a0"]
        home.witness.region = "w"
        await home.mover.move(b"jobs:", "a", automatic=True)
        for number in 8, 9:
            witness = Witness(open_store(number), "w", trio.current_time(), None, len)
            for name in world.nodes:
                connect(world, name, witness)
            assert "with 2 voting regions left" in home.leases.problems()[0]
            await settle(world, 14)
            assert (home.homes.table.newest(b"jobs:").voters, home.leases.problems()) == (
                ("a", "b", home.witness.voter), [],
            )  # fmt: skip
        world.stores["a0"].system_set(b"unreplicated", b"1")
        world.stores["a0"].commit()
        await trio.sleep(7)
        assert "b is not known to be within 5 s of the home's writes" in world.nodes["b0"].leases.problems()[0]
        await settle(world, 6)
        assert world.nodes["b0"].leases.problems() == []
        world.kill("a0")
        await settle(world, 10)
        assert world.writers() == ["b0"]

    play("a0 b0", main)


def restrict(world: World, *rules: Rule) -> None:
    for node in world.nodes.values():
        node.homes.table.residency._database = node.leases._store
        node.homes.table.residency.plan, node.homes.table.residency.active = ResidencyPlan(1, new=rules), True


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rule", "successor"),
    [
        (Rule(0, b"jobs:", ("a", "b")), None),
        (Rule(0, b"jo", ("a", "b")), None),
        (Rule(0, b"jobs:eu:", ("a", "b")), "c0"),
        (Rule(3, b"", ("a", "b")), "c0"),
        (Rule(0, b"other:", ("a", "b")), "b0"),
        (Rule(0, b"jobs:eu:", ("a", "c")), "b0"),
    ],
    ids=str,
)
def test_a_region_that_lacks_keys_of_a_home_elects_no_stale_region_that_stores_them(rule, successor) -> None:
    async def main(world: World) -> None:
        await world.nodes["a0"].mover.move(b"jobs:", "a", automatic=True)
        await settle(world, 6)
        restrict(world, rule)
        await settle(world, 6)
        assert [node.leases.problems() for node in world.nodes.values()] == [[]] * 3
        world.stores["a0"].system_set(b"unreplicated", b"1")
        world.stores["a0"].commit()
        await trio.sleep(7)
        world.kill("a0")
        await settle(world, 12)
        assert world.writers() == [successor] * bool(successor)
        if not successor:
            assert "b is not known to be within 5 s" in world.nodes["b0"].leases.problems()[0]

    play("a0 b0 c0", main)


@pytest.mark.slow
def test_a_restricted_home_fails_over() -> None:
    async def main(world: World) -> None:
        restrict(world, Rule(0, b"jobs:", ("a", "b")))
        await world.nodes["a0"].mover.move(b"jobs:", "a", automatic=True)
        await settle(world, 7)
        assert [node.leases.problems() for node in world.nodes.values()] == [[]] * 4
        assert world.nodes["a0"].leases._holder._last.request.in_sync == {"b": True}
        world.kill("a0")
        await settle(world, 10)
        assert world.writers() == ["b0"]

    play("a0 b0 c0 d0", main)


def test_the_status_reports_a_home_whose_successors_are_all_drained():
    async def main(world):
        home = world.nodes["a0"]
        await home.mover.move(b"jobs:", "a", automatic=True)
        await settle(world, 6)
        await home.switch.drain("b", "a")
        assert home.leases.problems() == []
        await home.switch.drain("c", "a")
        (problem,) = home.leases.problems()
        assert "jobs: cannot fail over: every other region that may store it is drained" in problem

    play("a0 b0 c0", main)


@pytest.mark.slow
def test_a_home_that_sends_but_does_not_receive_is_replaced_in_time(monkeypatch: pytest.MonkeyPatch) -> None:
    ask, deaf = World.ask, set[str]()

    async def one_way(world: World, name: str, other: str, kind: int, payload: bytes, seconds: float) -> Outcome:
        if name == other or not deaf & {name, other}:
            return await ask(world, name, other, kind, payload, seconds)
        if name in deaf:
            await ask(world, name, other, kind, payload, seconds)
        await trio.sleep(seconds)
        return Outcome(None)

    async def main(world: World) -> None:
        await world.nodes["a0"].mover.move(b"jobs:", "a", automatic=True)
        await settle(world, 6)
        deaf.add("a0")
        await settle(world, 3)
        deaf.clear()
        await settle(world, 8)
        assert world.writers() == ["a0"]
        deaf.add("a0")
        await settle(world, 10)
        assert world.writers() == ["b0"]

    monkeypatch.setattr(World, "ask", one_way)
    play("a0 b0 c0", main)


def test_a_voter_ticks_slowly_only_while_the_home_renews_its_lease() -> None:
    async def main(world: World) -> None:
        await world.nodes["a0"].mover.move(b"jobs:", "a", automatic=True)
        await settle(world, 6)
        home, voter = (world.nodes[name].leases._holder for name in ("a0", "b0"))
        assert (home.tick_seconds, voter.tick_seconds) == (TICK_SECONDS, CALM_TICK_SECONDS)
        world.kill("a0")
        await trio.sleep(LEASE_SECONDS - SETTLE_SECONDS + 0.01)
        assert voter.tick_seconds == TICK_SECONDS

    play("a0 b0 c0", main)
