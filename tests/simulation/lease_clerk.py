"""The request path of a node in a region with leaders, one command at a time.

It follows "Commands" and "Takeover" in docs/internals/protocols/leases.md, as the reactor does natively. It knows
only what the replicator's effects tell it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from functools import partial, reduce
from itertools import count
from typing import TYPE_CHECKING, Final

import msgspec

from everwrite.crdt.clock import merge
from everwrite.crdt.digest import partition_of
from everwrite.errors import ClockDriftError, StorageError
from everwrite.replica.read_repair import Conversation, question_about
from everwrite.server.common.placement.ring import Ring, quorum_of
from everwrite.server.replication.leadership.commit_gate import Awaited
from everwrite.server.replication.leadership.outcomes import Doubt
from everwrite.server.replication.leadership.replica_sets import mask_of
from everwrite.server.replication.protocol.effects import (
    Acknowledged,
    Answered,
    Effect,
    ForwardAnswered,
    ForwardLost,
    ForwardReceived,
    LeadersChanged,
    RegionChanged,
    RingChanged,
)
from everwrite.server.replication.protocol.messages import Forward
from everwrite.server.replication.protocol.request_flags import RELAY
from everwrite.server.replication.protocol.request_kinds import COMMANDS, HOLD, REPLIES
from tests.reference.model_store import LOGICAL_BITS
from tests.reference.vocabulary import Request, Verb
from tests.simulation.lease_judge import Command, Run
from tests.simulation.lease_recovery import REFUSED, UNKNOWN, Recovery
from tests.simulation.sharded import BITS

if TYPE_CHECKING:
    from tests.simulation.leases import LeaseNode

RETRY_SECONDS: Final = 0.1
COMMIT_POLL_SECONDS: Final = 0.01
Done = Callable[[Run | bytes], None]


@dataclass(slots=True, eq=False)
class Task:
    """A command at the node that is to run it. `deadline` is on that node's monotonic clock."""

    command: Command
    deadline: float
    done: Done
    mask: int  # the partitions of its keys
    via: Forward | None = None  # if its sender may recover the reply
    # Set when the tenure ends, or the ring or the mode changes: what was asked until then says too little.
    stale: bool = False


class LeaseClerk:
    """The request path of one process of `node`."""

    def __init__(self, node: LeaseNode) -> None:
        self.node, self.world, self.judge = node, node.world, node.scenario.judge
        self.leaders = LeadersChanged()
        self.ring: Ring | None = None
        self._name = node.identity.node
        self._filled: frozenset[int] = frozenset()
        self._region = RegionChanged((self._name,), (True,), (0,), recovering=True)
        self._numbers = count(1)
        self._parked: list[Callable[[], None]] = []
        self._asking: list[Task] = []
        self._asks: dict[int, Callable[[int], None]] = {}
        self._forwards: dict[int, Callable[[bytes], None]] = {}
        self._held: dict[Task, Run] = {}

    @property
    def idle(self) -> bool:
        """Whether no command is under way here."""
        return not (self._parked or self._asking or self._forwards or self._held)

    def tell(self, effect: Effect) -> None:
        """Take an effect of the replicator."""
        match effect:
            case Answered(token, received):
                self._asks.pop(token)(received)
            case RegionChanged():
                self._region = effect
                self._release()
            case Acknowledged():
                self._region = self._region.after(effect)
                self._release()
            case RingChanged(ring, filled):
                self._invalidate(0 if ring is self.ring else -1)
                self.ring, self._filled = ring, filled
                self._release()
            case LeadersChanged():
                self._leaders_changed(effect)
            case ForwardReceived(connection, forward):
                self._serve(connection, forward)
            case ForwardAnswered(_, answer):
                self._forwards.pop(answer.number)(REFUSED if answer.refused else answer.replies)
            case ForwardLost(number, sent):
                self._forwards.pop(number)(UNKNOWN if sent else REFUSED)

    def _leaders_changed(self, leaders: LeadersChanged) -> None:
        before, self.leaders = self.leaders, leaders
        ended = before.tenure & ~leaders.tenure
        self._invalidate(ended if before.leased == leaders.leased else -1)
        for task in [task for task in self._held if task.mask & ended]:
            self.world.count("replies lost with a tenure")
            task.done(UNKNOWN if self._held.pop(task).wrote else REFUSED)
        self._release()
        if roles(before) != roles(leaders):
            self._unpark()

    def _invalidate(self, partitions: int) -> None:
        for task in self._asking:
            task.stale |= bool(task.mask & partitions)

    # Routing.

    def invoke(self, command: Command) -> None:
        """A command of a client of this node."""
        self._route(command, self.node.steady + self.node.settings.request_timeout)

    def _route(self, command: Command, deadline: float) -> None:
        if self.node.steady >= deadline:
            self.judge.failed(command, "timed out")
        else:
            self._dispatch(command, deadline, partial(self._finished, command, deadline), forwards=2)

    def _finished(self, command: Command, deadline: float, outcome: Run | bytes) -> None:
        if isinstance(outcome, Run):
            self.judge.answered(command, outcome)
        elif outcome == UNKNOWN and command.writes:
            self.judge.failed(command, "unknown")
        else:
            self._parked.append(partial(self._route, command, deadline))
            if len(self._parked) == 1:
                self.node.later(RETRY_SECONDS, self._unpark)

    def _unpark(self) -> None:
        parked, self._parked = self._parked, []
        for action in parked:
            self.node.step(action)

    def _dispatch(
        self, command: Command, deadline: float, done: Done, *, forwards: int, via: Forward | None = None
    ) -> None:
        """Run a command here, or forward it, at most `forwards` more times."""
        task = Task(command, deadline, done, mask_of({partition_of(key, BITS) for key in command.keys}), via)
        target, relays = self._target(task)
        if self._executes(task):
            self._begin(task)
        elif target is None or forwards < 1 + relays:
            done(REFUSED)
        else:
            self.world.count("relayed commands" if relays else "forwards")
            send = partial(self.forward, target, COMMANDS, b"%d" % command.number, deadline)
            if not relays and (doubt := self._doubt(command, target)) is not None:
                recovery = Recovery(self, target, doubt, deadline, partial(self._forwarded, done))
                send(recovery.answered, request_id=doubt.request, tenure=doubt.tenure)
            else:
                send(partial(self._forwarded, done), flags=RELAY if relays else 0)

    def _doubt(self, command: Command, target: str) -> Doubt | None:
        """What to ask the region if the reply of `target` is lost; None if it will not be recorded."""
        node = self.node
        for name, origin, start in self.leaders.tenures:
            if name == target and command.writes:
                request = node.disk.number << 48 | node.life << 32 | next(self._numbers)
                since = (node.wall_ms - node.settings.max_clock_drift_ms - 1) << LOGICAL_BITS
                return Doubt(request, origin, start, since, [(0, partition_of(command.key, BITS), True)])
        return None

    def neighbours(self) -> list[str]:
        """The region's other nodes that seem alive."""
        return [name for name, alive in zip(self._region.members[1:], self._region.alive[1:], strict=True) if alive]

    def _target(self, task: Task) -> tuple[str | None, bool]:
        """The node to forward to, and whether it is only a relay."""
        if self.leaders.leased:
            for relays, routes in enumerate((self.leaders.leaders, self.leaders.relays)):
                for name, partitions in routes:
                    if partitions & task.mask:
                        return name, bool(relays)
            return None, False
        alive = self.neighbours()
        names = self.ring.coordinators(partition_of(task.command.key, BITS)) if self.ring is not None else ()
        return next((name for name in names if name in alive), None), False

    def forward(
        self, target: str, kind: int, payload: bytes, deadline: float, done: Callable[[bytes], None], **fields: int
    ) -> None:
        """Send a `Forward`. `done` gets its reply, `REFUSED` or `UNKNOWN`."""
        number = next(self._numbers)
        self._forwards[number] = done
        timeout_ms = max(1, int((deadline - self.node.steady) * 1000))
        forward = Forward(number, kind, 0, 2, timeout_ms, 1, payload, **fields)
        self.node.perform(self.node.replicator.forwards.send(self.node.steady, target, forward))

    def _forwarded(self, done: Done, reply: bytes) -> None:
        done(reply if reply in (REFUSED, UNKNOWN) else self.judge.runs[int(reply)])

    def _serve(self, connection: int, forward: Forward) -> None:
        def done(outcome: Run | bytes) -> None:
            reply = b"%d" % outcome.number if isinstance(outcome, Run) else outcome
            if self.node.clerk is self and self.node.up:
                forwards = self.node.replicator.forwards
                self.node.perform(forwards.answer(connection, forward.number, reply, more=False, refused=""))

        if forward.kind == HOLD:
            key, context, states = msgspec.msgpack.decode(forward.requests)
            done(b"" if self._store_states(key, context, states) else REFUSED)
        elif forward.kind == REPLIES:
            found = self.node.tenures.replies.find(self.node.steady, *msgspec.msgpack.decode(forward.requests))
            done(msgspec.msgpack.encode(found))
        else:
            command, deadline = self.judge.commands[int(forward.requests)], self.node.steady + forward.timeout_ms / 1000
            via = forward if forward.request_id else None
            self._dispatch(command, deadline, done, forwards=int(bool(forward.flags & RELAY)), via=via)

    # Running a command.

    def lease_is_valid(self) -> bool:
        """Whether the lease that the replicator has last shown is still running."""
        return self.node.steady < self.leaders.until

    def is_below_ceiling(self) -> bool:
        """Whether the lease allows the next timestamp."""
        return max(self.node.wall_ms << LOGICAL_BITS, *self.node.store.applied.values()) + 1 < self.leaders.ceiling

    def is_newest_tenure(self, tenure: int) -> bool:
        """Whether this node has begun no tenure after the one with this start."""
        return all(start <= tenure for name, _, start in self.leaders.tenures if name == self._name)

    def must_ask(self, task: Task) -> bool:
        """Whether a majority has to be asked for the key first."""
        return not self.leaders.leased or bool(self.leaders.catching_up & task.mask)

    def is_durable(self, run: Run) -> bool:
        """Whether a majority holds this node's own writes to the key, as of the run."""
        assert self.ring is not None
        acked = dict(zip(self._region.members, self._region.acked, strict=True))
        holding = [name for name, timestamp in acked.items() if timestamp >= run.own or name == self._name]
        return _is_majority(self.ring.write_sets(run.partition), holding)

    def _executes(self, task: Task) -> bool:
        ring, leaders = self.ring, self.leaders
        if ring is None or self.node.steady >= task.deadline:
            return False
        if task.via is not None and not (leaders.leased and self.is_newest_tenure(task.via.tenure)):
            return False
        if leaders.leased:
            return not task.mask & ~leaders.leading and self.lease_is_valid() and self.is_below_ceiling()
        return self.coordinates(task.command.key)

    def coordinates(self, key: bytes) -> bool:
        """Whether this node may run a command that needs no leader."""
        if (ring := self.ring) is None:
            return False
        partition = partition_of(key, BITS)
        complete = partition in self._filled if ring.sharded else not self._region.recovering
        return complete and self._name in ring.coordinators(partition)

    def _begin(self, task: Task) -> None:
        if not self.must_ask(task):
            self._check_and_run(task)
            return
        assert self.ring is not None
        self.world.count("asks at a new leader" if self.leaders.leased else "leaderless asks")
        key, now = task.command.key, self.node.enter()
        replicas = tuple(self.ring.read_set(partition_of(key, BITS)))
        needed = quorum_of(len(replicas)) - 1
        question = self.node.store.question(list(task.command.keys))
        token, effects = self.node.replicator.ask(now, question, needed, task.deadline, replicas)
        self._asking.append(task)
        self._asks[token] = lambda received: self._asked(task, enough=received >= needed)
        self.node.perform(effects)

    def _asked(self, task: Task, *, enough: bool) -> None:
        key, node = task.command.key, self.node
        context = self._context(task.command)
        if not enough or task.stale or not self.leaders.leased or node.replicator.leases.is_replicated(context):
            self._prepared(task, ready=enough)
            return
        assert self.ring is not None
        self.world.count("write-backs")
        pieces = [node.store.answer_piece(question_about(each, {}), 0)[0] for each in task.command.keys]
        payload = msgspec.msgpack.encode((key, context, [state for piece in pieces for state in piece]))
        awaited = node.tenures.gate.exported(node.steady, node.steady)
        if not self._store_states(key, context, []):
            self._prepared(task, ready=False)
            return
        sets, answers = self.ring.write_sets(partition_of(key, BITS)), {self._name: b""}
        others = sorted({name for names in sets for name in names} - {self._name})

        def answered(name: str, reply: bytes) -> None:
            answers[name] = reply
            held = _is_majority(sets, [name for name, reply in answers.items() if not reply])
            if held or len(answers) > len(others):
                self._prepared(task, ready=held)

        def send() -> None:
            for name in others:
                self.forward(name, HOLD, payload, task.deadline, partial(answered, name))

        node.later(max(0.0, task.deadline - node.steady), partial(self._prepared, task, ready=False))
        self._once_committed(task, awaited, send)

    def _once_committed(self, task: Task, awaited: Awaited, send: Callable[[], None]) -> None:
        node = self.node
        if committed := node.tenures.gate.pursue(node.steady, awaited):
            send()
        elif committed is None and task in self._asking:
            node.later(COMMIT_POLL_SECONDS, partial(self._once_committed, task, awaited, send))
            node.perform(node.replicator.path.take_effects())
        else:
            self._prepared(task, ready=False)

    def _context(self, command: Command) -> Mapping[int, int]:
        return reduce(merge, map(self.node.store.kept_context, command.keys))

    def _store_states(self, key: bytes, context: Mapping[int, int], states: Iterable[bytes]) -> bool:
        """Durably join the states of a write-back; False if this node cannot."""
        node = self.node
        if not node.up or self.ring is None or partition_of(key, BITS) not in self.ring.holdings(self._name):
            return False
        try:
            node.store.join_piece(list(states), Conversation())
            node.replicator.leases.note_joined(context)
            node.store.commit()
        except ClockDriftError:
            return False
        except StorageError as error:
            node.fail(error)
            return False
        node.perform(node.replicator.local_write(node.enter()))
        return node.up

    def _prepared(self, task: Task, *, ready: bool) -> None:
        if task in self._asking and self.node.up:
            self._asking.remove(task)
            if ready and not task.stale and self._executes(task):
                self._check_and_run(task)
            else:
                task.done(REFUSED)

    def _check_and_run(self, task: Task) -> None:
        """The lease has been checked. The process may pause before the command runs, at the time read before."""
        node = self.node
        run = self.judge.begin(node, task.command, leased=self.leaders.leased)
        node.maybe_pause(partial(self._run, task, run, node.wall_ms))

    def _run(self, task: Task, run: Run, wall_ms: int) -> None:
        node, key = self.node, task.command.key
        node.store.set_time(wall_ms)
        issued, seen = node.store.last_timestamp, node.store.context(key)
        node.set_ordering(run.leased)
        try:
            self._execute(run)
        except StorageError as error:
            self.judge.ran(run, seen, self._written(key, issued))
            node.fail(error)
            return
        node.set_ordering(False)
        self.judge.ran(run, seen, self._written(key, issued))
        run.own = self._context(task.command).get(node.store.origin, 0)
        if task.via is not None:
            node.tenures.replies.add(task.via.request_id, 0, node.store.last_timestamp, b"%d" % run.number)
        self._held[task] = run
        node.later(max(0.0, task.deadline - node.steady) / node.rate + 1e-6, self._release)
        node.maybe_pause(self._ship)

    def _execute(self, run: Run) -> None:
        run.found = self.node.replica.execute(Request(Verb.GET, run.command.key))
        if (request := _write_of(run.command, run.found)) is not None:
            self.node.replica.execute(request)

    def _written(self, key: bytes, after: int) -> int:
        """The timestamp of this node's write to `key`; 0 if there is none above `after`."""
        timestamp: int = self.node.store.last_timestamp
        return timestamp if timestamp > after else 0

    def _ship(self) -> None:
        self.node.perform(self.node.replicator.local_write(self.node.enter()))
        self._release()

    def _release(self) -> None:
        for task, run in list(self._held.items()):
            if task not in self._held or not self.node.up:
                continue
            valid = not task.mask & ~self.leaders.valid and self.lease_is_valid()
            if self.node.steady >= task.deadline:
                task.done(UNKNOWN if self._held.pop(task).wrote else REFUSED)
            elif self.is_durable(run) and (valid or not run.leased):
                del self._held[task]
                self.node.scenario.replied(self.node, run)
                task.done(run)


def roles(shown: LeadersChanged) -> tuple[object, ...]:
    """What a renewal does not change."""
    return shown.leased, shown.tenure, shown.valid, shown.leading, shown.catching_up, shown.leaders, shown.relays


def _is_majority(sets: Iterable[Collection[str]], nodes: Collection[str]) -> bool:
    return all(sum(name in nodes for name in names) >= quorum_of(len(names)) for names in sets)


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
