"""The cost of the background scrub: a node that scrubs nearly all the time, beside one that never does.

Both have the same tables. Runs alternate, and the node that is not measured is suspended. The table shows the
geometric mean of the rounds' ratios, with two standard errors. The nodes do not fsync, so that they are bound by the
CPU. The CPU time of a pass without clients is measured first: it varies far less than throughput does.

    python bench/scrub.py
"""

from __future__ import annotations

import argparse
import math
import os
import statistics
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from processes import Server, cpu_seconds, environment
from servers import CALIBRATION_REQUESTS, PIPELINES, run_benchmark

from tests.cluster.processes import Node, http_get, running_node

KEYS = 100_000
SETTLE_SECONDS = 5  # for flushes and compactions


def scrubbed_bytes(node: Node) -> float:
    """What the node's scrub has read so far."""
    lines = http_get(node.http_port, "/metrics")[1].decode().splitlines()
    return next(float(line.split()[1]) for line in lines if line.startswith("everwrite_scrub_bytes_total "))


def measure(node: Node, command: str, pipeline: int, requests: int) -> tuple[float, float]:
    """Requests and scrubbed bytes per second of a suspended node."""
    node.process.resume()
    before, began = scrubbed_bytes(node), time.monotonic()
    run = run_benchmark(Server("everwrite", node.redis_port, node.process.pid), command, pipeline, requests, KEYS)
    rate = (scrubbed_bytes(node) - before) / (time.monotonic() - began)
    node.process.suspend()
    return run.requests_per_second, rate


def cpu_of_a_pass(scrubbing: Node, idle: Node, size: int) -> float:
    """The share of one core that a node without clients uses beyond another, while it scrubs `size` bytes."""
    for node in scrubbing, idle:
        node.process.resume()
    time.sleep(SETTLE_SECONDS)

    def excess() -> float:
        return cpu_seconds(scrubbing.process.pid) - cpu_seconds(idle.process.pid)

    goal, before, began = scrubbed_bytes(scrubbing) + size, excess(), time.monotonic()
    # Both nodes are polled, so that the cost of that cancels out.
    while max(map(scrubbed_bytes, (scrubbing, idle))) < goal:
        time.sleep(1)
    share = (excess() - before) / (time.monotonic() - began)
    for node in scrubbing, idle:
        node.process.suspend()
    return share


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=15, help="0: only the CPU time")
    parser.add_argument("--seconds", type=float, default=1.0, help="approximate length of one run")
    parser.add_argument("--megabytes", type=int, default=200, help="size of the tables")
    arguments = parser.parse_args()
    with ExitStack() as stack:
        nodes = []
        for option in ("--scrub-interval-seconds=1", "--scrub-bytes-per-second=0"):
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            nodes.append(node := stack.enter_context(running_node(folder, "--durability=os", option)))
            with node.client() as client:
                for part in range(arguments.megabytes):
                    client.mset({f"cold:{part}:{number}": os.urandom(1000) for number in range(1000)})
                client.execute_command("EW.COMPACT")
            measure(node, "SET", 16, 3 * KEYS)
        scrubbing, idle = nodes
        print("; ".join(f"{name}: {value}" for name, value in environment(folder).items()))
        # The log has the tables' data again, and the small frames of the warm-up.
        share = cpu_of_a_pass(scrubbing, idle, (2 * arguments.megabytes + 50) * 10**6)
        print(f"\nCPU time during a pass: {share:.1%} of one core")
        print("\n| command | -P | throughput during a scrub | scrubbed MB/s |\n|---|---|---|---|")
        for pipeline in PIPELINES if arguments.rounds else ():
            for command in ("SET", "GET"):
                trial = min(measure(node, command, pipeline, CALIBRATION_REQUESTS * pipeline)[0] for node in nodes)
                ratios, rates = [], []
                for number in range(arguments.rounds):
                    order = nodes if number % 2 else nodes[::-1]
                    runs = {node: measure(node, command, pipeline, int(trial * arguments.seconds)) for node in order}
                    ratios.append(math.log(runs[scrubbing][0] / runs[idle][0]))
                    rates.append(runs[scrubbing][1] / 1e6)
                ratio = math.exp(statistics.mean(ratios))
                error = 2 * statistics.stdev(ratios) / math.sqrt(len(ratios)) if ratios[1:] else math.inf
                print(f"| {command} | {pipeline} | {ratio:.3f} +- {error:.3f} | {statistics.median(rates):.1f} |")


if __name__ == "__main__":
    main()
