"""A one-call Lua script on one node, beside redis-server at the same durability."""

from __future__ import annotations

import argparse
import statistics
import subprocess
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import redis

from bench.harness.processes import HOST, Server, cpu_seconds, environment, everwrite, redis_server
from bench.node.servers import CLIENTS, DURABILITIES, PIPELINES, VALUE_BYTES

SCRIPTS = {"SET": "return redis.call('set', KEYS[1], ARGV[1])", "GET": "return redis.call('get', KEYS[1])"}


def measure(server: Server, script: str, depth: int, requests: int) -> tuple[float, float]:
    """EVALSHA calls per second, and the server's CPU microseconds for each."""
    with redis.Redis(HOST, server.port) as client:
        sha = client.script_load(script)
    options = ["-h", HOST, "-p", server.port, "-c", CLIENTS, "-P", depth, "-n", requests, "-r", 100_000]
    command = ["redis-benchmark", *options, "EVALSHA", sha, 1, "key:__rand_int__", "x" * VALUE_BYTES]
    began, cpu = time.monotonic(), cpu_seconds(server.pid)
    subprocess.run(list(map(str, command)), check=True, capture_output=True)
    return requests / (time.monotonic() - began), (cpu_seconds(server.pid) - cpu) / requests * 1e6


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--durability", choices=DURABILITIES, default="os")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--requests", type=int, default=200_000, help="of one measurement")
    arguments = parser.parse_args()
    theirs, ours = DURABILITIES[arguments.durability]
    with ExitStack() as stack:
        folders = [Path(stack.enter_context(tempfile.TemporaryDirectory())) for _ in range(2)]
        print(*(f"{name}: {value}" for name, value in environment(folders[0]).items()), sep="\n")
        servers = [stack.enter_context(redis_server(folders[0], *theirs))]
        servers.append(stack.enter_context(everwrite(folders[1], *ours)))
        print("\n| call | depth | redis /s | everwrite /s | ratio | redis CPU us | everwrite CPU us |")
        print("|---" * 7 + "|")
        for name, script in SCRIPTS.items():
            for depth in PIPELINES:
                rounds = [
                    [figure for server in servers for figure in measure(server, script, depth, arguments.requests)]
                    for _ in range(arguments.rounds)
                ]
                base, base_cpu, rate, cpu = map(statistics.median, zip(*rounds, strict=True))
                speeds = f"{base:,.0f} | {rate:,.0f} | {rate / base:.2f}"
                print(f"| {name} | {depth} | {speeds} | {base_cpu:.1f} | {cpu:.1f} |")


if __name__ == "__main__":
    main()
