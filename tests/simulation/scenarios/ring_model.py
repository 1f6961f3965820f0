"""A region that changes its ring, in the least detail in which a change could lose a write: sets of numbers for data.

Whatever may happen in any order is a method: nodes learn of rings late, die and come back, coordinators go on with old
rings, writes reach replicas one by one. A write is checked against every quorum read that begins after it was
acknowledged. Some writes are deletes, of one of a few keys: nodes that show the same may not have seen the same, so a
fill that goes by what shows (`thorough` False) misses some. Purges don't wait for a hand-off here: what was
acknowledged must not depend on one.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field

from everwrite.server.common.placement.plan import advance, retarget
from everwrite.server.common.placement.ring import Phase, Ring, RingNode, initial_ring, quorum_of

PARTITIONS = 16
KEYS = 3  # in each partition


@dataclass
class Node:
    """A node: the ring that it has adopted, what it has and which partitions it has in full."""

    name: str
    ring: Ring
    alive: bool = True
    # Nodes hear each other that are on one side; the driver is on the side False.
    cut_off: bool = False
    data: dict[int, set[int]] = field(default_factory=dict)
    filled: set[int] = field(default_factory=set)
    # Of a partition that is being filled: since which epoch, from whom already.
    filling: dict[int, tuple[int, set[str]]] = field(default_factory=dict)

    def adopt(self, ring: Ring) -> None:
        """Go on with a newer ring, as docs/internals/protocols/ring.md says."""
        before, self.ring = self.ring.epoch, ring
        for partition, each in enumerate(ring.assignments):
            joins = self.name in each.next and self.name not in each.current
            if joins and each.phase is Phase.JOINING and each.since > before:
                self.filled.discard(partition)
                self.filling.pop(partition, None)


@dataclass
class Write:
    """A write under way."""

    number: int
    partition: int
    coordinator: str
    acked: set[str]


@dataclass
class Read:
    """A quorum read under way; `due` was acknowledged before it began."""

    partition: int
    coordinator: str
    due: frozenset[int]
    epoch: int
    answers: dict[str, set[int]]


class Model:
    """Nodes, the row of chosen rings, and what is under way. `pick` chooses among what can happen."""

    def __init__(self, names: str, factor: int, spare: str, pick: random.Random, *, thorough: bool = True) -> None:
        self.pick = pick
        self.thorough = thorough
        ring = initial_ring("eu", map(RingNode, names), PARTITIONS, factor)
        self.rings = [ring]
        self.nodes = {name: Node(name, ring) for name in names + spare}
        for node in self.nodes.values():
            node.filled |= ring.holdings(node.name)
        self.acknowledged: dict[int, set[int]] = {partition: set() for partition in range(PARTITIONS)}
        self.writes: list[Write] = []
        self.reads: list[Read] = []
        self.begun = 0
        self.copied = 0
        self.reads_done = 0

    # ---- the ring ----

    def retarget(self, names: set[str]) -> None:
        """An operator asks for other nodes."""
        replicas = max(max(len(each.current), len(each.next)) for each in self.rings[-1].assignments)
        # With fewer it would be refused.
        wanted = sorted(names | set(self.pick.sample(sorted(self.nodes.keys() - names), max(0, replicas - len(names)))))
        after = retarget(self.rings[-1], map(RingNode, wanted))
        if after is not None:
            self._chosen(after)

    def advance(self, moves_max: int = 4) -> bool:
        """The driver takes a step, if it can."""
        alive = {name: node for name, node in self.nodes.items() if node.alive}
        after = advance(
            self.rings[-1],
            {name: set(node.filled) for name, node in alive.items()},
            {name: node.ring.epoch for name, node in alive.items()},
            moves_max,
        )
        if after is None:
            return False
        if len(after.moving()) > max(moves_max, len(self.rings[-1].moving())):
            assert len({(frozenset(each.current), frozenset(each.next), each.phase) for each in after.assignments}) == 1
        self._chosen(after)
        return True

    def _chosen(self, after: Ring) -> None:
        before = self.rings[-1]
        assert after.epoch == before.epoch + 1
        assert Ring.decode(after.encode()) == after
        for partition in range(PARTITIONS):
            self._check_step(before, after, partition)
        self.rings.append(after)

    def _check_step(self, before: Ring, after: Ring, partition: int) -> None:
        for reads, writes in ((before, after), (after, before)):
            # Some write set is so like the read set that their quorums can't miss each other.
            reading = reads.read_set(partition)
            assert any(set(reading) == set(each) for each in writes.write_sets(partition)), (before, after, partition)
        reading = after.read_set(partition)
        if set(reading) != set(before.read_set(partition)):
            full = [name for name in reading if partition in self.nodes[name].filled]
            assert len(full) >= quorum_of(len(reading)), "reads go to nodes that haven't got the partition"
        old, new = set(before.assignments[partition].next), set(after.assignments[partition].next)
        if new and new != old:
            self.copied += len(new - set(after.assignments[partition].current))

    def told(self, name: str) -> None:
        """A node learns of the newest ring."""
        node = self.nodes[name]
        if node.alive and not node.cut_off and node.ring.epoch < self.rings[-1].epoch:
            node.adopt(self.rings[-1])

    def fill(self, name: str) -> None:
        """A node that joins a partition reconciles it with one of the replicas that have adopted the step."""
        node = self.nodes[name]
        wanting = [p for p in sorted(node.ring.holdings(name)) if p not in node.filled]
        if not node.alive or not wanting:
            return
        partition = self.pick.choice(wanting)
        each = node.ring.assignments[partition]
        since, sources = node.filling.setdefault(partition, (each.since, set()))
        able = [
            source for source in each.current
            if source not in sources and self._hears(node, self.nodes[source])
            and partition in self.nodes[source].filled and self.nodes[source].ring.epoch >= since
        ]  # fmt: skip
        if able:
            source = self.pick.choice(able)
            self._copy(self.nodes[source].data.get(partition, set()), node.data.setdefault(partition, set()))
            sources.add(source)
        if len(sources) > len(each.current) - quorum_of(len(each.current)):
            node.filled.add(partition)
            del node.filling[partition]

    def _copy(self, source: set[int], into: set[int]) -> None:
        """A node gets another's updates of a partition: of each key, or of those that show something else there.

        The key of an update is its number modulo `KEYS`, and every second update of a key deletes it.
        """
        for key in range(KEYS):
            theirs, own = ({number for number in each if number % KEYS == key} for each in (source, into))
            newest = (max(theirs, default=0), max(own, default=0))
            shows = [0 if number // KEYS % 2 else number for number in newest]
            if self.thorough or shows[0] != shows[1]:
                into |= theirs

    def purge(self, name: str) -> None:
        """A node throws away what it holds no longer."""
        node = self.nodes[name]
        for partition in set(range(PARTITIONS)) - node.ring.holdings(name):
            node.filled.discard(partition)
            node.data.pop(partition, None)
            # What is under way counts on it no longer: in truth it has handed off before.
            for write in self.writes:
                if write.partition == partition:
                    write.acked.discard(name)

    # ---- requests ----

    def begin_write(self, partition: int) -> None:
        """A node that takes itself for a coordinator takes a write."""
        if (node := self._coordinator(partition)) is not None:
            self.begun += 1
            node.data.setdefault(partition, set()).add(self.begun)
            self.writes.append(Write(self.begun, partition, node.name, {node.name}))

    def deliver(self) -> None:
        """A write under way reaches one more replica, and its acknowledgement comes back."""
        if not self.writes:
            return
        write = self.pick.choice(self.writes)
        coordinator, node = self.nodes[write.coordinator], self.pick.choice(list(self.nodes.values()))
        if not self._hears(coordinator, node):
            return
        self._meet(coordinator, node)
        if write.partition in node.ring.holdings(node.name):
            node.data.setdefault(write.partition, set()).add(write.number)
            write.acked.add(node.name)
        sets = coordinator.ring.write_sets(write.partition)
        if all(sum(name in write.acked for name in each) >= quorum_of(len(each)) for each in sets):
            self.acknowledged[write.partition].add(write.number)
            self.writes.remove(write)

    def begin_read(self, partition: int) -> None:
        """A node that takes itself for a coordinator takes a read."""
        if (node := self._coordinator(partition)) is not None:
            due = frozenset(self.acknowledged[partition])
            own = {node.name: set(node.data.get(partition, ()))}
            self.reads.append(Read(partition, node.name, due, node.ring.epoch, own))

    def answer(self) -> None:
        """One more replica answers a read."""
        if not self.reads:
            return
        read = self.pick.choice(self.reads)
        coordinator, partition = self.nodes[read.coordinator], read.partition
        asked = self.nodes[self.pick.choice(coordinator.ring.read_set(partition))]
        if not self._hears(coordinator, asked):
            return
        self._meet(coordinator, asked)
        if coordinator.ring.epoch != read.epoch:
            # Asked under another ring: asked anew, by one that still is a coordinator.
            self.reads.remove(read)
            return
        if partition in asked.filled:
            read.answers[asked.name] = set(asked.data.get(partition, ()))
        reading = coordinator.ring.read_set(partition)
        if sum(name in read.answers for name in reading) >= quorum_of(len(reading)):
            seen = set().union(*(read.answers[name] for name in reading if name in read.answers))
            assert read.due <= seen, f"a read of partition {partition} by {coordinator.name} misses {read.due - seen}"
            self.reads.remove(read)
            self.reads_done += 1

    def _coordinator(self, partition: int) -> Node | None:
        able = [
            node for node in self.nodes.values()
            if node.alive and node.name in node.ring.coordinators(partition) and partition in node.filled
        ]  # fmt: skip
        return self.pick.choice(able) if able else None

    def _hears(self, one: Node, other: Node) -> bool:
        return one.alive and other.alive and one.cut_off == other.cut_off

    def _meet(self, one: Node, other: Node) -> None:
        """Whatever two nodes say to each other, they have told each other of their rings before."""
        for behind, ahead in ((one, other), (other, one)):
            if behind.ring.epoch < ahead.ring.epoch:
                behind.adopt(ahead.ring)
