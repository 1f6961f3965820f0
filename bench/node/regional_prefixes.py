"""The rates of SET and GET on global keys of a node with regional prefixes, beside one without. Required: 0.95.

python -m bench.node.regional_prefixes
python -m bench.node.regional_prefixes --rounds 9 --seconds 3
"""

from __future__ import annotations

import argparse
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from bench.harness.processes import Server
from bench.node.servers import PIPELINES, measure
from everwrite.server.requests.homes.regional_databases import FENCE_SECONDS
from tests.cluster.consistency.test_regional_prefixes import make_regional
from tests.cluster.processes import running_node

# The last one begins like redis-benchmark's keys, so that their first byte does not decide.
PREFIXES = "bull:", "rq:", "celery", "unacked", "_kombu.", "/0.celery", "keys:"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.0, help="of each measurement")
    parser.add_argument("--pipelines", type=int, nargs="+", default=PIPELINES)
    options = parser.parse_args()
    with ExitStack() as stack:
        servers = []
        for name in ("with", "without"):
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            node = stack.enter_context(running_node(folder, "--durability=os"))
            if name == "with":
                make_regional(node.http_port, *PREFIXES)
            servers.append(Server(name, node.redis_port, node.process.pid))
        time.sleep(FENCE_SECONDS)  # until then each write also looks up the fences of the change of scope
        cells = measure(servers, "os", ("SET", "GET"), options)
    print("| Command | Pipeline | With prefixes, requests/s | Without | Ratio | CPU per request, us |")
    print("|---|--:|--:|--:|--:|--:|")
    for cell, samples in cells.items():
        rate, base = (median(each.requests_per_second for each in runs) for runs in samples.values())
        cpu, base_cpu = (median(each.cpu_us_per_request for each in runs) for runs in samples.values())
        print(
            f"| {cell.command} | {cell.pipeline} | {rate:,.0f} | {base:,.0f} | {rate / base:.2f} | "
            f"{cpu:.2f} against {base_cpu:.2f} |"
        )


if __name__ == "__main__":
    main()
