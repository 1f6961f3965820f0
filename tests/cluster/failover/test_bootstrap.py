"""A node with an emptied directory never answers as if existing keys were missing."""

import os
import shutil
from contextlib import ExitStack

import pytest
import redis

from tests.cluster.failover.test_readiness import reasons
from tests.cluster.links import running_links
from tests.cluster.processes import READY_SECONDS, Region, http_get
from tests.support import eventually

pytestmark = pytest.mark.slow

KEYS = 100
LOCAL_LEVELS = "ONE", "LOCAL_QUORUM", "ALL"
OPTIONS = "--partitions=16", "--request-timeout-ms=1000"
REPLIES = {
    ("GET", "lock"): b"owner",
    ("SET", "lock", "thief", "NX"): None,
    ("EXISTS", "lock", "key:1", "key:2"): 3,
    ("EVAL", "return redis.call('GET', KEYS[1])", 1, "lock"): b"owner",
    ("KEYS", "lo*"): [b"lock"],
    ("DBSIZE",): KEYS + 1,
}


def fill(node):
    with node.client() as client:
        for number in range(KEYS):
            client.set(f"key:{number}", os.urandom(4000))
        client.set("lock", "owner")


def empty(nodes):
    for node in nodes:
        node.end()
        shutil.rmtree(node.folder / "data")


def transaction(client):
    for words in ("MULTI",), ("GET", "lock"):
        client.execute_command(*words)
    return client.execute_command("EXEC")


def outcomes(node, level):
    """Use the key `lock` in many ways, and check every reply. Returns the error codes, and OK if any succeeded."""
    checks = [(lambda client, words=words: client.execute_command(*words), reply) for words, reply in REPLIES.items()]
    checks += [(lambda client: list(client.scan_iter("lo*", 1000)), [b"lock"]), (transaction, [b"owner"])]
    if level not in LOCAL_LEVELS:
        checks = checks[:2]
    found = set()
    for number, (request, reply) in enumerate(checks):
        with node.client(single_connection_client=True) as client:
            client.execute_command("EW.CONSISTENCY", level)
            try:
                assert request(client) == reply, (level, number)
                found.add("OK")
            except redis.BusyLoadingError:
                found.add("LOADING")
            except redis.ResponseError as error:
                found.add(str(error).split()[0])
    assert found <= {"OK", "LOADING", "UNAVAILABLE", "READTIMEOUT", "WRITETIMEOUT"}
    for path, part in [("/v1/keys/lock?", b"owner"), ("/v1/keys?prefix=lo&", b"lock")][: 1 + (level in LOCAL_LEVELS)]:
        status, body = http_get(node.http_port, f"{path}consistency={level}")
        assert part in body if status == 200 else status in (503, 504), (level, path, status, body)
        found |= {"OK"} if status == 200 else set()
    return found


def await_data(nodes):
    def served():
        return all([outcomes(node, "ONE") | outcomes(node, "LOCAL_QUORUM") == {"OK"} for node in nodes])  # noqa: C419

    eventually(served, seconds=READY_SECONDS)
    for node in nodes:
        with node.wait_ready().client() as client:
            assert client.info("persistence")["loading"] == 0


@pytest.mark.soak
@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.soak), pytest.param(4, marks=pytest.mark.soak)])
def test_an_emptied_region_refuses_commands_until_it_has_copied_another(tmp_path, nodes):
    with ExitStack() as stack:
        us = Region(tmp_path, 1, *OPTIONS, name="us")
        eu = Region(tmp_path, nodes, *OPTIONS, name="eu", beside=[us])
        for region in us, eu:
            stack.callback(region.end)
            region.start()
        (source,) = us.nodes
        fill(source)
        empty(eu.nodes)
        source.options.append("--link-bytes-per-second=500")
        source.start()
        for node in eu.nodes:
            node.launch()
        for node in eu.nodes:
            eventually(lambda node=node: "copying the data of us" in reasons(node.wait_started()))
        for node in eu.nodes:
            for level in (*LOCAL_LEVELS, "GLOBAL_QUORUM", "SERIAL"):
                found = outcomes(node, level)
                assert "OK" not in found
                assert found == {"LOADING"} or nodes > 1 or level not in LOCAL_LEVELS
            with node.client() as client:
                assert client.info("persistence")["loading"] == 1
                with pytest.raises(redis.BusyLoadingError):
                    client.flushall()
        assert not reasons(source)
        source.options.pop()
        source.start()
        await_data(eu.nodes)


@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.soak)])
def test_an_emptied_region_waits_for_another_one(tmp_path, nodes):
    with ExitStack() as stack:
        us = Region(tmp_path, 1, *OPTIONS, name="us")
        eu = Region(tmp_path, nodes, *OPTIONS, name="eu", beside=[us])
        for node in us.nodes + eu.nodes:
            stack.callback(node.end)
            node.launch()
        for node in us.nodes + eu.nodes:
            node.wait_ready()
        fill(us.nodes[0])
        us.stop()
        empty(eu.nodes)
        for node in eu.nodes:
            node.launch()
        for node in eu.nodes:
            assert "OK" not in outcomes(node.wait_started(), "ONE")
            assert "has not reached its cluster" in reasons(node)
        us.start()
        await_data(eu.nodes)


@pytest.mark.soak
@pytest.mark.parametrize(("nodes", "join"), [(3, False), (3, True), (4, False)])
def test_an_emptied_node_copies_its_region_while_another_region_is_down(tmp_path, nodes, join):
    with running_links() as links, ExitStack() as stack:
        down = Region(tmp_path, 1, *OPTIONS, name="down")
        region = Region(tmp_path, nodes, *OPTIONS, links=links, beside=[down])
        stack.callback(region.end)
        emptied, *others = region.start().nodes
        fill(emptied)
        eventually(lambda: all(not p["lag_changes"] for each in region.statuses() for p in each["peers"]))
        empty([emptied])
        for other in others:
            links.cut(emptied.name, other.name)
        emptied.options += ["--join=true"] * join
        assert "OK" not in outcomes(emptied.start(), "ONE")
        links.heal()
        await_data([emptied])
