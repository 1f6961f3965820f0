"""Whether a list that serves as a queue keeps its speed and memory: CPU per job, memory and disk as jobs pass.

One node, durability `os`, and one client that pipelines the commands of many jobs. `--backlog` jobs stay queued.

    python -m bench.node.queues
    python -m bench.node.queues --jobs 1000000 --patterns reliable --backlog 0 --redis
"""

from __future__ import annotations

import argparse
import socket
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil

from bench.harness.processes import HOST, Server, cpu_seconds, everwrite, redis_server
from tests.support.serving import request

JOB = b"j" * 100
JOBS_PER_BATCH = 200
STAGES = 10
# The commands of one job; the first one enqueues it.
PATTERNS = {
    "lpush-rpop": [("LPUSH", "queue", JOB), ("RPOP", "queue")],
    "rpush-lpop": [("RPUSH", "queue", JOB), ("LPOP", "queue")],
    "reliable": [
        ("LPUSH", "queue", JOB),
        ("LMOVE", "queue", "active", "RIGHT", "LEFT"),
        ("LREM", "active", "1", JOB),
    ],
}


def run(connection: socket.socket, commands: bytes, jobs: int) -> None:
    """Send the commands of `jobs` jobs, in batches; raises RuntimeError on an error reply."""
    for done in range(0, jobs, JOBS_PER_BATCH):
        connection.sendall(commands * min(JOBS_PER_BATCH, jobs - done) + request("PING"))
        replies = b"\n"
        while not replies.endswith(b"+PONG\r\n"):
            chunk = connection.recv(1 << 20)
            if not chunk:
                raise RuntimeError("the server closed the connection")
            replies += chunk
        if b"\n-" in replies:
            raise RuntimeError(replies.partition(b"\n-")[2].splitlines()[0].decode())


def disk_bytes(folder: Path) -> int:
    total = 0
    for path in folder.rglob("*"):
        # The node deletes files meanwhile.
        with suppress(FileNotFoundError):
            total += path.stat().st_blocks * 512 * (path.name != "LOCK")  # without the ballast
    return total


def stages(server: Server, folder: Path, pattern: str, jobs: int, backlog: int) -> Iterator[str]:
    """A table row after each tenth of the jobs."""
    commands = [request(*words) for words in PATTERNS[pattern]]
    each = max(jobs // STAGES, 1)
    with socket.create_connection((HOST, server.port), timeout=60) as connection:
        run(connection, commands[0], backlog)
        for stage in range(1, STAGES + 1):
            before = cpu_seconds(server.pid)
            run(connection, b"".join(commands), each)
            cpu_us = (cpu_seconds(server.pid) - before) / each * 1e6
            memory = psutil.Process(server.pid).memory_info().rss
            yield f"| {pattern} | {stage * each:,} | {cpu_us:.2f} | {memory >> 20} | {disk_bytes(folder) >> 20} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=10_000_000)
    parser.add_argument("--backlog", type=int, default=1000)
    parser.add_argument("--patterns", nargs="+", choices=PATTERNS, default=list(PATTERNS))
    parser.add_argument("--redis", action="store_true", help="measure redis-server, without persistence, instead")
    options = parser.parse_args()
    print("| Pattern | Jobs | CPU us per job | Memory MiB | Disk MiB |\n|---|--:|--:|--:|--:|")
    for pattern in options.patterns:
        with tempfile.TemporaryDirectory() as name:
            folder = Path(name)
            started = redis_server(folder, "--save", "") if options.redis else everwrite(folder, "--durability=os")
            with started as server:
                for row in stages(server, folder, pattern, options.jobs, options.backlog):
                    print(row, flush=True)


if __name__ == "__main__":
    main()
