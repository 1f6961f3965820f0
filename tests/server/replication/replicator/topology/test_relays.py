"""Logs that cross once to a region whose nodes hold different partitions, in virtual time."""

from __future__ import annotations

import pytest

from everwrite.errors import CorruptionError
from everwrite.server.common.placement.link_graph import Place, gateway_of
from everwrite.server.replication.protocol.effects import SendFrame
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.protocol.wire.messages import Relayed, Route, Taken
from tests.server.replication.replicator.test_shards import batches, cluster, exact, holders, receiver_of
from tests.support.replication import Network, Node, errors, messages
from tests.support.sampling import seeds


def region(network: Network, name: str) -> list[Node]:
    return [node for node in network.nodes.values() if node.identity.region == name]


def gateway(network: Network, author: Node, name: str) -> Node:
    """The node of a region that relays an author's log, given who is up."""
    able = {node.identity.node: node for node in region(network, name) if node.up}
    return able[gateway_of(Place(author.identity.region, author.identity.node), frozenset(able))]


def crossings(network: Network, author: Node, name: str) -> int:
    """How many changes of users' keys an author has sent to the nodes of a region."""
    sent = (envelope for node in region(network, name) for envelope in batches(author, node))
    return sum(not change.key.startswith(b"\0") for envelope in sent for change in envelope.changes)


def write(network: Network, author: Node, count: int, name: bytes, pause: float = 0.003) -> dict[bytes, bytes]:
    written = {}
    for number in range(count):
        key = b"%s-%d" % (name, number)
        written[key] = b"%d" % number
        author.set(key, written[key])
        network.run(pause)
    return written


def ready(**options: object) -> tuple[Network, Node, dict[bytes, bytes]]:
    """A node of eu, which holds everything, and five of us, to which its log is relayed; what it has written."""
    network = cluster({"us": 5, "eu": 1}, **options)  # type: ignore[arg-type]
    author = network.nodes["eu-a"]
    written = write(network, author, 20, b"first")
    network.run_until(lambda: exact(network, written))
    first = gateway(network, author, "us")
    for node in region(network, "us"):
        assert receiver_of(node, author).route is (Route.RELAYING if node is first else Route.RELAYED)
    return network, author, written


@pytest.mark.slow
def test_a_change_crosses_once_and_is_acknowledged_by_each_node_at_once() -> None:
    network, author, written = ready()
    before = crossings(network, author, "us")
    written |= write(network, author, 100, b"second")
    assert network.run_until(lambda: exact(network, written)) < 0.1
    assert crossings(network, author, "us") == before + 100
    token = author.wait(author.set(b"last", b""), 1, None)
    assert network.run_until(lambda: token in author.resolved) < 0.2
    network.run(0.2)
    for status in author.replicator.statuses(network.now):
        assert (status["lag_changes"], status["lag_seconds"], status["resyncing"]) == (0, 0.0, False)
    assert author.replicator.drained()
    assert all(errors(node) == {} for node in network.nodes.values())


@pytest.mark.slow
def test_what_a_peer_lacks_is_known_although_its_stream_stands_still() -> None:
    network, author, _ = ready()
    network.run(1.5)
    for node in region(network, "us"):
        network.cut(author.name, node.name)
    network.run(0.5)
    write(network, author, 10, b"lost", 0.1)
    for status in author.replicator.statuses(network.now):
        assert status["lag_changes"] in (10, 11)  # and a report, perhaps
        assert 0.9 < status["lag_seconds"] < 1.1
    assert not author.replicator.drained()


@pytest.mark.slow
def test_another_node_relays_when_the_gateway_dies() -> None:
    network, author, written = ready()
    before = crossings(network, author, "us")
    first = gateway(network, author, "us")
    written |= write(network, author, 50, b"before")
    first.halt()
    written |= write(network, author, 100, b"during")
    others = [node for node in region(network, "us") if node is not first]
    second = gateway(network, author, "us")
    assert [receiver_of(node, author).route for node in others].count(Route.RELAYED) == 3
    assert receiver_of(second, author).route is Route.RELAYING
    # What was on its way when the gateway changed goes to each of them.
    assert 150 <= crossings(network, author, "us") - before < 300
    first.boot()
    written |= write(network, author, 100, b"after")
    network.run_until(lambda: exact(network, written), seconds=10.0)
    assert receiver_of(first, author).route is Route.RELAYING
    assert 250 <= crossings(network, author, "us") - before < 550
    assert all(errors(node).get("gap", 0) == 0 for node in network.nodes.values())


@pytest.mark.slow
def test_a_gateway_that_does_not_reach_the_author_is_got_round() -> None:
    network, author, written = ready()
    first = gateway(network, author, "us")
    network.cut(author.name, first.name)
    written |= write(network, author, 10, b"cut")
    others = [node for node in region(network, "us") if node is not first]

    def there() -> bool:
        return all(node.store.applied[author.store.origin] >= author.store.last_timestamp for node in others)

    assert network.run_until(there) < 8.0
    # From then on they get everything at once, from the author.
    written |= write(network, author, 10, b"still cut")
    assert network.run_until(there) < 0.5
    network.heal(author.name, first.name)
    network.run_until(lambda: exact(network, written) and not first.replicator.monitor.graph.lost, seconds=20.0)
    written |= write(network, author, 10, b"healed", 0.2)
    before = crossings(network, author, "us")
    written |= write(network, author, 10, b"once")
    network.run_until(lambda: exact(network, written))
    assert crossings(network, author, "us") == before + 10


@pytest.mark.slow
def test_a_broken_link_between_sharded_regions_is_reported() -> None:
    network = cluster({"us": 4, "eu": 4, "ap": 1})
    network.run(10.0)

    def missing_links():
        return {
            name: found for name, node in network.nodes.items() if (found := node.replicator.membership.missing_links())
        }

    assert missing_links() == {}
    network.cut("us-a", "eu-b")
    network.cut("us-a", "ap-a")  # its neighbours can pass that log on
    network.run(15.0)
    assert missing_links() == {"us-a": ["eu/eu-b-0"], "eu-b": ["us/us-a-0"]}
    network.heal("us-a", "eu-b")
    network.run_until(lambda: not missing_links())


@pytest.mark.slow
def test_what_waited_for_a_whole_region_crosses_once() -> None:
    network, author, written = ready()
    before = crossings(network, author, "us")
    for node in region(network, "us"):
        network.cut(author.name, node.name)
    network.run(20.0)
    written |= write(network, author, 500, b"backlog", 0.0)
    for node in region(network, "us"):
        network.heal(author.name, node.name)
    network.run_until(lambda: exact(network, written), seconds=30.0)
    assert (
        500 <= crossings(network, author, "us") - before < 700
    )  # what a node gets while others connect may come twice


@pytest.mark.slow
def test_a_node_that_was_away_gets_from_the_author_what_is_not_relayed_any_more() -> None:
    network, author, written = ready()
    away = next(node for node in region(network, "us") if node is not gateway(network, author, "us"))
    away.halt()
    written |= write(network, author, 100, b"missed")
    away.boot()
    # Nothing more is written that could show a gap.
    network.run_until(lambda: exact(network, written), seconds=3.0)


@pytest.mark.slow
def test_a_neighbour_that_takes_nothing_is_left_out_and_gets_it_from_the_author() -> None:
    network, author, written = ready(settings=ReplicationSettings(window_bytes=2000))
    first = gateway(network, author, "us")
    slow = next(node for node in region(network, "us") if node is not first)
    network.heal(first.name, slow.name, 1.0)
    written |= write(network, author, 200, b"much", pause=0.01)
    assert messages(first, Relayed)
    assert first.replicator.statistics()["relays_left_out"] > 0
    network.run_until(lambda: exact(network, written), seconds=10.0)


def test_only_nodes_of_the_region_relay_and_nobody_takes_more_than_it_was_sent() -> None:
    network, author, _ = ready()
    one, other = network.nodes["us-a"], network.nodes["us-b"]
    link = next(peer.sender for peer in author.replicator.peers if peer.node == one.identity.node)
    assert link is not None
    frame = link.session.encode(Relayed(3, b"", 0, 1, b""))
    author.perform([SendFrame(link.session.connection, frame)])
    session = receiver_of(other, one).session
    other.perform([SendFrame(session.connection, session.encode(Taken(1 << 40)))])
    network.run(0.03)
    assert errors(one)["illegal_message"] == 2


@pytest.mark.soak
@pytest.mark.parametrize("seed", seeds(6, 3))
def test_after_any_storm_each_node_has_the_keys_of_its_partitions(seed: int) -> None:
    network = cluster({"us": 4, "eu": 4}, seed=seed, fragment=True)
    rng, names, written = network.rng, list(network.nodes), {}
    cut: set[tuple[str, str]] = set()
    for number in range(40):
        match rng.randrange(6):
            case 0:
                victim = network.nodes[rng.choice(names)]
                victim.halt() if victim.up else victim.boot()
            case 1:
                pair = tuple(rng.sample(names, 2))
                network.cut(*pair)
                cut.add(pair)
            case 2 if cut:
                network.heal(*cut.pop())
            case 3:
                network.break_connections(*rng.sample(names, 2))
        for _ in range(3):
            key = b"k%d" % rng.randrange(50)
            able = [node for name in ("us", "eu") for node in holders(network, key, name) if node.up]
            if able:
                written[key] = b"%d" % number
                rng.choice(able).set(key, written[key])
                network.run(0.001)
        network.run(rng.choice((0.01, 0.3, 3.0)))
    for pair in cut:
        network.heal(*pair)
    for node in network.nodes.values():
        if not node.up:
            node.boot()
    network.run_until(lambda: exact(network, written), seconds=60.0)
    for node in network.nodes.values():
        assert node.failure is None
        assert {"gap", "illegal_message", "bad_batch"}.isdisjoint(errors(node))


def test_damage_that_a_relayed_batch_meets_does_not_end_the_link_to_the_gateway(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    network, author, _ = ready()
    first = gateway(network, author, "us")
    node = next(each for each in region(network, "us") if each is not first)
    link, missed = receiver_of(node, first), node.replicator.statistics()["relays_missed"]

    def damaged(_batch: bytes) -> None:
        raise CorruptionError("1.table: damaged", path="1.table")

    monkeypatch.setattr(node.store, "apply_batch", damaged)
    # Of an author to which the node has no link.
    relayed = Relayed(999, node.replicator.membership.wanted(), 1, 1, b"batch")
    sender = next(peer.sender for peer in first.replicator.peers if peer.node == node.identity.node)
    assert sender is not None
    first.perform([SendFrame(sender.session.connection, sender.session.encode(relayed))])
    network.run(0.03)
    assert node.replicator.statistics()["relays_missed"] == missed + 1
    assert (errors(node), receiver_of(node, first)) == ({}, link)
