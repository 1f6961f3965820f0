"""The migration of stopped, simulated clusters to another placement rule. Each node has its own file system."""

from __future__ import annotations

import random
from collections.abc import Iterable
from contextlib import suppress
from itertools import permutations
from pathlib import Path
from typing import Any

import pytest

from everwrite.crdt.placement import WHOLE_KEY, PlacementRule
from everwrite.errors import ConfigError, CorruptionError, StorageError
from everwrite.replica.identity import PlacementState
from everwrite.replica.repair import exchange
from everwrite.replica.repair.leaf_scan import finished, rebuild, scan_portions
from everwrite.server.common.placement.plan import Change
from everwrite.server.common.placement.ring import partitions_in
from everwrite.server.replication.protocol.ring.placement_migration import Migrated, cancel, migrate
from tests.support.bootstrap import BITS
from tests.support.placement import PlacedNetwork, PlacedNode

EXCHANGE = Path("/exchange")
TAGS = PlacementRule(BITS)
SHARDED = ["us-a", "us-b", "us-c", "us-d", "us-e"]


def cluster(names: Iterable[str]) -> PlacedNetwork:
    network = PlacedNetwork(dict.fromkeys(names, (WHOLE_KEY, PlacementState.FINAL)))
    network.wait_filled()
    return network


def holds(node: PlacedNode, key: bytes) -> bool:
    return node.store.placement.partition_of(key, BITS) in node.replicator.membership.holdings()


def writer(network: PlacedNetwork, key: bytes, number: int = 0) -> Any:
    """The store of one of the key's replicas."""
    replicas = [node for node in network.nodes.values() if holds(node, key)]
    return replicas[number % len(replicas)].store


def replicate(network: PlacedNetwork, seconds: float = 1.0) -> None:
    for node in network.nodes.values():
        node.store.commit()
        node.call("local_write")
    network.run(seconds)


def write(network: PlacedNetwork, round_: int) -> None:
    """Round 0 writes keys of several types; later ones change and delete them, each at another replica."""
    for n in range(12):
        string, gone, counter, members = (b"{%d}%s" % (n, name) for name in (b"string", b"gone", b"counter", b"set"))
        writer(network, string, round_)[string] = b"%d" % round_
        if round_ % 2:
            del writer(network, gone, round_)[gone]
            del writer(network, counter, round_)[counter]
        else:
            writer(network, gone, round_)[gone] = b"value"
        writer(network, counter, round_).counter(counter).increment(round_ + 1)
        writer(network, members, round_).set(members).add(b"%d" % round_, b"kept %d" % round_)
        writer(network, members, round_).set(members).discard(b"%d" % (round_ - 1))
        writer(network, b"plain%d" % n)[b"plain%d" % n] = b"value"


def check(network: PlacedNetwork, round_: int, extra: dict[bytes, Any] | None = None) -> None:
    """Every replica shows the result of the rounds up to `round_`, and no other node has anything of the keys."""
    expected = dict(extra or {})
    for n in range(12):
        expected |= {
            b"{%d}string" % n: b"%d" % round_,
            b"{%d}counter" % n: b"%d" % (round_ + 1 if round_ % 2 else 2 * round_ + 1),
            b"{%d}set" % n: {b"%d" % round_, *(b"kept %d" % each for each in range(round_ + 1))},
            b"plain%d" % n: b"value",
        } | ({} if round_ % 2 else {b"{%d}gone" % n: b"value"})
    for node in network.nodes.values():
        store = node.store
        found = {key: set(store.set(key)) if kind == "set" else store[key] for key, kind in store._keys(b"")}
        assert found == {key: value for key, value in expected.items() if holds(node, key)}, node.name
        assert all(holds(node, key) for key in finished(scan_portions(store, range(1 << 14)))[1])
        assert store.digest_leaves() == rebuild(store)


def stop(network: PlacedNetwork) -> None:
    for node in network.nodes.values():
        node.halt()
    network.run(0.5)
    for node in network.nodes.values():
        node.store.close()
        node.store = node.open_store()


def start(network: PlacedNetwork) -> None:
    for node in network.nodes.values():
        node.restart(crash=False)
    network.wait_filled()


def copy_exports(network: PlacedNetwork) -> None:
    for source, target in permutations(network.nodes.values(), 2):
        path = EXCHANGE / f"{source.identity.region}@{source.identity.node}.keys"
        if source.files.exists(path):
            target.files.mkdir(EXCHANGE)
            target.files.replace_file(path, source.files.read_file(path))


def run(network: PlacedNetwork, **options: Any) -> list[Migrated]:
    return [migrate([node.store], EXCHANGE, **options)[0] for node in network.nodes.values()]


def migrate_all(network: PlacedNetwork, **options: Any) -> None:
    stop(network)
    assert all(each.waits_for for each in run(network, **options))
    copy_exports(network)
    assert not any(each.waits_for for each in run(network, **options))


@pytest.mark.slow
@pytest.mark.parametrize("names", [SHARDED, [*SHARDED[:4], "eu-a"]], ids=["one region", "two regions"])
def test_keys_move_with_their_tombstones_and_unreplicated_updates(names: list[str]) -> None:
    network = cluster(names)
    write(network, 0)
    replicate(network)
    vectors = [node.store.applied for node in network.nodes.values()]
    stable = {origin: min(each.get(origin, 0) for each in vectors) for origin in vectors[0]}
    for node in network.nodes.values():
        node.store.raise_horizon(stable)
        node.store.compact(keep_log=True)
    write(network, 1)  # each update reaches one replica only
    tombstones = {}
    for n, node in enumerate(list(network.nodes.values()) * 8):
        key = b"{%d}only here" % n
        if holds(node, key) and WHOLE_KEY.partition_of(key, BITS) != TAGS.partition_of(key, BITS):
            node.store[key] = b"value"
            del node.store[key]
            tombstones[key] = node.store.origin, node.store.last_timestamp
    assert len({origin for origin, _ in tombstones.values()}) == len(names)
    migrate_all(network)
    for node in network.nodes.values():
        assert not partitions_in(node.store.unfilled_partitions(BITS)) & node.replicator.membership.holdings()
        for key, (origin, timestamp) in tombstones.items():
            assert not holds(node, key) or exchange.contexts(node.store, [key])[0][origin] == timestamp
    start(network)
    replicate(network)
    assert {node.store.placement for node in network.nodes.values()} == {TAGS}
    check(network, 1)
    write(network, 2)
    replicate(network)
    check(network, 2)


@pytest.mark.slow
def test_keys_move_to_their_slots_and_back() -> None:
    network = cluster(SHARDED)
    write(network, 0)
    replicate(network)
    for round_, slots in enumerate((True, False), 1):
        migrate_all(network, slots=slots)
        start(network)
        assert {node.store.placement for node in network.nodes.values()} == {PlacementRule(BITS, slots=slots)}
        write(network, round_)
        replicate(network)
        check(network, round_)


@pytest.mark.soak
def test_pins_large_keys_the_way_back_and_a_later_ring_change() -> None:
    network = cluster(SHARDED)
    write(network, 0)
    nodes = network.nodes.values()
    large = {b"%d" % n * 3000 for n in range(100, 250)}
    extra = {b"plain large": large}
    writer(network, b"plain large").set(b"plain large").add(*large)
    replicate(network)
    for round_, options in enumerate(({"pins": [b"plain"]}, {"hash_tags": False}, {}), 1):
        migrate_all(network, **options)
        start(network)
        write(network, round_)
        replicate(network)
        check(network, round_, extra)
        if "pins" in options:
            counts = [sum(key.startswith(b"plain") for key, _ in each.store._keys(b"")) for each in nodes]
            assert sorted(counts) == [0, 0, 13, 13, 13]
    first = network.nodes["us-a"]
    first.perform(first.replicator.change_ring(network.now, Change(weights=(("us-a-0", 0.2), ("us-b-0", 3.0))))[1])
    network.run(1.0)
    with pytest.raises(ConfigError, match="stopped while partitions were moving"):
        migrate([first.store], EXCHANGE, hash_tags=False)
    network.run_until(lambda: not any(n.ring.target or n.figures()["leaving"] + n.figures()["purging"] for n in nodes))
    check(network, 3, extra)


@pytest.mark.slow
def test_a_power_loss_at_any_sync_loses_nothing() -> None:
    network = cluster(SHARDED)
    write(network, 0)
    replicate(network)
    write(network, 1)
    stop(network)
    rng = random.Random(1)
    states = set()
    for _ in ("export", "import"):
        for node in network.nodes.values():
            for skip in range(100):
                node.files.fail("sync", skip=skip, times=-1)
                try:
                    migrate([node.store], EXCHANGE)
                    break
                except StorageError:
                    node.files.crash(rng)
                    node.files.heal()
                    node.store = node.open_store()
                    states.add(node.store.identity.placement_state)
            node.files.heal()
        copy_exports(network)
    assert states == set(PlacementState) - {PlacementState.PROVISIONAL}
    start(network)
    replicate(network)
    assert {node.store.placement for node in network.nodes.values()} == {TAGS}
    check(network, 1)


def test_nodes_that_hold_everything_need_no_exchange() -> None:
    network = cluster(["us-a", "us-b", "eu-a"])
    write(network, 0)
    replicate(network)
    stop(network)
    for node in network.nodes.values():
        assert migrate([node.store], None) == [Migrated("/data", str(node.identity), "hash-tags", ())]
    start(network)
    write(network, 1)
    replicate(network)
    check(network, 1)


@pytest.mark.slow
def test_a_withdrawal_binds_a_node_that_has_not_exported_and_needs_no_lost_node() -> None:
    network = cluster(SHARDED)
    write(network, 0)
    replicate(network)
    stop(network)
    first, *_ = network.nodes.values()
    missing = cancel([first.store], EXCHANGE)[0].waits_for
    with pytest.raises(ConfigError, match="is being cancelled"):
        migrate([first.store], EXCHANGE)
    assert cancel([first.store], EXCHANGE, missing[1:])[0].waits_for == missing[:1]
    assert not cancel([first.store], EXCHANGE, missing)[0].waits_for
    start(network)
    check(network, 0)


@pytest.mark.slow
def test_wrong_exports_are_refused_and_a_migration_can_be_cancelled() -> None:
    network = cluster(SHARDED)
    write(network, 0)
    replicate(network)
    stop(network)
    first, second, *_ = network.nodes.values()
    path = EXCHANGE / "us@us-b-0.keys"
    with pytest.raises(ConfigError, match="name a directory with --exchange"):
        migrate([first.store], None)
    assert run(network)[0].waits_for == tuple(f"us/{name}-0" for name in SHARDED[1:])
    outdated = second.files.read_file(path)
    assert cancel([first.store], EXCHANGE)[0].waits_for == tuple(f"us/{name}-0" for name in SHARDED[1:])
    with pytest.raises(ConfigError, match="is being cancelled"):
        migrate([first.store], EXCHANGE)
    for node in network.nodes.values():
        cancel([node.store], EXCHANGE)
    copy_exports(network)
    for node in network.nodes.values():
        [kept] = cancel([node.store], EXCHANGE)
        assert (kept.placement, kept.waits_for) == ("whole-key", ())
    start(network)
    write(network, 1)
    replicate(network)
    stop(network)

    run(network, pins=[b"other"])
    copy_exports(network)
    with pytest.raises(ConfigError, match="run the same command on every node"):
        migrate([first.store], EXCHANGE)
    for node in network.nodes.values():
        with suppress(ConfigError):
            migrate([node.store], EXCHANGE)
    copy_exports(network)
    whole = second.files.read_file(path)
    first.files.replace_file(path, outdated)
    assert migrate([first.store], EXCHANGE)[0].waits_for == ("us/us-b-0",)
    for damaged in (whole[:-8], whole[:-20] + bytes([whole[-20] ^ 1]) + whole[-19:]):
        first.files.replace_file(path, damaged)
        with pytest.raises(CorruptionError, match="copy it again"):
            migrate([first.store], EXCHANGE)
        assert first.store.placement == WHOLE_KEY
    copy_exports(network)
    migrate([first.store], EXCHANGE)
    with pytest.raises(ConfigError, match="us/us-a-0 began to import"):
        cancel([first.store], EXCHANGE)
    # The others have not heard of that, and must not start with the old rule.
    for _ in range(2):
        left = [cancel([node.store], EXCHANGE)[0].waits_for for node in network.nodes.values() if node is not first]
        copy_exports(network)
    assert set(left) == {("us/us-a-0",)}
    marker = EXCHANGE / "us@us-a-0.imported"
    for node in network.nodes.values():
        node.files.replace_file(marker, first.files.read_file(marker))
        with suppress(ConfigError):
            migrate([node.store], EXCHANGE)
    copy_exports(network)
    run(network)
    start(network)
    check(network, 1)
