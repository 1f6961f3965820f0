"""Homes whose region fails, with real processes: three regions of one node."""

from __future__ import annotations

import json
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
    request = urllib.request.Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"})
    urllib.request.urlopen(request).close()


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


def test_a_database_has_a_home_unless_it_is_regional(nodes: list[Node]) -> None:
    a, b, c = nodes
    assert reply_of(c, "INCR", "id", database=2) == 1
    assert "there is no such region: there are a, b, c" in configure(a, {"databases.2.home": "d"})
    assert configure(a, {"databases.2.home": "b", "databases.3.scope": "regional"}) == ""
    assert [reply_of(node, "INCR", "id", database=2) for node in (a, b, c, a)] == [2, 3, 4, 5]
    with a.client(db=2) as client:
        with pytest.raises(redis.ResponseError, match="would write keys whose home is b"):
            client.swapdb(2, 4)
        assert client.flushdb()
    assert reply_of(b, "DBSIZE", database=2) == 0

    assert "conflicts with databases.2.home" in configure(a, {"databases.2.scope": "regional"})
    assert "conflicts with databases.3.home" in configure(a, {"databases.3.home": "a"})
    with pytest.raises(urllib.error.HTTPError) as refusal:
        move(c, database=3, region="a")
    with refusal.value as error:
        assert (error.code, b"database 3 is regional" in error.read()) == (400, True)

    move(c, database=2, region="c")
    assert [home_at(node, 2) for node in nodes] == ["c"] * 3
    assert configure(b, {"databases.2.home": None}) == ""
    assert [home_at(node, 2) for node in nodes] == [None] * 3
