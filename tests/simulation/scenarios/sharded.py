"""A region whose nodes hold different partitions, and whose ring changes while nodes crash and links fail.

What must hold is what holds in `quorum.py`, wherever a partition is on its way from one node to another; and in the end
the replicas of each partition hold the same, and nobody else holds anything of it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from everwrite.crdt.clock import merge
from everwrite.crdt.digest import partition_of
from everwrite.errors import StorageError
from everwrite.server.common.placement.plan import Change
from everwrite.server.common.placement.ring import PARTITIONS_MIN, Phase, Ring, RingNode, initial_ring, quorum_of
from everwrite.server.replication.protocol.effects import (
    Effect,
    RegionChanged,
    RingChanged,
)
from everwrite.server.replication.protocol.ring.membership import RingSetup
from everwrite.server.replication.protocol.settings import ReplicationSettings
from tests.reference.oracle import Effect as Seen
from tests.reference.oracle import view
from tests.reference.replica import Observer
from tests.reference.vocabulary import Dot, Request, Verb
from tests.simulation.harness.node import PORT, Node
from tests.simulation.harness.scenario import FAULTS, HEAVY_BYTES, HEAVY_KEY, Plan
from tests.simulation.scenarios.quorum import REGION, REGION_SETTINGS, Operation, QuorumNode, RegionScenario
from tests.support.replication import RingMemory

if TYPE_CHECKING:
    from tests.simulation.harness.disks import Disk

# Replicas are compared often enough that a run needn't last for minutes until they agree.
SHARD_SETTINGS = replace(REGION_SETTINGS, anti_entropy_interval=8.0, collection_interval=1.0)
BITS = PARTITIONS_MIN.bit_length() - 1
KEYS = tuple(b"key-%d" % number for number in range(8))
SPARES = 3
# Whatever may leave nothing of a key, or of an element.
DELETING = frozenset(
    {
        Verb.DELETE, Verb.EXPIRE, Verb.REMOVE, Verb.FIELD_REMOVE, Verb.SCORE_REMOVE, Verb.SCORE_POP, Verb.ITEM_REMOVE,
        Verb.BOUNDED_DECREMENT, Verb.FLAG_DISABLE,
    }
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class ShardPlan(Plan):
    """And how the ring is."""

    members: int = 0
    factor: int = 3
    changes: int = 0
    ambushes: int = 0
    deletes: bool = False
    merges: int = 0


class Holder(Observer):
    """A store that may have been given a key by one that has collected: what any has collected counts as seen."""

    def seen(self, key: bytes) -> list[Seen]:
        """The effects on the key that this store holds, or must show the key as if it did."""
        return self.history.covered(key, merge(self.store.context(key), self.history.collected))


class ShardNode(QuorumNode):
    """A node of the ring, or one that waits to be added."""

    settings: ReplicationSettings = SHARD_SETTINGS

    def __init__(self, scenario: ShardScenario, disk: Disk) -> None:
        super().__init__(scenario, disk)
        self.ring_memory, self.votes = RingMemory(), RingMemory()
        self.gone_for_good = False
        self.horizon: dict[int, int] = {}  # what `history` knows to be collected here
        # Not set up yet: nobody knows of it.
        self.idle = False

    @property
    def as_named(self) -> RingNode:
        """What an operator adds to the ring."""
        return RingNode(self.identity.node, self.name + PORT)

    @property
    def member(self) -> bool:
        """Whether it is in the first ring."""
        return self in self.scenario.members

    @property
    def ring(self) -> Ring | None:
        """The one by which it goes."""
        return self.replicator.membership.ring if self.up else None

    def make_replica(self) -> Any:
        return Holder(self.store, self.history)

    def first_peers(self) -> list[Any]:
        return [node for node in self.scenario.members if node is not self]

    def ring_setup(self) -> RingSetup:
        initial = self.scenario.first_ring if self.member else None
        return RingSetup(initial, PARTITIONS_MIN, self.ring_memory, self.votes, self.store.database)

    def serves(self, key: bytes) -> bool:
        """Whether it runs commands at ONE on a key."""
        return self.path.routing.coordination.serves(key)

    def lives(self, life: int) -> bool:
        """Whether the process of that number runs."""
        return self._lives(life)

    def perform(self, effects: list[Effect]) -> None:
        if self.up and (horizon := self.store.horizon) != self.horizon:
            self.horizon = horizon
            self.history.collected = merge(self.history.collected, horizon)
        super().perform(effects)

    def told(self, effect: Effect) -> None:
        match effect:
            case RegionChanged():
                self.world.tell(f"{self}: {effect}")
            case RingChanged(ring, filled):
                self.world.tell(f"{self}: ring {ring.epoch}, {shown(ring)}, filled {sorted(filled)}")
                self.lossy &= not self.has_all()
                if ring.epoch != self.path.frontend.quorums.epoch and not self.path.idle:
                    self.world.count("asked anew", self.path.frontend.statistics()["clients_asking"])

    def has_all(self) -> bool:
        """Whether it has filled what it is to hold, and holds nothing that it isn't to."""
        figures = self.replicator.filling.status()
        return bool(figures["filled"] == figures["held"] and not figures["leaving"] and not figures["purging"])


def shown(ring: Ring) -> str:
    """Who a ring lists, and what is on the move."""
    moves = ", ".join(
        f"{number}: {'/'.join(each.current)} {each.phase.name} {'/'.join(each.next)}"
        for number, each in enumerate(ring.assignments)
        if each.phase is not Phase.STABLE
    )
    target = "" if ring.target is None else f" to {'/'.join(ring.target)}"
    return f"{'/'.join(sorted(ring.nodes))}{target} [{moves}]"


class ShardScenario(RegionScenario):
    """One run, made from a seed."""

    plan: ShardPlan
    nodes: list[ShardNode]  # type: ignore[assignment]
    keys: Collection[bytes] = (*KEYS, HEAVY_KEY)

    def make_plan(self) -> Plan:
        random = self.random
        members = random.choice((3, 4, 4, 5, 5))
        factor = random.choice((2, 3, 3, 3))
        nodes = members + SPARES
        # One for all: with less than `always`, no two nodes may lose something at the same time.
        self.durability = random.choice(("always", "always", "interval", "os"))
        self.acknowledged: dict[bytes, set[Dot]] = {}
        self.operations: list[Operation] = []
        # Upon the acknowledgement of whose write something is to happen, and who has it then.
        self.ambushes: dict[ShardNode, list[ShardNode]] = {}
        skewed = random.random() < 0.5
        return ShardPlan(
            nodes,
            (self.durability,) * nodes,
            seconds=random.choice((4.0, 8.0, 15.0)),
            operations=random.randrange(40, 120),
            faults=random.choice((0, 3, 8, 15)),
            skew_ms=tuple(random.randrange(-200, 200) if skewed else 0 for _ in range(nodes)),
            heavy=random.choice((0.0, 0.0, 0.5)),
            collections=0,
            latencies=random.choice(((0.001,), (0.001, 0.02), (0.001, 0.005, 0.09))),
            members=members,
            factor=min(factor, members),
            changes=random.choice((0, 1, 2, 4)),
            ambushes=random.choice((0, 1, 2, 3)),
            deletes=random.random() < 0.7,
            merges=random.choice((0, 20)),
        )

    def make_node(self, disk: Disk) -> Node:
        return ShardNode(self, disk)

    @property
    def members(self) -> list[ShardNode]:
        """The nodes of the first ring."""
        return self.nodes[: self.plan.members]

    def begin(self) -> None:
        """As the others do, with changes of the ring."""
        names = [node.as_named for node in self.members]
        self.first_ring = initial_ring(REGION, names, PARTITIONS_MIN, self.plan.factor)
        for node in self.nodes[self.plan.members :]:
            node.idle = True
        for _ in range(self.plan.changes):
            self.world.after(self.random.random() * self.plan.seconds, self.change_ring)
        for _ in range(self.plan.ambushes):
            self.world.after(self.random.random() * self.plan.seconds, self.ambush)
        for _ in range(self.plan.merges):
            self.world.after(self.random.random() * self.plan.seconds, self.merge_tables)
        super().begin()

    def faults(self) -> tuple[Callable[[Any], None], ...]:
        # By name, since what a crash may do here is different.
        return (*(getattr(ShardScenario, fault.__name__) for fault in FAULTS), *OWN_FAULTS)

    # Clients.

    def make_request(self, node: ShardNode, key: bytes) -> Request:
        """A random one, which mostly fits what the key holds at a node that has it."""
        able = [each for each in self.up() if each.store.kept_context(key)]
        replica = self.random.choice(able or [node]).replica
        while True:
            request: Request = replica.make_request(self.random, key)
            if self.plan.deletes or not (request.verb in DELETING or request.deadline_ms):
                return request

    def operate(self) -> None:
        """Some requests of one client, one after the other or at once."""
        up = self.up()
        if not up:
            return
        node = self.random.choice(up)
        for _ in range(self.random.choice((1, 1, 1, 4))):
            if not node.up:
                return
            request = self.make_request(node, self.random.choice(KEYS))
            if self.random.random() < 0.2:
                request = Request(Verb.GET, request.key)
            elif self.random.random() < self.plan.heavy:
                request = Request(Verb.SET, HEAVY_KEY, values=(self.random.randbytes(HEAVY_BYTES),))
            if self.random.random() < 0.1:
                self.write_at_one(node, request)
            else:
                node.invoke(request, self.random.choice((0.05, 1.0, 1.0, 2.0)))

    def write_at_one(self, node: ShardNode, request: Request) -> None:
        """Without asking, and without a promise; only where the key is answered for."""
        if node.serves(request.key):
            try:
                node.execute(request)
            except StorageError:
                return

    def look(self, node: ShardNode, key: bytes) -> None:
        """A client reads the key."""
        if node.up:
            node.invoke(Request(Verb.GET, key), 1.0)

    def up(self) -> list[ShardNode]:
        """The nodes that run."""
        return [node for node in self.nodes if node.up]

    def newest(self) -> Ring:
        """The newest ring by which a node goes that runs; the first one if none does."""
        rings = [node.ring for node in self.nodes if node.up]
        return max((ring for ring in rings if ring is not None), key=lambda ring: ring.epoch, default=self.first_ring)

    # Changes of the ring.

    def change_ring(self) -> None:
        """An operator changes something, through any node."""
        ring, random = self.newest(), self.random
        there = [node for node in self.nodes if node.identity.node in ring.nodes]
        spare = [node for node in self.nodes if node not in there and not node.gone_for_good]
        dead = [node for node in there if node.gone_for_good]
        what = random.choice(("add", "add", "remove", "replace", "replace", "weight"))
        if dead:
            what = "replace" if spare else "remove"
        if what in ("add", "replace") and not spare:
            return
        new = self.taken(random.choice(spare)) if spare else None
        old = random.choice(dead or there).identity.node
        match what:
            case "add" if new is not None:
                change = Change(add=(new,))
            case "replace" if new is not None:
                change = Change(replace=((old, new),))
            case "remove":
                change = Change(remove=(old,))
            case _:
                change = Change(weights=((old, random.choice((0.3, 1.0, 2.0))),))
        self.ask_for(change)

    def replace(self, node: ShardNode) -> None:
        """An operator has another node take the place of one."""
        ring = self.newest()
        spare = [each for each in self.nodes if not each.gone_for_good and each.identity.node not in ring.nodes]
        if spare and node.identity.node in ring.nodes:
            self.ask_for(Change(replace=((node.identity.node, self.taken(self.random.choice(spare))),)))

    def taken(self, node: ShardNode) -> RingNode:
        """A node to be added, which may not be there yet."""
        if node.idle:
            node.idle = False
            self.world.after(self.random.choice((0.0, 0.0, 0.5)), self.start, node)
        return node.as_named

    def ask_for(self, change: Change) -> None:
        """Tell a node of a change."""
        able = [node for node in self.up() if node.ring is not None]
        if able:
            node = self.random.choice(able)
            self.world.tell(f"{node} is asked for {change}")
            self.world.count("ring changes")
            _, effects = node.replicator.change_ring(node.enter(), change)
            node.perform(effects)

    # Faults.

    def slow_down(self) -> None:
        """A link gets slow for a while."""
        pair = self.pair()
        seconds = self.random.choice((0.05, 0.3, 0.9))
        self.world.count("slow links")
        self.network.slow_down(pair, seconds)
        self.world.after(self.random.choice((0.5, 3.0)), self.network.slow_down, pair, None)

    def ambush(self) -> None:
        """Keep all but a quorum of a key's replicas from what is written next, and lie in wait for the
        acknowledgement."""
        ring = self.newest()
        # Where it is most likely to matter.
        moving = [key for key in KEYS if partition_of(key, BITS) in ring.moving()]
        key = self.random.choice(moving or KEYS)
        replicas = {name for each in ring.write_sets(partition_of(key, BITS)) for name in each}
        there = [node for node in self.up() if node.identity.node in replicas]
        able = [node for node in there if node.serves(key)]
        if not able:
            return
        writer = self.random.choice(able)
        peers = self.random.sample([node for node in there if node is not writer], len(there) - 1)
        enough = quorum_of(self.plan.factor) - 1
        for peer in peers[enough:]:
            self.network.slow_down([writer, peer], 0.9)
            self.world.after(2.0, self.network.slow_down, [writer, peer], None)
        self.ambushes[writer] = peers[:enough]
        if not moving and self.random.random() < 0.3:
            self.change_ring()
        self.world.after(self.random.choice((0.05, 0.2)), self.write, writer, key)

    def write(self, node: ShardNode, key: bytes) -> None:
        """A client writes something."""
        if node.up:
            node.invoke(self.make_request(node, key), 1.0)

    def spring(self, writer: ShardNode, holders: list[ShardNode], key: bytes) -> None:
        """A write was acknowledged this moment: cut its writer off, harm another that has it, and look for it."""
        self.world.tell(f"an ambush for {writer}")
        self.world.count("ambushes")
        seconds = self.random.choice((1.0, 3.0, 8.0))
        if self.random.random() < 0.3 and self.may_lose(writer):
            self.end_for_good(writer)
        else:
            for peer in writer.peers:
                self.network.cut(writer, peer)
                self.world.after(seconds, self.network.heal, writer, peer)
        if holders and self.random.random() < 0.5:
            self.crash_one(self.random.choice(holders), self.random.choice((0.0, 0.1)))
        if self.random.random() < 0.5:
            self.world.after(self.random.choice((0.0, 0.5)), self.replace, writer)
        for _ in range(12):
            self.world.after(self.random.random() * 3.0, self.look, self.random.choice(self.nodes), key)

    def may_lose(self, node: ShardNode) -> bool:
        """Whether what this node loses is still where it has to be."""
        ring = self.newest()
        there = [other for other in self.nodes if other.identity.node in ring.nodes]
        return not any(other.lossy or other.gone_for_good for other in there if other is not node)

    def end_for_good(self, node: ShardNode) -> None:
        """A machine is lost; another one has to take its place in the ring."""
        # Of two voters, the one that is left cannot change the ring.
        if node.up and self.may_lose(node) and len(self.newest().voters()) > 2:
            self.world.count("losses")
            self.world.tell(f"{node} is gone for good")
            node.crash()
            node.gone_for_good = True
            self.world.after(self.random.choice((0.0, 0.5, 2.0)), self.change_ring)

    def lose(self) -> None:
        self.end_for_good(self.random.choice(self.nodes))

    def merge_tables(self) -> None:
        """A node throws away what it has collected."""
        node = self.random.choice(self.nodes)
        if node.up:
            node.enter()
            node.disk.heal()
            node.store.database.compact(keep_log=True)

    def reap(self) -> None:
        if self.plan.deletes:
            super().reap()

    # The end.

    def settle(self) -> None:
        """See to it that who is gone for good has left the ring."""
        self._mend_ring()
        super().settle()

    def _mend_ring(self) -> None:
        ring = self.newest()
        left = ring.nodes if ring.target is None else ring.target
        for node in self.nodes:
            if node.gone_for_good and node.identity.node in left:
                self.replace(node)
        if not self.settled():
            self.world.after(5.0, self._mend_ring)

    def start(self, node: Node) -> None:
        """Not who is gone for good, or isn't set up."""
        assert isinstance(node, ShardNode)
        if not (node.gone_for_good or node.idle):
            super().start(node)

    def settled(self) -> bool:
        """Whether all go by one ring, in which nothing moves, and each has what it should."""
        ring = self.newest()
        there = [node for node in self.nodes if node.identity.node in ring.nodes]
        return (
            ring.target is None
            and not ring.moving()
            and all(node.up and node.ring is not None and node.ring.epoch == ring.epoch for node in there)
            and all(node.has_all() for node in self.up())
        )

    def living(self) -> list[Node]:
        """The nodes that must run in the end."""
        return [node for node in self.nodes if not (node.gone_for_good or node.idle)]

    def replicas(self) -> list[list[ShardNode]]:
        """Those of each partition."""
        named = {node.identity.node: node for node in self.nodes}
        return [[named[name] for name in each.current] for each in self.newest().assignments]

    def agree(self) -> bool:
        """The replicas of each partition show the same."""
        # What was overwritten before it came doesn't show, and has to come all the same.
        return self.settled() and not self.unlike() and not self.awaited()

    def awaited(self) -> bool:
        """Whether some replica of a key has yet to hear of something that was acknowledged."""
        return any(self.lost(node, key) for key in self.keys for node in self.holders(key))

    def holders(self, key: bytes) -> list[ShardNode]:
        """The replicas of a key."""
        return self.replicas()[partition_of(key, BITS)]

    def lost(self, node: ShardNode, key: bytes) -> set[Dot]:
        """What a quorum has acknowledged of a key, and a node doesn't know."""
        return self.acknowledged.get(key, set()) - {effect.dot for effect in node.replica.seen(key)}

    def unlike(self) -> list[int]:
        """The partitions whose replicas don't."""
        return [
            number
            for number, each in enumerate(self.replicas())
            if len({node.store.partition_digest(number, BITS) for node in each if node.up}) > 1
        ]

    def differences(self) -> str:
        figures = {str(node): node.replicator.filling.status() for node in self.up()}
        return f"{shown(self.newest())}, unlike {self.unlike()}: {figures}"

    def check(self) -> None:
        """Whoever is to hold a key shows what the history says, nobody else shows anything, and nothing is lost."""
        now_ms = max(node.wall_ms for node in self.up())
        for node in self.up():
            node.store.set_time(now_ms)
            for what in ("pulls", "resyncs", "tables"):
                self.world.count(what, node.store.statistics().get(what, 0))
            for name in ("filled", "handed_off", "purged"):
                self.world.count(name, node.replicator.statistics()[f"partitions_{name}_total"])
            self.world.count("collections", node.replicator.statistics()["collections"])
        for key in self.keys:
            holders = self.holders(key)
            for node in self.up():
                if node in holders:
                    self._check_held(node, key)
                else:
                    context = node.store.kept_context(key)
                    assert not context, f"{node} holds {key!r} ({context}), which {holders} are to hold"
            shows = [node.store.reading(key) for node in holders]
            assert all(each == shows[0] for each in shows), f"{holders} show {shows} for {key!r}"

    def _check_held(self, node: ShardNode, key: bytes) -> None:
        node.replica.check(key)
        seen = node.replica.seen(key)
        lost = self.lost(node, key)
        assert not lost, f"{node} lacks {lost} of {key!r}, acknowledged by a quorum"
        reading, wanted = node.store.reading(key), view(seen).reading(node.store.now_ms())
        assert reading == wanted, f"{node} shows {reading!r} for {key!r}, but must show {wanted!r}"


OWN_FAULTS: tuple[Callable[[ShardScenario], None], ...] = (
    *(ShardScenario.slow_down,) * 3,
    *(ShardScenario.ambush,) * 3,
    ShardScenario.lose,
)
