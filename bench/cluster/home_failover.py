"""How long the writes of a large database pause when its home moves, and when the home's region dies.

python -m bench.cluster.home_failover
python -m bench.cluster.home_failover --keys 10000 --late 100

The client is in a third region and keeps one connection. The old home is cut off, takes `--late` writes, and is killed.
Its repair is timed from its restart.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

import redis

from bench.harness.processes import environment
from tests.cluster.links import running_links
from tests.cluster.processes import Node
from tests.golden.ownership import operate, start, three_regions
from tests.support import eventually

DATABASE = 2
BATCH_KEYS = 1000


def load(client: redis.Redis, keys: int, value: bytes) -> None:
    """Write the first `keys` keys."""
    for first in range(0, keys, BATCH_KEYS):
        client.mset({f"key:{number}": value for number in range(first, min(keys, first + BATCH_KEYS))})


def longest_pause(node: Node, action: Callable[[], object]) -> float:
    """The most seconds between two acknowledged writes of one connection, during and after an action."""
    with node.client(db=DATABASE, single_connection_client=True) as client, ThreadPoolExecutor(1) as pool:
        connection, answered, running = client.client_id(), [time.perf_counter()], pool.submit(action)
        while True:
            is_over = running.done()
            with suppress(redis.ResponseError, redis.BusyLoadingError):
                client.incr("probe")
                answered.append(time.perf_counter())
                if is_over:
                    break
            time.sleep(0.01)
        running.result()
        assert client.client_id() == connection, "the client was disconnected"
    return max(after - before for before, after in pairwise(answered))


def measure(folder: Path, keys: int, late: int) -> dict[str, float]:
    """The seconds of a planned move, a failover and a repair."""
    with running_links() as links, three_regions(folder, links) as regions:
        a, b, c = start(regions)
        with b.client(db=DATABASE) as client:
            load(client, keys, bytes(100))
        eventually(lambda: all(region.quiet() for region in regions), seconds=600)
        operate(b, f"config set databases.{DATABASE}.home=b databases.{DATABASE}.failover=automatic")
        longest_pause(c, bool)

        def fail() -> None:
            for other in (b, c):
                links.cut(a.name, other.name)
            with a.client(db=DATABASE) as client:
                load(client, late, b"late")
            a.end()

        found = {"planned_move": longest_pause(c, lambda: operate(a, f"home move --database {DATABASE} a"))}
        found["failover"] = longest_pause(c, fail)
        links.heal()
        a.start()
        began, names = time.perf_counter(), [f"key:{number}" for number in range(late)]
        with a.client(db=DATABASE) as client:
            eventually(lambda: b"late" not in client.mget(names), seconds=600)
            found["repair"] = time.perf_counter() - began
            assert client.dbsize() == keys + 1
        return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--late", type=int, default=10_000, help="keys that the old home overwrites in isolation")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="everwrite-bench-") as folder:
        seconds = measure(Path(folder), arguments.keys, arguments.late)
        print(json.dumps({"environment": environment(Path(folder)), **vars(arguments), "seconds": seconds}, indent=2))


if __name__ == "__main__":
    main()
