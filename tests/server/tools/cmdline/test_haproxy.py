"""What nodes tell HAProxy, and what is written for it."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import msgspec
import pytest
import trio

from everwrite.errors import UnreachableError
from everwrite.server.common.placement.ring import RingNode, initial_ring
from everwrite.server.common.settings.node_config import NodeConfig
from everwrite.server.control.region_health.agent_check import AgentCheck, line
from everwrite.server.control.region_health.endpoints import own_listeners
from everwrite.server.control.region_health.health import Finding, HealthReport, State
from everwrite.server.control.region_health.listeners import AddressBook, Listeners, Question
from everwrite.server.tools.cmdline.traffic import haproxy
from tests.cluster.processes import program
from tests.server.services.web.test_app import call, error
from tests.server.tools.cmdline.test_cli import Command
from tests.support.doubles.fake_node import FakeNode

# ---- agent-check ----


class Checked(SimpleNamespace):
    """A node that is well: its region has two."""

    def __init__(self) -> None:
        nodes = [RingNode(name, "h:1", 1.0, "", ("data",)) for name in ("eu-0", "eu-1")]
        super().__init__(
            config=SimpleNamespace(region="eu", node="eu-0"),
            state="ready",
            store=SimpleNamespace(read_only_because=None),
            drains=dict[str, str](),
            states={"eu": State.HEALTHY, "us": State.UNHEALTHY},
            reasons=list[str](),
            ring=SimpleNamespace(ring=initial_ring("eu", nodes, 16, 3)),
        )
        self.health = SimpleNamespace(found=(Finding.WELL, ()), share=1.0, health=SimpleNamespace(states=self._states))
        self.homes = SimpleNamespace(drained=lambda: self.drains)

    def _states(self) -> Any:
        return self.states

    def ready_reasons(self) -> list[str]:
        reasons: list[str] = self.reasons
        return reasons


def change(**changes: Any) -> Callable[[Checked], None]:
    """Set attributes, by dotted paths with `__` for the dots."""

    def make(node: Checked) -> None:
        for path, value in changes.items():
            *way, name = path.split("__")
            target: Any = node
            for step in way:
                target = getattr(target, step)
            setattr(target, name, value)

    return make


@pytest.mark.parametrize(
    ("made", "answer"),
    [
        (change(), b"up ready 100%\n"),
        (change(health__found=(Finding.PARTIAL, ("a disk is slow",))), b"up ready 50%\n"),
        (change(health__share=0.25), b"up ready 25%\n"),
        (change(health__share=0.001), b"up ready 1%\n"),
        (change(health__share=0.0), b"up drain #its operator has taken it out of service\n"),
        (change(drains={"eu": "us"}), b"up drain #region eu is drained to us\n"),
        (change(drains={"us": "eu"}), b"up ready 100%\n"),
        (change(state="draining", reasons=["it is shutting down"]), b"up drain #it is shutting down\n"),
        (change(config__node="eu-2"), b"up drain #it is not a member of its region's ring\n"),
        (change(ring__ring=None), b"up drain #it is not a member of its region's ring\n"),
        (change(state="failed", reasons=["the store has failed: x"]), b"down #the store has failed: x\n"),
        (change(store__read_only_because=OSError("disk\r\nfull")), b"down #disk full\n"),
        (change(reasons=["catching up", "no quorum"]), b"down #catching up; no quorum\n"),
        (change(health__found=(Finding.DOWN, ("a", "b\u00e9"))), b"down #a; b?\n"),
        (change(states={"eu": State.RECOVERING}), b"up ready 10%\n"),
    ],
)
def test_a_node_tells_how_it_is(made: Callable[[Checked], None], answer: bytes) -> None:
    node = Checked()
    asked = AgentCheck(node, now=0.0)
    assert asked.answer(100.0) == b"up ready 100%\n"
    made(node)
    assert asked.answer(101.0) == answer


def test_who_was_out_of_service_gets_clients_little_by_little() -> None:
    node = Checked()
    asked = AgentCheck(node, now=0.0)
    assert [asked.answer(now) for now in (0.0, 30.0, 60.0)] == [b"up ready %d%%\n" % part for part in (10, 50, 100)]
    node.reasons = ["catching up"]
    assert asked.answer(70.0).startswith(b"down")
    node.reasons = []
    assert [asked.answer(now) for now in (71.0, 100.0)] == [b"up ready 10%\n", b"up ready 50%\n"]


def test_an_answer_is_one_line_of_a_bounded_length() -> None:
    told = line(down="up ready 100%\n" * 1000)
    assert (told.count(b"\n"), told[-1:], told[:5], len(told) < 300) == (1, b"\n", b"down ", True)


def test_every_asker_gets_the_answer_whatever_he_sends() -> None:
    async def run() -> None:
        async with trio.open_nursery() as nursery:
            [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
            nursery.start_soon(AgentCheck(Checked(), trio.current_time()).run, [listener])
            for sent in (b"", b"eu-0\n", b"x" * 100_000):
                async with await trio.open_tcp_stream(*listener.socket.getsockname()) as stream:
                    if sent:
                        await stream.send_all(sent)
                    await stream.send_eof()
                    assert b"".join([piece async for piece in stream]) == b"up ready 10%\n"
            nursery.cancel_scope.cancel()

    trio.run(run)


def test_an_operator_sets_the_share_of_a_node() -> None:
    node = FakeNode()
    assert call(node, "GET", "/v1/share") == (200, {"share": 1.0})
    assert call(node, "POST", "/v1/share", b'{"share": 0.25}') == (200, {"share": 0.25})
    for body in (b"", b"{}", b'{"share": 1.1}', b'{"share": -1}', b'{"share": "0"}', b'{"share": 0, "node": "x"}'):
        assert error(node, "POST", "/v1/share", body)[:2] == (400, "bad_request")
    node.health.agent_check = False
    assert error(node, "POST", "/v1/share", b'{"share": 0}')[:2] == (409, "no_agent_check")
    assert call(node, "GET", "/v1/share") == (200, {"share": 0.25})


# ---- where nodes take clients ----


@pytest.mark.parametrize(
    ("host", "agent_check", "listeners"),
    [
        ("127.0.0.1", "", Listeners("127.0.0.1:1", "127.0.0.1:2", "")),
        ("0.0.0.0", "0.0.0.0:3", Listeners(":1", ":2", ":3")),
        ("::", "[::]:3", Listeners(":1", ":2", ":3")),
        ("::1", "db.example:3", Listeners("[::1]:1", "[::1]:2", "db.example:3")),
    ],
)
def test_an_address_that_is_everywhere_has_no_host(host: str, agent_check: str, listeners: Listeners) -> None:
    found = own_listeners(NodeConfig(host=host, agent_check=agent_check), {"redis": 1, "http": 2})
    assert msgspec.structs.replace(found, clients="") == listeners


def test_who_asks_says_where_he_takes_clients() -> None:
    asked = AddressBook("eu", "eu-0")
    asked.own = Listeners("h:1", "h:2")
    asked.heard(Question("eu", "api-0", Listeners("h:3", "h:4", "h:5"), stores=False))
    assert asked.shown() == [
        {"region": "eu", "node": "api-0", "redis": "h:3", "http": "h:4", "agent_check": "h:5", "clients": ""},
        {"region": "eu", "node": "eu-0", "redis": "h:1", "http": "h:2", "agent_check": "", "clients": ""},
    ]
    asked.heard(Question("eu", "eu-0", Listeners("h:6", "h:7"), stores=False))
    assert asked.own == Listeners("h:1", "h:2")


def test_who_still_runs_where_a_node_was_before_doesnt_say_where_it_is() -> None:
    """What comes with a question of a node with data: it is asked itself, over the link to where it is."""
    asked = AddressBook("eu", "eu-0")
    asked.note(("eu", "eu-1"), Listeners("new:1", "new:2"))
    asked.heard(Question("eu", "eu-1", Listeners("old:1", "old:2")))
    assert [each["redis"] for each in asked.shown()] == ["new:1"]


def test_reports_of_other_versions_are_read() -> None:
    earlier = ["eu", "eu-0", True, 0, [], 0.0, {}, {}]
    read = msgspec.msgpack.decode(msgspec.msgpack.encode(earlier), type=HealthReport)
    assert read.listeners is None
    later = msgspec.msgpack.encode(
        [*earlier, ["h:1", "h:2", "", "h:3", "", "", "of a later version"], {}, [], {}, [], [], [], False, False, 1]
    )
    assert msgspec.msgpack.decode(later, type=HealthReport).listeners == Listeners("h:1", "h:2", clients="h:3")


# ---- the configuration ----


def ring_node(name: str, address: str = "10.0.0.1:7381", **more: Any) -> dict[str, Any]:
    return {"name": name, "address": address, "weight": 1.0, "roles": ["data"], "alive": True, **more}


def told(node: str, host: str = "", port: int = 7379, agent_check: str = "", region: str = "eu") -> dict[str, str]:
    return {
        "region": region, "node": node, "redis": f"{host}:{port}", "http": f"{host}:{port + 1}",
        "agent_check": agent_check,
    }  # fmt: skip


class Result(NamedTuple):
    """What a command has come to."""

    exit_code: int
    stdout: str
    stderr: str


Asked = Callable[..., Result]


@pytest.fixture
def written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Asked:
    """Run the command beside nodes that know these listeners, by their HTTP addresses; the first one is asked."""

    def run(nodes: list[dict[str, Any]], known: dict[str, list[dict[str, str]]], *words: str) -> Result:
        def call(address: str, _method: str, path: str) -> Any:
            if address not in known:
                raise UnreachableError(f"no answer from {address}")
            return {"region": "eu", "epoch": 3, "nodes": nodes} if path == "/v1/ring" else known[address]

        monkeypatch.setattr(haproxy, "call_node", call)
        command = Command(tmp_path, monkeypatch, capsys)
        return Result(*command.run("config", "haproxy", f"--node={next(iter(known))}", *words))

    return run


def server_lines(result: Result, backend: str) -> list[str]:
    """The servers of a backend, without what all have."""
    block = result.stdout.partition(f"\nbackend {backend}\n")[2].partition("\n\n")[0]
    return [line.strip() for line in block.splitlines() if line.strip().startswith("server ")]


def test_haproxy_takes_whatever_addresses_and_weights_nodes_have(written: Asked, tmp_path: Path) -> None:
    nodes = [ring_node("a", "localhost:1", weight=0.001), ring_node("b", "[::1]:1", weight=1000.0), ring_node("c")]
    listeners = [told("a", agent_check=":7"), told("b", agent_check="[::1]:7"), told("c", "10.0.0.3", 1, "10.0.0.4:7")]
    result = written(nodes, {"h:1": listeners}, "--host=::1", "--resp=1000", "--http=1001")
    assert (result.exit_code, result.stderr) == (0, "")
    lines = server_lines(result, "everwrite-redis-fit")
    same = "on-marked-down shutdown-sessions agent-check"
    assert lines == [
        f"server a localhost:7379 weight 1 check port 7380 {same} agent-port 7",
        f"server b [::1]:7379 weight 200 check port 7380 {same} agent-port 7",
        f"server c 10.0.0.3:1 weight 1 check port 2 {same} agent-addr 10.0.0.4 agent-port 7",
    ]
    assert "bind [::1]:1000\n" in result.stdout
    file = tmp_path / "haproxy.cfg"
    file.write_text(result.stdout)
    checked = subprocess.run(
        [program("haproxy", "haproxy"), "-c", "-f", file], capture_output=True, text=True, check=False
    )
    assert (checked.returncode, "WARNING" in checked.stderr) == (0, False), checked.stderr


def test_haproxy_keeps_resolving_the_names_that_dns_knows(written, tmp_path, monkeypatch):
    monkeypatch.setattr(haproxy, "HOSTS_FILE", tmp_path / "hosts")
    haproxy.HOSTS_FILE.write_text("10.0.0.2 B.example  # a.example\n")
    hosts = {"a": "a.example", "b": "b.example", "c": "short", "d": "10.0.0.4"}
    cluster = [ring_node(name, f"{host}:7381") for name, host in hosts.items()], {"h:1": [told(name) for name in hosts]}
    result = written(*cluster)
    assert "\nresolvers dns\n" in result.stdout
    for backend in ("redis-fit", "redis-any", "http-fit", "http-any"):
        lines = server_lines(result, f"everwrite-{backend}")
        assert ["resolvers dns" in line for line in lines] == [True, False, False, False]
    assert "resolvers" not in written(*cluster, "--no-resolve").stdout


def test_a_node_without_data_has_others_say_what_it_lacks(written: Asked) -> None:
    nodes = [ring_node("api-0", roles=["api"]), ring_node("api-1", roles=["api"]), ring_node("dead"), ring_node("eu-0")]
    near = [told("api-0"), told("dead", "10.0.0.7"), told("eu-0", "10.0.0.8"), told("us-0", region="us")]
    known = {"h:1": near, "10.0.0.8:7380": [*near, told("api-1", "10.0.0.9")]}
    result = written(nodes, known)
    assert (result.exit_code, result.stderr) == (0, "")
    servers = [line.split()[1:3] for line in server_lines(result, "everwrite-http-any")]
    assert servers == [
        ["api-0", "10.0.0.1:7380"], ["api-1", "10.0.0.9:7380"], ["dead", "10.0.0.7:7380"], ["eu-0", "10.0.0.8:7380"],
    ]  # fmt: skip


def test_a_node_that_nobody_knows_is_left_out_and_named(written: Asked) -> None:
    nodes = [ring_node("eu-0"), ring_node("eu-1"), ring_node("eu-2", address=""), ring_node("eu-3")]
    bad = told("eu-3") | {"redis": "h:1\nserver mine"}
    result = written(nodes, {"h:1": [told("eu-0"), told("eu-2"), bad]})
    assert result.exit_code == 0
    assert "client addresses are unknown: eu-1, eu-2, eu-3" in result.stderr
    assert "eu-1, eu-2, eu-3" in result.stdout.splitlines()[0]
    assert len(server_lines(result, "everwrite-redis-any")) == 1
    assert "mine" not in result.stdout


def test_a_node_that_only_its_own_machine_reaches_is_named(written: Asked) -> None:
    nodes = [ring_node("eu-0"), ring_node("eu-1")]
    result = written(nodes, {"h:1": [told("eu-0", "127.0.0.1"), told("eu-1")]})
    assert result.stderr == "eu-0 listens on loopback only: set its `host`\n"


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["--host=a b"], "'a b' must be a host name or an IP address"),
        (["--resp=8080"], "--resp and --http are both 8080"),
        (["--resp=0"], "--resp"),
    ],
)
def test_where_haproxy_cant_listen_is_refused(words: list[str], text: str, written: Asked) -> None:
    result = written([ring_node("eu-0")], {"h:1": [told("eu-0")]}, *words)
    assert (result.exit_code, result.stdout) == (2, "")
    assert text in result.stderr


def test_without_any_address_nothing_is_written(written: Asked) -> None:
    result = written([ring_node("eu-0")], {"h:1": []})
    assert (result.exit_code, result.stdout) == (1, "")
    assert "no node of region eu has reported its client address yet" in result.stderr
