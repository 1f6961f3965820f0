"""The traffic into an excluded region and the growth of its log, by the share of restricted writes.

python -m bench.cluster.residency
"""

from __future__ import annotations

import argparse
import random
import tempfile
from pathlib import Path
from typing import Any

import redis

from bench.harness.processes import HOST, running_lab
from everwrite.server.tools.cmdline.support.node_api import call_node
from tests.cluster.processes import REGIONS, Lab
from tests.support import eventually

WRITER, ALLOWED, EXCLUDED = REGIONS
PIPELINE = 100


def ask(lab: Lab, region: str, path: str, body: object = None) -> Any:
    """The reply to a GET, or with a `body` to a POST."""
    address = f"{HOST}:{lab.port(region, 'http')}"
    return call_node(address, "POST", path, body) if body else call_node(address, "GET", path)


def counters(lab: Lab) -> list[int]:
    """The bytes received and logged by the excluded region, and then by the allowed one."""
    statuses = [ask(lab, region, "/v1/status") for region in (EXCLUDED, ALLOWED)]
    return [
        n for each in statuses for n in (each["replication"]["received_bytes"], each["store"]["log_appended_bytes"])
    ]


def write(lab: Lab, percent: int, count: int) -> None:
    """Write new keys with incompressible values of 100 bytes, and wait until they have replicated."""
    rng, last = random.Random(percent), f"last:{percent}"
    with redis.Redis(HOST, lab.port(WRITER)) as client:
        for start in range(0, count, PIPELINE):
            pipeline = client.pipeline(transaction=False)
            for number in range(start, start + PIPELINE):
                pipeline.set(f"{'eu' if rng.randrange(100) < percent else 'ww'}:{percent}:{number}", rng.randbytes(100))
            pipeline.execute()
        client.set(last, 1)
    for region in (ALLOWED, EXCLUDED):
        with redis.Redis(HOST, lab.port(region)) as client:
            eventually(lambda client=client: client.exists(last))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--writes", type=int, default=20_000, help="for each share")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, running_lab(Path(folder)) as lab:
        ask(lab, WRITER, "/v1/config", {"changes": {"buckets.eu:.regions": f"{WRITER},{ALLOWED}"}})
        eventually(lambda: ask(lab, WRITER, "/v1/cluster")["residency"]["hold"])
        print("| Restricted writes | Excluded region: traffic | log | Allowed region: traffic | log |")
        print("|--:|--:|--:|--:|--:|")
        for percent in (0, 25, 50, 75, 100):
            before = counters(lab)
            write(lab, percent, options.writes)
            cells = (f"{(new - old) / options.writes:.0f}" for old, new in zip(before, counters(lab), strict=True))
            print(f"| {percent}% | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
