"""Counts and scans that skip expired fields agree with point reads."""

from __future__ import annotations

import random
from contextlib import ExitStack

import pytest

from everwrite.api.database import Database
from everwrite.bindings import access
from tests.support import native
from tests.support.sampling import seeds
from tests.support.stores import exchange, join_state, open_store

NOW_MS = 1_800_000_000_000
NAMES = [b"", *(b"%03d" % number for number in range(150)), b"\xff"]
# A large map, one that can be packed, and a run of maps that often have no visible field.
MAPS = {b"large": NAMES, b"packed": NAMES[:20]} | {b"small%02d" % number: NAMES[:1] for number in range(30)}
FIELDS = [(key, name) for key, names in MAPS.items() for name in names]


def check(db: Database, rng: random.Random) -> None:
    visible = {key: [name for name in names if name in db.map(key)] for key, names in MAPS.items()}
    for key in (b"large", b"packed"):
        if rng.random() < 0.7:
            assert [name for name, _ in db.map(key).pairs()] == visible[key]
        if rng.random() < 0.7:
            assert len(db.map(key)) == len(visible[key])
    start = rng.choice([*MAPS])
    assert [key for key, _ in access.keys(db, start)] == [key for key in MAPS if visible[key] and key >= start]


def update(db: Database, rng: random.Random) -> None:
    first, action = rng.randrange(-20, len(FIELDS)), rng.choice(["set", "set", "increment", "expire", "delete"])
    lifetime_ms = rng.choice((0, 100, 100, 300, 300, 3000))
    for key, name in FIELDS[max(first, 0) :][: rng.choice((1, 3, 50))]:
        if action == "set":
            db.map(key)[name] = b"1"
        elif action == "increment":
            db.map(key).increment(name)
        elif action == "delete":
            db.map(key).pop(name, None)
        native.field_expire_at(db, key, name, lifetime_ms and db.now_ms() + lifetime_ms)


def fail_a_batch(db: Database, rng: random.Random) -> None:
    with db.batch() as batch:
        for key, name in rng.sample(FIELDS, 20):
            batch.map(key).increment(name)
        del batch[b"missing"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(60, 3))
def test_skipping_and_counting_agree_with_point_reads(seed: int) -> None:
    rng = random.Random(seed)
    with ExitStack() as stack:
        stores = [stack.enter_context(open_store(n, now_ms=NOW_MS, memtable_bytes=64 << 10)) for n in (1, 2)]
        snapshots = []
        for step in range(300):
            for store in stores:
                store.set_time(NOW_MS + 50 * step - 200 * (rng.random() < 0.05))
            (db, other), chance = rng.sample(stores, 2), rng.random()
            if chance < 0.7:
                update(db, rng)
            elif chance < 0.8:
                exchange(*stores)
            elif chance < 0.85:
                join_state(db, other, b"large")
            elif chance < 0.88:
                with pytest.raises(KeyError):
                    fail_a_batch(db, rng)
            elif chance < 0.92:
                snapshots.append((stack.enter_context(db.snapshot()), dict(db.map(b"large").pairs())))
            elif chance < 0.94:
                db.delete(rng.choice((b"large", b"packed")))
            elif chance < 0.98:
                db.maintain()
            else:
                for store in stores:
                    store.report()
                exchange(*stores)
                db.collect([store.store_id for store in stores])
                db.compact(keep_log=True)
            check(db, rng)
            for snapshot, fields in snapshots[-1:]:
                assert dict(snapshot.map(b"large").pairs()) == fields
                assert len(snapshot.map(b"large")) == len(fields)
        assert all(store.verify().ok for store in stores)
