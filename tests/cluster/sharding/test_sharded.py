"""A region of five nodes with three replicas of each key: every node takes any command, whoever holds the keys."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import partial

import pytest
import redis

from tests.cluster.processes import Node, Region, client, running_region
from tests.cluster.quorum_load import Client
from tests.server.services.web.conftest import Api, connected
from tests.support import eventually

pytestmark = pytest.mark.slow

KEYS = [f"key:{number}" for number in range(120)]


@pytest.fixture(scope="module")
def region(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Region]:
    with running_region(tmp_path_factory.mktemp("region"), 5) as region:
        yield region


@pytest.fixture
def clients(region: Region) -> Iterator[list[redis.Redis]]:
    with ExitStack() as opened:
        yield [opened.enter_context(client(node.redis_port)) for node in region.nodes]


def test_every_node_takes_every_command(clients: list[redis.Redis]) -> None:
    for number, key in enumerate(KEYS):
        assert clients[number % 5].set(key, number)
    for each in clients:
        with each.pipeline(transaction=False) as pipeline:
            for key in KEYS:
                pipeline.get(key)
            assert pipeline.execute() == [b"%d" % number for number in range(len(KEYS))]
    for each in clients:
        for key in KEYS:
            each.incr(f"of all:{key}")
    assert [int(clients[0].get(f"of all:{key}") or 0) for key in KEYS] == [5] * len(KEYS)
    assert clients[1].execute_command("EW.WHY", KEYS[0])
    assert {each.memory_usage(KEYS[0]) for each in clients} == {clients[0].memory_usage(KEYS[0])}
    with pytest.raises(redis.ResponseError, match="WRONGTYPE"):
        clients[2].sadd(KEYS[1], "member")


def test_commands_of_many_keys_reach_all_of_them(clients: list[redis.Redis]) -> None:
    pairs = {f"many:{number}": b"%d" % number for number in range(100)}
    assert clients[0].mset(pairs)
    for each in clients:
        assert each.mget([*pairs, "absent"]) == [*pairs.values(), None]
        assert each.exists(*pairs, "many:1", "absent") == len(pairs) + 1
        assert each.dbsize() == clients[0].dbsize()
    assert clients[4].delete(*pairs) == len(pairs)
    assert clients[3].exists(*pairs) == 0


def test_json_documents_at_every_node(clients: list[redis.Redis]) -> None:
    keys = [f"document:{number}" for number in range(20)]
    for number, key in enumerate(keys):
        assert clients[number % 5].json().set(key, "$", {"n": number})
    for count, each in enumerate(clients, 1):
        assert [each.json().numincrby(key, "$.n", 1) for key in keys] == [[n + count] for n in range(20)]
        assert each.json().mget([*keys, "absent"], ".n") == [*range(count, 20 + count), None]
    assert clients[0].json().mset([("{document}a", "$", 1), ("{document}b", "$", 2)])
    with pytest.raises(redis.ResponseError, match="replica set"):
        clients[1].json().mset([(key, "$", 0) for key in keys])
    assert clients[2].delete(*keys, "{document}a", "{document}b") == 22


def test_a_session_goes_from_node_to_node(region: Region, clients: list[redis.Redis]) -> None:
    """At ONE, where a node that is asked next need not have heard of what the last one has done."""
    token = b""
    for number in range(20):
        each = clients[number % 5]
        with each.pipeline(transaction=False) as pipeline:
            pipeline.execute_command("EW.CONSISTENCY", "ONE")
            pipeline.execute_command("EW.TOKEN", token)
            if number:
                pipeline.get(f"of a session:{number - 1}")
                pipeline.mget("session:a", "session:b", "session:c")
            pipeline.set(f"of a session:{number}", number)
            pipeline.mset({f"session:{name}": number for name in "abc"})
            pipeline.incr("session:n")
            pipeline.execute_command("EW.TOKEN")
            pipeline.execute_command("EW.TOKEN", "NONE")
            pipeline.execute_command("EW.CONSISTENCY", "DEFAULT")
            replies = pipeline.execute()
        if number:
            assert replies[2] == b"%d" % (number - 1)
            assert replies[3] == [b"%d" % (number - 1)] * 3
        assert replies[-4] == number + 1
        token = replies[-3]
    ahead = clients[0].execute_command("EW.TOKEN", region.token({0xABCD0001: 1}))
    assert ahead == b"OK"
    # Of a node that is asked, and busy, no answer may come in time either.
    refused = r"^(BEHIND .*\(origin 00000000abcd0001, wanted 1, held 0\)|READTIMEOUT .*)$"

    def error_of(key: str) -> str | None:
        """None while the key has no leader: a new region still hands partitions over."""
        clients[0].execute_command("EW.DEADLINE", 200)
        with pytest.raises(redis.ResponseError) as raised:
            clients[0].get(key)
        return None if "no node has taken on the key yet" in str(raised.value) else str(raised.value)

    for key in KEYS[:4]:
        assert re.match(refused, eventually(partial(error_of, key)))
    clients[0].execute_command("EW.TOKEN", "NONE")


def test_scans_list_every_key_once(clients: list[redis.Redis]) -> None:
    clients[0].mset({f"scanned:{number}": "x" for number in range(150)})
    for each in clients:
        for count in (7, 1000):
            found = list(each.scan_iter(match="scanned:*", count=count))
            assert sorted(found) == sorted(b"scanned:%d" % number for number in range(150))
    with pytest.raises(redis.ResponseError, match="unknown cursor"):
        clients[0].scan(cursor=12345)
    with pytest.raises(redis.ResponseError, match="syntax error"):
        clients[0].execute_command("SCAN", "0", "COUNT", "0")


def test_databases_span_the_region(region: Region, clients: list[redis.Redis]) -> None:
    before = clients[0].set("outside", 0) and clients[0].dbsize()
    with ExitStack() as opened:
        inside = [opened.enter_context(node.client(db=5)) for node in region.nodes]
        assert inside[0].mset(dict.fromkeys(KEYS, 5))
        for each in inside:
            assert sorted(each.keys()) == sorted(each.scan_iter()) == sorted(key.encode() for key in KEYS)
            assert (each.dbsize(), each.touch(*KEYS), each.mget(KEYS)) == (len(KEYS), len(KEYS), [b"5"] * len(KEYS))
            assert each.randomkey().decode() in KEYS
        assert inside[1].unlink(*KEYS[:20]) == 20
        refusals = set()
        for key in KEYS[20:60]:
            try:
                assert inside[2].move(key, 6) != inside[3].exists(key)
            except redis.ResponseError as error:
                refusals.add(type(error).__name__ + str(error))
                assert inside[3].exists(key)
        assert refusals
        assert all("hash tag" in refusal for refusal in refusals), refusals
        assert inside[1].rpush("{a}list", 2, 1)
        assert inside[2].mset({"{a}1": "one", "{a}2": "two"})
        assert inside[3].sort("{a}list", get="{a}*", store="{a}sorted") == 2
        assert inside[4].rename("{a}sorted", "{a}renamed")
        assert inside[0].copy("{a}renamed", "{a}copy", destination_db=0)
        assert clients[1].lpop("{a}copy", 2) == [b"one", b"two"]
        with pytest.raises(redis.ResponseError, match="hash tag"):
            inside[0].sort("{a}list", by="weight:*")
        assert inside[4].flushdb()
        assert [(each.dbsize(), each.keys(), each.randomkey()) for each in inside] == [(0, [], None)] * 5
    assert clients[0].dbsize() == before
    assert clients[2].flushall()
    assert clients[3].keys() == []
    with region.nodes[0].client(db=6) as other:
        assert other.keys() == []
    assert clients[0].mset(dict.fromkeys(KEYS, 0))


def test_randomkey_never_names_a_deleted_key(region: Region) -> None:
    """A replica outside the quorum gets the delete later."""
    with region.nodes[0].client(db=9) as writer, region.nodes[1].client(db=9, protocol=3) as reader:
        assert writer.set("kept", 1)
        for key in KEYS[:10]:
            assert writer.set(key, 1)
            writer.execute_command("EW.CONSISTENCY", "ALL")
            assert writer.set(key, 2)
            writer.execute_command("EW.CONSISTENCY", "DEFAULT")
            assert writer.delete(key)
            assert [reader.randomkey() for _ in range(3)] == [b"kept"] * 3
        assert writer.delete("kept")
        assert reader.randomkey() is None


def explained_alike(http, nodes, path):
    answers = {http.http(node, "GET", f"{path}/why") for node in nodes}
    return [status for status, _ in answers] == [200]


def test_http_reaches_keys_wherever_they_are(region: Region) -> None:
    with closing(Client()) as http:
        for number in range(20):
            path = f"/v1/keys/http%2F{number}"
            nodes = region.nodes
            assert http.http(nodes[number % 5], "PUT", f"{path}?ttl=1000", f"value {number}") == (204, b"")
            assert [http.http(node, "GET", path) for node in nodes] == [(200, b"value %d" % number)] * 5
            eventually(partial(explained_alike, http, nodes, path), what="the replica outside the quorum has the key")
            assert http.http(nodes[1], "GET", f"{path}?level=ALL")[0] == 400
            assert http.http(nodes[(number + 1) % 5], "DELETE", path) == (204, b"")
            assert {http.http(node, "GET", path)[0] for node in nodes} == {404}


def test_http_scans_and_batches_at_any_node(region: Region) -> None:
    keys = [f"scanned:{number:02}" for number in range(40)]
    with ExitStack() as opened:
        apis = [Api(opened.enter_context(connected(node.http_port))) for node in region.nodes]
        spread = {"commands": [["SET", key, "v"] for key in keys]}
        assert apis[0].error("POST", "/v1/batch", spread) == (409, "cross_slot")
        for key in keys:
            assert apis[0]("PUT", key, b"v")[0] == 204
        found, cursor = [], ""
        for api in itertools.cycle(apis):
            page = api("GET", f"/v1/keys?prefix=scanned:&limit=7{cursor}")[1]
            found, cursor = found + page["items"], f"&cursor={page['cursor']}"
            if page["cursor"] is None:
                break
        assert found == keys
        tagged = {"commands": [["INCR", "{cart}:n"], ["SADD", "{cart}:items", "a"]]}
        for number, api in enumerate(apis, 1):
            assert api("POST", "/v1/batch", tagged) == (200, {"results": [number, int(number == 1)]})


def test_each_key_is_on_three_nodes(region: Region, clients: list[redis.Redis]) -> None:
    def spread() -> bool:
        held = [status["store"]["keys"] for status in region.statuses()]
        return sum(held) == 3 * clients[0].dbsize() and max(held) < clients[0].dbsize()

    eventually(spread, what="three nodes hold each key, and no node holds all of them")


def test_a_node_that_is_killed_takes_nothing_with_it(region: Region, clients: list[redis.Redis]) -> None:
    victim: Node = region.nodes[2]
    acknowledged: dict[str, int] = {}
    unknown: set[str] = set()

    def write(each: redis.Redis, key: str, value: int) -> None:
        for _ in range(200):
            try:
                each.set(key, value)
            except redis.ResponseError as error:
                # Not applied, until the loss is noticed; or unknown, and then repeated: a set is the same twice.
                assert str(error).startswith(("UNAVAILABLE", "READTIMEOUT", "WRITETIMEOUT")), error
                unknown.add(key)
            else:
                acknowledged[key] = value
                return
        raise AssertionError(f"{key} was refused again and again")

    alive = [each for number, each in enumerate(clients) if number != 2]
    for number in range(200):
        if number == 100:
            victim.end()
        write(alive[number % 4], f"lasting:{number}", number)
    for each in alive:
        values = each.mget(list(acknowledged))
        assert values == [b"%d" % value for value in acknowledged.values()]
    assert len(unknown) < 10


def test_a_node_that_was_told_no_ring_answers_for_nothing(tmp_path_factory: pytest.TempPathFactory) -> None:
    region = Region(tmp_path_factory.mktemp("unborn"), 2)
    try:
        node = region.join("local-2")
        with closing(client(node.redis_port)) as asking, closing(Client()) as over_http:
            for level in ("LOCAL_QUORUM", "ONE"):
                asking.execute_command("EW.CONSISTENCY", level)
                for command in (("SET", "k", "v"), ("GET", "k"), ("MGET", "k", "other"), ("DEL", "k")):
                    with pytest.raises(redis.ResponseError, match="UNAVAILABLE"):
                        asking.execute_command(*command)
                assert over_http.http(node, "PUT", f"/v1/keys/k?consistency={level}", "v")[0] == 503
                assert over_http.http(node, "GET", f"/v1/keys/k?consistency={level}")[0] == 503
    finally:
        region.end()
