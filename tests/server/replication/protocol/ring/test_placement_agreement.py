"""Which placement rule a node starts with, and how the nodes of a cluster come to share one."""

from __future__ import annotations

from typing import Any

import pytest

from everwrite.crdt.placement import WHOLE_KEY, PlacementRule
from everwrite.errors import ConfigError
from everwrite.replica.identity import PlacementState
from everwrite.replica.sharding.placement_switch import set_placement
from everwrite.server.common.settings.config import NodeConfig
from everwrite.server.replication.protocol.protocol import Identity
from everwrite.server.replication.protocol.reports import announce_origin
from everwrite.server.replication.protocol.ring.placement_agreement import choose_placement
from tests.support.bootstrap import BITS
from tests.support.placement import PlacedNetwork, Start
from tests.support.stores import open_store

FINAL, PROVISIONAL = PlacementState.FINAL, PlacementState.PROVISIONAL
NEW = PlacementRule(BITS), PROVISIONAL
OLD = WHOLE_KEY, FINAL
TAGGED = PlacementRule(BITS), FINAL
PINNED = PlacementRule(BITS, [b"orders:"]), FINAL
NEW_SLOTS = PlacementRule(BITS, slots=True), PROVISIONAL
SLOTS = NEW_SLOTS[0], FINAL
NEW_PINNED = PINNED[0], PROVISIONAL
NEW_PINNED_SLOTS = PlacementRule(BITS, [b"orders:"], slots=True), PROVISIONAL
PINNED_SLOTS = NEW_PINNED_SLOTS[0], FINAL
SHARDED = ["us-a", "us-b", "us-c", "us-d"]


def rules(network: PlacedNetwork) -> set[Start]:
    return {(node.store.placement, node.store.identity.placement_state) for node in network.nodes.values()}


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, NEW),
        ({"redis_cluster": True}, NEW_SLOTS),
        ({"placement": "slots"}, SLOTS),
        ({"placement": "hash-tags", "redis_cluster": True}, TAGGED),
        ({"placement": "hash-tags"}, TAGGED),
        ({"placement": "whole-key"}, OLD),
        ({"pinned_buckets": ("orders:",)}, NEW_PINNED),
        ({"pinned_buckets": ("orders:",), "placement": "hash-tags"}, PINNED),
        ({"pinned_buckets": ("orders:",), "redis_cluster": True}, NEW_PINNED_SLOTS),
        ({"pinned_databases": (0, 3)}, (PlacementRule(BITS, [b"\0ew.db\0\0", b"\0ew.db\0\3"]), PROVISIONAL)),
    ],
)
def test_a_new_store_follows_the_settings(settings: dict[str, Any], expected: Start) -> None:
    store = open_store(1)
    choose_placement(NodeConfig(partitions=1 << BITS, **settings), store)
    assert (store.placement, store.identity.placement_state) == expected


def test_a_store_that_a_node_has_used_keeps_its_rule() -> None:
    store = open_store(1)
    announce_origin(store, Identity("test", "us", "a"))
    choose_placement(NodeConfig(), store)
    choose_placement(NodeConfig(redis_cluster=True), store)
    for settings in ({"placement": "slots"}, {"placement": "hash-tags"}, {"pinned_buckets": ("a",)}):
        with pytest.raises(ConfigError, match=r"places keys by whole-key, but .* ring migrate"):
            choose_placement(NodeConfig(**settings), store)
    assert (store.placement, store.identity.placement_state) == OLD


def test_invalid_pins_and_unfinished_migrations_stop_the_start() -> None:
    store = open_store(1)
    with pytest.raises(ConfigError, match="pinned_buckets: the whole-key rule cannot pin"):
        choose_placement(NodeConfig(placement="whole-key", pinned_buckets=("a",)), store)
    for state in (PlacementState.EXPORTED, PlacementState.IMPORTING):
        set_placement(store, WHOLE_KEY, state)
        with pytest.raises(ConfigError, match="migration is unfinished"):
            choose_placement(NodeConfig(), store)


def test_a_new_cluster_settles_on_hash_tags_once_every_member_has_agreed() -> None:
    network = PlacedNetwork(dict.fromkeys(["us-a", "us-b", "us-c"], NEW), late="us-c")
    network.run(1.0)
    assert rules(network) == {NEW}
    network.start("us-c")
    network.run(1.0)
    assert rules(network) == {TAGGED}


@pytest.mark.slow
@pytest.mark.parametrize("existing", [OLD, PINNED], ids=["whole-key", "pinned"])
def test_a_new_sharded_region_adopts_the_rule_of_the_cluster(existing: Start) -> None:
    network = PlacedNetwork(dict.fromkeys(SHARDED, NEW) | {"eu-a": existing}, late="eu")
    network.run(1.0)
    assert rules(network) == {NEW}
    first = network.start("eu-a")
    keys = [b"orders:{%d}" % n for n in range(30)] + [b"{%d}" % n for n in range(30)]
    for key in keys:
        first.set(key, b"value")
    network.run(3.0)
    assert rules(network) == {existing}
    for node in network.nodes.values():
        held = node.replicator.membership.holdings()
        assert node.keys().keys() == {key for key in keys if existing[0].partition_of(key, BITS) in held}
        assert not node.errors()


@pytest.mark.parametrize(
    ("starts", "settled"),
    [((NEW_SLOTS,) * 3, SLOTS), ((NEW_SLOTS, NEW, NEW_SLOTS), TAGGED), ((NEW, NEW, SLOTS), SLOTS)],
)
def test_provisional_slots_last_only_if_all_nodes_have_them(starts: tuple[Start, ...], settled: Start) -> None:
    network = PlacedNetwork(dict(zip(("us-a", "eu-a", "ap-a"), starts, strict=True)))
    network.run(5.0)
    assert rules(network) == {settled}


@pytest.mark.parametrize(
    ("starts", "settled"),
    [
        ((NEW_PINNED, PINNED_SLOTS), PINNED_SLOTS),
        ((NEW_PINNED_SLOTS, PINNED), PINNED),
        ((NEW_PINNED_SLOTS, NEW_PINNED_SLOTS), PINNED_SLOTS),
        ((NEW_PINNED_SLOTS, NEW_PINNED), PINNED),
        ((NEW_PINNED_SLOTS, NEW), PINNED_SLOTS),
        ((NEW_SLOTS, NEW_PINNED), PINNED),
    ],
)
def test_pins_in_the_settings_leave_the_rest_of_the_rule_open(starts: tuple[Start, ...], settled: Start) -> None:
    network = PlacedNetwork(dict(zip(("us-a", "eu-a"), starts, strict=True)))
    network.run(5.0)
    assert rules(network) == {settled}


@pytest.mark.parametrize("other", [OLD, SLOTS, (PlacementRule(BITS, [b"orders:", b"users:"]), FINAL)])
def test_a_node_with_pins_adopts_no_rule_with_other_pins(other: Start) -> None:
    network = PlacedNetwork({"us-a": NEW_PINNED, "eu-a": other})
    network.run(2.0)
    assert rules(network) == {NEW_PINNED, other}
    assert network.nodes["us-a"].errors() == {"placement_mismatch"}


@pytest.mark.slow
def test_a_new_region_with_slots_does_not_split_a_provisional_cluster() -> None:
    network = PlacedNetwork(dict.fromkeys([*SHARDED, "eu-a"], NEW) | {"ap-a": NEW_SLOTS}, late="ap")
    network.run(1.0)
    for node in network.nodes.values():
        node.set(b"early", b"value")
    network.start("ap-a")
    network.run(5.0)
    assert rules(network) == {TAGGED}


@pytest.mark.slow
def test_a_sharded_node_with_keys_does_not_adopt_slots() -> None:
    network = PlacedNetwork(dict.fromkeys(SHARDED, NEW) | {"eu-a": SLOTS}, late="eu")
    network.run(1.0)
    for node in network.nodes.values():
        node.set(b"early", b"value")
    network.start("eu-a")
    network.run(2.0)
    assert rules(network) == {NEW, SLOTS}


def test_a_node_with_all_partitions_adopts_a_rule_and_keeps_its_tagged_keys() -> None:
    network = PlacedNetwork({"us-a": NEW, "eu-a": OLD}, late="eu")
    network.nodes["us-a"].set(b"{tag}early", b"value")
    other = network.start("eu-a")
    network.run(2.0)
    assert rules(network) == {OLD}
    assert other.keys() == {b"{tag}early": b"value"}
    assert other.store.digest_leaves() == network.nodes["us-a"].store.digest_leaves()


@pytest.mark.slow
def test_a_sharded_node_with_tagged_keys_refuses_to_misplace_them() -> None:
    network = PlacedNetwork(dict.fromkeys(SHARDED, NEW) | {"eu-a": OLD}, late="eu")
    network.run(1.0)
    for node in network.nodes.values():
        node.set(b"{tag}early", b"value")
    other = network.start("eu-a")
    network.run(2.0)
    assert rules(network) == {NEW, OLD}
    assert network.nodes["us-a"].errors() == {"placement_mismatch"}
    assert not other.keys()


@pytest.mark.parametrize("other", [OLD, PINNED], ids=["whole-key", "pinned"])
def test_nodes_with_different_final_rules_exchange_nothing(other: Start) -> None:
    network = PlacedNetwork({"us-a": TAGGED, "eu-a": other})
    for node in network.nodes.values():
        node.set(node.name.encode(), b"value")
    network.run(2.0)
    for node in network.nodes.values():
        assert list(node.keys()) == [node.name.encode()]
        assert any("places keys by" in log.message and "ring migrate" in log.message for log in node.logs)


def test_a_node_with_all_keys_follows_the_number_of_partitions() -> None:
    network = PlacedNetwork({"us-a": (PlacementRule(BITS + 2, [b"orders:"]), FINAL)})
    assert rules(network) == {PINNED}
