"""A region's return by resync beside its return by replay: the time that it takes, and its clients' latency.

    python -m bench.cluster.returning --megabytes 1000

Two regions of three nodes, with the defaults. One region takes the changes while the other is stopped. For a resync it
cuts its log, and then it is suspended. The other region serves a fixed rate, alone and while the changes arrive.
"""

from __future__ import annotations

import argparse
import signal
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import numpy as np

from bench.cluster.latency import load
from bench.cluster.region import leader_first, some_of, wait_healthy
from bench.harness import open_loop
from bench.harness.open_loop import Requests, Workload
from bench.harness.processes import environment
from tests.cluster.processes import Node, Region

WAYS = ("replay", "resync")
SLICE_SECONDS, RETURN_SECONDS_MAX = 0.25, 3600.0


class Result(NamedTuple):
    """`quiet` and `busy` are the latencies of all requests in milliseconds, before and during the return."""

    seconds: float
    cpu_seconds: float
    quiet: np.ndarray
    busy: np.ndarray
    errors: int


def stop(region: Region) -> None:
    """Stop a region's nodes cleanly."""
    for node in region.nodes:
        node.background.stop(signal.SIGTERM)
        node.end()


def launch(*regions: Region) -> None:
    """Start the regions' nodes, and wait until they listen."""
    nodes = [node for region in regions for node in region.nodes]
    for node in nodes:
        node.launch()
    for node in nodes:
        node.wait_started()


def holds(node: Node, number: int) -> bool:
    """Whether the node's own store has a changed key. They arrive in order, by either way."""
    with node.client() as client:
        client.execute_command("EW.CONSISTENCY", "ONE")
        return bool(client.exists(b"changed:%012d" % number))


def cpu_seconds(*regions: Region) -> float:
    """The CPU time of the regions' nodes so far."""
    return sum(sum(node.process.cpu_times()[:2]) for region in regions for node in region.nodes)


def serve(port: int, workload: Workload, seconds: float) -> tuple[np.ndarray, int]:
    """The latencies and the number of errors of the clients' load."""
    results = open_loop.run(port, workload, seconds).values()
    latencies = np.concatenate([each.between(0, seconds) for each in results])
    return latencies, sum(each.errors + each.unanswered for each in results)


def measure(folder: Path, way: str, clients: Workload, changes: Workload, quiet_seconds: float) -> Result:
    """One return. It lasts until every node has the last key."""
    with ExitStack() as stack:
        near = Region(folder, 3, name="near")
        far = Region(folder, 3, name="far", beside=[near])
        stack.callback(near.end)
        stack.callback(far.end)
        launch(near, far)
        wait_healthy(near)
        stop(near)
        load(leader_first(far)[0].redis_port, Requests(changes), b"changed", changes.keys)
        for node in far.nodes if way == "resync" else ():
            with node.client() as client:
                client.execute_command("EW.COMPACT", "TRUNCATE")
        # Not stopped: the start of three nodes would take the CPU from the clients' region as the changes arrive.
        for node in far.nodes:
            node.process.suspend()
        launch(near)
        port = leader_first(near)[0].redis_port
        quiet, errors = serve(port, clients, quiet_seconds)
        for node in far.nodes:
            node.process.resume()
        began, cpu_before, busy = time.monotonic(), cpu_seconds(near, far), []
        while not (busy and all(holds(node, changes.keys - 1) for node in near.nodes)):
            if time.monotonic() > began + RETURN_SECONDS_MAX:
                raise TimeoutError(f"the changes have not arrived by {way}")
            latencies, failed = serve(port, clients, SLICE_SECONDS)
            busy.append(latencies)
            errors += failed
        return Result(
            time.monotonic() - began, cpu_seconds(near, far) - cpu_before, quiet, np.concatenate(busy), errors
        )


def main() -> None:
    """Measure each way in turn, and print a table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=float, default=1000, help="of changed values")
    parser.add_argument("--value-bytes", type=int, default=1000)
    parser.add_argument("--ways", type=some_of(WAYS), default=list(WAYS))
    parser.add_argument("--gets", type=int, default=1000, help="per second")
    parser.add_argument("--sets", type=int, default=500, help="per second")
    parser.add_argument("--quiet-seconds", type=float, default=30, help="so long that no single stall decides the p99")
    arguments = parser.parse_args()
    clients = Workload(arguments.gets, arguments.sets, 10_000, 100)
    changes = Workload(0, 0, round(arguments.megabytes * 1e6 / arguments.value_bytes), arguments.value_bytes)
    print(", ".join(f"{name}: {value}" for name, value in environment(Path(tempfile.gettempdir())).items()))
    print("\n| Return by | Seconds | CPU seconds | Quiet p99, ms | p99, ms | Longest wait, ms | Errors |")
    print("|---|---|---|---|---|---|---|")
    for way in arguments.ways:
        with tempfile.TemporaryDirectory() as folder:
            seconds, cpu, quiet, busy, errors = measure(Path(folder), way, clients, changes, arguments.quiet_seconds)
        latencies = f"{np.percentile(quiet, 99):.1f} | {np.percentile(busy, 99):.1f} | {busy.max():.0f}"
        print(f"| {way} | {seconds:.1f} | {cpu:.1f} | {latencies} | {errors} |", flush=True)


if __name__ == "__main__":
    main()
