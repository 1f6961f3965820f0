"""Uncommitted writes stay in their store's log, and void ones leave no effect anywhere."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from everwrite.api.database import open_database
from everwrite.bindings.committed_view import CommittedView
from everwrite.crdt.digest import partition_of
from everwrite.crdt.need import Prerequisite
from everwrite.replica.log.ordered_writes import OrderedWrites
from tests.support.native import MemoryFiles, WatchedFiles
from tests.support.stores import open_store, send_changes

BITS, EVERY, ENDLESS = 4, b"\xff\xff", (1 << 64) - 1
EDITS = {
    "set": lambda db: db.put(b"string", b"void"),
    "large value": lambda db: db.put(b"string", b"v" * (3 << 20)),
    "create": lambda db: db.set(b"new").add(b"x"),
    "delete": lambda db: [db.delete(key) for key in list(db)],
    "increment": lambda db: db.counter(b"counter").increment(100),
    "member": lambda db: db.set(b"set").discard(b"a"),
    "field": lambda db: db.map(b"map").update({b"f": b"void", b"g": b"void"}),
    "score": lambda db: db.sorted_set(b"scores").update({b"a": 9.0}),
    "pop": lambda db: db.sequence(b"list").pop(0),
    "TTL": lambda db: db.expire(b"string", 1000),
    "persist": lambda db: db.persist(b"expiring"),
}


def fill(db):
    db[b"string"] = b"kept"
    db.put(b"expiring", b"kept", ttl=5000)
    db.counter(b"counter").increment(1)
    db.set(b"set").add(b"a")
    db.map(b"map")[b"f"] = b"kept"
    db.sorted_set(b"scores").update({b"a": 1.0, b"b": 2.0})
    db.sequence(b"list").extend([b"1", b"2"])


def leader(**options):
    """A store with committed data, whose next writes are ordered and uncommitted; and their range."""
    db = open_store(1, **options)
    writes = OrderedWrites(db)
    db.system_set(writes.ledger_name, b"ledger")
    writes.set_ordering(True)
    fill(db)
    tail = (db.origin, db.last_timestamp, ENDLESS, EVERY)
    writes.set_uncommitted([tail], BITS)
    return db, writes, tail


def sealed(db, tail):
    return [(*tail[:2], db.last_timestamp, EVERY)]


@pytest.mark.parametrize("flushed", [False, True])
@pytest.mark.parametrize("edit", EDITS)
def test_a_void_write_has_no_effect_at_any_replica(edit, flushed):
    db, writes, tail = leader()
    if flushed:
        db.compact_all(True)
    digest, keys = db.digest(), list(db)
    EDITS[edit](db)
    assert db.digest() != digest
    early, late, remote = (open_store(number) for number in (2, 3, 4))
    at_early, void = OrderedWrites(early), sealed(db, tail)
    at_early.set_uncommitted([tail], BITS)
    send_changes(db, early)
    assert not OrderedWrites(late).set_void(void, BITS)
    send_changes(db, late)
    assert at_early.set_void(void, BITS)
    assert writes.set_void(void, BITS)
    send_changes(db, remote)
    for store in (db, early, late, remote):
        assert (store.digest(), list(store), len(store)) == (digest, keys, len(keys))
        assert store.applied == db.applied
    fill(db)
    for store in (early, late, remote):
        send_changes(db, store)
        assert (store.digest(), store[b"counter"]) == (db.digest(), b"2")


def test_a_seal_spares_unordered_writes_and_other_partitions():
    db, writes, tail = leader()
    other = next(key for key in (b"a", b"b", b"c") if partition_of(key, BITS) != partition_of(b"string", BITS))
    db[b"string"] = db[other] = b"ordered"
    writes.set_ordering(False)
    db[b"expiring"] = b"at ONE"
    partitions = 0xFFFF & ~(1 << partition_of(other, BITS))
    assert writes.set_void([(*tail[:2], db.last_timestamp, partitions.to_bytes(2, "little"))], BITS)
    assert [db[b"string"], db[other], db[b"expiring"]] == [b"kept", b"ordered", b"at ONE"]


def test_a_rollback_works_after_a_crash_with_full_memtables_and_survives_the_next():
    files = MemoryFiles()
    db, _, tail = leader(files=files, memtable_bytes=64 << 10)
    digest = db.digest()
    for number in range(300):
        db[b"void-%d" % number] = b"v" * 1000
    void = sealed(db, tail)
    files.crash("all")
    db = open_store(1, files=files, memtable_bytes=64 << 10)
    db.maintain()
    assert db.statistics()["frozen"] > 1
    writes = OrderedWrites(db)
    assert writes.set_void(void, BITS)
    writes.set_uncommitted([], BITS)
    db.maintain()
    assert db.statistics()["frozen"] == 0
    files.crash("all")
    db, remote = open_store(1, files=files), open_store(2)
    send_changes(db, remote)
    assert db.digest() == remote.digest() == digest


def test_a_seal_voids_no_write_that_a_tool_has_made_in_a_stopped_node():
    files = MemoryFiles()
    db, _, tail = leader(files=files)
    db.close()
    keys = [b"offline-%d" % number for number in range(200)]
    with open_store(1, files=files) as db:
        assert db.origin == tail[0]
        for key in keys:
            db[key] = b"kept"
    with open_store(1, files=files) as db:
        OrderedWrites(db).set_void([(*tail[:2], ENDLESS - 1, EVERY)], BITS)
        assert [key for key in keys if key not in db] == []


def test_a_stream_for_committed_writes_stops_at_the_commit_position():
    db, writes, _ = leader()
    db[b"string"] = b"uncommitted"
    remote, stream = open_store(2), db.open_stream({}, [db.store_id])
    stream.committed_only = True
    remote.apply(stream.next_batch())
    assert (stream.next_batch(), stream.blocked, remote[b"string"]) == (None, True, b"kept")
    writes.set_uncommitted([(db.origin, db.last_timestamp, ENDLESS, EVERY)], BITS)
    remote.apply(stream.next_batch())
    assert (stream.blocked, remote[b"string"]) == (False, b"uncommitted")


def test_the_store_notes_the_uncommitted_writes_in_the_states_that_it_encodes():
    db, writes, _ = leader()
    db[b"string"] = b"uncommitted"
    db.key_state(b"\2counter")
    assert writes.take_exported() == set()
    db.key_state(b"\2string")
    assert writes.take_exported() == {(db.origin, db.last_timestamp, partition_of(b"string", BITS))}


def resync(view, receiver):
    for batch in filter(None, view.resync_batches(receiver.applied_dict())):
        receiver.apply(batch)


@pytest.mark.parametrize("flushed", [False, True])
@pytest.mark.parametrize("edit", EDITS)
def test_a_resync_from_the_committed_view_leaves_uncommitted_writes_to_the_log(edit, flushed):
    db, writes, tail = leader()
    if flushed:
        db.compact_all(False)
    digest, applied = db.digest(), db.applied_dict()
    EDITS[edit](db)
    replica = open_store(2)
    resync(CommittedView(db, b""), replica)
    assert (replica.digest(), replica.applied_dict(), writes.take_exported()) == (digest, applied, set())
    at_replica = OrderedWrites(replica)
    at_replica.set_uncommitted([tail], BITS)
    send_changes(db, replica)
    assert replica.digest() == db.digest() != digest
    assert at_replica.set_void(sealed(db, tail), BITS)
    assert replica.digest() == digest


def test_the_committed_view_starts_anew_when_the_log_is_truncated_under_it():
    db, writes, _ = leader(segment_bytes=1 << 20, memtable_bytes=64 << 20)
    writes.set_uncommitted([], BITS)
    for number in range(60):
        db[b"%d" % number] = b"v" * 100_000
    batches, replica = CommittedView(db, b"").resync_batches({}), open_store(2)
    assert next(batches) == b""
    db.compact_all(False)
    for batch in filter(None, batches):
        replica.apply(batch)
    assert replica.digest() == db.digest()


def test_uncommitted_writes_in_other_partitions_do_not_hold_back_the_view():
    db, writes, tail = leader()
    db[b"string"] = b"uncommitted"
    db[b"counter"] = b"committed"
    stuck = 1 << partition_of(b"string", BITS)
    writes.set_uncommitted([(*tail[:3], stuck.to_bytes(2, "little"))], BITS)
    update = b"\2counter", db.origin, db.last_timestamp
    assert CommittedView(db, EVERY).state_before(*update) is None
    assert CommittedView(db, (0xFFFF ^ stuck).to_bytes(2, "little")).state_before(*update) == db.key_state(update[0])


def test_a_pull_gets_the_state_that_an_uncommitted_write_builds_on():
    db, writes, _ = leader()
    remote, replica = open_store(2), open_store(3)
    send_changes(db, replica)
    remote.sequence(b"jobs").extend([b"1", b"2", b"3"])
    send_changes(remote, db)
    tail, view = (db.origin, db.last_timestamp, ENDLESS, EVERY), CommittedView(db, b"")
    writes.set_uncommitted([tail], BITS)
    db.sequence(b"jobs").pop(0)
    first = db.last_timestamp
    db.sequence(b"jobs").pop(0)
    assert view.state_before(b"\2jobs", db.origin, db.last_timestamp) is None
    batch = db.open_stream(replica.applied_dict(), [db.store_id]).next_batch()
    need = replica.apply_batch(batch)
    assert need == (b"\2jobs", db.origin, first)
    assert replica.supply_state(Prerequisite(*need), view.state_before(*need))
    assert replica.apply_batch(batch) is None
    assert list(replica.sequence(b"jobs")) == list(db.sequence(b"jobs"))
    assert OrderedWrites(replica).set_void(sealed(db, tail), BITS)
    assert list(replica.sequence(b"jobs")) == [b"1", b"2", b"3"]


def test_a_store_verifies_after_a_rollback(tmp_path):
    with open_database(tmp_path) as db:
        writes = OrderedWrites(db)
        writes.set_ordering(True)
        fill(db)
        tail = (db.origin, db.last_timestamp)
        for edit in EDITS.values():
            edit(db)
            fill(db)
        assert writes.set_void(sealed(db, tail), BITS)
    with open_database(tmp_path) as db:
        assert db[b"counter"] == b"1"
        assert db.verify().ok


def test_a_forced_compaction_waits_for_a_flush_that_waits_for_its_commit():
    db, writes, _ = leader(memtable_bytes=1 << 16)
    db[b"large"] = bytes(1 << 18)
    db.maintain()
    assert db.stats()["frozen"] > 0
    commit = threading.Timer(0.05, writes.set_uncommitted, ([], BITS))
    commit.start()
    assert db.maintenance.reclaim_space()
    commit.join()
    assert (db.stats()["frozen"], db.stats()["tables"]) == (0, 1)


def test_a_replay_limit_flushes_committed_writes_early():
    db, writes, _ = leader()

    def tables_after(size):
        db[b"filler"] = bytes(size)
        db.maintain()
        return db.stats()["tables"], db.stats()["frozen_bytes"] > 0

    writes.set_uncommitted([], BITS)
    assert tables_after(20_000) == (0, False)
    db.maintenance.limit_replay(50_000)
    assert tables_after(20_000) == (0, False)
    assert tables_after(20_000) == (1, False)
    db.maintenance.limit_replay(0)
    assert tables_after(100_000) == (1, False)


def test_a_seal_that_voids_no_write_does_not_wait_for_a_flush():
    flushing, resume = threading.Event(), threading.Event()

    def watch(operation, path, _size):
        if operation == "sync" and path.endswith(b".table"):
            flushing.set()
            resume.wait()

    db, writes, tail = leader(files=WatchedFiles(MemoryFiles(), watch), memtable_bytes=1 << 20)
    db.system_set(b"report", b"after the cut")
    with db, ThreadPoolExecutor(2) as pool:
        flush = pool.submit(db._checkpoint)
        try:
            assert flushing.wait(30)
            for flushed in True, False:
                assert pool.submit(writes.keys_written, tail, BITS, flushed=flushed).result(10) == {}
        finally:
            resume.set()
        flush.result()
