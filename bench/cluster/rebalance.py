"""How long a region of three nodes takes to rebalance, beside the time that `fill_bytes_per_second` allows.

The region is loaded with incompressible values. Then a fourth node is added, or replaces a node that has died. The
time is that of `everwrite ring apply --wait`. The baseline is the size of the keys and values that the new node
receives, divided by `fill_bytes_per_second`.

    python -m bench.cluster.rebalance
    python -m bench.cluster.rebalance --megabytes 1000
    python -m bench.cluster.rebalance --change replace --writes 1000 --output json
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from bench.cluster.replication import Client, encode, write_steadily
from bench.harness.processes import HOST, cpu_seconds, environment
from everwrite.server.common.placement.driver import LEAVING_PATIENCE_SECONDS
from everwrite.server.common.settings.node_config import NodeConfig
from tests.cluster.processes import Node, Region, everwrite
from tests.support import eventually

KEY = b"key:%012d"
PIPELINE_BYTES = 1 << 20
TIMEOUT_SECONDS = 3600.0


def load(node: Node, keys: int, value_bytes: int) -> None:
    """Write `keys` random values through a node."""
    client = Client(node.redis_port)
    depth = max(1, PIPELINE_BYTES // value_bytes)
    for first in range(0, keys, depth):
        numbers = range(first, min(keys, first + depth))
        client.socket.sendall(b"".join(encode(b"SET", KEY % number, os.urandom(value_bytes)) for number in numbers))
        for _ in numbers:
            if (reply := client.replies.readline()) != b"+OK\r\n":
                raise RuntimeError(f"loading failed: {reply!r}")
    client.close()


@contextmanager
def writing(node: Node, per_second: int) -> Iterator[None]:
    """Write `per_second` keys a second through a node, from another process."""
    if not per_second:
        yield
        return
    writer = multiprocessing.get_context("spawn").Process(target=write_steadily, args=(node.redis_port, per_second))
    writer.start()
    try:
        yield
        if not writer.is_alive():
            raise RuntimeError("a write failed during the rebalance")
    finally:
        writer.terminate()
        writer.join()


def measure(region: Region, arguments: argparse.Namespace) -> dict[str, Any]:
    """Load the region, change its ring, and return the figures."""
    first, key_bytes = region.nodes[0], len(KEY % 0) + arguments.value_bytes
    keys = int(arguments.megabytes * 1e6 / key_bytes)
    region.wait_leaders()
    print(f"loading {keys} keys", file=sys.stderr)
    load(first, keys, arguments.value_bytes)
    eventually(region.quiet, seconds=TIMEOUT_SECONDS, what="all replicas have the keys")
    new = region.join("local-3")
    change = f"--add={new.name}={HOST}:{new.peer_port}"
    if arguments.change == "replace":
        dead = region.nodes[2]
        region.leave(dead)
        dead.end()
        time.sleep(LEAVING_PATIENCE_SECONDS)  # the ring keeps a node that has died more recently
        change = f"--replace={dead.name}={new.name}={HOST}:{new.peer_port}"
    print("rebalancing", file=sys.stderr)
    with writing(first, arguments.writes):
        cpu_before = [cpu_seconds(node.process.pid) for node in region.nodes]
        began = time.perf_counter()
        where = f"--node={HOST}:{first.http_port}"
        everwrite("ring", "apply", where, "--wait", change, cwd=first.folder, seconds=TIMEOUT_SECONDS)
        seconds = time.perf_counter() - began
    cpu = [cpu_seconds(node.process.pid) - before for node, before in zip(region.nodes, cpu_before, strict=True)]
    status = region.statuses()[-1]
    ring = status["ring"]
    moved_bytes = keys * key_bytes * ring["held"] / ring["partitions"]
    allowed_seconds = moved_bytes / arguments.fill_bytes_per_second
    return {
        "keys": keys,
        "keys at the new node": status["store"]["keys"],
        "MB to move": round(moved_bytes / 1e6, 1),
        "MB sent and received by the new node": round(ring["bytes_moved"] / 1e6, 1),
        "ring epochs": ring["epoch"] - 1,
        "reconciliations aborted": status["replication"]["reconciliations_unfinished"],
        "CPU seconds by node": [round(each, 1) for each in cpu],
        "seconds": round(seconds, 1),
        "seconds that the limit allows": round(allowed_seconds, 1),
        "ratio": round(seconds / allowed_seconds, 2),
    }


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--megabytes", type=float, default=8, help="of keys and values in the region")
    parser.add_argument("--value-bytes", type=int, default=1000)
    parser.add_argument("--change", choices=["add", "replace"], default="add")
    parser.add_argument("--writes", type=int, default=0, help="client writes per second during the rebalance")
    parser.add_argument("--fill-bytes-per-second", type=int, default=NodeConfig().fill_bytes_per_second)
    parser.add_argument("--data", type=Path, default=None, help="directory for the nodes' data (default: temporary)")
    parser.add_argument("--output", choices=["table", "json"], default="table")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=arguments.data) as folder:
        about = environment(Path(folder))
        region = Region(Path(folder), 3, f"--fill-bytes-per-second={arguments.fill_bytes_per_second}")
        try:
            figures = measure(region.start(), arguments)
        finally:
            region.end()
    if arguments.output == "json":
        json.dump({"environment": about, **figures}, sys.stdout, indent=2)
        print()
        return
    print("; ".join(f"{name}: {value}" for name, value in about.items()), end="\n\n")
    for name, value in figures.items():
        print(f"{name}: {value}")


if __name__ == "__main__":
    main()
