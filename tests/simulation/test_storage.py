"""Storage faults in the simulator: damaged files, torn logs, and disks that are put back to a snapshot."""

from contextlib import closing

import pytest

from everwrite.bindings.discarded import DOUBTFUL, LOST, ROLLBACK, Discarded
from everwrite.errors import ReadOnlyError
from everwrite.fs.files import PosixFiles
from everwrite.server.common.placement.file import encode_rings
from everwrite.server.replication.leadership.log_damage import STOP_AFTER_SECONDS
from everwrite.server.replication.leadership.replica_sets import encode_mask
from everwrite.server.services.conflicts.journal import Journal
from tests.simulation.harness.disks import DATA
from tests.simulation.harness.runner import run_covering, run_seeds
from tests.simulation.harness.storage_faults import FAULTS, FILE_KINDS, JOURNAL_FILES, REAL_FAULTS, damage, paths_of
from tests.simulation.scenarios.lease_region import KEY, Region
from tests.simulation.scenarios.storage import NODE_FILES, StorageScenario
from tests.support.sampling import seed_range, seeds

UNTOUCHED = b"tally-0"
SHAPES = pytest.mark.parametrize("members", [3, pytest.param(4, marks=pytest.mark.soak)])


def started(members=3, seed=0):
    """A region whose counter is 1, with the counter's leader and its two followers."""
    region = Region(members, seed=seed, scenario_type=StorageScenario)
    assert region.incr(region.leader) == 1
    region.wait(0.3)
    return region, region.leader, *(node for node in region.scenario.holders(KEY) if node is not region.leader)


def isolate(region, node):
    for peer in node.peers:
        region.network.cut(node, peer)


def assert_intact(region, count):
    region.scenario.settle()
    assert region.incr(region.leader) == count + 1
    region.scenario.check()


def tear(node):
    """Leave the beginning of a frame that was never synced."""
    path = paths_of(node.disk.files, DATA, FILE_KINDS["log"])[-1]
    with node.disk.files.open_file(path, "write") as file:
        file.write(file.size() + 8, b"torn")


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["storage", "storage-transactions"])
def test_histories_are_correct_with_a_bad_disk(mode):
    assert run_seeds(mode, "engine", [1])["answered"]


@pytest.mark.soak
@pytest.mark.parametrize("mode", ["storage", "storage-transactions"])
def test_histories_are_correct_with_a_bad_disk_in_many_runs(mode):
    events = ("damaged tails", "rebuilt stores", "restored node files", *(f"log: {fault}" for fault in FAULTS))
    run_covering(mode, seed_range(150), events)


def damage_the_second_copy(kind, fault, members=3, end="kill"):
    region, leader, second, third = started(members)
    second.store.compact(keep_log=True)
    # These two files appear with the first ring change.
    second.ring_setup().storage.save(encode_rings([second.ring]))
    second.replicator.membership._register.keep()
    third.crash()
    region.wait(0.1)
    assert region.incr(leader) == 2
    second.end(end)
    isolate(region, leader)
    second.damage(kind, fault, tail=True)
    assert second.bad_disk
    second.start()
    if second.up:
        # The finding must outlive the truncation of the log.
        second.end("power cut")
        second.start()
    third.start()
    region.wait(2.0)
    return region, region.incr(third)


@pytest.mark.slow
@SHAPES
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("kind", [k if k == "log" else pytest.param(k, marks=pytest.mark.soak) for k in FILE_KINDS])
def test_damage_to_one_of_two_copies_loses_no_write(kind, fault, members):
    region, reply = damage_the_second_copy(kind, fault, members)
    assert reply in (None, 3)
    assert "rebuilt stores" not in region.world.counts, "the only other copy is out of reach"
    assert_intact(region, reply or 2)
    assert "emptied directories" not in region.world.counts


@pytest.mark.slow
def test_a_flipped_bit_is_noticed_after_a_power_cut_too(monkeypatch):
    monkeypatch.setattr("tests.simulation.harness.storage_faults.TAIL_BYTES", 40)  # within the frame of the last write
    region, reply = damage_the_second_copy("log", "bit flip", end="power cut")
    assert reply is None
    assert_intact(region, 2)


@pytest.mark.slow
def test_a_kill_that_tears_a_frame_does_not_delay_the_failover():
    resumed_at = set()
    for torn in (False, True):
        region, leader, second, third = started()
        leader.crash()
        second.end("kill")
        if torn:
            tear(second)
        second.start()
        assert bool(second.store.statistics()["log_torn_bytes"]) == torn
        assert second.replicator.region.complete
        region.wait(0.01)
        assert region.incr(third) == 2
        resumed_at.add(region.world.now)
    assert len(resumed_at) == 1


@pytest.mark.slow
@SHAPES
@pytest.mark.parametrize("seed", seeds(10, 1))
def test_a_power_cut_that_tears_every_log_needs_no_operator(members, seed):
    region, *_ = started(members, seed)
    for node in region.nodes:
        node.end("power cut")
        tear(node)
    assert_intact(region, 1)
    assert region.world.counts["damaged tails"] == members


@pytest.mark.slow
def test_a_torn_replica_waits_for_a_lost_one_until_that_starts_empty():
    region, leader, second, third = started()
    for node in region.nodes:
        node.end("power cut")
    tear(second)
    leader.start()
    second.start()
    region.wait(2.0)
    assert region.incr(leader) is None
    third.damage("identity", "missing file", tail=True)
    assert_intact(region, 1)
    assert region.world.counts["emptied directories"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_a_follower_catches_up_past_damage_in_the_retained_log(fault):
    region, leader, second, third = started()
    third.crash()
    assert region.incr(leader) == 2
    region.wait(0.3)
    leader.store.compact(keep_log=True)
    leader.damage("log", fault, tail=True)
    second.crash()
    third.start()
    region.wait(3.0)
    assert region.incr(third) == 3


def damage_an_uncommitted_log(fault, members=3):
    """The followers go down with a count of 1. Only the leader's damaged log has the next increment."""
    region, leader, *followers = started(members)
    isolate(region, leader)
    region.scenario.send(KEY, leader, (b"INCR",))
    region.wait(0.02)
    leader.store.system_set(b"padding", b"x" * 100)
    leader.damage("log", fault, tail=True)
    for node in followers:
        node.end("kill")
    for node in leader.peers:
        region.network.heal(leader, node)
    return region, leader, *followers


@pytest.mark.slow
@SHAPES
@pytest.mark.parametrize(
    "fault", [f if f == "missing file" else pytest.param(f, marks=pytest.mark.soak) for f in FAULTS]
)
def test_a_region_goes_on_when_damage_keeps_a_write_from_all_followers(fault, members):
    region, _, second, third = damage_an_uncommitted_log(fault, members)
    second.start()
    third.start()
    region.wait(STOP_AFTER_SECONDS + 3.0)
    assert region.incr(third) == 2
    assert_intact(region, 2)
    assert "emptied directories" not in region.world.counts


@pytest.mark.slow
def test_a_node_with_a_damaged_log_keeps_its_memtables_while_a_replica_is_down():
    region, leader, second, _ = damage_an_uncommitted_log("missing file")
    second.start()
    region.wait(2 * STOP_AFTER_SECONDS)
    assert leader.tenures.gate.log_damage.blocks_replay()
    assert "failures" not in region.world.counts
    assert_intact(region, 1)


@pytest.mark.slow
@SHAPES
def test_a_rebuilt_store_serves_no_key_before_it_has_caught_up(members):
    region, _, second, _ = started(members)
    second.end("kill")
    second.damage("identity", "bit flip", tail=True)
    second.start()
    while not (second.up and second.serves(KEY)):
        assert region.world.now < 15.0
        region.wait(0.001)
    assert region.world.counts["rebuilt stores"] == 1
    assert second.store.get_many([KEY]) == [b"1"]


@pytest.mark.slow
def test_a_leader_that_has_lost_its_features_file_flushes_no_uncommitted_write():
    region, leader, second, _ = started()
    isolate(region, leader)
    assert region.incr(leader) is None
    leader.ring_setup().version.remove()
    leader.end("kill")
    leader.start()
    leader.store.compact(keep_log=True)
    assert region.incr(second) == 2
    assert_intact(region, 2)
    assert [(note.rule, note.loser_value) for note in leader.journal] == [(ROLLBACK, b"2")]


def count_to_three(region, leader):
    """Also write a key that the new history leaves alone, so that nothing hides a merge."""
    region.scenario.send(UNTOUCHED, leader, (b"INCR",))
    assert [region.incr(leader) for _ in range(2)] == [2, 3]


def restore_snapshot(region, restored, snapshot, lagging):
    """The two nodes go on from the count of 1."""
    restored.crash()
    restored.disk.files, restored.durable = snapshot, {}
    restored.start()
    lagging.start()
    region.wait(2.0)
    assert region.incr(lagging) == 2


def assert_journalled(region, intact, expected, rule=LOST):
    region.scenario.acknowledged.clear()
    region.scenario.settle()
    journal = sorted((note.key, note.rule, note.loser_value) for note in intact.journal)
    assert journal == sorted([(UNTOUCHED, rule, b"1"), *((KEY, *each) for each in expected)])
    assert [node.store.get_many([KEY, UNTOUCHED]) for node in region.nodes] == [[b"2", None]] * 3
    assert region.incr(intact) == 3


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(10, 1))
@pytest.mark.parametrize("role", ["leader", pytest.param("follower", marks=pytest.mark.soak)])
@pytest.mark.parametrize("state", ["in memory", "restarted", "flushed", "log cut"])
def test_writes_that_a_snapshot_forgets_are_journalled_and_not_merged(state, role, seed):
    region, leader, second, third = started(seed=seed)
    intact, restored = (leader, second) if role == "leader" else (second, leader)
    third.crash()
    snapshot = restored.disk.files.copy()
    count_to_three(region, leader)
    region.wait(1.5)
    isolate(region, intact)
    if state == "restarted":
        intact.crash()
        intact.start()
    elif state != "in memory":
        intact.store.compact(keep_log=state == "flushed")
    restore_snapshot(region, restored, snapshot, third)
    assert_journalled(region, intact, [(LOST, b"3")])


@pytest.mark.slow
def test_writes_after_the_last_stored_commit_position_count_as_lost():
    region, leader, second, third = started()
    third.crash()
    snapshot = second.disk.files.copy()
    count_to_three(region, leader)
    region.wait(2.5)
    assert region.incr(leader) == 4
    leader.crash()
    restore_snapshot(region, second, snapshot, third)
    assert_journalled(region, leader, [(LOST, b"3"), (LOST, b"4")])


@pytest.mark.slow
@pytest.mark.parametrize("stops", [False, True])
def test_the_journal_gets_the_committed_value_and_a_node_that_cannot_keep_it_stops(stops):
    def full_disk(_rule, _notes):
        raise ReadOnlyError("no space")

    region, leader, second, third = started()
    third.crash()
    snapshot = second.disk.files.copy()
    count_to_three(region, leader)
    isolate(region, leader)
    assert region.incr(leader) is None
    restore_snapshot(region, second, snapshot, third)
    if stops:
        leader.keep_notes, leader.disk.next_crash = full_disk, "kill"
    assert_journalled(region, leader, [(ROLLBACK, b"4"), (LOST, b"3")])
    assert region.world.counts.get("failures", 0) == stops


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(10, 1))
def test_a_snapshot_may_forget_a_whole_tenure(seed):
    region, first, *others = started(seed=seed)
    snapshots = {node: node.disk.files.copy() for node in others}
    first.crash()
    region.wait(2.0)
    intact = region.leader
    [restored] = (node for node in others if node is not intact)
    count_to_three(region, intact)
    isolate(region, intact)
    restore_snapshot(region, restored, snapshots[restored], first)
    assert_journalled(region, intact, [(LOST, b"3")])


@pytest.mark.slow
@pytest.mark.parametrize("role", ["leader", pytest.param("follower", marks=pytest.mark.slow)])
@pytest.mark.parametrize("end", ["kill", pytest.param("power cut", marks=pytest.mark.soak)])
def test_forgotten_writes_are_reported_although_no_commit_position_covers_them(role, end):
    region, leader, second, third = started()
    intact, restored = (leader, second) if role == "leader" else (second, leader)
    third.crash()
    region.wait(2.0)
    snapshot = restored.disk.files.copy()
    count_to_three(region, leader)
    intact.end(end)
    restore_snapshot(region, restored, snapshot, third)
    assert_journalled(region, intact, [(DOUBTFUL, b"3")], DOUBTFUL)


@pytest.mark.slow
@pytest.mark.parametrize("event", ["all are killed", "the leader loses power"])
def test_an_ordinary_failover_raises_no_doubt(event):
    region, leader, second, third = started()
    isolate(region, leader)
    region.scenario.send(KEY, leader, (b"INCR",))
    region.wait(0.1)
    leader.end("kill" if event == "all are killed" else "power cut")
    for node in (second, third) if event == "all are killed" else ():
        node.end("kill")
        node.start()
    assert_intact(region, 1)
    assert [note.rule for node in region.nodes for note in node.journal] == [ROLLBACK]


@pytest.mark.soak
@pytest.mark.parametrize("fault", REAL_FAULTS)
@pytest.mark.parametrize("pattern", JOURNAL_FILES)
def test_a_damaged_journal_does_not_hide_a_later_loss(tmp_path, pattern, fault):
    region, leader, second, third = started()

    def journal():
        options = {"keep_seconds": 0, "keep_bytes": 1 << 20, "bucket_of": bytes, "names": dict}
        return closing(Journal(leader.store.database, tmp_path / "conflicts", **options))

    with journal() as earlier:
        earlier.keep_void(ROLLBACK, [Discarded(b"old", ROLLBACK, "string", 0, (1, 2), (1, 1), None, None)])
        earlier.database.compact(keep_log=True)
    damage(PosixFiles(), str(max(tmp_path.glob(pattern))), fault, region.world.random)
    third.crash()
    snapshot = second.disk.files.copy()
    count_to_three(region, leader)
    isolate(region, leader)
    restore_snapshot(region, second, snapshot, third)
    with journal() as kept:
        leader.keep_notes = kept.keep_void
        region.scenario.acknowledged.clear()
        region.scenario.settle()
        assert {each.key: each.loser_value for each in kept.find(rule=LOST)} == {KEY: b"3", UNTOUCHED: b"1"}


@pytest.mark.slow
def test_a_bootstrap_without_a_leader_names_the_uncommitted_writes_in_its_states():
    region, leader, *others = started(4)
    for node in others:
        node.crash()
    assert region.incr(leader) is None
    for node in others:
        node._replace_disk(NODE_FILES)
        node.durable = {}
        node.start()
    # The first copy makes a majority, so the write may be committed when the second is made.
    for _ in range(8000):
        region.wait(0.001)
        if first := [node for node in others if node.store.get_many([KEY]) == [b"2"]]:
            break
    assert first
    assert all(node.store.system_get(b"uncommitted-states/%012x" % node.store.store_id) for node in first)
    region.wait(8.0)
    assert region.incr(leader) == 3


@pytest.mark.slow
@SHAPES
def test_a_seal_purges_void_writes_that_an_interrupted_bootstrap_has_brought_as_states(members):
    region, leader, second, _ = started(members)
    isolate(region, leader)
    region.scenario.send(KEY, leader, (b"INCR",))
    region.wait(0.05)
    partition = leader.store.database.placement.partition_of(KEY, leader.ring.bits)
    uncommitted = [(leader.store.origin, leader.store.last_timestamp, encode_mask(1 << partition))]
    second.enter()
    assert second.tenures.void_writes.admit_states(uncommitted)
    second.store.database.join_states([leader.store.key_state(b"\x02" + KEY)])
    assert second.store.get_many([KEY]) == [b"2"]
    second.end("kill")
    second.start()
    region.wait(3.0)
    assert not second.tenures.void_writes.admit_states(uncommitted)
    region.scenario.settle()
    assert [node.store.get_many([KEY]) for node in region.scenario.holders(KEY)] == [[b"1"]] * 3


def test_the_positions_that_a_fill_is_told_survive_a_power_cut():
    _, source, *_ = started()
    source.enter()
    source.store.system_set(b"unsynced", b"", wait=False)
    told = source.replicator.leases.durably_known()
    assert told == source.store.applied == source.store.durable_applied
