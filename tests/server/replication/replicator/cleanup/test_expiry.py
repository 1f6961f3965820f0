"""Expired keys while a node is away: what is freed, what waits, and that extensions hold."""

from random import Random

import pytest

from everwrite.bindings.expired_keys import count_expired
from everwrite.integrity.table_repair import ALL_LEAVES, leaf_bitmap
from everwrite.server.replication.protocol.wire.codec import encode_frame
from everwrite.server.replication.protocol.wire.messages import Refetch
from everwrite.server.replication.replicator.cleanup.absence import Absence
from tests.support import native
from tests.support.bootstrap import FillingNetwork
from tests.support.sampling import seeds

VALUE = b"v" * 100


def region(count=3):
    network = FillingNetwork(count, count)

    def expire():
        for node in network.alive():
            node.store.set_time(node.clock_ms())
            node.perform(node.replicator.expire(network.now, 5)[1])

    network.every(0.25, expire)
    network.run(3)
    return network, *network.alive()


def put(node, key, seconds):
    node.store.put(key, VALUE, ttl=seconds)
    node.call("local_write")


def extend(node, key):
    alive = key in node.store
    if alive:
        native.expire_at(node.store, key, node.clock_ms() + 3_600_000)
        node.call("local_write")
    return alive


def cut(network, node, *others):
    for other in others:
        network.cut(node.name, other.name)
        network.break_connections(node.name, other.name)
    network.run(1)


def keys_after_healing(network):
    nodes = network.alive()
    for one in nodes:
        for other in nodes:
            network.heal(one.name, other.name, 0.001)
    network.run(25)
    assert len({node.store.digest() for node in nodes}) == 1
    return dict(nodes[0].store.items())


@pytest.mark.slow
def test_only_keys_that_the_absent_node_never_had_are_freed():
    network, a, b, c = region()
    for key in (b"extended", b"overwritten", b"left"):
        put(a, key, 5)
    network.run(1)
    cut(network, c, a, b)
    put(a, b"overwritten", 2)
    a.store.put(b"number", b"1", ttl=1)
    for number in range(20):
        put(a, b"new%d" % number, 1 + number % 5)
    network.run(0.5)
    assert all([extend(c, b"extended"), extend(c, b"overwritten"), extend(b, b"new0")])
    network.run(14)
    for node in (a, b):
        assert (node.store.key_count(), count_expired(node.store, 0)[0][0]) == (5, 4)
        assert node.replicator.expiry.waits_for(node.store) == ["us/us-c-0"]
    applied = a.store.applied
    network.run(4)
    assert a.store.applied == applied, "idle nodes stop reporting"
    # The absent node has extended only the value that was overwritten.
    assert keys_after_healing(network) == dict.fromkeys([b"extended", b"new0"], VALUE)
    assert (a.store.key_count(), count_expired(a.store)[1], a.replicator.expiry.waits_for(a.store)) == (2, 0, [])


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("reason", ["linked to another node", "not a minority", "an older release", "a restart"])
def test_nothing_is_freed_without_proof(reason):
    network, a, b, *away = region(4 if reason == "not a minority" else 3)
    if reason == "an older release":
        b.replicator._reporter._absent = dict
    for node in away:
        cut(network, node, *([a] if reason == "linked to another node" else [a, b]))
    if reason == "a restart":
        b.restart(crash=False)
        network.run(2)
    put(a, b"key", 1)
    for _ in range(12):
        network.run(0.5)
        assert a.replicator.expiry._unseen is None


def test_a_connection_between_two_observations_ends_an_absence():
    network, a, b, c = region()
    absence = Absence(a.replicator.membership, a.replicator.peers)
    cut(network, c, a, b)
    absence.observe(a.store)
    assert list(absence.current()) == ["us/us-c-0"]
    keys_after_healing(network)
    cut(network, c, a, b)
    assert absence.current() == {}


def test_a_refetch_ends_an_absence():
    network, a, b, c = region()
    cut(network, c, a, b)
    assert a.replicator._absence.current()
    connection, _ = a.replicator.accepted(network.now, c.identity)
    a.replicator.received(network.now, connection, encode_frame(Refetch(b"", b"\xff", leaf_bitmap(ALL_LEAVES), b"")))
    assert not a.replicator._absence.current()


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(200, 2))
def test_exactly_the_extended_keys_survive_random_partitions(seed):
    network, *nodes = region()
    random, extended = Random(seed), {}
    for node in nodes:
        node.store.repair_queue.enabled = False  # a repair would hide a premature removal
    for step in range(80):
        node, *others = random.sample(nodes, 3)
        if step % 20 == 0:
            away = node
            cut(network, node, *others[: random.choice([1, 2, 2])])
        elif step % 20 == 15 or random.random() < 0.03:
            for other in nodes:
                network.heal(away.name, other.name, 0.001)
        put(node, b"%d" % step, random.randint(1, 4))
        if extend(others[0], key := b"%d" % (step - random.randrange(5))):
            extended[key] = VALUE
        network.run(0.5)
    assert keys_after_healing(network) == extended
