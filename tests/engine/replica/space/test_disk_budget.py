"""An embedded store on a small real file system."""

import random
import shutil
from contextlib import ExitStack, suppress
from functools import partial
from itertools import count

import pytest

from everwrite.api.database import open_database
from everwrite.errors import ReadOnlyError
from tests.support import eventually
from tests.support.volumes import fill, volume

CAPACITY = 32 << 20
VALUE_BYTES = 20_000


@pytest.fixture
def root():
    with volume(CAPACITY) as path:
        yield path


def open_store(root):
    return open_database(root / "db", "os", background=False)


def value(number):
    return random.Random(number).randbytes(VALUE_BYTES)


def load(db, numbers):
    for number in numbers:
        db[b"%06d" % number] = value(number)


def squeeze(db, root):
    """Leave less than the reserve."""
    foreign = fill(root, leave=1 << 20)
    db.disk.review(force=True)
    return foreign


def test_writers_leave_a_running_flush_its_room(root):
    with open_store(root) as db:
        load(db, range(500))
        with db.disk.allot(2 << 20):
            fill(root, leave=1500 << 10)  # as a log that grows while the flush waits for a core
            assert db.disk.delay() > 0
            db.disk.review()
            assert shutil.disk_usage(root).free > 2 << 20


def test_what_a_running_step_has_written_is_not_kept_free_again(root):
    with open_store(root) as db:
        tables = root / "db" / "tables"
        with db.disk.allot(2 << 20):
            load(db, range(200))
            db.compact(keep_log=True)
            numbers = {int(path.stem) for path in tables.glob("*.table")}
            load(db, range(200))
            db.compact(keep_log=True)
            gone = numbers - {int(path.stem) for path in tables.glob("*.table")}
            (tables / f"{max(gone):016d}.table").write_bytes(bytes(2 << 20))  # the step's output
            fill(root, leave=1500 << 10)
            log_bytes = db.stats()["log_bytes"]
            with db.disk.allot(0):
                assert db.stats()["log_bytes"] == log_bytes


def test_no_log_gives_way_to_the_later_steps_of_a_merge(root):
    with open_store(root) as db:
        load(db, range(300))
        fill(root, leave=2 << 20)
        log_bytes = db.stats()["log_bytes"]
        with db.disk.reserve(3 << 20, True, 11 << 18) as granted:
            assert (granted, db.stats()["log_bytes"]) == (True, log_bytes)
        with db.disk.reserve(3 << 20) as granted:
            assert granted
            assert db.stats()["log_bytes"] < log_bytes


@pytest.mark.slow
def test_overwrites_do_not_fill_the_volume_with_log(root):
    with open_store(root) as db:
        load(db, [*range(10)] * 200)
        assert db.stats()["log_appended_bytes"] > CAPACITY
        assert CAPACITY // 4 < db.stats()["log_bytes"] < CAPACITY // 2


def test_a_value_that_does_not_fit_is_refused_alone(root):
    with open_store(root) as db:
        with pytest.raises(ReadOnlyError, match="up to its reserve"):
            db[b"large"] = bytes(CAPACITY * 2 // 3)
        db[b"small"] = b"value"
        assert list(db) == [b"small"]


@pytest.mark.slow
def test_the_log_that_members_lack_gives_way_to_data(root):
    with open_database(root / "db", "os", background=False, log_keep_bytes=None) as db:
        load(db, [*range(10)] * 100)
        assert db.stats()["log_bytes"] > CAPACITY // 4
        load(db, range(CAPACITY * 2 // 3 // VALUE_BYTES))
        assert db.stats()["log_bytes"] < CAPACITY // 8


@pytest.mark.slow
def test_a_compaction_step_cuts_no_more_of_the_log_than_it_needs(root):
    with open_store(root) as db:
        load(db, [*range(10)] * 100)
        retained = db.stats()["log_bytes"]
        with db.disk.reserve(shutil.disk_usage(root).free + (1 << 20)) as granted:
            assert granted
        assert retained - (3 << 20) < db.stats()["log_bytes"] < retained


def test_a_compaction_step_displaces_the_log_or_is_postponed(root):
    with open_store(root) as db:
        load(db, [*range(10)] * 100)
        size = shutil.disk_usage(root).free + (3 << 20)
        with db.disk.reserve(CAPACITY) as granted:
            assert not granted
        assert db.stats()["compactions_postponed"] == 1
        with db.disk.reserve(size) as granted:
            assert granted
            assert shutil.disk_usage(root).free >= size


def test_the_temporary_space_of_a_step_refuses_no_write(root):
    with open_store(root) as db:
        fill(root, leave=5 << 20)
        with db.disk.reserve(4 << 20) as granted:
            assert granted
            squeeze(db, root)
            db[b"key"] = b"value"
        db.disk.review(force=True)
        assert db.disk.is_full


def test_a_store_opens_and_deletes_on_a_volume_that_another_file_has_filled(root):
    with open_store(root) as db:
        load(db, range(5))
    foreign = fill(root)
    with open_store(root) as db:
        del db[b"000000"]
        assert db[b"000001"] == value(1)
        with pytest.raises(ReadOnlyError, match="up to its reserve"):
            load(db, count(5))
        assert len(db) == 4
        foreign.unlink()
        db.disk.review(force=True)
        load(db, [5])


def test_a_store_without_ballast_gives_up_old_log_to_open(root):
    with open_store(root) as db:
        load(db, [*range(10)] * 30)
    (root / "db" / "LOCK").write_bytes(b"")
    fill(root)
    with open_store(root) as db:
        assert db[b"000009"] == value(9)


def test_every_type_shrinks_and_none_grows_in_the_reserve(root):
    with open_store(root) as db:
        members, fields, ranked, items = db.set(b"set"), db.map(b"map"), db.sorted_set(b"zset"), db.sequence(b"list")
        counter, document = db.counter(b"counter"), db.json(b"json")
        document.set("$", [])
        writes = [
            (lambda name: db.update({name: name}), lambda: db.pop(b"a")),
            (members.add, lambda: members.remove(b"a")),
            (lambda name: fields.update({name: name}), lambda: fields.pop(b"a")),
            (lambda name: ranked.add(name, 1), ranked.pop_first),
            (items.append, items.popleft),
            (lambda _: counter.increment(), counter.reset),
            (lambda name: document.append("$", name.decode()), lambda: document.pop("$")),
        ]
        for grow, _ in writes:
            grow(b"a")
            grow(b"b")
        squeeze(db, root)
        for grow, shrink in writes:
            before = db.digest()
            with pytest.raises(ReadOnlyError, match="up to its reserve"):
                grow(b"c")
            assert db.digest() == before
            shrink()
            assert db.digest() != before


@pytest.mark.parametrize("as_states", [False, True])
def test_replicated_writes_use_only_a_part_of_the_reserve(root, tmp_path, as_states):
    with open_store(root) as db, open_store(tmp_path) as peer:

        def replicate(numbers):
            for number in numbers:
                load(peer, [number])
                for batch in (peer.resync_batches if as_states else peer.changes)(db.applied):
                    db.apply(batch)

        foreign = squeeze(db, root)
        replicate([0])
        with pytest.raises(ReadOnlyError, match="up to its reserve"):
            replicate(range(1, 200))
        del db[b"000000"]
        foreign.unlink()
        db.disk.review(force=True)
        replicate([200])
        assert list(db) == list(peer)[1:]


def test_a_store_is_full_while_a_replicated_write_does_not_fit(root, tmp_path):
    with open_store(root) as db, open_store(tmp_path) as peer:
        peer[b"large"] = bytes(10 << 20)
        foreign = fill(root, leave=8 << 20)
        db.disk.review(force=True)
        assert not db.disk.is_full
        with pytest.raises(ReadOnlyError, match="up to its reserve"):
            list(map(db.apply, peer.changes(db.applied)))
        db.disk.review(force=True)
        assert db.disk.is_full
        foreign.unlink()
        db.disk.review(force=True)
        assert not db.disk.is_full


def retry(write, *arguments):
    eventually(partial(succeeds, write, *arguments), seconds=60, what="the write succeeds")


def succeeds(write, *arguments):
    with suppress(ReadOnlyError):
        write(*arguments)
        return True
    return False


@pytest.mark.soak
@pytest.mark.parametrize("in_one_map", [False, True])
def test_more_tombstones_than_the_reserve_holds_do_not_wedge_the_store(in_one_map):
    chance, names = random.Random(0), []
    with volume(48 << 20) as root, open_database(root / "db", "os") as db:
        entries = db.map(b"map") if in_one_map else db
        while len(names) < 220_000:
            names.append(chance.randbytes(16).hex().encode())
            retry(entries.__setitem__, names[-1], chance.randbytes(100))
        fill(root)
        for name in [b"map"] if in_one_map else names:
            retry(db.__delitem__, name)
        eventually(lambda: db.stats()["table_bytes"] < 24 << 20, seconds=120)
        retry(load, db, [0])
        assert list(db) == [b"000000"]


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.slow
def test_deletes_alone_free_a_volume_without_a_free_byte(root, restart):
    with ExitStack() as stack:
        db = stack.enter_context(open_store(root) if restart else open_database(root / "db", "os"))
        for number in range(800):
            retry(load, db, [number])
        while not db.disk.is_full:
            fill(root)
            db.disk.review(force=True)
        if restart:
            db.close()
            fill(root)
            db = stack.enter_context(open_database(root / "db", "os"))
        assert not succeeds(load, db, [800])
        for number in range(800):
            if number % 4:
                retry(db.pop, b"%06d" % number)
        retry(load, db, [800])
        assert dict(db) == {b"%06d" % number: value(number) for number in range(0, 801, 4)}
