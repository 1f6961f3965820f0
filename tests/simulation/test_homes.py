"""Home leases in the simulator: random storms, scripted faults, and planted bugs that the checks must find."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from itertools import combinations

import pytest
from msgspec.structs import replace as replace_fields

from everwrite.crdt.clock import merge
from everwrite.server.requests.homes.in_sync import SyncReports
from everwrite.server.requests.homes.lease_grantor import HomeGrantor
from everwrite.server.requests.homes.lease_holder import HomeHolder, Round
from everwrite.server.requests.homes.moves import Move
from tests.simulation.scenarios.home_world import EXCLUDED, FAILOVER_SECONDS, PREFIX, WITNESS, World, storm
from tests.support.sampling import sized

WITHOUT_KEYS = pytest.mark.parametrize("third", [WITNESS, EXCLUDED], ids=["witness", "excluded"])


def served(seed: int = 1, *, third: str = "") -> World:
    world = World(seed, third)
    world.run(7)
    assert world.home() == "a"
    return world


@pytest.mark.slow
def test_storms() -> None:
    assert sum(len(storm(seed).elections) for seed in range(4)) > 4


@pytest.mark.slow
@WITHOUT_KEYS
def test_storms_with_a_voter_without_keys(third: str) -> None:
    assert sum(len(storm(seed, third=third).elections) for seed in range(sized(5, 60))) > 4


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(sized(1, 10)))
@WITHOUT_KEYS
def test_two_regions_and_a_third_voter_lose_each_site_and_link_in_turn(seed: int, third: str) -> None:
    world, home, other = served(seed, third=third), "a", "b"
    faults = [(how, [site]) for how in ("kill", "isolate") for site in (third, "other", "home")]
    for how, sites in [*faults, *(("cut", link) for link in combinations(("home", "other", third), 2))]:
        victims = [world.regions[{"home": home, "other": other}.get(site, site)] for site in sites]
        elections = len(world.elections)
        for node in victims[0] if how == "kill" else ():
            node.alive = False
        if how != "kill":
            world.cut(*victims) if how == "cut" else world.isolate(*victims)
        if sites == ["home"]:
            world.run(FAILOVER_SECONDS, until=lambda other=other: world.home() == other)
            home, other = other, home
        else:
            world.run(15, until=lambda home=home: world.home() != home)
            assert len(world.elections) == elections
        assert world.home() == home, (how, sites)
        world.heal()
        world.run(8, until=lambda home=home: world.home() != home)
        assert world.home() == home


def fall_behind(world: World, how: str) -> None:
    """Region b gets none of the writes of a for 15 s, while a keeps its lease."""
    a, b, third = world.regions.values()
    if how == "cut":
        world.cut(a, b)
    for node in b:
        node.alive, node.lagging = how != "outage", how != "cut"
    if how == "lag of a majority":
        b[0].lagging = False
        world.after(14, lambda: setattr(b[0], "alive", False))
    if how == "lag unknown to the third voter":
        world.cut(a, third)
    world.run(15, until=lambda: world.home() != "a")
    assert world.home() == "a"


def kill(world: World, region: str) -> None:
    for node in world.regions[region]:
        node.alive = False


@pytest.mark.slow
@pytest.mark.parametrize("restarted", ["", "third", "b"])
@pytest.mark.parametrize("how", ["cut", "outage", "lag", "lag of a majority", "lag unknown to the third voter"])
@WITHOUT_KEYS
def test_a_stale_region_needs_a_forced_move(how: str, restarted: str, third: str) -> None:
    world = served(third=third)
    fall_behind(world, how)
    kill(world, "a")
    for node in world.nodes:
        if node.region == restarted.replace("third", third) or (node.region == "b" and not node.alive):
            node.start()
    world.run(20)
    assert (world.home(), world.elections) == (None, [])
    assert {PREFIX: "b"} in [node.grantor.stale() for node in world.nodes if node.alive]
    for node in world.regions["b"]:
        node.grantor.adopt(Move(PREFIX, 2, 0, "b", {}, voters=tuple(world.regions)))
    world._owed[2, 0] = {}
    world.run(3)
    assert world.home() == "b"


@pytest.mark.slow
@pytest.mark.parametrize("how", ["cut", "outage", "lag"])
@WITHOUT_KEYS
def test_a_region_that_has_caught_up_is_elected_again(how: str, third: str) -> None:
    world = served(third=third)
    fall_behind(world, how)
    world.heal()
    world.run(7)
    assert not any(node.grantor.stale() for node in world.nodes)
    kill(world, "a")
    world.run(FAILOVER_SECONDS, until=lambda: world.home() == "b")
    assert world.home() == "b"


@pytest.mark.slow
@WITHOUT_KEYS
def test_an_old_candidacy_does_not_elect_a_stale_region(third: str) -> None:
    world = served(third=third)
    fall_behind(world, "cut")
    node = world.regions["b"][0]
    node.grantor.adopt(replace_fields(node.table.begin(PREFIX, "b", 2, fenced=True), voters=tuple(world.regions)))
    world.run(20)
    assert world.home() == "a"
    assert {move.region for move in world.elections} == {"a"}


@pytest.mark.slow
@WITHOUT_KEYS
def test_a_stale_region_does_not_shorten_the_cut_of_a_planned_move(third: str) -> None:
    world = served(third=third)
    fall_behind(world, "cut")
    cut = merge({}, *(node.store.applied for node in world.regions["a"]))
    move = Move(PREFIX, 2, 0, "b", cut, voters=tuple(world.regions), acknowledged=True, last_writer="a")
    for node in world.nodes:
        node.grantor.adopt(move)
    world.run(30)
    assert (world.home(), world.elections) == (None, [])
    world.heal()
    world.run(FAILOVER_SECONDS, until=world.home)
    assert world.home() is not None


@pytest.mark.slow
@WITHOUT_KEYS
def test_the_election_of_a_stale_region_is_found(third: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SyncReports, "may_succeed", lambda *_: True)
    world = served(third=third)
    fall_behind(world, "cut")
    kill(world, "a")
    with pytest.raises(AssertionError, match="a stale region was elected"):
        world.run(20)


def test_a_home_that_reaches_a_majority_stays() -> None:
    world = served()
    world.cut(world.regions["a"], world.regions["b"])
    world.run(15, until=lambda: world.home() != "a")
    for node in world.regions["c"]:
        node.start()
    world.run(10, until=lambda: world.home() != "a")
    assert (world.home(), world.elections) == ("a", [])


def test_without_a_majority_nobody_writes_and_the_home_resumes_afterwards() -> None:
    world = served()
    for nodes in world.regions.values():
        world.isolate(nodes)
    world.run(15)
    assert world.home() is None
    world.heal()
    world.run(5)
    assert (world.home(), world.elections) == ("a", [])


@pytest.mark.slow
def test_an_isolated_home_pauses_after_a_second_and_resumes_when_it_hears_a_majority() -> None:
    for seed in range(8):
        world = served(seed)
        world.run(seed / 8)
        world.isolate(world.regions["a"])
        world.run(world.delay_max + 1.3)
        assert world.home() is None
        world.heal()
        world.run(1)
        assert (world.home(), world.elections) == ("a", [])


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("stalled", ["home", "others"])
def test_slow_links_and_stalls_do_not_pause_a_home(stalled: str) -> None:
    world = served()
    home = world.regions["a"]
    for _ in range(20):
        for node in world.nodes:
            if (node in home) == (stalled == "home"):
                node.paused_until = world.now + world.rng.uniform(0, 2 if stalled == "home" else 0.35)
        world.run(world.rng.uniform(2.5, 3), until=lambda: not all(node.writes() for node in home))
        assert all(node.writes() for node in home)


def test_an_acknowledged_move_does_not_wait_for_the_old_lease() -> None:
    world = served()
    world.move("b", force=False)
    for node in world.regions["b"]:
        node.grantor.adopt(max((each.table.newest(PREFIX) for each in world.nodes), key=lambda move: move.order))
    world.run(2)
    assert world.home() == "b"


def test_a_home_whose_cut_never_arrives_is_replaced() -> None:
    world = served()
    for node in world.nodes:
        node.grantor.adopt(Move(PREFIX, 2, 0, "b", {0xDEAD: 1}, voters=tuple(world.regions)))
    world.run(10 + FAILOVER_SECONDS)
    assert (world.home() is not None, len(world.elections) > 0) == (True, True)


def test_voters_that_restart_honour_their_promises(monkeypatch: pytest.MonkeyPatch) -> None:
    def force_a_move_past_the_home() -> World:
        world = served()
        world.isolate(world.regions["a"])
        for node in world.nodes:
            if node.region != "a":
                node.start()
                node.grantor.adopt(Move(PREFIX, 2, 0, "b", {}, voters=tuple(world.regions)))
        world.run(7)
        return world

    assert force_a_move_past_the_home().home() == "b"
    init = HomeGrantor.__init__
    monkeypatch.setattr(
        HomeGrantor, "__init__", lambda self, store, table, now, f: init(self, store, table, now - 9, f)
    )
    with pytest.raises(AssertionError, match="two homes"):
        force_a_move_past_the_home()


def ignore_promises(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(HomeGrantor, "_may_follow", lambda *_: True)


def alter_won_rounds(patch: pytest.MonkeyPatch, alter: Callable[[float, Round], Round]) -> None:
    won = HomeHolder._won
    patch.setattr(HomeHolder, "_won", lambda self, now, sent, move: won(self, now, alter(now, sent), move))


def count_a_lease_from_its_votes(patch: pytest.MonkeyPatch) -> None:
    alter_won_rounds(patch, lambda now, sent: replace(sent, sent_at=now))


def skip_the_cut(patch: pytest.MonkeyPatch) -> None:
    alter_won_rounds(patch, lambda _now, sent: replace(sent, applied={}))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant", "first_seed", "finding"),
    [
        (ignore_promises, 12, "two homes"),
        (count_a_lease_from_its_votes, 5, "two homes"),
        (skip_the_cut, 1, "lacks writes"),
    ],
)
def test_a_planted_bug_is_found(
    plant: Callable[[pytest.MonkeyPatch], None], first_seed: int, finding: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with pytest.raises(AssertionError, match=finding):
        list(map(storm, range(first_seed, first_seed + 100)))
