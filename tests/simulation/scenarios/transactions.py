"""MULTI and scripts on several keys in a region with leaders, beside writes at ONE, with a second region attached.

Transactions run in the native command handlers. `transaction_judge.py` says what must hold.
"""

from __future__ import annotations

import select
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from itertools import count
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final

import hiredis

from everwrite.crdt.clock import merge
from everwrite.crdt.digest import partition_of
from everwrite.errors import StorageError
from everwrite.server.commands.resp.resp import encode
from everwrite.server.common.placement.region_paths import MESH
from everwrite.server.replication.leadership.replica_sets import ReplicaSets
from everwrite.server.replication.protocol.effects import Effect
from everwrite.server.requests.reactor.frontend import Frontend
from tests.reference.vocabulary import Dot, Request, Verb
from tests.simulation.checkers.lease_judge import Command, Run
from tests.simulation.checkers.transaction_judge import TransactionJudge
from tests.simulation.harness.node import Node
from tests.simulation.harness.request_path import probe
from tests.simulation.harness.scenario import MakeDisk, Plan
from tests.simulation.scenarios.leases import LeaseNode, LeasePlan, LeaseScenario
from tests.simulation.scenarios.relayed import FarNode
from tests.simulation.scenarios.sharded import BITS, ShardNode
from tests.support.models.workloads import WORKLOADS, Workload, plain

if TYPE_CHECKING:
    from tests.simulation.harness.disks import Disk

READ: Final = (b"GET",)
END: Final = -1  # the number of the probe that ends a transaction
# (nodes, replication factor)
SHAPES: Final = ((3, 3), (5, 3), (5, 5))
TAKEOVER_STEPS: Final = ("elected", "proposed", "chosen")
WARM_SECONDS_MAX: Final = 30.0


def run_pipeline(node: Node, pipeline: Sequence[Sequence[object]]) -> list[Any]:
    """Run commands on a node's own store, and return their replies. Raises StorageError."""
    reader, pending = hiredis.Reader(), True

    def served(_token: int, replies: bytes, more: bool, *_: object) -> None:
        nonlocal pending
        reader.feed(replies)
        pending = more

    text = b"".join(encode([str(word).encode() for word in command]) for command in pipeline)
    peers = SimpleNamespace(on_served=served)
    frontend = Frontend(node.store.database, lambda *_: b"-ERR not a data command\r\n", peers=peers)
    try:
        frontend.batches.serve_forward(1, 0, 2, 0, text)
        # A thread syncs the log. Waiting for it keeps the run deterministic.
        while frontend.tick() or (pending and not frontend.failed):
            select.select([frontend], [], [], 0.001 if pending else 0)
    finally:
        frontend.close_all()
    node.store.commit()
    replies = [plain(reader.gets()) for _ in pipeline]
    assert replies[-1] is not False, f"{pipeline} got only {replies}"
    return replies


class TransactionNode(LeaseNode):
    """A node that may die at a chosen step of a takeover."""

    scenario: TransactionScenario

    def first_peers(self) -> list[Any]:
        return [*super().first_peers(), *self.scenario.far]

    def begin(self) -> None:
        super().begin()
        # The reactor shares the store, and must not go back to the TTLs of release 0.6 after a plain request.
        self.store.keeps_records = True
        self._reached = dict.fromkeys(TAKEOVER_STEPS, 0)

    def commands_for(self, command: Command) -> list[list[bytes]]:
        """Its commands in one transaction, or its script, between two probes."""
        pipeline = self.scenario.judge.requests[command].pipeline
        queued = [[str(word).encode() for word in each] for each in pipeline if each[0] not in ("MULTI", "EXEC")]
        first, last = (probe(command.key, number, writes=False) for number in (command.number, END))
        if pipeline[-1][0] == "EVAL":
            ((name, script, *arguments),) = queued
            begin = b"redis.call('%b', '%b', table.remove(ARGV))" % (first[0], first[1])
            end = b"redis.call('%b')" % b"', '".join(last)
            body = b"return {%b, (function() %b end)(), %b}" % (begin, script, end)
            return [[name, body, *arguments, first[-1]]]
        return [[b"MULTI"], first, *queued, last, [b"EXEC"]]

    def probed(self, number: int) -> int:
        run = self.scenario.judge.runs[-1] if number == END else self.begin_run(number)
        assert run.leased, f"{run} has no leader"
        if number == END:
            # Each command of a transaction has its own timestamp.
            self.end_run(run, self.store.kept_context(run.command.key).get(self.store.origin, 0))
        return run.number

    def run_of(self, reply: Any) -> Run:
        run, results = super().run_of(reply[-1]), plain(reply[1:-1])
        run.found = results[0] if self.scenario.judge.requests[run.command].pipeline[-1][0] == "EVAL" else results
        return run

    def perform(self, effects: list[Effect]) -> None:
        sealing, doomed, before = self.tenures.sealing, self.scenario.doomed, self._reached
        masks = self.replicator.leases.shown.tenure, sealing.proposed, sealing.chosen
        self._reached = dict(zip(TAKEOVER_STEPS, masks, strict=True))
        if doomed and self._reached[doomed[0]] & ~before[doomed[0]]:
            self.scenario.kill_successor(self, doomed.pop(0))
        super().perform(effects)


class WatchedNode(FarNode):
    """The second region. Its journals are read after every change."""

    scenario: TransactionScenario  # type: ignore[assignment]

    def receive(self, number: int, data: bytes) -> None:
        before = self.store.user_changes if self.up else None
        super().receive(number, data)
        if self.up and self.store.user_changes != before:
            for journal in self.scenario.workloads:
                self.scenario.judge.shipped[journal] |= Counter(plain(list(self.store.sequence(journal))))


class TransactionScenario(LeaseScenario):
    """One run, made from a seed; with `plan`, that replaces what the seed would decide."""

    judge: TransactionJudge
    topology = MESH

    def __init__(
        self, seed: int, make_disk: MakeDisk, tell: Callable[[str], None] | None = None, plan: LeasePlan | None = None
    ) -> None:
        super().__init__(seed, make_disk, tell, plan)
        self.judge = TransactionJudge(self.world, self.history)
        self.workloads: dict[bytes, Workload] = {}  # by journal
        self.doomed: list[str] = []  # the steps at which the next successors die
        self._ending = False
        self.far = [WatchedNode(self, make_disk(len(self.nodes) + 1, self.random, "always"))]  # type: ignore[arg-type]
        everyone = [*self.nodes, *self.far]
        for node in everyone:
            node.peers = [peer for peer in everyone if peer is not node]

    def make_plan(self) -> Plan:
        return self._given or self.random_plan(SHAPES, ("always",), sessions=False)

    def make_node(self, disk: Disk) -> Node:
        return TransactionNode(self, disk)

    def faults(self) -> tuple[Callable[[Any], None], ...]:
        own = TransactionScenario.strand, TransactionScenario.crash_all_under_load, TransactionScenario.cut_regions
        return *super().faults(), *own * 3

    def begin(self) -> None:
        """Faults begin once the region has leaders and the workloads are set up."""
        plan = self.plan
        self.plan = replace(plan, operations=0, faults=0, changes=0, ambushes=0)
        super().begin()
        self._wait_for(lambda: all(node.leaders.tenures for node in self.members))
        for name in self.random.sample(sorted(WORKLOADS), 2):
            self.world.count(f"workload {name}")
            self._set_up(WORKLOADS[name](name), one_partition=plan.changes > 0)
        self.plan = replace(plan, seconds=self.world.now + plan.seconds)
        events = [self.operate] * plan.operations + [self.change_ring] * plan.changes
        for event in events + self.random.choices((self.ambush, self.strand, self.strand), k=plan.ambushes):
            self.world.after(self.random.random() * plan.seconds, event)
        for fault in self.random.choices(self.faults(), k=plan.faults):
            self.world.after(self.random.random() * plan.seconds, fault, self)

    def _set_up(self, workload: Workload, *, one_partition: bool) -> None:
        """Rename its keys into one replica set, or into one partition if the ring is going to change."""
        home = 1 << self.random.randrange(1 << BITS)
        if not one_partition:
            home = next(mask for mask in ReplicaSets(self.first_ring).reads.values() if mask & home)
        names = [f"{workload.tag}-{name}" for name in ("journal", *workload.NAMES)]
        workload.journal, *workload.keys = (_key_in(home, name) for name in names)
        journal = workload.journal.encode()
        self.workloads[journal] = workload
        self._wait_for(lambda: any(not home & ~node.leaders.leading for node in self.members))
        command = self.send(journal, self.leader_of(journal), (b"SETUP",))
        self._wait_for(lambda: command is not None and command.run is not None)

    def _wait_for(self, condition: Callable[[], bool]) -> None:
        while not condition():
            assert self.world.now < WARM_SECONDS_MAX, "a new region without faults does not serve"
            self.world.run_until(self.world.now + 0.1)

    # Clients.

    def some_key(self) -> bytes:
        return self.random.choice(list(self.workloads))

    def operate(self) -> None:
        super().operate()
        if self.random.random() < 0.3:
            self.add_at_one(self.victim())

    def send(self, key: bytes, node: LeaseNode | None = None, words: tuple[bytes, ...] = ()) -> Command | None:
        """No write follows the final snapshots."""
        return None if self._ending and words != READ else super().send(key, node, words)

    def make_command(self, key: bytes, words: tuple[bytes, ...]) -> Command:
        workload = self.workloads[key]
        request = workload.snapshot(whole=True) if words == READ else workload.setup() if words else None
        # WATCH needs a lasting connection, which only the process tests have.
        while request is None or request.transaction is None:
            with closing(workload.operation(self.random)) as operation:
                request = next(operation)
        name = request.transaction.name
        command = self.judge.invoked(key, READ if name is None else (b"EXEC", name.encode()))
        self.judge.requests[command] = request
        return command

    def add_at_one(self, node: LeaseNode) -> None:
        """Increment a counter at ONE. The write must survive any rollback, though not the loss of the machine."""
        key = b"one-%d" % self.random.randrange(4)
        if self._ending or not node.awake or not node.serves(key):
            return
        with suppress(StorageError):
            node.execute(Request(Verb.INCREMENT, key, amount=1))
            self.acknowledged.setdefault(key, set()).add(next(reversed(self.history.of_key(key))))
            self.world.count("writes at ONE")

    # Faults.

    def pair(self) -> list[Node]:
        return self.random.sample([*self.nodes, *self.far], 2)

    def strand(self, doomed: Sequence[str] | None = None) -> None:
        """Leave a busy leader with a minority and the second region. Its successors die at the steps `doomed`."""
        key, random = self.some_key(), self.random
        if (leader := self.leader_of(key)) is None:
            return
        self.world.count("stranded leaders")
        self.doomed += random.choices(TAKEOVER_STEPS, k=random.choice((0, 1, 2))) if doomed is None else doomed
        others = [node for node in self.nodes if node is not leader]
        minority = [leader, *random.sample(others, random.randrange(self.plan.factor // 2))]
        seconds = random.choice((1.5, 2.5, 4.0))
        self._burst(key, 0.01)
        for node in minority:
            self.world.after(0.01, self.cut_off, node, [each for each in others if each not in minority], seconds)
        for _ in range(4):
            self.world.after(random.random() * 0.3, self.send, key, random.choice(minority))
            self.world.after(random.random() * seconds, self.add_at_one, random.choice(minority))
            self.world.after(1.0 + random.random() * seconds, self.send, key)
        if random.random() < 0.4:
            self.world.after(0.3, self.crash_one, leader, random.choice((0.0, 1.0, 3.0)))

    def kill_successor(self, node: LeaseNode, step: str) -> None:
        """Crash a new leader, whose last messages reach only some nodes."""
        self.world.count(f"successors killed when {step}")
        self.cut_off(node, [peer for peer in node.peers if self.random.random() < 0.5], 0.2)
        self.world.after(self.random.choice((0.0, 0.002, 0.03)), self.crash_one, node, self.random.choice((0.1, 2.0)))

    def crash_all_under_load(self) -> None:
        """The region loses power with transactions in flight."""
        self.world.count("power failures")
        self._burst(self.some_key(), 0.01)
        self.world.after(0.01, self.crash_all)

    def cut_regions(self) -> None:
        """The second region falls behind, maybe beyond the retained logs."""
        seconds = self.random.choice((1.0, 7.0))
        for node in self.nodes:
            self.network.cut(node, self.far[0])
            self.world.after(seconds, self.network.heal, node, self.far[0])

    def _burst(self, key: bytes, seconds: float) -> None:
        for _ in range(6):
            self.world.after(self.random.random() * seconds, self.send, key)

    # The end.

    def living(self) -> list[Node]:
        return [*super().living(), *self.far]

    def settle(self) -> None:
        self.doomed.clear()
        self._ending = True
        super().settle()

    def lost(self, node: ShardNode, key: bytes) -> set[Dot]:
        gone = {each.disk.number for each in self.nodes if each.gone_for_good}
        return {dot for dot in super().lost(node, key) if dot.origin >> 16 not in gone}

    def unlike(self) -> list[int]:
        return [
            number
            for number, each in enumerate(self.replicas())
            if len({node.store.partition_digest(number, BITS) for node in (*each, *self.far) if node.up}) > 1
        ]

    def check(self) -> None:
        """Also, every replica and the second region show the final snapshots."""
        self.history.collected = merge(self.history.collected, self.far[0].store.horizon)
        super().check()
        finals = {command.key: command for command in self.judge.commands if command.run is not None}
        for journal, final in finals.items():
            assert final.run is not None
            for node in (*self.holders(journal), *self.far):
                shown = run_pipeline(node, self.judge.requests[final].pipeline)[-1]
                assert shown == final.run.found, f"{node} shows {shown}, and the leader {final.run.found}"


def _key_in(partitions: int, name: str) -> str:
    keys = (f"{number}-{name}" for number in count())
    return next(key for key in keys if partitions >> partition_of(key.encode(), BITS) & 1)
