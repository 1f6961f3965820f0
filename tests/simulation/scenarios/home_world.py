"""Automatic homes in virtual time: the real table, grantor and holder of each node, on a model of the log.

After every event the world checks that one region at most may write, that a deposed home does not return under an older
move, and that an elected home fences its predecessor and has every write that a majority of the regions held when it
was claimed. test_fences.py simulates what a fence does to the keys.
"""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable, Collection
from functools import partial
from itertools import count, product
from typing import Any, Final

import msgspec

from everwrite.crdt.clock import merge
from everwrite.crdt.tokens import lack_of
from everwrite.server.common.placement.residency import ResidencyPlan, Rule
from everwrite.server.common.settings.global_config import WITNESS_NODE, voter
from everwrite.server.control.witness.voter import Witness
from everwrite.server.replication.protocol.system_entries import OriginEntry
from everwrite.server.requests.homes.home_table import HomeTable
from everwrite.server.requests.homes.lease_grantor import HomeGrantor, HomeLeaseRequest, HomeVote
from everwrite.server.requests.homes.lease_holder import TICK_SECONDS, HomeHolder, Round, Standing
from everwrite.server.requests.homes.moves import Move, Order

PREFIX: Final = b"jobs:"
FAILOVER_SECONDS: Final = 10.0
# The bound on the lag, a lease, and the drift of clocks.
LOSS_SECONDS_MAX: Final = 10.0
# The first name, so that it would have the first turn in elections.
WITNESS: Final = voter("W", WITNESS_NODE, 7)
# A data region that may not store the keys. Its positions cover placeholders, which it passes to no other region.
EXCLUDED: Final = "X"
_EXCLUDING: Final = ResidencyPlan(1, new=(Rule(0, PREFIX, ("a", "b")),))


class _Store:
    """System entries, of which a crash keeps the committed ones, and an applied vector."""

    def __init__(self, store_id: int) -> None:
        self.store_id = store_id
        self.applied: dict[int, int] = {}
        self.entries: dict[bytes, bytes] = {}
        self.committed: dict[bytes, bytes] = {}

    def system_get(self, name: bytes) -> bytes | None:
        return self.entries.get(name)

    def system_write(self, name: bytes) -> tuple[int, int, bytes] | None:
        return (self.store_id << 16, 1, self.entries[name]) if name in self.entries else None

    def system_set(self, name: bytes, value: bytes) -> None:
        self.entries[name] = value

    def system_items(self, prefix: bytes) -> list[tuple[bytes, bytes]]:
        return [item for item in self.entries.items() if item[0].startswith(prefix)]

    def commit(self) -> None:
        self.committed = dict(self.entries)


class Node:
    """A data node, whose clocks have their own rate and skew."""

    def __init__(self, world: World, region: str, number: int, store_id: int) -> None:
        self.world, self.region, self.name = world, region, f"{region}{number}"
        self.store: Any = _Store(store_id)
        self.rate = world.rng.choice([0.965, 1.0, 1.035])
        self.skew = world.rng.uniform(-0.25, 0.25)
        self.paused_until = 0.0
        self.lagging = False  # it answers requests, but gets no log
        self.written: list[tuple[int, float]] = []  # timestamps and times of the writes under its last move
        self._written_under: Order | None = None
        self.run = 0
        self.start()

    def start(self) -> None:
        self.alive, self.run, self.offset = True, self.run + 1, self.world.rng.uniform(-1000, 1000)
        self.store.entries = dict(self.store.committed)
        self.table = HomeTable(self.store, self.region, {}, self.clock)
        if self.world.third == EXCLUDED:
            residency = self.table.residency
            residency.plan, residency.active, residency._database = _EXCLUDING, True, self.store
        self.grantor = HomeGrantor(self.store, self.table, self.clock(), self.table.refresh)
        self.holder = HomeHolder(
            self.store, self.table, self.grantor, region=self.region, timestamp=self.timestamp,
            changed=self.table.refresh, elected=self.world.elections.append,
        )  # fmt: skip
        self._ticked: tuple[object, float] = None, 0.0  # the automatic moves at the holder's last tick, and its time
        self.after(self.world.rng.uniform(0, TICK_SECONDS), self._tick)

    def clock(self) -> float:
        return self.offset + self.world.now * self.rate

    def timestamp(self) -> int:
        return int((1 + self.world.now + self.skew) * 1000) << 16

    def vote(self, request: HomeLeaseRequest) -> HomeVote:
        return self.grantor.answer(self.clock(), request, [node.name for node in self.world.regions[self.region]])

    def writes(self) -> bool:
        """Whether a write would run here now, also at the end of a pause."""
        return self.alive and self.table.home_of(PREFIX) is None

    def after(self, seconds: float, action: Callable[[], object]) -> None:
        """Schedule something in this run of the process."""
        run = self.run

        def act() -> None:
            if self.alive and self.run == run:
                if self.world.now < self.paused_until:
                    self.after(self.paused_until - self.world.now, action)
                else:
                    action()

        self.world.after(seconds, act)

    def _tick(self) -> None:
        world = self.world
        self.after(TICK_SECONDS, self._tick)
        if self.writes():
            self.store.applied[self.store.store_id << 16] = self.timestamp()
            if (order := self.table.newest(PREFIX).order) != self._written_under:
                self.written, self._written_under = [], order
            self.written.append((self.timestamp(), world.now))
        linked = [node for node in world.nodes if node.alive and world.passes(node, self)]
        if not self.lagging:
            source = world.rng.choice([node for node in linked if node.region != WITNESS])
            if source.region != EXCLUDED or self.region == EXCLUDED:
                self.store.applied = merge(self.store.applied, source.store.applied)
            self.table.learn(source.table.known())
        for move in self.table.served():
            self.table.end_fences(move, move.fences)
            for fence in move.fences:
                self.table.mark(move, fence, "adopted", {})
        self.table.refresh()
        near = [node for node in linked if node.region == self.region]
        reachable = {node.region for node in linked}
        if 2 * len(near) <= len(world.regions[self.region]):
            reachable.remove(self.region)
        standing = Standing(reachable, rank=near.index(self))
        moves, ticked_at = self._ticked
        if moves == self.table.automatic() and world.now < ticked_at + self.holder.tick_seconds - TICK_SECONDS / 2:
            return
        self._ticked = self.table.automatic(), world.now
        if (sent := self.holder.tick(self.clock(), standing)) is not None:
            for region in sent.regions:
                votes: dict[str, HomeVote] = {}
                for node in world.regions[region]:
                    world.send(self, node, partial(self._ask, node, sent, votes, self.run))

    def _ask(self, voter: Node, sent: Round, votes: dict[str, HomeVote], run: int) -> None:
        vote = voter.vote(sent.request)

        def count_vote() -> None:
            votes[vote.members[0] if voter.region == WITNESS else voter.name] = vote
            self.holder.receive(self.clock(), sent, voter.region, votes)

        if self.run == run:
            self.world.send(voter, self, count_vote)


class WitnessNode(Node):
    """It gets no log, and nobody gets its own."""

    def start(self) -> None:
        self.alive, self.run, self.offset = True, self.run + 1, self.world.rng.uniform(-1000, 1000)
        self.store.entries, self.store.applied = dict(self.store.committed), {self.store.store_id: self.run}
        self.witness = Witness(self.store, "W", self.clock(), None, lambda _votes: None)
        self.table, self.grantor = self.witness._table, self.witness._grantor

    def vote(self, request: HomeLeaseRequest) -> HomeVote:
        return self.witness.vote_on_leases(self.clock(), request)

    def writes(self) -> bool:
        return False


class World:
    """Three to five regions of one or three nodes, or two of three and a `third` voter without keys.

    That is WITNESS or EXCLUDED. The home begins in `a`.
    """

    def __init__(self, seed: int, third: str = "") -> None:
        self.seed, self.third, self.rng, self.now = seed, third, random.Random(seed), 0.0
        self.elections: list[Move] = []
        self.cuts: set[tuple[str, str]] = set()
        self.loss, self.delay_max = 0.0, 0.15
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._numbers = count(1)
        self.data_regions = "ab" if third else "abcde"[: self.rng.choice([3, 3, 4, 5])]
        self.regions = {
            region: [
                Node(self, region, at, next(self._numbers)) for at in range(3 if third else self.rng.choice([1, 1, 3]))
            ]
            for region in self.data_regions
        }
        if third:
            self.regions[third] = [(WitnessNode if third == WITNESS else Node)(self, third, 0, next(self._numbers))]
        self.nodes = [node for nodes in self.regions.values() for node in nodes]
        for node, author in product(self.nodes, self.nodes) if third == EXCLUDED else ():
            entry = msgspec.msgpack.encode(OriginEntry(author.region, author.name))
            node.store.system_set(b"origin/%x" % (author.store.store_id << 16), entry)
        self._checked: set[Order] = set()
        self._served: dict[str, Order] = {}
        self._last: str | None = None
        self._ordered = 0, 0
        self._owed: dict[tuple[int, int], dict[int, int]] = {}
        for node in self.nodes:
            node.grantor.adopt(Move(PREFIX, 1, 0, "a", {}, voters=tuple(self.regions), acknowledged=True))

    def after(self, seconds: float, action: Callable[[], object]) -> None:
        heapq.heappush(self._events, (self.now + seconds, next(self._numbers), action))

    def passes(self, sender: Node, receiver: Node) -> bool:
        return (sender.name, receiver.name) not in self.cuts

    def send(self, sender: Node, receiver: Node, action: Callable[[], object]) -> None:
        if sender is receiver:
            receiver.after(0, action)
        elif self.passes(sender, receiver) and self.rng.random() >= self.loss:
            receiver.after(self.rng.uniform(0.001, self.delay_max), action)

    def cut(self, senders: Collection[Node], receivers: Collection[Node], *, both_ways: bool = True) -> None:
        pairs = {(one.name, other.name) for one, other in product(senders, receivers) if one is not other}
        self.cuts |= pairs | ({(other, one) for one, other in pairs} if both_ways else set())

    def isolate(self, nodes: Collection[Node], *, both_ways: bool = True) -> None:
        self.cut([node for node in self.nodes if node not in nodes], nodes, both_ways=both_ways)

    def heal(self) -> None:
        self.cuts, self.loss, self.delay_max = set(), 0.0, 0.15
        for node in self.nodes:
            node.paused_until, node.lagging = 0.0, False
            if not node.alive:
                node.start()

    def home(self) -> str | None:
        """The region that may write now."""
        return next((node.region for node in self.nodes if node.writes()), None)

    def move(self, region: str, *, force: bool) -> None:
        """An operator's move. Its second step, and with `force` its first, reaches only some nodes."""
        data_nodes = [node for node in self.nodes if node.region != WITNESS]
        running = [node for node in data_nodes if node.alive and node.paused_until <= self.now]
        if not running or not (force or running == data_nodes):
            return
        told = self.rng.sample(running, self.rng.randint(1, len(running)))
        stopped = told if force else running
        epoch = max(told[0].timestamp(), *(node.table.newest(PREFIX).epoch + 1 for node in stopped))
        by = next(self._numbers)
        for node in stopped:
            node.grantor.adopt(Move(PREFIX, epoch, by, region))
        cut = merge({}, *(node.store.applied for node in stopped if node.region != self.third))
        move = Move(PREFIX, epoch, by, region, cut, voters=tuple(self.regions), acknowledged=not force)
        for node in told:
            node.grantor.adopt(move)
        self._owed[epoch, by] = {}
        self._last, self._ordered = None, max(self._ordered, (epoch, by))

    def run(self, seconds: float, until: Callable[[], object] = bool) -> None:
        end = self.now + seconds
        while self._events and self._events[0][0] <= end and not until():
            self.now, _, action = heapq.heappop(self._events)
            action()
            self._check()
        self.now = self.now if until() else end

    def _check(self) -> None:
        where = f"seed {self.seed} at {self.now:.2f} s"
        for node in self.nodes:
            if (move := node.table.newest(PREFIX)).order[:2] not in self._owed:
                self._owed[move.order[:2]] = self._held_by_majority()
        writers = [node for node in self.nodes if node.writes()]
        assert len({node.region for node in writers}) <= 1, f"{where}: two homes: {[n.name for n in writers]}"
        for node in writers:
            move = node.table.newest(PREFIX)
            later = [region for region, order in self._served.items() if order > move.order and region != node.region]
            assert not later, f"{where}: {node.name} is the home again after {later}"
            if self._last not in (None, node.region) and move in self.elections and move.order[:2] > self._ordered:
                assert self._last in {each.region for each in move.fences}, f"{where}: {self._last} is not fenced"
            # An operator's move merges late writes, also those of a home that has not heard of it.
            self._last = node.region if move.order[:2] >= self._ordered else None
            self._served[node.region] = max(move.order, self._served.get(node.region, move.order))
            if move in self.elections and self.third and move.order not in self._checked:
                self._checked.add(move.order)
                self._check_loss(move, where)
            lack = lack_of(node.store.applied, self._owed[move.order[:2]])
            assert lack is None, f"{where}: {node.name} lacks writes that a majority held"

    def _check_loss(self, move: Move, where: str) -> None:
        """With a voter without keys, an election sets aside only the last seconds of the former home's writes."""
        for node in self.regions[move.last_writer] if move.last_writer != move.region else ():
            cut = (move.cut or {}).get(node.store.store_id << 16, 0)
            lost = [at for timestamp, at in node.written if timestamp > cut]
            assert not lost or lost[-1] - lost[0] < LOSS_SECONDS_MAX, f"{where}: a stale region was elected"

    def _held_by_majority(self) -> dict[int, int]:
        def median(positions: list[int]) -> int:
            return sorted(positions, reverse=True)[len(positions) // 2]

        def held(node: Node, origin: int) -> int:
            return 0 if node.region == EXCLUDED else node.store.applied.get(origin, 0)

        return {
            origin: median([median([held(node, origin) for node in each]) for each in self.regions.values()])
            for origin in (node.store.store_id << 16 for node in self.nodes)
        }


def _fault(world: World) -> None:
    rng = world.rng
    # Most faults hit the home.
    region = world.regions[rng.choice([world.home() or "a", world.home() or "b", rng.choice([*world.regions])])]
    victims = rng.choice([region, region, [rng.choice(region)], rng.sample(world.nodes, len(world.nodes) // 2)])
    match rng.choice(["isolate", "isolate", "cut", "pause", "kill", "restart", "slow", "move", "force", "lag"]):
        case "isolate":
            world.isolate(victims, both_ways=rng.random() < 0.7)
        case "cut":
            world.cut(victims, world.regions[rng.choice([*world.regions])], both_ways=rng.random() < 0.7)
        case "pause":
            until = world.now + rng.uniform(0.5, 12)
            for node in victims:
                node.paused_until = until
        case "kill":
            for node in victims:
                node.alive = False
        case "restart":
            for node in victims if rng.random() < 0.3 else [node for node in world.nodes if node not in victims]:
                node.start()
        case "slow":
            world.loss, world.delay_max = rng.uniform(0, 0.3), rng.choice([0.5, 2.0, 6.0])
        case "lag":
            for node in world.nodes:
                node.lagging = node.region != world.home() and rng.random() < 0.5
        case kind:
            world.move(rng.choice(world.data_regions), force=kind == "force")


def storm(seed: int, episodes: int = 8, *, third: str = "") -> World:
    """Bursts of random faults. Once they are healed, the loss of the home must be over within FAILOVER_SECONDS."""
    world = World(seed, third)
    world.run(7)
    assert world.home() == "a", f"seed {seed}: the first home does not serve"
    for _ in range(episodes):
        for _ in range(world.rng.randint(1, 5)):
            _fault(world)
            world.run(world.rng.choice([0.1, 0.1, 1, 3]) * world.rng.uniform(0.5, 1.5))
        world.run(world.rng.uniform(2, 12))
        if world.rng.random() < 0.8:
            world.heal()
            world.run(10, until=world.home)
    world.heal()
    world.run(25)
    lost = world.home()
    assert lost is not None, f"seed {seed}: no home after healing"
    if world.rng.random() < 0.5:
        world.isolate(world.regions[lost])
    else:
        for node in world.regions[lost]:
            node.alive = False
    world.run(FAILOVER_SECONDS, until=lambda: world.home() not in (None, lost))
    assert world.home() not in (None, lost), f"seed {seed}: no home {FAILOVER_SECONDS:g} s after the loss of {lost}"
    return world
