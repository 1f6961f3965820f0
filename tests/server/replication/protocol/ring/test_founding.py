"""A new region begins with replica groups, and an existing one keeps its first ring."""

import pytest

from everwrite.api.database import open_database
from everwrite.server.common.placement.replica_groups import grouped_ring
from everwrite.server.common.placement.ring import RingNode, bitmap_of, initial_ring
from everwrite.server.common.placement.spares import whole_ring
from everwrite.server.common.settings.config import NodeConfig, Peer
from everwrite.server.replication.protocol.protocol import Identity
from everwrite.server.replication.protocol.reports import announce_origin
from everwrite.server.replication.protocol.ring.founding import NEWS_SECONDS, PATIENCE_SECONDS, Founding
from everwrite.server.replication.protocol.ring.membership import RingSetup
from everwrite.server.replication.protocol.ring.ring_recovery import RingTraces
from everwrite.server.replication.protocol.ring.ring_setup import ring_setup
from everwrite.server.replication.protocol.wire.messages import Hello
from tests.support.replication import Network, RingMemory, errors

PARTITIONS = 16
NAMES = [f"us-{letter}" for letter in "abcd"]
EARLIER = initial_ring("us", [RingNode(f"{name}-0") for name in NAMES], PARTITIONS, 2)
GROUPED = grouped_ring(EARLIER)


def region(started, setups=None):
    """A network in which the nodes `started` run; those that `setups` does not name are new."""
    network = Network()
    network.region_of = dict.fromkeys(NAMES, "us")

    def setup(node):
        initial, founding = (setups or {}).get(node.name, (EARLIER, GROUPED))
        return RingSetup(initial, PARTITIONS, node.ring_memory, founding=founding, version=RingMemory())

    network.ring_setup = setup
    for name in started:
        start(network, name)
    network.run(1.0)
    return network


def start(network, name):
    network.add(name, [other for other in NAMES if other != name])


def rings(network):
    return [node.replicator.membership.ring for node in network.nodes.values()]


def test_new_nodes_form_groups_once_all_have_met():
    assert rings(region(NAMES)) == [GROUPED] * 4


@pytest.mark.slow
def test_a_majority_waits_for_a_node_that_may_have_the_ring():
    network = region(NAMES[:3], {"us-d": (EARLIER, None)})
    network.run(2 * PATIENCE_SECONDS)
    assert rings(network) == [None] * 3
    start(network, "us-d")
    network.run(7.0)
    assert rings(network) == [EARLIER] * 4


def test_founders_wait_for_other_regions():
    founding = Founding("us-a-0", GROUPED, EARLIER, ["us", "eu"])
    for name in NAMES[1:]:
        founding.greeted(1.0, Hello(1, "test", "us", f"{name}-0", 2, 2 << 16, 0, {}, members=("us-a-0",)))
    assert founding.due_at == 1.0 + PATIENCE_SECONDS
    founding.greeted(2.0, Hello(1, "test", "eu", "eu-0", 3, 3 << 16, 0, {}))
    assert (founding.due_at, founding.ring) == (2.0 + NEWS_SECONDS, GROUPED)


def test_a_rebuilt_region_gets_its_first_ring_from_another_region():
    network = region([], {"eu": (initial_ring("eu", [RingNode("eu-0")], PARTITIONS, 1), None)})
    network.region_of["eu"] = "eu"
    network.add("eu", NAMES)
    network.nodes["eu"].replicator.membership.adopt(network.now, EARLIER)
    network.add("us-a", [*NAMES[1:], "eu"])
    network.run(2.0)
    assert rings(network)[1] == EARLIER


def remembering(network, name, peers, ring=EARLIER):
    """Start a region of one node, which remembers `ring`."""
    network.region_of[name] = name
    network.add(name, peers)
    membership = network.nodes[name].replicator.membership
    membership.adopt(network.now, ring)
    return membership


def founded_while_cut_off():
    alone = {name: (initial_ring(name, [RingNode(f"{name}-0")], PARTITIONS, 1), None) for name in ("eu", "ap")}
    network = region([], alone)
    network.region_of["eu"] = "eu"
    for name in NAMES:
        network.add(name, [*(other for other in NAMES if other != name), "eu"])
    network.run(PATIENCE_SECONDS + 2)
    assert rings(network) == [GROUPED] * 4
    return network


@pytest.mark.slow
def test_a_region_that_was_rebuilt_while_cut_off_replaces_the_ring_that_others_remember():
    network = founded_while_cut_off()
    network.region_of["ap"] = "ap"
    eu = remembering(network, "eu", [*NAMES, "ap"])
    network.run(7.0)
    ap = remembering(network, "ap", ["eu"])
    network.run(7.0)
    assert eu.ring_of("us") == ap.ring_of("us") == GROUPED
    assert rings(network)[:4] == [GROUPED] * 4
    assert not any("region_mismatch" in errors(node) for node in network.nodes.values())


@pytest.mark.slow
def test_a_remembered_ring_of_other_settings_is_not_replaced():
    network = founded_while_cut_off()
    ring = initial_ring("us", EARLIER.nodes.values(), PARTITIONS, 3)
    eu = remembering(network, "eu", NAMES, ring)
    network.run(7.0)
    assert eu.ring_of("us") == ring
    assert "region_mismatch" in errors(network.nodes["eu"])


def test_founders_wait_for_a_node_that_has_disconnected_since_its_hello():
    founding = Founding("us-a-0", GROUPED, EARLIER, ["us"])
    for name in NAMES[1:]:
        founding.greeted(1.0, Hello(1, "test", "us", f"{name}-0", 2, 2 << 16, 0, {}, members=("us-a-0",)))
    assert founding.next_time(GROUPED.data_nodes()) == 1.0
    assert founding.next_time(GROUPED.data_nodes()[:-1]) is None


def test_nodes_that_have_lost_their_ring_do_not_count_as_new():
    network = region(NAMES, dict.fromkeys(NAMES[2:], (None, None)))
    network.run(PATIENCE_SECONDS)
    assert rings(network) == [None] * 4


def test_a_waiting_node_refuses_a_first_ring_of_other_settings():
    other = initial_ring("us", EARLIER.nodes.values(), PARTITIONS, 3)
    network = region(NAMES[:2], {"us-b": (other, None)})
    assert rings(network) == [None, other]
    assert "region_mismatch" in errors(network.nodes["us-a"])


@pytest.mark.parametrize("ring", [EARLIER, GROUPED])
def test_the_data_shows_the_layout_of_a_lost_ring_file(ring):
    traces = RingTraces(1, {"us-a-0": bitmap_of(ring.holdings("us-a-0"), PARTITIONS)})
    assert traces.layout_of(EARLIER) == ring


@pytest.mark.parametrize("past", ["none", "waited", "ran", "has keys"])
@pytest.mark.parametrize(("spread", "layout"), [(True, grouped_ring), (False, whole_ring)])
def test_only_a_new_directory_waits(past, spread, layout, tmp_path):
    peers = tuple(Peer("local", f"h:{n}", f"n{n}") for n in range(1, 6))
    config = NodeConfig(data=tmp_path, peers=peers, spread=spread)
    with open_database(tmp_path, durability="os") as store:
        if past == "waited":
            ring_setup(config, store)
        if past == "has keys":
            store[b"key"] = b"value"
        elif past != "none":
            announce_origin(store, Identity("everwrite", "local", "local-0"))
        setup = ring_setup(config, store)
    assert not setup.initial.grouped
    assert setup.founding == (layout(setup.initial) if past in ("none", "waited") else None)
    assert setup.initial.sharded == (spread or setup.founding is not None)
