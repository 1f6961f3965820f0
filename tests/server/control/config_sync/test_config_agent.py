"""The configuration between nodes of several regions: whom they ask, and what they say when somebody is away."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from dataclasses import replace
from typing import Self

import msgspec
import pytest
import trio
import trio.testing

import everwrite
from everwrite.api.database import Database
from everwrite.errors import ConfigError, EverwriteError, Unavailable, VersionError, WriteTimeout
from everwrite.server.common.placement.file import RingFile
from everwrite.server.common.placement.plan import retarget
from everwrite.server.common.placement.register import Ballot, Prepare
from everwrite.server.common.placement.ring import RingNode, initial_ring
from everwrite.server.common.settings.global_config import Document, Letter, Roll, voter
from everwrite.server.control.config_sync import config_agent
from everwrite.server.control.config_sync.config_agent import ConfigAgent, Wish, newest_in
from everwrite.server.requests.rpc.rpc import Outcome
from tests.support.doubles.config import Memory, alone
from tests.support.native import MemoryFiles
from tests.support.stores import open_store

PLACES = [("ap", "a"), ("eu", "b"), ("eu", "c"), ("us", "d"), ("us", "e")]


class World:
    """Nodes of three regions; `api` stores nothing, and only the first node of each region has links with others."""

    def __init__(self) -> None:
        self.away: set[str] = set()
        self.stores = {f"{region}/{node}": open_store(number) for number, (region, node) in enumerate(PLACES, 1)}
        self.voters = {place: voter(*place.split("/"), store.store_id) for place, store in self.stores.items()}
        self.roll = Roll(tuple(sorted(self.voters.values())))
        self.disks: dict[str, Memory] = {place: Memory() for place in self.stores}
        self.agents = {place: self.make(place, self.stores[place], self.disks[place]) for place in self.stores}
        self.agents["us/api"] = self.make("us/api", open_store(9), Memory())
        self.asked: list[tuple[str, str]] = []

    def kind(self, place: str) -> Callable[..., ConfigAgent]:
        """What makes the agent of a node."""
        return ConfigAgent

    def make(self, place: str, store: Database, storage: RingFile) -> ConfigAgent:
        region, node = place.split("/")

        def regions() -> dict[str, list[str]]:
            there = {each: sorted(name for name in self.stores if name.startswith(each)) for each in ("ap", "eu", "us")}
            return {
                each: [name for name in names[:1] if not self.away & {name, place}]
                for each, names in there.items()
                if each != region
            }

        async def call(to: str, _kind: int, payload: bytes, seconds: float) -> Outcome:
            target = to if "/" in to else f"{region}/{to}"
            self.asked.append((place, target))
            if self.away & {place, target}:
                await trio.sleep(seconds)
                return Outcome(None)
            await trio.sleep(0.01)
            try:
                return Outcome(await self.agents[target].serve(payload, seconds))
            except EverwriteError as error:
                return Outcome(None, str(error), sent=False)

        def neighbours() -> list[str]:
            names = [name.split("/") for name in self.stores if name != place and name not in self.away]
            return [name for where, name in names if where == region]

        return self.kind(place)(
            store, storage, place=(region, node), regions=regions, neighbours=neighbours,
            stores=lambda: node != "api", roll=lambda: self.roll, call=call, written=lambda: None,
        )  # fmt: skip

    def run(self, main: Callable[[Self], Awaitable[None]]) -> None:
        """Run something while all agents do, in virtual time."""

        async def all_of_it() -> None:
            async with trio.open_nursery() as nursery:
                for agent in self.agents.values():
                    nursery.start_soon(agent.run)
                await trio.sleep(0.1)
                await main(self)
                nursery.cancel_scope.cancel()

        trio.run(all_of_it, clock=trio.testing.MockClock(autojump_threshold=0))


def weight(number: float, region: str = "ap") -> Wish:
    return Wish({f"regions.{region}.weight": number})


def test_any_node_has_the_region_that_leads_make_a_change() -> None:
    async def main(world: World) -> None:
        first = await world.agents["eu/c"].change(weight(1))
        assert (first.leader, first.version, first.term) == ("eu", 1, 1)
        for number, place in enumerate(world.agents, 2):
            found = await world.agents[place].change(weight(number))
            assert (found.version, found.settings) == (number, {"regions.ap.weight": number})
            assert found.history[-1].by.startswith("eu/")
            assert world.agents[place].document == found
        same = await world.agents["ap/a"].change(weight(found.settings["regions.ap.weight"]))  # type: ignore[arg-type]
        assert same.version == found.version

    World().run(main)


def test_a_setting_that_only_the_leaders_release_lacks_asks_for_an_upgrade() -> None:
    def as_older_release(wish, _before):
        raise ConfigError(f"{min(wish.changes)}: there is no such setting: there are regions.REGION.weight")

    async def main(world: World) -> None:
        await world.agents["eu/b"].change(weight(1))
        world.agents["eu/b"]._wished = as_older_release
        with pytest.raises(ConfigError, match="eu, the leader, runs a release without it: upgrade"):
            await world.agents["ap/a"].change(Wish({"databases.1.regions": "eu"}))
        with pytest.raises(ConfigError, match="no such setting"):
            await world.agents["ap/a"].change(Wish({"databases.1.colour": "eu"}))

    World().run(main)


def test_votes_leave_a_trace_in_the_log_by_which_others_notice_that_they_were_forgotten() -> None:
    def traces(world: World) -> dict[str, bytes | None]:
        return {
            place: store.system_get(b"voted/%016x" % store.origin)
            for place, store in world.stores.items()
            if world.disks[place].load() is not None
        }

    async def main(world: World) -> None:
        await world.agents["eu/b"].change(weight(1))
        before = traces(world)
        assert len(before) > len(PLACES) // 2
        await world.agents["eu/b"].change(weight(2))
        after = traces(world)
        assert None not in after.values()
        assert sum(before.get(place) != trace for place, trace in after.items()) > len(PLACES) // 2

    World().run(main)


@pytest.mark.parametrize("voted_since", [False, True])
def test_a_node_that_has_forgotten_votes_on_decided_epochs_goes_on(voted_since: bool) -> None:
    """Its folder is a snapshot of the running node: others give it back what it has written since, and not its votes.

    Whether it has voted anew before that.
    """

    async def main() -> None:
        files, storage = MemoryFiles(), Memory()
        before = alone(open_store(1, files=files), storage)
        await before.change(Wish({"features.alerts": False}))
        before._store.commit()
        snapshot, votes = files.copy(), storage.data
        await before.change(Wish({"features.alerts": True}))
        assert alone(before._store, storage).document.version == 2
        set_back = Memory()
        set_back.data = votes
        store = open_store(1, files=snapshot)
        after = alone(store, set_back)
        if voted_since:
            await after.change(Wish({"features.resolvers": False}))
        everwrite.sync(store, before._store)
        after._look()
        await after.change(Wish({"buckets.cart:.priority": "low"}))
        assert alone(store, set_back).document == after.document
        assert after.document.version == 3

    trio.run(main)


@pytest.mark.parametrize("logs_epoch", [True, False])
def test_a_node_that_has_forgotten_a_vote_abstains_from_its_epoch(logs_epoch: bool) -> None:
    async def main() -> None:
        store, storage = open_store(1), Memory()
        agent = alone(store, storage)
        await agent.change(Wish({"features.alerts": False}))
        document, snapshot = agent.document, storage.data

        def promises(agent: ConfigAgent, round_: int) -> bool:
            letters: list[Letter] = []
            agent._council._send = letters.append
            prepare = Prepare(
                agent.document.epoch + 1, agent._council._register._base_digest, Ballot(round_ << 50, "eu/x/0")
            )
            letter = Letter("eu/x/0", agent._me, agent.document, msgspec.msgpack.encode(prepare))
            agent._check_votes()
            agent._council.receive(0.0, letter)
            return bool(letters)

        assert promises(agent, 2)
        if not logs_epoch:  # as release 0.5
            store.system_set(b"voted-epoch/%016x" % store.origin, b"")
        storage.data = snapshot
        for _ in range(2):  # also after a restart
            agent = alone(store, storage)
            assert not promises(agent, 1)
        agent.learn(document.chosen_by(document.voters))
        assert promises(agent, 1)

    trio.run(main)


def test_votes_of_a_release_that_did_not_count_them_are_read() -> None:
    async def main() -> None:
        store, storage = open_store(1), Memory()
        found = await alone(store, storage).change(Wish({"features.alerts": False}))
        assert storage.data is not None
        storage.data = msgspec.msgpack.encode(msgspec.msgpack.decode(storage.data)[:2])
        other = open_store(1)
        other.system_set(b"voted/%012x" % 1, b"\xff" * 8)
        assert alone(other, storage).document == found
        assert (await alone(other, storage).change(Wish({"features.alerts": True}))).version == 2

    trio.run(main)


def test_a_letter_goes_by_way_of_another_node_if_the_first_cant_take_it() -> None:
    class Older:
        async def serve(self, _payload: bytes, _seconds: float) -> bytes:
            raise Unavailable("this node's release doesn't know it", required=1, alive=0)

    async def main(world: World) -> None:
        world.agents["eu/a"] = Older()  # type: ignore[assignment]
        world.agents["us/d"]._regions = lambda: {"ap": ["ap/a"], "eu": ["eu/a", "eu/b"]}
        document = Document.first(1, 1, "us", world.roll.everybody)
        await world.agents["us/d"]._deliver(Letter(world.voters["us/d"], world.voters["eu/c"], document))
        assert world.agents["eu/c"].document == document
        assert world.agents["eu/b"].document == Document()

    World().run(main)


def test_what_cant_be_is_refused_wherever_it_is_asked_for() -> None:
    async def main(world: World) -> None:
        await world.agents["eu/b"].change(weight(1))
        for place in ("eu/b", "ap/a", "us/api"):
            agent = world.agents[place]
            with pytest.raises(VersionError, match="version 1 is current, not 7"):
                await agent.change(Wish({"features.alerts": False}, expected=7))
            with pytest.raises(ConfigError, match="no such setting"):
                await agent.change(Wish({"features.colour": True}))
            with pytest.raises(ConfigError, match="mars can't lead"):
                await agent.change(Wish(leader="mars"))
            with pytest.raises(ConfigError, match="no version 5"):
                await agent.change(Wish(version=5))
        assert {agent.document.version for agent in world.agents.values()} == {1}

    World().run(main)


def test_the_first_document_needs_everybody() -> None:
    async def main(world: World) -> None:
        world.away = {"ap/a"}
        with pytest.raises(Unavailable, match="first configuration, and ap can't be reached"):
            await world.agents["eu/b"].change(weight(1))
        world.away = {"eu/c"}
        with pytest.raises(Unavailable, match="not all of"):
            await world.agents["eu/b"].change(weight(1))
        world.away, known = set(), world.roll
        world.roll = known._replace(everybody=known.everybody[1:], unknown=("ap/a",))
        with pytest.raises(Unavailable, match="ap/a can't be reached"):
            await world.agents["eu/b"].change(weight(1))
        world.roll = known
        assert (await world.agents["eu/b"].change(weight(1))).version == 1

    World().run(main)


def test_it_is_made_by_itself_once_everybody_is_there() -> None:
    async def main(world: World) -> None:
        world.away = {"us/e"}
        await trio.sleep(30)
        assert {agent.document.epoch for agent in world.agents.values()} == {0}
        world.away = set()
        await trio.sleep(30)
        held = {agent.document for place, agent in world.agents.items() if place != "us/api"}
        assert [(document.version, document.voters) for document in held] == [(0, world.roll.everybody)]
        # From then on nobody in particular is needed.
        world.away = {"ap/a"}
        assert (await world.agents["eu/b"].change(Wish(leader="eu"))).leader == "eu"
        assert (await world.agents["eu/b"].change(weight(0))).version == 1

    World().run(main)


@pytest.mark.parametrize(("away", "changeable"), [({"us/e"}, 1), ({"ap/a"}, 1), ({"ap/a", "us/e"}, 0)])
def test_a_node_does_not_count_on_its_own_region_without_a_majority_there(away: set[str], changeable: int) -> None:
    async def main(world: World) -> None:
        await world.agents["us/d"].change(weight(1))
        await trio.sleep(1)
        world.away = away
        assert world.agents["us/d"].statistics()["configuration_changeable"] == changeable
        with nullcontext() if changeable else pytest.raises(WriteTimeout):
            await world.agents["us/d"].change(weight(2))

    World().run(main)


def test_without_the_leader_nothing_changes_until_another_one_leads() -> None:
    async def main(world: World) -> None:
        await world.agents["ap/a"].change(weight(1))
        await trio.sleep(1)
        world.away = {"ap/a"}
        assert [world.agents[place].statistics()["configuration_changeable"] for place in ("ap/a", "us/d")] == [0, 1]
        with pytest.raises(Unavailable, match="ap, the leader"):
            await world.agents["us/d"].change(weight(2))
        with pytest.raises(Unavailable, match="a majority of the regions"):
            await world.agents["ap/a"].change(weight(3))
        assert (await world.agents["us/d"].change(Wish(leader="us"))).term == 2
        found = await world.agents["eu/b"].change(weight(4))
        assert (found.leader, found.version) == ("us", 2)
        # Who led hears of it, and asks the new one.
        world.away = set()
        found = await world.agents["ap/a"].change(weight(5))
        assert (found.leader, found.version, found.history[-1].by[:3]) == ("us", 3, "us/")

    World().run(main)


def test_a_change_that_isnt_accepted_in_time_is_unknown_and_may_yet_be_made() -> None:
    async def main(world: World) -> None:
        await world.agents["us/d"].change(weight(1))
        await trio.sleep(1)
        agent, before = world.agents["us/d"], world.agents["us/d"]._regions
        # The links seem to be there.
        agent._regions = lambda: {"ap": ["ap/a"], "eu": ["eu/b"]}
        world.away = {"ap/a", "eu/b", "eu/c"}
        with pytest.raises(WriteTimeout, match="too few nodes"):
            await agent.change(weight(2))
        world.away, agent._regions = set(), before
        found = await agent.change(weight(3))
        assert [each.settings["regions.ap.weight"] for each in found.history][-1] == 3

    World().run(main)


def test_who_is_there_to_stay_votes() -> None:
    async def main(world: World) -> None:
        await world.agents["us/d"].change(weight(1))
        # A node has begun anew with an empty folder, and then a region was expelled.
        replaced = voter("us", "e", 99)
        gone = world.voters["ap/a"]
        world.roll = Roll(tuple(sorted({*world.voters.values(), replaced} - {world.voters["us/e"]})))
        world.agents["us/e"] = world.make("us/e", open_store(99), Memory())
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.agents["us/e"].run)
            await trio.sleep(30)
            world.roll = Roll(tuple(name for name in world.roll.everybody if name != gone), frozenset((gone[-12:],)))
            await trio.sleep(30)
            nursery.cancel_scope.cancel()
        held = world.agents["us/d"].document
        assert (held.voters, held.version) == (world.roll.everybody, 1)
        # Who isn't known at the moment hasn't gone.
        world.roll = Roll((world.voters["us/d"],), world.roll.expelled, ("us/e",))
        await trio.sleep(30)
        assert world.agents["us/d"].document == held

    World().run(main)


def test_a_leaving_node_gives_up_its_vote_once_it_holds_nothing_and_its_successor_can_vote():
    async def main(world):
        agent = world.agents["ap/a"]
        await agent.change(weight(1))
        before, successor = agent.document.voters, voter("us", "f", 20)
        ring = retarget(initial_ring("us", [RingNode("d"), RingNode("e")], 16, 2), map(RingNode, "df"))
        agent.rings = lambda: ({"us": ring}, ())
        world.agents["us/f"] = world.make("us/f", open_store(20), Memory())
        world.roll = Roll((*before, successor))
        await trio.sleep(30)
        assert {*agent.document.voters} == {*before, successor}
        ring = replace(ring, assignments=initial_ring("us", [RingNode("d"), RingNode("f")], 16, 2).assignments)
        world.roll = Roll(before, unknown=("us/f",))
        await trio.sleep(30)
        assert {*agent.document.voters} == {*before, successor}
        # An earlier successor that never started is leaving too, and is not waited for.
        ring = replace(ring, nodes=ring.nodes | {"g": RingNode("g")})
        world.roll = Roll((*before, successor), unknown=("us/g",))
        await trio.sleep(2)
        assert {*agent.document.voters} == {*before, successor} - {world.voters["us/e"]}

    World().run(main)


def test_what_was_chosen_is_in_the_log_even_if_who_knew_it_has_died(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main(world: World) -> None:
        agent = world.agents["us/d"]
        await agent.change(weight(1))
        assert newest_in(world.stores["us/d"]) == agent.document
        other = world.agents["eu/b"]
        await trio.sleep(0.1)
        assert other.document == agent.document
        assert newest_in(world.stores["eu/b"]) == Document()
        await trio.sleep(config_agent.UNWRITTEN_SECONDS + 1)
        assert newest_in(world.stores["eu/b"]) == other.document

    World().run(main)


def test_a_node_goes_by_what_its_log_and_its_votes_say_after_a_restart() -> None:
    store, storage = open_store(1), Memory()

    async def main() -> None:
        agent = alone(store, storage)
        await agent.change(Wish({"features.alerts": False}))
        found = await agent.change(Wish({"features.resolvers": False}))
        assert alone(store, storage).document == found
        # Without the end of the log it knows what was chosen all the same.
        assert alone(open_store(1), storage).document == found
        store.system_set(b"config/zz", b"\xff")
        assert (await alone(store, storage).change(Wish({}, {}))).version == 3

    trio.run(main)


def test_a_folder_that_was_moved_goes_on_alone() -> None:
    async def main() -> None:
        before = open_store(1)
        await alone(before).change(Wish({"features.alerts": False}))
        moved = open_store(2)
        everwrite.sync(moved, before)
        found = await alone(moved).change(Wish({"features.resolvers": False}))
        assert found.settings == {"features.alerts": False, "features.resolvers": False}
        assert found.version == 2

    trio.run(main)


def test_without_most_voters_a_region_leads_by_force_alone() -> None:
    async def main(world: World) -> None:
        await world.agents["ap/a"].change(weight(0.5))
        await trio.sleep(1)
        world.away |= {"ap/a", "us/d", "us/e"}
        agent = world.agents["eu/b"]
        with pytest.raises(Unavailable):
            await agent.change(Wish(leader="eu"))
        with pytest.raises(ConfigError, match="that can be reached are eu"):
            await agent.change(Wish(leader="us", forced=True))
        assert (await agent.change(Wish(leader="eu", forced=True))).leader == "eu"
        await trio.sleep(30)  # the lost regions must not become voters again
        assert (await agent.change(weight(0.25))).version == 2
        # Whatever the others do alone meanwhile, it doesn't count once they are back.
        world.away.clear()
        await trio.sleep(30)
        assert {place: each.document.settings for place, each in world.agents.items() if place != "us/api"} == {
            place: {"regions.ap.weight": 0.25} for place in world.stores
        }
        assert {*agent.document.voters} == {*world.voters.values()}

    World().run(main)


def test_what_another_setting_has_become_stops_no_change() -> None:
    async def main() -> None:
        store = open_store(1)
        agent = alone(store, resolvers=["m:f"])
        await agent.change(Wish({"buckets.a.policy": "custom", "buckets.a.resolver": "m:f"}))
        agent._resolvers = ()
        assert (await agent.change(Wish({"buckets.b.policy": "siblings"}))).version == 2
        with pytest.raises(ConfigError):
            await agent.change(Wish({"buckets.b.policy": "custom", "buckets.b.resolver": "m:f"}))

    trio.run(main)


def test_a_part_that_cant_take_a_setting_stops_nothing(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        agent = alone(open_store(1))
        agent.followers += [lambda settings: settings["none"], seen.append]
        await agent.change(Wish({"features.alerts": False}))

    seen: list[object] = []
    trio.run(main)
    assert seen[-1] == {"features.alerts": False}
    assert "cannot apply configuration 1" in caplog.text


def test_garbage_of_other_nodes_is_refused() -> None:
    async def main(world: World) -> None:
        for payload in (b"", b"\xff", b"\x91\x01", msgspec.msgpack.encode([1, "x", "y", [], b""])):
            with pytest.raises(msgspec.MsgspecError):
                await world.agents["eu/b"].serve(payload, 1.0)

    World().run(main)


def test_the_loss_of_most_votes_is_reported_with_its_remedy() -> None:
    async def main(world: World) -> None:
        agent = world.agents["ap/a"]
        await agent.change(weight(0.5))
        for store_id, place, warning in ((20, "eu/c", ""), (21, "us/e", "if a fails now")):
            assert agent.problem().partition(",")[0] == warning
            world.voters[place] = voter(*place.split("/"), store_id)
            world.roll = Roll(tuple(sorted(world.voters.values())))
        with pytest.raises(Unavailable, match=r"c, e lost their votes .* `everwrite config lead ap --force`") as raised:
            await agent.change(weight(0.25))
        assert agent.problem()
        assert agent.problem() in str(raised.value)
        assert not agent.statistics()["configuration_changeable"]
        await agent.change(Wish(leader="ap", forced=True))
        assert agent.problem() == ""
        await trio.sleep(1)
        world.agents["eu/b"].rings = lambda: ({}, {"ap"})
        assert world.agents["eu/b"].problem() == "its leader ap was expelled; run `everwrite config lead eu`"

    World().run(main)


def test_voters_that_would_not_survive_the_loss_of_a_node_are_reported_until_they_follow_a_growth():
    async def main(world):
        agent = world.agents["ap/a"]
        await agent.change(weight(0.5))
        world.away = {"eu/b", "eu/c", "us/d", "us/e", "ap/f", "ap/g"}
        world.roll = Roll((world.voters["ap/a"],))
        agent._regions = dict
        await agent.change(Wish(leader="ap", forced=True))
        assert agent.problem() == ""
        world.roll = Roll((world.voters["ap/a"], voter("ap", "f", 20)))
        assert agent.problem() == "", "two voters would survive no failure either"
        world.roll = Roll((*world.roll.everybody, voter("ap", "g", 21)))
        assert agent.problem().startswith("if a fails now, too few of its voters are left")
        await trio.sleep(15)
        assert (agent.problem(), len(agent.document.voters)) == ("", 3)

    World().run(main)


def test_voters_that_would_not_survive_the_loss_of_a_region_are_reported_until_they_follow() -> None:
    async def main(world: World) -> None:
        agent = world.agents["ap/a"]
        await agent.change(weight(0.5))
        world.away = {"us/d", "us/e"}
        await agent.change(Wish(leader="ap", forced=True))
        world.away = set()
        assert "too few of its voters (ap, eu) are left" in agent.problem()
        await trio.sleep(15)
        assert agent.problem() == ""

    World().run(main)
