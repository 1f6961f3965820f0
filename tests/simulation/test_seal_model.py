"""The seal without the engine: the real ledger and proposer, abstract logs, and random interleavings.

The lease is an axiom here: at most one replica has it, and may lose it between any two steps.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from random import Random
from typing import Any, Final

import msgspec
import pytest

from everwrite.server.common.placement.ring import PARTITIONS_MIN, RingNode, initial_ring
from everwrite.server.replication.leadership.ledger import Ledger, Writes, cut_and_held_position, majority_position
from everwrite.server.replication.leadership.replica_sets import ReplicaSets
from everwrite.server.replication.leadership.sealing import Sealing
from everwrite.server.replication.leadership.takeover import PositionReport
from everwrite.server.replication.protocol.wire.messages import Tenure, TenureNews
from tests.support.sampling import seed_range, sized

PARTITION: Final = 1
STEPS: Final = 600
Write = tuple[int, int]  # origin and timestamp


class Replica:
    """The `stored` ledger and the `positions` in each origin's log survive a crash, its own only up to `synced`."""

    def __init__(self, number: int) -> None:
        self.name, self.origin = str(number), number << 16
        self.positions: Counter[int] = Counter()
        self.stored, self.synced = Ledger().news(durable=True), 0
        self.restart()

    def restart(self) -> None:
        self.ledger = Ledger()
        self.ledger.merge(self.stored)
        self.sealing = Sealing(self.ledger, self.name, self.origin)


class Model:
    """One partition. `fates` says of each decided write whether it takes effect."""

    def __init__(self, size: int, seed: int) -> None:
        self.seed, self.random = seed, Random(seed)
        self.replicas = [Replica(number + 1) for number in range(size)]
        nodes = [RingNode(each.name) for each in self.replicas]
        self.sets = ReplicaSets(initial_ring("region", nodes, PARTITIONS_MIN, size))
        self.leader, self.reachable = self.replicas[0], self.replicas
        self.reports: dict[str, PositionReport] = {}
        self.clock = self.floor = 0
        self.in_flight: list[tuple[Replica, Replica, TenureNews]] = []
        self.writes: list[Write] = []
        self.fates: dict[Write, bool] = {}
        self.acknowledged: set[Write] = set()
        self.counts: Counter[str] = Counter()

    def run(self) -> Counter[str]:
        steps = self.elect, self.crash, self.report, self.lead, self.gossip, self.deliver, self.ship, self.commit
        weights = [weight * self.random.uniform(0.5, 2) for weight in (1, 0.5, 8, 8, 2, 16, 6, 2)]
        for step in self.random.choices(steps, weights, k=STEPS):
            self.clock += 1
            step(self.random.choice(self.reachable))
        return self.counts + Counter("kept" if kept else "void" for kept in self.fates.values())

    # Steps.

    def elect(self, _: Replica) -> None:
        """The lease moves to a replica that reaches some majority."""
        sealing, size = self.leader.sealing, len(self.replicas)
        self.counts["deposed when " + ("chosen" if sealing.chosen else "proposed" if sealing.proposed else "new")] += 1
        self.reachable = self.random.sample(self.replicas, self.random.choice((size // 2 + 1, size - 1, size)))
        self.leader, self.reports, self.floor = self.reachable[0], {}, self.clock
        self.leader.sealing.keep(0)

    def crash(self, replica: Replica) -> None:
        if replica is self.leader:
            self.elect(replica)
        if self.random.randrange(2):
            replica.positions[replica.origin] = replica.synced
            replica.origin, replica.synced = replica.origin + 1, 0
            self.counts["power losses"] += 1
        replica.restart()

    def report(self, replica: Replica) -> None:
        self._hear(replica, self.leader, replica.ledger.news(durable=True))
        replica.synced = replica.positions[replica.origin]
        self.reports[replica.name] = PositionReport(PARTITION, None, dict(replica.positions))

    def lead(self, other: Replica) -> None:
        """The leader takes its next step. A deposed one may still be counting acceptances."""
        leader, late = self.leader, self.random.random() < 0.5
        if leader.sealing.chosen:
            self.writes.append((leader.origin, self.clock))
            leader.positions[leader.origin] = self.clock
        elif leader.sealing.propose(
            self.sets, self.reports, PARTITION, self.floor, self.clock, late=late, durable_stores=range(1, 6)
        ):
            self._publish(leader, accepted=True)
        elif leader.sealing.choose(self.sets, PARTITION):
            self._publish(leader, accepted=False)
            self._check_first_command()
            if self.random.random() < 0.3:
                self.in_flight.clear()
                self.crash(leader)
        if other is not self.leader and other.sealing.choose(self.sets, 0):
            self._publish(other, accepted=False)

    def gossip(self, replica: Replica) -> None:
        self.in_flight.append((replica, self.random.choice(self.replicas), replica.ledger.news(durable=True)))

    def deliver(self, _: Replica) -> None:
        if self.in_flight:
            self._hear(*self.in_flight.pop(self.random.choice((-1, self.random.randrange(len(self.in_flight))))))

    def ship(self, target: Replica) -> None:
        """Any replica passes on a prefix of the logs that it holds, behind its ledger."""
        source = self.random.choice((self.leader, self.random.choice(self.reachable)))
        self._hear(source, target, source.ledger.news(durable=True))
        for origin, position in source.positions.items():
            target.positions[origin] = max(target.positions[origin], position - self.random.choice((0, 0, 5)))

    def commit(self, listener: Replica) -> None:
        leader = self.leader
        if leader.sealing.chosen:
            leader.synced = leader.positions[leader.origin]
            position = self._on_majority(leader.origin)
            leader.ledger.commit(leader.origin, position, PARTITION)
            for write in self.writes:
                if self.floor < write[1] <= position:
                    self.acknowledged.add(write)
                    self._decide(write, kept=True)
            if self.random.random() < 0.3:
                self._hear(leader, listener, leader.ledger.news(durable=True))
                listener.ledger.merge_commits(leader.ledger.commit_news())
                self._check_view(listener)

    def _hear(self, sender: Replica, receiver: Replica, news: TenureNews) -> None:
        receiver.sealing.count(sender.name, news)
        changed, accepted = receiver.ledger.merge(news)
        if changed:
            self._publish(receiver, accepted=accepted)

    def _publish(self, replica: Replica, *, accepted: bool) -> None:
        """As `Tenures.publish`: only an acceptance is sure to be durable."""
        replica.ledger.forget(0)
        news = replica.ledger.news(durable=True)
        if accepted or self.random.random() < 0.3:
            replica.stored = news
        replica.sealing.count(replica.name, news)
        self.in_flight += [(replica, each, news) for each in self.reachable if self.random.random() < 0.6]
        self._check_view(replica)

    # Invariants.

    def _check_view(self, replica: Replica) -> None:
        """A replica rolls back what it takes for void, and exports what it holds and takes for committed."""
        void, uncommitted = replica.ledger.void(), replica.ledger.uncommitted()
        for write in self.writes:
            if _has(void, write):
                self._decide(write, kept=False)
            elif replica.positions[write[0]] >= write[1] and not _has(uncommitted, write):
                self._decide(write, kept=True)

    def _check_first_command(self) -> None:
        void, uncommitted = self.leader.ledger.void(), self.leader.ledger.uncommitted()
        for write in self.writes:
            assert not _has(uncommitted, write), f"seed {self.seed}: {write} is undecided at the first command"
            self._decide(write, kept=not _has(void, write))
            if self.fates[write]:
                held = self.leader.positions[write[0]] >= write[1]
                assert held, f"seed {self.seed}: the successor lacks the kept {write}"
                # Its leader counts as a holder even after it has lost the write, since then the successor has it.
                holders = [
                    e for e in self.replicas if e.positions[write[0]] >= write[1] or e.origin >> 16 == write[0] >> 16
                ]
                assert 2 * len(holders) > len(self.replicas), f"seed {self.seed}: a majority may miss the kept {write}"

    def _decide(self, write: Write, *, kept: bool) -> None:
        assert kept or write not in self.acknowledged, f"seed {self.seed}: the committed {write} is void"
        assert self.fates.setdefault(write, kept) == kept, f"seed {self.seed}: the fate of {write} has changed"

    def _on_majority(self, origin: int) -> int:
        return majority_position(each.positions[origin] for each in self.replicas)


def _has(ranges: Iterable[Writes], write: Write) -> bool:
    return any(each.origin == write[0] and each.after < write[1] <= each.upto for each in ranges)


@pytest.mark.slow
@pytest.mark.parametrize("size", [3, 5])
def test_each_write_has_one_fate_before_the_successors_first_command(size: int) -> None:
    counts = sum((Model(size, seed).run() for seed in seed_range(sized(40, 3000))), Counter[str]())
    deposed = {f"deposed when {step}" for step in ("new", "proposed", "chosen")}
    assert counts.keys() == {"kept", "void", "power losses", *deposed}


# Planted bugs.

_propose = Ledger.propose


def _without_adoption(ledger: Ledger, start: int, origin: int, node: str, previous: Tenure | None, *rest: int) -> None:
    _propose(ledger, start, origin, node, previous and msgspec.structs.replace(previous, seals=()), *rest)


def _own_position(sealing: Sealing, *arguments: Any, late: bool) -> int | None:
    _, _, reports, previous, *_ = arguments
    own = reports.get(sealing._node)
    return own and own.position(previous.origin if previous else 0)


def _without_waiting(members: Iterable[str], leader: str, reported: Mapping[str, int]) -> tuple[int, int]:
    needed, _ = cut_and_held_position(members, leader, reported)
    return needed, needed


# What is replaced in `everwrite.server.replication.leadership`, by what, the number of replicas, and the finding.
BUGS: Final[dict[str, tuple[str, Callable[..., Any], int, str]]] = {
    "a seal that may be chosen is not adopted": ("ledger.Ledger.propose", _without_adoption, 3, "has changed"),
    "a cut at the successor's own position": ("sealing.Sealing._cut", _own_position, 3, "is void"),
    "a cut that no majority holds": ("sealing.cut_and_held_position", _without_waiting, 5, "may miss"),
    "a successor without the sealed logs": ("sealing.Sealing._check_history", lambda *_: [], 3, "lacks"),
}


def finding_of(size: int, seed: int) -> str:
    try:
        Model(size, seed).run()
    except AssertionError as error:
        return str(error)
    return ""


@pytest.mark.parametrize("bug", BUGS)
def test_the_model_finds(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    name, planted, size, finding = BUGS[bug]
    with monkeypatch.context() as patch:
        patch.setattr(f"everwrite.server.replication.leadership.{name}", planted)
        seed = next((seed for seed in range(500) if finding in finding_of(size, seed)), None)
    assert seed is not None
    assert finding_of(size, seed) == ""
