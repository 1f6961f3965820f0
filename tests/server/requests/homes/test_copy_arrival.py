"""When the nodes of a region select the copy of a sealed database, in virtual time."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import trio
import trio.testing

from everwrite.crdt.database_keys import ALL_REGIONS, database_prefix
from everwrite.crdt.key_map import KeyMap
from everwrite.crdt.stability import announcement_name, encode_announcement
from everwrite.errors import Unavailable
from everwrite.server.common.settings.global_settings import changed
from everwrite.server.common.settings.instance_settings import Instance
from everwrite.server.control.database_moves.key_jobs import KeyJobs
from everwrite.server.control.database_moves.messages import Clear
from everwrite.server.replication.protocol.protocol import Identity
from everwrite.server.replication.protocol.reports import announce_origin
from everwrite.server.replication.protocol.system_entries import FilledEntry, filled_name
from everwrite.server.replication.replicator.arrivals import Arrivals
from everwrite.server.replication.replicator.repair.fill_horizon import FillHorizon
from everwrite.server.requests.homes.generations import Generations
from everwrite.server.requests.homes.home_table import HomeTable
from everwrite.server.requests.homes.moves import Move
from everwrite.server.requests.homes.regional_databases import RegionalDatabases
from everwrite.server.requests.rpc.rpc import Outcome
from tests.support.stores import exchange, open_store

DATA_NODES = ("n1", "n2")


class Region:
    """The region `b`: two data nodes that both hold everything, and an API node. None has the copy yet."""

    def __init__(self, home: str, *, restarted: bool = False) -> None:
        self.source = open_store(9)
        self.source[b"copied"] = b"1"
        copied = f"{self.source.origin:x}:{self.source.last_timestamp:x}"
        self.sealed = Instance(2, ALL_REGIONS, generation=1, sealed_ms=9, copied=copied)
        self.settings = changed({}, self.sealed.changes())
        self.nodes: dict[str, Any] = {}
        for name in (*DATA_NODES, "api"):
            store = open_store(len(self.nodes) + 1)
            store[database_prefix(2) + b"sealed"] = b"1"
            self.start(name, store, self.settings if restarted else {}, home)

    def start(self, name, store, settings, home="a", version=1):
        node: Any = SimpleNamespace(
            store=store, arrivals=Arrivals(store), servers={}, ask=self._ask, key_map=KeyMap(),
            clients=list, table=HomeTable(store, "b", {database_prefix(2): home}), refresh=bool,
        )  # fmt: skip
        node.generations = Generations(node.table)
        node.subject = RegionalDatabases(
            store, node, node, node, node.generations, node.arrivals, place=("b", name), regions=dict,
            neighbours=lambda: [other for other in self.nodes if other != name], version=lambda: version,
            stores=name in DATA_NODES, covers=lambda without: bool({*DATA_NODES} - {*without}),
            has_late_writes=lambda _number: False, partitions=tuple,
        )  # fmt: skip
        node.subject.follow(settings)
        self.nodes[name] = node

    async def _ask(self, name: str, kind: int, payload: bytes, seconds: float) -> Outcome:
        return Outcome(await self.nodes[name].servers[kind](payload, seconds * 0.9))

    @asynccontextmanager
    async def running(self) -> AsyncIterator[RegionalDatabases]:
        """Run the nodes, and tell them of the seal. Yields the API node's part."""
        async with trio.open_nursery() as nursery:
            for node in self.nodes.values():
                nursery.start_soon(node.subject.run)
                node.subject.follow(self.settings)
            await trio.sleep(5)
            yield self.nodes["api"].subject
            nursery.cancel_scope.cancel()

    async def replicate_to(self, name: str) -> None:
        exchange(self.source, self.nodes[name].store)
        self.nodes[name].arrivals.log_grew()
        await trio.sleep(5)

    def fill(self, name: str) -> None:
        """Let a node have the copy as stable writes, without its log."""
        store, stable = self.nodes[name].store, self.sealed.copy_positions
        announce_origin(store, Identity("test", "b", name))
        store.system_set(announcement_name(store.store_id), encode_announcement([store.store_id], stable))
        FillHorizon(store).raise_to(stable)

    def refill(self, name):
        store = self.nodes[name].store
        entry = FilledEntry(store.origin, 1, True, b"\3", b"\2", b"", b"", lacking=b"\1")
        store.system_set(filled_name(store.store_id), msgspec.msgpack.encode(entry))

    def switched(self) -> list[str]:
        return [name for name, node in self.nodes.items() if node.key_map.ids[2] == self.sealed.id]


@pytest.mark.parametrize(("home", "early"), [("a", []), ("b", ["n1", "api"])])
def test_only_the_home_selects_a_copy_that_one_of_its_nodes_lacks(home: str, early: list[str]) -> None:
    async def main() -> None:
        region = Region(home)
        async with region.running() as databases:
            await region.replicate_to("n1")
            assert region.switched() == early
            assert (2, "b/n2") in (await databases.survey(2)).selected
            await region.replicate_to("n2")
            assert (region.switched(), (await databases.survey(2)).selected) == (["n1", "n2", "api"], [])

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_restart_does_not_return_to_the_sealed_generation() -> None:
    assert Region("a", restarted=True).switched() == ["api"]


@pytest.mark.parametrize("reason", ["discarded", "refilling"])
def test_a_node_that_lacks_the_copys_log_restarts_on_the_copy(reason):
    region = Region("a")
    store = region.nodes["n1"].store
    if reason == "discarded":
        del store[database_prefix(2) + b"sealed"]
    else:
        region.fill("n1")
        region.refill("n1")
    region.start("n1", store, region.settings)
    assert region.switched() == ["n1"]


@pytest.mark.parametrize("name", ["n1", "api"])
@pytest.mark.parametrize(("sealed_after_seconds", "selects"), [(-60, True), (60, False)])
def test_a_new_node_never_shows_a_generation_that_was_sealed_before_it(name, sealed_after_seconds, selects):
    region = Region("a")
    region.start(name, region.nodes[name].store, {}, version=0)
    sealed = region.sealed._replace(sealed_ms=int((time.time() + sealed_after_seconds) * 1000))
    region.nodes[name].subject.follow(changed({}, sealed.changes()))
    assert region.switched() == [name] * selects
    # A later failover without a copy changes only the time.
    region.nodes[name].subject.follow(changed({}, sealed._replace(sealed_ms=sealed.sealed_ms + 10**6).changes()))
    assert region.switched() == [name] * selects


def test_a_region_holds_a_copy_although_one_replica_lags() -> None:
    async def main() -> None:
        region = Region("a")
        async with region.running() as databases:
            assert (await databases.survey_logs(["b"], region.sealed.copy_positions)).holding == []
            await region.replicate_to("n1")
            found = await databases.survey_logs(["b"], region.sealed.copy_positions)
            assert (found.holding, found.behind) == (["b"], ["b/n2"])

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_filled_nodes_wait_for_no_log_of_stable_writes() -> None:
    async def main() -> None:
        region = Region("a")
        node, positions = region.nodes["n1"], region.sealed.copy_positions
        job = Clear(2, dict(positions), partitions=frozenset([0]))
        coordination: Any = SimpleNamespace(
            node="n1", shares=lambda partitions: {"n1": partitions}, partition_of=lambda _key: 1
        )
        async with region.running() as databases:
            for name in DATA_NODES:
                region.fill(name)
            await trio.sleep(5)
            assert region.switched() == ["n1", "n2", "api"]
            with trio.fail_after(0.1):
                found = await databases.survey_logs(["b"], positions)
            assert (found.holding, found.behind) == (["b"], [])
        began = trio.current_time()
        await KeyJobs(node.store, coordination, node, node.arrivals).run_here(job)
        assert trio.current_time() == began

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_refill_does_not_return_to_the_sealed_generation() -> None:
    async def main() -> None:
        region = Region("a")
        node = region.nodes["n1"]
        async with region.running():
            for name in DATA_NODES:
                region.fill(name)
            await trio.sleep(5)
            region.refill("n1")
            node.subject.follow(region.settings)
            assert region.switched() == ["n1", "n2", "api"]

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_replica_vouches_for_no_generation_that_may_be_superseded() -> None:
    async def main() -> None:
        region = Region("a")
        node, old, new = region.nodes["n1"], database_prefix(2) + b"k", database_prefix(region.sealed.id) + b"k"
        await node.generations.check(old, 1)
        node.table.learn([Move(database_prefix(2), 1, 1, "c", seal_ms=region.sealed.sealed_ms)])
        with pytest.raises(Unavailable, match="database 2 has moved"):
            await node.generations.check(old, 1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.generations.check, new, 1)
            await trio.sleep(0.1)
            node.subject.follow(region.settings)
        assert region.switched() == []
        with pytest.raises(Unavailable, match="database 2 has moved"):
            await node.generations.check(old, 1)

        taken = Instance(1, "a", generation=1, holder="b", alias=5)
        node.subject.follow(changed({"databases.1.scope": "regional"}, taken.changes()))
        await node.generations.check(database_prefix(taken.id) + b"k", 1)
        with pytest.raises(Unavailable, match="database 1 has moved"):
            await node.generations.check(database_prefix(Instance(1, "a").id) + b"k", 1)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
