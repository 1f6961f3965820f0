"""How long a region that is dead costs clients: kills one of a lab again and again, all its nodes at once.

python -m bench.cluster.failover
python -m bench.cluster.failover --kills 5 --nodes 3 --output json

Measured is for how long `everwrite dns` goes on sending clients there, and the longest time that the Python client,
whose home it was, is without an answer; and the same for 50 Redis clients there that know only the name, and keep
answers for their TTL.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import signal
import statistics
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from typing import Any

from bench.harness.processes import environment, running_lab
from everwrite.client import Client
from everwrite.errors import EverwriteError
from tests.cluster.dns_clients import DnsClients
from tests.cluster.name_server import running_name_server, serving
from tests.cluster.processes import HOST, REGIONS, Lab
from tests.support import eventually

LOOK_SECONDS = 0.01
BACK_SECONDS_MAX = 300
BAR_WIDTH = 40
BAR_SECONDS = 0.25


class Writer:
    """A client that writes in its home region all the time, and elsewhere while that is away."""

    def __init__(self, lab: Lab, home: str) -> None:
        regions = {region: [f"{HOST}:{lab.port(region, node=n)}" for n in range(lab.nodes)] for region in lab.regions}
        self._client = Client(regions=regions, home=home)
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._write)
        self.answered: list[float] = []
        self.failed = 0
        self._thread.start()

    def _write(self) -> None:
        with self._client:
            while not self._over.wait(LOOK_SECONDS):
                try:
                    self._client.put(b"failover", b"x")
                except EverwriteError:
                    self.failed += 1
                else:
                    self.answered.append(time.perf_counter())

    def end(self) -> None:
        """Write nothing more."""
        self._over.set()
        self._thread.join()


def kill(lab: Lab, region: str, port: int) -> dict[str, float]:
    """End a region: for how many seconds clients were sent there, and had no answer; what failed, and what is lost."""
    eventually(lambda: serving(port) == {*REGIONS}, seconds=BACK_SECONDS_MAX, what="all regions serve")
    pids = [node["pid"] for node in lab.status()["nodes"] if node["region"] == region]
    writer, named = Writer(lab, region), DnsClients(lab, port, region)
    with ExitStack() as stack:
        stack.callback(writer.end)
        stack.enter_context(named.running())
        eventually(lambda: len(writer.answered) > 10 and named.served(), what="the clients are connected")
        time.sleep(1.0 + random.random())  # at any moment between two reports of health
        began = time.perf_counter()
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        while region in serving(port):
            time.sleep(LOOK_SECONDS)
        withdrawn = time.perf_counter() - began
        answers = len(writer.answered)
        eventually(lambda: len(writer.answered) > answers + 1 and named.served(outside=region), what="all have answers")
    lab.command("start", region)
    eventually(lambda: named.lost() == 0, what="all that was acknowledged is everywhere")

    def silence(answered: Sequence[float]) -> float:
        return max(after - before for before, after in pairwise(answered) if after > began)

    return {
        "withdrawn": withdrawn, "client": silence(writer.answered), "failed": writer.failed,
        "named": max(map(silence, named.answered)), "acknowledged": len(named.acknowledged),
        "anew": named.counts["anew"], "wrong": named.counts["wrong"],
    }  # fmt: skip


def kill_in_new_lab(folder: Path, region: str, nodes: int) -> dict[str, float]:
    """A region that dies again and again would have to be well for minutes until it gets all its clients back."""
    folder.mkdir()
    near = ",".join(sorted(REGIONS, key=lambda name: name != region))
    with running_lab(folder, wan=True, nodes=nodes) as lab:
        sources = [f"{HOST}:{node['http_port']}" for node in lab.status()["nodes"]]
        with running_name_server(folder, REGIONS, sources, f"--near=127.0.0.0/8={near}") as port:
            return kill(lab, region, port)


def shown(name: str, seconds: Sequence[float]) -> str:
    """Least, median, 90th percentile and greatest, and how many there were of each length."""
    ordered = sorted(seconds)
    p90 = ordered[min(len(ordered) - 1, len(ordered) * 9 // 10)]
    figures = (
        f"least {ordered[0]:.2f}, median {statistics.median(ordered):.2f}, p90 {p90:.2f}, greatest {ordered[-1]:.2f}"
    )
    counts = Counter(int(each / BAR_SECONDS) for each in ordered)
    scale = min(1.0, BAR_WIDTH / max(counts.values()))
    bars = [
        f"  {number * BAR_SECONDS:5.2f} s {'#' * max(counts[number] > 0, round(counts[number] * scale)):<{BAR_WIDTH}} "
        f"{counts[number] or ''}".rstrip()
        for number in range(min(counts), max(counts) + 1)
    ]
    return "\n".join([f"{name}, seconds: {figures}", *bars])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--nodes", type=int, default=1, help="of each region")
    parser.add_argument("--output", choices=["text", "json"], default="text")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="everwrite-bench-") as folder:
        result: dict[str, Any] = {"environment": environment(Path(folder))}
        found = [
            kill_in_new_lab(Path(folder, str(number)), REGIONS[number % len(REGIONS)], arguments.nodes)
            for number in range(arguments.kills)
        ]
    result |= {name: [each[name] for each in found] for name in found[0]}
    if arguments.output == "json":
        print(json.dumps(result, indent=2))
        return
    print("; ".join(f"{name}: {value}" for name, value in result["environment"].items()))
    print(f"\n{shown('out of the answers of the name server', result['withdrawn'])}")
    print(f"\n{shown('without an answer for the client', result['client'])}")
    print(f"\n{shown('without an answer for the slowest of those that go by the name', result['named'])}")
    print(f"\n{sum(result['failed'])} calls of the client failed in {arguments.kills} kills")
    print(
        f"by the name: all {sum(result['acknowledged'])} acknowledged writes are everywhere, {sum(result['wrong'])} "
        f"reads missed their session's write, {sum(result['anew'])} sessions were refused and began anew"
    )


if __name__ == "__main__":
    main()
