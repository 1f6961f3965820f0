"""The ring over HTTP and on the command line: what is shown, planned, changed and refused."""

from __future__ import annotations

import dataclasses
import json
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import pytest
import trio
import trio.testing

from everwrite.crdt.placement import PlacementRule
from everwrite.server.common.placement.ring import Assignment, Phase, RingNode, initial_ring
from everwrite.server.control.rings.ring_changes import APPLY_SECONDS_MAX
from everwrite.server.replication.protocol.effects import LeadersChanged
from everwrite.server.services.web.app import make_app
from everwrite.server.services.web.bodies import BODY_BYTES_MAX
from everwrite.server.tools.cmdline import cli
from everwrite.server.tools.cmdline import ring as ring_command
from tests.support.doubles.fake_node import FakeNode
from tests.support.http import parse, serve_bytes

ADD_D = {"add": [{"name": "d", "address": "d:1"}]}


def call(node: FakeNode, method: str, target: str, body: bytes = b"") -> tuple[int, Any]:
    """Status and JSON of one request."""
    head = f"{method} {target} HTTP/1.1\r\nHost: x\r\nContent-Length: {len(body)}\r\n\r\n".encode()
    [(response, content)] = parse(serve_bytes(make_app(node), [head + body]), [method.encode()])
    return response.status_code, json.loads(content)


def post(node: FakeNode, what: str, change: object) -> tuple[int, Any]:
    return call(node, "POST", f"/v1/ring/{what}", json.dumps(change).encode())


def test_a_ring_is_shown_with_what_its_nodes_say() -> None:
    node = FakeNode()
    status, found = call(node, "GET", "/v1/ring")
    assert status == 200
    assert (found["region"], found["epoch"], found["partitions"], found["replication_factor"]) == ("eu", 1, 16, 2)
    assert found["sharded"] is True
    assert found["change"] is None
    a, b, c = found["nodes"]
    assert [each["name"] for each in found["nodes"]] == ["a", "b", "c"]
    assert (b["address"], b["weight"], b["rack"], b["roles"]) == ("b:1", 2.0, "r1", ["data"])
    assert (a["alive"], a["epoch"], a["leaving"]) == (True, 1, False)
    assert a["filled"] == a["partitions"]
    assert b["filled"] == b["partitions"] - 1
    assert (c["alive"], c["epoch"], c["filled"]) == (False, None, None)
    assert sum(each["partitions"] for each in found["nodes"]) == 32


def test_a_change_under_way_is_shown() -> None:
    node = FakeNode()
    status, found = post(node, "apply", ADD_D | {"remove": ["c"]})
    assert status == 200
    change = found["change"]
    assert (change["target"], change["leaving"], change["moving"]) == (["a", "b", "d"], ["c"], [])
    assert change["partitions_left"] >= 1
    assert change["replicas_left"] == change["partitions_left"]
    assert [each["leaving"] for each in found["nodes"]] == [False, False, True, False]
    ring = node.ring.ring
    assert ring is not None
    moves = list(ring.assignments)
    moves[0] = Assignment(("a", "c"), ("a", "d"), Phase.SWITCHING, 2)
    moves[1] = Assignment(("a", "c"), ("a", "d"), Phase.JOINING, 2)
    node.ring.ring = dataclasses.replace(ring, assignments=tuple(moves))
    moving = call(node, "GET", "/v1/ring")[1]["change"]["moving"]
    assert moving == [
        {"partition": 0, "phase": "SWITCHING", "current": ["a", "c"], "next": ["a", "d"]},
        {"partition": 1, "phase": "JOINING", "current": ["a", "c"], "next": ["a", "d"]},
    ]


def test_a_plan_shows_what_would_move_and_changes_nothing() -> None:
    node = FakeNode()
    before = node.ring.ring
    status, found = post(node, "plan", ADD_D)
    assert status == 200
    assert node.ring.ring is before
    assert not node.ring.requests
    by_name = {each["name"]: each for each in found["nodes"]}
    assert by_name["d"]["partitions"] == 0
    assert by_name["d"]["gains"] == found["replicas"] == found["partitions"] == len(found["moves"])
    assert by_name["d"]["bytes"] == found["bytes"] == 1000 * found["replicas"]
    assert sum(each["loses"] for each in found["nodes"]) == found["replicas"]
    assert all(move["gains"] == ["d"] for move in found["moves"])
    node.ring.bytes = None
    assert post(node, "plan", ADD_D)[1]["bytes"] is None


@pytest.mark.parametrize(
    ("names", "slots", "regroup", "groups"),
    [
        ("ab", True, False, [1, 1, 2, 2]),
        ("ab", False, False, [None] * 4),
        ("abc", True, False, [None] * 4),
        ("abc", False, True, [1, 1, 2, 2]),
    ],
)
def test_groups_form_on_request_or_when_slots_are_first_sharded(
    names: str, slots: bool, regroup: bool, groups: list[int | None]
) -> None:
    node = FakeNode()
    node.ring.ring = initial_ring("eu", [RingNode(name, f"{name}:1") for name in names], 16, 2)
    node.ring.placement = PlacementRule(4, slots=slots)
    added = [{"name": name, "address": f"{name}:1"} for name in "abcd" if name not in names]
    planned = post(node, "plan", {"add": added, "regroup": regroup})[1]
    applied = post(node, "apply", {"add": added, "regroup": regroup})[1]
    assert sorted((each.get("group") for each in applied["nodes"]), key=str) == groups
    assert planned["replicas"] == applied["change"]["replicas_left"]


def test_a_change_is_made_as_the_body_says() -> None:
    node = FakeNode()
    change = {
        "add": [{"name": "d", "address": "d:1", "weight": 2, "rack": "r2", "roles": ["data", "api"]}],
        "replace": [{"old": "c", "new": {"name": "e", "address": "e:1"}}],
        "weights": {"a": 0.5},
    }
    assert post(node, "apply", change)[0] == 200
    ring = node.ring.ring
    assert ring is not None
    assert ring.epoch == 2
    assert ring.target == ("a", "b", "d", "e")
    assert (ring.nodes["d"].weight, ring.nodes["d"].rack, ring.nodes["d"].roles) == (2.0, "r2", ("data", "api"))
    assert ring.nodes["a"].weight == 0.5
    assert not node.ring.requests


@pytest.mark.parametrize("what", ["plan", "apply"])
@pytest.mark.parametrize(
    ("body", "status", "complaint"),
    [
        (b"", 400, "not a valid ring change"),
        (b"{}", 400, "names no change"),
        (b'{"ad": []}', 400, "unknown field `ad`"),
        (b'{"add": [{"name": "d"}]}', 400, "missing required field `address`"),
        (b'{"add": [{"name": "d", "address": ""}]}', 400, "length >= 1"),
        (b'{"weights": {"a": "x"}}', 400, "Expected `float`"),
        (b'{"remove": ["x"]}', 409, "x can't be removed: the nodes are a, b, c"),
        (b'{"remove": ["a", "b"]}', 409, "1 data node would be left"),
        (b'{"add": [{"name": "d", "address": "d"}]}', 409, "must be HOST:PORT"),
        (b'{"weights": {"a": 0}}', 409, "weight 0.0"),
        (b" " * (BODY_BYTES_MAX + 1), 400, "at most 65536 bytes"),
    ],
)
def test_a_change_that_cant_be_is_refused(what: str, body: bytes, status: int, complaint: str) -> None:
    node = FakeNode()
    before = node.ring.ring
    found, answer = call(node, "POST", f"/v1/ring/{what}", body)
    assert found == status
    assert complaint in answer["error"]["message"]
    assert answer["error"]["code"] == {400: "bad_request", 409: "ring_refused"}[status]
    assert node.ring.ring == before
    assert not node.ring.requests


def test_a_node_without_a_ring_says_so() -> None:
    node = FakeNode()
    node.ring.ring = None
    for method, target in (("GET", "/v1/ring"), ("POST", "/v1/ring/plan"), ("POST", "/v1/ring/apply")):
        status, answer = call(node, method, target, json.dumps(ADD_D).encode())
        assert (status, answer["error"]["code"]) == (503, "no_ring")


def test_a_change_that_nobody_agrees_on_has_an_unknown_outcome() -> None:
    node = FakeNode()
    node.ring.undecided = True
    body = json.dumps(ADD_D).encode()
    sent: list[Any] = []
    messages = [{"type": "http.request", "body": body, "more_body": False}]
    scope = {
        "type": "http", "asgi": {"version": "3.0"}, "http_version": "1.1", "method": "POST", "scheme": "http",
        "path": "/v1/ring/apply", "raw_path": b"/v1/ring/apply", "query_string": b"", "headers": [],
    }  # fmt: skip

    async def receive() -> Any:
        return messages.pop(0)

    async def send(message: Any) -> None:
        sent.append(message)

    async def main() -> float:
        await make_app(node)(scope, receive, send)
        return trio.current_time()

    clock = trio.testing.MockClock(autojump_threshold=0)
    began = clock.current_time()
    assert trio.run(main, clock=clock) - began >= APPLY_SECONDS_MAX
    assert sent[0]["status"] == 504
    error = json.loads(sent[1]["body"])["error"]
    assert (error["code"], error["outcome"]) == ("ring_undecided", "unknown")
    assert not node.ring.requests


# ---- the command ----


class Served:
    """A node's HTTP on a port of its own, and `everwrite ring` run against it."""

    def __init__(self, patch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
        self.node = FakeNode()
        self.asked: list[str] = []
        self._patch, self._capsys = patch, capsys
        served = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                served.asked.append(f"{self.command} {self.path}")
                body = self.rfile.read(int(self.headers.get("content-length", 0)))
                status, answer = call(served.node, self.command, self.path, body)
                self.send_response(status)
                self.end_headers()
                self.wfile.write(json.dumps(answer).encode())

            do_POST = do_GET

            def log_message(self, format: str, *args: Any) -> None:
                pass

        self.server = HTTPServer(("127.0.0.1", 0), Handler)
        self.address = f"127.0.0.1:{self.server.server_port}"

    def run(self, *arguments: str) -> tuple[int, str, str]:
        """Exit status, standard output, standard error."""
        self._patch.setattr(sys, "argv", ["everwrite", "ring", *arguments, "--node", self.address])
        with pytest.raises(SystemExit) as caught:
            cli.main()
        assert isinstance(caught.value.code, int)
        return caught.value.code, *self._capsys.readouterr()


@pytest.fixture
def served(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Iterator[Served]:
    served = Served(monkeypatch, capsys)
    thread = threading.Thread(target=served.server.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    yield served
    served.server.shutdown()
    thread.join()
    served.server.server_close()


def test_the_command_shows_a_ring(served: Served) -> None:
    status, out, err = served.run("show")
    assert (status, err) == (0, "")
    lines = out.splitlines()
    assert lines[0] == "region eu: ring 1, 16 partitions, 2 replicas"
    assert " ".join(lines[1].split()) == "node address weight rack roles partitions filled leads epoch state"
    assert lines[3].split()[:5] == ["b", "b:1", "2", "r1", "data"]
    assert lines[4].split()[-4:] == ["-", "-", "not", "heard"]
    assert lines[5:] == ["placement: hash-tags, pinned 'orders:'", "no leaders: leases are not active in this region"]
    shown = json.loads(served.run("show", "--output=json")[1])
    assert shown == call(served.node, "GET", "/v1/ring")[1]


@pytest.mark.parametrize(
    ("leaders", "led", "leader", "vacant", "summary"),
    [
        (LeadersChanged(True, leading=0xFFFF), [16, 0, 0], "a", 0, ["leader: a"]),
        (LeadersChanged(True, leaders=(("b", 0xFFFF),)), [0, 16, 0], "b", 0, ["leader: b"]),
        (LeadersChanged(True, leading=0x000F, leaders=(("b", 0xFFF0),)), [4, 12, 0], None, 0, []),
        (LeadersChanged(True, leading=0x000F, relays=(("b", 0xFFF0),)), [4, 0, 0], None, 0, []),
        (LeadersChanged(True, leading=0x000F), [4, 0, 0], None, 12, ["partitions without a leader: 12"]),
    ],
)
def test_leaders_are_shown(
    served: Served, leaders: LeadersChanged, led: list[int], leader: str | None, vacant: int, summary: list[str]
) -> None:
    served.node.ring.leaders = leaders
    found = json.loads(served.run("show", "--output=json")[1])
    assert (found["leases_active"], found["leader"], found["partitions_without_leader"]) == (True, leader, vacant)
    assert [node["partitions_led"] for node in found["nodes"]] == led
    lines = served.run("show")[1].splitlines()
    assert [int(line.split()[7]) for line in lines[2:5]] == led
    assert lines[6:] == summary


def test_the_command_plans(served: Served) -> None:
    status, out, _ = served.run("plan", "--add", "d=d:1,weight=2,rack=r2,roles=data+api")
    assert status == 0
    assert "replicas of" in out.splitlines()[0]
    assert "bytes" in out.splitlines()[0]
    table, traffic = out.split("\n\n")
    assert [line.split()[0] for line in table.splitlines()[1:]] == ["node", "a", "b", "c", "d"]
    assert "No command with keys in several partitions" in traffic
    found = json.loads(served.run("plan", "--replace", "c=d=d:1", "--output", "json")[1])
    assert {tuple(move["loses"]) for move in found["moves"]} == {("c",)}
    assert served.node.ring.ring is not None
    assert served.node.ring.ring.epoch == 1


def test_a_plan_lists_the_commands_that_it_would_break(served: Served) -> None:
    keys = [{"text": "cart\x1b"}, {"base64": "/w=="}]
    item = {"database": 1, "command": "MULTI", "calls": 40, "seconds_ago": 3, "keys": keys}
    served.node.traffic = {"items": [item], "missing": ["eu/c"]}
    lines = served.run("plan", "--add", "d=d:1")[1].splitlines()
    assert "would get CROSSSLOT from now on" in lines[-7]
    assert lines[-5].split() == ["1", "MULTI", "40", "3", "s", "ago", '"cart\\u001b"', "base64:/w=="]
    assert lines[-2].startswith("MGET, MSET, DEL and EXISTS will be atomic only")
    assert lines[-1].startswith("The traffic of eu/c is unknown")
    assert "until the partitions have moved" in served.run("plan", "--replace", "c=d=d:1")[1]
    unmoved = json.loads(served.run("plan", "--add", "d=d:1,roles=api", "--output", "json")[1])
    assert (unmoved["splits_replica_sets"], unmoved["multi_key_traffic"]) == (False, None)
    served.node.ring.ring = initial_ring("eu", map(RingNode, "abc"), 16, 3)
    assert "CROSSSLOT" not in served.run("plan", "--replace", "c=d=d:1")[1]


def test_the_command_pins(served: Served) -> None:
    assert served.run("pin", "--database=2", "--bucket=jobs:")[:2] == (
        0,
        "placement: hash-tags, pinned 'jobs:', pinned 'orders:', pinned database 2\n",
    )
    for arguments, complaint in [
        ((), "name what to pin"),
        (["--bucket="], "length"),
        (["--bucket=" + "x" * 129], "128"),
    ]:
        status, _, error = served.run("pin", *arguments)
        assert status != 0
        assert complaint in error


def test_the_command_changes_a_ring(served: Served) -> None:
    status, out, _ = served.run(
        "apply", "--add", "d=d:1,weight=2,rack=r2,roles=data+api", "--remove=a", "--weight", "b=1.5",
        "--replace", "c=e=[::1]:7",
    )  # fmt: skip
    assert status == 0
    assert "rebalancing to b, d, e" in out.splitlines()[-1]
    ring = served.node.ring.ring
    assert ring is not None
    assert ring.target == ("b", "d", "e")
    assert (ring.nodes["d"].weight, ring.nodes["d"].rack, ring.nodes["d"].roles) == (2.0, "r2", ("data", "api"))
    assert (ring.nodes["b"].weight, ring.nodes["e"].address) == (1.5, "[::1]:7")


def test_the_command_waits_until_the_change_is_done(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    looks = 0

    def sleep(_seconds: float) -> None:
        nonlocal looks
        looks += 1
        ring = served.node.ring.ring
        if looks == 3 and ring is not None:
            object.__setattr__(ring, "target", None)

    monkeypatch.setattr(ring_command.time, "sleep", sleep)
    status, out, err = served.run("apply", "--weight=a=2", "--wait", "--output=json")
    assert status == 0
    assert json.loads(out)["change"] is None
    assert served.asked == ["POST /v1/ring/apply", *["GET /v1/ring"] * 3]
    assert len(err.splitlines()) == 1  # the same progress isn't said again
    assert "partitions left" in err


@pytest.mark.parametrize(
    ("arguments", "status", "complaint"),
    [
        (["apply", "--remove=x"], 1, "x can't be removed"),
        (["plan", "--remove=x"], 1, "x can't be removed"),
        (["apply"], 2, "give a change"),
        (["apply", "--add=d"], 2, "must be NAME=HOST:PORT"),
        (["apply", "--replace=a=d"], 2, "must be NAME=HOST:PORT"),
        (["apply", "--add=d=d:1,size=2"], 2, "the attributes are weight, rack and roles"),
        (["apply", "--add=d=d:1,weight=x"], 2, "'x' must be a number"),
        (["apply", "--weight=a=nan"], 2, "'nan' must be a number"),
        (["apply", "--weight=a"], 2, "'' must be a number"),
    ],
)
def test_the_command_says_what_is_wrong(served: Served, arguments: list[str], status: int, complaint: str) -> None:
    found, out, err = served.run(*arguments)
    assert (found, out) == (status, "")
    assert complaint in " ".join(err.split())


def test_the_command_says_whom_it_cant_reach(served: Served) -> None:
    served.address = "127.0.0.1:1"
    status, _, err = served.run("show")
    assert status == 1
    assert "no answer from 127.0.0.1:1" in err
    served.address = "here"
    assert served.run("show")[0] == 2


def test_the_command_says_what_a_fill_waits_for(served: Served) -> None:
    served.node.ring.being_filled = [
        {"partition": 3, "filled_from": ["a"], "needed": 2, "waits_for": ["b", "c"], "under_way": False},
        {"partition": 7, "filled_from": [], "needed": 1, "waits_for": ["b"], "under_way": True},
    ]
    out = served.run("show")[1]
    assert out.splitlines()[-2:] == [
        "this node bootstraps partition 3 (waiting): copied from a, needs 2, next b or c",
        "this node bootstraps partition 7 (under way): copied from none, needs 1, next b",
    ]
