"""Client latency during an online backup, beside the same load without one; and the speed of a backup.

The backup reads from the node that the clients use, at its default rate. In place of a machine of its own, it runs
with the lowest priority and writes to /dev/shm, so that it does not share the nodes' disk. Cells are medians of rounds.

    python -m bench.tools.backups
"""

from __future__ import annotations

import argparse
import csv
import os
import shutil
import signal
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

from bench.harness.processes import environment, program
from tests.cluster.processes import HOST, Background, Node, everwrite, running_region
from tests.support import eventually

VALUE_BYTES = 1000
# Command, clients, and requests: up to a second each.
LOADS = (("GET", 1, 15_000), ("SET", 1, 600), ("GET", 50, 15_000), ("SET", 50, 4000))


def fill(node: Node, keys: int) -> None:
    """Store values that do not compress, under the names that redis-benchmark reads."""
    with node.client() as client:
        for first in range(0, keys, 500):
            client.mset({b"key:%012d" % number: os.urandom(VALUE_BYTES) for number in range(first, first + 500)})


def p99s_ms(node: Node, keys: int) -> list[float]:
    """The 99th percentile of each of LOADS."""
    found = []
    for command, clients, requests in LOADS:
        words = ["GET", "key:__rand_int__"] if command == "GET" else ["SET", "new:__rand_int__", "x" * 100]
        options = ["-h", HOST, "-p", node.redis_port, "-c", clients, "-n", requests, "-r", keys, "--csv", *words]
        output = subprocess.check_output([program("redis-benchmark"), *map(str, options)], text=True)
        found.append(float(next(csv.DictReader(output.splitlines()))["p99_latency_ms"]))
    return found


def during_a_backup(node: Node, keys: int, folder: Path) -> list[float]:
    """`p99s_ms` while a first backup is copying."""
    destination = Path(tempfile.mkdtemp(dir="/dev/shm"))
    backup = Background(["backup", f"--node={HOST}:{node.http_port}", str(destination)], folder, "backup")
    try:
        os.setpriority(os.PRIO_PROCESS, backup.process.pid, 19)
        eventually((destination / "log").exists, what="the backup copies")
        found = p99s_ms(node, keys)
        if backup.process.poll() is not None:
            raise SystemExit(f"the backup ended before the load: raise --keys\n{backup.output()}")
        backup.stop(signal.SIGINT)
        return found
    finally:
        backup.end()
        shutil.rmtree(destination, ignore_errors=True)


def seconds_of(folder: Path, *arguments: str) -> float:
    """How long a command takes."""
    started = time.perf_counter()
    everwrite(*arguments, cwd=folder, seconds=3600)
    return time.perf_counter() - started


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--keys", type=int, default=160_000, help=f"of {VALUE_BYTES} bytes each")
    parser.add_argument("--rounds", type=int, default=5)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as name, running_region(folder := Path(name), 3) as region:
        print("; ".join(f"{name}: {value}" for name, value in environment(folder).items()))
        region.wait_leaders()
        [node] = [each for each in region.nodes if each.name == region.leadership()[0]["leader"]]
        fill(node, arguments.keys)
        address, megabytes = f"--node={HOST}:{node.http_port}", arguments.keys * VALUE_BYTES / 1e6
        seconds = seconds_of(folder, "backup", address, "whole", "--rate=0")
        print(f"backup of {megabytes:.0f} MB without a rate limit: {seconds:.1f} s", flush=True)
        p99s_ms(node, arguments.keys)
        rounds = [
            (p99s_ms(node, arguments.keys), during_a_backup(node, arguments.keys, folder))
            for _ in range(arguments.rounds)
        ]
        print("\n| command | clients | p99 alone, ms | during a backup, ms | ratio (range) |\n|---|---|---|---|---|")
        for index, (command, clients, _) in enumerate(LOADS):
            alone, during = ([each[side][index] for each in rounds] for side in (0, 1))
            ratios = [one / other for one, other in zip(during, alone, strict=True)]
            print(
                f"| {command} | {clients} | {statistics.median(alone):.2f} | {statistics.median(during):.2f} | "
                f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}) |",
                flush=True,
            )


if __name__ == "__main__":
    main()
