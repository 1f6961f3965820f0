"""The data routes on a whole node: types, scans, batches, Idempotency-Key and the headers for caches."""

import pytest

from everwrite.server.requests.scatter.key_pages import _merged
from tests.support import eventually

BINARY = {"base64": "/w=="}


def test_counters_types_and_ttls(api):
    assert api("POST", "n/counter") == (200, {"value": 1})
    assert api("POST", "n/counter", {"by": -5}) == (200, {"value": -4})
    assert api("GET", "n") == (200, b"-4")
    assert api.error("POST", "n/counter", {"by": -(2**63)}) == (409, "command_failed")
    assert api("GET", "n/type") == (200, {"type": "string"})
    assert api("GET", "n/ttl") == (200, {"ttl_ms": None})
    assert api("PUT", "n/ttl", {"ttl_ms": 10**7})[0] == 204
    assert 0 < api("GET", "n/ttl")[1]["ttl_ms"] <= 10**7
    assert api("DELETE", "n/ttl")[0] == 204
    assert api("GET", "n/ttl") == (200, {"ttl_ms": None})
    for request in (("GET", "none/type"), ("GET", "none/ttl"), ("PUT", "none/ttl", {"ttl_ms": 1})):
        assert api.error(*request) == (404, "not_found")


def test_hashes(api):
    assert api("POST", "h/hash", {"fields": {"a": "1", "b": BINARY}}) == (200, {"added": 2})
    assert api("POST", "h/hash", {"fields": [{"name": BINARY, "value": "\u00e4"}]}) == (200, {"added": 1})
    assert api("PUT", "h/hash/c%2Fd", b"\0")[0] == 204
    assert [api("GET", f"h/hash/{name}")[1] for name in ("b", "c%2Fd", "%FF")] == [b"\xff", b"\0", b"\xc3\xa4"]
    assert api("DELETE", "h/hash/c%2Fd")[0] == 204
    assert api.error("GET", "h/hash/c%2Fd") == (404, "not_found")
    fields = [{"name": "a", "value": "1"}, {"name": "b", "value": BINARY}, {"name": BINARY, "value": "\u00e4"}]
    assert api.items("h/hash?limit=2") == fields
    assert api.error("GET", "h/set") == api.error("GET", "h") == (409, "wrong_type")


def test_bloom_filters(api):
    assert api("PUT", "f/bloom", {"error_rate": 1e-6, "capacity": 3, "scaling": False})[0] == 204
    assert api.error("PUT", "f/bloom", {"error_rate": 0.1, "capacity": 3}) == (409, "command_failed")
    assert api("POST", "f/bloom", {"members": ["a", BINARY, "a"]}) == (200, {"new": [True, True, False]})
    assert api.error("POST", "f/bloom", {"members": ["b", "c"]}) == (409, "filter_full")
    assert [api("GET", f"f/bloom/{name}")[0] for name in ("a", "%FF", "b", "c")] == [204, 204, 204, 404]
    assert api("GET", "f/bloom") == (200, {"count": 3})


def test_sets_and_hyperloglogs(api):
    members = [f"m{number:03}" for number in range(300)]
    assert api("POST", "s/set", {"members": members}) == (200, {"added": 300})
    assert sorted(api.items("s/set?limit=70")) == members
    assert [api(method, "s/set/x")[0] for method in ("GET", "PUT", "GET", "DELETE", "GET")] == [404, 204, 204, 204, 404]
    assert api("POST", "u/hyperloglog", {"members": ["a", "b", "a"]})[0] == 204
    assert api("GET", "u/hyperloglog") == (200, {"count": 2})


def test_sorted_sets(api):
    members = [{"member": "a", "score": "-inf"}, {"member": "b", "score": 1.5}, {"member": "c", "score": 3}]
    assert api("POST", "z/zset", {"members": members}) == (200, {"added": 3})
    assert api.pages("z/zset?limit=2") == [members[:2], members[2:]]
    assert api.items("z/zset?min=0&max=3&reverse=true&limit=1") == members[:0:-1]
    assert api("GET", "z/zset/b") == (200, members[1])
    assert [api(method, "z/zset/b")[0] for method in ("DELETE", "GET")] == [204, 404]


def test_lists_and_streams(api):
    assert api("POST", "l/list", {"values": ["b", "c", "d"]}) == (200, {"length": 3})
    assert api("POST", "l/list", {"values": ["a"], "side": "left"}) == (200, {"length": 4})
    assert api.pages("l/list?limit=2") == [["a", "b"], ["c", "d"]]
    assert api("POST", "l/list/pop") == (200, {"values": ["a"]})
    assert api("POST", "l/list/pop", {"side": "right", "count": 9}) == (200, {"values": ["d", "c", "b"]})
    assert api("POST", "l/list/pop") == (200, {"values": []})
    ids = [api("POST", "x/stream", {"fields": {"n": name}})[1]["id"] for name in "abc"]
    entries = [{"id": each, "fields": [{"name": "n", "value": name}]} for each, name in zip(ids, "abc", strict=True)]
    assert api.pages("x/stream?limit=2") == [entries[:2], entries[2:]]


@pytest.mark.parametrize(
    "request_",
    [
        ("POST", "k/set", {"members": []}),
        ("POST", "k/set", {"member": ["a"]}),
        ("POST", "k/set", b'{"members": ["\xff"]}'),
        ("POST", "k/set?consistency=SERIAL", {"members": ["a"]}),
        ("GET", "k/zset?min=nan"),
        ("GET", "k/list?limit=0"),
        ("GET", "k/hash/%zz"),
        ("GET", "/v1/keys?cursor=%00"),
        ("GET", "/v1/keys?consistency=GLOBAL_QUORUM"),
        *(
            ("POST", "/v1/batch", {"commands": [["SET", "k", "v"], words]})
            for words in (
                ["NOPE", "k"],
                ["GET", "k", "k"],
                ["FLUSHALL", "SYNC"],
                ["EVAL", "", 1, "k"],
                ["BLPOP", "k", 0],
            )
        ),
    ],
)
def test_bad_requests_change_nothing(api, request_):
    assert api.error(*request_) == (400, "bad_request")
    assert api.items("/v1/keys?prefix=") == []


def test_a_scan_pages_through_a_prefix_in_order(api, server):
    keys = [f"a*[{number:02}" for number in range(25)]
    with server.connect() as peer:
        peer.ask("MSET", *(word for key in ["", "a", "ab[", "b", b"\xff", *keys] for word in (key, "v")))
        peer.ask("SADD", "a*[set", "m")
    assert api("PUT", "b", b"v", Idempotency_Key="its record is no key")[0] == 204
    pages = api.pages("/v1/keys?prefix=a*%5B&limit=10")
    assert pages == [keys[:10], keys[10:20], [*keys[20:], "a*[set"]]
    assert api.items("/v1/keys?type=set&limit=7") == ["a*[set"]
    assert api.items("/v1/keys?limit=1") == ["", "a", *keys, "a*[set", "ab[", "b", BINARY]
    assert api.items("/v1/keys?prefix=%FF") == [BINARY]


def test_pages_of_several_nodes_end_where_the_first_one_does():
    assert _merged([([b"a", b"d"], b"e"), ([b"b"], b"c"), ([b"z"], None)], 5) == ([b"a", b"b"], b"c")
    assert _merged([([b"a", b"c"], None), ([b"b"], None)], 2) == ([b"a", b"b"], b"b")


def test_a_batch_is_applied_whole_or_not_at_all(api):
    commands = [["SET", "a", BINARY], ["INCRBY", "n", 2], ["HSET", "h", "f", 1.5], ["HGETALL", "h"], ["GET", "none"]]
    assert api("POST", "/v1/batch", {"commands": commands}) == (200, {"results": ["OK", 2, 1, {"f": "1.5"}, None]})
    for first in (["INCR", "n"], ["GET", "n"]):
        status, failed = api("POST", "/v1/batch", {"commands": [first, ["GET", "h"]]})
        assert (status, failed["error"]["code"], failed["error"]["index"]) == (409, "batch_failed", 1)
        assert "WRONGTYPE" in failed["error"]["message"]
    assert api("POST", "/v1/batch", {"commands": [["MGET", "a", "n"]]}) == (200, {"results": [[BINARY, "2"]]})


@pytest.mark.parametrize("session", [{}, {"X_Everwrite_Token": ""}])
def test_a_request_with_an_idempotency_key_is_applied_once(api, session):
    name = f"{len(session)}"
    batch = {"commands": [["INCR", "n"], ["RPUSH", "l", "x", "y"]]}
    for _ in range(2):
        assert api("POST", "n/counter", {"by": 5}, Idempotency_Key=f"a{name}", **session) == (200, {"value": 5})
        assert api("POST", "/v1/batch", batch, Idempotency_Key=f"b{name}", **session) == (200, {"results": [6, 2]})
        assert api("POST", "l/list/pop", Idempotency_Key=f"c{name}", **session) == (200, {"values": ["x"]})
    assert api.error("POST", "n/counter", {"by": 1}, Idempotency_Key=f"a{name}") == (422, "idempotency_key_reused")
    assert api.error("POST", "n/counter", Idempotency_Key="x" * 256) == (400, "bad_request")
    assert (api("GET", "n")[1], api.items("l/list?limit=9")) == (b"6", ["y"])


def test_a_failed_request_does_not_use_up_its_idempotency_key(api):
    batch = {"commands": [["SET", "a", "1"], ["INCR", "text"]]}
    api("PUT", "text", b"x")
    assert api.error("POST", "/v1/batch", batch, Idempotency_Key="k") == (409, "batch_failed")
    assert api("GET", "a")[0] == 404
    api("DELETE", "text")
    assert api("POST", "/v1/batch", batch, Idempotency_Key="k") == (200, {"results": ["OK", 1]})


def test_entity_tags(api):
    api("PUT", "k", b"one")
    api("GET", "k")
    tag = api.headers["etag"]
    assert api.headers["cache-control"] == "no-cache"
    assert api("GET", "k", If_None_Match=f'"other", W/{tag}') == (304, b"")
    assert api.headers["etag"] == tag
    api("PUT", "k", b"two")
    assert api("GET", "k", If_None_Match=tag) == (200, b"two")


def test_only_plain_reads_of_a_bucket_with_a_max_age_may_be_cached(api, server):
    def cache_control(path, **headers):
        api("GET", path, **headers)
        return api.headers["cache-control"]

    assert api.error("POST", "/v1/config", {"changes": {"buckets.page:.max_age": "2d"}}) == (400, "bad_request")
    assert api("POST", "/v1/config", {"changes": {"buckets.page:.max_age": "1m"}})[0] == 200
    eventually(lambda: cache_control("page:1") == "max-age=60, must-revalidate")
    assert api.headers["vary"] == "Authorization, X-Everwrite-Token"
    assert cache_control("page:1", X_Everwrite_Token="") == "no-store"
    for path in ("other", "page:1?consistency=LOCAL_QUORUM", "page:1?max_staleness=1s"):
        assert cache_control(path) == "no-cache"


@pytest.mark.parametrize("first", [["GET", "n"], ["INCR", "n"]])
def test_a_batch_with_too_large_results_is_refused(api, first):
    api("POST", "/v1/batch", {"commands": [["SETRANGE", "large", 2 << 20, "x"]]})
    commands = [first, *[["GET", "large"]] * 999]
    assert api.error("POST", "/v1/batch", {"commands": commands}) == (413, "reply_too_large")
    assert api("GET", "n")[0] == 404
