"""CPU and memory for many small hashes, sets and JSON documents, beside Redis. bench/README.md has the method.

python -m bench.node.small_records
"""

from __future__ import annotations

import argparse
import json
import socket
import statistics
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from random import Random
from typing import Any

import hiredis
import psutil

from bench.cluster.region import Row, some_of, table_line
from bench.harness.loads import settle
from bench.harness.processes import HOST, Server, cpu_seconds, environment, everwrite, redis_server

FIELDS = [f"field{number}" for number in range(10)]
VALUE_BYTES = 24
PIPELINE = 100
# Required ratios to Redis, and for JSON to our hashes.
LIMITS = {"write": 1.2, "read": 1.2, "delete": 2.0, "memory": 1.5}
JSON_LIMITS = {"write": 2.0, "read": 2.0}
# The commands that write and read a record, and the arguments of the first.
TYPES: dict[str, tuple[str, str, Callable[[dict[str, str]], Sequence[str]]]] = {
    "hash": ("HSET", "HGETALL", lambda record: sum(record.items(), ())),
    "set": ("SADD", "SMEMBERS", lambda record: [*record.values()]),
    "json": ("JSON.SET", "JSON.GET", lambda record: ["$", json.dumps(record)]),
}
Phases = dict[str, list[bytes]]


def phases_of(kind: str, records: int) -> Phases:
    """The encoded commands of each phase."""
    write, read, arguments = TYPES[kind]
    random, keys = Random(1), [f"record:{number}" for number in range(records)]
    made = ({name: random.randbytes(VALUE_BYTES // 2).hex() for name in FIELDS} for _ in keys)
    return {
        "write": [hiredis.pack_command((write, key, *arguments(each))) for key, each in zip(keys, made, strict=True)],
        "read": [hiredis.pack_command((read, key)) for key in keys],
        "delete": [hiredis.pack_command(("DEL", key)) for key in keys],
    }


def cpu_us(server: Server, commands: list[bytes]) -> float:
    """The server's CPU time per command, with its background work. Raises RuntimeError for an error or empty reply."""
    reader, began = hiredis.Reader(), cpu_seconds(server.pid)
    reply: Any
    with socket.create_connection((HOST, server.port)) as connection:
        for first in range(0, len(commands), PIPELINE):
            connection.sendall(b"".join(batch := commands[first : first + PIPELINE]))
            for _ in batch:
                while (reply := reader.gets()) is False and (data := connection.recv(1 << 16)):
                    reader.feed(data)
                if not reply or isinstance(reply, Exception):
                    raise RuntimeError(f"{server.name} replied {reply!r}")
    settle([server.pid])
    return (cpu_seconds(server.pid) - began) / len(commands) * 1e6


def one_round(phases: Phases, *, with_redis: bool) -> dict[str, list[float]]:
    """Each figure for a new node, and for a new Redis."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="everwrite-bench-")))
        servers = [stack.enter_context(everwrite(folder, "--durability=os"))]
        if with_redis:
            servers.append(stack.enter_context(redis_server(folder, "--save", "", "--appendonly", "no")))
        settle([server.pid for server in servers])
        figures, empty = {}, resident_mb(servers)
        for name, commands in phases.items():
            if name == "delete":
                figures["memory"] = full = resident_mb(servers)
                figures["memory beyond the empty server"] = [now - was for now, was in zip(full, empty, strict=True)]
            figures[name] = [cpu_us(server, commands) for server in servers]
        return figures


def resident_mb(servers: Sequence[Server]) -> list[float]:
    """The resident set of each server."""
    return [psutil.Process(server.pid).memory_info().rss / 1e6 for server in servers]


def rows(kinds: Sequence[str], records: int, rounds: int) -> Iterator[Row]:
    """The medians of the rounds."""
    ours: dict[tuple[str, str], float] = {}
    for kind in kinds:
        phases = phases_of(kind, records)
        samples = [one_round(phases, with_redis=kind != "json") for _ in range(rounds)]
        for name in samples[0]:
            ours[kind, name], *redis = map(statistics.median, zip(*(each[name] for each in samples), strict=True))
            baseline, limits = (redis[0], LIMITS) if redis else (ours.get(("hash", name)), JSON_LIMITS)
            yield Row(
                f"{kind}: {name}, to {'Redis' if redis else 'our hash'}", "us" if name in phases else "MB",
                ours[kind, name], baseline, at_most=limits.get(name) if baseline else None,
            )  # fmt: skip


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--types", type=some_of([*TYPES]), default=[*TYPES], help=",".join(TYPES))
    parser.add_argument("--records", type=int, default=200_000)
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    print("; ".join(f"{name}: {value}" for name, value in environment(Path(tempfile.gettempdir())).items()))
    print("\n| Figure | Measured | Baseline | Ratio | Required | Met | Notes |\n|---|---|---|---|---|---|---|")
    for row in rows(arguments.types, arguments.records, arguments.rounds):
        print(table_line(row), flush=True)


if __name__ == "__main__":
    main()
