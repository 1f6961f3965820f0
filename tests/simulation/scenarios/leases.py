"""A region with leaders, whose clients run SET NX, INCR, GETDEL and GET while nodes crash, pause and lose links.

`lease_judge.py` says what must hold; in the end the checks of `sharded.py` hold too.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from everwrite.crdt.digest import partition_of
from everwrite.server.common.placement.plan import Change
from everwrite.server.replication.leadership.fitness import Fault
from everwrite.server.replication.protocol.effects import Effect, LeadersChanged
from everwrite.server.replication.protocol.ring.membership import RingSetup
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.requests.quorum.leadership import _roles
from tests.reference.vocabulary import Request, Verb
from tests.simulation.checkers.lease_judge import Command, LeaseJudge, Run, is_void
from tests.simulation.harness.node import Node
from tests.simulation.harness.request_path import probe
from tests.simulation.harness.scenario import MakeDisk, Plan
from tests.simulation.scenarios.sharded import BITS, SHARD_SETTINGS, Holder, ShardNode, ShardPlan, ShardScenario
from tests.support.replication import RingMemory

if TYPE_CHECKING:
    from everwrite.server.replication.leadership.tenures import Tenures
    from tests.simulation.harness.disks import Disk

# Failover time depends on the failure detector, so heartbeats are a server's.
LEASE_SETTINGS: Final = replace(
    SHARD_SETTINGS, region_heartbeat_interval=ReplicationSettings().region_heartbeat_interval
)
# Clients move on to new keys, so that a leaderless start exempts only a part of the history.
KEY_SECONDS: Final = 3.0
# Longer than a lease, but for the first.
PAUSES: Final = (0.5, 1.3, 1.8, 3.0)
RATE_SPREAD: Final = 0.035
# What happens to an ambushed leader. "amnesia": it is isolated, and its grantors restart. "mute": it still hears its
# peers, so it goes on writing until its lease ends.
STRIKES: Final = ("crash", "pause", "isolate", "isolate", "mute", "amnesia", "loss")


@dataclass(frozen=True, slots=True)
class LeasePlan(ShardPlan):
    """`rates`: of the nodes' monotonic clocks. `old`: how many nodes begin with a release that has no leases."""

    rates: tuple[float, ...] = ()
    sessions: bool = False  # a part of the commands on each key share a session


class SealedHolder(Holder):
    """A store whose contexts also cover void writes, which have no effect."""

    def __init__(self, node: LeaseNode) -> None:
        super().__init__(node.store, node.scenario.history)
        self.node = node

    def seen(self, key: bytes) -> list[Any]:
        void = self.node.void()
        return [effect for effect in super().seen(key) if not is_void(void, key, effect.dot)]

    def context(self, key: bytes) -> Any:
        return Holder(self.store, self.history).context(key)


class LeaseNode(ShardNode):
    """A node whose process may pause between any two steps."""

    settings = LEASE_SETTINGS
    scenario: LeaseScenario

    def __init__(self, scenario: LeaseScenario, disk: Disk) -> None:
        super().__init__(scenario, disk)
        self.version = RingMemory()
        self.draining = False
        self.willing = True
        self._declines_until = 0.0
        # Seconds for which it is going to pause in the middle of one of its next steps.
        self.trap = 0.0
        self._interrupted = 0  # 1 while the first of `missed` is the rest of a step

    def make_replica(self) -> Any:
        return SealedHolder(self)

    @property
    def tenures(self) -> Tenures:
        assert self.replicator.tenures is not None
        return self.replicator.tenures

    def void(self) -> list[Any]:
        """The ranges of void writes that this node knows."""
        return self.replicator.tenures.ledger.void() if self.replicator.tenures is not None else []

    def ring_setup(self) -> RingSetup:
        return replace(super().ring_setup(), version=self.version)

    def begin(self) -> None:
        super().begin()
        self.draining = False
        self.scenario.judge.leaders_changed(self, LeadersChanged())
        self.replicator.fitness.checks.append(self._faults)

    def _faults(self) -> int:
        declines = self.world.now < self._declines_until
        return Fault.STOPPING.when(self.draining or not self.willing) | Fault.DISK_FULL.when(declines)

    def decline_for(self, seconds: float) -> None:
        self._declines_until = self.world.now + seconds

    def told(self, effect: Effect) -> None:
        super().told(effect)
        if isinstance(effect, LeadersChanged):
            if _roles(effect) != _roles(self.leaders):
                self.world.tell(f"{self}: {effect}")
            self.scenario.judge.leaders_changed(self, effect)
            self.scenario.judge.void.update(self.void())

    def submit(self, command: Command) -> None:
        """A command of a client of this node."""
        commands, scenario = self.commands_for(command), self.scenario
        in_session = scenario.plan.sessions and len(commands) == 1 and command.number % 4 == 0
        if in_session and command.writes:
            scenario.tokens[command.key] = {}  # a new session: the oracle does not model a write's dependency record
        # The final reads must not wait for a token whose writes were lost.
        in_session &= self.world.now < scenario.plan.seconds
        token = scenario.tokens.setdefault(command.key, {}) if in_session else None
        self.path.send(commands, self.settings.request_timeout, partial(self._finish, command), token)

    def commands_for(self, command: Command) -> list[list[bytes]]:
        return [probe(command.key, command.number, writes=command.writes)]

    def run_of(self, reply: Any) -> Run:
        """The run whose reply a client has got."""
        return self.scenario.judge.runs[reply]

    def _finish(self, command: Command, reply: Any) -> None:
        if isinstance(reply, Exception):
            self.scenario.judge.failed(command, str(reply))
        else:
            self.scenario.judge.answered(command, self.run_of(reply))

    def probed(self, number: int) -> int:
        run = self.begin_run(number)
        try:
            run.found = self.replica.execute(Request(Verb.GET, run.command.key))
            if (request := _write_of(run.command, run.found)) is not None:
                self.replica.execute(request)
        finally:
            self.end_run(run, self.store.last_timestamp)
        return run.number

    def begin_run(self, number: int) -> Run:
        """The reactor has checked the lease, and read the clock for the command of this number."""
        judge, self._issued = self.scenario.judge, self.store.last_timestamp
        return judge.begin(self, judge.commands[number], leased=self.leaders.leased)

    def end_run(self, run: Run, timestamp: int) -> None:
        """The process may pause now. To other nodes that is the same as a pause right after the lease check."""
        self.scenario.judge.ran(run, timestamp if timestamp > self._issued else 0)
        self.maybe_pause(self.path.run)

    def released(self, reply: int) -> None:
        run = self.scenario.judge.runs[reply]
        self.world.count("recovered replies", run.replied_at == math.inf and run.origin != self.store.origin)
        self.scenario.replied(self, run)

    def perform(self, effects: list[Effect]) -> None:
        if self.missed is not None:
            self.missed.append(partial(self.perform, effects))
        else:
            super().perform(effects)

    def step(self, action: Callable[[], object], life: int | None = None, *, first: bool = False) -> None:
        """Do something now, or after the pause; `first`: before everything else that has come meanwhile."""
        life = self.life if life is None else life
        if self.lives(life) and self.missed is not None:
            self.missed.insert(self._interrupted if first else len(self.missed), partial(self.step, action, life))
        elif self.lives(life):
            self.enter()
            action()

    def later(self, seconds: float, action: Callable[[], object]) -> None:
        """Do something after a while, unless the process has ended."""
        self.world.after(seconds, self.step, action, self.life)

    def pause(self, seconds: float) -> None:
        super().pause(seconds)
        self.world.count("pauses")
        self._interrupted = 0

    def maybe_pause(self, rest: Callable[[], object]) -> None:
        """Do the `rest` of a step, after a pause if the trap springs here."""
        if self.trap and self.missed is None and self.world.random.random() < 0.3:
            self.world.count("pauses within a step")
            self.pause(self.trap)
            self.trap, self._interrupted = 0.0, 1
        self.step(rest)

    def receive(self, number: int, data: bytes) -> None:
        """The process may pause after it has read the monotonic clock, or before it performs the effects."""
        if not self.trap or self.missed is not None or number not in self.connections:
            super().receive(number, data)
        elif self.world.random.random() < 0.5:
            now = self.enter()
            self.maybe_pause(lambda: self.perform(self.replicator.received(now, number, data)))
        else:
            self.maybe_pause(partial(self.perform, self.replicator.received(self.enter(), number, data)))

    def drain(self, then: Callable[[], object]) -> None:
        """Hand over, finish the commands under way, stop, and call `then`."""
        self.draining = True
        self.replicator.leases.wake(self.enter())
        self.perform(self.replicator.part_changed(self.steady))
        self._stop_when_drained(self.world.now + self.settings.request_timeout, then)

    def _stop_when_drained(self, by: float, then: Callable[[], object]) -> None:
        if self.world.now < by and (self.leaders.tenure or not self.path.idle):
            self.later(0.1, partial(self._stop_when_drained, by, then))
        else:
            self.later(0.05, partial(self._stop, then))

    def _stop(self, then: Callable[[], object]) -> None:
        self.stop()
        then()


class LeaseScenario(ShardScenario):
    """One run, made from a seed; with `plan`, that replaces what the seed would decide."""

    plan: LeasePlan
    nodes: list[LeaseNode]  # type: ignore[assignment]

    def __init__(
        self, seed: int, make_disk: MakeDisk, tell: Callable[[str], None] | None = None, plan: LeasePlan | None = None
    ) -> None:
        self._given = plan
        super().__init__(seed, make_disk, tell)
        self.durability = self.plan.durability[0]
        self.acknowledged = {}
        self.tokens: dict[bytes, dict[int, int]] = {}
        self.keys = self.history.effects.keys()
        self.judge = LeaseJudge(self.world, self.history)
        # What happens to the next node that acknowledges a write of a key.
        self.traps: dict[bytes, Callable[[LeaseNode], None]] = {}
        for node, rate in zip(self.nodes, self.plan.rates, strict=False):
            node.rate = rate

    def make_plan(self) -> Plan:
        shapes = (2, 2), (3, 3), (3, 3), (3, 3), (5, 5), (4, 3), (5, 3), (4, 2)
        return self._given or self.random_plan(shapes, ("always", "always", "always", "os"), sessions=True)

    def random_plan(self, shapes: Sequence[tuple[int, int]], durabilities: Sequence[str], *, sessions: bool) -> Plan:
        """A plan with one of these (nodes, replication factor)."""
        random = self.random
        members, factor = random.choice(shapes)
        changes = random.choice((0, 0, 1, 2))
        nodes = members + changes
        seconds = random.choice((8.0, 12.0))
        skew_ms, spread = random.choice((0, 240)), random.choice((0.0, RATE_SPREAD))
        return LeasePlan(
            nodes,
            (random.choice(durabilities),) * nodes,
            seconds,
            operations=int(seconds * 12),
            faults=random.choice((0, 2, 4, 8)),
            skew_ms=tuple(random.choice((-skew_ms, 0, skew_ms)) for _ in range(nodes)),
            heavy=0.0,
            collections=0,
            latencies=random.choice(((0.001,), (0.001, 0.02), (0.001, 0.005, 0.09))),
            members=members,
            factor=factor,
            changes=changes,
            ambushes=random.choice((1, 2, 3)),
            rates=tuple(1.0 + random.choice((-spread, 0.0, spread)) for _ in range(nodes)),
            sessions=sessions,
        )

    def make_node(self, disk: Disk) -> Node:
        return LeaseNode(self, disk)

    def faults(self) -> tuple[Callable[[Any], None], ...]:
        return FAULTS

    # Clients.

    def some_key(self) -> bytes:
        """One of the keys in use."""
        name = self.random.choice((b"lock-a", b"lock-b", b"count", b"tally"))
        return b"%s-%d" % (name, self.world.now / KEY_SECONDS)

    def operate(self) -> None:
        """Clients contend for a key."""
        key = self.some_key()
        for _ in range(self.random.choice((1, 1, 2, 3))):
            self.send(key)

    def send(self, key: bytes, node: LeaseNode | None = None, words: tuple[bytes, ...] = ()) -> Command | None:
        """A client sends a command, by default a random one, to a node that takes clients."""
        node = node or self.random.choice(self.nodes)
        if not node.up or node.draining:
            return None
        command = self.make_command(key, words)
        node.step(partial(node.submit, command), first=self.random.random() < 0.5)
        return command

    def make_command(self, key: bytes, words: tuple[bytes, ...]) -> Command:
        """A command that is invoked now; without `words`, a random one."""
        if not words:
            claim = b"SET", b"v%d" % len(self.judge.commands), b"NX"
            writes = {b"l": (claim, claim, (b"GETDEL",)), b"c": ((b"INCR",),), b"t": (*[(b"INCR",)] * 3, (b"GETDEL",))}
            words = (b"GET",) if self.random.random() < 0.3 else self.random.choice(writes[key[:1]])
        return self.judge.invoked(key, words)

    def replied(self, node: LeaseNode, run: Run) -> None:
        """A node sends a reply."""
        self.judge.replied(run)
        key = run.command.key
        if run.wrote is not None:
            self.acknowledged.setdefault(key, set()).add(run.wrote)
            if key in self.traps:
                self.world.after(0.0, self.traps.pop(key), node)

    def leader_of(self, key: bytes) -> LeaseNode | None:
        """The node that may run commands on a key now."""
        bit = 1 << partition_of(key, BITS)
        leading = (node for node in self.nodes if node.up and node.leaders.leading & bit)
        return next((node for node in leading if node.steady < node.leaders.until), None)

    def is_connected(self, node: LeaseNode) -> bool:
        """Whether a node runs, and it and all others take each other for alive."""
        return node.up and all(each.replicator.statistics()["region_alive"] == len(self.up()) for each in self.up())

    # Faults.

    def victim(self) -> LeaseNode:
        """A node, more often than not a leader."""
        return (self.random.random() < 0.6 and self.leader_of(self.some_key())) or self.random.choice(self.nodes)

    def crash(self) -> None:
        self.crash_one(self.victim(), self.random.choice((0.0, 0.1, 1.0, 3.0)))

    def crash_all(self) -> None:
        for node in self.nodes:
            self.crash_one(node, self.random.choice((0.0, 0.1, 0.5)))

    def pause(self) -> None:
        if (node := self.victim()).awake:
            node.pause(self.random.choice(PAUSES))

    def pause_within_a_step(self) -> None:
        self.victim().trap = self.random.choice(PAUSES)

    def pause_all(self) -> None:
        seconds = self.random.choice(PAUSES)
        for node in self.nodes:
            if node.awake:
                node.pause(seconds + self.random.random() * 0.05)

    def cut_one_way(self) -> None:
        """A node becomes mute or deaf, to one peer or to all."""
        node, mute = self.victim(), self.random.random() < 0.5
        seconds = self.random.choice((0.5, 2.0, 4.0))
        for peer in self.random.choice((node.peers, [self.random.choice(node.peers)])):
            sender, receiver = (node, peer) if mute else (peer, node)
            self.world.tell(f"nothing gets from {sender} to {receiver} for {seconds} s")
            self.world.count("one-way cuts")
            self.network.cut_one_way(sender, receiver)
            self.world.after(seconds, self.network.heal, node, peer)

    def cut_off(self, node: LeaseNode, peers: list[LeaseNode], seconds: float) -> None:
        self.world.tell(f"{node} is cut off from {peers} for {seconds} s")
        for peer in peers:
            self.network.cut(node, peer)
            self.world.after(seconds, self.network.heal, node, peer)

    def restart(self, node: LeaseNode | None = None) -> None:
        """A planned restart."""
        node = node or self.victim()
        if node.awake and not node.draining:
            self.world.tell(f"{node} drains")
            node.drain(partial(self.world.after, self.random.choice((0.0, 0.3, 1.0)), self.start, node))

    def ambush(self, what: str = "") -> None:
        """Keep a key's next write from a minority, and strike at its leader in the moment of the acknowledgement.

        `what`: one of `STRIKES`, by default any.
        """
        what = what or self.random.choice(STRIKES)
        key = self.some_key()
        leader = self.leader_of(key)
        if leader is None or leader.ring is None:
            if self.world.now < self.plan.seconds:
                self.world.after(0.5, self.ambush, what)
            return
        self.world.count("ambushes")
        names = leader.ring.read_set(partition_of(key, BITS))
        replicas = [peer for peer in leader.peers if peer.identity.node in names]
        self.random.shuffle(replicas)
        holders, minority = replicas[: len(names) // 2], replicas[len(names) // 2 :]
        # By then the minority's promises have expired.
        lead = 1.5 if what == "amnesia" else self.random.choice((0.0, 0.0, 0.0, 1.5))
        self.cut_off(leader, minority, lead + 3.0)
        for holder in holders if lead else ():
            holder.decline_for(lead + 0.3)  # or the leader would hand over before the strike
        self.world.after(lead, self.traps.__setitem__, key, partial(self._strike, what, key, holders))
        for _ in range(4):
            self.world.after(lead + self.random.random() * 0.2, self.send, key, leader)

    def _strike(self, what: str, key: bytes, holders: list[LeaseNode], leader: LeaseNode) -> None:
        if not leader.awake:
            return
        seconds = self.random.choice((1.5, 2.0, 3.0))
        self.world.tell(f"an ambush for {leader}: {what}")
        if what == "pause":
            leader.pause(seconds)
        elif what == "crash":
            self.crash_one(leader, seconds)
        elif what == "mute":
            for peer in leader.peers:
                self.network.cut_one_way(leader, peer)
                self.world.after(seconds, self.network.heal, leader, peer)
        elif what == "loss" and self.plan.factor > 2 and any(node.idle for node in self.nodes):
            self.end_for_good(leader)
        else:
            self.cut_off(leader, leader.peers, seconds)
        for holder in holders if what == "amnesia" else ():
            self.crash_one(holder, 0.0)
        # The old leader's last writes, and the first ones of its successor, are the closest in time.
        words = (b"GET",) if what == "pause" and self.random.random() < 0.7 else ()
        for _ in range(6):
            self.world.after(0.8 + self.random.random() * 0.3, self.send, key, leader, words)
            self.world.after(seconds - self.random.random() * 0.2, self.send, key, leader, words)
            self.world.after(0.8 + self.random.random() * 0.6, self.send, key)
            self.world.after(1.2 + self.random.random() * 2.5, self.send, key)

    def ask_for(self, change: Change) -> None:
        """Not if no spare node would be left to replace a lost one."""
        lost = {node.identity.node for node in self.nodes if node.gone_for_good} & self.newest().nodes.keys()
        if not lost or lost & {old for old, _ in change.replace}:
            super().ask_for(change)

    # The end.

    def agree(self) -> bool:
        """Also, every partition has a leader that has caught up. That takes stopping the nodes that were removed."""
        serving = 0
        for node in self.up():
            serving |= node.leaders.leading & ~node.leaders.catching_up
            if node.draining or node.trap or not node.awake or not node.path.idle:
                node.trap = 0.0
                return False
        # A proposal that is still being retried may add one of the nodes that would be stopped.
        if not super().agree() or any(node.replicator.membership.next_time() is not None for node in self.up()):
            return False
        for node in self.up():
            if node.identity.node not in self.newest().nodes:
                node.stop()
                node.idle = True
        return serving.bit_count() == 1 << BITS

    def differences(self) -> str:
        return f"{super().differences()}; { ({str(node): node.leaders for node in self.up()}) }"

    def read_all(self) -> list[bytes]:
        """Read every key once more. Returns those that could not be read."""
        unread = list(dict.fromkeys(command.key for command in self.judge.commands))
        for _ in range(10):
            reads = [self.send(key, self.leader_of(key), (b"GET",)) for key in unread]
            self.world.run_until(self.world.now + 0.25)
            unread = [key for key, read in zip(unread, reads, strict=True) if read is None or read.end == math.inf]
            if not unread:
                break
            self.settle()
        return unread

    def check(self) -> None:
        """Judge the history."""
        unread = self.read_all()
        violations = self.judge.violations()
        assert not violations, "; ".join(violations)
        assert not unread, f"{unread} cannot be read though all faults are over"
        self.settle()
        super().check()


def _write_of(command: Command, found: object) -> Request | None:
    """The write that a command makes when it finds this value."""
    match command.words:
        case [b"INCR"]:
            return Request(Verb.INCREMENT, command.key, amount=1)
        case [b"SET", value, b"NX"] if found is None:
            return Request(Verb.SET, command.key, values=(value,))
        case [b"GETDEL"] if found is not None:
            return Request(Verb.DELETE, command.key)
    return None


FAULTS: Final[tuple[Callable[[LeaseScenario], None], ...]] = (
    *(LeaseScenario.crash, LeaseScenario.restart, LeaseScenario.cut_one_way, LeaseScenario.pause_within_a_step) * 2,
    LeaseScenario.crash_all,
    LeaseScenario.pause,
    LeaseScenario.pause_all,
    LeaseScenario.cut,
    LeaseScenario.isolate,
    LeaseScenario.slow_down,
    LeaseScenario.break_connection,
    LeaseScenario.fail_disk,
    LeaseScenario.jump_clock,
)
