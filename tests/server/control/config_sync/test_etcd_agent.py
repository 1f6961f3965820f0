"""The configuration where etcd decides: who leads, whom that stops, and what holds when etcd is away, or lost it."""

from __future__ import annotations

import itertools
import random
from base64 import b64encode
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import msgspec
import pytest
import trio

from everwrite.errors import ConfigError, EverwriteError, Unavailable, VersionError, WriteTimeout
from everwrite.server.common.settings.global_config import Document
from everwrite.server.control.config_sync.config_agent import ConfigAgent, Wish, newest_in
from everwrite.server.control.config_sync.etcd_agent import EtcdAgent
from everwrite.server.control.config_sync.etcd_view import EtcdView
from everwrite.server.control.region_health.health import State
from tests.server.control.config_sync.test_config_agent import PLACES, World, weight
from tests.support import eventually_async
from tests.support.doubles.fake_etcd import FakeEtcd, Line
from tests.support.sampling import seeds

PREFIX = "/everwrite/shop/"
LEASE_SECONDS = 6


class EtcdWorld(World):
    """`World` with an etcd that each node has a line to of its own."""

    def __init__(self) -> None:
        self.etcd = FakeEtcd()
        self.left_out: dict[str, set[str]] = {}  # by each region
        self.lines = {f"{region}/{node}": Line(self.etcd) for region, node in [*PLACES, ("us", "api")]}
        super().__init__()

    def kind(self, place: str) -> Callable[..., ConfigAgent]:
        return partial(
            EtcdAgent, etcd=self.lines[place], prefix=PREFIX, lease_seconds=LEASE_SECONDS,
            left_out=lambda: self.left_out.get(place[:2], ()),
        )  # fmt: skip

    def view(self) -> EtcdView:
        """What etcd holds."""
        view = EtcdView(PREFIX)
        return view.read(self.etcd.answer("kv/range", view.keys()))

    def leader(self) -> str:
        """The region that leads by a lease that lasts."""
        found = self.view().leader
        return found.region if found else ""

    def cut(self, *regions: str, whole: bool = True) -> None:
        """Cut the nodes of regions off from etcd, or only these from the others, and heal the rest."""
        for place, line in self.lines.items():
            line.cut = place[:2] in regions
        self.away = {place for place in self.stores if whole and place[:2] in regions}

    def set_key(self, name: str, value: bytes) -> None:
        """What somebody else writes."""
        key, text = (b64encode(each).decode() for each in (f"{PREFIX}{name}".encode(), value))
        self.etcd.answer("kv/put", {"key": key, "value": text})


def goes_by(world: World, document: Document) -> bool:
    """Whether all nodes do."""
    return all(agent.document == document for agent in world.agents.values())


async def settled(world: EtcdWorld) -> Document:
    """What all go by, once they all go by what etcd says."""
    await eventually_async(lambda: goes_by(world, world.view().document))
    return world.view().document


def test_a_change_anywhere_holds_everywhere() -> None:
    async def main(world: EtcdWorld) -> None:
        for number, place in enumerate(world.agents, 1):
            found = await world.agents[place].change(weight(number))
            assert (found.version, found.settings) == (number, {"regions.ap.weight": number})
            assert await settled(world) == found
        assert (found.leader, found.term, found.history[-1].by[:3]) == ("ap", 1, "ap/")
        with pytest.raises(VersionError, match=f"version {number} is current, not 1"):
            await world.agents["us/d"].change(Wish({}, expected=1))
        with pytest.raises(ConfigError, match=r"mars can't lead: the regions that can are ap, eu, us"):
            await world.agents["eu/b"].change(Wish(leader="mars"))
        assert (await world.agents["eu/b"].change(Wish(leader="us"))).term == 2
        assert (await world.agents["ap/a"].change(weight(9))).history[-1].by[:3] == "us/"
        assert newest_in(world.stores["us/d"]).order >= found.order

    EtcdWorld().run(main)


def test_another_region_leads_when_the_lease_ends() -> None:
    async def main(world: EtcdWorld) -> None:
        before = await world.agents["ap/a"].change(weight(1))
        world.cut("ap")
        with pytest.raises(Unavailable, match="nothing was done"):
            await world.agents["ap/a"].change(weight(2))
        await eventually_async(lambda: world.leader() == "eu")
        found = await world.agents["us/e"].change(weight(3))
        assert (found.leader, found.term, found.version) == ("eu", 2, 2)
        # Who led goes on with what it has, and with the others once it is back. It doesn't lead again by itself.
        assert world.agents["ap/a"].document == before
        world.cut()
        assert await settled(world) == found
        await trio.sleep(2 * LEASE_SECONDS)
        assert world.leader() == "eu"

    EtcdWorld().run(main)


def test_a_leader_of_old_can_do_nothing_that_it_had_in_mind() -> None:
    async def main(world: EtcdWorld) -> None:
        document = await world.agents["ap/a"].change(weight(1))
        view = world.view()
        late = view.commit(document.with_settings({"regions.ap.weight": 2.0}, 1, "ap/a"))
        await world.agents["eu/b"].change(Wish(leader="eu"))
        held = world.view()
        assert held.committed(world.etcd.answer("kv/txn", late))[0] is False
        # Neither when it leads again: that was another lease, or another time.
        await world.agents["ap/a"].change(Wish(leader="ap"))
        assert view.committed(world.etcd.answer("kv/txn", late))[0] is False
        assert world.view().document.settings == {"regions.ap.weight": 1}

    EtcdWorld().run(main)


def test_what_a_node_decides_follows_what_it_has_seen() -> None:
    async def main(world: EtcdWorld) -> None:
        document = await world.agents["eu/b"].change(Wish(leader="eu"))
        view = world.view()

        def done(view: EtcdView, weight: float) -> bool:
            after = document.with_settings({"regions.ap.weight": weight}, 1, "eu/b")
            return view.committed(world.etcd.answer("kv/txn", view.commit(after)))[0]

        # The lease has ended; nothing else is new. Then another node of the region leads.
        world.cut("ap", "eu", "us", whole=False)
        await eventually_async(lambda: world.view().leader is None)
        assert not done(view, 1)
        world.lines["eu/c"].cut = False
        await eventually_async(lambda: world.view().leader is not None)
        assert world.view().document == document
        assert not done(view, 1)
        # Under one lease the first one wins.
        view = world.view()
        assert done(view, 2)
        assert not done(view, 3)
        assert world.view().document.settings == {"regions.ap.weight": 2}

    EtcdWorld().run(main)


def test_a_region_that_the_others_find_unhealthy_leads_no_longer() -> None:
    async def main(world: EtcdWorld) -> None:
        assert (await world.agents["ap/a"].change(weight(1))).leader == "ap"
        finds = {"ap": ["eu", "us"], "eu": ["ap"], "us": ["ap"]}
        for place, agent in world.agents.items():
            assert isinstance(agent, EtcdAgent)
            agent._states = lambda place=place: dict.fromkeys(finds[place[:2]], State.UNHEALTHY)  # type: ignore[misc]
        await eventually_async(lambda: world.leader() == "eu")
        await trio.sleep(2 * LEASE_SECONDS)
        assert world.view().document.term == 2

    EtcdWorld().run(main)


@pytest.mark.slow
def test_an_expelled_region_that_reaches_etcd_leads_no_longer() -> None:
    async def main(world: EtcdWorld) -> None:
        assert (await world.agents["ap/a"].change(weight(1))).leader == "ap"
        agent = world.agents["ap/a"]
        assert isinstance(agent, EtcdAgent)
        agent._states = lambda: dict.fromkeys(("eu", "us"), State.UNHEALTHY)
        world.away = {"ap/a"}
        world.left_out = {"eu": {"ap"}, "us": {"ap"}}
        await eventually_async(lambda: world.leader() == "eu")
        with pytest.raises(ConfigError, match="ap can't lead: the regions that can are eu, us"):
            await world.agents["us/d"].change(Wish(leader="ap"))
        # The last one that is left isn't outvoted, and takes back what falls to the other one while it is away.
        world.cut("eu")
        await eventually_async(lambda: world.leader() == "us")
        world.cut("eu", "us")
        await eventually_async(lambda: world.leader() == "ap")
        world.cut("eu")
        world.away.add("ap/a")
        await eventually_async(lambda: world.leader() == "us")
        await trio.sleep(2 * LEASE_SECONDS)
        assert (world.leader(), (await world.agents["us/e"].change(weight(2))).version) == ("us", 2)

    EtcdWorld().run(main)


def test_one_request_that_is_lost_is_soon_made_good() -> None:
    async def main(world: EtcdWorld) -> None:
        await world.agents["ap/a"].change(weight(1))
        await settled(world)

        def changeable() -> int:
            return world.agents["ap/a"].statistics()["configuration_changeable"]

        world.lines["ap/a"].lost = 1
        await eventually_async(lambda: not changeable())
        await trio.sleep(LEASE_SECONDS / 2)
        assert changeable()

    EtcdWorld().run(main)


def test_without_etcd_all_go_on_and_nothing_can_be_changed() -> None:
    async def main(world: EtcdWorld) -> None:
        held = await world.agents["eu/b"].change(weight(1))
        await settled(world)
        # After a restart, too, though what some know isn't in their log yet.
        assert newest_in(world.stores["us/e"]) == Document()
        assert {
            world.make(place, world.stores[place], disk).document.version for place, disk in world.disks.items()
        } == {1}
        world.cut("ap", "eu", "us", whole=False)
        for wish in (weight(2), Wish(leader="us"), Wish(leader="us", forced=True)):
            with pytest.raises(Unavailable, match="etcd can't be reached"):
                await world.agents["us/d"].change(wish)
        world.lines["us/d"].slow = True
        with pytest.raises(Unavailable, match="etcd hasn't answered within 5 s; nothing was done"):
            await world.agents["us/d"].change(Wish(leader="us"))
        world.lines["us/d"].slow = False
        await trio.sleep(3 * LEASE_SECONDS)
        assert {agent.statistics()["configuration_changeable"] for agent in world.agents.values()} == {0}
        assert goes_by(world, held)
        world.cut()
        await eventually_async(lambda: world.leader() != "")
        assert (await world.agents["us/d"].change(weight(3))).version == 2
        assert world.agents["us/d"].statistics() == {"configuration": 2, "configuration_changeable": 1}

    EtcdWorld().run(main)


def test_a_change_whose_answer_is_lost_is_made_once() -> None:
    async def main(world: EtcdWorld) -> None:
        await world.agents["ap/a"].change(weight(1))
        world.lines["ap/a"].deaf = 2
        found = await world.agents["eu/b"].change(Wish({"regions.ap.weight": 2.0}, expected=1))
        assert (found.version, found.settings) == (2, {"regions.ap.weight": 2})
        world.lines["ap/a"].deaf = 1 << 30
        with pytest.raises(WriteTimeout, match="config history"):
            await world.agents["ap/a"].change(weight(3))

    EtcdWorld().run(main)


def test_what_etcd_has_lost_it_is_given_again() -> None:
    async def main(world: EtcdWorld) -> None:
        await world.agents["ap/a"].change(weight(1))
        old = world.view()
        held = await world.agents["ap/a"].change(weight(2))
        await settled(world)
        # Restored from a backup, and emptied.
        for kept in ([old.document], []):
            world.etcd.revision, world.etcd.events = 1, []
            world.etcd.keys.clear()
            world.etcd.leases.clear()
            for document in kept:
                world.set_key("document", msgspec.json.encode(document))
            world.cut("ap", "eu", "us", whole=False)
            await trio.sleep(1)
            world.cut()
            await eventually_async(lambda: world.leader() != "")
            assert (await settled(world)).history == held.history
        assert (await world.agents["ap/a"].change(weight(3))).version == 3

    EtcdWorld().run(main)


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("garbage", [b"", b"[]", b'[1,"x"]', b"[" * 100_000])
def test_garbage_in_etcd_is_told_and_changes_nothing(garbage: bytes, caplog: pytest.LogCaptureFixture) -> None:
    async def main(world: EtcdWorld) -> None:
        held = await world.agents["ap/a"].change(weight(1))
        await settled(world)
        world.set_key("nodes/what/ever/this/is", garbage)
        world.set_key("document", garbage)
        await eventually_async(lambda: "/everwrite/shop/document is not a valid configuration" in caplog.text)
        for wish in (weight(2), Wish(leader="us")):
            with pytest.raises(Unavailable, match=r"/everwrite/shop/document is not a valid configuration.*--force"):
                await world.agents["us/d"].change(wish)
        await trio.sleep(2 * LEASE_SECONDS)
        assert goes_by(world, held)
        with pytest.raises(ConfigError, match="mars can't lead"):
            await world.agents["us/d"].change(Wish(leader="mars", forced=True))
        found = await world.agents["us/d"].change(Wish(leader="us", forced=True))
        assert (found.leader, found.history) == ("us", held.history)
        assert (await world.agents["ap/a"].change(weight(2))).version == 2
        await settled(world)

    EtcdWorld().run(main)


def test_nodes_begin_to_use_etcd_and_cease_to() -> None:
    async def main(world: World) -> None:
        nonlocal held
        held = await world.agents["us/d"].change(weight(1))
        await eventually_async(
            lambda: all(agent.document == held for place, agent in world.agents.items() if place != "us/api")
        )

    async def with_etcd(world: EtcdWorld) -> None:
        nonlocal held
        found = await world.agents["us/d"].change(weight(2))
        assert (found.version, found.history[0]) == (2, held.history[0])
        held = await settled(world)

    async def without(world: World) -> None:
        # The first need for that is that all are there.
        world.away = {"ap/a"}
        with pytest.raises(EverwriteError):
            await world.agents["eu/b"].change(Wish(leader="eu"))
        world.away = set()
        await eventually_async(lambda: world.agents["us/d"].document.voters != ())
        world.away = {"ap/a"}
        found = await world.agents["eu/b"].change(Wish(leader="eu"))
        assert found.history == held.history

    held = Document()
    first, second, third = World(), EtcdWorld(), World()
    first.run(main)
    for before, after, what in ((first, second, with_etcd), (second, third, without)):
        after.stores, after.disks = before.stores, before.disks
        after.agents = {place: after.make(place, after.stores[place], after.disks[place]) for place in after.stores}
        after.run(what)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(8, quick=2))
def test_versions_are_a_single_row_whatever_is_cut(seed: int) -> None:
    chance = random.Random(seed)

    seen: dict[int, float] = {}
    healed = False

    async def write(world: EtcdWorld, place: str) -> None:
        """Go on until a change is made after all that is cut; each value is written once."""
        for number in itertools.count():
            value, last = float(f"{number}.{[*world.agents].index(place) + 1}"), healed
            with suppress(EverwriteError):
                found = await world.agents[place].change(weight(value))
                versions = {each.version: each.settings["regions.ap.weight"] for each in found.history}
                assert [*versions.values()].count(value) == 1
                assert all(seen.setdefault(version, held) == held for version, held in versions.items())
                if last:
                    return
            await trio.sleep(0.5 * chance.random())

    async def main(world: EtcdWorld) -> None:
        nonlocal healed
        await world.agents["eu/b"].change(Wish(leader=chance.choice(["eu", "us"])))
        for line in world.lines.values():
            line.delay = lambda: 0.1 * chance.random()
        async with trio.open_nursery() as nursery:
            for place in world.agents:
                nursery.start_soon(write, world, place)
            for _ in range(6):
                await trio.sleep(3 * chance.random())
                world.cut(*chance.sample(["ap", "eu", "us"], chance.randrange(3)), whole=chance.random() < 0.5)
                world.lines[chance.choice([*world.lines])].deaf = chance.randrange(3)
                world.etcd.compacted = world.etcd.revision - chance.randrange(5)
            world.cut()
            healed = True
        document = await settled(world)
        assert sorted(seen) == [*range(1, document.version + 1)]

    EtcdWorld().run(main)
