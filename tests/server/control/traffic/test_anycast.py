"""When a region's addresses are announced, and what ExaBGP is told."""

from __future__ import annotations

import http.server
import json
import signal
import subprocess
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from ipaddress import ip_network
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing
from hypothesis import given
from hypothesis import strategies as st

from everwrite.server.control.traffic import anycast, polling
from everwrite.server.control.traffic.anycast import Anycast, Dialogue, Level, Route, Told, told_of
from everwrite.server.control.traffic.anycast import Path as AsPath
from everwrite.server.control.traffic.polling import ask
from everwrite.server.tools.cmdline.traffic import exabgp
from everwrite.server.tools.cmdline.traffic.anycast import _ask as ask_again
from everwrite.server.tools.cmdline.traffic.haproxy import Server
from tests.cluster.processes import EVERWRITE, HOST, Node, environment, program
from tests.server.tools.cmdline.test_cli import Command

pytestmark = pytest.mark.slow

STATES = {"healthy": "WELL", "degraded": "PARTIAL", "unhealthy": "DOWN"}


def told(
    node: str = "eu-0",
    finding: str = "well",
    *,
    region: str = "eu",
    states: Mapping[str, str] | None = None,
    silent: tuple[str, ...] = (),
    weights: Mapping[str, float] | None = None,
    drained: tuple[str, ...] = (),
    declared: str = "",
    lag: float = 0.0,
    seconds: float = 100.0,
    ready: bool = True,
) -> Told:
    """What a node of a region tells, in documents as nodes have them."""
    states = {"eu": "healthy", "us": "healthy", "apac": "healthy"} | dict(states or {})
    regions = [
        {
            "region": name,
            "state": state,
            "seconds": seconds,
            "declared": {"by": "ada", "at_ms": 1, "reason": "works"} if name == declared else None,
            "drained_to": "us" if name in drained else None,
            "nodes": []
            if name in silent
            else [
                {"node": node if name == region else f"{name}-0", "finding": finding, "reasons": [], "lag_seconds": lag}
            ],
        }
        for name, state in states.items()
    ]
    settings = {"regions": {name: {"weight": weight} for name, weight in (weights or {}).items()}}
    return told_of(
        {"ready": ready, "reasons": [] if ready else ["the store has failed"]},
        {"region": region, "node": node, "regions": regions, "events": []},
        {"term": 1, "version": 1, "settings": settings},
    )


class Clock:
    """Has a region's nodes tell the same twice a second."""

    def __init__(self, **options: Any) -> None:
        self.now = 0.0
        self.anycast = Anycast(self.now, **options)

    def level(self, seconds: float, *news: Told) -> Level | None:
        """What holds after some seconds in which this was told."""
        verdict = None
        for _ in range(round(seconds * 2)):
            self.now += 0.5
            for each in news:
                self.anycast.heard(self.now, each)
            verdict = self.anycast.look(self.now)
        return verdict.level if verdict else None


def test_a_region_is_announced_while_it_serves() -> None:
    clock = Clock()
    assert clock.level(0.5, told()) is Level.FULL
    assert clock.level(2, told(finding="partial")) is Level.FULL
    assert clock.level(2, told(finding="partial")) is Level.DEGRADED
    assert clock.level(1, told(finding="down")) is Level.WITHDRAWN
    assert clock.level(5, told()) is Level.WITHDRAWN
    assert clock.level(8, told()) is Level.FULL


def test_a_region_that_catches_up_after_a_cut_is_withdrawn() -> None:
    clock = Clock()
    assert clock.level(1, told()) is Level.FULL
    assert clock.level(1, told(states={"eu": "recovering"})) is Level.WITHDRAWN
    assert clock.level(1, told()) is Level.FULL


def test_a_region_whose_nodes_are_silent_is_withdrawn_and_comes_back_later_each_time() -> None:
    clock = Clock()
    clock.level(1, told("eu-0"), told("eu-1"))
    assert clock.level(5, told("eu-1")) is Level.FULL
    assert clock.level(1.5) is Level.FULL
    assert clock.level(0.5) is Level.WITHDRAWN

    def out() -> float:
        began = clock.now
        while clock.level(0.5, told()) is Level.WITHDRAWN:
            pass
        return clock.now - began

    assert out() == 7.0
    clock.level(2)
    assert out() == 13.0


def test_one_that_is_back_waits_though_its_nodes_have_yet_to_hear_the_others() -> None:
    clock = Clock()
    clock.level(1, told())
    clock.level(3)
    started = told(states=dict.fromkeys(("us", "apac"), "unknown"), silent=("us", "apac"))
    assert [clock.level(0.5, started) for _ in range(13)] == [Level.WITHDRAWN] * 13
    assert clock.level(1, started) is Level.FULL


def test_one_that_lags_behind_has_yet_to_catch_up() -> None:
    clock = Clock()
    clock.level(1, told())
    clock.level(3)
    assert clock.level(60, told(lag=20.0)) is Level.WITHDRAWN
    assert clock.level(7, told()) is Level.FULL
    early = Clock(recovering=True)
    early.level(1, told())
    early.level(3)
    assert early.level(2, told(lag=20.0)) is Level.DEGRADED


@pytest.mark.parametrize(
    "news", [{"lag": 3600.0}, {"seconds": 2.0}, {"states": {"eu": "recovering"}}, {"states": {"eu": "unhealthy"}}]
)
def test_a_new_process_announces_no_region_that_has_yet_to_come_back(news: dict[str, Any]) -> None:
    clock = Clock()
    assert clock.level(5, told(**news)) is Level.WITHDRAWN
    assert clock.level(10, told()) is Level.FULL


def test_documents_of_a_node_are_asked_for_at_the_same_time() -> None:
    together = threading.Barrier(3)

    class Slow(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            together.wait(10)
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps(self.path).encode())

        def log_message(self, *_: Any) -> None:
            """Nothing."""

    with http.server.ThreadingHTTPServer((HOST, 0), Slow) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            assert trio.run(ask, (HOST, server.server_port), "/a", "/b", "/c") == ["/a", "/b", "/c"]
        finally:
            server.shutdown()
            thread.join()


def test_a_region_whose_nodes_are_slow_stays_announced(monkeypatch: pytest.MonkeyPatch) -> None:
    async def answer(*_: Any) -> list[Any]:
        await trio.sleep(0.9)
        return []

    monkeypatch.setattr(polling, "ask", answer)
    monkeypatch.setattr(anycast, "told_of", lambda *_: told())

    async def main() -> None:
        state, levels = Anycast(trio.current_time()), set[Level]()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask_again, state, (HOST, 1))
            for _ in range(80):
                await trio.sleep(0.25)
                if verdict := state.look(trio.current_time()):
                    levels.add(verdict.level)
            nursery.cancel_scope.cancel()
        assert levels == {Level.FULL}

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_nothing_changes_before_anything_is_known() -> None:
    clock = Clock()
    assert clock.level(9) is None
    assert clock.level(1) is Level.WITHDRAWN
    assert clock.level(6, told()) is Level.WITHDRAWN
    assert clock.level(1.5, told()) is Level.FULL


@pytest.mark.parametrize(
    ("news", "level"),
    [
        ({"weights": {"eu": 0.0}}, Level.WITHDRAWN),
        ({"weights": {"eu": 0.0}, "states": {"us": "unhealthy", "apac": "unhealthy"}}, Level.FULL),
        ({"weights": dict.fromkeys(("eu", "us", "apac"), 0.0)}, Level.FULL),
        ({"drained": ("eu",)}, Level.WITHDRAWN),
        ({"drained": ("us",)}, Level.FULL),
        ({"declared": "eu", "states": {"eu": "unhealthy"}}, Level.WITHDRAWN),
        # The last that was declared failed doesn't count as such.
        ({"declared": "eu", "states": {"us": "unhealthy", "apac": "unhealthy"}}, Level.FULL),
        ({"declared": "us", "states": {"us": "unhealthy"}}, Level.FULL),
        ({"ready": False}, Level.WITHDRAWN),
        # If no region serves, all count; but one that hears nobody may be what is cut off.
        ({"finding": "down", "states": dict.fromkeys(("eu", "us", "apac"), "unhealthy")}, Level.DEGRADED),
        (
            {"finding": "down", "states": dict.fromkeys(("eu", "us", "apac"), "unhealthy"), "silent": ("us", "apac")},
            Level.WITHDRAWN,
        ),
        ({"silent": ("us", "apac"), "states": {"us": "unhealthy", "apac": "unhealthy"}}, Level.FULL),
    ],
)
def test_who_gets_clients_is_what_name_servers_go_by(news: dict[str, Any], level: Level) -> None:
    assert Clock().level(2, told(**news)) is level


@given(
    st.dictionaries(st.sampled_from(["eu", "us", "apac"]), st.sampled_from([*STATES]), min_size=3),
    st.sets(st.sampled_from(["eu", "us", "apac"])),
)
def test_regions_that_hear_each_other_never_withdraw_all(states: dict[str, str], emptied: set[str]) -> None:
    weights = dict.fromkeys(emptied, 0.0)
    levels = {
        name: Clock().level(4, told(f"{name}-0", STATES[state].lower(), region=name, states=states, weights=weights))
        for name, state in states.items()
    }
    there = {name for name, level in levels.items() if level is not Level.WITHDRAWN}
    assert there
    if able := {name for name, state in states.items() if state != "unhealthy"} - emptied:
        assert there == able


def test_nodes_of_two_regions_are_told_apart() -> None:
    anycast = Anycast(0.0)
    anycast.heard(0.0, told())
    with pytest.raises(ValueError, match="us-0 is of region us, and others are of eu"):
        anycast.heard(0.0, told("us-0", region="us"))


@pytest.mark.parametrize("documents", [({}, {}, {}), ([], [], []), ({"ready": True}, {"regions": []}, {"term": 1})])
def test_what_no_node_tells_is_refused(documents: tuple[Any, Any, Any]) -> None:
    with pytest.raises(ValueError, match="malformed health report"):
        told_of(*documents)


# ---- what ExaBGP is told ----


def test_commands_say_what_was_asked_for() -> None:
    prefixes = ip_network("192.0.2.1"), ip_network("2001:db8::/48")
    plain = Route(prefixes, {6: "2001:db8::9"}, ("65010:1", "65010:1:2"), AsPath(10), AsPath(20, (65010, 65010)))
    assert plain.commands(Level.FULL) == [
        "announce route 192.0.2.1/32 next-hop self med 10 community [65010:1] large-community [65010:1:2]",
        "announce route 2001:db8::/48 next-hop 2001:db8::9 med 10 community [65010:1] large-community [65010:1:2]",
    ]
    assert plain.commands(Level.DEGRADED)[0].startswith(
        "announce route 192.0.2.1/32 next-hop self med 20 as-path [65010 65010] community"
    )
    assert plain.commands(Level.WITHDRAWN) == [
        "withdraw route 192.0.2.1/32 next-hop self", "withdraw route 2001:db8::/48 next-hop 2001:db8::9",
    ]  # fmt: skip


def test_what_is_announced_is_repeated_and_what_is_refused_sooner() -> None:
    dialogue = Dialogue(Route((ip_network("192.0.2.1"), ip_network("192.0.2.2"))))
    said = dialogue.say(0.0, Level.FULL)
    assert (len(said), dialogue.say(9.0, Level.FULL), dialogue.say(10.0, Level.FULL)) == (2, [], said)
    assert [dialogue.answered(11.0, line) for line in ("done", "error", "neighbor up", "done", "done", "error")] == [
        None, said[1], None, None, None, None,
    ]  # fmt: skip
    assert (dialogue.say(12.0, Level.FULL), dialogue.say(13.0, Level.FULL)) == ([], said)
    withdrawn = dialogue.say(14.0, Level.WITHDRAWN)
    assert (len(withdrawn), dialogue.say(1000.0, Level.WITHDRAWN)) == (2, [])
    assert [dialogue.answered(1000.0, line) for line in ("done", "done", "error")] == [None, None, withdrawn[0]]
    assert dialogue.say(1002.0, Level.WITHDRAWN) == withdrawn


@contextmanager
def announcing(*words: str, folder: Path) -> Iterator[subprocess.Popen[str]]:
    """`everwrite anycast` with this test in the place of ExaBGP."""
    command = [*EVERWRITE, "anycast", *words]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=environment(), cwd=folder) as process:
        try:
            yield process
        finally:
            process.kill()


def test_the_command_withdraws_when_it_ends(tmp_path: Path) -> None:
    node = Node(tmp_path).start()
    words = [f"--node={HOST}:{node.http_port}", f"--node={HOST}:1", "--prefix=192.0.2.1", "--med=5"]
    try:
        with announcing(*words, folder=tmp_path) as process, announcing(*words, folder=tmp_path) as other:
            assert process.stdin is not None
            assert process.stdout is not None
            assert process.stdout.readline() == "announce route 192.0.2.1/32 next-hop self med 5\n"
            process.stdin.write("done\n")
            process.stdin.flush()
            process.send_signal(signal.SIGTERM)
            assert (process.stdout.read(), process.wait()) == ("withdraw route 192.0.2.1/32 next-hop self\n", 0)
            # ExaBGP has gone.
            assert other.stdin is not None
            assert other.stdout is not None
            assert other.stdout.readline().startswith("announce")
            other.stdout.close()
            other.stdin.close()
            assert other.wait() == 0
    finally:
        node.end()


# ---- the configuration ----

GIVEN = [
    "--neighbor=192.0.2.254", "--neighbor=2001:db8::fe", "--local-address=192.0.2.9", "--local-address=2001:db8::9",
    "--local-as=65010", "--peer-as=65000", "--prefix=203.0.113.1", "--prefix=2001:db8:1::/48",
]  # fmt: skip


def test_exabgp_takes_the_configuration(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    servers = [Server("eu-0", 1.0, ("::1", 1), ("::1", 7380)), Server("eu-1", 1.0, ("h", 1), ("h", 7380))]
    monkeypatch.setattr(exabgp, "find_servers", lambda _address: ({"region": "eu"}, servers, ["eu-2"]))
    more = ["--community=65010:1", "--as-path=65010,65010", "--degraded-med=7", "--recovering"]
    command = Command(tmp_path, monkeypatch, capsys)
    code, text, complaint = command.run("config", "exabgp", *GIVEN, *more)
    assert (code, "eu-2" in complaint) == (0, True)
    assert text.count('"--node=[::1]:7380" "--node=h:7380"') == 1
    assert '"--community=65010:1" "--as-path=65010,65010" "--degraded-med=7" "--recovering";' in text
    (tmp_path / "exabgp.conf").write_text(text)
    speaker = program("exabgp", "exabgp")
    usage = subprocess.run([speaker, "--help"], capture_output=True, text=True, check=False, env=environment()).stdout
    checked = subprocess.run(
        [speaker, "--test" if "--test" in usage else "validate", "exabgp.conf"],
        capture_output=True, text=True, check=False, cwd=tmp_path, env=environment(),
    )  # fmt: skip
    assert checked.returncode == 0, checked.stdout + checked.stderr


@pytest.mark.parametrize(
    ("wrong", "text"),
    [
        (["--prefix=192.0.2.1/24"], "has host bits set"),
        (["--community=a"], "'a' must be like 65010:1"),
        (["--community=65010:70000"], "both parts must be at most 65535"),
        (["--community=65536:1"], "both parts must be at most 65535"),
        (["--community=1:2:4294967296"], "must be at most 4294967295"),
        (["--as-path=65010,"], "must be AS numbers"),
        (["--next-hop=here"], "'here'"),
        (["--router-id=::1"], "IPv4"),
    ],
)
def test_wrong_options_are_named(
    wrong: list[str], text: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    code, shown, complaint = Command(tmp_path, monkeypatch, capsys).run("config", "exabgp", *GIVEN, *wrong)
    assert (code, shown) == (2, "")
    assert wrong[0].partition("=")[0] in complaint
    assert text in complaint
