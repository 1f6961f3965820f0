"""The cost of the background scrub: one node under a steady load, in alternating slices with and without it.

At the default rate a scrub reads 4 MiB and then sleeps for half a second. Here each such burst begins a slice of about
50 ms, and a slice without one follows. The replies that the first slice lacks are the burst's cost, which is set
against the time that the scrub would have slept. Errors are two standard errors. The node runs in this process, and
does not fsync, so that it is bound by the CPU.

    python -m bench.storage.scrub
"""

from __future__ import annotations

import argparse
import math
import os
import random
import subprocess
import tempfile
import time
from functools import partial
from itertools import product
from pathlib import Path
from statistics import mean, stdev
from typing import NamedTuple

import trio

from bench.harness.processes import environment
from bench.node.servers import CLIENTS, PIPELINES, VALUE_BYTES
from everwrite.server.common.settings.node_config import NodeConfig
from everwrite.server.runtime.node import Node, run_node
from tests.cluster.processes import HOST, program

KEYS = 100_000
DEFAULT_RATE = NodeConfig(data=Path()).scrub_bytes_per_second
# Varied, so that the node's periodic work falls into both kinds of slice alike.
SLICE_SECONDS = 0.04, 0.06
WARM_UP_SECONDS = 1.0


class Pair(NamedTuple):
    """Replies per second with and without a burst, the seconds of the burst's slice, and those of its skipped sleep."""

    scrubbing: float
    resting: float
    seconds: float
    sleep: float


async def alternate(node: Node, seconds: float) -> list[Pair]:
    """Scrub for `seconds`, and at least two bursts."""
    counts, pairs = node.redis.frontend.reply_counts, list[Pair]()
    began, before = trio.current_time(), counts.replies
    deadline = began + seconds

    async def end_slice() -> tuple[float, float]:
        nonlocal began, before
        await trio.sleep_until(began + random.uniform(*SLICE_SECONDS))
        length, replies = trio.current_time() - began, counts.replies - before
        began, before = began + length, before + replies
        return replies / length, length

    async def after_burst(sleep: float) -> None:
        scrubbing, length = await end_slice()
        pairs.append(Pair(scrubbing, (await end_slice())[0], length, sleep))
        if began > deadline and pairs[1:]:
            scope.cancel()

    with trio.CancelScope() as scope:
        while True:
            await node.web.scrubber.scrub(DEFAULT_RATE, after_burst)
    return pairs


async def measure(node: Node, command: str, pipeline: int, seconds: float) -> str:
    """One row of the table. Raises RuntimeError if the load ends early."""
    options = f"-h {HOST} -p {node.ports['redis']} -c {CLIENTS} -d {VALUE_BYTES} -r {KEYS} -P {pipeline} -n {10**9}"
    words = [program("redis-benchmark"), *options.split(), "-t", command, "--csv"]
    async with trio.open_nursery() as nursery:
        load = await nursery.start(partial(trio.run_process, words, stdout=subprocess.DEVNULL, check=False))
        await trio.sleep(WARM_UP_SECONDS)
        pairs = await alternate(node, seconds)
        if load.returncode is not None:
            raise RuntimeError(f"redis-benchmark -t {command} has exited with status {load.returncode}")
        nursery.cancel_scope.cancel()
    rate, sleep = mean(each.resting for each in pairs), mean(each.sleep for each in pairs)
    costs = [(each.resting - each.scrubbing) * each.seconds / rate / sleep for each in pairs]
    ratio, error = mean(each.scrubbing for each in pairs) / rate, 2 * stdev(costs) / math.sqrt(len(costs))
    return f"| {command} | {pipeline} | {rate:.0f} | {len(pairs)} | {ratio:.3f} | {mean(costs):.2%} +- {error:.2%} |"


async def run(folder: Path, megabytes: int, seconds: float) -> None:
    """Start the node, fill it, and print the table."""
    config = NodeConfig(data=folder, redis_port=0, http_port=0, peer_port=0, durability="os", scrub_bytes_per_second=0)
    async with trio.open_nursery() as nursery:
        node: Node = await nursery.start(run_node, config)
        for part in range(megabytes):
            node.store.update({b"cold:%d:%d" % (part, number): os.urandom(1000) for number in range(1000)})
            await trio.lowlevel.checkpoint()
        await trio.to_thread.run_sync(node.store.maintenance.reclaim_space)
        began = time.process_time()
        await node.web.scrubber.scrub(math.inf)
        share = (time.process_time() - began) * DEFAULT_RATE / node.web.scrubber.record.scrubbed_bytes
        print(f"\nCPU time of a pass without clients: {share:.1%} of one core at the default rate")
        print("\n| command | -P | requests/s | bursts | throughput in a burst's slice | cost at the default rate |")
        print("|---|---|---|---|---|---|")
        for pipeline, command in product(PIPELINES, ("SET", "GET")):
            print(await measure(node, command, pipeline, seconds), flush=True)
        node.drain()


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--seconds", type=float, default=12.0, help="for each row")
    parser.add_argument("--megabytes", type=int, default=200, help="size of the tables")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        print("; ".join(f"{name}: {value}" for name, value in environment(Path(folder)).items()))
        trio.run(run, Path(folder), arguments.megabytes, arguments.seconds)


if __name__ == "__main__":
    main()
