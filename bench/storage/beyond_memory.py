"""Strings and collections on several times their memory, beside Kvrocks. bench/README.md describes the method.

python -m bench.storage.beyond_memory
python -m bench.storage.beyond_memory --types zset --scale 0.2
"""

from __future__ import annotations

import argparse
import random
import select
import socket
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import hiredis
import numpy as np
import psutil

from bench.cluster.region import Bench, Row, print_rows, some_of
from bench.harness.loads import settle
from bench.harness.page_cache import emptied_when_full
from bench.harness.processes import HOST, Server, cpu_seconds, environment, everwrite, peer_server

Command = tuple[bytes | str | int, ...]

CLIENTS = 50
READ_SHARE = 0.9
ELEMENTS = 400
MEMTABLE_MB = 64


class Workload(NamedTuple):
    """Sizes are those at scale 1. `fill`, `read` and `write` make the commands for a key."""

    keys: int
    cache_mb: int
    spare_mb: int  # for the page cache
    rate_min: float
    fill: Callable[[bytes], list[Command]]
    read: Callable[[bytes], Command]
    write: Callable[[bytes], Command]


def _name() -> bytes:
    return random.randbytes(8).hex().encode()


def _scored() -> tuple[int, bytes]:
    return random.randrange(10**6), _name()


WORKLOADS = {
    "string": Workload(
        4_000_000, 256, 300, 2.5,
        lambda key: [("SET", key, random.randbytes(1000))],
        lambda key: ("GET", key),
        lambda key: ("SET", key, random.randbytes(1000)),
    ),
    "zset": Workload(
        30_000, 64, 100, 1.5,
        lambda key: [("ZADD", key, *(word for _ in range(ELEMENTS) for word in _scored()))],
        lambda key: ("ZREVRANGE", key, 0, 19),
        lambda key: ("ZADD", key, *_scored()),
    ),
    "hash": Workload(
        30_000, 64, 100, 1.5,
        lambda key: [("HSET", key, *(word for field in range(ELEMENTS) for word in (field, random.randbytes(48))))],
        lambda key: ("HGET", key, random.randrange(ELEMENTS)),
        lambda key: ("HSET", key, random.randrange(ELEMENTS), random.randbytes(48)),
    ),
    "list": Workload(
        30_000, 64, 100, 1.5,
        lambda key: [("RPUSH", key, *(random.randbytes(48) for _ in range(ELEMENTS)))],
        lambda key: ("LRANGE", key, 0, 19),
        lambda key: ("LPUSH", key, random.randbytes(48)),
    ),
    "stream": Workload(
        30_000, 64, 100, 1.5,
        lambda key: [("XADD", key, "*", "field", random.randbytes(48)) for _ in range(ELEMENTS)],
        lambda key: ("XREVRANGE", key, "+", "-", "COUNT", 20),
        lambda key: ("XADD", key, "*", "field", random.randbytes(48)),
    ),
}  # fmt: skip


class Result(NamedTuple):
    """One server's run. CPU and bytes are per request."""

    requests_per_second: float
    p99_ms: float
    cpu_us: float
    read_kb: float
    anonymous_mb: float


def _key(number: int) -> bytes:
    return b"key:%08d" % number


def _take_replies(sock: socket.socket, reader: hiredis.Reader) -> int:
    """Receive once, and count the replies that are complete. Raises RuntimeError for an error reply."""
    if not (data := sock.recv(1 << 16)):
        raise RuntimeError("the server closed a connection")
    reader.feed(data)
    count = 0
    while (reply := reader.gets()) is not False:
        if isinstance(reply, hiredis.ReplyError):
            raise RuntimeError(str(reply))
        count += 1
    return count


def load(port: int, workload: Workload, keys: int) -> None:
    """Create the keys in random order."""
    commands = (command for number in random.sample(range(keys), keys) for command in workload.fill(_key(number)))
    with socket.create_connection((HOST, port)) as sock:
        reader = hiredis.Reader()
        while chunk := list(islice(commands, 200)):
            sock.sendall(b"".join(map(hiredis.pack_command, chunk)))
            left = len(chunk)
            while left:
                left -= _take_replies(sock, reader)


def requests(workload: Workload, keys: int) -> Iterator[bytes]:
    """The key of rank k is drawn with a probability of about 1/k, and the ranks are spread over the key space."""
    while True:
        number = int(keys ** random.random()) * 1_000_003 % keys
        yield hiredis.pack_command((workload.read if random.random() < READ_SHARE else workload.write)(_key(number)))


def drive(port: int, commands: Iterator[bytes], seconds: float) -> list[float]:
    """The latency in seconds of each request of unpipelined clients."""
    latencies = []
    with ExitStack() as stack, select.epoll() as poller:
        clients, sent_at, end = {}, {}, time.perf_counter() + seconds
        for _ in range(CLIENTS):
            sock = stack.enter_context(socket.create_connection((HOST, port)))
            clients[sock.fileno()], sent_at[sock.fileno()] = (sock, hiredis.Reader()), time.perf_counter()
            poller.register(sock, select.EPOLLIN)
            sock.sendall(next(commands))
        while sent_at:
            for descriptor, _ in poller.poll():
                if _take_replies(*clients[descriptor]):
                    latencies.append((now := time.perf_counter()) - sent_at.pop(descriptor))
                    if now < end:
                        sent_at[descriptor] = now
                        clients[descriptor][0].sendall(next(commands))
    return latencies


def measure(server: Server, directory: Path, workload: Workload, arguments: argparse.Namespace) -> Result:
    """Load a server, warm it up within its memory, and run the workload."""
    keys, process = int(workload.keys * arguments.scale), psutil.Process(server.pid)
    load(server.port, workload, keys)
    settle([server.pid])
    commands = requests(workload, keys)
    with emptied_when_full(server.pid, directory, int(workload.spare_mb * arguments.scale * 1e6)):
        drive(server.port, commands, arguments.seconds / 2)
        cpu, read = cpu_seconds(server.pid), process.io_counters().read_bytes
        latencies = drive(server.port, commands, arguments.seconds)
        cpu, read = cpu_seconds(server.pid) - cpu, process.io_counters().read_bytes - read
    memory, count = process.memory_info(), len(latencies)
    return Result(
        count / arguments.seconds, float(np.percentile(latencies, 99)) * 1000, cpu / count * 1e6, read / count / 1000,
        (memory.rss - memory.shared) / 1e6,
    )  # fmt: skip


def compare(bench: Bench, name: str) -> Iterator[Row]:
    """One type's rows. One server runs at a time."""
    arguments, workload, results = bench.arguments, WORKLOADS[name], []
    memtable_mb, cache_mb = (max(1, round(size * arguments.scale)) for size in (MEMTABLE_MB, workload.cache_mb))
    ours = "--durability=os", f"--memtable-bytes={memtable_mb}MiB", f"--block-cache-bytes={cache_mb}MiB"
    theirs = f"--workers 2 --rocksdb.write_buffer_size {memtable_mb} --rocksdb.block_cache_size {cache_mb}".split()
    for peer in "everwrite", *arguments.peers:
        with tempfile.TemporaryDirectory(dir=bench.directory()) as folder:
            directory = Path(folder)
            launch = everwrite(directory, *ours) if peer == "everwrite" else peer_server(peer, directory, *theirs)
            with launch as server:
                results.append(measure(server, directory, workload, arguments))
        print(name, peer, results[-1], file=sys.stderr)
    figures = ("requests", "/s"), ("p99", "ms"), ("CPU", "us"), ("read", "kB"), ("anonymous memory", "MB")
    for (figure, unit), *values in zip(figures, *results, strict=True):
        at_least = workload.rate_min if figure == "requests" and arguments.peers else None
        yield Row(f"{name}: {figure}", unit, values[0], [*values, None][1], at_least=at_least)


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--types", type=some_of([*WORKLOADS]), default=[*WORKLOADS], help=",".join(WORKLOADS))
    parser.add_argument("--alone", dest="peers", action="store_const", const=[], default=["kvrocks"])
    parser.add_argument("--scale", type=float, default=1.0, help="of the keys, and of all memory")
    parser.add_argument("--seconds", type=float, default=20.0, help="measured, after half as many of warm-up")
    parser.add_argument("--data", type=Path, default=None, help="directory for the data (default: temporary)")
    parser.add_argument("--output", choices=["table", "json"], default="table")
    arguments = parser.parse_args()
    about = environment(arguments.data or Path(tempfile.gettempdir())) | {"scale": f"{arguments.scale:g}"}
    with ExitStack() as stack:
        bench = Bench(arguments, stack)
        print_rows([row for name in arguments.types for row in compare(bench, name)], about, arguments)


if __name__ == "__main__":
    main()
