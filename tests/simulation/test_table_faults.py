"""Damaged tables heal in the simulator, amid crashes, partitions, elections and ring changes."""

import pytest

from everwrite.bindings.access import keep_system_resident
from everwrite.crdt.clock import covers
from everwrite.server.replication.protocol.protocol import State
from tests.simulation.harness.disks import DATA
from tests.simulation.harness.runner import run_covering, run_seeds
from tests.simulation.harness.storage_faults import FAULTS, table_paths
from tests.simulation.scenarios.lease_region import KEY, Region
from tests.simulation.scenarios.table_faults import TableScenario
from tests.support.sampling import seed_range
from tests.support.small_parts import use_small_parts

MODES = pytest.mark.parametrize("mode", ["tables", "tables-transactions"])


def some_run_has(mode, event):
    """Runs seeds until one has the event, since any change of the protocol changes what a seed meets."""
    runs = (run_seeds(mode, "engine", [seed]) for seed in range(1, 10))
    return any(count and event in what for counts in runs for what, count in counts.items())


@pytest.mark.slow
@MODES
def test_histories_are_correct_with_damaged_tables(mode):
    assert some_run_has(mode, "repaired from")


@pytest.mark.soak
def test_histories_are_correct_when_every_collection_travels_in_parts(monkeypatch):
    use_small_parts(monkeypatch, 20)
    assert some_run_has("tables-transactions", "repaired from peers")


@pytest.mark.soak
@MODES
def test_histories_are_correct_with_damaged_tables_in_many_runs(mode):
    events = (
        "open stores repaired from peers",
        "closed stores repaired from peers",
        *map("table: {}".format, FAULTS),
    )

    def rarely_replaces(counts):
        return counts["replaced stores with keys"] <= counts["closed stores repaired from peers"] / 10

    assert rarely_replaces(run_covering(mode, seed_range(100), events, rarely_replaces))


@pytest.mark.soak
def test_a_closed_store_is_repaired_while_the_surveys_of_its_peers_wait_for_it():
    region = Region(4, scenario_type=TableScenario)
    assert region.incr(region.leader) == 1
    region.wait(1.0)
    node = region.leader
    # Otherwise the lost tables would have the only copy of the node's last report.
    while not all(covers(peer.store.applied, node.store.applied) for peer in node.peers):
        region.wait(0.01)
    node.store.compact(keep_log=False)
    node.crash()
    for path in table_paths(node.disk.files, DATA):
        node.disk.files.remove(path)
    for peer in node.peers:
        peer.replicator.membership.unverified = peer.replicator.membership.filled
    away = next(each for each in region.scenario.holders(KEY) if each is not node)
    region.network.cut(node, away)
    assert not node.repair()
    region.network.heal(node, away)
    assert any(node.repair() for _ in range(5))  # connections break at random
    node.start()
    assert node.store.get_many([KEY]) == [b"1"]


@pytest.mark.slow
@pytest.mark.parametrize("transfer", ["pulls", "resyncs"])
def test_a_transfer_of_states_keeps_its_link_while_a_table_is_unreadable(transfer):
    region = Region(3)
    source, (other, behind) = region.leader, region.followers
    for node in source, other:
        region.network.cut(node, behind)
    behind.crash()
    region.wait(1.0)  # its peers admit the next process once this one has been silent for a lease
    # The removal builds on a write that `behind` cannot get from its origin.
    for member in b"a", b"b":
        other.store.set(b"set").add(member)
    other.perform(other.replicator.local_write(other.enter()))
    region.wait(0.2)
    source.store.set(b"set").discard(b"a")
    source.perform(source.replicator.local_write(source.enter()))
    region.wait(0.2)
    keep_system_resident(source.store.database)
    assert source.store.maintenance.reclaim_space(truncate_log=transfer == "resyncs")
    source.disk.files.fail("read", path=".table", times=-1)
    region.network.heal(source, behind)
    behind.start()
    region.wait(0.5)
    [peer] = (peer for peer in behind.replicator.peers if peer.node == source.identity.node)
    link = peer.receiver
    region.wait(1.5)
    assert getattr(link, transfer)
    assert not behind.store.set(b"set")
    source.disk.heal()
    region.wait(1.5)
    assert set(behind.store.set(b"set")) == {b"b"}
    assert peer.receiver is link


@pytest.mark.slow
def test_a_resync_keeps_its_link_while_its_receiver_has_an_unreadable_table():
    region = Region(3)
    source, (other, behind) = region.leader, region.followers
    # Far from the system entries, whose blocks are cached.
    source.store.put_many((b"a%03d" % number, region.world.random.randbytes(1000)) for number in range(400))
    assert region.incr(source) == 1
    region.wait(0.5)
    assert behind.store.maintenance.reclaim_space(truncate_log=True)
    for node in source, other:
        region.network.cut(node, behind)
    behind.crash()
    region.wait(1.0)  # its peers admit the next process once this one has been silent for a lease
    source.store.put(KEY, b"2")
    source.perform(source.replicator.local_write(source.enter()))
    region.wait(0.2)
    assert source.store.maintenance.reclaim_space(truncate_log=True)
    region.network.heal(source, behind)
    behind.disk.may_be_damaged = True
    behind.start()
    keep_system_resident(behind.store.database)
    behind.disk.files.fail("read", path=".table", times=-1)
    region.wait(0.5)
    [peer] = (peer for peer in behind.replicator.peers if peer.node == source.identity.node)
    link = peer.receiver
    region.wait(1.0)
    assert link.resyncs == 1
    assert link.dependency is not None
    assert link.session.state.in_resync
    behind.disk.heal()
    region.wait(1.0)
    assert behind.store.get_many([KEY]) == [b"2"]
    assert (peer.receiver, link.resyncs, link.session.state) == (link, 1, State.STREAMING)
