"""A store with damaged tables ends up equal to an undamaged twin, whether it is open or closed."""

from __future__ import annotations

import errno
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import pairwise
from random import Random

import pytest

from everwrite.api.database import open_database
from everwrite.bindings import access
from everwrite.bindings.committed_view import CommittedView
from everwrite.crdt.horizons import Horizon
from everwrite.errors import CorruptionError, GapError, StorageError
from everwrite.integrity.scrub import Finding, scrub_store
from everwrite.integrity.table_patch import LiveTables
from everwrite.integrity.table_repair import ALL_LEAVES, Copy, TableRepair, leaf_bitmap, leaves_of
from everwrite.replica.log.ordered_writes import OrderedWrites
from everwrite.storage import manifest as manifests
from everwrite.storage.picker import full_merge_step
from everwrite.storage.table_verify import table_flushes
from everwrite.util.status import last_table_fault
from tests.simulation.harness.storage_faults import FAULTS, damage, table_paths
from tests.support import native
from tests.support.kinds import SAMPLES
from tests.support.native import MemoryFiles, WatchedFiles
from tests.support.sampling import sized
from tests.support.small_parts import use_small_parts

NOW_MS = 1_700_000_000_000


def open_store(files, store_id, table_bytes=None):
    return open_database(
        "/data", files=files, background=False, store_id=store_id, now_ms=NOW_MS, segment_bytes=1 << 16,
        mapped_reads=False, block_cache_bytes=0, table_bytes=table_bytes,
        pack_bytes=100,  # some collections are packed, and others spill
    )  # fmt: skip


def follow(target, *sources):
    for source in sources:
        for batch in source.changes(target.applied):
            target.apply(batch)


def write(db, random, count):
    for _ in range(count):
        kind = random.choice([*SAMPLES, *["plain"] * 5])
        key = b"%d %s" % (random.randrange(60 if kind == "plain" else 6), kind.encode())
        if random.random() < 0.15:
            access.delete(db, key)
        elif kind == "plain":
            db[key] = random.randbytes(300)
        else:
            SAMPLES[kind].write(db, key, random.randrange(1, 50))
        if random.random() < 0.3:
            native.expire_at(db, key, NOW_MS + random.randrange(10**6, 10**7))


def collect(db, *members):
    """Drop the tombstones of `db`, which all members have seen."""
    for member in members:
        follow(member, db)
    db.raise_horizon(db.applied_dict())
    db.compact_all(True)


def copy_from(source, repair):
    size = 0
    with closing(CommittedView(source, b"")) as view:
        list(view.catch_up())
        for keys, leaves in repair.missing().items():
            if repair.accepts(copy := Copy(leaves, *view.extent()[:2])):
                for batch in view.range_batches(*keys, leaf_bitmap(leaves)):
                    repair.add_states(batch, copy)
                    size += len(batch)
                repair.add_copy(keys, copy)
    return size


def heal(files, db, *sources, held=ALL_LEAVES):
    """Returns the bytes fetched."""
    with closing(TableRepair(files, "/data", db, now_ms=NOW_MS, held=lambda: held)) as repair:
        if not repair.diagnose():
            return 0
        repair.plan()
        size = sum(copy_from(source, repair) for source in sources)
        repair.install()
        return size


def findings(db):
    return [step for step in scrub_store(db) if isinstance(step, Finding)]


def assert_equal(db, twin):
    assert findings(db) == []
    assert db.verify().damages == []
    assert db.digest() == twin.digest()
    assert access.keys(db, b"", 10**6) == access.keys(twin, b"", 10**6)
    assert list(db.system_items(b"")) == list(twin.system_items(b""))


def flip_at(files, path, content):
    offset = files.read_file(path).index(content)
    with files.open_file(path, "write") as file:
        file.write(offset, bytes([content[0] ^ 1]))


@pytest.fixture
def files():
    return MemoryFiles()


@pytest.fixture
def peer():
    with open_store(MemoryFiles(), 2) as db:
        yield db


@pytest.mark.parametrize("is_flushed", [False, True])
def test_a_lost_key_whose_transfer_is_in_the_log_is_rebuilt_from_a_file(files, peer, monkeypatch, is_flushed):
    use_small_parts(monkeypatch, 1000)
    random = Random(1)
    peer.map(b"large").set({b"%d" % number: random.randbytes(1000) for number in range(500)})
    with open_store(files, 1) as db:
        db.map(b"large").set({b"own": (damaged := random.randbytes(200))})
        follow(peer, db)
        db._checkpoint()
        db.join_states(peer.answer(db.question([b"large"])))
        if is_flushed:
            db._checkpoint()
        flip_at(files, min(table_paths(files)), damaged)
        with closing(TableRepair(files, "/data", db, now_ms=NOW_MS, held=lambda: ALL_LEAVES)) as repair:
            assert repair.diagnose()
            repair.plan()
            frames = [*repair._patch.frames(0, db.stats()["log_end"])]
            assert max(len(each) for each in frames if isinstance(each, bytes)) < 10_000
            copy_from(peer, repair)
            repair.install()
        assert_equal(db, peer)


@pytest.mark.parametrize("is_open", [False, True])
def test_a_copy_with_a_lifetime_record_raises_the_manifest_version(files, peer, is_open):
    def stored_version():
        return manifests.load(files, "/data/tables/manifest").version

    with open_store(files, 1) as db:
        db.enable_lifetime_records(False)
        db.set(b"key").add(damaged := Random(1).randbytes(200))
        follow(peer, db)
        peer.expire(b"key", 100)
        db.compact_all()
        flip_at(files, min(table_paths(files)), damaged)
        assert stored_version() == manifests.VERSION
        if not is_open:
            db.close()
        assert heal(files, db if is_open else None, peer)
        assert stored_version() == manifests.VERSION_YIELDING
    assert stored_version() == manifests.VERSION_YIELDING


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("seed", range(sized(1, 20)))
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("state", ["open", pytest.param("closed", marks=pytest.mark.slow)])
@pytest.mark.parametrize("table_bytes", [None, 1000])
def test_random_damage_heals(files, peer, state, fault, seed, table_bytes):
    random = Random(f"{state} {fault} {seed}")
    with open_store(MemoryFiles(), 3) as twin:
        db = open_store(files, 1, table_bytes)
        for step in range(4):
            write(db, random, 50 if step else 300)
            db.system_set(b"entry %d" % random.randrange(3), b"%d" % step)
            follow(twin, db)
            if step == 0 or random.random() < 0.5:
                follow(peer, db)
                write(peer, random, 40)
                collect(peer, db, twin)
            if step == 0:
                db.compact_all()
            elif step < 3:
                db._checkpoint()
        follow(twin, db)
        peer[b"3 plain"] = b"ahead of the log"
        compactor = db.maintenance.compactor
        for _ in range(random.randrange(20) if table_bytes else 0):  # stop amid a merge
            if merge := full_merge_step(compactor.tables(), table_bytes, 1 << 60):
                compactor._run(merge)
        if state == "closed":
            files.crash("all")
        paths = table_paths(files)
        if trimmed := [f"/data/tables/{table.number:016d}.table" for table in compactor.tables() if table.start]:
            paths = sorted({*trimmed, random.choice(paths)})
        for path in random.sample(paths, min(len(paths), random.choice((1, 2)))):
            damage(files, path, fault, random)
        assert state == "closed" or findings(db)
        heal(files, db if state == "open" else None, peer)
        follow(twin, peer)
        if state == "open":
            follow(db, peer)
            assert_equal(db, twin)
            files.crash(random)
        with open_store(files, 1) as db:
            follow(db, peer)
            assert_equal(db, twin)


def fill(db, peer, count=1000):
    values = {b"key %04d" % n: Random(n).randbytes(200) for n in range(count)}
    db.update(values)
    follow(peer, db)
    db.compact_all()
    return values


def test_only_the_damaged_block_is_fetched(files, peer):
    with open_store(files, 1) as db:
        values = fill(db, peer)
        flip_at(files, table_paths(files)[0], values[b"key 0500"])
        assert 3000 < heal(files, db, peer) < 6000
        assert dict(db) == values


@pytest.mark.parametrize("fault", ["bit flip", "missing file", "read error"])
def test_intact_tables_are_kept_and_all_stay_ordered_by_their_flushes(files, peer, fault):
    with open_store(files, 1) as db:
        fill(db, peer, 300)
        for key in b"key 0100", b"key 0101":
            db[key] = Random(key).randbytes(2000)
            db._checkpoint()
        follow(peer, db)
        oldest, damaged, newest = table_paths(files)
        damage(files, damaged, fault, Random(1))
        heal(files, db, peer)
        assert_equal(db, peer)
        paths = table_paths(files)
        assert {oldest, damaged, newest} & {*paths} == {oldest, newest}
        flushes = [table_flushes(files, path, 0, len(files.read_file(path))) for path in paths]
        assert all(older[1] < newer[0] for older, newer in pairwise(flushes))


@pytest.mark.parametrize("seed", range(sized(2, 40)))
def test_tables_that_are_flushed_during_the_scan_are_kept(files, peer, seed):
    random = Random(seed)
    with open_store(files, 1) as db, closing(TableRepair(files, "/data", db, now_ms=NOW_MS)) as repair:
        write(db, random, 300)
        fill(db, peer, 200)
        [path] = table_paths(files)
        intact = files.read_file(path)
        damage(files, path, "truncation" if seed % 2 else "bit flip", random)
        assert repair.diagnose()
        repair.scan()
        # As if the damaged blocks were cached, so that lost keys change too.
        with files.open_file(path, "write") as file:
            file.write(0, intact)
        for _ in range(2):
            write(db, random, 60)
            db[b"key 0150"] = random.randbytes(10)
            db._checkpoint()
        follow(peer, db)
        repair.plan()
        copy_from(peer, repair)
        if path in table_paths(files):  # only a compaction makes the repair scan again
            files.fail("write", errno.EIO, path=b"mask")
        repair.install()
        assert_equal(db, peer)
        assert db.key_count() == peer.key_count()


def test_unverified_copies_count_only_together(files, peer):
    with open_store(files, 1) as db, closing(TableRepair(files, "/data", db, now_ms=NOW_MS)) as repair:
        values = fill(db, peer, 60)
        flip_at(files, table_paths(files)[0], values[b"key 0030"])
        repair.diagnose()
        repair.plan()
        [keys], half = repair.missing(), leaves_of([0], 1)
        repair.add_copy(keys, Copy(ALL_LEAVES, {}, Horizon(), "a", (("b", half), ("c", half))))
        repair.add_copy(keys, Copy(half, {}, Horizon(), "b", (("a", half), ("c", half))))
        assert repair.missing() == {keys: half}
        repair.add_copy(keys, Copy(half, {}, Horizon(), "c", (("a", half), ("b", half))))
        assert repair.missing() == {}


def test_a_lost_tombstone_does_not_uncover_the_older_value(files, peer):
    with open_store(files, 1) as db:
        fill(db, peer, 100)
        db.set(b"set").add(b"old")
        follow(peer, db)
        db.compact_all()
        del db[b"key 0050"], db[b"set"]
        follow(peer, db)
        collect(peer)
        db._checkpoint()
        damage(files, table_paths(files)[-1], "read error", Random(0))
        heal(files, db, peer)
        assert_equal(db, peer)
        assert b"key 0050" not in db


def test_a_lost_expiry_index_needs_no_replica(files, peer):
    with open_store(files, 1) as db:
        keys = [Random(n).randbytes(100) for n in range(300)]
        for number, key in enumerate(keys):
            native.put(db, key, b"", NOW_MS + 1000 + number)
        db.compact_all()
        flip_at(files, table_paths(files)[0], (NOW_MS + 1150).to_bytes(8, "big") + keys[150])
        heal(files, db)
        assert db.verify().damages == []
        db.set_time(NOW_MS + 2000)
        assert db.reap_expired() == 300


def test_a_complete_log_needs_no_replica(files, peer):
    with open_store(files, 1) as db:
        write(db, Random(0), 300)
        follow(peer, db)
        collect(db)
        damage(files, table_paths(files)[0], "read error", Random(0))
        heal(files, db)
        assert_equal(db, peer)


def test_a_replica_that_is_behind_the_log_is_no_copy(files, peer):
    with open_store(files, 1) as db:
        fill(db, peer, 100)
        db[b"key 0050"] = newer = Random(-1000).randbytes(200)
        db.compact_all()
        flip_at(files, table_paths(files)[0], newer)
        with pytest.raises(CorruptionError, match=r"^the available copies of 1 range of keys are incomplete$"):
            heal(files, db, peer)
        with pytest.raises(CorruptionError):
            db.get(b"key 0050")
        assert db[b"key 0000"] == peer[b"key 0000"]


def test_purged_partitions_stay_purged(files, peer):
    with open_store(files, 1) as db:
        for key in list(fill(db, peer, 200))[::3]:
            db[key] = b"changed after the checkpoint"
        while db.purge(b"\x02", 1):
            pass
        expected = dict(db)
        damage(files, table_paths(files)[0], "read error", Random(0))
        heal(files, db, peer, held=leaves_of([0], 1))
        assert dict(db) == expected
        assert db.verify().damages == []


@pytest.mark.slow
def test_a_crash_at_any_step_leaves_the_damage_or_the_repair(files, peer):
    with open_store(files, 1) as db:
        values = fill(db, peer, 60)
    flip_at(files, table_paths(files)[0], values[b"key 0030"])
    moments = []

    def watch(operation, _path, _size):
        if operation in ("sync", "rename", "sync_dir", "unlink"):
            moments.append(files.copy())

    heal(WatchedFiles(files, watch), None, peer)
    repaired = set()
    for seed, crashed in enumerate(moments[:: sized(3, 1)]):
        crashed.crash(Random(seed))
        with open_store(crashed, 1) as db:
            with suppress(CorruptionError):
                assert db.get(b"key 0030") == values[b"key 0030"]
            repaired.add(heal(crashed, db, peer) == 0)
            assert dict(db) == values
    assert repaired == {False, True}


def test_a_full_disk_leaves_the_store_as_it_was(files, peer):
    with open_store(files, 1) as db:
        values = fill(db, peer, 100)
        flip_at(files, table_paths(files)[0], values[b"key 0050"])
        files.fail("write", errno.ENOSPC, path=b"top")
        with pytest.raises(StorageError, match="space"):
            heal(files, db, peer)
        db[b"new"] = b"write"
        heal(files, db, peer)
        assert dict(db) == {**values, b"new": b"write"}


@pytest.mark.parametrize("name", ["wal", "tables/manifest", "IDENTITY"])
def test_a_scrub_reads_the_other_files(files, name):
    with open_store(files, 1) as db:
        db[b"key"] = b"value"
        assert findings(db) == []
        if name == "wal":
            flip_at(files, "/data/wal/0000000000000000.log", b"value")
        else:
            flip_at(files, f"/data/{name}", files.read_file(f"/data/{name}")[-12:])
        assert [each.path for each in findings(db)] == [f"/data/{name}"]


def test_a_key_that_is_deleted_during_a_stalled_repair_stays_deleted(files, peer):
    random = Random(1)
    with open_store(files, 1) as db, closing(TableRepair(files, "/data", db, now_ms=NOW_MS)) as repair:
        db[b"key"] = old = random.randbytes(300)
        db.compact_all()
        db[b"key"] = b"newer"
        follow(peer, db)
        flip_at(files, table_paths(files)[0], old[:20])
        assert repair.diagnose()
        repair.plan()
        copy_from(peer, repair)
        del db[b"key"]
        follow(peer, db)
        collect(peer, db)
        for _ in range(600):
            db[b"z"] = random.randbytes(300)
        follow(peer, db)
        db._checkpoint()
        files.remove("/data/wal/" + min(files.listdir("/data/wal")))
        repair.plan()
        assert copy_from(peer, repair)
        repair.install()
        assert db.get(b"key") is None


def test_a_compaction_during_a_scrub_is_not_damage(files):
    with open_store(files, 1) as db:
        for key in b"a", b"b", b"c":
            db[key] = b"value"
            db._checkpoint()
        steps, before = scrub_store(db), last_table_fault()
        next(steps)
        db.compact_all(True)
        assert not any(isinstance(step, Finding) for step in steps)
        assert last_table_fault() == before


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_damaged_log_is_flushed_once_its_writes_are_committed(files, peer, role):
    with open_store(files, 1) as db:
        leader = db if role == "leader" else peer
        writes, ordering = OrderedWrites(db), OrderedWrites(leader)
        ordering.set_ordering(True)
        leader[b"key"] = b"ordered value"
        ordering.set_ordering(False)
        committed = leader.applied_dict()[leader.origin]
        follow(db, peer)
        db.system_set(b"report", b"unordered")
        flip_at(files, "/data/wal/" + min(files.listdir("/data/wal")), b"ordered value")
        writes.set_uncommitted([(leader.origin, 0, 2**64 - 1, b"\xff")], 3)
        db.compact_all(True)
        assert writes.flush_waits
        assert not table_paths(files)
        writes.set_uncommitted([(leader.origin, committed, 2**64 - 1, b"\xff")], 3)
        assert db.maintenance.reclaim_space(truncate_log=True)
        assert findings(db) == []
        assert db[b"key"] == b"ordered value"


def test_a_rollback_does_not_wait_for_the_merge_of_a_repair(tmp_path):
    with open_database(tmp_path / "data") as db, ThreadPoolExecutor(1) as pool:
        writes, void = OrderedWrites(db), (db.origin, 0, 2**64 - 1, b"\xff")
        writes.set_ordering(True)
        db[b"key"] = b"void"
        with LiveTables(db).unchanged():
            assert b"key" in pool.submit(writes.keys_written, void, 3, flushed=False).result(10)
            assert pool.submit(writes.set_void, [void], 3).result(10)
        assert db.get(b"key") is None


@pytest.mark.parametrize("rewritten", [False, True])
def test_a_delete_that_the_source_has_collected_defeats_no_later_write(files, peer, rewritten):
    with open_store(files, 1) as db, open_store(MemoryFiles(), 3) as twin:
        for store in (db, peer, twin):
            store.set_policies({b"key": "delete-wins"})
        db[b"a"] = db[b"z"] = marker = Random(0).randbytes(100)
        db[b"key"] = b"old"
        del db[b"key"]
        if rewritten:
            db[b"key"] = b"again"
        follow(peer, db)
        collect(peer, twin)
        db.compact_all()
        flip_at(files, table_paths(files)[0], marker)
        assert heal(files, db, peer)
        db[b"key"] = b"new"
        follow(twin, db)
        assert twin.get(b"key") == b"new"


def test_a_resync_starts_again_after_a_live_repair(files, peer):
    peer[b"shared"] = damaged = Random(1).randbytes(200)
    with open_store(files, 1) as db, open_store(MemoryFiles(), 3) as sender:
        follow(db, peer)
        sender[b"resynced"] = b"value"
        *states, claim = sender.resync_batches({})
        for batch in states:
            db.apply(batch)
        db._checkpoint()
        assert db.unfinished_transfers()
        flip_at(files, min(table_paths(files)), damaged)
        heal(files, db, peer)
        assert db.unfinished_transfers() == {}
        with pytest.raises(GapError):
            db.apply(claim)
        for batch in sender.resync_batches(db.applied):
            db.apply(batch)
        assert db[b"resynced"] == b"value"
