"""A large state is joined in steps, with the same result as in one, whatever happens to its key in between."""

from __future__ import annotations

import shutil
from contextlib import closing, suppress
from random import Random

import pytest

from everwrite.api.database import open_database
from everwrite.bindings import access
from everwrite.bindings.discarded import take_notes
from everwrite.crdt.batch import STATES, encode_batch
from everwrite.crdt.need import Joining, Need
from everwrite.crdt.parts import as_body, split_state
from everwrite.errors import ProtocolError, ReadOnlyError, WrongTypeError
from everwrite.fs.files import PosixFiles
from everwrite.replica.log.ordered_writes import OrderedWrites
from everwrite.replica.repair.exchange import join_in_steps
from everwrite.replica.repair.leaf_scan import rebuild
from tests.support import native
from tests.support.compiled import patch_compiled
from tests.support.kinds import SAMPLES
from tests.support.native import MemoryFiles, WatchedFiles
from tests.support.sampling import seeds
from tests.support.small_parts import use_small_parts
from tests.support.stores import open_store, replayed, send_changes
from tests.support.volumes import fill, volume

NOW_MS = 1_700_000_000_000
KEY = b"large"
KINDS = ["set", "map", "sorted set", "sequence", "stream", "json", "bloom"]
PART_BYTES = 500


@pytest.fixture(autouse=True)
def small(monkeypatch):
    use_small_parts(monkeypatch, PART_BYTES)


def store(number, files=None, **options):
    db = open_store(number, files=files or MemoryFiles(), now_ms=NOW_MS, segment_bytes=1 << 14, **options)
    join_in_steps(db)
    return db


def members(first, count):
    return [b"member %05d" % number for number in range(first, first + count)]


def with_set(number=1, count=300):
    db = store(number)
    db.set(KEY).add(*members(0, count))
    return db


def deliver(sender, receiver):
    """Apply the parts of the sender's state. Returns the last batch, and the `Joining` that it waits for."""
    for index, part in enumerate(split_state(sender.key_state(b"\2" + KEY))):
        batch = encode_batch(STATES, [], 1, as_body([part]), resync=sender.origin, index=index)
        joining = receiver.apply_batch(batch)
    assert isinstance(joining, Joining)
    return batch, joining


def finish(receiver, batch, joining, between=lambda: None):
    """Returns the number of steps."""
    steps = 0
    while joining is not None:
        while joining.step():
            steps += 1
            assert steps < 2000
            between()
        joining = receiver.apply_batch(batch)
    return steps


def assert_sound(db):
    assert db.digest_leaves() == rebuild(db)
    assert db.verify().damages == []


def change(db, kind, rng):
    action = rng.random()
    with suppress(WrongTypeError):
        if action < 0.02:
            access.delete(db, KEY)
        elif action < 0.03:
            db[KEY] = b"plain"
        elif action < 0.08:
            native.expire_at(db, KEY, NOW_MS + rng.randrange(10**6, 10**7))
        elif action < 0.4 and db.kind(KEY) == kind == "set":
            db.set(KEY).discard(rng.choice(sorted(db.set(KEY))))
        elif action < 0.4 and db.kind(KEY) == kind == "map":
            field = rng.choice(sorted(db.map(KEY)))
            if action < 0.2:
                native.field_expire_at(db, KEY, field, NOW_MS + rng.randrange(10**6, 10**7))
            else:
                del db.map(KEY)[field]
        elif action < 0.4 and db.kind(KEY) == kind == "sequence":
            del db.sequence(KEY)[len(db.sequence(KEY)) // 2]
        elif action < 0.4 and db.kind(KEY) == kind == "sorted set":
            db.sorted_set(KEY).rank(b"shared")
        else:
            SAMPLES[kind].write(db, KEY, rng.randrange(1, 400))


@pytest.mark.sample(default=3)
@pytest.mark.parametrize("seed", seeds(100, 2))
@pytest.mark.parametrize("kind", KINDS)
def test_the_result_is_that_of_one_step_while_the_key_changes(kind, seed):
    rng, files = Random(f"{kind} {seed}"), MemoryFiles()
    sender, other, receiver = store(1), store(2), store(3, files)
    receiver.defer_freeing()
    receiver.repair_queue.enabled = False  # the twin makes no repairs
    for _ in range(rng.choice([0, 5, 200])):
        change(other, kind, rng)
    for db in (sender, receiver)[: rng.randint(1, 2)]:
        assert db.join_states([other.key_state(b"\2" + KEY)]) <= 1
    for _ in range(rng.choice([0, 30])):
        change(sender, kind, rng)
    if sender.kind(KEY) != kind:
        access.delete(sender, KEY)
    for number in range(rng.choice([40, 200])):
        SAMPLES[kind].write(sender, KEY, number)
    # The receiver gets some changes that the state has, too, from their log.
    stream = other.open_stream({})
    twin = open_store(4, now_ms=NOW_MS)

    def between():
        if (action := rng.random()) < 0.4:
            change(receiver, kind, rng)
        elif action < 0.6 and (batch := stream.next_batch(3)):
            while joining := receiver.apply_batch(batch):
                finish(receiver, batch, joining)
        elif action < 0.65:
            receiver.compact_all(keep_log=True)
        twin_state[:] = [receiver.key_state(b"\2" + KEY)]

    twin_state = [receiver.key_state(b"\2" + KEY)]
    assert finish(receiver, *deliver(sender, receiver), between) > 2
    twin.join_states([*twin_state, sender.key_state(b"\2" + KEY)])
    (recovered := replayed(receiver)).set_time(NOW_MS)
    for db in (receiver, recovered):
        assert (db.digest(), db.kind(KEY), db.key_count()) == (twin.digest(), twin.kind(KEY), twin.key_count())
        assert access.deadline(db, KEY) == access.deadline(twin, KEY)
        assert db.kind(KEY) != kind or SAMPLES[kind].read(db, KEY) == SAMPLES[kind].read(twin, KEY)
    assert_sound(receiver)
    receiver.compact()
    assert_sound(receiver)


def test_nothing_shows_and_nothing_is_logged_before_the_last_step():
    sender, receiver = with_set(count=2000), store(2)
    receiver.set(KEY).add(b"mine")
    batch, joining = deliver(sender, receiver)
    end = receiver.stats()["log_end"]
    while joining.step():
        assert (set(receiver.set(KEY)), receiver.stats()["log_end"]) == ({b"mine"}, end)
    assert receiver.apply_batch(batch) is None
    assert set(receiver.set(KEY)) == {b"mine", *members(0, 2000)}
    assert receiver.stats()["log_end"] > end + len(sender.key_state(b"\2" + KEY))


def test_a_pulled_state_becomes_visible_with_its_whole_transaction():
    first, sender, receiver = with_set(), open_store(2, now_ms=NOW_MS), store(3)
    send_changes(first, sender)
    with sender.batch() as group:
        group[b"other"] = b"v"
        group.set(KEY).discard(members(0, 1)[0])
    with closing(sender.open_stream({}, {sender.store_id})) as stream:
        batch = stream.next_batch()
    need = receiver.apply_batch(batch)
    assert isinstance(need, Need)
    for part in split_state(sender.key_state(b"\2" + KEY)):
        receiver.supply_state(need, part)
    shown = set()
    finish(receiver, batch, receiver.apply_batch(batch), lambda: shown.add(receiver.key_count()))
    assert shown == {0}
    assert receiver.digest() == sender.digest()


def test_power_loss_at_any_call_leaves_all_of_the_state_or_nothing():
    sender, disk, images = with_set(count=150), MemoryFiles(), []

    def watch(call, *_):
        if call not in {"open", "close", "read", "size", "list"}:
            images.append(disk.copy())

    receiver = store(2, WatchedFiles(disk, watch))
    receiver.set(KEY).add(b"mine")
    receiver.durable_vector_now()
    arrived = deliver(sender, receiver)
    images.clear()
    finish(receiver, *arrived)
    receiver.durable_vector_now()
    found = []
    for number, image in enumerate([*images, disk]):
        for outcome in ("all", *(Random(f"{number} {each}") for each in range(3)), None):
            (copy := image.copy()).crash(outcome)
            with store(2, copy) as db:
                found.append(len(db.set(KEY)))
            assert not [name for name in copy.listdir("/data/wal") if name.endswith(".spare")]
    assert (set(found), found[-1]) == ({1, 151}, 151)


def test_a_rollback_or_a_purge_of_the_key_is_not_undone():
    for undo in ("rollback", "purge"):
        sender, receiver = with_set(), store(2)
        receiver.set(KEY).add(b"gone")
        batch, joining = deliver(sender, receiver)
        while joining.step():
            pass
        if undo == "rollback":
            OrderedWrites(receiver).roll_back([(receiver.origin, 0, receiver.last_timestamp, b"\1")], 0)
        while undo == "purge" and receiver.purge(b"\1", 0):
            pass
        expected = {*receiver.set(KEY), *members(0, 300)}
        assert finish(receiver, batch, receiver.apply_batch(batch)) > 2
        assert set(receiver.set(KEY)) == expected
        assert_sound(receiver)


def test_two_states_of_one_key_take_turns():
    one, two, receiver = with_set(), store(2), store(3)
    two.set(KEY).add(*members(1000, 300))
    first, second = deliver(one, receiver), deliver(two, receiver)
    finish(receiver, *first, second[1].step)
    finish(receiver, *second)
    assert set(receiver.set(KEY)) == {*members(0, 300), *members(1000, 300)}
    assert_sound(receiver)


def test_a_conflict_is_noted_once():
    sender, noted = with_set(), []
    for receiver in (store(2, note_conflicts=True), open_store(2, now_ms=NOW_MS, note_conflicts=True)):
        receiver[KEY] = b"a string"
        if noted:
            receiver.join_states([sender.key_state(b"\2" + KEY)])
        else:
            finish(receiver, *deliver(sender, receiver))
        noted.append(take_notes(receiver))
    assert noted[0] == noted[1]
    assert len(noted[0][0]) == 1


def test_parts_that_make_no_whole_are_refused():
    parts, receiver = split_state(with_set().key_state(b"\2" + KEY)), store(2)
    # The same header, and elements that are out of order.
    start = 26 + len(b"\2" + KEY)
    parts[-2] = parts[-2][:start] + parts[1][start:]
    for index, part in enumerate(parts):
        joining = receiver.apply_batch(batch := encode_batch(STATES, [], 1, as_body([part]), resync=1, index=index))
    with pytest.raises(ProtocolError, match="don't make a whole"):
        finish(receiver, batch, joining)
    assert receiver.key_count() == 0


def test_an_abandoned_join_gives_its_files_back():
    files = MemoryFiles()
    receiver = store(2, files)
    batch, joining = deliver(with_set(), receiver)
    while joining.step():
        pass
    staged = {name for name in files.listdir("/data/wal") if name.endswith(".spare")}
    receiver.set_time(NOW_MS + 100_000)
    receiver.maintain()
    assert staged
    assert staged.isdisjoint(files.listdir("/data/wal"))
    finish(receiver, batch, joining)
    assert len(receiver.set(KEY)) == 300


def test_the_state_of_a_deleted_key_frees_it_in_steps():
    sender, receiver = with_set(count=1500), open_store(2, now_ms=NOW_MS)
    receiver.defer_freeing()
    send_changes(sender, receiver)
    del sender[KEY]
    receiver.join_states([sender.key_state(b"\2" + KEY)])
    assert (receiver.digest(), receiver.key_count()) == (sender.digest(), 0)
    assert receiver.free_deleted(2000) == 1500
    assert_sound(receiver)


@pytest.mark.slow
def test_a_join_waits_for_disk_space_and_says_so(monkeypatch):
    use_small_parts(monkeypatch, 100_000)
    sender, rng = store(1), Random(1)
    sender.map(KEY).set({b"%d" % number: rng.randbytes(4000) for number in range(1000)})
    with volume(96 << 20) as root, open_database(root / "db", "os", background=False) as receiver:
        join_in_steps(receiver)
        batch, joining = deliver(sender, receiver)
        # The second is enough to begin, but not for the memtable's first file.
        for leave, amid in ((12 << 20, False), (15 << 20, True)):
            if amid:
                joining.step()
            foreign = fill(root, leave=leave)
            with pytest.raises(ReadOnlyError, match=r"merging key .*large.* of 4 MB needs \d+ MB of free disk space"):
                finish(receiver, batch, joining)
            assert receiver.stats()["join_lacks_bytes"] > 16_000_000
            assert receiver.stats()["memtable_bytes"] < 100_000
            receiver[b"small"] = b"v"
            foreign.unlink()
        finish(receiver, batch, joining)
        assert (len(receiver.map(KEY)), receiver.stats()["join_lacks_bytes"]) == (1000, 0)


@pytest.mark.slow
def test_the_retained_log_gives_way_to_a_join(monkeypatch):
    use_small_parts(monkeypatch, 100_000)
    sender, rng = store(1), Random(1)
    sender.map(KEY).set({b"%d" % number: rng.randbytes(4000) for number in range(4000)})
    with volume(128 << 20) as root, open_database(root / "db", "os", background=False) as receiver:
        for _ in range(700):
            receiver[b"hot"] = rng.randbytes(100_000)
        join_in_steps(receiver)
        batch, joining = deliver(sender, receiver)
        assert shutil.disk_usage(root).free < 4 * 16_000_000
        finish(receiver, batch, joining, receiver.maintain)
        assert len(receiver.map(KEY)) == 4000


def test_a_state_is_kept_however_long_its_join_takes():
    sender, receiver, now = with_set(), store(2), [NOW_MS]

    def wait():
        now[0] += 30_000
        receiver.set_time(now[0])
        assert receiver.unfinished_transfers()

    assert finish(receiver, *deliver(sender, receiver), wait) * 30_000 > 600_000
    assert len(receiver.set(KEY)) == 300


@pytest.mark.slow
def test_a_finished_join_is_committed_without_room_for_a_second_copy(monkeypatch):
    use_small_parts(monkeypatch, 100_000)
    sender, rng = store(1), Random(1)
    sender.map(KEY).set({b"%d" % number: rng.randbytes(4000) for number in range(2000)})
    with volume(128 << 20) as root, open_database(root / "db", "os", background=False) as receiver:
        join_in_steps(receiver)
        batch, joining = deliver(sender, receiver)
        while joining.step():
            pass
        fill(root, leave=receiver.stats()["disk_reserve_bytes"] + (4 << 20))
        receiver.maintain()
        finish(receiver, batch, receiver.apply_batch(batch))
        assert len(receiver.map(KEY)) == 2000


@pytest.mark.parametrize("on_disk", [False, True])
def test_pulled_states_that_wait_for_their_transaction_go_to_files_beyond_a_limit(tmp_path, monkeypatch, on_disk):
    def reopen():
        return open_database(path, "os", files=files, background=False, store_id=3, now_ms=NOW_MS)

    patch_compiled(monkeypatch, "everwrite.storage.spool.SPOOL_MEMORY_BYTES", 100 * PART_BYTES)
    patch_compiled(monkeypatch, "everwrite.replica.receiving.staging.SPILL_BYTES", 10 * PART_BYTES)
    path, files = (tmp_path / "ap", PosixFiles()) if on_disk else ("/data", MemoryFiles())
    us, eu, keys = store(1), store(2), [b"%d" % number for number in range(12)]
    for key in keys:
        us.set(key).add(*members(0, 100))
    send_changes(us, eu)
    with eu.batch() as transaction:
        for key in keys:
            transaction.set(key).discard(*members(7, 1))
    eu.commit()
    with reopen() as ap, closing(eu.open_stream({}, {eu.store_id})) as stream:
        join_in_steps(ap)
        for need in ap.needs(batch := stream.next_batch(), len(keys)):
            for part in split_state(state := eu.key_state(need.namespace_key)):
                ap.supply_state(need, part)
        assert 0 < ap.statistics()["pulled_bytes_kept"] < 10 * PART_BYTES + len(state)
        while (joining := ap.apply_batch(batch)) is not None:
            joining.step()
        ap.commit()
        assert (ap.digest(), ap.statistics()["pulled_bytes_kept"]) == (eu.digest(), 0)
        if on_disk:
            path = shutil.copytree(path, tmp_path / "crashed")
        else:
            files = files.copy()
    with reopen() as ap:
        assert (ap.digest(), ap.digest_leaves()) == (eu.digest(), rebuild(ap))
