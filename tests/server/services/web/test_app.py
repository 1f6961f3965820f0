"""The HTTP interface, through the adapter: what each route answers, and that its page tells no other story."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock
from urllib.parse import quote_from_bytes

import msgspec
import pytest
import trio
import trio.testing
from hypothesis import given
from hypothesis import strategies as st
from starlette.types import ASGIApp

import everwrite
from everwrite.api.database import Database, open_database
from everwrite.crdt.tokens import decode_token, encode_token
from everwrite.server.commands.resp.resp import encode
from everwrite.server.common.process.memory_shares import memory_shares
from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.util.fair_shares import ByteBudget
from everwrite.server.services.web.app import make_app
from everwrite.server.services.web.data.data_routes import VALUE_BYTES_MAX, _read_body
from everwrite.server.services.web.data.value_operations import TTL_SECONDS_MAX
from everwrite.server.services.web.error_responses import ApiError
from everwrite.server.services.web.guard import RULES
from everwrite.server.services.web.routing import AUTHORIZE_KEY, USER_KEY
from everwrite.server.services.web.specs import KEY_BYTES_MAX
from tests.faults.full_disk import Space
from tests.support import ROOT, eventually
from tests.support.doubles.fake_node import FakeNode
from tests.support.http import headers_of, parse, serve_bytes
from tests.support.native import MemoryFiles, WatchedFiles
from tests.support.stores import exchange, open_store


def authorized_app(node: FakeNode) -> ASGIApp:
    """The node's routes, as the guard calls them for a user with all rights."""
    app, granted = make_app(node), {USER_KEY: b"", AUTHORIZE_KEY: lambda _user, _command, database=0: None}
    return lambda scope, receive, send: app({**scope, **granted}, receive, send)


def raw(
    node: FakeNode, method: str, target: str, body: bytes | None = None, *, token: bytes | None = None
) -> tuple[int, dict[bytes, bytes], bytes]:
    """Status, headers and body of one request; of a session, if it has a token."""
    head = f"{method} {target} HTTP/1.1\r\nHost: x\r\n".encode()
    if token is not None:
        head += b"X-Everwrite-Token: %s\r\n" % token
    if body is not None:
        head += b"Content-Length: %d\r\n" % len(body)
    output = serve_bytes(authorized_app(node), [head + b"\r\n" + (body or b"")])
    [(response, content)] = parse(output, [method.encode()])
    return response.status_code, headers_of(response), content


def call(node: FakeNode, method: str, target: str, body: bytes | None = None) -> tuple[int, Any]:
    """Status and JSON of one request; None for an empty answer."""
    status, headers, content = raw(node, method, target, body)
    if not content:
        return status, None
    assert headers[b"content-type"] == b"application/json"
    return status, json.loads(content)


def error(node: FakeNode, method: str, target: str, body: bytes | None = None) -> tuple[int, str, str]:
    """Status, code and message of a request that fails."""
    status, answer = call(node, method, target, body)
    assert set(answer) == {"error"}
    return status, answer["error"]["code"], answer["error"]["message"]


def test_a_value_comes_back_as_it_was_put() -> None:
    node = FakeNode()
    value = bytes(range(256))
    assert call(node, "PUT", "/v1/keys/a", value) == (204, None)
    status, headers, content = raw(node, "GET", "/v1/keys/a")
    assert (status, content) == (200, value)
    assert headers[b"content-type"] == b"application/octet-stream"


def test_head_has_the_length_and_no_value() -> None:
    node = FakeNode()
    node.intake.data[b"a"] = b"12345"
    status, headers, content = raw(node, "HEAD", "/v1/keys/a")
    assert (status, headers[b"content-length"], content) == (200, b"5", b"")
    assert raw(node, "HEAD", "/v1/keys/b")[0] == 404


@pytest.mark.slow
@given(key=st.binary(max_size=40), lower=st.booleans())
def test_any_key_has_an_encoded_name(key: bytes, lower: bool) -> None:
    node = FakeNode()
    name = quote_from_bytes(key, safe="")
    if lower:
        name = re.sub("%..", lambda match: match.group().lower(), name)
    assert call(node, "PUT", f"/v1/keys/{name}", b"v") == (204, None)
    assert dict(node.intake.data) == {key: b"v"}


def test_a_key_may_look_like_a_route() -> None:
    node = FakeNode()
    for name, key in [("a%2Fwhy", b"a/why"), ("", b""), ("why", b"why"), ("%2e%2e", b".."), ("a+b", b"a+b")]:
        assert call(node, "PUT", f"/v1/keys/{name}", key) == (204, None)
        assert raw(node, "GET", f"/v1/keys/{name}")[2] == key
        assert node.intake.data[key] == key


def test_missing_keys_are_not_found() -> None:
    assert error(FakeNode(), "GET", "/v1/keys/a") == (404, "not_found", "there is no such key")


def test_collections_are_refused_by_name() -> None:
    node = FakeNode()
    node.intake.data.set(b"a").add(b"member")
    status, answer = call(node, "GET", "/v1/keys/a")
    assert status == 409
    assert answer["error"]["code"] == "wrong_type"
    assert answer["error"]["type"] == "set"
    assert "set" in answer["error"]["message"]


def test_delete_answers_the_same_whether_or_not_the_key_was_here() -> None:
    node = FakeNode()
    node.intake.data[b"a"] = b"1"
    assert call(node, "DELETE", "/v1/keys/a") == (204, None)
    assert call(node, "DELETE", "/v1/keys/a") == (204, None)
    assert dict(node.intake.data) == {}


@pytest.mark.parametrize("ttl", ["1", "60", "0060", str(TTL_SECONDS_MAX)])
def test_ttl_is_in_seconds(ttl: str) -> None:
    node = FakeNode()
    assert call(node, "PUT", f"/v1/keys/a?ttl={ttl}", b"v") == (204, None)
    assert node.intake.commands[0][0] == [b"SET", b"a", b"v", b"EX", b"%d" % int(ttl)]


@pytest.mark.parametrize(
    "query",
    ["ttl=", "ttl=0", "ttl=-1", "ttl=1.5", "ttl=x", f"ttl={TTL_SECONDS_MAX + 1}", "ttl=1&ttl=2", "tll=1", "ttl=9" * 50],
)
def test_a_wrong_ttl_writes_nothing(query: str) -> None:
    node = FakeNode()
    status, code, message = error(node, "PUT", f"/v1/keys/a?{query}", b"v")
    assert (status, code) == (400, "bad_request")
    assert "ttl" in message
    assert node.intake.commands == []


@pytest.mark.parametrize(
    ("query", "level"), [("", Level.LOCAL_QUORUM), *((f"?consistency={level.name}", level) for level in Level)]
)
def test_requests_become_commands_at_their_level(query: str, level: Level) -> None:
    node = FakeNode()
    target = f"/v1/keys/a{query}"
    assert call(node, "PUT", target, b"v") == (204, None)
    assert raw(node, "GET", target)[2] == b"v"
    assert call(node, "DELETE", target) == (204, None)
    assert node.intake.commands == [([b"SET", b"a", b"v"], level), ([b"GET", b"a"], level), ([b"DEL", b"a"], level)]


def test_a_level_is_named_in_any_case_and_combines_with_a_ttl() -> None:
    node = FakeNode()
    assert call(node, "PUT", "/v1/keys/a?ttl=5&consistency=all", b"v") == (204, None)
    assert node.intake.commands == [([b"SET", b"a", b"v", b"EX", b"5"], Level.ALL)]


@pytest.mark.parametrize("query", ["consistency=TWO", "consistency=", "consistency=ONE&consistency=ONE", "level=ONE"])
@pytest.mark.parametrize("method", ["GET", "PUT", "DELETE"])
def test_a_wrong_level_does_nothing(method: str, query: str) -> None:
    node = FakeNode()
    node.intake.data[b"a"] = b"old"
    assert error(node, method, f"/v1/keys/a?{query}", b"v" if method == "PUT" else None)[:2] == (400, "bad_request")
    assert dict(node.intake.data) == {b"a": b"old"}
    assert node.intake.commands == []


NOT_APPLIED = {"outcome": "not applied"}
ALIVE, RECEIVED = {"required": 2, "alive": 1}, {"received": 1, "required": 2}
ERRORS = [
    ("UNAVAILABLE too few (required 2, alive 1)", 503, "too_few_replicas", NOT_APPLIED | ALIVE),
    ("LOADING catching up", 503, "recovering", NOT_APPLIED | {"required": 2, "alive": 3}),
    ("READTIMEOUT no answer (received 1, required 2)", 504, "read_timeout", NOT_APPLIED | RECEIVED),
    ("WRITETIMEOUT written (received 1, required 2)", 504, "write_timeout", {"outcome": "unknown"} | RECEIVED),
    ("BEHIND it lacks (origin 07, wanted 6, held 5)", 504, "behind", NOT_APPLIED | {"origin": f"{7:016x}"}),
    ("STALE old (limit 20 ms: a 200 ms, b never)", 504, "stale", NOT_APPLIED | {"ages": {"a": 200, "b": None}}),
    ("UNAVAILABLE this node's clock is ahead, so", 503, "clock_ahead", NOT_APPLIED),
    ("OVERLOADED too much", 503, "overloaded", NOT_APPLIED),
    ("ERR the node's memory for requests is used up", 503, "overloaded", NOT_APPLIED),
    ("MISCONF Errors writing to the log: the store stopped", 503, "unavailable", {}),
    ("ERR stored data is damaged", 503, "unavailable", {}),
]


@pytest.mark.parametrize("method", ["GET", "PUT", "DELETE"])
def test_error_replies_become_errors_of_http(method: str) -> None:
    node = FakeNode()
    node.coordination.refusals.clear()
    for reply, status, code, details in ERRORS:
        node.intake.replies = [b"-%s\r\n" % reply.encode()]
        answer = call(node, method, "/v1/keys/a", b"v" if method == "PUT" else None)
        assert answer == (status, {"error": {"code": code, "message": reply.partition(" ")[2], **details}})
    assert node.coordination.refusals == {code: 1 for _, _, code, _ in ERRORS[:4]}


@pytest.mark.parametrize(("refusal", "then"), [(b"-WRONGTYPE x", b"+register"), (b"-SIBLINGS x", b"_")])
def test_a_get_starts_over_when_the_key_changes_between_its_commands(refusal: bytes, then: bytes) -> None:
    node = FakeNode()
    node.intake.data[b"a"] = b"new"
    node.intake.replies = [refusal + b"\r\n", then + b"\r\n"]
    assert raw(node, "GET", "/v1/keys/a")[::2] == (200, b"new")
    node.intake.replies = [refusal + b"\r\n", then + b"\r\n"] * 3
    assert error(node, "GET", "/v1/keys/a")[:2] == (504, "read_timeout")


@pytest.mark.parametrize("name", ["%", "%1", "a%zz", "%2"])
def test_broken_encodings_are_refused(name: str) -> None:
    assert error(FakeNode(), "GET", f"/v1/keys/{name}")[:2] == (400, "bad_request")


def test_limits_of_keys_and_values() -> None:
    node = FakeNode()
    assert call(node, "PUT", "/v1/keys/" + "%00" * KEY_BYTES_MAX, b"v") == (204, None)
    assert error(node, "PUT", "/v1/keys/" + "k" * (KEY_BYTES_MAX + 1), b"v")[:2] == (414, "key_too_long")
    head = b"PUT /v1/keys/a HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % (VALUE_BYTES_MAX + 1)
    [(response, _)] = parse(serve_bytes(authorized_app(node), [head]), [b"PUT"])
    assert response.status_code == 413


def test_the_bodies_under_way_share_a_budget() -> None:
    node = FakeNode()
    node.http_buffers = ByteBudget(1000)
    assert error(node, "PUT", "/v1/keys/a", b"x" * 1001)[:2] == (503, "overloaded")
    assert call(node, "PUT", "/v1/keys/a", b"x" * 1000) == (204, None)
    app = authorized_app(node)
    request = b"PUT /v1/keys/a HTTP/1.1\r\nHost: x\r\nContent-Length: 900\r\n\r\n"
    # The budget is given back: by a finished body, a refused one and a broken one alike.
    for pieces in ([request + b"x" * 900], [request + b"x" * 800], [request + b"x" * 900]):
        output = serve_bytes(app, pieces)
    assert output.startswith(b"HTTP/1.1 204")
    assert memory_shares(0).http_buffers >= VALUE_BYTES_MAX


def test_unknown_routes_and_methods_are_json_errors() -> None:
    node = FakeNode()
    for target in ("/nothing", "/v1", "/v1/status/", "/v2/keys/a", "/livez/x"):
        assert error(node, "GET", target)[:2] == (404, "not_found")
    assert "%2F" in error(node, "GET", "/v1/keys/a/b")[2]
    assert error(node, "POST", "/v1/keys/a", b"v")[:2] == (405, "method_not_allowed")
    assert error(node, "POST", "/metrics")[:2] == (405, "method_not_allowed")
    allowed = raw(node, "POST", "/v1/keys/a", b"v")[1][b"allow"].split(b", ")
    assert sorted(allowed) == [b"DELETE", b"GET", b"HEAD", b"PUT"]


def test_an_unexpected_failure_is_a_500_and_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    node = FakeNode()
    node.intake.execute = Mock(side_effect=ZeroDivisionError("on purpose"))  # type: ignore[method-assign]
    status, code, message = error(node, "GET", "/v1/keys/a")
    assert (status, code) == (500, "internal_error")
    assert "purpose" not in message
    assert "on purpose" in caplog.text


def test_health() -> None:
    node = FakeNode()
    assert call(node, "GET", "/livez") == (200, {"live": True})
    shown = {"ready": True, "reasons": [], "recovering": False, "recovering_from": []}
    assert call(node, "GET", "/readyz") == (200, shown)
    node.coordination.recovering = True
    node.reasons = ["the log can't be written"]
    shown = {"ready": False, "reasons": ["the log can't be written"], "recovering": True, "recovering_from": []}
    assert call(node, "GET", "/readyz") == call(node, "GET", "/readyz?draining=404") == (503, shown)
    node.state = "draining"
    assert [call(node, "GET", target)[0] for target in ("/readyz", "/readyz?draining=404")] == [503, 404]
    assert call(node, "GET", "/livez") == (200, {"live": True})


def test_status_and_metrics() -> None:
    node = FakeNode()
    assert call(node, "GET", "/v1/status") == (200, node.status())
    status, headers, content = raw(node, "GET", "/metrics")
    assert status == 200
    assert headers[b"content-type"].startswith(b"text/plain")
    assert b"\neverwrite_keys 7.0\n" in content


def test_why_names_regions_and_keeps_all_64_bits() -> None:
    node = FakeNode()
    node.intake.replies = [encode(msgspec.msgpack.encode(node.store.why(key))) for key in (b"a/\xff", b"text", b"long")]
    status, why = call(node, "GET", "/v1/keys/a%2F%FF/why")
    assert node.intake.commands == [([b"EW.EXPLAIN", b"a/\xff"], Level.ONE)]
    assert status == 200
    assert why["key"] == {"base64": "YS//"}
    assert why["value"] == {"base64": "/w=="}
    named = {"origin": "abcdef0123450001", "region": "us-east", "node": "us-east-0"}
    timestamp = str((1_700_000_000_000 << 16) | 5)
    assert why["visible"] == named | {"timestamp": timestamp, "physical_ms": 1_700_000_000_000, "logical": 5}
    assert why["context"] == [named | {"timestamp": timestamp}, {"origin": "0000000000000002", "timestamp": "3"}]
    assert why["lost"][0]["origin"] == "0000000000000002"
    assert call(node, "GET", "/v1/keys/text/why")[1]["key"] == {"text": "text"}
    assert call(node, "GET", "/v1/keys/long/why")[1]["value"] == {"bytes": 5000}


def test_the_page_lists_every_error_code() -> None:
    page = (ROOT / "docs" / "reference" / "http.md").read_text(encoding="utf-8")
    names = "transport/connection error_responses guard transport/limits specs data/value_operations routes/ring_routes"
    folder = ROOT / "server" / "services" / "web"
    sources = "".join((folder / f"{name}.py").read_text(encoding="utf-8") for name in names.split())
    errors = set(re.findall(r'\b([45]\d\d)[,:] "([a-z_]+)"', sources))
    assert len(errors) > 25
    assert errors <= set(re.findall(r"^\| (\d+) \| `(\w+)` \|", page, re.MULTILINE))


def test_the_openapi_document_describes_every_route() -> None:
    status, document = call(FakeNode(), "GET", "/openapi.json")
    operations = [each for methods in document["paths"].values() for each in methods.values()]
    assert (status, len({each["operationId"] for each in operations})) == (200, len(RULES))
    assert all(each["summary"] for each in operations)
    assert set(re.findall(r'"#/components/schemas/([^"]+)"', json.dumps(document))) == {
        *document["components"]["schemas"]
    }


class StoreNode(FakeNode):
    """A node with a real store below it."""

    def __init__(self, store: Database) -> None:
        super().__init__()
        self.store = self.intake.data = store  # type: ignore[assignment]


@pytest.fixture
def real(tmp_path: Path) -> Iterator[StoreNode]:
    """A node on an empty store."""
    with open_database(tmp_path / "store", durability="os") as store:
        yield StoreNode(store)


@pytest.mark.parametrize("key", [b"", b"a/why", bytes(range(256)), b"k" * KEY_BYTES_MAX])
def test_the_store_takes_every_key_that_is_let_through(real: StoreNode, key: bytes) -> None:
    target = f"/v1/keys/{quote_from_bytes(key, safe='')}"
    assert call(real, "PUT", target, b"value") == (204, None)
    assert real.store[key] == b"value"
    assert raw(real, "GET", target)[2] == b"value"
    assert call(real, "DELETE", target) == (204, None)
    assert error(real, "GET", target)[:2] == (404, "not_found")


@pytest.mark.slow
def test_the_store_takes_a_value_of_the_greatest_size(real: StoreNode) -> None:
    value = b"v" * VALUE_BYTES_MAX
    assert call(real, "PUT", "/v1/keys/a", value) == (204, None)
    assert real.store[b"a"] == value


def test_counters_read_as_decimal_text_and_collections_not_at_all(real: StoreNode) -> None:
    store: Any = real.store
    store.counter(b"counter").increment(-42)
    store.set(b"set").add(b"member")
    store.map(b"map")[b"field"] = b"value"
    assert raw(real, "GET", "/v1/keys/counter")[2] == b"-42"
    for kind in ("set", "map"):
        status, answer = call(real, "GET", f"/v1/keys/{kind}")
        assert (status, answer["error"]["code"], answer["error"]["type"]) == (409, "wrong_type", kind)
        assert call(real, "GET", f"/v1/keys/{kind}/why")[1]["type"] == kind
        assert call(real, "PUT", f"/v1/keys/{kind}", b"text") == (204, None)
        assert raw(real, "GET", f"/v1/keys/{kind}")[2] == b"text"


def test_siblings_are_listed_with_a_context_that_a_put_resolves() -> None:
    node, other = FakeNode(), open_store(4)
    data = node.intake.data
    for store, value in ((data, b"here"), (other, b"\xff")):
        store.set_policies({b"": "siblings"})
        store[b"k"] = value
    exchange(data, other)
    status, headers, content = raw(node, "GET", "/v1/keys/k")
    shown = {b"here": {"text": "here"}, b"\xff": {"base64": "/w=="}}
    values = [
        {
            "origin": f"{each.origin:016x}",
            "at_ms": each.timestamp >> 16,
            "timestamp": str(each.timestamp),
            "value": shown[each.value],
        }
        for each in data.siblings(b"k").values
    ]
    context = headers[b"x-everwrite-context"]
    assert (status, json.loads(content)) == (300, {"context": context.decode(), "values": values})
    put = b"PUT /v1/keys/k HTTP/1.1\r\nHost: x\r\nX-Everwrite-Context: %s\r\nContent-Length: 1\r\n\r\nv" % context
    assert serve_bytes(authorized_app(node), [put]).startswith(b"HTTP/1.1 204 ")
    assert raw(node, "GET", "/v1/keys/k")[::2] == (200, b"v")


def test_a_ttl_shows_as_a_deadline_and_a_put_without_one_removes_it(real: StoreNode) -> None:
    before = real.store.wall_ms()  # type: ignore[attr-defined]
    call(real, "PUT", "/v1/keys/a?ttl=1000", b"v")
    deadline = call(real, "GET", "/v1/keys/a/why")[1]["expires_at_ms"]
    assert deadline - before >= 1_000_000
    call(real, "PUT", "/v1/keys/a", b"v")
    assert call(real, "GET", "/v1/keys/a/why")[1]["expires_at_ms"] is None


def test_a_full_disk_refuses_writes_alone_and_is_measured() -> None:
    space = Space(at=1 << 30)
    with open_database("/db", "os", files=WatchedFiles(MemoryFiles(), space), background=False) as store:
        node = StoreNode(store)
        assert call(node, "PUT", "/v1/keys/a", b"old") == (204, None)
        space.at = 1
        large = b"v" * (1 << 20)
        status, code, message = error(node, "PUT", "/v1/keys/a", large)
        assert (status, code) == (507, "disk_full")
        assert "nothing was changed" in message
        assert raw(node, "GET", "/v1/keys/a")[2] == b"old"
        assert b"\neverwrite_read_only 1.0\n" in raw(node, "GET", "/metrics")[2]
        space.returned = True
        assert call(node, "PUT", "/v1/keys/a", large) == (204, None)
        assert b"\neverwrite_read_only 0.0\n" in raw(node, "GET", "/metrics")[2]


def test_without_writes_too_a_store_finds_that_there_is_space_again() -> None:
    space = Space(at=1 << 30)
    with open_database("/db", "os", files=WatchedFiles(MemoryFiles(), space), background=False) as store:
        space.at = 1
        with pytest.raises(everwrite.ReadOnlyError):
            store[b"a"] = b"v" * (1 << 20)
        space.returned = True
        eventually(lambda: store.maintain() or not store.statistics()["read_only"])


def test_a_closed_store_is_unavailable(real: StoreNode) -> None:
    real.store.close()  # type: ignore[attr-defined]
    assert error(real, "GET", "/v1/keys/a")[:2] == (503, "unavailable")
    assert error(real, "PUT", "/v1/keys/a", b"v")[:2] == (503, "unavailable")


def test_a_write_names_the_home_region_of_its_key() -> None:
    node = FakeNode()
    for key, token, status, home in (
        ("away", None, 204, b"apac"),
        ("away", b"x", 400, b"apac"),
        ("k", None, 204, None),
    ):
        found, headers, _ = raw(node, "PUT", f"/v1/keys/{key}%3A1", b"v", token=token)
        assert (found, headers.get(b"x-everwrite-home")) == (status, home)


def test_a_type_is_reinstated_by_a_command(real: StoreNode) -> None:
    assert error(real, "PUT", "/v1/keys/a?type=set", b"")[:2] == (409, "nothing_left")
    assert error(real, "PUT", "/v1/keys/a?type=max", b'[[{"text": "x"}, {"text": "y"}]]')[:2] == (400, "bad_request")
    assert call(real, "PUT", "/v1/keys/a?type=set", b'[[{"text": "member"}, {"text": ""}]]') == (204, None)
    assert set(real.intake.data.set(b"a")) == {b"member"}
    assert error(real, "PUT", "/v1/keys/a?type=set&replace=true", b"")[:2] == (409, "nothing_left")
    assert set(real.intake.data.set(b"a")) == {b"member"}
    assert call(real, "PUT", "/v1/keys/a?type=set&replace=true", b'[[{"text": "new"}, {"text": ""}]]') == (204, None)
    assert set(real.intake.data.set(b"a")) == {b"new"}


def test_a_request_of_a_session_is_told_what_it_has_seen() -> None:
    node = FakeNode()
    node.intake.data[b"k"] = b"v"
    node.intake.data.set(b"set:s").add(b"member")
    begun = raw(node, "GET", "/v1/keys/k", token=b"")
    assert (begun[0], begun[2]) == (200, b"v")
    token = begun[1][b"x-everwrite-token"]
    assert decode_token(token) == {7: 5}
    for method, path, status in (
        ("GET", "none", 404),
        ("PUT", "k", 204),
        ("DELETE", "k", 204),
        ("GET", "set%3As", 409),
    ):
        answer = raw(node, method, f"/v1/keys/{path}", token=encode_token({7: 1}))
        assert (answer[0], decode_token(answer[1][b"x-everwrite-token"])) == (status, {7: 5})
    assert b"x-everwrite-token" not in raw(node, "GET", "/v1/keys/k")[1]


def test_tokens_are_merged_and_not_returned_with_an_error_of_the_server() -> None:
    node = FakeNode()
    node.intake.replies = [b"-BEHIND it lacks (origin 07, wanted 6, held 5)\r\n"]
    several = encode_token({7: 6}) + b"," + encode_token({7: 2})
    status, headers, content = raw(node, "PUT", "/v1/keys/k", b"v", token=several)
    assert (status, node.intake.options[0], b"x-everwrite-token" in headers) == (504, {7: 6}, False)
    status, _, content = raw(node, "GET", "/v1/keys/k", token=b"nonsense")
    assert (status, json.loads(content)["error"]["code"]) == (400, "bad_token")


def test_a_read_may_bound_how_old_it_is() -> None:
    node = FakeNode()
    node.intake.data[b"k"] = b"v"
    status, headers, content = raw(node, "GET", "/v1/keys/k?max_staleness=200ms")
    assert (status, headers[b"x-everwrite-age"], content) == (200, b"apac=41, eu-west=35", b"v")
    assert node.intake.options[1] == 200
    for wrong in ("0", "soon", "3600001"):
        assert error(node, "GET", f"/v1/keys/k?max_staleness={wrong}")[:2] == (400, "bad_request")


@pytest.mark.trio
async def test_a_stalled_upload_makes_room_for_a_small_one():
    payers = []
    budget = ByteBudget(1000, lambda _event, host: payers.append(host))

    def upload(host, size, *, stalls):
        async def stream():
            yield b"x" * size
            if stalls:
                await trio.sleep_forever()

        return _read_body(budget, SimpleNamespace(client=SimpleNamespace(host=host), stream=stream), 1000)

    async def stall():
        with pytest.raises(ApiError, match="values being received"):
            await upload("stalled", 990, stalls=True)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(stall)
        await trio.testing.wait_all_tasks_blocked()
        assert await upload("other", 20, stalls=False) == b"x" * 20
    assert (payers, len(await upload("other", 1000, stalls=False))) == (["stalled"], 1000)
