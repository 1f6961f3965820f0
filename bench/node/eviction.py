"""A cache that is written ten times its limit: hit rate beside Redis, throughput beside no limit, and disk use.

    python -m bench.node.eviction
    python -m bench.node.eviction --nodes 3 --parts throughput --durability always

The client reads keys from a Zipf distribution, and writes each one that it misses.
"""

from __future__ import annotations

import argparse
import selectors
import socket
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import numpy as np
import redis

from bench.cluster.region import leader_first
from bench.harness.processes import HOST, cpu_seconds, environment, redis_server
from bench.node.servers import CLIENTS, VALUE_BYTES
from everwrite.util.quantities import parse_size
from tests.cluster.processes import running_node, running_region
from tests.support import eventually

GET = b"*2\r\n$3\r\nGET\r\n$16\r\nkey:%012d\r\n"
SET = b"*3\r\n$3\r\nSET\r\n$16\r\nkey:%%012d\r\n$%d\r\n%s\r\n" % (VALUE_BYTES, b"v" * VALUE_BYTES)
COUNTED_BYTES = 16 + VALUE_BYTES + 48  # of one key
READS_PER_BATCH = 200
KEYS_PER_HELD_KEY = 20
PARTS = ("hits", "throughput", "disk")


class Cache(NamedTuple):
    """A running Everwrite: the leader's port, all processes, and the leader's directory."""

    port: int
    pids: list[int]
    folder: Path


class Outcome(NamedTuple):
    """Of one run of the workload. The hit rate is that after twice the limit was written."""

    hit_rate: float
    keys: int


@contextmanager
def everwrite(arguments: argparse.Namespace, policy: str | None, *options: str) -> Iterator[Cache]:
    """A node or region with the limit and `policy`, or without a limit."""
    options = (f"--durability={arguments.durability}", *options, *arguments.everwrite_options)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=arguments.data)))
        if arguments.nodes == 1:
            nodes = [stack.enter_context(running_node(folder, *options))]
        else:
            nodes = leader_first(stack.enter_context(running_region(folder, arguments.nodes, *options)))
        if policy is not None:
            with nodes[0].client() as client:
                client.config_set("maxmemory", arguments.limit, "maxmemory-policy", policy)
            for node in nodes:
                with node.client() as client:
                    eventually(lambda: client.info("memory").get("maxmemory_counting") == 0)
        yield Cache(nodes[0].redis_port, [node.process.pid for node in nodes], nodes[0].folder)


def zipf_batches(arguments: argparse.Namespace) -> Iterator[list[int]]:
    """The same endless sequence of key numbers each time. Popularity does not follow key order."""
    rng, count = np.random.default_rng(1), KEYS_PER_HELD_KEY * arguments.limit // COUNTED_BYTES
    weights = np.cumsum(np.arange(1, count + 1, dtype=float) ** -arguments.skew)
    numbers = rng.permutation(count)
    while True:
        ranks = np.searchsorted(weights, rng.random((1000, READS_PER_BATCH)) * weights[-1])
        yield from numbers[ranks].tolist()


def count_replies(data: bytes) -> int:
    """The replies to GET and SET that begin in `data`. Raises RuntimeError at an error or the end of the stream."""
    if not data or data.count(b"-") > data.count(b"$-") + data.startswith(b"-1"):
        raise RuntimeError(f"the server replied {data[:200]!r}")
    return data.count(b"$") + data.count(b"+")


def exchange(connection: socket.socket, commands: Sequence[bytes]) -> bytes:
    """Send a pipeline, and return its replies."""
    connection.sendall(b"".join(commands) + b"PING\r\n")
    data = b""
    while not data.endswith(b"+PONG\r\n"):
        data += (chunk := connection.recv(1 << 16))
        count_replies(chunk and data)
    return data


def run_workload(
    port: int,
    arguments: argparse.Namespace,
    *,
    trace: list[bytes] | None = None,
    each_limit: Callable[[], object] = lambda: None,
) -> Outcome:
    """Run until `--turnover` times the limit was written. `trace` gets the commands."""
    held = arguments.limit // COUNTED_BYTES
    written = reads = misses = 0
    writes: list[bytes] = []
    with socket.create_connection((HOST, port)) as connection:
        for numbers in zipf_batches(arguments):
            commands = writes + [GET % number for number in numbers]
            replies = exchange(connection, commands).split(b"$")[1:]
            missed = {number: None for number, reply in zip(numbers, replies, strict=True) if reply[:1] == b"-"}
            writes = [SET % number for number in missed]
            if trace is not None:
                trace += commands
            if written >= 2 * held:
                reads, misses = reads + len(numbers), misses + len(missed)
            if (written + len(missed)) // held > written // held:
                each_limit()
            written += len(missed)
            if written >= arguments.turnover * held:
                break
    with redis.Redis(HOST, port) as client:
        return Outcome(1 - misses / reads, client.dbsize())


def redis_outcome(arguments: argparse.Namespace, policy: str, keys: int) -> Outcome:
    """The workload on a Redis whose maxmemory is adjusted until it holds `keys` keys."""
    with (
        tempfile.TemporaryDirectory(dir=arguments.data) as folder,
        redis_server(Path(folder), "--save", "", "--maxmemory-policy", policy) as server,
        redis.Redis(HOST, server.port) as client,
    ):
        with socket.create_connection((HOST, server.port)) as connection:
            for start in range(0, keys, READS_PER_BATCH):
                exchange(connection, [SET % number for number in range(start, start + READS_PER_BATCH)])
            size = client.info("memory")["used_memory"]
        client.flushall()
        client.config_set("maxmemory", size)

        def adjust() -> None:
            nonlocal size
            size += (keys - client.dbsize()) * size // keys
            client.config_set("maxmemory", size)

        return run_workload(server.port, arguments, each_limit=adjust)


def hits(arguments: argparse.Namespace) -> None:
    """Print the hit rates."""
    print("\n| Policy | Keys held | Hit rate | Keys in Redis | Hit rate of Redis | Difference |\n" + "|---" * 6 + "|")
    for policy in arguments.policies:
        with everwrite(arguments, policy) as cache:
            ours = run_workload(cache.port, arguments)
        theirs = redis_outcome(arguments, policy, ours.keys)
        print(
            f"| `{policy}` | {ours.keys:,} | {ours.hit_rate:.1%} | {theirs.keys:,} | {theirs.hit_rate:.1%} "
            f"| {100 * (ours.hit_rate - theirs.hit_rate):+.1f} points |"
        )


def replay(cache: Cache, trace: Sequence[bytes], depth: int) -> tuple[float, float]:
    """Send a trace over CLIENTS connections. Returns requests per second, and server CPU microseconds per request."""
    batches = iter([b"".join(trace[at : at + depth]) for at in range(0, len(trace) - depth + 1, depth)])
    with ExitStack() as stack, selectors.DefaultSelector() as selector:
        owed = {stack.enter_context(socket.create_connection((HOST, cache.port))): depth for _ in range(CLIENTS)}
        cpu_before, began = sum(map(cpu_seconds, cache.pids)), time.perf_counter()
        for connection in owed:
            selector.register(connection, selectors.EVENT_READ, connection)
            connection.sendall(next(batches))
        while selector.get_map():
            for ready, _ in selector.select():
                owed[connection := ready.data] -= count_replies(ready.data.recv(1 << 16))
                if owed[connection] == 0 and (batch := next(batches, None)):
                    owed[connection] = depth
                    connection.sendall(batch)
                elif owed[connection] == 0:
                    selector.unregister(connection)
        seconds, cpu = time.perf_counter() - began, sum(map(cpu_seconds, cache.pids)) - cpu_before
    return len(trace) / seconds, 1e6 * cpu / len(trace)


def throughput(arguments: argparse.Namespace) -> None:
    """Print the rates of the same commands with and without the limit."""
    policy, trace = arguments.policies[0], list[bytes]()
    with everwrite(arguments, policy) as cache:
        run_workload(cache.port, arguments, trace=trace)
    print(f"\n{len(trace):,} commands, `{policy}`, {CLIENTS} connections; medians of {arguments.rounds} rounds\n")
    print("| Depth | Requests/s | Without a limit | Ratio | CPU us | Without a limit | Ratio |\n" + "|---" * 7 + "|")
    for depth in arguments.pipelines:
        runs: dict[str | None, list[tuple[float, float]]] = {policy: [], None: []}
        for number in range(arguments.rounds):
            for each in reversed(runs) if number % 2 else runs:
                with everwrite(arguments, each) as cache:
                    runs[each].append(replay(cache, trace, depth))
        (rate, cpu), (base_rate, base_cpu) = (map(statistics.median, zip(*each, strict=True)) for each in runs.values())
        print(
            f"| {depth} | {rate:,.0f} | {base_rate:,.0f} | {rate / base_rate:.2f} "
            f"| {cpu:.2f} | {base_cpu:.2f} | {cpu / base_cpu:.2f} |"
        )


def allocated_bytes(folder: Path) -> int:
    """The disk space of the files below a directory."""
    total = 0
    for path in folder.rglob("*"):
        with suppress(FileNotFoundError):
            total += path.stat().st_blocks * 512 * (path.name != "LOCK")  # without the ballast
    return total


def disk(arguments: argparse.Namespace) -> None:
    """Print the size of the data directory each time that the limit was written once more."""
    sizes: list[int] = []
    # With the defaults, the memtable and the retained log would each be larger than all that is written.
    options = f"--memtable-bytes={arguments.limit // 2}", f"--log-keep-bytes={arguments.limit // 2}"
    with everwrite(arguments, arguments.policies[0], *options) as cache:
        run_workload(cache.port, arguments, each_limit=lambda: sizes.append(allocated_bytes(cache.folder)))
    print(f"\nMiB on disk after each {arguments.limit >> 20} MiB written:", *(size >> 20 for size in sizes))


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--limit", type=parse_size, default="16mb", help="maxmemory")
    parser.add_argument("--turnover", type=int, default=10, help="how many times the limit is written; at least 3")
    parser.add_argument("--skew", type=float, default=0.99, help="the exponent of the distribution")
    parser.add_argument("--policies", nargs="+", default=["allkeys-lru", "allkeys-lfu", "allkeys-random"])
    parser.add_argument("--pipelines", nargs="+", type=int, default=[16])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--durability", choices=["os", "always"], default="os")
    parser.add_argument("--data", type=Path, help="directory for the servers' data (default: temporary)")
    parser.add_argument("--everwrite-options", type=str.split, default=[], help="more options for everwrite serve")
    arguments = parser.parse_args()
    about = environment(arguments.data or Path(tempfile.gettempdir()))
    print("; ".join(f"{name}: {value}" for name, value in about.items()))
    for part in arguments.parts:
        {"hits": hits, "throughput": throughput, "disk": disk}[part](arguments)


if __name__ == "__main__":
    main()
