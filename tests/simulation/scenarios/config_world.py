"""Nodes that believe to lead all regions, and what is on the way between them, in virtual time."""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable
from contextlib import suppress
from itertools import count

from everwrite.errors import ReadOnlyError
from everwrite.server.common.settings.global_config import Council, Document, Letter, Roll, region_of, voter

__all__ = ["EPOCH_MS", "Node", "World", "check_leaders", "storm"]

EPOCH_MS = 1_700_000_000_000


class Node:
    """A node that lives and dies; `disk` is what survives."""

    def __init__(self, world: World, name: str) -> None:
        self.world, self.name = world, name
        self.disk: bytes | None = None
        self.full = False
        self.stands_until = 0.0
        self.clock_ms = world.chance.choice([0, 0, -600_000, 600_000])  # what it is ahead
        self.start()

    def start(self) -> None:
        """Begin anew with what is on the disk."""
        self.alive = True
        self.council = Council(
            self.name,
            self.disk,
            self.save,
            self.world.send,
            self.adopted,
            lambda: self.world.roll(self.name),
            self.world.chance,
        )

    def save(self, data: bytes) -> None:
        if self.full:
            raise ReadOnlyError("the disk is full")
        if self.world.saves:
            self.disk = data

    def adopted(self, document: Document, _chosen: bool) -> None:
        self.world.note(self, document)

    @property
    def awake(self) -> bool:
        """Whether it runs, and doesn't stand still."""
        return self.alive and self.stands_until <= self.world.now

    def wish(self) -> None:
        """Propose something, as a node does that believes what it knows."""
        before, chance, now = self.council.document, self.world.chance, self.world.now
        region = region_of(self.name)
        if not before.epoch:
            self.council.propose(
                now, Document.first(EPOCH_MS, self.world.names.index(self.name), region, self.world.names)
            )
        elif chance.random() < 0.3 and before.leader != region:
            self.council.propose(now, before.led_by(region))
        elif before.leader == region:
            settings = {"regions.us.weight": chance.random()}
            self.council.propose(
                now, before.with_settings(settings, int(now * 1000) + self.clock_ms, self.name.rpartition("/")[0])
            )
            self.world.wishes += 1


class World:
    """Regions of nodes, and what is on the way between them."""

    def __init__(self, seed: int, *, saves: bool = True) -> None:
        self.chance = random.Random(seed)
        self.saves = saves
        self.now, self.wishes = 0.0, 0
        self.loss, self.delay = self.chance.choice([0.0, 0.1, 0.3]), self.chance.choice([0.01, 0.1, 0.4])
        sizes = self.chance.choice([(1, 1, 1), (1, 1, 1), (3, 3, 3), (1, 1), (3, 1, 2), (1, 1, 1, 1, 1)])
        self.names = [
            voter(f"r{region}", f"n{n}", 10 * region + n) for region, size in enumerate(sizes) for n in range(size)
        ]
        self.regions = sorted({region_of(name) for name in self.names})
        self.cut: set[frozenset[str]] = set()
        self.mute: set[tuple[str, str]] = set()  # nothing gets from the first region to the second
        # What was chosen, by epoch, and who had it so: who led then.
        self.chosen: dict[int, Document] = {}
        # Of nodes that don't know everybody.
        self.known: dict[str, list[str]] = {}
        self._order = count()
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self.nodes = {name: Node(self, name) for name in self.names}

    def roll(self, name: str) -> Roll:
        """Whom a node knows."""
        return Roll(tuple(self.known.get(name, self.names)))

    def note(self, node: Node, document: Document) -> None:
        """A node goes by a document: nobody may ever go by another one of that epoch."""
        before = self.chosen.setdefault(document.epoch, document)
        assert before == document, f"{node.name}: two configurations {document.epoch}"

    def send(self, letter: Letter) -> None:
        way = region_of(letter.sender), region_of(letter.to)
        # Some come twice.
        for _ in range(2 if self.chance.random() < self.loss / 4 else 1):
            if frozenset(way) not in self.cut and way not in self.mute and self.chance.random() >= self.loss:
                arrives = self.now + self.chance.expovariate(1 / self.delay)
                heapq.heappush(self._queue, (arrives, next(self._order), lambda: self._arrive(letter)))

    def _arrive(self, letter: Letter) -> None:
        node = self.nodes[letter.to]
        if node.awake:
            with suppress(ReadOnlyError):
                node.council.receive(self.now, letter)
        elif node.alive:  # it is read when the node goes on
            heapq.heappush(self._queue, (node.stands_until, next(self._order), lambda: self._arrive(letter)))

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while self._queue and self._queue[0][0] <= end:
            self.now, _, call = heapq.heappop(self._queue)
            call()
        self.now = end
        for node in self.nodes.values():
            if node.awake:
                with suppress(ReadOnlyError):
                    node.council.tick(self.now)

    def disturb(self) -> None:
        """Cut a link between regions, both ways or one, or heal it; have a node stand still, or its disk be full; end a
        node, or start it."""
        one, other = self.chance.sample(self.regions, 2)
        node, what = self.nodes[self.chance.choice(self.names)], self.chance.random()
        if what < 0.4:
            self.cut ^= {frozenset((one, other))}
        elif what < 0.43:
            self.mute ^= {(one, other)}
        elif what < 0.48:
            node.stands_until = self.now + self.chance.choice([0.5, 5.0])
        elif what < 0.5:
            node.full = True
        else:
            node.full = False
            if node.alive and self.chance.random() < 0.5:
                node.alive = False
            else:
                node.start()


def storm(seed: int, *, saves: bool = True) -> World:
    """Several believe that they lead, and have their way or not."""
    world = World(seed, saves=saves)
    # Several found it at once. Without everybody there is no first document, and so nothing is lost yet.
    loss, world.loss = world.loss, 0.0
    while not world.chosen:
        world.nodes[world.chance.choice(world.names)].wish()
        world.run(0.5)
    world.loss = loss
    for _ in range(80):
        if world.chance.random() < 0.25:
            world.disturb()
        node = world.nodes[world.chance.choice(world.names)]
        if node.awake:
            with suppress(ReadOnlyError):
                node.wish()
        world.run(world.chance.choice([0.02, 0.1, 0.5]))
    return world


def check_leaders(world: World) -> None:
    """Of the documents that were chosen each follows the last one, by whom that one has let lead."""
    for epoch, document in sorted(world.chosen.items()):
        before = world.chosen.get(epoch - 1)
        if before is None:
            continue
        if document.version != before.version:
            assert region_of(document.history[-1].by) == before.leader == document.leader
            assert document.term == before.term
        else:
            assert document.term == before.term + 1
