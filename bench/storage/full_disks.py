"""Random overwrites on nearly full volumes beside the same on nearly empty ones: rate, latency and refusals.

    python -m bench.storage.full_disks

Nodes with the defaults, each on its own file system in a private mount namespace. The data fills a share of
the small volumes; the large ones hold it and all of its overwrites.
"""

from __future__ import annotations

import argparse
import random
import selectors
import shutil
import socket
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import numpy as np
import redis

from bench.cluster.region import leader_first, wait_healthy
from bench.harness.processes import HOST, environment
from tests.cluster.processes import Region
from tests.support import eventually
from tests.support.volumes import volume

# What a table file needs for a key beside its value.
KEY_BYTES = 60
EMPTY_FACTOR = 10
SILENCE_SECONDS_MAX = 120


class Result(NamedTuple):
    """One run. `latencies` are those of the pipelines, in milliseconds."""

    per_second: float
    latencies: np.ndarray
    errors: Counter[str]
    filled: float  # the share of a volume that the tables took before the overwrites
    amplification: float  # bytes of tables written for each byte put
    resyncs: int


def write(port: int, numbers: Iterator[int], arguments: argparse.Namespace) -> tuple[np.ndarray, Counter[str]]:
    """Set these keys, with one pipeline in flight on each connection. Returns the latencies and the error codes."""
    chance, latencies, errors = random.Random(0), [], Counter[str]()
    values = [b"$%d\r\n%s\r\n" % (arguments.value_bytes, chance.randbytes(arguments.value_bytes)) for _ in range(257)]

    def send(connection: socket.socket) -> None:
        chosen = [number for _, number in zip(range(arguments.pipeline), numbers, strict=False)]
        if chosen:
            commands = (b"*3\r\n$3\r\nSET\r\n$16\r\nkey:%012d\r\n%s" % (each, chance.choice(values)) for each in chosen)
            selector.register(connection, selectors.EVENT_READ, (time.monotonic(), len(chosen), bytearray()))
            connection.sendall(b"".join(commands))

    with ExitStack() as stack, selectors.DefaultSelector() as selector:
        for _ in range(arguments.connections):
            send(stack.enter_context(socket.create_connection((HOST, port))))
        while selector.get_map():
            if not (ready := selector.select(SILENCE_SECONDS_MAX)):
                raise TimeoutError("the node does not answer")
            for key, _ in ready:
                sent_at, count, replies = key.data
                if not (data := key.fileobj.recv(1 << 16)):
                    raise ConnectionError("the node has closed a connection")
                replies += data
                if replies.count(b"\r\n") == count:
                    latencies.append(1000 * (time.monotonic() - sent_at))
                    errors.update(line[1:].split()[0].decode() for line in replies.splitlines() if line != b"+OK")
                    selector.unregister(key.fileobj)
                    send(key.fileobj)
    return np.array(latencies), errors


def measure(folder: Path, volume_bytes: int, keys: int, arguments: argparse.Namespace) -> Result:
    """Load the keys and overwrite them. The time ends when the slowest replica has every write."""
    with ExitStack() as stack:
        roots = [stack.enter_context(volume(volume_bytes, arguments.file_system)) for _ in range(arguments.nodes)]
        usable = shutil.disk_usage(roots[0]).free
        region = Region(folder, arguments.nodes)
        stack.callback(region.end)
        for node, root in zip(region.nodes, roots, strict=True):
            node.options.append(f"--data={root}/data")
        wait_healthy(region.start())
        port = leader_first(region)[0].redis_port

        def figures(name: str) -> np.ndarray:
            return np.array([status["store"][name] for status in region.statuses()])

        def wait_replicated() -> None:
            with region.nodes[0].client() as client:
                client.execute_command("EW.CONSISTENCY", "ALL")
                eventually(lambda: _acknowledges(client), seconds=600, what="every replica has caught up")

        _, errors = write(port, iter(range(keys)), arguments)
        wait_replicated()
        filled = figures("table_bytes").mean() / usable
        put, written = figures("bytes_put"), figures("bytes_flushed") + figures("bytes_compacted")
        chance, count, began = random.Random(1), round(keys * arguments.overwrites), time.monotonic()
        latencies, refused = write(port, (chance.randrange(keys) for _ in range(count)), arguments)
        wait_replicated()
        seconds = time.monotonic() - began
        put, written = figures("bytes_put") - put, figures("bytes_flushed") + figures("bytes_compacted") - written
        resyncs = int(figures("resyncs").sum())
        return Result(count / seconds, latencies, errors + refused, filled, written.sum() / put.sum(), resyncs)


def _acknowledges(client: redis.Redis) -> bool:
    try:
        return bool(client.set("marker", ""))
    except redis.ResponseError as error:
        if "MISCONF" in str(error):
            raise SystemExit(f"the data does not fit, so lower --full: {error}") from None
        return False


def main() -> None:
    """Measure on both kinds of volume, and print a table. Exits with 1 if a write was refused."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--megabytes", type=float, default=200, help="of each small volume")
    parser.add_argument("--full", type=float, default=0.75, help="the share of its free space that the data fills")
    parser.add_argument("--overwrites", type=float, default=3, help="as a multiple of the data")
    parser.add_argument("--value-bytes", type=int, default=2000)
    parser.add_argument("--connections", type=int, default=8)
    parser.add_argument("--pipeline", type=int, default=16)
    parser.add_argument("--file-system", choices=("tmpfs", "ext4"), default="tmpfs", help="ext4 needs root")
    arguments = parser.parse_args()
    small = round(arguments.megabytes * 1e6)
    with volume(small, arguments.file_system) as root:
        usable = shutil.disk_usage(root).free  # ext4 takes nearly a fifth of so small a volume
    keys = round(usable * arguments.full / (arguments.value_bytes + KEY_BYTES))
    print(", ".join(f"{name}: {value}" for name, value in environment(Path(tempfile.gettempdir())).items()))
    print("\n| Volumes | Tables | Overwrites/s | p99, ms | Longest wait, ms | Write amplification | Resyncs | Errors |")
    print("|---|---|---|---|---|---|---|---|")
    results = {}
    for name, size in ("empty", EMPTY_FACTOR * small), ("full", small):
        with tempfile.TemporaryDirectory() as folder:
            run = results[name] = measure(Path(folder), size, keys, arguments)
        errors = ", ".join(f"{count:,} {code}" for code, count in run.errors.items()) or 0
        latencies = f"{np.percentile(run.latencies, 99):.0f} | {run.latencies.max():.0f}"
        figures = f"{run.filled:.0%} | {run.per_second:,.0f} | {latencies} | {run.amplification:.1f} | {run.resyncs}"
        print(f"| {name} | {figures} | {errors} |", flush=True)
    ratio = results["full"].per_second / results["empty"].per_second
    print(f"\nRate on full volumes over that on empty ones: {ratio:.2f}")
    raise SystemExit(any(run.errors for run in results.values()))


if __name__ == "__main__":
    main()
