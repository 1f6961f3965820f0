"""Clients of a region by way of the real HAProxy, with the configuration that `everwrite config haproxy` writes."""

from __future__ import annotations

import http.client
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
import redis
from redis.backoff import NoBackoff
from redis.maint_notifications import EndpointType, MaintNotificationsConfig
from redis.retry import Retry

from tests.cluster.processes import DRAIN_SECONDS, HOST, Region, client, everwrite, program, running_node
from tests.support import eventually, free_port
from tests.support.serving import Peer, request


@contextmanager
def balanced(folder: Path, configuration: str) -> Iterator[Path]:
    """HAProxy with a configuration that it calls valid; the socket that tells how it finds the servers."""
    haproxy, main, more, control = (
        program("haproxy", "haproxy"),
        folder / "haproxy.cfg",
        folder / "more.cfg",
        folder / "control",
    )
    main.write_text(configuration)
    more.write_text(f"global\n    stats socket {control}\n")
    checked = subprocess.run([haproxy, "-c", "-f", main], capture_output=True, text=True, check=False)
    assert (checked.returncode, "WARNING" in checked.stderr) == (0, False), checked.stderr
    with (folder / "haproxy.log").open("wb") as log:
        running = subprocess.Popen([haproxy, "-db", "-f", main, "-f", more], stdout=log, stderr=log)
    try:
        eventually(control.exists, what="HAProxy runs")
        yield control
    finally:
        running.terminate()
        running.wait()


def servers(control: Path, backend: str = "everwrite-redis-fit") -> dict[str, tuple[str, int]]:
    """The status and the weight of each server of a backend."""
    with socket.socket(socket.AF_UNIX) as asked:
        asked.connect(str(control))
        asked.sendall(b"show stat\n")
        lines = [line.split(",") for line in asked.makefile().read().lstrip("# ").splitlines() if line]
    rows = [dict(zip(lines[0], line, strict=False)) for line in lines[1:]]
    return {
        row["svname"]: (row["status"], int(row["weight"]))
        for row in rows
        if row["pxname"] == backend and row["type"] == "2"
    }


def through_http(port: int, method: str, key: str, body: bytes | None = None) -> tuple[int, bytes]:
    """The answer to a request for a key."""
    connection = http.client.HTTPConnection(HOST, port, timeout=30)
    try:
        connection.request(method, f"/v1/keys/{key}", body)
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()


def serving(port: int, key: str) -> int:
    """Write and read a key by way of a new connection; the Redis port of the node that it led to."""
    with client(port) as new:
        assert new.set(key, "written")
        assert new.get(key) == b"written"
        return int(new.config_get("port")["port"])


def served_again(port: int, key: str) -> bool:
    """Whether that works; not while a node that was killed is still counted on."""
    try:
        return serving(port, key) > 0
    except redis.RedisError:
        return False


@contextmanager
def balanced_region(folder: Path) -> Iterator[tuple[Region, Path, int, int]]:
    """Three nodes behind HAProxy, its control socket, and its ports for Redis clients and for HTTP.

    The last of the nodes doesn't tell how it is, and is checked by HTTP alone.
    """
    program("haproxy", "haproxy")
    # On a busy machine an answer may take long, and none is to be refused for that.
    region = Region(folder, 3, "--partitions=16", "--request-timeout-ms=20000")
    resp, web = free_port(), free_port()
    for node in region.nodes[:2]:
        node.options.append(f"--agent-check={HOST}:{free_port()}")
    try:
        region.start()

        def configuration() -> str:
            words = [f"--node={HOST}:{region.nodes[2].http_port}", f"--resp={resp}", f"--http={web}"]
            return everwrite("config", "haproxy", *words, cwd=folder).stdout

        eventually(lambda: "omitted" not in configuration(), what="the nodes have told each other")
        with balanced(folder, configuration()) as control:
            yield region, control, resp, web
    finally:
        region.end()


@pytest.mark.soak
@pytest.mark.parametrize("stopped", [0, 2], ids=["agent check", "HTTP check"])
def test_a_client_that_is_told_to_reconnect_reaches_another_node(tmp_path: Path, stopped: int) -> None:
    with balanced_region(tmp_path) as (region, control, resp, _):
        node = region.nodes[stopped]
        eventually(lambda: all(status.startswith("UP") for status, _ in servers(control).values()))

        def connect() -> redis.Redis | None:
            notices = MaintNotificationsConfig(enabled=True, endpoint_type=EndpointType.NONE)
            new = redis.Redis(HOST, resp, protocol=3, retry=Retry(NoBackoff(), 0), maint_notifications_config=notices)
            stack.enter_context(new)
            return new if int(new.config_get("port")["port"]) == node.redis_port else None

        with ExitStack() as stack:
            moved, count = eventually(connect), 0
            node.background.process.send_signal(signal.SIGTERM)
            while node.background.process.poll() is None:
                count += 1
                assert moved.incr("count") == count
            assert int(moved.config_get("port")["port"]) != node.redis_port


@pytest.mark.soak
def test_clients_are_served_while_a_node_is_emptied_and_stopped(tmp_path: Path) -> None:
    with balanced_region(tmp_path) as (region, control, resp, web):
        first, _, third = region.nodes
        # Those that tell get their share little by little, as they have just started.
        eventually(lambda: 0 < servers(control)[first.name][1] < servers(control)[third.name][1])
        assert through_http(web, "PUT", "http", b"value") == (204, b"")
        assert through_http(web, "GET", "http") == (200, b"value")

        everwrite("share", "0", f"--node={HOST}:{first.http_port}", cwd=tmp_path)
        eventually(lambda: servers(control)[first.name][0].startswith("DRAIN"), what="it gets no new clients")
        assert first.redis_port not in {serving(resp, f"emptied:{number}") for number in range(10)}

        first.background.process.send_signal(signal.SIGTERM)
        written = 0
        while first.background.process.poll() is None:
            assert serving(resp, f"stopped:{written}")
            written += 1
        assert (first.background.process.returncode, written > 0) == (0, True)
        eventually(lambda: servers(control)[first.name][0].startswith("DOWN"), what="it is known as gone")
        assert through_http(web, "GET", "http") == (200, b"value")


@pytest.mark.slow
def test_requests_under_way_are_finished_when_a_node_stops(tmp_path: Path) -> None:
    resp, web = free_port(), free_port()
    with running_node(tmp_path) as node:
        words = [f"--node={HOST}:{node.http_port}", f"--resp={resp}", f"--http={web}"]
        # Quicker checks, so that HAProxy's reaction fits well into the time that the node allows.
        configuration = everwrite("config", "haproxy", *words, cwd=tmp_path).stdout.replace("inter 1s", "inter 50ms")
        with balanced(tmp_path, configuration) as control:

            def wait_for(state: str, backend: str) -> None:
                eventually(lambda: servers(control, backend)["local-0"][0] == state, what=f"{backend} is {state}")

            wait_for("UP", "everwrite-redis-fit")
            wait_for("UP", "everwrite-http-fit")
            with Peer(resp) as command, socket.create_connection((HOST, web), timeout=60) as upload:
                upload.sendall(
                    b"PUT /v1/keys/k HTTP/1.1\r\nhost: x\r\ncontent-length: 2\r\nexpect: 100-continue\r\n\r\n"
                )
                assert upload.recv(1024).startswith(b"HTTP/1.1 100")
                command.send(request("PING") + request("SET", "key", "value")[:-4])
                assert command.reply() == b"+PONG\r\n"
                node.background.process.send_signal(signal.SIGTERM)
                wait_for("NOLB", "everwrite-redis-fit")
                command.send(b"ue\r\n")
                assert command.reply() == b"+OK\r\n"
                wait_for("DOWN", "everwrite-http-fit")
                upload.sendall(b"ab")
                assert upload.recv(1024).startswith(b"HTTP/1.1 204")
        assert node.background.process.wait(DRAIN_SECONDS) == 0


@pytest.mark.soak
def test_clients_are_served_on_when_nodes_are_killed(tmp_path: Path) -> None:
    with balanced_region(tmp_path) as (region, control, resp, _), client(resp) as held:
        first, second, third = region.nodes
        assert held.set("k", "written")
        second.end()
        eventually(lambda: served_again(resp, "other"), what="clients are served on")
        eventually(lambda: servers(control)[second.name][0].startswith("DOWN"), what="nobody goes there any more")
        assert second.redis_port not in {serving(resp, f"killed:{number}") for number in range(10)}

        # The last one has no quorum, and says so: those that need none are led there all the same.
        third.end()
        eventually(lambda: all(state.startswith("DOWN") for state, _ in servers(control).values()), what="none is fit")
        with client(resp) as new:
            assert new.execute_command("EW.CONSISTENCY", "ONE") == b"OK"
            assert new.get("k") == b"written"

        second.start()
        eventually(lambda: servers(control)[first.name][0].startswith("UP"), what="there is a quorum again")
        assert served_again(resp, "back")
