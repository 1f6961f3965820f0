"""What the conflict journal costs: writes that all meet concurrent ones of another region, with the journal on and off.

Two regions overwrite the same keys all the time, so that each of them discards a write for nearly every one that it
gets. A pair of regions with the journal and one without it run in turns, and what counts is the writes a second of both
clients.

    python -m bench.node.conflicts
    python -m bench.node.conflicts --rounds 10 --output json
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import tempfile
import threading
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from bench.cluster.replication import Client
from bench.harness.processes import environment
from tests.cluster.processes import Region
from tests.support import eventually

KEYS = 1000
PIPELINE = 50
VALUE = b"x" * 100
SECONDS = 5.0


def pair(stack: ExitStack, folder: Path, name: str, *options: str) -> list[Region]:
    """Two regions of one node each that know each other."""
    (folder / name).mkdir()
    regions: list[Region] = []
    for number in range(2):
        region = Region(folder / name, 1, "--durability=os", *options, name=f"{name}-{number}", beside=regions)
        regions.append(region)
    for region in regions:
        stack.callback(region.end)
        region.start()
    client = regions[0].nodes[0].client()
    eventually(lambda: client.set("of", "") and client.wait(1, 500) == 1, what="the regions are connected")
    client.close()
    return regions


def writes_a_second(regions: Sequence[Region]) -> float:
    """How many writes two clients get done, one in each region, that write the same keys."""
    done = [0, 0]
    stop = threading.Event()

    def write(at: int) -> None:
        client = Client(regions[at].nodes[0].redis_port)
        while not stop.is_set():
            pairs = [part for i in range(PIPELINE) for part in (b"k%d" % ((done[at] + i) % KEYS), VALUE)]
            for key, value in zip(pairs[::2], pairs[1::2], strict=True):
                client.call(b"SET", key, value)
            done[at] += PIPELINE
        client.close()

    writers = [threading.Thread(target=write, args=(at,)) for at in range(2)]
    for writer in writers:
        writer.start()
    stop.wait(SECONDS)
    stop.set()
    for writer in writers:
        writer.join()
    return sum(done) / SECONDS


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=5, help="of each pair of regions, in turns")
    parser.add_argument("--output", choices=["table", "json"], default="table")
    arguments = parser.parse_args()
    found: dict[str, list[float]] = {"on": [], "off": []}
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        about = environment(folder)
        pairs = {"on": pair(stack, folder, "on"), "off": pair(stack, folder, "off", "--conflicts-keep-bytes=0")}
        for _ in range(arguments.rounds):
            for name, regions in pairs.items():
                found[name].append(writes_a_second(regions))
    result: dict[str, Any] = {name: statistics.median(rates) for name, rates in found.items()}
    ratio = result["on"] / result["off"]
    if arguments.output == "json":
        json.dump({"environment": about, "writes_a_second": result, "ratio": ratio}, sys.stdout, indent=2)
        print()
        return
    print("; ".join(f"{name}: {value}" for name, value in about.items()))
    print(f"\nwrites a second with the journal {result['on']:,.0f}, without {result['off']:,.0f}: {ratio:.2f} x")


if __name__ == "__main__":
    main()
