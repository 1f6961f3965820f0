"""The memory and CPU of an idle witness, beside those of the data nodes.

python -m bench.cluster.witness
python -m bench.cluster.witness --nodes 1 --seconds 1

The lab has two regions and an automatic home, whose leases the witness keeps granting.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from pathlib import Path
from statistics import median

import psutil

from bench.harness.processes import environment
from tests.cluster.processes import HOST, Lab, everwrite, http_get
from tests.support import eventually


def measure(folder: Path, nodes: int, seconds: float) -> dict[str, dict[str, float]]:
    """The resident MB and the percent of a core, of the witness and of the median data node."""
    lab = Lab(folder, regions=2, nodes=nodes, options=["--witness"])
    try:
        port = lab.start().port("us-east", "http")
        eventually(lambda: json.loads(http_get(port, "/v1/cluster")[1])["witness"]["votes"], seconds=120)
        everwrite("home", "move", "orders:", "us-east", "--failover=automatic", f"--node={HOST}:{port}", cwd=folder)
        status = lab.status()
        processes = [psutil.Process(each["pid"]) for each in (status["witness"], *status["nodes"])]
        for process in processes:
            process.cpu_percent()
        time.sleep(seconds)
        witness, *others = [(each.memory_info().rss / 1e6, each.cpu_percent()) for each in processes]
    finally:
        lab.end()
    rows = {"witness": witness, "data_node": [median(column) for column in zip(*others, strict=True)]}
    return {name: {"resident_mb": round(mb, 1), "cpu_percent": cpu} for name, (mb, cpu) in rows.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=3, help="in each region")
    parser.add_argument("--seconds", type=float, default=30)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="everwrite-bench-") as folder:
        found = measure(Path(folder), arguments.nodes, arguments.seconds)
        print(json.dumps({"environment": environment(Path(folder)), **vars(arguments), **found}, indent=2))


if __name__ == "__main__":
    main()
