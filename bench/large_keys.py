"""The peak memory of two regions while one of them gets a single large stream by a resync.

One node is down while the other gets the stream and cuts its log. Memory is anonymous memory, sampled every 20 ms:
the page cache, which also holds the receiver's temporary files, is not counted.

    python bench/large_keys.py
    python bench/large_keys.py --megabytes 1100 --value-bytes 100
"""

from __future__ import annotations

import argparse
import json
import os
import re
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import redis
from processes import HOST, environment
from redis.backoff import NoBackoff
from redis.retry import Retry
from replication import Client, encode

from tests.cluster.processes import Node, Region, http_get

PIPELINE_BYTES = 1 << 20
TIMEOUT_SECONDS = 3600.0
OPTIONS = ("--memtable-bytes=32MiB", "--block-cache-bytes=32MiB")


def anonymous_mb(node: Node) -> int:
    """The node's resident anonymous memory."""
    found = re.search(r"RssAnon:\s*(\d+) kB", Path(f"/proc/{node.process.pid}/status").read_text())
    assert found is not None
    return round(int(found[1]) * 1024 / 1e6)


def load(node: Node, entries: int, value_bytes: int) -> None:
    """Add entries with random values to the stream."""
    client = Client(node.redis_port)
    depth = max(1, PIPELINE_BYTES // value_bytes)
    for first in range(0, entries, depth):
        values = [os.urandom(value_bytes) for _ in range(min(depth, entries - first))]
        client.socket.sendall(b"".join(encode(b"XADD", b"events", b"*", b"v", value) for value in values))
        for _ in values:
            if not (reply := client.replies.readline()).startswith(b"$"):
                raise RuntimeError(f"loading failed: {reply!r}")
            client.replies.readline()
    client.close()


def length(node: Node) -> int | None:
    """The length of the stream; None if the node does not answer at once."""
    try:
        with redis.Redis(HOST, node.redis_port, socket_timeout=0.02, retry=Retry(NoBackoff(), 0)) as client:
            return int(client.xlen("events"))
    except redis.RedisError:
        return None


def is_flushed(node: Node) -> bool:
    """Whether the node has written its full memtables to table files."""
    store = json.loads(http_get(node.http_port, "/v1/status", seconds=TIMEOUT_SECONDS)[1])["store"]
    return bool(store["tables"]) and not store["frozen"]


def measure(sender: Node, receiver: Node, entries: int) -> dict[str, object]:
    """Start the receiver, and watch both nodes until it has the stream and has flushed it."""
    before = anonymous_mb(sender)
    receiver.start()
    peaks, pause, held = [0, 0], 0.0, None
    began = answered_at = time.perf_counter()
    while held != entries or not is_flushed(receiver):
        peaks = [max(peak, anonymous_mb(node)) for peak, node in zip(peaks, (sender, receiver), strict=True)]
        held, now = length(receiver), time.perf_counter()
        if held not in (None, 0, entries) or now > began + TIMEOUT_SECONDS:
            raise RuntimeError(f"the receiver has {held} of {entries} entries")
        if held is not None:
            pause, answered_at = max(pause, now - answered_at), now
        time.sleep(0.02)
    return {
        "MB of the sender before": before,
        "peak MB of the sender": peaks[0],
        "peak MB of the receiver": peaks[1],
        "seconds": round(time.perf_counter() - began, 1),
        "longest pause of the receiver, seconds": round(pause, 1),
    }


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--megabytes", type=float, default=100, help="of values in the stream")
    parser.add_argument("--value-bytes", type=int, default=1000)
    parser.add_argument("--data", type=Path, default=None, help="directory for the nodes' data (default: temporary)")
    arguments = parser.parse_args()
    entries = int(arguments.megabytes * 1e6 / arguments.value_bytes)
    with tempfile.TemporaryDirectory(dir=arguments.data) as folder, ExitStack() as stack:
        about = environment(Path(folder))
        us = Region(Path(folder), 1, *OPTIONS, name="us")
        eu = Region(Path(folder), 1, *OPTIONS, name="eu", beside=[us])
        [sender], [receiver] = us.nodes, eu.nodes
        for node in (sender, receiver):
            stack.callback(node.end)
            node.start()
        for region in (us, eu):
            region.wait_connected()
        receiver.end()
        load(sender, entries, arguments.value_bytes)
        with redis.Redis(HOST, sender.redis_port, socket_timeout=TIMEOUT_SECONDS) as client:
            client.execute_command("EW.COMPACT", "TRUNCATE")
        figures = measure(sender, receiver, entries)
    print("; ".join(f"{name}: {value}" for name, value in about.items()), end="\n\n")
    for name, value in figures.items():
        print(f"{name}: {value}")


if __name__ == "__main__":
    main()
