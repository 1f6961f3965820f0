"""Homes whose region fails, with real processes: three regions of one node."""

from __future__ import annotations

import json
import signal
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest
import redis

from tests.cluster.configuration.test_configuration import post_to
from tests.cluster.links import Links, running_links
from tests.cluster.processes import HOST, Node, Region, http_get
from tests.support import eventually
from tests.support.serving import Peer, request

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def links() -> Iterator[Links]:
    with running_links() as links:
        yield links


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory, links: Links) -> Iterator[list[Node]]:
    """The nodes of the regions `a`, `b` and `c`."""
    folder, regions = tmp_path_factory.mktemp("homes"), list[Region]()
    for name in "abc":
        regions.append(Region(folder, 1, name=name, links=links, beside=list(regions)))
    try:
        for region in regions:
            region.nodes[0].launch()
        for region in regions:
            region.nodes[0].wait_ready()
            region.wait_connected()
        yield [region.nodes[0] for region in regions]
    finally:
        for region in regions:
            region.end()


def move(node: Node, **body: object) -> None:
    url = f"http://{HOST}:{node.http_port}/v1/homes"
    post = urllib.request.Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"})
    urllib.request.urlopen(post).close()


def home_at(node: Node, name: str | int) -> str | None:
    """The home of a prefix, or of the database with a number."""
    homes = json.loads(http_get(node.http_port, "/v1/homes")[1])
    return next((each["region"] for each in homes if name in (each["prefix"], each["database"])), None)


def configure(node: Node, changes: dict[str, str | None]) -> str:
    """Change settings; the refusal if they are invalid. Retries while links come up."""

    def attempt() -> list[str]:
        status, answer = post_to(node.http_port, {"changes": changes})
        return [""] if status == 200 else [json.dumps(answer)] if status == 400 else []

    return eventually(attempt, seconds=60, what="the change is decided")[0]


def reply_of(node: Node, *words: object, database: int = 0) -> Any:
    """The reply to a command, which is repeated until the node runs it."""

    def attempt() -> list[Any]:
        with node.client(db=database) as client, suppress(redis.ConnectionError):
            try:
                return [client.execute_command(*words)]
            except redis.ResponseError as error:
                if not str(error).startswith("UNAVAILABLE"):
                    raise
        return []

    return eventually(attempt, seconds=60, what=f"{node.name} runs {words[0]}")[0]


@pytest.mark.soak
def test_a_former_home_that_restarts_pops_nothing_again(nodes: list[Node]) -> None:
    a, b, _ = nodes
    move(b, prefix="jobs:", region="a")
    assert reply_of(a, "RPUSH", "jobs:q", *range(100)) == 100
    eventually(lambda: reply_of(b, "LLEN", "jobs:q") == 100)
    a.end()
    move(b, prefix="jobs:", region="b", force=True)
    assert len(reply_of(b, "LPOP", "jobs:q", 100)) == 100
    a.launch()
    assert reply_of(a, "LPOP", "jobs:q") is None
    assert home_at(a, "jobs:") == "b"


@pytest.mark.parametrize("how", ["command", "transaction", "script", "undeclared", "queued", "pipelined"])
def test_a_forwarded_request_sees_its_clients_writes_to_keys_without_a_home(nodes: list[Node], how: str) -> None:
    b, script = nodes[1], "return redis.call('SET', KEYS[1], redis.call('GET', 'cart'))"
    if home_at(b, "orders:") is None:
        eventually(lambda: reply_of(b, "SET", "linked", 1) and reply_of(b, "WAIT", 2, 100) == 2)
        move(b, prefix="orders:", region="a")
    reply_of(b, "SET", "orders:1", "")
    commands: dict[str, list[tuple[object, ...]]] = {
        "command": [("RENAME", "cart", "orders:1")],
        "transaction": [("DEL", "orders:1"), ("COPY", "cart", "orders:1")],
        "script": [("EVAL", script, 2, "orders:1", "cart")],
        "undeclared": [("EVAL", script, 1, "orders:1")],
        "queued": [("EVAL", script, 1, "orders:1")],
        "pipelined": [("EVAL", script, 1, "orders:1"), ("EVAL", script, 1, "orders:2")],
    }
    with b.client() as client:
        for number in range(10):
            pipeline = client.pipeline(transaction=how in ("transaction", "queued"))
            for words in commands[how]:
                pipeline.execute_command(*words)
            client.set("cart", number)
            pipeline.execute()
            assert client.get("orders:1") == b"%d" % number


def test_a_database_has_a_home_unless_it_is_regional(nodes: list[Node]) -> None:
    a, b, c = nodes
    assert reply_of(c, "INCR", "id", database=2) == 1
    assert "there is no region d: the regions are a, b, c" in configure(a, {"databases.2.home": "d"})
    assert configure(a, {"databases.2.home": "b", "databases.3.scope": "regional"}) == ""
    assert [reply_of(node, "INCR", "id", database=2) for node in (a, b, c, a)] == [2, 3, 4, 5]
    with a.client(db=2) as client:
        with pytest.raises(redis.ResponseError, match="would write keys whose home is b"):
            client.swapdb(2, 4)
        assert client.flushdb()
    assert reply_of(b, "DBSIZE", database=2) == 0

    assert "database 2 cannot have a home and be regional" in configure(a, {"databases.2.scope": "regional"})
    assert "database 3 cannot have a home and be regional" in configure(a, {"databases.3.home": "a"})
    with pytest.raises(urllib.error.HTTPError) as refusal:
        move(c, database=3, region="a")
    with refusal.value as error:
        assert (error.code, b"database 3 cannot have a home and be regional" in error.read()) == (400, True)

    move(c, database=2, region="c")
    assert [home_at(node, 2) for node in nodes] == ["c"] * 3
    assert configure(b, {"databases.2.home": None}) == ""
    assert [home_at(node, 2) for node in nodes] == [None] * 3


def make_automatic(nodes: list[Node], database: int) -> None:
    """Give a database the home `a`, and a queue of 100 jobs that all regions have."""
    settings: dict[str, str | None] = {f"databases.{database}.home": "a", f"databases.{database}.failover": "automatic"}
    assert configure(nodes[0], settings) == ""
    assert reply_of(nodes[0], "RPUSH", "q", *range(100), database=database) == 100
    eventually(lambda: [reply_of(node, "LLEN", "q", database=database) for node in nodes] == [100] * 3)


def test_a_paused_home_is_replaced_and_pops_nothing_when_it_resumes(nodes: list[Node]) -> None:
    a, b, _ = nodes
    # A bucket, because the failover of a database would disconnect the worker.
    move(a, prefix="paused:", region="a", failover="automatic")
    assert reply_of(a, "RPUSH", "paused:q", *range(100)) == 100
    eventually(lambda: [reply_of(node, "LLEN", "paused:q") for node in nodes] == [100] * 3)
    with Peer(a.redis_port) as worker:
        worker.send(request("PING"))
        worker.reply()
        a.process.send_signal(signal.SIGSTOP)
        try:
            eventually(lambda: home_at(b, "paused:") != "a", seconds=60, what="another region takes over")
            assert len(reply_of(b, "LPOP", "paused:q", 100)) == 100
            # The node finds these in its socket before it hears from any peer.
            worker.send(request("LPOP", "paused:q") + request("EVAL", "return redis.call('lpop', 'paused:q')", 0))
        finally:
            a.process.send_signal(signal.SIGCONT)
        assert worker.reply().startswith((b"$-1", b"-UNAVAILABLE"))
        # The script is refused, unless it runs where the queue is already empty.
        assert (reply := worker.reply()) == b"$-1\r\n" or b"CROSSSLOT" in reply
    assert reply_of(a, "INCR", "paused:after") == 1


@pytest.mark.soak
@pytest.mark.parametrize("fault", ["cut", "kill"])
def test_a_lost_home_is_replaced_and_forwards_when_it_is_back(nodes: list[Node], links: Links, fault: str) -> None:
    a, b, c = nodes
    database = 6 + (fault == "kill")
    make_automatic(nodes, database)
    # Only `c` gets these pops directly.
    links.cut(a.name, b.name)
    assert len(reply_of(a, "LPOP", "q", 10, database=database)) == 10
    eventually(lambda: reply_of(c, "LLEN", "q", database=database) == 90)
    if fault == "cut":
        links.cut(a.name, c.name)
    else:
        a.end()
    eventually(lambda: home_at(b, database) != "a", seconds=60, what="another region takes over")
    assert reply_of(b, "LPOP", "q", database=database) == b"10"
    if fault == "cut":
        with (
            a.client(db=database) as client,
            pytest.raises(redis.BusyLoadingError, match="has no lease from a majority"),
        ):
            client.lpop("q")
    else:
        a.launch()
    links.heal()
    assert reply_of(a, "LPOP", "q", database=database) == b"11"
    assert [reply_of(node, "LPOP", "q", database=database) for node in (b, c)] == [b"12", b"13"]
