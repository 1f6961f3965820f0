"""Real nodes whose clock steps, or was once eight hours ahead."""

from __future__ import annotations

import http.client
import json
import signal
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
import redis

from everwrite.api.database import open_database
from tests.cluster import processes
from tests.cluster.processes import HOST, READY_SECONDS, Node, Region, http_get
from tests.faults import preload
from tests.support import eventually

pytestmark = pytest.mark.soak

HOURS_MS = 8 * 3_600_000


@contextmanager
def two_regions(folder: Path, nodes: int = 1) -> Iterator[tuple[Region, Node]]:
    east = Region(folder, nodes, "--partitions=16", name="east")
    west = Region(folder, 1, "--partitions=16", name="west", beside=[east])
    try:
        yield east, west.nodes[0]
    finally:
        east.end()
        west.end()


def get(node: Node, key: str) -> object:
    with node.client() as client:
        return client.get(key)


def info(node: Node, name: str) -> object:
    with node.client() as client:
        return client.info("replication")[name]  # type: ignore[index]


def state_of(region: str, seen_from: Node) -> object:
    regions = json.loads(http_get(seen_from.http_port, "/v1/health")[1])["regions"]
    return next((each["state"] for each in regions if each["region"] == region), None)


def assert_refuses_writes(node: Node) -> None:
    with node.client() as client:
        for command in (("SET", "key", "1"), ("INCR", "visits"), ("SADD", "tags", "a"), ("DEL", "future")):
            with pytest.raises(redis.ResponseError, match="UNAVAILABLE this node's clock is ahead"):
                client.execute_command(*command)  # type: ignore[no-untyped-call]
    for method in ("PUT", "DELETE"):
        with closing(http.client.HTTPConnection(HOST, node.http_port, timeout=READY_SECONDS)) as connection:
            connection.request(method, "/v1/keys/future")
            response = connection.getresponse()
            assert (response.status, b"clock_ahead" in response.read()) == (503, True)


def test_a_node_that_is_ahead_says_so_and_is_repaired(tmp_path: Path) -> None:
    with two_regions(tmp_path) as (region, west):
        (east,) = region.nodes
        with open_database(east.folder / "data") as store:
            store.set_time(store.now_ms() + HOURS_MS)
            store.put(b"future", b"kept", ttl=600)
        west.launch()
        east.options.append("--found-cluster=true")  # its peer refuses it
        east.start()
        status, body = http_get(east.http_port, "/readyz")
        assert status == 503
        assert "everwrite repair-clock" in json.loads(body)["reasons"][0]
        assert "event=clock_ahead" in east.background.output()
        assert info(east, "clock_refuses_writes") == 1
        assert b"everwrite_clock_ahead_seconds 28" in http_get(east.http_port, "/metrics")[1]
        eventually(lambda: b"ahead of its wall clock" in http_get(east.http_port, "/v1/health")[1])
        assert_refuses_writes(east)
        assert get(east, "future") == b"kept"

        assert east.background.stop(signal.SIGTERM) == 0
        repair = processes.everwrite("repair-clock", "data", cwd=east.folder)
        assert "1 key affected: repaired" in repair.stdout
        assert "clock_ahead" not in repair.stderr
        with east.start().wait_ready().client() as client:
            assert client.set("after", "1")
        west.wait_ready()
        eventually(lambda: get(west, "after") == b"1", seconds=READY_SECONDS)
        with west.client() as client:
            assert client.get("future") == b"kept"
            assert client.ttl("future") in range(400, 601)


def test_a_step_is_followed_only_when_the_peer_confirms_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LD_PRELOAD", str(preload.build(tmp_path)))
    with (
        two_regions(tmp_path) as (region, west),
        closing(preload.Switches(tmp_path / "east-clock")) as east_clock,
        closing(preload.Switches(tmp_path / "west-clock")) as west_clock,
    ):
        (east,) = region.nodes
        for node, switches in ((east, east_clock), (west, west_clock)):
            monkeypatch.setenv(preload.VARIABLE, str(switches.path))
            node.launch()
        west.wait_ready()
        with east.wait_ready().client() as client:
            client.set("session", "1", ex=600)
            east_clock.set(clock_ms=HOURS_MS)
            eventually(lambda: info(east, "clock_step_ms") != 0)
            client.set("during", "1")
            eventually(lambda: get(west, "during") == b"1", seconds=READY_SECONDS)
            assert get(east, "session") == get(west, "session") == b"1"
            eventually(lambda: state_of("east", west) == "degraded", seconds=READY_SECONDS)

            west_clock.set(clock_ms=HOURS_MS)
            eventually(lambda: get(east, "session") is get(west, "session") is None, seconds=READY_SECONDS)
            client.set("after", "1")
            eventually(lambda: get(west, "after") == b"1", seconds=READY_SECONDS)


@pytest.mark.parametrize("nodes", [3, 4])
def test_a_region_that_was_ahead_is_repaired_together(
    tmp_path: Path, nodes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = [f"counter:{number}" for number in range(50)]

    def count_everywhere(region: Region) -> None:
        for node in region.nodes:
            with node.wait_ready().client() as client:
                for key in keys:
                    client.incr(key)

    def stop(region: Region) -> None:
        for node in region.nodes:
            assert node.background.stop(signal.SIGTERM) == 0

    with two_regions(tmp_path, nodes) as (east, west), closing(preload.Switches(tmp_path / "clock")) as clock:
        west.launch()
        count_everywhere(east.start())
        stop(east)
        with monkeypatch.context() as patch:
            patch.setenv("LD_PRELOAD", str(preload.build(tmp_path)))
            patch.setenv(preload.VARIABLE, str(clock.path))
            clock.set(clock_ms=HOURS_MS)
            count_everywhere(east.start())
        stop(east)

        directories = [str(node.folder / "data") for node in east.nodes]
        assert "same run" in processes.everwrite("repair-clock", directories[0], cwd=tmp_path, check=False).stderr
        processes.everwrite("repair-clock", *directories, cwd=tmp_path)
        count_everywhere(east.start())
        total = b"%d" % (3 * nodes)
        for node in (*east.nodes, west):
            eventually(lambda node=node: {get(node, key) for key in keys} == {total}, seconds=READY_SECONDS)  # type: ignore[misc]
