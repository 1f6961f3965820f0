"""JSON documents over HTTP, and restoring their journalled values."""

import json

import pytest
from click.testing import CliRunner

from everwrite.server.tools.cmdline.conflicts import conflicts
from tests.support import eventually
from tests.support.stores import exchange, open_store


def test_documents(api):
    assert api("PUT", "d/json", {"n": 1, "a": [None], "\u00e4": {"n": 2**63}})[0] == 204
    assert api("GET", "d/json?path=$..n") == (200, [1, 2**63])
    assert api("GET", "d/json?path=%C3%A4.x") == (200, [])
    assert api("PUT", "d/json?path=s&condition=absent", '"text"')[0] == 204
    assert api.error("PUT", "d/json?path=s&condition=absent", "1") == (412, "precondition_failed")
    assert api("PATCH", "d/json", {"\u00e4": None, "on": True})[0] == 204
    for _ in range(2):
        assert api("POST", "d/json/increment?path=n", {"by": 0.5}, Idempotency_Key="a") == (200, {"values": [1.5]})
    assert api("POST", "d/json/increment?path=s") == (200, {"values": [None]})
    assert api("POST", "d/json/insert?path=a", {"values": [{"b": 1}, 2]}) == (200, {"lengths": [3]})
    assert api("POST", "d/json/insert?path=a", {"values": ["x"], "index": 1}) == (200, {"lengths": [4]})
    assert api("POST", "d/json/pop?path=a", {"index": 0}) == (200, {"values": [None]})
    assert api("DELETE", "d/json?path=$.a[-1]")[0] == 204
    assert api("GET", "d/json") == (200, {"n": 1.5, "a": ["x", {"b": 1}], "s": "text", "on": True})
    assert api("GET", "d/json", If_None_Match=api.headers["etag"])[0] == 304
    assert api("PUT", "plain", b"1")[0] == 204
    assert api.items(f"/v1/keys?type={api('GET', 'd/type')[1]['type']}") == ["d"]
    assert api.error("GET", "plain/json") == api.error("GET", "d") == (409, "wrong_type")
    assert api("DELETE", "d/json")[0] == 204
    assert api.error("GET", "d/json") == (404, "not_found")


@pytest.mark.parametrize(
    ("method", "path", "body", "status"),
    [
        ("PUT", "d/json", "", 400),
        ("PATCH", "d/json", '{"a":', 400),
        ("PUT", "d/json?path=$[", "1", 400),
        ("GET", "d/json?path=%FF", None, 400),
        ("POST", "d/json/insert?path=a", '{"values":[1e999]}', 400),
        ("PUT", "d/json", "[" * 200 + "]" * 200, 413),
        ("PUT", "d/json?path=x.y", "1", 404),
        ("PUT", "none/json?path=x", "1", 404),
        ("POST", "none/json/increment", None, 404),
        ("POST", "d/json/insert?path=a", '{"values":[1],"index":5}', 409),
    ],
    ids=lambda value: str(value)[:30],
)
def test_bad_requests_change_nothing(api, method, path, body, status):
    api("PUT", "d/json", {"a": []})
    assert api.error(method, path, body)[0] == status
    assert (api("GET", "d/json"), api.items("/v1/keys?limit=9")) == ((200, {"a": []}), ["d"])


def test_a_large_document_passes_and_is_not_previewed(api):
    def shown():
        [found] = api("GET", "/v1/cluster/key?key=d")[1]["regions"]
        return found["type"], found["values"], found["size"], found["elements"]

    large = {"items": ["x" * 300] * 1000}
    assert api("PUT", "d/json", large)[0] == 204
    assert api("GET", "d/json") == (200, large)
    assert shown() == ("json", [], 1002, [])
    api("PUT", "d/json?path=items", "[]")
    assert shown() == ("json", [{"text": '{"items":[]}'}], None, None)


def test_the_feed_streams_edits(api):
    def changes(query):
        return [json.loads(line) for line in api("GET", f"/v1/changes?follow=false&{query}")[1].splitlines()]

    api("PUT", "d/json", {"a": {"b": 1}})
    *events, checkpoint = changes("snapshot=initial")
    assert [(each["type"], each["value"]) for each in events if "key" in each] == [("json", '{"a":{"b":1}}')]
    api("PUT", "d/json?path=a.b", "null")
    assert changes(f"cursor={checkpoint['cursor']}")[0]["elements"] == {"/a/b": "null"}


@pytest.mark.slow
def test_journalled_values_are_restored_at_their_paths(api, server):
    store = server.node.store
    with open_store(2) as other:
        other.json(b"clash").set("$", {"items": [{"price": 0}], "kept": 1})
        for price in (1, 2):
            exchange(store, other)
            api("PUT", "clash/json?path=$.items[0].price", str(price))
            other.set_time(store.now_ms() + 50)
            other.json(b"clash").set("$.items[0].price", -1)
            other.json(b"clash").insert("$.items", 1, price)
            exchange(store, other)
    api("POST", "clash/json/insert?path=items", {"values": ["first"], "index": 0})
    found = eventually(lambda: len(found := api("GET", "/v1/conflicts?prefix=clash")[1]) == 2 and found)
    node = f"--node=127.0.0.1:{server.node.ports['http']}"
    result = CliRunner().invoke(conflicts, ["restore", node, *(each["id"] for each in found)], catch_exceptions=False)
    assert result.output.splitlines() == ["clash has 1 again", "clash has 2 again"]
    assert api("GET", "clash/json") == (200, {"items": ["first", {"price": 2}, 2, 1], "kept": 1})


def test_a_hidden_document_is_reinstated(api, server):
    with open_store(3) as other:
        api("PUT", "mixed/json", {"a": [1]})
        other.set_time(server.node.store.now_ms() + 50)
        other.set(b"mixed").add(b"member")
        exchange(other, server.node.store)
    assert api.error("GET", "mixed/json") == (409, "wrong_type")
    assert api("PUT", "mixed?type=json")[0] == 204
    assert api("GET", "mixed/json") == (200, {"a": [1]})
    for location, text, status in (("[1]", "1", 400), ("[]", "{", 400), ('["b"]', "2", 204), ('["a","c"]', "1", 204)):
        assert api("PUT", "mixed?type=json", json.dumps([[{"text": location}, {"text": text}]]))[0] == status
    assert api("GET", "mixed/json") == (200, {"a": {"c": 1}, "b": 2})
