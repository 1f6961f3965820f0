"""Nodes without data beside three with: they take every command, and answer reads of hot keys at ONE from memory."""

from __future__ import annotations

import json
import random
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial

import pytest
import redis

from tests.cluster.processes import Node, Region, client, http_get
from tests.server.services.web.conftest import Api, connected
from tests.support import eventually
from tests.support.sampling import FIRST_SEED
from tests.support.serving import Peer

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def region(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Region]:
    region = Region(tmp_path_factory.mktemp("region"), 3, "--durability=os", "--partitions=16", api=2)
    try:
        region.start()
        yield region
    finally:
        region.end()


def figures(node: Node) -> dict[str, float]:
    lines = http_get(node.http_port, "/metrics")[1].decode().splitlines()
    parts = (line.rsplit(" ", 1) for line in lines if line.startswith("everwrite_hot_cache"))
    return {name.removeprefix("everwrite_hot_cache_"): float(value) for name, value in parts}


@pytest.fixture
def apis(region: Region) -> Iterator[list[redis.Redis]]:
    """Clients at ONE of the nodes without data, once both cache."""
    with ExitStack() as opened:
        clients = [opened.enter_context(client(node.redis_port)) for node in region.api]
        for each in clients:
            each.execute_command("EW.CONSISTENCY", "ONE")

        def cached() -> bool:
            for number in range(64):
                clients[number % 2].get(f"warming:{number}")
            return all(figures(node).get("hits_total", 0) > 0 for node in region.api)

        eventually(cached, what="both nodes without data cache")
        yield clients


@pytest.fixture
def data(region: Region) -> Iterator[list[redis.Redis]]:
    with ExitStack() as opened:
        yield [opened.enter_context(client(node.redis_port)) for node in region.nodes]


def hits(region: Region) -> float:
    return sum(figures(node)["hits_total"] for node in region.api)


def test_a_hot_key_is_read_once(region: Region, apis: list[redis.Redis], data: list[redis.Redis]) -> None:
    assert data[0].mset({f"hot:{number}": f"value {number}" for number in range(20)})
    for number in range(20):
        # The first one may be told of the write before it is asked for it, or not.
        eventually(lambda key=f"hot:{number}": apis[0].get(key) is not None, what="the write is everywhere")
    before = hits(region)
    forwarded = [json.loads(http_get(node.http_port, "/v1/status")[1])["store"]["keys"] for node in region.api]
    for _ in range(10):
        for each in apis:
            with each.pipeline(transaction=False) as pipeline:
                for number in range(20):
                    pipeline.get(f"hot:{number}")
                assert pipeline.execute() == [b"value %d" % number for number in range(20)]
    assert hits(region) - before >= 300
    assert forwarded == [0, 0]
    assert all(0 < figures(node)["hit_ratio"] < 1 for node in region.api)
    assert apis[0].info("stats")["hot_cache"]["hits"] > 0
    assert all(0 < figures(node)["bytes"] <= 64 << 20 for node in region.api)


def test_a_bucket_with_a_max_age_is_cached_over_both_protocols(
    region: Region, apis: list[redis.Redis], data: list[redis.Redis]
) -> None:
    node = region.api[0]

    def is_hit(read: Callable[[], object]) -> bool:
        before = figures(node)["hits_total"]
        read()
        return figures(node)["hits_total"] > before

    data[0].execute_command("ACL", "SETUSER", "shop", "on", ">secret", "~page:*", "+@all")
    eventually(lambda: apis[0].acl_getuser("shop"), what="the API node knows the user")
    with connected(node.http_port) as connection, client(node.redis_port, username="shop", password="secret") as shop:
        api = Api(connection)
        assert api("POST", "/v1/config", {"changes": {"buckets.page:.max_age": "1m"}})[0] == 200
        for value in (b"1", b"2"):
            data[1].set("page:1", value)
            eventually(lambda value=value: shop.get("page:1") == api("GET", "page:1")[1] == value, what="it is seen")
            eventually(lambda: is_hit(lambda: shop.get("page:1")), what="a hit over the Redis protocol")
            eventually(lambda: is_hit(lambda: api("GET", "page:1")), what="a hit over HTTP")
        assert 0 < int(re.search(r"max-age=(\d+)", api.headers["cache-control"])[1]) < 60
        for headers in ({"X_Everwrite_Token": ""}, {"Cache_Control": "no-cache"}):
            assert not is_hit(partial(api, "GET", "page:1", **headers))
        assert not is_hit(lambda: api("GET", "page:1?consistency=LOCAL_QUORUM"))
        for setting in (("WATCH", "page:1"), ("EW.CONSISTENCY", "LOCAL_QUORUM"), ("EW.TOKEN", "")):
            with Peer(node.redis_port) as peer:
                assert peer.ask(*setting) == b"+OK\r\n"
                assert not any(is_hit(partial(peer.ask, "GET", "page:1")) for _ in range(2))
        with shop.pipeline(transaction=False) as pipeline:
            assert pipeline.get("page:2").set("page:2", "v").get("page:2").execute() == [None, True, b"v"]
        assert api("GET", "page:2") == (200, b"v")


def test_an_idempotency_key_holds_at_every_node(region: Region) -> None:
    batch = {"commands": [["INCR", "orders"], ["RPUSH", "order-log", "sold"]]}
    for node in (*region.api, *region.nodes):
        with connected(node.http_port) as connection:
            assert Api(connection)("POST", "/v1/batch", batch, Idempotency_Key="k") == (200, {"results": [1, 1]})


@pytest.mark.soak
def test_a_write_elsewhere_ends_what_is_cached(apis: list[redis.Redis], data: list[redis.Redis]) -> None:
    for number in range(100):
        writer, reader = data[number % 3], apis[number % 2]
        writer.hset("changing", "field", number)
        eventually(
            lambda reader=reader, number=number: reader.hget("changing", "field") == b"%d" % number,
            what="a write at a data node is seen through the cache",
        )


def test_who_writes_through_a_node_reads_it_there(apis: list[redis.Redis]) -> None:
    rng = random.Random(FIRST_SEED + 7)
    written = [dict.fromkeys(range(8), -1) for _ in apis]
    for step in range(500):
        side, key = rng.randrange(2), rng.randrange(8)
        name = f"own:{side}:{key}"
        action = rng.random()
        if action < 0.3:
            written[side][key] = step
            apis[side].set(name, step)
        elif action < 0.4:
            with apis[side].pipeline(transaction=False) as pipeline:
                pipeline.get(name)
                pipeline.set(name, step)
                pipeline.get(name)
                first, _, second = pipeline.execute()
            assert int(first if first is not None else -1) == written[side][key]
            assert second == b"%d" % step
            written[side][key] = step
        else:
            found = apis[side].get(name)
            assert int(found if found is not None else -1) == written[side][key], (step, name)


def test_a_session_that_goes_from_node_to_node_never_falls_behind(region: Region, apis: list[redis.Redis]) -> None:
    rng = random.Random(FIRST_SEED + 11)
    token, written = b"", dict.fromkeys(range(6), -1)
    with ExitStack() as opened:
        roaming = [opened.enter_context(client(node.redis_port)) for node in (*region.api, *region.nodes)]
        for each in roaming:
            each.execute_command("EW.CONSISTENCY", "ONE")
        for step in range(200):
            node, key = rng.choice(roaming), rng.randrange(6)
            # Those without a token keep the caches filled.
            rng.choice(apis).get(f"session:{key}")
            node.execute_command("EW.TOKEN", token)
            if rng.random() < 0.4:
                written[key] = step
                node.set(f"session:{key}", step)
            else:
                found = node.get(f"session:{key}")
                assert int(found if found is not None else -1) == written[key], (step, key)
            token = node.execute_command("EW.TOKEN")


def test_the_cache_is_bypassed_on_request(region: Region, apis: list[redis.Redis], data: list[redis.Redis]) -> None:
    data[0].set("bypassed", "v")
    eventually(lambda: apis[0].get("bypassed") == b"v", what="the write is there")
    apis[0].get("bypassed")
    apis[1].get("bypassed")
    before = hits(region)
    for each in apis:
        assert each.execute_command("EW.CACHE") == b"ON"
        assert each.execute_command("EW.CACHE", "OFF")
        assert each.get("bypassed") == each.get("bypassed") == b"v"
        assert each.execute_command("EW.CACHE", "BYPASS")
        assert each.get("bypassed") == b"v"
    assert hits(region) == before

    def reads_at_one_hit() -> bool:
        start = hits(region)
        for each in apis:
            assert each.execute_command("EW.CACHE") == b"ON"
            assert each.get("bypassed") == b"v"
        after_one = hits(region)
        for each in apis:
            each.execute_command("EW.CONSISTENCY", "LOCAL_QUORUM")
            assert each.get("bypassed") == b"v"
            each.execute_command("EW.CONSISTENCY", "ONE")
        assert hits(region) == after_one
        return after_one == start + 2

    # A replica outside the write's quorum may invalidate the key after it was cached.
    eventually(reads_at_one_hit, what="both nodes answer from the cache again")
    with pytest.raises(redis.ResponseError, match="BYPASS"):
        apis[0].execute_command("EW.CACHE", "SOMETIMES")


@pytest.mark.soak
def test_what_is_known_is_answered_while_all_data_nodes_are_gone(region: Region, apis: list[redis.Redis]) -> None:
    names = [f"kept:{number}" for number in range(40)]
    assert apis[0].mset(dict.fromkeys(names, "v"))
    for each in apis * 2:
        assert [each.get(name) for name in names] == [b"v"] * 40
    assert apis[0].set("kept:0", "written last")

    def known() -> dict[str, bytes | None]:
        found = {}
        for name in names:
            try:
                found[name] = apis[0].get(name)
            except redis.ResponseError as error:
                assert "nothing was done" in str(error)
        return found

    try:
        for node in region.nodes:
            node.end()
        # Each of the two has kept the keys that it owns.
        eventually(lambda: known() and figures(region.api[0])["alone_total"] > 0, what="the cache steps in")
        found = known()
        assert 0 < len(found) < 40
        assert set(found.values()) == {b"v"}
        assert "kept:0" not in found
    finally:
        for node in region.nodes:
            node.launch()
        for node in region.nodes:
            node.wait_ready()
    eventually(lambda: len(known()) == 40, what="the data nodes are asked again")
    assert apis[0].get("kept:0") == b"written last"


def test_an_owner_that_is_killed_takes_no_answer_with_it(region: Region, apis: list[redis.Redis]) -> None:
    expected = {f"lasting:{number}": number for number in range(60)}
    for key, value in expected.items():
        assert apis[0].set(key, value)
        assert apis[0].get(key) == b"%d" % value
    region.api[1].end()

    def read(key: str) -> int:
        for _ in range(200):
            try:
                return int(apis[0].get(key) or -1)
            except redis.ResponseError as error:
                # Until the loss is noticed.
                assert str(error).startswith(("UNAVAILABLE", "READTIMEOUT")), error
        raise AssertionError(f"{key} was refused again and again")

    assert {key: read(key) for key in expected} == expected
    before = figures(region.api[0])["hits_total"]

    def inherited() -> bool:
        for key, value in expected.items():
            assert read(key) == value
        return figures(region.api[0])["hits_total"] - before >= len(expected)

    eventually(inherited, what="the other node caches all keys")
