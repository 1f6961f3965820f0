"""Several regions of several nodes each, as real processes, after a storm: whoever holds a key holds the same."""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import combinations
from pathlib import Path

import pytest
import redis

from tests.cluster.links import Links, running_links
from tests.cluster.processes import Node, Region
from tests.cluster.quorum_soak import run
from tests.cluster.stopped import check_stopped
from tests.support import eventually
from tests.support.sampling import FIRST_SEED

pytestmark = pytest.mark.soak

THREADS = 3
ROUNDS = 5
SHARED = 40
QUIET_SECONDS = 120.0


@contextmanager
def running_regions(folder: Path, names: tuple[str, ...], nodes: int, links: Links) -> Iterator[list[Region]]:
    """Regions that know each other, all started."""
    regions: list[Region] = []
    try:
        for name in names:
            regions.append(Region(folder, nodes, name=name, links=links, beside=regions))
        for region in regions:
            for node in region.nodes:
                node.launch()
        for region in regions:
            for node in region.nodes:
                node.wait_ready()
            region.wait_whole()
        yield regions
    finally:
        for region in regions:
            region.end()


class Storm:
    """Threads that write at any node, and remember what was acknowledged: keys that are never deleted."""

    def __init__(self, regions: list[Region]) -> None:
        self.acknowledged: set[bytes] = set()
        self._nodes = [node for region in regions for node in region.nodes]
        self._ending = threading.Event()
        self._threads = [threading.Thread(target=self._work, args=(number,)) for number in range(THREADS)]

    def __enter__(self) -> Storm:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ending.set()
        for thread in self._threads:
            thread.join()

    def _work(self, number: int) -> None:
        rng = random.Random(number)
        count = 0
        while not self._ending.is_set():
            node = rng.choice(self._nodes)
            with node.client() as client, client.pipeline(transaction=False) as pipeline:
                for _ in range(10):
                    self._write(pipeline, rng)
                count += 1
                pipeline.set(f"lasting:{number}:{count}", node.name)
                try:
                    *_, last = pipeline.execute(raise_on_error=False)
                except redis.RedisError:
                    continue  # the node is down
            if last is True:
                self.acknowledged.add(b"lasting:%d:%d" % (number, count))

    def _write(self, pipeline: redis.client.Pipeline, rng: random.Random) -> None:
        """Something on a key that others write, too."""
        place, name = rng.randrange(SHARED), f"n:{rng.randrange(6)}"
        writes: list[Callable[[], object]] = [
            lambda: pipeline.set(f"string:{place}", rng.randbytes(rng.choice((8, 300)))),
            lambda: pipeline.delete(f"string:{place}"),
            lambda: pipeline.incr(f"count:{place}"),
            lambda: pipeline.sadd(f"set:{place}", name),
            lambda: pipeline.srem(f"set:{place}", name),
            lambda: pipeline.hset(f"map:{place}", name, rng.randbytes(8)),
            lambda: pipeline.hdel(f"map:{place}", name),
            lambda: pipeline.zadd(f"scores:{place}", {name: rng.random()}),
            lambda: pipeline.delete(f"map:{place}", f"set:{place}"),
        ]
        rng.choice(writes)()


def harm(regions: list[Region], links: Links, rng: random.Random) -> None:
    """Again and again a node is killed, or regions are cut off from each other, or both; in the end all is well."""
    pause = threading.Event()
    for round_ in range(ROUNDS):
        apart = [pair for pair in combinations(regions, 2) if round_ % 3 and rng.random() < 0.7]
        for one, other in apart:
            for near in one.nodes:
                for far in other.nodes:
                    links.cut(near.name, far.name)
        killed: list[Node] = [rng.choice(region.nodes) for region in regions if rng.random() < 0.5]
        for node in killed:
            node.background.process.kill()
        pause.wait(rng.choice((0.3, 1.0, 2.0)))
        for node in killed:
            node.background.process.wait()
            node.launch()
        links.heal()
        for node in killed:
            node.wait_ready()


def check_end(regions: list[Region], storm: Storm) -> None:
    """All is where it belongs, and all replicas hold the same."""
    nodes = [node for region in regions for node in region.nodes]

    def settled() -> bool:
        """By a key of every node that all the others show, and by what is on the way."""
        shown = []
        for node in nodes:
            with node.client() as client:
                client.execute_command("EW.CONSISTENCY", "ONE")
                shown.append(client.mget([f"last:{each.name}" for each in nodes]))
        return all(each == [b"all"] * len(nodes) for each in shown) and all(region.quiet() for region in regions)

    for region in regions:
        region.wait_whole()
    for node in nodes:
        with node.client() as client:
            client.set(f"last:{node.name}", "all")
    eventually(settled, seconds=QUIET_SECONDS, what="nothing is on the way any more")
    keys = check_stopped({region.name: region.stop() for region in regions})
    lost = storm.acknowledged - keys
    assert storm.acknowledged
    assert not lost, f"{len(lost)} of {len(storm.acknowledged)} acknowledged writes are lost: {sorted(lost)[:10]}"


def test_nine_nodes_in_three_regions_hold_the_same_after_a_storm(tmp_path: Path) -> None:
    with running_links() as links, running_regions(tmp_path, ("east", "west", "south"), 3, links) as regions:
        with Storm(regions) as storm:
            harm(regions, links, random.Random(FIRST_SEED + 1))
        check_end(regions, storm)


def test_the_replicas_in_two_sharded_regions_hold_the_same_after_a_storm(tmp_path: Path) -> None:
    with running_links() as links, running_regions(tmp_path, ("east", "west"), 4, links) as regions:
        with Storm(regions) as storm:
            harm(regions, links, random.Random(FIRST_SEED + 2))
        check_end(regions, storm)


def test_a_sharded_region_loses_and_misses_nothing_while_nodes_are_killed_and_cut_off(tmp_path: Path) -> None:
    run(tmp_path, 12.0, nodes=5, faults=["kill", "cut"])
