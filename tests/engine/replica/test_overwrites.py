"""An embedded store whose data fills 60% of a small real file system takes any amount of overwrites."""

import random
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest

from everwrite.api.database import open_database
from everwrite.errors import ReadOnlyError
from tests.support import eventually
from tests.support.volumes import volume

CAPACITY = 48 << 20
DATA_BYTES = CAPACITY * 6 // 10
# What an entry takes beside its value.
OVERHEAD_BYTES = 70
slow, soak = pytest.mark.slow, pytest.mark.soak


@pytest.fixture
def root():
    with volume(CAPACITY) as path:
        yield path


def in_batch(db, key, value):
    with db.batch() as batch:
        batch[key] = value


def in_sequence(db, key, value):
    items = db.sequence(key)
    if len(items):
        items[0] = value
    else:
        items.append(value)


# How to write a value, and how to read it.
WAYS = {
    "put": (lambda db, key, value: db.put(key, value), lambda db, key: db[key]),
    "put_many": (lambda db, key, value: db.put_many({b"before": b"", key: value}), lambda db, key: db[key]),
    "batch": (in_batch, lambda db, key: db[key]),
    "map": (lambda db, key, value: db.map(b"map").set({key: value}), lambda db, key: db.map(b"map")[key]),
    "sequence": (in_sequence, lambda db, key: db.sequence(key)[0]),
    "json": (
        lambda db, key, value: db.json(key).set("$", value.hex()[: len(value)]),
        lambda db, key: db.json(key).get(),
    ),
}


def overwrite(write, value_bytes, times=2):
    """Write every key, and then random ones so many times over. Returns the last value of each."""
    chance, last = random.Random(0), {}
    keys = [b"%06d" % number for number in range(DATA_BYTES // (value_bytes + OVERHEAD_BYTES))]
    for key in [*keys, *chance.choices(keys, k=times * len(keys))]:
        last[key] = chance.randbytes(value_bytes)
        write(key, last[key])
    return last


@pytest.mark.parametrize(
    ("way", "value_bytes", "background"),
    [
        pytest.param("put", 20_000, False, marks=slow),
        pytest.param("put", 20_000, True, marks=slow),
        pytest.param("put", 2_500_000, True, marks=slow),
        pytest.param("put", 2_500_000, False, marks=soak),
        pytest.param("put", 100, True, marks=soak),
        pytest.param("map", 1000, True, marks=soak),
        *(pytest.param(way, 2_500_000, True, marks=soak) for way in WAYS if way != "put"),
    ],
)
def test_no_overwrite_is_refused(root, way, value_bytes, background):
    write, read = WAYS[way]
    with open_database(root / "db", "os", background=background) as db:
        last = overwrite(lambda key, value: write(db, key, value), value_bytes)
        for key, value in last.items():
            assert read(db, key) == (value.hex()[:value_bytes] if way == "json" else value)


@pytest.mark.parametrize("value_bytes", [pytest.param(20_000, marks=soak), pytest.param(2_500_000, marks=slow)])
def test_no_replicated_overwrite_is_refused(root, tmp_path, value_bytes):
    with open_database(root / "db", "os") as db, open_database(tmp_path / "peer", "os") as peer:

        def write(key, value):
            peer[key] = value
            for batch in peer.changes(db.applied):
                db.apply(batch)

        assert overwrite(write, value_bytes) == dict(db)


@soak
def test_threads_that_overwrite_large_values_are_not_refused(root):
    value = random.Random(0).randbytes(2_500_000)

    def write(seed):
        for number in random.Random(seed).choices(range(10), k=10):
            db[b"%d" % number] = value
            in_batch(db, b"small", b"value")

    with open_database(root / "db", "os") as db, ThreadPoolExecutor(4) as pool:
        list(pool.map(write, range(4)))


@slow
def test_a_large_value_waits_for_the_garbage_of_small_ones(root):
    with open_database(root / "db", "os", background=False) as db:
        overwrite(db.put, 20_000, times=1)
        large = random.Random(1).randbytes(4_500_000)
        assert db.disk.headroom_bytes < 2 * len(large)
        db[b"large"] = large
        assert db[b"large"] == large


@slow
def test_a_refusal_means_that_live_data_is_at_the_limit(root):
    chance = random.Random(0)

    def grow():
        for number in count():
            db[b"%06d" % number] = chance.randbytes(20_000)
            db[b"%06d" % chance.randint(0, number)] = chance.randbytes(20_000)

    with open_database(root / "db", "os") as db:
        with pytest.raises(ReadOnlyError, match="up to its reserve"):
            grow()
        # The reserve takes an eighth of so small a volume.
        assert len(db) * 20_000 > 0.75 * CAPACITY


@soak
def test_an_idle_store_reclaims_its_garbage(root):
    with open_database(root / "db", "os") as db:
        overwrite(db.put, 20_000)
        eventually(lambda: db.stats()["table_bytes"] < 1.15 * DATA_BYTES, seconds=90, what="the tables shrink")


@slow
def test_the_tables_of_a_snapshot_are_not_rewritten_in_vain(root):
    with open_database(root / "db", "os", background=False) as db:
        keys = list(overwrite(db.put, 20_000, times=0))
        db.compact()
        db.delete_many(keys[::2])

        def settle():
            for check in range(3):
                while db.maintenance.reclaim(1e6 * next(checks) + check):
                    pass

        checks, before = count(1), db.stats()["bytes_compacted"]
        with db.snapshot():
            settle()
            assert db.stats()["bytes_compacted"] - before < DATA_BYTES // 10
        settle()
        assert db.stats()["table_bytes"] < 0.6 * DATA_BYTES
