"""What must hold in a region with leaders: the history of its commands, and the invariants of leases.

Each key's history must be linearizable. A write takes effect before the next command that is answered, or never. Each
reply reflects all acknowledged writes, and no earlier write overwrites them.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from everwrite.crdt.clock import merge
from everwrite.crdt.digest import partition_of
from everwrite.server.replication.leadership.ledger import Writes
from everwrite.server.replication.protocol.effects import LeadersChanged
from tests.reference.history import History
from tests.reference.serial_history import Call, explained
from tests.reference.serial_history import run as outcome_of
from tests.reference.vocabulary import Dot, covers
from tests.simulation.harness.world import World
from tests.simulation.scenarios.sharded import BITS

if TYPE_CHECKING:
    from tests.simulation.scenarios.leases import LeaseNode


@dataclass(slots=True, eq=False)
class Command:
    """A client's command. `words` are those of `serial_history`; `end` is infinite until it gets the reply of `run`."""

    number: int
    key: bytes
    words: tuple[bytes, ...]
    start: float
    end: float = math.inf
    run: Run | None = None
    error: str = ""

    @property
    def writes(self) -> bool:
        return self.words[0] != b"GET"


@dataclass(slots=True, eq=False)
class Run:
    """An execution of a command. Runs are numbered in the order in which they passed the lease check."""

    number: int
    command: Command
    partition: int
    origin: int
    leased: bool
    found: Any = None
    seen: Mapping[int, int] = field(default_factory=dict)
    wrote: Dot | None = None
    replied_at: float = math.inf  # the number of the first run that began after the reply

    def __str__(self) -> str:
        return f"run {self.number} of {self.command.words} on {self.command.key!r} at {self.origin:#x}"


class LeaseJudge:
    """Collects what happens; `violations` judges it."""

    def __init__(self, world: World, history: History) -> None:
        self.commands: list[Command] = []
        self.runs: list[Run] = []
        self.void: set[Writes] = set()
        self.leader_changes: list[tuple[float, LeaseNode, int]] = []  # when a node began to lead which partitions
        self._world, self._history = world, history
        self._broken: list[str] = []
        self._shown: dict[LeaseNode, LeadersChanged] = {}
        self._overtaken: defaultdict[LeaseNode, int] = defaultdict(int)
        self._serving: defaultdict[LeaseNode, int] = defaultdict(int)

    # Leases.

    def leaders_changed(self, node: LeaseNode, shown: LeadersChanged) -> None:
        """A node's request path is told what it leads."""
        self._shown[node] = shown
        self._overtaken[node] &= shown.tenure
        self._serving[node] &= shown.tenure
        if node.steady >= shown.until:
            return
        if shown.valid & self._overtaken[node]:
            self._break(f"the tenure of {node} has survived that of another leader")
        for other, theirs in self._shown.items():
            if other is not node:
                self._overtaken[other] |= theirs.tenure & shown.leading
                if other.up and other.steady < theirs.until and theirs.valid & shown.valid:
                    self._break(f"two valid leases: {node} and {other} on {theirs.valid & shown.valid:#x}")
        if begun := shown.leading & ~self._serving[node]:
            self._serving[node] |= begun
            self.leader_changes.append((self._world.now, node, begun))

    def _break(self, what: str) -> None:
        self._world.tell(f"VIOLATION: {what}")
        self._broken.append(f"at {self._world.now:.4f} {what}")

    # Commands.

    def invoked(self, key: bytes, words: tuple[bytes, ...]) -> Command:
        """A client sends a command."""
        self.commands.append(Command(len(self.commands), key, words, self._world.now))
        return self.commands[-1]

    def begin(self, node: LeaseNode, command: Command, *, leased: bool) -> Run:
        """A node is about to run a command."""
        partition, seen = (
            partition_of(command.key, BITS),
            merge(node.store.context(command.key), self._history.collected),
        )
        if any(run.command is command and run.wrote for run in self.runs):
            self._world.count("reruns")
        self.runs.append(Run(len(self.runs), command, partition, node.store.origin, leased, seen=seen))
        return self.runs[-1]

    def ran(self, run: Run, timestamp: int) -> None:
        """It wrote at `timestamp`, unless that is 0."""
        run.wrote = Dot(timestamp, run.origin) if timestamp else None
        self._world.tell(f"{run} finds {run.found!r}, writes {run.wrote}")

    def replied(self, run: Run) -> None:
        """The node sends the reply."""
        run.replied_at = min(run.replied_at, len(self.runs))
        self._world.tell(f"{run} is answered")

    def answered(self, command: Command, run: Run) -> None:
        """The client gets the reply."""
        assert run.command is command, f"command {command.number} got the reply of {run}"
        command.end, command.run = self._world.now, run
        self._world.count("answered")

    def failed(self, command: Command, why: str) -> None:
        """The client gets an error."""
        self._world.tell(f"command {command.number} {command.words} on {command.key!r}: {why}")
        command.error = why

    # The verdict.

    def violations(self) -> list[str]:
        """Everything that was wrong."""
        by_key: defaultdict[bytes, list[Run]] = defaultdict(list)
        found = [*self._broken[:3], *self._timestamps_out_of_order()]
        for run in self.runs:
            void = run.wrote is not None and is_void(self.void, run.command.key, run.wrote)
            self._world.count("void writes", void)
            if void and run.replied_at < math.inf:
                found.append(f"the acknowledged {run} is void")
            if run.wrote is not None and not void and "nothing was done" in run.command.error:
                found.append(f"{run} has written, but its client got {run.command.error}")
            if not void or run.replied_at < math.inf:
                by_key[run.command.key].append(run)
        for key, runs in by_key.items():
            found += _acknowledged_writes_missed(runs)
            found += _repeated_writes(runs)
            if not all(run.leased for run in runs):
                self._world.count("leaderless keys")
                continue
            found += _late_writes(runs)
            found += self._wrong_replies(key, runs)
        return found

    def _wrong_replies(self, key: bytes, runs: list[Run]) -> Iterator[str]:
        yield from _acknowledged_writes_overwritten(runs)
        # The search takes exponential time in the commands that overlap, as dozens do during an outage.
        if _is_linearization(calls := _calls(runs)) or explained(calls):
            self._world.count("linearizable keys")
        else:
            yield f"the history of {key!r} is not linearizable"

    def _timestamps_out_of_order(self) -> Iterator[str]:
        newest: dict[int, tuple[Dot, Run]] = {}
        for run in self.runs:
            if run.leased and run.wrote is not None:
                dot, before = newest.get(run.partition, (run.wrote, run))
                if run.wrote < dot:
                    yield f"{run} has a lower timestamp than the earlier {before}"
                    return
                newest[run.partition] = run.wrote, run


def _calls(runs: list[Run]) -> list[Call]:
    """The history of a key. Commands without a reply are part of it only if they wrote."""
    calls = []
    for run in runs:
        command = run.command
        if command.run is run:
            calls.append(Call(command.words, outcome_of(command.words, run.found)[0], command.start, command.end))
        elif run.wrote is not None:
            calls.append(Call(command.words, None, command.start, math.inf))
    return calls


def _is_linearization(calls: list[Call]) -> bool:
    """Whether this order respects real time, and gives every reply."""
    value, started = None, -math.inf
    for call in calls:
        reply, value = outcome_of(call.words, value)
        started = max(started, call.start)
        if call.end < math.inf and (call.end < started or reply != call.reply):
            return False
    return True


def _acknowledged_writes_missed(runs: list[Run]) -> Iterator[str]:
    for run in runs:
        for write in runs if run.replied_at < math.inf else ():
            # Without a leader, a write that is acknowledged while a command asks may be missed.
            due = (
                write.replied_at <= run.number if run.leased and write.leased else write.command.end < run.command.start
            )
            if write.wrote is not None and due and not covers(run.seen, write.wrote):
                yield f"{run} misses the acknowledged {write}"
                return


def _acknowledged_writes_overwritten(runs: list[Run]) -> Iterator[str]:
    """A reply shows the last acknowledged write or a later one; a counter has all increments since the last GETDEL."""
    writes: list[Run] = []
    for run in runs:
        acknowledged = [write for write in writes if write.replied_at <= run.number]
        if acknowledged and run.replied_at < math.inf:
            if any(write.command.words[0] == b"INCR" for write in writes):
                reset = max((write.number for write in writes if write.command.words[0] == b"GETDEL"), default=-1)
                kept = int(run.found or 0) >= sum(write.number > reset for write in acknowledged)
            else:
                since = writes[writes.index(acknowledged[-1]) :]
                kept = run.found in [outcome_of(write.command.words, None)[1] for write in since]
            if not kept:
                yield f"{run} finds {run.found!r}: the acknowledged {acknowledged[-1]} is overwritten"
                return
        if run.wrote is not None:
            writes.append(run)


def _repeated_writes(runs: list[Run]) -> Iterator[str]:
    """A command may run again only if its earlier writes are void."""
    written: set[Command] = set()
    for run in runs:
        if run.command in written:
            yield f"{run} repeats a write that is not void"
            return
        if run.wrote is not None:
            written.add(run.command)


def _late_writes(runs: list[Run]) -> Iterator[str]:
    """Writes that one later reply has missed, and another one shows."""
    for write in runs:
        later = [run for run in runs if run.number > write.number and run.replied_at < math.inf]
        if write.wrote is not None and len({covers(run.seen, write.wrote) for run in later}) > 1:
            yield f"{write} is a late write"
            return


def is_void(void: Iterable[Writes], key: bytes, dot: Dot) -> bool:
    """Whether the write `dot` of a key is in one of these ranges."""
    return bool(dot.timestamp & 1) and any(
        origin == dot.origin and after < dot.timestamp <= upto and mask >> partition_of(key, BITS) & 1
        for origin, after, upto, mask in void
    )
