"""Tail latency at a fixed rate beside Redis, in a steady state and through background work.

    python -m bench.cluster.latency --nodes 3 --svg latency.svg
    python -m bench.cluster.latency --nodes 3 --phases compaction,anti-entropy,backup,expiry,handover,catch-up

Latency counts from the time a request was due, so a stall is charged to every request that it delays. One node has
`--durability interval`, beside Redis with `appendfsync everysec`. Three nodes have the defaults, beside a primary and
two replicas with `appendfsync always`. bench/README.md describes the phases.
"""

from __future__ import annotations

import argparse
import json
import math
import signal
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import redis

from bench.cluster.region import leader_first, some_of, wait_healthy
from bench.harness import open_loop
from bench.harness.open_loop import Latencies, Requests, Workload
from bench.harness.processes import HOST, environment, replicated_redis
from tests.cluster.processes import Node, Region, everwrite, http_get

PHASES = ("steady", "compaction", "anti-entropy", "backup", "expiry", "handover", "catch-up")
PERCENTILES = (50, 99, 99.9, 100)
LOAD_BATCH = 1000
EVENT_AT = 0.2  # of a phase
TOOL_SECONDS_MAX = 3600
COLORS = {"Everwrite": "#2563eb", "Redis": "#dc2626"}


@dataclass(frozen=True)
class Subject:
    """Servers under test. `prepare(phase)` returns the clients' port, and the event to start during the phase."""

    name: str
    port: int
    prepare: Callable[[str], tuple[int, Callable[[], object]]]
    stalls: Callable[[], list[dict[str, object]]] = list


@dataclass(frozen=True)
class Result:
    """One phase of one subject."""

    subject: str
    phase: str
    latencies: dict[str, Latencies]


def command(port: int, *words: str) -> Callable[[], object]:
    """An event that sends one command."""

    def send() -> object:
        with redis.Redis(HOST, port, socket_timeout=TOOL_SECONDS_MAX) as connection:
            return connection.execute_command(*words)

    return send


@contextmanager
def redis_subject(folder: Path, nodes: int, _phases: list[str]) -> Iterator[Subject]:
    """Redis rewrites its log for a compaction, and saves for a backup. It runs the other phases without an event."""
    options = ("--save", "", "--appendonly", "yes", "--appendfsync", "everysec" if nodes == 1 else "always")
    with replicated_redis(folder, nodes - 1, *options) as (primary, *_):
        port = primary.port
        events = {"compaction": command(port, "BGREWRITEAOF"), "backup": command(port, "BGSAVE", "SCHEDULE")}
        yield Subject("Redis", port, lambda phase: (port, events.get(phase, list)))


@contextmanager
def everwrite_subject(folder: Path, nodes: int, phases: list[str]) -> Iterator[Subject]:
    """A region, and for the phase `catch-up` a second one that is down until then."""
    options = ["--durability=interval"] * (nodes == 1)
    with ExitStack() as stack:
        regions = [region := Region(folder, nodes, *options)]
        if "catch-up" in phases:
            regions.append(Region(folder, 1, *options, name="far", beside=[region]))
        for each in regions:
            stack.callback(each.end)
            for node in each.nodes:
                node.launch()
        for node in region.nodes:
            node.wait_ready()
        wait_healthy(region)
        for each in regions[1:]:
            each.end()

        def tool(node: Node, *words: str) -> Callable[[], object]:
            address = f"--node={HOST}:{node.http_port}"
            return lambda: everwrite(*words, address, cwd=folder, seconds=TOOL_SECONDS_MAX)

        def hand_over(node: Node) -> None:
            node.background.stop(signal.SIGTERM)
            node.end()
            node.start()

        def prepare(phase: str) -> tuple[int, Callable[[], object]]:
            leader, *followers = leader_first(region) if nodes > 1 else region.nodes
            if phase == "handover" and followers:
                return followers[0].redis_port, lambda: hand_over(leader)
            events = {
                "compaction": command(leader.redis_port, "EW.COMPACT"),
                "anti-entropy": tool(leader, "repair"),
                "backup": tool(leader, "backup", str(folder / "backups")),
                "catch-up": regions[-1].nodes[0].launch,
            }
            return leader.redis_port, events.get(phase, list)

        def stalls() -> list[dict[str, object]]:
            return json.loads(http_get(region.nodes[0].http_port, "/v1/cluster/stalls")[1])["items"]

        yield Subject("Everwrite", prepare("steady")[0], prepare, stalls)


def load(port: int, requests: Requests, prefix: bytes, keys: int, expire_at: float = 0) -> None:
    """Write so many keys; with `expire_at`, a monotonic time, all expire within the same second."""
    for first in range(0, keys, LOAD_BATCH):
        ttl = max(round(expire_at - time.monotonic()), 1) if expire_at else 0
        numbers = range(first, min(first + LOAD_BATCH, keys))
        open_loop.store(port, [requests.set(b"%b:%012d" % (prefix, number), ttl) for number in numbers])


def measure(subject: Subject, workload: Workload, phases: list[str], seconds: float) -> Iterator[Result]:
    """Load the keys, and run the phases one after the other."""
    requests, began = Requests(workload), time.monotonic()
    load(subject.port, requests, b"key", workload.keys)
    load_seconds = time.monotonic() - began
    for phase in phases:
        port, event = subject.prepare(phase)
        if phase == "expiry":
            start = time.monotonic() + load_seconds
            load(port, requests, b"old", workload.keys // 2, start + EVENT_AT * seconds)
            time.sleep(max(start - time.monotonic(), 0))
        with ThreadPoolExecutor(1) as pool:
            pool.submit(time.sleep, EVENT_AT * seconds)
            running, since_ms = pool.submit(event), 1000 * time.time()
            latencies = open_loop.run(port, workload, seconds)
            stalls = [each for each in subject.stalls() if each["at_ms"] >= since_ms]
            running.result()
        yield Result(subject.name, phase, latencies)
        for cause, count in Counter(f"{each['cause']} during {each['activity']}" for each in stalls).most_common():
            print(f"    {count} of the last {len(stalls)} stalls: {cause}")


def table_line(result: Result) -> str:
    """Percentiles in milliseconds."""
    cells = [
        " / ".join(f"{each:.3g}" for each in np.percentile(latencies.between(0, math.inf), PERCENTILES))
        for latencies in result.latencies.values()
    ]
    failed = sum(each.errors + each.unanswered for each in result.latencies.values())
    return f"| {result.subject} | {result.phase} | {' | '.join(cells)} | {failed} |"


def drawn(results: list[Result], phases: list[str], seconds: float) -> str:
    """An SVG of the p99 of GET in each second, on a logarithmic scale from 0.1 ms to 10 s."""
    width, height, left, top = 760, 250, 60, 30
    step = width / len(phases)

    def y(milliseconds: float) -> float:
        return top + height * (4 - min(max(math.log10(milliseconds), -1), 4)) / 5

    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {left + width + 10} {top + height + 30}"',
        ' font-family="sans-serif" font-size="12"><rect width="100%" height="100%" fill="white"/>',
        f'<text x="{left}" y="18">GET, p99 of each second</text>',
    ]
    for milliseconds in (0.1, 1, 10, 100, 1000, 10_000):
        parts.append(f'<path d="M{left} {y(milliseconds):.0f}h{width}" stroke="#ddd"/>')
        parts.append(f'<text x="{left - 4}" y="{y(milliseconds) + 4:.0f}" text-anchor="end">{milliseconds:g} ms</text>')
    for number, phase in enumerate(phases):
        parts.append(f'<path d="M{left + number * step:.0f} {top}v{height}" stroke="#999"/>')
        parts.append(f'<text x="{left + number * step:.0f}" y="{top + height + 18}">{phase}, {seconds:g} s</text>')
    for number, (name, color) in enumerate(COLORS.items()):
        parts.append(f'<text x="{left + 200 + 80 * number}" y="18" fill="{color}">{name}</text>')
    for result in results:
        origin, gets = left + phases.index(result.phase) * step, result.latencies["GET"]
        points = " ".join(
            f"{origin + step * (second + 0.5) / math.ceil(seconds):.1f},{y(np.percentile(found, 99)):.0f}"
            for second in range(math.ceil(seconds))
            if len(found := gets.between(second, second + 1))
        )
        parts.append(f'<polyline points="{points}" fill="none" stroke="{COLORS[result.subject]}"/>')
    return "\n".join([*parts, "</svg>", ""])


def main() -> None:
    """Measure each subject in turn, and print a table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=1)
    parser.add_argument("--seconds", type=float, default=600, help="of each phase")
    parser.add_argument("--phases", type=some_of(PHASES), default=["steady"])
    parser.add_argument("--subjects", type=some_of(("everwrite", "redis")), default=["everwrite", "redis"])
    parser.add_argument("--gets", type=int, default=20_000, help="per second")
    parser.add_argument("--sets", type=int, default=5_000, help="per second")
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--value-bytes", type=int, default=500)
    parser.add_argument("--svg", type=Path, help="file to draw the plot into")
    arguments = parser.parse_args()
    workload = Workload(arguments.gets, arguments.sets, arguments.keys, arguments.value_bytes)
    print(", ".join(f"{name}: {value}" for name, value in environment(Path(tempfile.gettempdir())).items()))
    print("\n| Server | Phase | GET p50 / p99 / p99.9 / max, ms | SET | Errors |\n|---|---|---|---|---|")
    results = []
    for name in arguments.subjects:
        start = everwrite_subject if name == "everwrite" else redis_subject
        with tempfile.TemporaryDirectory() as folder, start(Path(folder), arguments.nodes, arguments.phases) as subject:
            for result in measure(subject, workload, arguments.phases, arguments.seconds):
                print(table_line(result), flush=True)
                results.append(result)
    if arguments.svg:
        arguments.svg.write_text(drawn(results, arguments.phases, arguments.seconds), encoding="utf-8")


if __name__ == "__main__":
    main()
