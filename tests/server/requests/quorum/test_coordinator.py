"""Commands that Python runs through the reactor: whom they ask, whom they wait for, and what a ring change does."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import trio
import trio.testing

from everwrite.crdt.digest import partition_of
from everwrite.errors import ReadTimeout, Recovering, Unavailable
from everwrite.replica.repair.read_repair import keys_in
from everwrite.server.common.placement.ring import NODES_MAX, Assignment, Phase, Ring, RingNode
from everwrite.server.common.settings.consistency import Level
from everwrite.server.replication.protocol.effects import Answered, RegionChanged, RingChanged
from everwrite.server.requests.quorum.coordinator import Coordination
from everwrite.server.requests.quorum.local_quorum import LocalReplicas
from everwrite.server.requests.quorum.quorum_answers import QuorumAnswers
from everwrite.server.requests.routing.hot_cache import HotCache
from everwrite.server.requests.rpc.node_choice import NodeChoice
from everwrite.server.requests.rpc.remote import Remote, request_of
from tests.support.serving import Serving, ticking

HELD = (1 << 64) - 1
NAMES = "abcde"
BITS = 4
EVERYTHING = frozenset(range(1 << BITS))


class Asked(NamedTuple):
    """A question, as the transport gets it."""

    question: bytes
    answers: int
    seconds: float
    replicas: tuple[str, ...] | None


@dataclass
class Replicas:
    """Notes the questions by their token."""

    asked: list[Asked] = field(default_factory=list)

    def ask(self, question: bytes, answers: int, seconds: float, replicas: tuple[str, ...] | None = None) -> int:
        self.asked.append(Asked(question, answers, seconds, replicas))
        return len(self.asked) - 1

    def local_write(self, *_: object) -> None:
        pass


def make_ring(epoch: int, assignments: Callable[[int], Assignment], names: Iterable[str] = NAMES) -> Ring:
    """A ring of 16 partitions."""
    nodes = {name: RingNode(name, f"{name}:1") for name in names}
    return Ring("region", epoch, 1 << BITS, 3, nodes, tuple(assignments(p) for p in range(1 << BITS)))


def spread(partition: int) -> Assignment:
    """Three of five nodes: a, b and c hold the partitions 0, 5, 10 and 15."""
    return Assignment(tuple(sorted(NAMES[(partition + i) % 5] for i in range(3))))


def key_in(partition: int) -> bytes:
    """A key of this partition."""
    return next(key for i in range(100_000) if partition_of(key := b"%d" % i, BITS) == partition)


ABC, ABE, BCD = key_in(0), key_in(4), key_in(1)


class Node:
    """Node `a` of the region."""

    def __init__(self, host: Serving) -> None:
        self.store = host.store
        self.frontend = host.frontend
        self.replicas = Replicas()
        outbound = host.use_transport(self.replicas)
        self.coordination = Coordination(
            host.store,
            host.frontend,
            outbound,
            consistency=Level.LOCAL_QUORUM,
            buckets={b"one:": Level.ONE, b"all:": Level.ALL},
            timeout_seconds=2.0,
        )
        nobody: Any = None
        self.remote = Remote(host.frontend, outbound, node="a", choice=NodeChoice(dict))
        self.answers = QuorumAnswers(host.frontend, outbound.questions, self.coordination, nobody)
        self.local = LocalReplicas(self.coordination, self.remote, 2.0)

    def region(self, acked: dict[str, int] | None = None, *, dead: str = "", names: str = NAMES, **more: bool) -> None:
        """Tell who is there."""
        told = {"a": HELD, **(acked or {})}
        alive = tuple(name not in dead for name in names)
        self.coordination.region_changed(
            RegionChanged(tuple(names), alive, tuple(told.get(name, 0) for name in names), **more)
        )

    def ring(self, ring: Ring, filled: frozenset[int] = EVERYTHING) -> None:
        """Tell the ring."""
        self.coordination.ring_changed(RingChanged(ring, filled))


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    with ticking(tmp_path) as host:
        node = Node(host)
        node.region()
        node.ring(make_ring(1, spread))
        yield node


def during(node: Node, operation: Callable[[], Awaitable[object]], *steps: Callable[[], object]) -> object:
    """Run an operation; whenever it waits, do the next step, and let the reactor go on."""
    outcome: list[object] = []

    async def run() -> None:
        async with trio.open_nursery() as nursery:

            async def operate() -> None:
                try:
                    outcome.append(await operation())
                except (ReadTimeout, Unavailable) as error:
                    outcome.append(error)

            nursery.start_soon(operate)
            for step in steps:
                await trio.testing.wait_all_tasks_blocked()
                assert not outcome, f"it was over before {step}: {outcome}"
                step()
                node.frontend.tick()
            await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()

    trio.run(run)
    return outcome[0]


def test_the_replicas_of_each_key_are_asked(node: Node) -> None:
    def answer() -> None:
        assert [(keys_in(asked.question), asked.answers, asked.replicas) for asked in node.replicas.asked] == [
            ([ABC], 1, ("a", "b", "c")),
            ([ABE], 1, ("a", "b", "e")),
        ]
        node.answers.answered(Answered(1, 1))

    steps = answer, lambda: node.answers.answered(Answered(0, 1))
    assert during(node, lambda: node.local.read_quorum([ABC, ABE], 60.0), *steps) is None


def test_the_part_that_lacks_most_is_told(node: Node) -> None:
    error = during(
        node,
        lambda: node.local.read_quorum([ABC, ABE], 60.0),
        lambda: node.answers.answered(Answered(0, 1)),
        lambda: node.answers.answered(Answered(1, 0)),
    )
    assert isinstance(error, ReadTimeout)
    assert (error.received, error.required) == (1, 2)


def test_another_ring_is_asked_anew(node: Node) -> None:
    moved = make_ring(
        2, lambda p: Assignment(("a", "b", "c"), ("a", "d", "e"), Phase.SWITCHING) if p == 0 else spread(p)
    )

    def change() -> None:
        node.ring(moved)
        node.answers.answered(Answered(0, 1))

    def answer() -> None:
        assert [asked.replicas for asked in node.replicas.asked] == [("a", "b", "c"), ("a", "d", "e")]
        node.answers.answered(Answered(1, 1))

    assert during(node, lambda: node.local.read_quorum([ABC], 60.0), change, answer) is None


def test_another_ring_may_take_a_key_away(node: Node) -> None:
    def lose() -> None:
        node.ring(make_ring(1, spread), EVERYTHING - {0})
        node.answers.answered(Answered(0, 1))

    assert isinstance(during(node, lambda: node.local.read_quorum([ABC], 60.0), lose), Recovering)


def test_what_is_not_filled_is_not_served(node: Node) -> None:
    node.ring(make_ring(2, spread), frozenset({4}))
    node.region(recovering=True)  # of some partitions, so that what it has of others can be served
    assert [node.frontend.quorums.serves(key) for key in (ABE, ABC, BCD)] == [True, False, False]
    assert not node.coordination.recovering
    # Where every node holds everything one that is catching up serves ONE.
    node.ring(make_ring(3, lambda p: Assignment(tuple("abcde"))), frozenset())
    node.region(recovering=True)
    assert all(map(node.frontend.quorums.serves, (ABC, BCD)))
    assert node.coordination.recovering
    assert node.coordination.replica_counts(ABC, Level.LOCAL_QUORUM) == (3, 5)


def test_a_node_beside_the_largest_ring_knows_all_its_nodes(node: Node) -> None:
    names = [f"n{number:02}" for number in range(NODES_MAX)]
    strangers = [f"m{number:02}" for number in range(9)]
    holders = ("n00", "n61", "n62")
    node.coordination.region_changed(
        RegionChanged(
            ("a", *strangers, *names), (True, *[False] * 9, *[name == "n62" for name in names]), (HELD, *[0] * 72)
        )
    )
    node.ring(make_ring(2, lambda p: Assignment(holders), names), frozenset())
    [target] = node.frontend.cluster.targets([ABC])
    assert node.coordination.members.name_of(target) == "n62"
    assert node.coordination.coordinators_of(ABC) == ["n62"]
    assert node.frontend.quorums.members == NODES_MAX + 1


def shortage(node: Node, keys: list[bytes], *, writes: bool = False) -> tuple[int, int] | None:
    """The required and the living replicas of the first key that has too few for the request's level."""
    level = node.coordination.level_of(keys)
    for key in keys:
        if lack := node.frontend.quorums.too_few_alive(key, level, writes=writes):
            alive, required = lack
            return required, alive
    return None


def test_a_request_has_the_strongest_level_of_its_keys(node: Node) -> None:
    assert node.coordination.level_of([b"one:k"]) is Level.ONE
    assert node.coordination.level_of([b"one:k", b"k"]) is Level.LOCAL_QUORUM
    assert node.coordination.level_of([b"one:k", b"all:k", b"k"]) is Level.ALL
    key = next(b"all:%d" % i for i in range(1000) if partition_of(b"all:%d" % i, BITS) == 0)
    node.region(dead="b")
    assert shortage(node, [ABC]) is None
    assert shortage(node, [ABC, key]) == (3, 2)


def test_a_key_without_enough_replicas_is_refused(node: Node) -> None:
    node.region(dead="bc")
    assert shortage(node, [ABE]) is None
    assert shortage(node, [ABE, ABC]) == (2, 1)
    # While b, c and e are taking over, writes need two of them as well.
    joining = Assignment(("a", "d", "e"), ("b", "c", "e"), Phase.JOINING)
    node.ring(make_ring(2, lambda p: joining if p == 0 else spread(p)))
    assert shortage(node, [ABC]) is None
    assert shortage(node, [ABC], writes=True) == (2, 1)


def test_whom_the_region_does_not_know_yet_counts_as_down(node: Node) -> None:
    node.region(names="abc")
    assert shortage(node, [key_in(3)]) == (2, 1)
    assert shortage(node, [ABC, ABE]) is None


def test_a_write_waits_for_the_replicas_of_its_key_and_follows_the_ring(node: Node) -> None:
    joining = Assignment(("a", "b", "c"), ("c", "d", "e"), Phase.JOINING)
    steps = (
        lambda: node.answers.answered(Answered(0, 1)),
        lambda: node.region({"d": HELD, "e": HELD}),
        lambda: node.ring(make_ring(2, lambda p: joining if p == 0 else spread(p))),
        lambda: node.region({"b": HELD, "d": HELD}),
        lambda: node.region({"b": HELD, "d": HELD, "e": HELD}),
    )
    write = request_of([b"SET", ABC, b"v"])
    assert during(node, lambda: node.remote.run_here(write, Level.LOCAL_QUORUM, 2, 60.0), *steps) == b"+OK\r\n"


def test_answers_of_others_last_longer_while_the_region_is_unwell(tmp_path: Path) -> None:
    with ticking(tmp_path) as host:
        coordination = Coordination(
            host.store, host.frontend, host.peers, consistency=Level.ONE, buckets={}, timeout_seconds=2.0,
            cache_bytes=1 << 20, cache_ttl_ms=100, cache_unwell_factor=5,
        )  # fmt: skip
        caching = host.frontend.caching
        coordination.keep_answers(unwell=True)
        caching.begin(HotCache(1 << 20, 100), lambda _member, _keys: None)
        coordination.keep_answers(unwell=True)
        assert caching.cache is not None
        assert (caching.lasting, caching.cache.ttl_ms) == (True, 500)
        coordination.keep_answers(unwell=False)
        assert (caching.lasting, caching.cache.ttl_ms) == (False, 100)
