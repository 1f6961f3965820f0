"""The main thread's CPU time for a SET of another region, as a share of that for a local one.

Two regions have one node each. redis-benchmark writes to one, and the other applies the stream: first live, and then
as a backlog after it was stopped. The local time includes sending the change. What a node uses
while idle is subtracted. It needs Linux.

    python -m bench.cluster.remote_writes
    python -m bench.cluster.remote_writes --keys 1000000 --value-bytes 500 --depths 16
"""

from __future__ import annotations

import argparse
import json
import signal
import subprocess
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from bench.harness.processes import HOST, environment, program
from tests.cluster.processes import Node, Region, http_get

CLIENTS = 50
IDLE_SECONDS = 2.0
TIMEOUT_SECONDS = 600.0
# So that the backlog builds up before the link times out.
BACKLOG_WRITES_MAX = 400_000


def main_thread_seconds(node: Node) -> float:
    """The CPU time of the node's event loop, in user and kernel mode."""
    pid = node.process.pid
    return int(Path(f"/proc/{pid}/task/{pid}/schedstat").read_text().split()[0]) / 1e9


def applied_changes(node: Node) -> int:
    """How many changes of other regions the node has applied."""
    return int(json.loads(http_get(node.http_port, "/v1/status")[1])["store"]["applied_changes"])


def measure(writer: Node, follower: Node, writes: int, options: list[str], *, backlog: bool = False) -> list[float]:
    """Microseconds of the main thread per SET, at the writer and at the follower."""
    nodes, wanted = (writer, follower), applied_changes(follower) + writes
    idle = [main_thread_seconds(node) for node in nodes]
    time.sleep(IDLE_SECONDS)
    began, before = time.monotonic(), [main_thread_seconds(node) for node in nodes]
    command = [program("redis-benchmark"), "-h", HOST, "-p", str(writer.redis_port), "-t", "set", "-n", str(writes)]
    if backlog:
        follower.process.send_signal(signal.SIGSTOP)
    try:
        subprocess.run([*command, "-c", str(CLIENTS), *options], check=True, capture_output=True)
    finally:
        follower.process.send_signal(signal.SIGCONT)
    while True:
        # Before the status, which costs time on the same thread.
        time.sleep(1.0)
        periods, after = (time.monotonic() - began) / IDLE_SECONDS, [main_thread_seconds(node) for node in nodes]
        if applied_changes(follower) >= wanted:
            return [(c - b - (b - a) * periods) / writes * 1e6 for a, b, c in zip(idle, before, after, strict=True)]
        if time.monotonic() > began + TIMEOUT_SECONDS:
            raise RuntimeError("the follower has not caught up")


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--writes", type=int, default=50_000, help="without a pipeline; times the depth with one")
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--value-bytes", type=int, default=100)
    parser.add_argument("--depths", type=int, nargs="+", default=[1, 16], help="of the pipelines")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        print("; ".join(f"{name}: {value}" for name, value in environment(Path(folder)).items()), end="\n\n")
        us = Region(Path(folder), 1, name="us")
        eu = Region(Path(folder), 1, name="eu", beside=[us])
        [writer], [follower] = us.nodes, eu.nodes
        for node in (writer, follower):
            stack.callback(node.end)
            node.start()
        for region in (us, eu):
            region.wait_connected()
        shape = ["-r", str(arguments.keys), "-d", str(arguments.value_bytes)]
        measure(writer, follower, 2 * arguments.keys, [*shape, "-P", "64"])
        print("| Pipeline | Stream | Local, us | Remote, us | Share |\n|---|---|---|---|---|")
        for depth, backlog in [*((each, False) for each in arguments.depths), (max(arguments.depths), True)]:
            writes = min(arguments.writes * depth, BACKLOG_WRITES_MAX) if backlog else arguments.writes * depth
            local, remote = measure(writer, follower, writes, [*shape, "-P", str(depth)], backlog=backlog)
            stream = "backlog" if backlog else "live"
            print(f"| {depth} | {stream} | {local:.2f} | {remote:.2f} | {remote / local:.0%} |", flush=True)


if __name__ == "__main__":
    main()
