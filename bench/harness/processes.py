"""The servers that are measured: started for one measurement on free ports, and ended by their pids."""

from __future__ import annotations

import os
import platform
import shutil
import socket
import ssl
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import psutil
import redis
import trustme

from tests.cluster.processes import HOST, Node, client, running_lab, running_node, running_region
from tests.support import eventually, free_port

__all__ = [
    "HOST",
    "Server",
    "cpu_seconds",
    "environment",
    "everwrite",
    "peer_server",
    "program",
    "redis_cluster",
    "redis_server",
    "replicated_redis",
    "running_lab",
    "running_node",
    "running_region",
    "tls_server",
]

CLUSTER_SLOTS = 16384


@dataclass(frozen=True)
class Server:
    """A running server that speaks the Redis protocol."""

    name: str
    port: int
    pid: int
    tls: bool = False
    login: tuple[str, str] | None = None  # user and password
    cluster: bool = False  # clients use the Redis Cluster protocol, and go to all primaries


def program(name: str, packages: str = "redis-server, redis-tools") -> str:
    """The path of a program that a runner needs; ends the runner when it is missing."""
    # Servers lie where only administrators look for them.
    path = shutil.which(name) or shutil.which(name, path="/usr/local/sbin:/usr/sbin")
    if path is None:
        sys.exit(f"{name} is not installed (package: {packages})")
    return path


def _answers(port: int, tls: ssl.SSLContext | None = None) -> bool:
    try:
        with (
            socket.create_connection((HOST, port), timeout=1) as plain,
            plain if tls is None else tls.wrap_socket(plain, server_hostname=HOST) as connection,
        ):
            connection.sendall(b"PING\r\n")
            return connection.recv(7) == b"+PONG\r\n"
    except OSError:
        return False


@contextmanager
def redis_server(folder: Path, *options: str) -> Iterator[Server]:
    """redis-server with its data in `folder`."""
    with peer_server("redis-server", folder, *options) as server:
        yield server


@contextmanager
def peer_server(command_name: str, folder: Path, *options: str) -> Iterator[Server]:
    """redis-server, valkey-server or kvrocks with its data in `folder`."""
    port, name = free_port(), Path(command_name).name.removesuffix("-server")
    command = [program(command_name, command_name), "--bind", HOST, "--port", str(port), "--dir", str(folder), *options]
    with (folder / f"{name}.log").open("wb") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        try:
            eventually(lambda: _answers(port), what=f"{command_name} answers")
            yield Server(name, port, process.pid)
        finally:
            # Redis ignores SIGTERM while its child writes the first append-only file, as after a replica's sync.
            children = psutil.Process(process.pid).children()
            process.kill()
            for child in children:
                with suppress(psutil.NoSuchProcess):
                    child.kill()


@contextmanager
def replicated_redis(folder: Path, replicas: int, *options: str) -> Iterator[list[Server]]:
    """A Redis primary followed by its replicas, once these have finished their first sync."""
    with ExitStack() as stack:
        servers: list[Server] = []
        for number in range(1 + replicas):
            (directory := folder / f"redis-{number}").mkdir()
            role = ["--replicaof", HOST, str(servers[0].port)] if servers else ["--repl-diskless-sync-delay", "0"]
            servers.append(stack.enter_context(redis_server(directory, *options, *role)))
        with client(servers[0].port) as primary:
            eventually(lambda: primary.set("synced", "") and primary.wait(replicas, 200) == replicas, what="in sync")
        yield servers


def _knows(connection: redis.Redis, node_id: str) -> bool:
    return node_id in connection.execute_command("CLUSTER", "NODES")


@contextmanager
def redis_cluster(folder: Path, size: int, replicas: int, *options: str) -> Iterator[list[Server]]:
    """A Redis Cluster of `size` servers with `replicas` for each primary, once these have finished their first sync."""
    with ExitStack() as stack:
        servers, buses = [], [free_port() for _ in range(size)]
        for number, port in enumerate(buses):
            (directory := folder / f"redis-{number}").mkdir()
            bus = ["--cluster-enabled", "yes", "--cluster-port", str(port), "--repl-diskless-sync-delay", "0"]
            servers.append(stack.enter_context(redis_server(directory, *options, *bus)))
        # `redis-cli --cluster create` refuses fewer than three primaries.
        connections = [stack.enter_context(client(server.port, decode_responses=True)) for server in servers]
        primaries = size // (1 + replicas)
        for number, connection in enumerate(connections[:primaries]):
            first, end = (CLUSTER_SLOTS * each // primaries for each in (number, number + 1))
            connection.execute_command("CLUSTER", "ADDSLOTSRANGE", first, end - 1)
        for connection in connections[1:]:
            connection.execute_command("CLUSTER", "MEET", HOST, servers[0].port, buses[0])
        for number, connection in enumerate(connections[primaries:]):
            primary = connections[number % primaries].execute_command("CLUSTER", "MYID")
            eventually(partial(_knows, connection, primary), seconds=60, what="the servers have met")
            connection.execute_command("CLUSTER", "REPLICATE", primary)

        def in_sync(server: Server) -> bool:
            with client(server.port) as connection:
                info, state = connection.info("replication"), connection.cluster("INFO")["cluster_state"]
            return state == "ok" and (info.get("master_link_status") == "up" or info["connected_slaves"] == replicas)

        eventually(lambda: all(map(in_sync, servers)), seconds=60, what="the cluster is in sync")
        yield [replace(server, cluster=True) for server in servers]


@contextmanager
def everwrite(folder: Path, *options: str) -> Iterator[Server]:
    """`everwrite serve` with its data in `folder`."""
    with running_node(folder, *options) as node:
        yield Server("everwrite", node.redis_port, node.process.pid)


@contextmanager
def tls_server(name: str, folder: Path, *options: str) -> Iterator[Server]:
    """The server "redis" or "everwrite" with TLS, a new certificate, and its data in `folder`."""
    authority, context, pem = trustme.CA(), ssl.create_default_context(), str(folder.resolve() / "server.pem")
    authority.configure_trust(context)
    authority.issue_cert(HOST).private_key_and_cert_chain_pem.write_to_path(pem)
    with ExitStack() as stack:
        if name == "redis":
            port = free_port()
            tls = ["--tls-port", str(port), "--tls-cert-file", pem, "--tls-key-file", pem, "--tls-auth-clients", "no"]
            pid = stack.enter_context(redis_server(folder, *options, *tls)).pid
        else:
            node = Node(folder, *options, f"--tls-cert={pem}", f"--tls-key={pem}")
            stack.callback(node.end)
            node.launch()
            port, pid = node.redis_port, node.process.pid
        eventually(lambda: _answers(port, context), what=f"{name} answers over TLS")
        yield Server(name, port, pid, tls=True)


def cpu_seconds(pid: int) -> float:
    """CPU time, user and system, that all threads of the process have used."""
    # The clock that clock_getcpuclockid(3) names on Linux. /proc/PID/stat only counts ticks of 10 ms.
    return time.clock_gettime(~pid << 3 | 2)


def environment(folder: Path) -> dict[str, str]:
    """What a reader needs to judge the figures."""
    processors = [
        line.partition(":")[2].strip()
        for line in Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines()
        if line.startswith("model name")
    ]
    mount = subprocess.run(
        ["stat", "--file-system", "--format=%T", str(folder)], capture_output=True, text=True, check=False
    )
    redis_version = subprocess.run([program("redis-server"), "--version"], capture_output=True, text=True, check=True)
    return {
        "date": time.strftime("%Y-%m-%d", time.gmtime()),
        "processor": f"{len(processors)} x {processors[0] if processors else platform.processor()}",
        "kernel": platform.release(),
        "python": platform.python_version(),
        "redis": redis_version.stdout.split()[2].removeprefix("v="),
        "file system": mount.stdout.strip(),
        "load average before": f"{os.getloadavg()[0]:.2f}",
    }
