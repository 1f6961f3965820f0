"""Links that carry only some partitions, in virtual time."""

from __future__ import annotations

import itertools
from dataclasses import replace

import msgspec
import pytest

from everwrite.crdt.digest import partition_of
from everwrite.server.common.placement.ring import Assignment, Phase, Ring, RingNode, bitmap_of, initial_ring
from everwrite.server.replication.protocol.effects import SendFrame
from everwrite.server.replication.protocol.protocol import State
from everwrite.server.replication.protocol.receiver import Receiver
from everwrite.server.replication.protocol.ring.membership import RingSetup
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.protocol.wire import codec
from everwrite.server.replication.protocol.wire.messages import Batch, Want
from tests.support.doubles.fake_store import Envelope
from tests.support.replication import Network, Node, errors, messages, one_region, three_regions

PARTITIONS = 16
BITS = 4
# Of the partitions of regions that are set up with nothing else.
SOME, OTHERS = (bitmap_of(range(count), 256) for count in (8, 9))


def receiver_of(node: Node, sender: Node) -> Receiver:
    """Where a node receives another one's log."""
    link = next(peer.receiver for peer in node.replicator.peers if peer.node == sender.identity.node)
    assert link is not None
    return link


def want(node: Node, sender: Node, partitions: bytes) -> None:
    """Let a node tell another one which partitions it wants."""
    link = receiver_of(node, sender)
    node.perform([SendFrame(link.session.connection, frame) for frame in link.want(partitions)])


def wants(node: Node) -> list[bytes]:
    """What a node has sent of its wishes, or in answer to those of others."""
    return [message.partitions for _, message in messages(node, Want) if isinstance(message, Want)]


def test_the_sender_says_from_when_on_its_stream_is_of_other_partitions() -> None:
    network, [a, b] = one_region(2)
    want(b, a, SOME)
    assert not receiver_of(b, a).carries(SOME)
    network.run(0.0025)
    assert receiver_of(b, a).carries(SOME)
    assert wants(a) == [SOME]
    want(b, a, SOME)
    want(b, a, OTHERS)
    want(b, a, b"")
    network.run(0.0025)
    assert receiver_of(b, a).carries(b"")
    assert wants(b) == wants(a) == [SOME, OTHERS, b""]


def test_what_is_wanted_once_more_is_not_taken_for_what_was_wanted_before() -> None:
    _, [a, b] = one_region(2)
    link = receiver_of(b, a)
    for partitions in (SOME, OTHERS, SOME):
        want(b, a, partitions)
    link.handle(Want(1, SOME))
    assert not link.carries(SOME)
    link.handle(Want(3, SOME))
    assert link.carries(SOME)


def test_that_answer_waits_behind_what_a_pull_holds_back() -> None:
    network = three_regions()
    network.run(2.0)
    us, eu, ap = network.nodes.values()
    network.cut("us", "ap")
    timestamp = us.set(b"key", b"old")
    network.run(0.1)
    eu.set(b"key", b"new", builds_on=(us.store.origin, timestamp))
    for number in range(200):
        eu.set(b"%d" % number, b"behind the pull")
    want(ap, eu, SOME)
    link = receiver_of(ap, eu)
    network.run_until(lambda: link.session.state is State.PULLING)
    network.run_until(lambda: link.carries(SOME))
    assert ap.store.get(b"199") == b"behind the pull"


@pytest.mark.parametrize("partitions", [b"\x01", b"\x01\x02\x03", bytes(31), bytes(33), bytes(1024)])
def test_a_bitmap_of_another_number_of_partitions_ends_the_connection(partitions: bytes) -> None:
    network, [a, b] = one_region(2)
    want(b, a, partitions)
    network.run(0.0025)
    assert errors(a)["illegal_message"] == 1


# -- regions whose nodes hold some partitions each --------------------------------------------------


def cluster(sizes: dict[str, int], **options: object) -> Network:
    """Regions of so many nodes, 1 ms apart in a region and 20 ms across, with three replicas of each partition."""
    network = Network(**options)  # type: ignore[arg-type]
    names = [f"{region}-{letter}" for region, size in sizes.items() for letter in "abcde"[:size]]
    network.region_of = {name: name[:2] for name in names}
    rings = {
        region: initial_ring(region, [RingNode(f"{name}-0") for name in names if name[:2] == region], PARTITIONS, 3)
        for region in sizes
    }
    network.ring_setup = lambda node: RingSetup(rings[node.identity.region], PARTITIONS, node.ring_memory)
    for one, other in itertools.combinations(names, 2):
        network.heal(one, other, 0.001 if one[:2] == other[:2] else 0.02)
    for name in names:
        network.add(name, [other for other in names if other != name])
    network.run(2.0)
    return network


def holdings(node: Node) -> frozenset[int]:
    return node.replicator.membership.holdings()


def holders(network: Network, key: bytes, region: str) -> list[Node]:
    """The nodes of a region that hold a key."""
    partition = partition_of(key, BITS)
    return [n for n in network.nodes.values() if n.identity.region == region and partition in holdings(n)]


def exact(network: Network, written: dict[bytes, bytes]) -> bool:
    """Whether each node holds just the keys of its partitions, with the values written last."""
    return all(
        node.store.visible()
        == {key: value for key, value in written.items() if partition_of(key, BITS) in holdings(node)}
        for node in network.nodes.values()
    )


def batches(node: Node, to: Node) -> list[Envelope]:
    """What a node has sent another one of its log."""
    found = []
    for _, connection, data in node.sent:
        message = codec.decode(data[4:])
        if node.reached[connection] is to and isinstance(message, Batch):
            found.append(msgspec.msgpack.decode(message.data, type=Envelope))
    return found


@pytest.mark.slow
@pytest.mark.parametrize("sizes", [{"us": 5, "eu": 4}, {"us": 4, "eu": 3}, {"us": 4, "eu": 1}])
def test_each_node_ends_with_the_keys_of_its_partitions(sizes: dict[str, int]) -> None:
    network = cluster(sizes)
    written = {}
    for number in range(100):
        key, region = b"%d" % number, network.rng.choice(sorted(sizes))
        written[key] = b"from " + region.encode()
        network.rng.choice(holders(network, key, region)).set(key, written[key])
        network.run(0.003)
    network.run_until(lambda: exact(network, written), seconds=5.0)
    assert {len(holdings(node)) for node in network.nodes.values() if node.identity.region == "us"} != {PARTITIONS}
    for node in network.nodes.values():
        assert errors(node) == {}
        for other in network.nodes.values():
            origins = {change.origin for envelope in batches(node, other) for change in envelope.changes}
            if node.identity.region == "us":
                assert origins <= {node.store.origin}, "passed on what isn't its own"
            # One node of another region gets everything, to pass it on.
            for envelope in batches(node, other) if node.identity.region == other.identity.region else ():
                for change in envelope.changes:
                    assert change.key.startswith(b"\0") or partition_of(change.key, BITS) in holdings(other)


@pytest.mark.slow
def test_every_node_of_a_sharded_region_follows_all_others_itself_and_the_rest_as_before() -> None:
    network = cluster({"us": 4, "eu": 3, "ap": 3})
    followed = {
        node.name: {
            link.session.identity.node[:4]
            for peer in node.replicator.peers
            if (link := peer.receiver) is not None and link.session.identity is not None
        }
        for node in network.nodes.values()
    }
    for name, peers in followed.items():
        if name.startswith("us"):
            assert peers == network.nodes.keys() - {name}
        else:
            assert {peer for peer in peers if peer[:2] == name[:2]} == {
                peer for peer in network.nodes if peer[:2] == name[:2] and peer != name
            }
    for other in ("eu", "ap"):
        for name in network.nodes:
            if name[:2] != other:
                followers = [n for n, peers in followed.items() if n[:2] == other and name in peers]
                assert len(followers) == 1


def test_a_write_costs_nothing_at_once_where_its_key_is_not_held() -> None:
    network = cluster({"us": 5}, settings=ReplicationSettings(report_interval=60.0))
    key = b"key"
    near = holders(network, key, "us")
    author, others = near[0], [node for node in network.nodes.values() if node not in near]
    author.set(key, b"")
    network.run(1.0)  # past the report that follows
    before = {node.name: len(batches(author, node)) for node in network.nodes.values() if node is not author}
    for number in range(20):
        author.set(key, b"%d" % number)
        network.run(0.003)
    for node in near[1:]:
        assert len(batches(author, node)) == before[node.name] + 20
    for node in others:  # the first moves the position on at once, since that wasn't done for long
        assert len(batches(author, node)) == before[node.name] + 1
        assert node.store.applied[author.store.origin] < author.store.last_timestamp
    network.run(0.2)
    for node in others:
        assert len(batches(author, node)) == before[node.name] + 2
        assert node.store.applied[author.store.origin] == author.store.last_timestamp


@pytest.mark.slow
def test_a_sharded_region_holds_what_so_many_of_its_nodes_have_that_each_key_is_with_one() -> None:
    network = cluster({"us": 1, "eu": 5})
    [us] = (node for node in network.nodes.values() if node.identity.region == "us")
    names = [f"eu-{letter}" for letter in "abcde"]
    for name in names[:3]:
        network.cut("us-a", name)
    timestamp = us.set(b"key", b"value")
    token = us.wait(timestamp, 1, 2.0)
    network.run(2.1)
    assert us.resolved[token] == 0
    token = us.wait(timestamp, 1, 10.0)
    network.heal("us-a", names[0])
    network.run_until(lambda: token in us.resolved, seconds=10.0)
    assert us.resolved[token] == 1
    have = [name for name in names if network.nodes[name].store.applied.get(us.store.origin, 0) >= timestamp]
    assert have == [names[0], *names[3:]]


@pytest.mark.slow
def test_a_node_that_wants_more_in_the_middle_of_traffic_gets_all_that_follows_its_position() -> None:
    network = cluster({"us": 4}, seed=3)
    rng = network.rng
    nodes = list(network.nodes.values())
    node = nodes[0]
    [gained, *_] = sorted(set(range(PARTITIONS)) - holdings(node))
    more = bitmap_of({gained, *holdings(node)}, PARTITIONS)
    links = [receiver_of(node, other) for other in nodes[1:]]
    stamps: dict[bytes, tuple[int, int]] = {}
    noted: dict[int, int] | None = None
    for number in range(400):
        network.run(rng.random() * 0.002)
        key = b"%d" % number
        author = rng.choice(holders(network, key, "us"))
        stamps[key] = author.store.origin, author.set(key, b"")
        if number == 200:
            for other in nodes[1:]:
                want(node, other, more)
        if noted is None and number > 200 and all(link.carries(more) for link in links):
            noted = dict(node.store.applied)
    assert noted is not None
    network.run(1.0)
    due = [key for key, (origin, at) in stamps.items() if partition_of(key, BITS) == gained and at > noted[origin]]
    assert len(due) > 3
    assert all(node.store.get(key) is not None for key in due)
    early = [key for key in list(stamps)[:200] if partition_of(key, BITS) == gained]
    assert early
    assert all(node.store.get(key) is None for key in early)
    # And back again: of what it wants no more, nothing comes from then on.
    for other in nodes[1:]:
        want(node, other, bitmap_of(holdings(node), PARTITIONS))
    network.run(0.1)
    for number in range(400, 450):
        key = b"%d" % number
        holders(network, key, "us")[-1].set(key, b"")
    network.run(0.5)
    for number in range(400, 450):
        key = b"%d" % number
        assert (node.store.get(key) is not None) == (partition_of(key, BITS) in holdings(node))


def moved(ring: Ring, partition: int, assignment: Assignment) -> Ring:
    """The next ring, in which one partition is elsewhere."""
    assignments = list(ring.assignments)
    assignments[partition] = assignment
    return replace(ring, epoch=ring.epoch + 1, assignments=tuple(assignments))


def key_in(partition: int) -> bytes:
    """A key of a partition."""
    return next(b"%d" % number for number in itertools.count() if partition_of(b"%d" % number, BITS) == partition)


def test_a_write_made_under_a_ring_is_not_passed_over_at_who_joins_by_it() -> None:
    network = cluster({"us": 4})
    joiner = network.nodes["us-a"]
    [gained, *_] = sorted(set(range(PARTITIONS)) - holdings(joiner))
    ring = joiner.replicator.membership.ring
    assert ring is not None
    current = ring.assignments[gained].current
    author = next(node for node in network.nodes.values() if node.identity.node == current[0])
    target = (joiner.identity.node, *current[1:])
    news = moved(ring, gained, Assignment(current, target, Phase.JOINING, ring.epoch + 1))
    early, late = key_in(gained), b"late" + key_in(gained)
    while partition_of(late, BITS) != gained:
        late += b"."
    author.set(early, b"")
    author.replicator.membership.adopt(network.now, news)
    author.call("local_write")
    # The joiner hasn't heard of it yet.
    assert joiner.replicator.membership.ring == ring
    author.set(late, b"")
    network.run(0.01)
    assert late in [change.key for batch in batches(author, joiner) for change in batch.changes]
    network.run(0.0011)
    assert joiner.store.get(late) is not None
    assert joiner.store.get(early) is None


@pytest.mark.slow
def test_what_is_gone_here_is_passed_over_but_not_before() -> None:
    network = cluster({"us": 4, "eu": 4})
    leaver = network.nodes["us-a"]
    lost = min(holdings(leaver))
    ring = leaver.replicator.membership.ring
    assert ring is not None
    current = ring.assignments[lost].current
    [fourth] = set(ring.data_nodes()) - set(current)
    early, late, _ = holders(network, key_in(lost), "eu")
    early.halt()
    late.halt()
    before = leaver.set(key_in(lost), b"")
    network.run(0.5)
    target = tuple(fourth if name == leaver.identity.node else name for name in current)
    leaver.replicator.membership.adopt(network.now, moved(ring, lost, Assignment(target)))
    leaver.call("local_write")
    network.run(0.5)
    assert leaver.replicator.membership.leaving == {lost}
    early.boot()
    network.run_until(lambda: early.store.applied.get(leaver.store.origin, 0) >= before)
    assert early.store.get(key_in(lost)) is not None
    # As if it had been handed off, acknowledged and purged.
    leaver.replicator.filling._hand_off._leaving.clear()
    network.run(2.0)
    assert leaver.replicator.membership.leaving == frozenset()
    late.boot()
    network.run_until(lambda: late.store.applied.get(leaver.store.origin, 0) >= before)
    assert late.store.get(key_in(lost)) is None
    kept = min(holdings(leaver) & holdings(late))
    leaver.set(key_in(kept), b"")
    network.run(0.5)
    assert late.store.get(key_in(kept)) is not None


@pytest.mark.slow
def test_a_node_that_leaves_the_ring_is_a_peer_until_its_connections_end_and_one_again_when_it_is_back() -> None:
    network = cluster({"us": 5, "eu": 1})
    nodes = [node for node in network.nodes.values() if node.name != "us-e"]
    leaver = network.nodes["us-e"]
    first = leaver.replicator.membership.ring
    assert first is not None
    stay = [node for name, node in first.nodes.items() if name != leaver.identity.node]
    news = replace(initial_ring("us", stay, PARTITIONS, 3), epoch=2)

    def known(node: Node) -> bool:
        return any(status["node"] == "us-e-0" for status in node.replicator.statuses(network.now))

    leaver.replicator.membership.adopt(network.now, news)
    leaver.call("local_write")
    network.run(1.0)
    for node in nodes:
        assert node.replicator.membership.ring_of("us") == news
        assert known(node)
        if node.identity.region == "us":
            assert "us-e-0" not in node.region[-1].members
    leaver.set(b"\0tail", b"")  # what it says still arrives
    network.run(0.5)
    assert all(node.store.get(b"\0tail") is not None for node in nodes)
    before = {node.name: node.replicator.statistics()["received_batches"] for node in nodes}
    leaver.halt()
    network.run(1.0)
    for node in nodes:
        assert not known(node)
        assert node.replicator.statistics()["received_batches"] >= before[node.name]
        node.dials.clear()
    network.run(20.0)
    assert not any(node.dials for node in nodes)
    again = replace(initial_ring("us", first.nodes.values(), PARTITIONS, 3), epoch=3)
    nodes[0].replicator.membership.adopt(network.now, again)
    leaver.boot()
    nodes[0].call("local_write")
    network.run(3.0)
    for node in nodes:
        link = receiver_of(node, leaver)
        assert link.session.hello is not None
        if node.identity.region == "us":
            assert "us-e-0" in node.region[-1].members
