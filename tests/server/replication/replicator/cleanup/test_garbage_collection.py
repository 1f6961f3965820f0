"""Nodes forget what was deleted once all of them know, by themselves."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from everwrite.crdt.clock import covers
from everwrite.server.common.placement.plan import Change
from everwrite.server.common.placement.ring import RingNode, initial_ring
from everwrite.server.replication.protocol.ring.membership import RingSetup
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.protocol.wire.messages import Pull
from everwrite.server.replication.replicator.cleanup import garbage_collection
from tests.support import native
from tests.support.bootstrap import PARTITIONS, FillingNetwork, StoreNode
from tests.support.replication import messages

KEYS = [b"key-%d" % number for number in range(50)]


def delete_all(network: FillingNetwork, by: str = "us-b", keys: Iterable[bytes] = KEYS) -> None:
    writer, deleter = network.nodes["us-a"], network.nodes[by]
    for key in keys:
        writer.set(key, b"value")
    network.run(1.0)
    for key in keys:
        del deleter.store[key]
    deleter.call("local_write")
    network.run(1.0)


def heads(node: StoreNode) -> int:
    """How many keys, deleted ones too, a node keeps something of when it has merged all."""
    node.store.compact()
    return sum(native.partition_sizes(node.store, 0)[0])


def test_a_region_forgets_what_was_deleted() -> None:
    network = FillingNetwork(3, 3)
    delete_all(network)
    assert {heads(node) for node in network.alive()} == {len(KEYS)}
    network.run(25.0)
    assert {heads(node) for node in network.alive()} == {0}
    for node in network.alive():
        assert node.replicator.statistics()["collections"] > 0
        assert node.replicator.statistics()["collection_lacking"] == 0


@pytest.mark.slow
@pytest.mark.parametrize("members", [1, 3, 4])
def test_the_horizon_rises_while_an_fsync_is_always_pending(members, monkeypatch):
    settings = ReplicationSettings(collection_interval=1.0, report_interval=0.1)
    network = FillingNetwork(members, min(members, 3), settings=settings)
    network.commit_seconds = 0.2
    call = StoreNode.call

    def call_under_load(node, name, *arguments):
        if name == "persisted":
            node.store.system_set(node.name.encode(), b"%f" % network.now, wait=False)
            node.replicator._reporter.report_clock()
        call(node, name, *arguments)

    monkeypatch.setattr(StoreNode, "call", call_under_load)
    network.write(5, b"first")
    network.run(1.0)
    written = dict(network.nodes["us-a"].store.applied)
    network.run(6.0)
    assert [covers(node.store.horizon, written) for node in network.alive()] == [True] * members


@pytest.mark.parametrize("ring_changes", [False, True])
def test_an_earlier_report_counts_only_under_the_same_ring(ring_changes, monkeypatch):
    network = FillingNetwork(3, 3, settings=ReplicationSettings(collection_interval=1.0))
    network.write(5, b"first")
    network.run(5.0)
    node = network.nodes["us-a"]
    durable = dict(node.store.applied)
    monkeypatch.setattr(garbage_collection, "durable_vector", lambda *_: durable)
    if ring_changes:
        network.change(Change(weights=(("us-b-0", 2.0),)))
        network.settle()
    network.write(5, b"second")
    network.run(5.0)
    assert len(node.replicator.expiry.collection.other_members()) == 2
    assert node.replicator.statistics()["collection_lacking"] == 2 * ring_changes


def test_a_collection_leaves_no_replication_lag_on_idle_nodes() -> None:
    network = FillingNetwork(3, 3)
    delete_all(network)
    network.run(25.0)
    for node in network.alive():
        assert node.replicator.statistics()["collections"] > 0
        node.store.commit()  # as the disk probe does every second
        assert [peer["lag_changes"] for peer in node.replicator.statuses(network.now)] == [0, 0]


def test_a_node_that_is_alone_forgets_at_once() -> None:
    network = FillingNetwork(1, 1)
    [node] = network.alive()
    for key in KEYS:
        node.set(key, b"value")
        del node.store[key]
    node.call("local_write")
    network.run(25.0)
    assert heads(node) == 0


@pytest.mark.slow
def test_who_is_away_is_waited_for() -> None:
    network = FillingNetwork(3, 3)
    away = network.nodes["us-c"]
    away.restart(crash=True)
    away.halt()
    delete_all(network)
    network.run(60.0)
    assert {heads(node) for node in network.alive()} == {len(KEYS)}
    away.restart(crash=True)
    network.run(60.0)
    delete_all(network)  # Reports follow changes only.
    network.run(60.0)
    assert {heads(node) for node in network.alive()} == {0}


def write_and_delete(network: FillingNetwork, name: bytes) -> int:
    written = network.write(20, name)
    network.run(1.0)
    for node in network.alive():
        for key in written:
            if key in node.store:
                del node.store[key]
        node.call("local_write")
    network.run(1.0)
    return len(written)


def total(network: FillingNetwork) -> int:
    return sum(heads(node) for node in network.alive())


@pytest.mark.slow
def test_nodes_that_share_the_keys_out_forget_before_and_after_the_ring_changes() -> None:
    network = FillingNetwork(4, 3)
    slow = network.nodes["us-c"]
    slow.halt()
    deleted = write_and_delete(network, b"first")
    network.run(30.0)
    assert total(network) >= 2 * deleted, "who is away was not waited for"
    slow.boot()
    network.run(45.0)
    assert total(network) == 0
    # A dead node is replaced: nobody sends its log any more, and the new one is filled.
    network.nodes["us-b"].halt()
    network.join("us-e")
    network.change(Change(replace=(("us-b-0", RingNode("us-e-0", "us-e:1")),)))
    network.settle()
    assert write_and_delete(network, b"second") > 0
    network.run(60.0)
    assert total(network) == 0


@pytest.mark.slow
def test_a_node_that_replaces_another_is_waited_for_until_it_has_all() -> None:
    network = FillingNetwork(3, 3)
    delete_all(network)
    network.run(25.0)
    assert {heads(node) for node in network.alive()} == {0}
    network.nodes["us-b"].halt()
    new = network.join("us-d")
    network.change(Change(replace=(("us-b-0", RingNode("us-d-0", "us-d:1")),)))
    network.settle()
    network.cut("us-c", "us-d")
    network.nodes["us-a"].set(b"more", b"value")
    before = [dict(node.store.horizon) for node in network.alive()]
    network.run(60.0)
    # What the new one holds doesn't follow from logs before it has compared everything with everybody.
    assert [dict(node.store.horizon) for node in network.alive()] == before
    network.heal("us-c", "us-d", 0.001)
    network.run(30.0)
    for _ in range(2):
        delete_all(network, "us-d")
        network.run(30.0)
        assert {heads(node) for node in network.alive()} == {1}
        # A restart doesn't begin with that again.
        new.restart(crash=True)
        network.run(5.0)


@pytest.mark.slow
def test_a_region_that_has_shared_its_keys_out_collects_once_each_holds_everything_again() -> None:
    network = FillingNetwork(3, 3)
    network.join("us-d")
    network.change(Change(add=(RingNode("us-d-0", "us-d:1"),)))
    network.settle()
    written = network.write(20, b"here")
    network.run(1.0)
    network.change(Change(remove=("us-b-0",)))
    network.settle()
    network.run(20.0)
    network.nodes["us-b"].halt()
    network.check(written)
    delete_all(network, "us-d", written)
    network.run(30.0)
    assert {heads(node) for node in network.alive()} == {0}


@pytest.mark.slow
def test_a_replaced_node_is_surveyed_across_regions() -> None:
    network = FillingNetwork(3, 3)
    far = initial_ring("eu", [RingNode("eu-a-0", "eu-a:1")], PARTITIONS, 1)
    network.ring_setup = lambda node: (
        RingSetup(far, PARTITIONS, node.ring_memory, node.votes, node.store)
        if node.name == "eu-a"
        else network._setup(node)
    )
    network.region_of["eu-a"] = "eu"
    network.nodes["eu-a"] = StoreNode(network, "eu-a", 9, network.members, "test", "eu")
    network.run(10.0)
    new = network.join("us-d")
    network.change(Change(replace=(("us-b-0", RingNode("us-d-0", "us-d:1")),)))
    network.run(30.0)
    network.nodes["us-b"].halt()
    delete_all(network, "eu-a")
    network.run(60.0)
    assert {heads(node) for node in network.alive()} == {0}
    # Only one of them follows the other region's node any more.
    assert new.replicator.membership.unmet == frozenset()
    near = [node for node in network.alive() if node.identity.region == "us"]
    assert sum(bool(node.status("eu")["receiving"]) for node in near) == 1


def test_members_with_other_horizons_answer_each_other_only_with_news() -> None:
    network = FillingNetwork(2, 2)
    delete_all(network)
    a, b = (network.nodes[name].store for name in ("us-a", "us-b"))
    a[b"kept"] = b"value"
    network.nodes["us-a"].call("local_write")
    network.run(25.0)
    question = a.question([b"kept", KEYS[0]])
    b.raise_horizon(b.durable_vector_now())
    assert a.horizon != b.horizon
    assert b.answer_piece(question, 1 << 20) == ([], b"")
    assert b.answer(question), "who isn't a member is told"
    b[b"kept"] = b"news"
    assert len(b.answer_piece(question, 1 << 20)[0]) == 1


@pytest.mark.slow
@pytest.mark.parametrize("history", ["sharded", "replaced", "restarted"])
def test_deletes_need_no_pulls_while_the_horizons_differ(history: str) -> None:
    network = FillingNetwork(4 if history == "sharded" else 3, 3)
    if history != "sharded":
        network.join("us-d")
        network.change(Change(add=(RingNode("us-d-0", "us-d:1"),), remove=("us-c-0",)))
        network.settle()
        network.nodes["us-c"].halt()
    writer, other = network.nodes["us-a"], network.nodes["us-d"]
    both = {("us", "us-a-0"), ("us", "us-d-0")}
    key, other_key = [key for key in KEYS if both <= {*writer.replicator.membership.holders_of(key)}][:2]
    # Each restart shifts the phase in which a node collects.
    for node in network.alive():
        network.run(2.0)
        node.restart(crash=False)
    network.run(30.0)
    ahead = 0
    for number in range(100):
        if history == "restarted" and number == 50:
            network.nodes["us-b"].restart(crash=True)
        writer.store.set(key).add(b"member")
        writer.store.delete(key)
        other.set(other_key, b"%d" % number)
        writer.call("local_write")
        network.run(0.5)
        ahead += any(not covers(node.store.horizon, writer.store.horizon) for node in network.alive())
    assert ahead > 10
    assert not [pull for node in network.alive() for _, pull in messages(node, Pull) if pull.key[1:] in KEYS]


@pytest.mark.slow
def test_a_horizon_from_before_a_region_joined_saves_it_no_pull() -> None:
    network = FillingNetwork(2, 2, settings=ReplicationSettings(collection_interval=1.0))
    writer = network.nodes["us-a"]

    def add_to_all(member: bytes) -> None:
        for key in KEYS:
            writer.store.set(key).add(member)
        writer.call("local_write")
        network.run(5.0)

    add_to_all(b"old")
    network.nodes["us-b"].halt()  # keeps the surveys pending
    ring = initial_ring("eu", [RingNode("eu-a-0", "eu-a:1")], PARTITIONS, 1)
    network.ring_setup = lambda node: RingSetup(
        ring if node.name == "eu-a" else None, PARTITIONS, node.ring_memory, node.votes, node.store
    )
    network.region_of.update({"eu-a": "eu", "eu-b": "eu"})
    network.heal("eu-a", "eu-b", 0.001)
    source = network.nodes["eu-a"] = StoreNode(network, "eu-a", 8, ["us-a", "us-b"], "test", "eu")
    network.run_until(lambda: any(peer.origin for peer in source.replicator.peers))
    network.cut("eu-a", "us-a")
    network.break_connections("eu-a", "us-a")
    joiner = network.nodes["eu-b"] = StoreNode(network, "eu-b", 9, ["us-a", "us-b", "eu-a"], "test", "eu")
    network.run(5.0)
    source.perform(source.replicator.change_ring(network.now, Change(add=(RingNode("eu-b-0", "eu-b:1"),)))[1])
    network.run(20.0)
    assert joiner.figures()["filled"] > heads(joiner) == 0
    assert joiner.store.system_items(b"horizon/")

    add_to_all(b"new")
    network.heal("eu-a", "us-a")
    network.nodes["us-b"].boot()
    network.run(90.0)
    assert {frozenset(writer.store.set(key)) for key in KEYS} == {frozenset((b"old", b"new"))}


@pytest.mark.slow
@pytest.mark.parametrize("ahead", ["us-a", "us-b", "us-c"])
def test_a_rebalance_copies_each_key_once_although_the_horizons_differ(ahead: str) -> None:
    network = FillingNetwork(3, 3, settings=ReplicationSettings(collection_interval=10_000.0))
    written = network.write(100, b"key")
    network.run(5.0)
    stores = [node.store.store_id for node in network.alive()]
    assert network.nodes[ahead].store.collect(stores).horizon
    joiner = network.join("us-d")
    network.change(Change(add=(RingNode("us-d-0", "us-d:1"),)))
    network.settle()
    network.run_until(lambda: joiner.replicator.filling.survey_left() is None)
    network.check(written)
    assert sum(node.replicator.statistics()["reconciliation_keys"] for node in network.alive()) == len(joiner.store)
