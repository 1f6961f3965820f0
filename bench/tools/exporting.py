"""The lag of `everwrite export --follow` under a steady rate of writes.

The lag is the time from sending a write to the node until a client of Redis reads it.

    python -m bench.tools.exporting --rate 10000 --seconds 20
"""

from __future__ import annotations

import argparse
import signal
import statistics
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench.harness.processes import HOST, everwrite, redis_server
from everwrite.server.tools.transfer.connection import Connection, Endpoint, Words
from tests.cluster.processes import Background, client
from tests.support import eventually

BATCH = 100


def write(data: str, number: int) -> Words:
    """Strings of 100 bytes. Mixed: also counters, small hashes, and a large queue, sorted set and stream."""
    name, value = b"%d" % (number * 7919 % 20_011), b"%0100d" % number
    return (
        (b"SET", b"string:" + name, value), (b"INCR", b"count:" + name), (b"HSET", b"hash:" + name[:3], name, value),
        (b"LPUSH", b"queue", value), (b"LPUSH", b"queue", value), (b"RPOP", b"queue"),
        (b"ZINCRBY", b"board", b"1", name), (b"XADD", b"log", b"*", b"f", value),
    )[number % 8 if data == "mixed" else 0]  # fmt: skip


def load(port: int, data: str, rate: int, seconds: float) -> float:
    """Returns the rate that was reached."""
    started, count = time.monotonic(), int(rate * seconds)
    with Connection(Endpoint(HOST, port), print) as node:
        for first in range(0, count, BATCH):
            time.sleep(max(started + first / rate - time.monotonic(), 0))
            writes = [write(data, number) for number in range(first, first + BATCH)]
            node.pipeline([*writes, (b"SET", b"clock", b"%f" % time.monotonic())])
    return count / (time.monotonic() - started)


def measure(folder: Path, data: str, rate: int, seconds: float) -> None:
    with everwrite(folder) as node, redis_server(folder, "--save", "") as redis, client(redis.port) as copy:
        options = f"--from={HOST}:{node.port}", f"--to={HOST}:{redis.port}", "--follow", "--verify"
        export, lags = Background(["export", *options], folder, "export"), []
        try:
            eventually(lambda: "following the source" in export.output())
            with ThreadPoolExecutor(1) as pool:
                started, loading = time.monotonic(), pool.submit(load, node.port, data, rate, seconds)
                while not loading.done():
                    written_at = float(copy.get("clock") or started)
                    lags.append(1000 * (time.monotonic() - written_at))
                    time.sleep(0.01)
            assert export.stop(signal.SIGINT) == 0, export.output()
        finally:
            export.end()
    print(f"| {data} | {loading.result():,.0f} | {statistics.median(lags):.0f} | {max(lags):.0f} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rate", type=int, default=10_000, help="writes per second")
    parser.add_argument("--seconds", type=float, default=20)
    options = parser.parse_args()
    print("| Data | Writes/s | Median lag, ms | Maximum lag, ms |\n" + "|---" * 4 + "|")
    for data in "strings", "mixed":
        with tempfile.TemporaryDirectory() as folder:
            measure(Path(folder), data, options.rate, options.seconds)


if __name__ == "__main__":
    main()
