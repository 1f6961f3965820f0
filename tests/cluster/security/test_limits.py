"""Real nodes with few file descriptors, and with none."""

from __future__ import annotations

import os
import resource
import selectors
import shlex
import socket
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import redis

from everwrite.server.common.process.descriptors import client_budget
from tests.cluster.processes import HOST, READY_SECONDS, Node, http_get, running_region
from tests.support import eventually

pytestmark = pytest.mark.slow

VALUE_BYTES = 100_000


def accepts(client: redis.Redis, key: str) -> bool:
    """Whether a write that is larger than the memtable is acknowledged."""
    try:
        return bool(client.set(key, os.urandom(VALUE_BYTES)))
    except redis.ResponseError:
        return False


def test_excess_clients_are_refused_and_the_store_goes_on(tmp_path: Path) -> None:
    python = tmp_path / "limited-python"
    python.write_text(f'#!/bin/sh\nulimit -Sn 128 && ulimit -Hn 256 && exec {shlex.quote(sys.executable)} "$@"\n')
    python.chmod(0o755)
    node = Node(tmp_path, "--memtable-bytes=65536", "--durability=os")
    node.python = str(python)
    with ExitStack() as stack:
        stack.callback(node.end)
        client = stack.enter_context(node.start().client())
        assert client.ping()
        assert node.process.rlimit(resource.RLIMIT_NOFILE) == (256, 256)
        assert "event=descriptor_limit" in node.background.output()
        with ExitStack() as crowd:

            def connect(port: int) -> socket.socket:
                return crowd.enter_context(socket.create_connection((HOST, port), READY_SECONDS))

            idle = [connect(node.redis_port) for _ in range(260)]
            assert idle[-1].recv(100) == b"-ERR max number of clients reached\r\n"
            # Requests whose bodies never come keep their places.
            busy = [connect(node.http_port) for _ in range(12)]
            for each in busy:
                each.sendall(b"PUT /v1/keys/k HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 1\r\n\r\n")
            with selectors.DefaultSelector() as selector:
                for each in busy:
                    selector.register(each, selectors.EVENT_READ, each)
                assert b"too_many_connections" in selector.select(READY_SECONDS)[0][0].data.recv(1000)
            before = node.process.num_fds()
            for _ in range(260):
                connect(node.http_port)
            assert client.ping()
            assert node.process.num_fds() <= before + client_budget(256, peers=0).http_sockets
            assert all(accepts(client, f"key-{number}") for number in range(20))
        eventually(lambda: http_get(node.http_port, "/readyz")[0] == 200, seconds=READY_SECONDS)
        with node.client() as late:
            assert late.dbsize() == 20


@pytest.mark.soak
def test_a_node_outlives_having_no_descriptor_at_all(tmp_path: Path) -> None:
    with running_region(tmp_path, 2, "--memtable-bytes=65536", "--durability=os") as region:
        starved, other = region.nodes
        with starved.client() as client:
            client.execute_command("EW.CONSISTENCY", "ONE")
            assert accepts(client, "before")
            limits = starved.process.rlimit(resource.RLIMIT_NOFILE)
            starved.process.rlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
            written = ["before"]
            while accepts(client, key := f"key-{len(written)}"):
                written.append(key)
            assert client.strlen("before") == VALUE_BYTES
            # It can neither dial its restarted peer nor accept it.
            other.start()
            with socket.create_connection((HOST, starved.http_port)):
                eventually(lambda: starved.background.output().count("event=accept_failed") >= 2, seconds=READY_SECONDS)
            starved.process.rlimit(resource.RLIMIT_NOFILE, limits)
            eventually(lambda: accepts(client, "after"), seconds=READY_SECONDS)
        region.wait_whole()
        with other.client() as client:
            assert client.exists(*written, "after") == len(written) + 1
