"""Bloom filters beside RedisBloom: rates of BF.ADD and BF.EXISTS, bytes per item, and error rates after a merge.

Rates are from redis-benchmark with random items, on one node with durability `os` and on Redis with an append-only
file. Sizes and error rates are those of embedded stores, of which three stand for regions that fill a filter apart.

    python -m bench.node.bloom /path/to/redis-server /path/to/redisbloom.so
"""

from __future__ import annotations

import argparse
import csv
import statistics
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import permutations
from pathlib import Path

import redis

import everwrite
from bench.harness import processes
from bench.harness.processes import HOST, Server, cpu_seconds, peer_server, program
from everwrite.api.database import Database, open_database
from everwrite.fs.scratch_files import ScratchFiles

KEY = b"seen"
BATCH = 20_000
# The error rate, the capacity, whether it scales, the items, and after how many adds they become stable (0: never).
FILTERS = [
    (0.01, 157_000, True, 157_000, 0),  # the least capacity for its number of blocks, which is the worst case
    (0.01, 157_000, True, 157_000, 2000),
    (0.01, 168_000, False, 168_000, 0),
    (0.1, 200_000, True, 200_000, 0),
    (0.0001, 200_000, True, 200_000, 0),
    (0.01, 100, True, 200_000, 0),
]
# The capacity, whether it scales, and each region's items, at an error rate of 1%.
SPLITS = [
    (100_000, True, (100_000, 0, 0)),
    (100_000, True, (100_000, 100_000, 100_000)),
    (100, True, (400_000, 400_000, 400_000)),
    (100, True, (400_000, 20_000, 1000)),
    (100_000, False, (100_000, 100_000, 100_000)),
]


def batches(prefix: str, count: int) -> Iterator[list[bytes]]:
    for start in range(0, count, BATCH):
        yield [f"{prefix}:{number}".encode() for number in range(start, min(start + BATCH, count))]


def open_store(number: int) -> Database:
    return open_database("/data", "os", files=ScratchFiles(), store_id=number)


def drive(server: Server, command: str, pipeline: int, requests: int) -> tuple[float, float]:
    """Requests per second, and the server's CPU microseconds for each."""
    words = [program("redis-benchmark"), "-h", HOST, "-p", str(server.port), "-r", "1000000000", "--csv"]
    words += ["-P", str(pipeline), "-n", str(requests), command, KEY.decode(), "__rand_int__"]
    began = cpu_seconds(server.pid)
    [row] = csv.DictReader(subprocess.run(words, capture_output=True, text=True, check=True).stdout.splitlines()[-2:])
    return float(row["rps"]), 1e6 * (cpu_seconds(server.pid) - began) / requests


def print_rates(servers: list[Server], requests: int, rounds: int) -> None:
    """Each round fills a new filter to its capacity, and then asks for absent items."""
    print("| Command | Pipeline | Everwrite | RedisBloom | Ratio | CPU us | RedisBloom |\n|" + "---|" * 7)
    for pipeline, count in ((1, requests // 5), (16, requests)):
        samples: dict[tuple[str, str], list[tuple[float, float]]] = {}
        for server in servers * rounds:
            with redis.Redis(HOST, server.port) as client:
                client.delete(KEY)
                client.bf().reserve(KEY, 0.01, count)
            for command in ("BF.ADD", "BF.EXISTS"):
                samples.setdefault((command, server.name), []).append(drive(server, command, pipeline, count))
        for command in ("BF.ADD", "BF.EXISTS"):
            ours, theirs = (
                [*map(statistics.median, zip(*samples[command, server.name], strict=True))] for server in servers
            )
            rates = f"{ours[0]:,.0f} | {theirs[0]:,.0f} | {ours[0] / theirs[0]:.2f}"
            print(f"| `{command}` | {pipeline} | {rates} | {ours[1]:.2f} | {theirs[1]:.2f} |")


def print_sizes(peer: Server) -> None:
    """Items are added one by one, which leaves the most runs. Ours is the size of the tables after a compaction."""
    print("\n| Filter | Items | Bytes per item | RedisBloom | Ratio | Log bytes per add |\n|" + "---|" * 6)
    for rate, capacity, scaling, count, period in FILTERS:
        with open_store(1) as db, redis.Redis(HOST, peer.port) as client:
            client.delete(KEY)
            client.bf().reserve(KEY, rate, capacity, noScale=not scaling)
            view = db.bloom(KEY)
            view.reserve(rate, capacity, scaling=scaling)
            start = db.stats()["log_end"]
            for batch in batches("item", count):
                client.bf().madd(KEY, *batch)
                for number, item in enumerate(batch):
                    view.add(item)
                    if period and number % period == 0:
                        db.collect()
            logged = (db.stats()["log_end"] - start) / view.count()
            db.compact_all()
            ours, theirs = db.stats()["table_bytes"], client.execute_command("MEMORY USAGE", KEY)
        sizes = f"{ours / count:.2f} | {theirs / count:.2f} | {ours / theirs:.2f}"
        notes = ", NONSCALING" * (not scaling) + f", stable every {period:,} adds" * (period > 0)
        print(f"| {rate:.2%} for {capacity:,}{notes} | {count:,} | {sizes} | {logged:.0f} |")


def print_error_rates(probes: int) -> None:
    print("\n| Filter at 1% | Items of each region | Error rate | `BF.CARD` / items |\n|" + "---|" * 4)
    for capacity, scaling, split in SPLITS:
        with ExitStack() as stack:
            stores = [stack.enter_context(open_store(number + 1)) for number in range(len(split))]
            for db, count in zip(stores, split, strict=True):
                db.bloom(KEY).reserve(0.01, capacity, scaling=scaling)
                for batch in batches(str(db.store_id), count):
                    db.bloom(KEY).add(*batch)
            for one, other in permutations(stores, 2):
                everwrite.sync(one, other)
            view = stores[0].bloom(KEY)
            rate = sum(sum(view.contains(*batch)) for batch in batches("absent", probes)) / probes
            cells = [f"for {capacity:,}{', NONSCALING' * (not scaling)}", " + ".join(f"{each:,}" for each in split)]
            print(f"| {' | '.join(cells)} | {rate:.2%} | {view.count() / sum(split):.3f} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("server", help="a redis-server")
    parser.add_argument("module", help="the path of RedisBloom's library")
    parser.add_argument(
        "--sections", nargs="+", choices=["rates", "sizes", "errors"], default=["rates", "sizes", "errors"]
    )
    parser.add_argument("--requests", type=int, default=500_000, help="of a pipelined run; others have a fifth")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="everwrite-bench-")))
        persistence = ("--save", "", "--appendonly", "yes", "--appendfsync", "no")
        peer = stack.enter_context(peer_server(options.server, folder, "--loadmodule", options.module, *persistence))
        if "rates" in options.sections:
            with processes.everwrite(folder, "--durability", "os") as node:
                print_rates([node, peer], options.requests, options.rounds)
        if "sizes" in options.sections:
            print_sizes(peer)
    if "errors" in options.sections:
        print_error_rates(300_000)


if __name__ == "__main__":
    main()
