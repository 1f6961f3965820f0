"""CPU time of reads and pops after many add/remove cycles, relative to the same data without that history.

    python -m bench.node.churn
    python -m bench.node.churn --cycles 100000 --types set,keys --orders random --output json

Each embedded queue has a store of its own, and so has the fresh queue that it is compared with. Nothing is garbage
collected: the embedded stores never call `collect`, and the served node's second region is cut off.
"""

from __future__ import annotations

import argparse
import json
import random
import statistics
import tempfile
import time
from collections import deque
from collections.abc import Callable, Iterator
from itertools import count, islice
from pathlib import Path
from typing import Any, NamedTuple

import redis

from bench.harness.processes import running_lab
from everwrite.api.database import Database, open_database
from everwrite.types.streams import stream_access
from tests.cluster.processes import REGIONS, Lab
from tests.reference.stream_groups import Stream
from tests.support import native

KEY = b"queue"
ROUNDS = 9
BATCH = 1000
Row = dict[str, Any]


class Type(NamedTuple):
    """How a data type serves as a queue. `remove` gets the oldest name, which a pop ignores."""

    add: Callable[[Database, bytes], object]
    remove: Callable[[Database, bytes], object]
    read: Callable[[Database], list[Any]]


TYPES = {
    "set": Type(
        lambda db, name: db.set(KEY).add(name), lambda db, name: db.set(KEY).discard(name), lambda db: list(db.set(KEY))
    ),
    "map": Type(
        lambda db, name: db.map(KEY).set({name: b"job"}),
        lambda db, name: db.map(KEY).pop(name),
        lambda db: list(db.map(KEY).pairs()),
    ),
    "map of counters": Type(
        lambda db, name: db.map(KEY).increment(name),
        lambda db, name: db.map(KEY).pop(name),
        lambda db: list(db.map(KEY).pairs()),
    ),
    "sorted set": Type(
        lambda db, name: db.sorted_set(KEY).add(name, 0),
        lambda db, _: db.sorted_set(KEY).pop_first(),
        lambda db: list(db.sorted_set(KEY)),
    ),
    "sequence": Type(
        lambda db, name: db.sequence(KEY).append(name),
        lambda db, _: db.sequence(KEY).popleft(),
        lambda db: list(db.sequence(KEY)),
    ),
    "stream": Type(
        lambda db, name: native.stream_add(db, KEY, [b"job", name]),
        lambda db, _: native.stream_trim(db, KEY, Stream(db, KEY).summary.length - 1),
        lambda db: stream_access.entries(db, KEY),
    ),
    "keys": Type(lambda db, name: db.put(name, b"job"), Database.delete, lambda db: list(db.scan())),
}


def names_in(order: str) -> Iterator[bytes]:
    rng = random.Random(1)
    return (b"%016d" % number if order == "ascending" else b"%016x" % rng.getrandbits(64) for number in count())


class Queue:
    """`size` live entries in an embedded store."""

    def __init__(self, folder: Path, kind: Type, order: str, size: int) -> None:
        self.folder, self.kind, self.order, self.names = folder, kind, order, names_in(order)
        self.db = open_database(folder, "os")
        self.live = deque(islice(self.names, size))
        for name in self.live:
            kind.add(self.db, name)

    def cycle(self) -> None:
        self.live.append(next(self.names))
        self.kind.add(self.db, self.live[-1])
        self.kind.remove(self.db, self.live.popleft())

    def read(self) -> None:
        if len(self.kind.read(self.db)) != len(self.live):
            raise RuntimeError("the read did not return all live entries")

    def cycle_and_read(self) -> None:
        self.cycle()
        self.read()

    def restart(self) -> None:
        self.db.close()
        self.db = open_database(self.folder, "os")


def seconds(operation: Callable[[], object], calls: int, clock: Callable[[], float] = time.thread_time) -> float:
    """CPU seconds per call."""
    began = clock()
    for _ in range(calls):
        operation()
    return (clock() - began) / calls


def ratio(churned: Queue, operation: Callable[[Queue], None], calls: int) -> float:
    """The median ratio to a fresh queue. Each round has a new one, which would otherwise be churned too."""
    ratios = []
    for _ in range(ROUNDS):
        with tempfile.TemporaryDirectory(prefix="everwrite-bench-") as folder:
            fresh = Queue(Path(folder), churned.kind, churned.order, len(churned.live))
            with fresh.db:
                fresh.read()
                base = seconds(lambda: operation(fresh), calls)  # noqa: B023
        ratios.append(seconds(lambda: operation(churned), calls) / base)
    return statistics.median(ratios)


def measure_embedded(folder: Path, kind: str, order: str, options: argparse.Namespace) -> Row:
    queue, calls = Queue(folder, TYPES[kind], order, options.live), options.calls
    try:
        for _ in range(options.cycles):
            queue.cycle()
        row: Row = {"type": kind, "names": order}
        for stage in ("", ", restarted"):
            if stage:
                queue.restart()
            row["first read, ms" + stage] = 1000 * seconds(queue.read, 1)
            row["read" + stage] = ratio(queue, Queue.read, calls)
            row["cycle" + stage] = ratio(queue, Queue.cycle, calls)
            row["cycle and read" + stage] = ratio(queue, Queue.cycle_and_read, calls)
        return row
    finally:
        queue.db.close()


def add_served(client: redis.Redis, names: list[bytes]) -> None:
    client.sadd("set", *names)
    client.hset("hash", mapping=dict.fromkeys(names, b"job"))
    client.mset(dict.fromkeys(names, b"job"))


def churn_served(client: redis.Redis, names: Iterator[bytes], live: list[bytes], cycles: int) -> None:
    """Pass names through a set, a hash and the keyspace, oldest out first."""
    for done in range(0, cycles, BATCH):
        added = list(islice(names, min(cycles - done, BATCH)))
        gone, live = (live + added)[: len(added)], (live + added)[len(added) :]
        add_served(client, added)
        client.srem("set", *gone)
        client.hdel("hash", *gone)  # type: ignore[arg-type]
        client.delete(*gone)


def node_clock(lab: Lab) -> Callable[[], float]:
    """The CPU clock of the first region's node. `/proc` counts in ticks that are too coarse."""
    pid = lab.client(REGIONS[0]).info("server")["process_id"]  # type: ignore[index]
    return lambda: time.clock_gettime(~pid << 3 | 2)


def measure_served(folder: Path, order: str, options: argparse.Namespace) -> Row:
    with running_lab(folder, regions=2) as lab:
        lab.command("cut", *REGIONS[:2])
        client, clock, names = lab.client(REGIONS[0]), node_clock(lab), names_in(order)
        reads: dict[str, Callable[[], object]] = {
            "SMEMBERS": lambda: client.smembers("set"),
            "HGETALL": lambda: client.hgetall("hash"),
            "SCAN": lambda: list(client.scan_iter(count=100)),
            "DBSIZE": client.dbsize,
        }

        def costs() -> dict[str, float]:
            return {
                name: statistics.median(seconds(read, options.calls, clock) for _ in range(ROUNDS))
                for name, read in reads.items()
            }

        live = list(islice(names, options.live))
        add_served(client, live)
        fresh = costs()
        churn_served(client, names, live, options.cycles)
        return {"names": order} | {name: cost / fresh[name] for name, cost in costs().items()}


def table(rows: list[Row]) -> str:
    cells = [[f"{cell:.1f}" if isinstance(cell, float) else cell for cell in row.values()] for row in rows]
    return "\n".join("| " + " | ".join(line) + " |" for line in (rows[0], ["---"] * len(rows[0]), *cells))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cycles", type=int, default=1_000_000)
    parser.add_argument("--live", type=int, default=10, help="entries in a queue")
    parser.add_argument("--calls", type=int, default=200, help="per round")
    parser.add_argument("--types", default=",".join([*TYPES, "served"]))
    parser.add_argument("--orders", default="ascending,random", help="of the names that pass through")
    parser.add_argument("--output", choices=("table", "json"), default="table")
    options = parser.parse_args()
    kinds, orders = options.types.split(","), options.orders.split(",")
    if unknown := {*kinds} - {*TYPES, "served"} | {*orders} - {"ascending", "random"}:
        parser.error(f"unknown type or order: {', '.join(sorted(unknown))}")
    results: dict[str, list[Row]] = {"embedded": [], "served": []}
    for kind in kinds:
        for order in orders:
            with tempfile.TemporaryDirectory(prefix="everwrite-bench-") as name:
                if kind == "served":
                    results["served"].append(measure_served(Path(name), order, options))
                else:
                    results["embedded"].append(measure_embedded(Path(name), kind, order, options))
    if options.output == "json":
        print(json.dumps(results, indent=2))
    else:
        print(*(table(rows) for rows in results.values() if rows), sep="\n\n")


if __name__ == "__main__":
    main()
