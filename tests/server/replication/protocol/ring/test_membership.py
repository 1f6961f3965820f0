"""Which ring a node goes by, whom it tells, and what it keeps of it."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from everwrite.errors import CorruptionError, FormatError, PeerError
from everwrite.server.common.placement.file import RingFile, decode_rings, encode_rings
from everwrite.server.common.placement.ring import Assignment, Phase, Ring, RingNode, bitmap_of, initial_ring
from everwrite.server.replication.protocol.effects import Answered, Effect, RingChanged
from everwrite.server.replication.protocol.ring.membership import NodeState, RingSetup
from everwrite.server.replication.protocol.wire.messages import Batch, RingNews, RingState, RingVote
from tests.support import ROOT
from tests.support.replication import Network, Node, connected, errors, messages

PARTITIONS = 16


def ring_of(*names: str, factor: int = 3, region: str = "us") -> Ring:
    return initial_ring(region, [RingNode(f"{name}-0") for name in names], PARTITIONS, factor)


def next_epoch(ring: Ring, **changes: object) -> Ring:
    return replace(ring, epoch=ring.epoch + 1, **changes)  # type: ignore[arg-type]


def region(count: int, *, waiting: tuple[str, ...] = ()) -> tuple[Network, list[Node]]:
    """`count` nodes of the region us; those `waiting` have no ring at first and aren't in the others'."""
    network = Network()
    names = [f"us-{letter}" for letter in "abcde"[:count]]
    network.region_of = dict.fromkeys(names, "us")
    begin = ring_of(*(name for name in names if name not in waiting))

    def setup(node: Node) -> RingSetup:
        return RingSetup(None if node.name in waiting else begin, PARTITIONS, node.ring_memory)

    network.ring_setup = setup
    for name in names:
        network.add(name, [other for other in names if other != name and (name in waiting or other not in waiting)])
    network.run(1.0)
    return network, [network.nodes[name] for name in names]


def test_a_new_ring_is_told_to_all_and_kept() -> None:
    network, nodes = region(3)
    news = next_epoch(ring_of("us-a", "us-b", "us-c"))
    network.cut("us-a", "us-c")
    network.break_connections("us-a", "us-c")
    assert nodes[0].replicator.membership.adopt(network.now, news)
    nodes[0].call("timer")
    network.run(0.5)
    for node in nodes:  # the third by way of the second
        assert node.replicator.membership.ring == news
        assert decode_rings(node.ring_memory.data or b"") == [news]
        assert node.rings[-1].ring == news
    assert not nodes[1].replicator.membership.adopt(network.now, ring_of("us-a", "us-b", "us-c"))
    nodes[2].halt()
    nodes[2].boot()
    assert nodes[2].replicator.membership.ring == news


@pytest.mark.slow
def test_who_gets_a_batch_was_told_the_ring_before() -> None:
    network, nodes = region(2)
    nodes[0].sent.clear()
    news = next_epoch(ring_of("us-a", "us-b"))
    nodes[0].replicator.membership.adopt(network.now, news)
    nodes[0].set(b"key", b"value")
    network.run(0.1)
    told = {connection for _, connection, _ in nodes[0].sent}
    for connection in told:
        first = next(data for _, number, data in nodes[0].sent if number == connection)
        assert first[5:6] == b"\x0d", "something else was said before the ring"
    assert messages(nodes[0], Batch)


def test_a_node_that_was_away_is_told_by_the_hello() -> None:
    network, nodes = region(3)
    nodes[2].halt()
    news = next_epoch(next_epoch(ring_of("us-a", "us-b", "us-c")))
    nodes[0].replicator.membership.adopt(network.now, news)
    nodes[0].call("timer")
    network.run(1.0)
    nodes[2].boot()
    network.run_until(lambda: nodes[2].replicator.membership.ring == news)


def test_a_node_that_joins_waits_for_its_ring_and_holds_nothing_before() -> None:
    network, nodes = region(3, waiting=("us-c",))
    joining = nodes[2].replicator.membership
    first = messages(nodes[2], RingState)[0][1]
    assert joining.ring == ring_of("us-a", "us-b")
    assert joining.wanted() == bytes(PARTITIONS // 8)
    assert first == RingState(1, bytes(PARTITIONS // 8))
    old = ring_of("us-a", "us-b")
    moving = tuple(Assignment(each.current, (*each.current, "us-c-0"), Phase.JOINING, 2) for each in old.assignments)
    members = {**old.nodes, "us-c-0": RingNode("us-c-0", "us-c:1")}
    nodes[0].replicator.membership.adopt(network.now, next_epoch(old, nodes=members, assignments=moving))
    nodes[0].call("timer")
    network.run(2.0)
    assert joining.wanted() == b""
    assert all(connected(node) for node in nodes), "the node that has joined is dialled, too"


def test_rings_of_other_regions_are_passed_on() -> None:
    network = Network()
    network.region_of = {"us-a": "us", "us-b": "us", "eu": "eu"}
    begin = {"us": ring_of("us-a", "us-b"), "eu": ring_of("eu", region="eu")}
    network.ring_setup = lambda node: RingSetup(begin[node.identity.region], PARTITIONS, node.ring_memory)
    network.add("us-a", ["us-b", "eu"])
    network.add("us-b", ["us-a"])
    eu = network.add("eu", ["us-a"])
    news = next_epoch(begin["eu"])
    network.run(1.0)
    eu.replicator.membership.adopt(network.now, news)
    eu.call("timer")
    network.run(1.0)
    assert network.nodes["us-b"].replicator.membership.ring_of("eu") == news
    assert eu.replicator.membership.ring_of("us") == begin["us"]
    told = [message for _, message in messages(network.nodes["us-a"], RingNews)]
    assert told.count(RingNews(news.encode())) == 2, "once on each link to us-b, and not back"
    network.nodes["us-b"].halt()
    network.nodes["us-b"].boot()
    assert network.nodes["us-b"].replicator.membership.ring_of("eu") == news


def test_what_a_node_said_before_it_came_back_counts_no_more() -> None:
    _, nodes = region(2)
    membership = nodes[0].replicator.membership
    told = NodeState(1, membership.holdings())
    assert membership.states["us-b-0"] == told
    link = next(peer.receiver for peer in nodes[0].replicator.peers if peer.receiver is not None)
    assert link.session.hello is not None
    membership.greeted(1.0, link, link.session.hello)
    assert membership.states["us-b-0"] == NodeState(0, frozenset())
    membership.handle(1.0, link, RingState(1, bitmap_of(told.filled, PARTITIONS)))
    assert membership.states["us-b-0"] == told


def test_what_is_no_vote_is_an_error_of_the_peer() -> None:
    _, nodes = region(2)
    membership = nodes[0].replicator.membership
    link = next(peer.receiver for peer in nodes[0].replicator.peers if peer.receiver is not None)
    with pytest.raises(PeerError, match="not a valid ring vote"):
        membership.handle(1.0, link, RingVote(b"?"))


def test_other_rings_of_the_same_epoch_are_refused() -> None:
    network = Network()
    network.region_of = {"us-a": "us", "us-b": "us"}
    factors = {"us-a": 2, "us-b": 1}
    network.ring_setup = lambda node: RingSetup(ring_of("us-a", "us-b", factor=factors[node.name]), PARTITIONS)
    nodes = [network.add("us-a", ["us-b"]), network.add("us-b", ["us-a"])]
    network.run(2.0)
    assert all(errors(node)["region_mismatch"] for node in nodes)
    assert not any(connected(node) for node in nodes)


def test_another_number_of_partitions_is_refused() -> None:
    network = Network()
    for name, count in (("us", 16), ("eu", 32)):
        ring = initial_ring(name, [RingNode(f"{name}-0")], count, 1)
        network.ring_setup = lambda node, ring=ring, count=count: RingSetup(ring, count)  # type: ignore[misc]
        network.add(name, ["eu" if name == "us" else "us"])
    network.run(2.0)
    assert any(errors(node).get("region_mismatch") for node in network.nodes.values())
    assert not connected(network.nodes["us"])


def test_the_file_keeps_what_was_saved_last(tmp_path: Path) -> None:
    file = RingFile(tmp_path, "ring")
    assert file.load() is None
    rings = [ring_of("us-a"), ring_of("eu", region="eu")]
    file.save(encode_rings(rings[:1]))
    file.save(encode_rings(rings))
    assert decode_rings(RingFile(tmp_path, "ring").load() or b"") == rings
    assert {path.name for path in tmp_path.iterdir()} == {"ring", "mirror.ring"}


def test_the_page_shows_the_bytes(tmp_path: Path) -> None:
    RingFile(tmp_path, "ring").save(encode_rings([]))
    page = (ROOT / "docs" / "internals" / "formats" / "ring.md").read_text(encoding="utf-8")
    assert f"`{(tmp_path / 'ring').read_bytes().hex(' ')}`" in page


@pytest.mark.parametrize("place", range(0, 40, 3))
def test_a_damaged_file_is_refused_only_if_its_mirror_is_damaged_too(tmp_path: Path, place: int) -> None:
    file = RingFile(tmp_path, "ring")
    file.save(encode_rings([ring_of("us-a")]))
    data = bytearray(file.path.read_bytes())
    data[place] ^= 0x40
    for path in (file.path, file.mirror):
        for harm in (path.unlink, lambda path=path: path.write_bytes(data)):
            harm()
            assert file.load() == encode_rings([ring_of("us-a")])
            assert [file.heal(), file.heal()] == [path, None]
    file.path.write_bytes(data)
    file.mirror.write_bytes(data)
    with pytest.raises((CorruptionError, FormatError), match=str(file.path)):
        file.load()


@pytest.mark.slow
def test_a_ring_counts_before_the_answer_that_came_behind_it_in_the_same_bytes() -> None:
    network, [a, b, _] = region(3)
    order: list[str] = []
    perform = a.perform

    def note(effects: list[Effect]) -> None:
        order.extend(type(effect).__name__ for effect in effects if isinstance(effect, Answered | RingChanged))
        perform(effects)

    network.cut("us-a", "us-c")
    network.break_connections("us-a", "us-c")
    network.run(0.1)
    a.perform = note  # type: ignore[method-assign]
    arrived: dict[int, bytearray] = {}
    for connection, end in a.ends.items():
        if end.other is not None and end.other.node is b:
            end.deliver = arrived.setdefault(connection, bytearray()).extend  # type: ignore[method-assign]
    a.ask([b"key"], 1, 1.5, ("us-b-0",))
    b.replicator.membership.adopt(network.now, next_epoch(next_epoch(ring_of("us-a", "us-b", "us-c"))))
    b.call("timer")
    network.run(0.3)
    for connection, data in arrived.items():
        a.call("received", connection, bytes(data))
    network.run(0.2)
    assert order[-2:] == ["RingChanged", "Answered"]
