"""The configuration of three regions where a real etcd decides on it."""

from __future__ import annotations

import json
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import trio

from everwrite.server.common.settings.node_config import Etcd as Settings
from everwrite.server.control.config_sync.etcd_client import EtcdClient
from everwrite.server.control.config_sync.etcd_view import EtcdView
from tests.cluster.configuration.test_configuration import post_to
from tests.cluster.etcd import Etcd
from tests.cluster.processes import HOST, Node, Region, everwrite, http_get
from tests.support import eventually, free_port

LEASE_SECONDS = 2


class World:
    """Regions `ap`, `eu` and `us` of one node each, and their etcd."""

    def __init__(self, folder: Path) -> None:
        self.etcd = Etcd(folder).start()
        # Of two endpoints the first one is never there.
        options = [
            f"--etcd-endpoints=http://{HOST}:{free_port()},{self.etcd.endpoint}",
            f"--etcd-lease-seconds={LEASE_SECONDS}",
        ]
        self.regions: list[Region] = []
        for name in ("ap", "eu", "us"):
            self.regions.append(Region(folder, 1, *options, name=name, beside=self.regions))
        self.nodes: dict[str, Node] = {region.name: region.nodes[0] for region in self.regions}
        for node in self.nodes.values():
            node.launch()
        for node in self.nodes.values():
            node.wait_ready()

    def end(self) -> None:
        for region in self.regions:
            region.end()
        self.etcd.stop()

    def config(self, region: str, *words: str) -> tuple[int, str]:
        """Status and output of `everwrite config`, asked of a region's node."""
        node = self.nodes[region]
        done = everwrite("config", *words, f"--node={HOST}:{node.http_port}", cwd=node.folder, check=False)
        return done.returncode, done.stdout + done.stderr

    def set(self, region: str, path: str, value: object, expect: int | None = None) -> tuple[int, Any]:
        """Status and answer to a change that a region's node is asked for."""
        return post_to(self.nodes[region].http_port, {"changes": {path: value}, "expect": expect})

    def shown(self, region: str) -> Any:
        return json.loads(http_get(self.nodes[region].http_port, "/v1/config")[1])

    def level(self, region: str) -> Any:
        """The level of requests for carts, as a client is told."""
        with self.nodes[region].client() as client:
            return client.execute_command("EW.CONSISTENCY", "GET", "cart:1")

    def leader(self, *among: str) -> str:
        """The region that leads, once these agree that it is one of them."""

        def found() -> str:
            leaders = {self.shown(region)["leader"] for region in among}
            return leaders.pop() if len(leaders) == 1 and leaders <= {*among} else ""

        return eventually(found, what="one of them leads")


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    world = World(tmp_path_factory.mktemp("etcd"))
    try:
        yield world
    finally:
        world.end()


@pytest.mark.soak
def test_settings_hold_everywhere_and_another_region_leads_when_the_leader_is_killed(world: World) -> None:
    leader = world.leader("ap", "eu", "us")
    other, third = (region for region in world.nodes if region != leader)
    assert world.config(other, "set", "buckets.cart:.consistency=ONE")[0] == 0
    for region in world.nodes:
        eventually(lambda region=region: world.level(region) == b"ONE")
    before = world.shown(leader)["version"]

    def change(number: int) -> int:
        return world.set([*world.nodes][number % 3], "regions.ap.weight", number, before)[0]

    with ThreadPoolExecutor(6) as threads:
        assert sorted(threads.map(change, range(6))) == [200] + 5 * [409]
    world.nodes[leader].background.process.kill()
    assert world.leader(other, third) != leader
    status, found = world.set(other, "buckets.cart:.consistency", "ALL")
    assert (status, found["version"]) == (200, before + 2), found
    world.nodes[leader].start()
    eventually(lambda: world.level(leader) == b"ALL")
    # For a moment the others don't take it for healthy yet.
    third_port = world.nodes[third].http_port
    eventually(lambda: post_to(third_port, {"region": leader}, "/lead")[0] == 200)
    assert world.leader("ap", "eu", "us") == leader


@pytest.mark.soak
def test_a_leader_that_stood_still_changes_nothing_of_what_came_after(world: World) -> None:
    leader = world.leader("ap", "eu", "us")
    other = next(region for region in world.nodes if region != leader)
    version = world.shown(leader)["version"]
    process = world.nodes[leader].background.process
    process.send_signal(signal.SIGSTOP)
    try:
        eventually(lambda: world.set(other, "regions.eu.weight", 7)[0] == 200)
    finally:
        process.send_signal(signal.SIGCONT)
    status, text = world.config(leader, "set", "regions.eu.weight=8", f"--expect={version}")
    assert (status, f"version {version + 1} is current" in text) == (1, True), text
    assert world.set(leader, "regions.ap.weight", 9)[0] == 200
    assert world.shown(leader)["settings"]["regions"] == {"ap": {"weight": 9}, "eu": {"weight": 7}}


@pytest.mark.soak
def test_nodes_go_on_without_etcd_even_if_they_are_started_then(world: World) -> None:
    assert world.set("eu", "buckets.cart:.consistency", "GLOBAL_QUORUM")[0] == 200
    eventually(lambda: {world.level(region) for region in world.nodes} == {b"GLOBAL_QUORUM"})
    version = world.shown("ap")["version"]
    world.etcd.stop()
    for region in world.nodes:
        status, found = world.set(region, "regions.ap.weight", 1)
        assert (status, "etcd can't be reached" in found["error"]["message"]) == (503, True), found
    assert world.nodes["us"].background.stop(signal.SIGTERM) == 0
    world.nodes["us"].start()
    assert {world.level(region) for region in world.nodes} == {b"GLOBAL_QUORUM"}
    with world.nodes["us"].client() as client:
        eventually(lambda: client.set("other", "1"))
    world.etcd.start()
    eventually(lambda: world.set("us", "buckets.cart:.consistency", "ONE")[0] == 200)
    eventually(lambda: {world.shown(region)["version"] for region in world.nodes} == {version + 1})


@pytest.mark.soak
def test_etcd_is_told_of_an_expelled_region(world: World) -> None:
    """The last one: the region doesn't come back."""
    node = world.nodes["eu"]

    def expel() -> str:
        words = "region", "expel", "ap", f"--node={HOST}:{node.http_port}"
        done = everwrite(*words, cwd=node.folder, check=False)
        return done.stdout + done.stderr

    eventually(lambda: "is connected: stop its nodes first" in expel(), what="its store is known")
    world.nodes["ap"].background.process.kill()
    eventually(lambda: "expelled" in expel(), what="it is expelled")

    async def found() -> dict[str, tuple[str, ...]]:
        client, view = EtcdClient(Settings((world.etcd.endpoint,))), EtcdView("/everwrite/everwrite/")
        members = view.read(await client.call("kv/range", view.keys())).members
        await client.close()
        return {member.region: member.finds.expelled for member in members}

    eventually(lambda: trio.run(found) == {"eu": ("ap",), "us": ("ap",)}, what="both tell of it")
