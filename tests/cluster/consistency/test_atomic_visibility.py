"""Real nodes show all of another region's transaction or none of it, whichever request brings one of its keys."""

from __future__ import annotations

import random
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import product
from typing import Any, NamedTuple

import pytest

from tests.cluster.links import Links, running_links
from tests.cluster.processes import Node, Region
from tests.cluster.quorum_load import Client
from tests.support import eventually
from tests.support.sampling import sized

pytestmark = pytest.mark.slow

OPTIONS = ("--bucket=homed:=@a", "--request-timeout-ms=20000", "--partitions=16", "--durability=os")
Command = tuple[Any, ...]


class Cluster(NamedTuple):
    a: list[Node]
    b: list[Node]
    c: list[Node]
    links: Links


@pytest.fixture(scope="module", params=[1, pytest.param(3, marks=pytest.mark.soak)])
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    folder = tmp_path_factory.mktemp("atomic")
    regions: list[Region] = []
    with running_links() as links, ExitStack() as stack:
        for name, size in (("a", request.param), ("b", 1), ("c", request.param)):
            regions.append(Region(folder, size, *OPTIONS, name=name, links=links, beside=regions))
            stack.callback(regions[-1].end)
        nodes = [node for region in regions for node in region.nodes]
        for node in nodes:
            node.launch()
        for node in nodes:
            node.wait_ready()
        for region in regions:
            region.wait_whole()
        yield Cluster(regions[0].nodes, regions[1].nodes, regions[2].nodes, links)


def run(node: Node, *commands: Command) -> Any:
    """The reply to the last command, on a new connection; none may fail."""
    with closing(Client()) as client:
        replies = client.call(node, *commands)
    assert not any(isinstance(reply, Exception) for reply in replies), [str(reply) for reply in replies]
    return replies[-1]


def transfer(source: str, target: str) -> list[Command]:
    return [("MULTI",), ("DECR", source), ("INCR", target), ("EXEC",)]


def balances(node: Node, keys: list[str]) -> list[int]:
    return [int(value or 0) for value in run(node, ("EW.CONSISTENCY", "ONE"), ("MGET", *keys))]


@pytest.mark.parametrize(("prefix", "level"), [("homed:", "LOCAL_QUORUM"), ("global:", "GLOBAL_QUORUM")])
def test_transfers_keep_the_total_at_every_node(cluster: Cluster, prefix: str, level: str) -> None:
    keys = [f"{prefix}{number}" for number in range(8)]

    def write(node: Node) -> None:
        for _ in range(sized(40, 300)):
            run(node, ("EW.CONSISTENCY", level), *transfer(*random.sample(keys, 2)))

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(write, node) for node in (cluster.a[0], *cluster.b, cluster.c[0], cluster.c[-1])]
        while not all(writer.done() for writer in writers):
            for node in (*cluster.b, *cluster.c):
                assert sum(balances(node, keys)) == 0, node.name
    for writer in writers:
        writer.result()


def test_a_forwarded_transaction_is_visible_when_it_is_acknowledged(cluster: Cluster) -> None:
    keys = "homed:from", "homed:to"
    for count in range(1, 11):
        assert run(cluster.c[0], *transfer(*keys), ("MGET", *keys)) == [b"%d" % -count, b"%d" % count]


@pytest.mark.soak
@pytest.mark.parametrize("path", ["overwrite", "session", "GLOBAL_QUORUM", "SERIAL"])
def test_one_key_brings_the_whole_transaction_around_a_cut(cluster: Cluster, path: str) -> None:
    a, b, c = cluster.a[0], cluster.b[0], cluster.c[0]
    keys = x, y = [f"{path}:x", f"{path}:y"]
    # New connections have no backfill left from the previous test.
    b.background.stop(signal.SIGTERM)
    b.start()
    run(b, ("SET", path, 1))
    eventually(lambda: run(c, ("GET", path)), seconds=20, what="b is connected again")
    try:
        for near, far in product(cluster.a, cluster.c):
            cluster.links.cut(near.name, far.name)
        token = run(a, ("EW.TOKEN", ""), ("MSET", x, -1, y, 1), ("EW.TOKEN",))
        eventually(lambda: run(b, ("GET", x)), seconds=20, what="b has the transaction")
        if path == "overwrite":
            run(b, ("SET", x, -1))
            eventually(lambda: run(c, ("GET", x)), seconds=20, what="c has the key")
        else:
            assert run(c, ("EW.TOKEN", token) if path == "session" else ("EW.CONSISTENCY", path), ("GET", x)) == b"-1"
        seen = [balances(node, keys) for node in cluster.c]
        assert [-1, 1] in seen
        assert not any(map(sum, seen))
    finally:
        cluster.links.heal()


@pytest.mark.soak
def test_a_pulled_string_is_shown_with_the_later_transactions_that_it_includes(cluster: Cluster) -> None:
    a, c = cluster.a[0], cluster.c[0]
    run(a, ("MSET", "journal", "." * 2000, "entries", 0))
    eventually(lambda: all(run(node, ("GET", "entries")) for node in cluster.c), seconds=20, what="c has the keys")
    try:
        for near, far in product([*cluster.a, *cluster.b], cluster.c):
            cluster.links.cut(near.name, far.name)
        run(c, ("SET", "journal", ""))
        for _ in range(300):
            # An ordered APPEND would lose to the SET.
            run(a, ("EW.CONSISTENCY", "ONE"), ("MULTI",), ("APPEND", "journal", "+"), ("INCR", "entries"), ("EXEC",))
    finally:
        cluster.links.heal()

    def has_all(node: Node) -> bool:
        journal, entries = run(node, ("EW.CONSISTENCY", "ONE"), ("MGET", "journal", "entries"))
        assert journal.count(b"+") == int(entries), node.name
        return entries == b"300"

    eventually(lambda: min(map(has_all, cluster.c)), seconds=30, what="c has all transactions")
    c.background.stop(signal.SIGKILL)
    c.start()
    assert has_all(c)
