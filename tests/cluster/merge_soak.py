"""A grow-only set read in full and a counter with large random amounts, in five regions at once:
`python -m tests.cluster.merge_soak --runs 100`.

That is the workload of Jepsen's tests of AntidoteDB. Links are cut, nodes killed or stopped for a while, or nothing
happens at all. No read may show what nobody has begun to write, or lack what its region has acknowledged; and in the
end all regions show the same: all that was acknowledged, and of what has an unknown outcome any part.
"""

from __future__ import annotations

import argparse
import os
import random
import signal
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import redis

from tests.cluster.processes import Lab, client, running_lab
from tests.support import eventually
from tests.support.sampling import FIRST_SEED

__all__ = ["FAULTS", "Operation", "judge", "run"]

FAULTS = ("none", "cut", "kill", "pause")
REGIONS = 5
SECONDS = 2.0
AMOUNT_MAX = 1 << 40
# Subsets of the amounts with an unknown outcome are all tried.
UNKNOWN_MAX = 20


class Operation(NamedTuple):
    """One of a region, as its only client saw it. `done`: True, False (refused), or None: nobody knows.

    `what`: "add" (value: an element), "set" (the elements read), "count" (an amount), "sum" (the value read).
    """

    region: str
    what: str
    value: Any
    begun: float
    ended: float
    done: bool | None = True


def judge(history: Iterable[Operation], final: dict[str, tuple[frozenset[bytes], int]], *, killed: bool) -> list[str]:
    """What is wrong with a history and with what the regions show at its end. `killed`: whether a node was."""
    history = list(history)
    faults = []
    adds = {each.value: each for each in history if each.what == "add"}
    counts = [each for each in history if each.what == "count"]
    for read in (each for each in history if each.what == "set"):
        invented = {element for element in read.value if element not in adds or adds[element].begun > read.ended}
        lost = {
            element
            for element, add in adds.items()
            if add.region == read.region and add.done and add.ended < read.begun and element not in read.value
        }
        if invented or lost:
            faults.append(
                f"{read.region} shows {sorted(invented)[:3]}, which nobody wrote, and lacks {sorted(lost)[:3]}"
            )
    for read in (each for each in history if each.what == "sum"):
        amounts = [each.value for each in counts if each.begun < read.ended and each.done is not False]
        if not sum(min(0, each) for each in amounts) <= read.value <= sum(max(0, each) for each in amounts):
            faults.append(f"{read.region} shows the sum {read.value}, which no amounts make")
    if not killed:
        faults += _shrunk(history)
    return faults + _judge_end(adds, counts, final)


def _shrunk(history: list[Operation]) -> list[str]:
    """Reads that lack what an earlier one of the region had. After a kill a region may have yet to get it again."""
    before: dict[str, frozenset[bytes]] = {}
    faults = []
    for read in (each for each in history if each.what == "set"):
        if lost := before.get(read.region, frozenset()) - read.value:
            faults.append(f"{read.region} no longer shows {sorted(lost)[:3]}")
        before[read.region] = read.value
    return faults


def _judge_end(
    adds: dict[bytes, Operation], counts: list[Operation], final: dict[str, tuple[frozenset[bytes], int]]
) -> list[str]:
    if len(set(final.values())) != 1:
        return ["the regions don't show the same in the end"]
    shown, value = next(iter(final.values()))
    lost = {element for element, add in adds.items() if add.done and element not in shown}
    invented = {element for element in shown if element not in adds or adds[element].done is False}
    faults = [f"lost {sorted(lost)[:3]}, invented {sorted(invented)[:3]}"] if lost or invented else []
    rest = value - sum(each.value for each in counts if each.done)
    sums = {0}
    for each in counts:
        if each.done is None:
            sums |= {already + each.value for already in sums}
    if rest not in sums:
        faults.append(f"the sum in the end is {rest} too high")
    return faults


def _elements(asked: redis.Redis, key: bytes) -> frozenset[bytes]:
    return frozenset(asked.smembers(key))  # type: ignore[arg-type]


def _sum(asked: redis.Redis, key: bytes) -> int:
    return int(asked.get(key) or 0)  # type: ignore[arg-type]


class Worker:
    """The only client of a region in a run."""

    def __init__(self, lab: Lab, region: str, number: int) -> None:
        self.region = region
        self.history: list[Operation] = []
        self._port = lab.port(region)
        self._set, self._counter = b"set/%d" % number, b"counter/%d" % number
        self._choice = random.Random(f"{region} {number}")
        self._unknown = 0

    def work(self, over: threading.Event) -> None:
        """Write and read until it is over, or too much is unknown to be judged."""
        written = 0
        with closing(client(self._port)) as asked:
            while not over.is_set() and self._unknown < UNKNOWN_MAX // REGIONS:
                written += 1
                element = b"%s/%d" % (self.region.encode(), written)
                amount = self._choice.randint(-AMOUNT_MAX, AMOUNT_MAX)
                self._do("add", element, partial(asked.sadd, self._set, element))
                self._do("count", amount, partial(asked.incrby, self._counter, amount))
                self._do("set", None, partial(_elements, asked, self._set))
                self._do("sum", None, partial(_sum, asked, self._counter))

    def _do(self, what: str, value: Any, act: Callable[[], Any]) -> None:
        begun = time.monotonic()
        done: bool | None = True
        try:
            found = act()
        except redis.ResponseError as error:
            done = None if str(error).startswith("WRITETIMEOUT") else False
        except (redis.ConnectionError, redis.TimeoutError) as error:
            done = False if "connecting to" in str(error) else None
            time.sleep(0.02)
        if value is None:
            if not done:
                return
            value = found
        self._unknown += done is None and what == "count"
        self.history.append(Operation(self.region, what, value, begun, time.monotonic(), done))


def run(lab: Lab, number: int, fault: str, seconds: float = SECONDS) -> tuple[int, list[str]]:
    """One run with keys of its own: how many operations it had, and what was wrong."""
    choice = random.Random(number)
    workers = [Worker(lab, region, number) for region in lab.regions]
    over = threading.Event()
    threads = [threading.Thread(target=worker.work, args=(over,)) for worker in workers]
    for each in threads:
        each.start()
    try:
        time.sleep(seconds / 4)
        _disturb(lab, fault, choice, seconds / 2)
        time.sleep(seconds / 4)
    finally:
        over.set()
        for each in threads:
            each.join()
    history = [each for worker in workers for each in worker.history]

    def shown() -> dict[str, tuple[frozenset[bytes], int]] | None:
        found = {
            region: (_elements(asked, b"set/%d" % number), _sum(asked, b"counter/%d" % number))
            for region, asked in zip(lab.regions, lab.clients(), strict=True)
        }
        return found if len(set(found.values())) == 1 else None

    final = eventually(shown, what="all regions show the same")
    assert final is not None
    return len(history), judge(history, final, killed=fault == "kill")


def _disturb(lab: Lab, fault: str, choice: random.Random, seconds: float) -> None:
    victims = choice.sample(lab.regions, 2)
    if fault == "none":
        time.sleep(seconds)
    elif fault == "cut":
        # Two regions are cut off from the others, not from each other.
        for region in victims:
            for other in set(lab.regions) - set(victims):
                lab.command("cut", region, other)
        time.sleep(seconds)
        lab.heal()
    elif fault == "kill":
        lab.command("kill", victims[0])
        time.sleep(seconds / 2)
        lab.command("start", victims[0])
    else:
        pids = [node["pid"] for node in lab.status()["nodes"] if node["region"] in victims]
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        time.sleep(seconds)
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=100)
    parser.add_argument("--seconds", type=float, default=SECONDS)
    parser.add_argument("--seed", type=int, default=FIRST_SEED, help="of the first run")
    arguments = parser.parse_args()
    done: Counter[str] = Counter()
    with tempfile.TemporaryDirectory() as folder, running_lab(Path(folder), regions=REGIONS) as lab:
        for number in range(arguments.seed, arguments.seed + arguments.runs):
            fault = FAULTS[number % len(FAULTS)]
            operations, faults = run(lab, number, fault, arguments.seconds)
            done["runs"] += 1
            done["operations"] += operations
            done["anomalies"] += len(faults)
            for each in faults:
                print(f"run {number} ({fault}): {each}", flush=True)
    print(dict(done))
    return int(done["anomalies"] > 0)


if __name__ == "__main__":
    sys.exit(main())
