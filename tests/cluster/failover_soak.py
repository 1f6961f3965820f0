"""Transactions through leader faults: `python -m tests.cluster.failover_soak --faults 200`.

The histories must be strictly serializable, all nodes must converge, and clients of surviving nodes must see no error
while a majority is up. A second region must show only prefixes of the serial order. Blocking pops deliver each job
once, and a lock is won at most once per TTL.

The faults: `kill`, `pause` or `isolate` a leader; kill its `successor` during the takeover; kill `all` nodes at once;
add a node to the `ring` and remove it. What follows `--` goes to `everwrite serve`.
"""

from __future__ import annotations

import argparse
import random
import statistics
import sys
import tempfile
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from tests.cluster.leader_faults import KINDS, LeaderFaults, leader_of
from tests.cluster.links import running_links
from tests.cluster.processes import READY_SECONDS, Node, Region
from tests.cluster.quorum_load import Client
from tests.cluster.stopped import REPLICAS, check_stopped
from tests.cluster.timed_load import timed_clients
from tests.cluster.transaction_load import History, running_clients, send
from tests.support import eventually
from tests.support.models.serializability import Call, violations
from tests.support.models.workloads import WORKLOADS, Workload
from tests.support.sampling import FIRST_SEED

__all__ = ["Report", "run"]

# Then the workloads move to new keys, which bounds the memory of a long run.
FAULTS_PER_HISTORY = 3
# These faults leave a replica set without a majority, so requests may time out.
WITHOUT_MAJORITY = ("successor", "all")
DETAIL_CHARACTERS = 500
# A key whose writer has failed is removed a minute late.
REAP_SECONDS = 120.0


@dataclass
class Report:
    """`errors`: those of clients of surviving nodes while a majority was up. `pauses`: seconds, by kind of fault."""

    violations: list[str] = field(default_factory=list)
    errors: Counter[str] = field(default_factory=Counter)
    pauses: defaultdict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    outcomes: Counter[str] = field(default_factory=Counter)

    @property
    def passed(self) -> bool:
        return not self.violations and not self.errors

    def __str__(self) -> str:
        lines = [
            f"{kind}: {len(each)} faults, median pause {statistics.median(each):.2f} s, longest {max(each):.2f} s"
            for kind, each in self.pauses.items()
        ]
        lines += [f"{count} x {error}" for error, count in self.errors.most_common(10)]
        totals = f"{len(self.violations)} violations, {self.errors.total()} errors at surviving nodes"
        return "\n".join([*lines, f"transactions: {dict(self.outcomes)}", totals])


class _Soak:
    def __init__(self, region: Region, remote: Sequence[Node], workloads: Sequence[str], seed: int) -> None:
        self.report = Report()
        self._region, self._remote, self._workloads = region, remote, workloads
        self._rng = random.Random(seed)
        self._faults = LeaderFaults(region, self._rng)
        self._histories: list[History] = []
        self._final: dict[Workload, list[Any]] = {}

    def run(self, kinds: Sequence[str]) -> None:
        for number, kind in enumerate(kinds):
            if number % FAULTS_PER_HISTORY == 0:
                self._retire(self._histories)
            while len(self._histories) < len(self._workloads):
                self._histories.append(self._begin(number))
            self._inject(number, kind)
            self._retire([history for history in self._histories if not self._check(history)])
        self._retire(self._histories)
        for workload in list(self._final):
            self._check_convergence(workload)

    def _begin(self, number: int) -> History:
        running = {type(history.workload) for history in self._histories}
        name = next(name for name in self._workloads if WORKLOADS[name] not in running)
        workload = WORKLOADS[name](f"{name}-{number}")
        with closing(Client(protocol=2)) as client:
            answer = send(client, self._region.nodes[0], workload.setup())
        assert answer.error is None, answer.error
        return History(workload, [answer.call])

    def _retire(self, histories: Sequence[History]) -> None:
        for history in list(histories):
            self._histories.remove(history)
            for call in history.calls:
                self.report.outcomes["refused" if call.refused else "answered" if call.replies else "unknown"] += 1

    def _inject(self, number: int, kind: str) -> None:
        region, nodes = self._region, self._region.nodes
        aimed_at = self._rng.choice(self._histories).workload
        with (
            running_clients(self._histories, nodes, self._remote, self._rng) as traffic,
            timed_clients(nodes, aimed_at.tag, number) as timed,
        ):
            traffic.wait_progress([*nodes, *self._remote])
            leader = leader_of(region, aimed_at.journal)
            victims = self._faults.inject(kind, leader, traffic.wait_progress)
            region.wait_whole()
            region.wait_leaders()
            traffic.wait_progress(nodes)
        survivors = [node for node in nodes if node not in victims]
        errors, pause = traffic.errors([*survivors, *self._remote]), traffic.pause_seconds(survivors or nodes)
        errors += [error for node in survivors for error in timed.errors[node.name]]
        eventually(region.quiet, seconds=READY_SECONDS, what="every log is replicated")
        for text in timed.violations(nodes[0]):
            self._violation(aimed_at, text)
        self.report.pauses[kind].append(pause)
        self.report.errors.update(traffic.errors(self._remote) if kind in WITHOUT_MAJORITY else errors)
        codes, names = dict(Counter(error.split()[0] for error in errors)), [node.name for node in victims]
        # On an overloaded machine the links stall, which to the nodes is a second fault.
        times = f"pause {pause:.2f} s, links stalled {region.links.take_stall_seconds():.2f} s"
        print(f"{number + 1}. {kind} {names}: {times}, errors at survivors: {codes or 0}", flush=True)

    def _check(self, history: History) -> bool:
        workload = history.workload
        eventually(self._region.quiet, seconds=READY_SECONDS, what="every log is replicated")
        final = eventually(partial(_read, self._region.nodes[0], workload, "LOCAL_QUORUM"), what="the final read")
        self._final[workload] = final.replies
        found = violations(history.calls, final)
        for kind, detail in found:
            self._violation(workload, f"{kind}: {detail}")
        return self._check_convergence(workload) and not found

    def _check_convergence(self, workload: Workload) -> bool:
        """Every node must come to show the state that was checked, and keep it through later faults."""
        expected = self._final[workload]

        def differences(node: Node) -> list[Any]:
            if (call := _read(node, workload, "ONE")) is None:
                return ["no answer"]
            compared = zip(call.transaction.commands, call.replies, expected, strict=True)
            return [f"{command} gave {got!r}, not {right!r}" for command, got, right in compared if got != right]

        for node in (*self._region.nodes, *self._remote):
            try:
                eventually(lambda node=node: not differences(node))
            except AssertionError:
                self._violation(workload, f"divergence at {node.name}: {differences(node)}")
                del self._final[workload]
                return False
        return True

    def _violation(self, workload: Workload, text: str) -> None:
        self.report.violations.append(f"{workload.tag}: {text[:DETAIL_CHARACTERS]}")
        print("   VIOLATION", self.report.violations[-1], flush=True)


def _read(node: Node, workload: Workload, level: str) -> Call | None:
    request = workload.snapshot(whole=True)
    with closing(Client(protocol=2)) as client:
        answer = send(client, node, request._replace(pipeline=[("EW.CONSISTENCY", level), *request.pipeline]))
    return None if answer.error else answer.call


def _wait_idle(regions: Sequence[Region]) -> None:
    """Wait for the last writes, which remove the expired locks. One that is made during a stop stays in its log."""

    def stores_only_live_keys(region: Region) -> bool:
        with ExitStack() as stack:
            clients = [stack.enter_context(node.client()) for node in region.nodes]
            stored = sum(client.memory_stats()["keys.count"] for client in clients)
            return stored == min(REPLICAS, len(clients)) * len(clients[0].keys())

    for region in regions:
        eventually(partial(stores_only_live_keys, region), seconds=REAP_SECONDS, what="expired keys are removed")
    for region in regions:
        eventually(region.quiet, seconds=READY_SECONDS, what="every log is replicated")


def run(
    folder: Path,
    faults: int,
    *,
    nodes: int = 3,
    second_region: bool = False,
    kinds: Sequence[str] = KINDS,
    workloads: Sequence[str] = tuple(WORKLOADS),
    seed: int = 0,
    options: Sequence[str] = (),
) -> Report:
    """Inject so many `faults`, taking the `kinds` in turn. The caller asserts `Report.passed`.

    Raises AssertionError if the region does not recover from a fault, or if the stopped nodes' stores differ.
    """
    with running_links() as links, ExitStack() as cleanup:
        others = [Region(folder, 1, *options, name="remote")] if second_region else []
        region = Region(folder, nodes, *options, links=links, beside=others)
        for each in (*others, region):
            cleanup.callback(each.end)
            each.start()
        region.wait_leaders()
        soak = _Soak(region, [node for each in others for node in each.nodes], sorted(set(workloads)), seed)
        try:
            soak.run([kinds[number % len(kinds)] for number in range(faults)])
        finally:
            print(soak.report, flush=True)
        _wait_idle([region, *others])
        check_stopped({each.name: each.stop() for each in (region, *others)}, by_key=False)
        return soak.report


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--faults", type=int, default=12, help="how many")
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS)
    parser.add_argument("--nodes", type=int, choices=(3, 5), default=3)
    parser.add_argument("--second-region", action="store_true")
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--seed", type=int, default=FIRST_SEED)
    parser.add_argument("--keep", type=Path, help="a new directory in which the nodes' data and logs stay")
    parser.add_argument("options", nargs="*", help="for `everwrite serve`, after --")
    arguments = vars(parser.parse_args())
    with tempfile.TemporaryDirectory() as temporary:
        folder = (arguments.pop("keep") or Path(temporary, "nodes")).resolve()
        folder.mkdir(parents=True)
        sys.exit(not run(folder, **arguments).passed)


if __name__ == "__main__":
    main()
