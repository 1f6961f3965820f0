"""Volumes that are moved, cloned and rolled back, in the simulator."""

from contextlib import contextmanager
from copy import copy
from unittest.mock import patch

import msgspec
import pytest

from everwrite.api.database import open_database
from everwrite.bindings.discarded import LOST
from everwrite.server.common.placement.plan import Change
from everwrite.server.replication.leadership.exported_logs import PATIENCE_SECONDS
from everwrite.server.replication.leadership.replica_sets import encode_mask
from everwrite.server.replication.protocol.wire.messages import Commits, Seal, Tenure, TenureNews
from everwrite.server.replication.replicator.topology.gateways import Gateways
from tests.reference.replica import Observer
from tests.simulation.harness.disks import DATA
from tests.simulation.harness.runner import run_covering, run_seeds
from tests.simulation.scenarios.lease_region import KEY, Region
from tests.simulation.scenarios.sharded import BITS
from tests.simulation.scenarios.storage import STORE_ID_STEP, StorageNode
from tests.simulation.scenarios.volumes import (
    RESTART_SECONDS,
    VolumeScenario,
    VolumeTransactionScenario,
    ask_peers,
    put_back,
    set_place,
    take_snapshot,
)
from tests.support.sampling import seed_range

pytestmark = pytest.mark.slow
SHAPES = pytest.mark.parametrize("members", [3, pytest.param(4, marks=pytest.mark.soak)])
ROLES = pytest.mark.parametrize("role", ["leader", "follower"])
SEEDS = pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 12))])
COPIES = pytest.mark.parametrize("kind", ["copy", "backup"])


def started(members=3, durability="always"):
    """A region whose counter is 1, with the counter's leader and its two followers."""

    class Scenario(VolumeScenario):
        def make_node(self, disk):
            disk._durability = durability
            return super().make_node(disk)

    region = Region(members, scenario_type=Scenario)
    assert region.incr(region.leader) == 1
    region.wait(0.3)
    return region, region.leader, *(node for node in region.scenario.holders(KEY) if node is not region.leader)


@contextmanager
def isolated(node):
    for peer in node.peers:
        node.network.cut(node, peer)
    yield
    for peer in node.peers:
        node.network.heal(node, peer)


def assert_intact(region, count):
    region.scenario.settle()
    assert region.incr(region.leader) == count + 1
    region.scenario.check()


@pytest.mark.parametrize("mode", ["volumes", "volumes-transactions"])
def test_histories_are_correct(mode):
    # Any change of the protocol changes what a seed does, so go on to the first run with a rollback.
    assert any(run_seeds(mode, "engine", [seed])["detected rollbacks"] for seed in range(1, 20))


@pytest.mark.soak
@pytest.mark.parametrize("mode", ["volumes", "volumes-transactions"])
def test_histories_are_correct_in_many_runs(mode):
    run_covering(mode, seed_range(150), ("moves", "copies", "shown rollbacks", "detected rollbacks"))


@SHAPES
@pytest.mark.parametrize("durability", ["always", "os"])
def test_two_moved_nodes_serve_without_the_third(members, durability):
    region, leader, second, third = started(members, durability)
    third.end("stop")
    for count in (2, 3):
        for node in (leader, second):
            node.end("stop")
            set_place(node.disk.files, "7:memory")
            node.start()
        region.wait(4.0)
        assert region.incr(region.leader) == count
    assert "detected rollbacks" not in region.world.counts


@SHAPES
@ROLES
@pytest.mark.parametrize("snapshot", ["cold", "hot, then restarted", "hot and old"])
def test_a_rolled_back_replica_forms_no_majority_with_a_lagging_one(members, role, snapshot):
    region, first, second, _ = started(members)
    restored = first if role == "leader" else second
    files, _ = take_snapshot(restored, cold=snapshot == "cold")
    if snapshot == "hot, then restarted":
        restored.end("kill")
        restored.start()
    region.wait(25.0 if snapshot == "hot and old" else 4.0)
    restored.enter()
    restored.store.system_set(b"anything", b"")
    restored.perform(restored.replicator.local_write(restored.steady))
    region.wait(0.5)
    others = [node for node in region.scenario.holders(KEY) if node is not restored]
    intact, lagging = sorted(others, key=lambda node: node is not region.leader)
    lagging.crash()
    assert region.incr(region.leader) == 2
    intact.crash()
    restored.crash()
    put_back(restored, files)
    if snapshot == "cold":  # a start that meets no peer must not hide the rollback
        restored.start()
        restored.end("stop")
    for node in (restored, lagging):
        node.start()
    region.wait(4.0)
    assert region.incr(lagging) is None
    assert restored.replicator.membership._register.is_suspended()
    assert_intact(region, 2)
    region.wait(1.0)  # what it has recovered becomes durable
    assert not restored.replicator.membership._register.is_suspended()


def restore_backup(files, now_ms):
    """Replace a stopped node's directory by one from its offline backup."""
    with open_database(DATA, files=files, background=False, now_ms=now_ms) as store:
        store.backup("/backup")
    for folder in (f"{DATA}/tables", f"{DATA}/wal"):
        for name in files.listdir(folder):
            files.remove(f"{folder}/{name}")
    for folder in ("tables", "wal"):
        for name in files.listdir(f"/backup/{folder}"):
            files.replace_file(f"{DATA}/{folder}/{name}", files.read_file(f"/backup/{folder}/{name}"))
    files.replace_file(f"{DATA}/IDENTITY", files.read_file("/backup/IDENTITY"))


def replace_by_copy(node, kind):
    """Kill a node, and give it a "copy" of its directory or a restored "backup"."""
    now_ms = node.store.now_ms()
    node.end("kill")
    if kind == "backup":
        restore_backup(node.disk.files, now_ms)
    put_back(node, node.disk.files)
    set_place(node.disk.files, "elsewhere")
    node.disk.number += STORE_ID_STEP


@SHAPES
@COPIES
def test_a_copy_of_a_deposed_leader_shows_no_void_write(members, kind):
    region, leader, *_ = started(members)
    with isolated(leader):
        assert region.incr(leader) is None
        assert leader.store.get(KEY) == b"2"
        leader.store.system_set(b"after its lease", b"")
        replace_by_copy(leader, kind)
        for _ in range(2):  # the second start is no longer that of a copy
            leader.start()
            leader.end("stop")
    leader.start()
    region.scenario.settle()
    assert [node.store.get(KEY) for node in region.scenario.holders(KEY)] == [b"1"] * 3
    assert not [note for note in leader.journal if note.rule == LOST]
    assert region.incr(region.leader) == 2


@SHAPES
@COPIES
@pytest.mark.parametrize("others", ["copied", "empty"])
def test_a_region_of_copies_keeps_the_writes_whose_commit_they_have_not_stored(members, kind, others):
    region, leader, follower, lagging = started(members)
    with isolated(lagging):
        assert region.incr(leader) == 2
        for node in region.nodes:
            replace_by_copy(node, kind)
    if others == "empty":
        for node in (leader, lagging):
            node._replace_disk(())
    region.wait(RESTART_SECONDS)
    for node in region.nodes:
        node.start()
    region.wait(8.0)
    assert [node.store.get(KEY) for node in (leader, follower, lagging)] == [b"2"] * 3
    assert region.incr(region.leader) == 3
    assert not any(node.journal or node.tenures._former for node in region.nodes)


def test_a_copy_that_a_tool_has_opened_finishes_the_hand_offs_of_its_original():
    region = Region(3, spares=1, scenario_type=VolumeScenario)
    scenario, node = region.scenario, region.followers[0]
    new = scenario.taken(scenario.nodes[3])
    region.wait(1.0)
    scenario.ask_for(Change(add=(new,)))
    while not node.replicator.filling._hand_off.leaving:
        assert region.world.now < 30
        region.wait(0.002)
    now_ms = node.store.now_ms()
    replace_by_copy(node, "copy")
    open_database(DATA, files=node.disk.files, background=False, store_id=node.disk.number, now_ms=now_ms).close()
    node.start()
    region.wait(8.0)
    given_up = (1 << BITS) - len(node.replicator.membership.holdings())
    assert node.replicator.filling.statistics()["partitions_purged_total"] == given_up


def replace_by_copy_from_a_fork(node, news):
    """Restart a node on a copy whose original has stored the ledger `news` in another deployment."""
    stored = msgspec.msgpack.encode((news, Commits([])))
    node.store.system_set(node.tenures.writes.ledger_name, stored)
    replace_by_copy(node, "copy")
    node.start()


def test_the_seals_of_a_copy_from_another_deployment_void_no_tenure_here():
    region, leader, follower, _ = started()
    [(tenure, mask)] = leader.tenures.ledger.tenures.items()
    seal = Seal(1 << 40, tenure.start - 2, tenure.start - 1, leader.store.last_timestamp)
    successor = Tenure(seal.end, 2 << 40, leader.identity.node, chosen=True, seals=())
    masks = encode_mask(mask)
    replace_by_copy_from_a_fork(follower, TenureNews([(successor, masks)], [(seal, masks)], True))
    region.wait(4.0)
    assert [node.store.get(KEY) for node in region.nodes] == [b"1"] * 3
    assert not any(node.journal for node in region.nodes)
    assert region.incr(region.leader) == 2


def test_a_copy_from_a_fork_with_a_later_leader_does_not_hold_writes_forever():
    region, leader, follower, _ = started()
    [mask] = leader.tenures.ledger.tenures.values()
    later = Tenure(follower.store.last_timestamp, follower.store.origin, follower.identity.node, chosen=True, seals=())
    replace_by_copy_from_a_fork(follower, TenureNews([(later, encode_mask(mask))], [], True))
    region.wait(4.0)
    assert region.incr(leader) == 2
    region.wait(1.0)
    assert {each.origin for each in follower.tenures.gate.uncommitted} == {leader.store.origin}


def test_a_failover_does_not_wait_for_a_log_that_another_region_shows_meanwhile():
    region = Region(3, scenario_type=VolumeTransactionScenario)
    leader, followers = region.leader, region.followers
    for node in followers:
        node.end("stop")
        node.start()
        region.wait(3.0)
    assert region.leader is leader
    leader.enter()
    leader.store.system_set(b"after their starts", b"")
    leader.perform(leader.replicator.local_write(leader.steady))
    region.wait(0.3)
    for node in followers:
        node.tenures._exported.positions[leader.store.origin] = leader.store.last_timestamp + (1 << 24)
    leader.crash()
    region.wait(3.0)
    assert region.scenario.leader_of(KEY) is not None


def roll_back_running_region():
    """Returns a region that is down, and whose last two increments only the second region has."""
    region = Region(3, scenario_type=VolumeTransactionScenario)
    leader, [far] = region.leader, region.scenario.far
    snapshots = {node: take_snapshot(node, cold=False)[0] for node in region.nodes}
    for _ in range(2):
        leader.enter()
        leader.tenures.writes.set_ordering(True)
        leader.store.database.counter(KEY).increment(1)
        leader.tenures.writes.set_ordering(False)
        leader.perform(leader.replicator.local_write(leader.steady))
    region.wait(1.0)
    assert far.store.get(KEY) == b"2"
    for node, files in snapshots.items():
        node.crash()
        put_back(node, files)
    region.wait(RESTART_SECONDS)
    return region, leader, far


@pytest.mark.parametrize("leader_returns", [True, False])
def test_a_region_that_is_rolled_back_while_running_gets_its_writes_back(leader_returns):
    region, leader, far = roll_back_running_region()
    nodes = [node for node in region.nodes if leader_returns or node is not leader]
    for node in nodes:
        node.start()
    region.wait(14.0)
    assert region.leader in nodes
    assert [node.store.get(KEY) for node in (*nodes, far)] == [b"2"] * (len(nodes) + 1)
    assert not far.replicator.tenures.remote_losses.pending


def test_a_region_does_not_wait_forever_for_a_log_in_another_region():
    region, leader, far = roll_back_running_region()
    for node in region.nodes:
        if node is not leader:
            node.start()
    region.wait(1.0)
    far.crash()
    region.wait(4.0)
    assert region.scenario.leader_of(KEY) is None
    region.wait(PATIENCE_SECONDS - 2)
    assert region.scenario.leader_of(KEY) is not None


def test_a_rollback_counts_although_the_peer_that_has_shown_it_is_gone():
    region, intact, restored, lagging = started()
    lagging.crash()
    files, _ = take_snapshot(restored, cold=True)
    region.wait(4.0)
    assert region.incr(region.leader) == 2
    restored.crash()
    put_back(restored, files)
    with patch.object(region.world.random, "random", return_value=0.5):  # no answer is lost
        restored.start()
    intact.crash()
    lagging.start()
    region.wait(6.0)
    assert region.incr(lagging) is None
    assert_intact(region, 2)


@ROLES
def test_a_node_outranks_the_runs_that_it_has_forgotten(role):
    region, first, second, _ = started()
    node = first if role == "leader" else second
    files, _ = take_snapshot(node, cold=True)
    for _ in range(2):
        node.end("kill")
        node.start()
    region.wait(3.0)
    forgotten = node.store.origin
    node.crash()
    put_back(node, files)
    with isolated(node):
        node.start()
    assert node.store.origin != forgotten
    node.store.database[b"at ONE"] = b"kept"
    region.wait(3.0)
    assert node.store.origin > forgotten
    assert region.world.counts["detected rollbacks"] == 1
    assert [each.store.get(b"at ONE") for each in region.nodes] == [b"kept"] * 3
    assert_intact(region, 1)


@ROLES
@pytest.mark.parametrize("restarts", [0, 1])
def test_a_rollback_that_repeats_a_forgotten_origin_loses_no_write(role, restarts):
    region, first, second, _ = started()
    node = first if role == "leader" else second

    def run_alone(*keys):
        with isolated(node), patch("everwrite.replica.identity.start_slot", return_value=9):
            for key in keys:
                if node.up:
                    node.end("stop")
                node.start()
                node.store.database[key] = b"kept"
                node.store.database.counter(b"count").increment(1)
                region.wait(1.0)
        return node.store.origin

    node.end("stop")
    files = node.disk.files.copy()
    forgotten = run_alone(b"forgotten")
    region.wait(8.0)
    assert region.incr(region.leader) == 2
    node.crash()
    put_back(node, files)
    later = [b"later", b"last"][: restarts + 1]
    assert run_alone(*later) == forgotten + 256 * restarts
    region.wait(10.0)
    assert region.world.counts["detected rollbacks"] == 1
    for each in region.nodes:
        assert {each.store.get(key) for key in (b"forgotten", *later)} == {b"kept"}
        assert each.store.database.counter(b"count").value == 2 + restarts
    assert_intact(region, 2)


def test_a_peer_shows_a_rollback_although_its_link_is_lost():
    region, informed, node, other = started()
    # The forgotten run's writes would show the rollback too, so no peer passes them on yet.
    with patch.object(Gateways, "_carried", lambda gateways, *_: frozenset({gateways._store.store_id})):
        region.network.cut(node, other)
        files, _ = take_snapshot(node, cold=True)
        node.store.database[b"forgotten"] = b"kept"
        region.wait(3.0)
        assert (informed.store.get(b"forgotten"), other.store.get(b"forgotten")) == (b"kept", None)
        node.crash()
        put_back(node, files)
        region.network.heal(node, other)
        region.network.cut(node, informed)
        node.start()
        region.wait(12.0)
    assert region.world.counts["detected rollbacks"] == 1
    assert (node.replicator.has_recovered(), node.is_sound) == (False, False)
    region.wait(12.0)
    assert (node.store.get(b"forgotten"), node.replicator.has_recovered(), node.is_sound) == (b"kept", True, True)


def start_beside(region, node, witnesses):
    """Start a node in a fixed slot, and cut it and its `witnesses` off from the others. Returns its origin."""
    with isolated(node), patch("everwrite.replica.identity.start_slot", return_value=9):
        node.start()
    for one in (node, *witnesses):
        for other in {*node.peers} - {*witnesses}:
            region.network.cut(one, other)
    return node.store.origin


def heal(region):
    for one in region.scenario.nodes:
        for other in one.peers:
            region.network.heal(one, other)


def run_beside(region, node, witnesses, key):
    start_beside(region, node, witnesses)
    node.store.database[key] = b"kept"
    node.store.database.counter(b"count").increment(1)
    node.store.database.set(b"set").add(key)
    region.wait(6.0)
    assert [each.store.get(key) for each in witnesses] == [b"kept"] * len(witnesses)
    return node.store.origin


def clash_behind_a_partition(region, node, earlier, later):
    """Give two runs of `node` the same origin, and each of them to other peers."""
    node.end("stop")
    files = node.disk.files.copy()
    forgotten = run_beside(region, node, earlier, b"forgotten")
    node.crash()
    put_back(node, files)
    assert run_beside(region, node, later, b"later") == forgotten


def assert_both_runs_survive(region, nodes):
    heal(region)
    region.wait(25.0)
    for each in nodes:
        database = each.store.database
        assert (database.get(b"forgotten"), database.get(b"later")) == (b"kept", b"kept")
        assert (database.counter(b"count").value, {*database.set(b"set")}) == (2, {b"forgotten", b"later"})


@ROLES
@pytest.mark.parametrize("author_returns", [True, False])
def test_a_repeated_origin_that_a_peer_has_taken_loses_no_write(role, author_returns):
    region, first, second, third = started()
    node, other = (first, second) if role == "leader" else (second, first)
    node.willing = False  # the oracle knows acknowledged writes by their dots, which the renaming changes
    clash_behind_a_partition(region, node, [other], [third])
    assert region.incr(region.leader) == 2
    if not author_returns:
        node.crash()
    assert_both_runs_survive(region, [other, third])
    if not author_returns:
        node.start()
    assert_both_runs_survive(region, region.nodes)
    assert_intact(region, 2)


@SEEDS
@pytest.mark.parametrize("holders", [1, 2])
def test_a_region_renames_an_origin_that_another_region_knows_from_a_forgotten_run(holders, seed):
    region = Region(3, seed=seed, scenario_type=VolumeTransactionScenario)
    node, *neighbours = region.nodes
    clash_behind_a_partition(region, node, region.scenario.far, neighbours[:holders])
    assert_both_runs_survive(region, region.scenario.nodes)


@SEEDS
def test_a_node_that_has_neither_run_of_an_origin_does_not_mix_them(seed):
    region = Region(5, 5, seed=seed, scenario_type=VolumeScenario)
    node, earlier, later, *absent = region.nodes
    clash_behind_a_partition(region, node, [earlier], [later])
    for one in absent:
        for other in one.peers:
            region.network.heal(one, other)
    region.wait(15.0)
    assert_both_runs_survive(region, region.nodes)
    assert_intact(region, 0)


@SHAPES
@SEEDS
def test_increments_count_once_while_an_origin_is_renamed(members, seed, monkeypatch):
    # The oracle knows writes by their dots, which the renaming changes.
    monkeypatch.setattr(Observer, "execute", lambda self, request: self.store.execute(request))
    region = Region(members, seed=seed, scenario_type=VolumeScenario)
    scenario = region.scenario
    node, earlier, _ = region.world.random.sample(scenario.holders(KEY), 3)
    node.end("stop")
    files, origins = node.disk.files.copy(), set()
    for witnesses in ([earlier], [peer for peer in node.peers if peer is not earlier]):
        if node.up:
            node.crash()
            put_back(node, files)
        origins.add(start_beside(region, node, witnesses))
        region.wait(6.0)
    assert len(origins) == 1
    sent = []
    for step in range(600):
        if step == 100:
            heal(region)
        target = region.world.random.choice([each for each in region.nodes if each.up] or [None])
        sent.append(target and scenario.send(KEY, target, (b"INCR",)))
        region.wait(0.015)
    region.wait(20.0)
    found = [int(command.run.found or 0) for command in sent if command and command.run]
    assert len(found) == len({*found}) > 100
    assert max(found) + 1 < region.incr(region.leader) <= len(sent) + 1
    scenario.settle()
    assert len({(each.store.get(KEY), *sorted(each.store.applied)) for each in scenario.holders(KEY)}) == 1
    assert region.world.counts["detected rollbacks"] > 1


@pytest.mark.parametrize("ending", ["stop", "kill"])
def test_starts_without_peers_do_not_hide_a_run_that_had_kept_its_origin(ending):
    region, _, node, _ = started()
    origin = node.store.origin
    node.end("stop")
    files = node.disk.files.copy()
    region.wait(0.3)
    with patch.object(region.world.random, "random", return_value=0.5):
        node.start()
    region.wait(3.0)
    assert node.store.origin == origin
    node.crash()
    put_back(node, files)
    with isolated(node):
        node.start()
        node.end(ending)
        node.start()
    region.wait(8.0)
    assert region.world.counts["detected rollbacks"] == 1


def test_restarts_beside_running_peers_add_no_origin():
    region, *nodes = started()
    origins = {node.store.origin for node in nodes}
    for count, node in enumerate(nodes * 2, 2):
        node.end("stop")
        region.wait(0.3)
        with patch.object(region.world.random, "random", return_value=0.5):  # no answer is lost
            node.start()
        region.wait(4.0)
        assert region.incr(region.leader) == count
    assert {*region.leader.store.applied} == origins


def test_of_two_clones_that_start_together_only_one_is_confirmed():
    region, _, node, _ = started()
    previous = node.store.origin, node.store.last_timestamp
    with patch.object(region.world.random, "random", return_value=0.5):
        assert not ask_peers(node, previous[0], 1).is_complete  # the original runs
        node.end("stop")
        region.wait(0.3)
        assert [ask_peers(node, *previous).is_complete for _ in range(2)] == [True, False]


@ROLES
@pytest.mark.parametrize("kind", ["clone", "copy"])
def test_peers_refuse_a_second_process_of_a_node(role, kind):
    region, first, second, _ = started()
    original = first if role == "leader" else second
    twin = StorageNode(region.scenario, copy(original.disk))
    twin.identity, twin.peers, twin.disk.files = original.identity, original.peers, original.disk.files.copy()
    twin.first_peers, twin.ring_setup = original.first_peers, lambda: StorageNode.ring_setup(twin)
    if kind == "copy":
        set_place(twin.disk.files, "elsewhere")
        twin.disk.number += 100
    origin = original.store.origin
    region.wait(RESTART_SECONDS)
    twin.start()
    region.load(4.0)
    region.wait(4.0)
    region.assert_no_errors()
    assert (original.store.origin, region.leader) == (origin, first)
    assert all("duplicate_node" in peer.errors for peer in original.peers)
    assert not any(each["sending"] or each["receiving"] for each in twin.replicator.statuses(twin.steady))
