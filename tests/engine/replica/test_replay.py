"""Every record that a writer accepts can be replayed: after a crash, a store has the state that it had before."""

import random
import re
from contextlib import closing, suppress

import pytest

from everwrite.crdt.key_filter import KeyFilter
from everwrite.errors import JsonError, NotAnIntegerError, TooLargeError, WrongTypeError
from everwrite.replica.receiving.state_records import apply_and_record
from everwrite.replica.sending.withholding import mark_unheld, unheld_keys
from everwrite.wal.reader import WalReader
from tests.engine.crdt.test_partitions import BITS, bitmap_of
from tests.engine.replica.sharding.test_purge import ALL, START_MS, purged, reconcile
from tests.golden.make import show
from tests.support import ROOT
from tests.support.compiled import patch_compiled
from tests.support.kinds import SAMPLES
from tests.support.sampling import seeds
from tests.support.stores import join_state, open_store, stream_changes

NAME_BYTES_MAX = 1 << 16
NAMES = [b"", b"\0", b"\0\0", b"\xff", b"{}", b"k" * 128, b"\0" * NAME_BYTES_MAX, b"k" * (NAME_BYTES_MAX + 1)]


def write_batch(db, key, name):
    with db.batch() as batch:
        batch.put(key, name)
        batch.delete(name)


WRITES = [
    *(lambda db, key, name, sample=sample: sample.write(db, key, len(name) + 1) for sample in SAMPLES.values()),
    lambda db, key, name: db.put(key, name, ttl=2),
    lambda db, key, name: db.set(key).add(name),
    lambda db, key, name: db.set(key).discard(name),
    lambda db, key, name: db.map(key).set({name: name}),
    lambda db, key, name: db.sorted_set(key).update({name: 0.0}),
    lambda db, key, name: db.sequence(key).append(name),
    lambda db, key, name: db.json(key).set("$", {name.decode("latin-1"): []}),
    lambda db, key, name: db.system_set(key, name),
    write_batch,
]


def resync(db, peer):
    for batch in peer.resync_batches(db.applied):
        db.apply(batch)


def recorded_resync(db, peer):
    for batch in peer.resync_batches(db.applied):
        while (joining := apply_and_record(db, batch)) is not None:
            joining.step()


def move_away_and_back(db, peer):
    reconcile(db, peer)
    purged(db, ALL, 2)
    assert db.key_count() == 0
    check_replay(db)
    reconcile(db, peer)
    db.mark_filled(bitmap_of(ALL), BITS)


def pull_a_state(db, peer):
    """The peer's change builds on one of a third store, so it needs the key's state."""
    with open_store(3, now_ms=peer.now_ms()) as third:
        third.set(b"pulled").add(b"removed", b"large" * 200)
        join_state(third, peer, b"pulled")
    peer.set(b"pulled").discard(b"removed")
    assert stream_changes(peer, db)


def collect(db, peer):
    resync(db, peer)
    resync(peer, db)
    db.raise_horizon(db.applied)


TRANSFERS = [
    lambda db, peer: stream_changes(peer, db),
    lambda db, peer: [join_state(peer, db, key) for key in NAMES[:-1]],
    lambda db, peer: db.note_gap(peer.applied),
    lambda db, peer: db.reap_expired(),
    lambda db, peer: mark_unheld(db, KeyFilter([b"eu:"], [], lambda _number, _tag, prefix: prefix == b"eu:")),
    resync,
    recorded_resync,
    move_away_and_back,
    pull_a_state,
    collect,
]


def state_of(db):
    return show(db), db.horizon, db.unfilled_partitions(BITS), db.digest_leaves(), unheld_keys(db)


def check_replay(db):
    db.durable_vector_now()
    files = db.files.copy()
    files.crash()
    with open_store(1, files=files, now_ms=db.now_ms()) as recovered:
        assert state_of(recovered) == state_of(db)
        assert recovered.verify().ok


def frame_kinds(db):
    with closing(WalReader(db.files, "/data/wal", 0)) as reader:
        return {payload[0] for payload in iter(lambda: reader.read(db.stats()["log_durable"]), None)}


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(100, 3))
def test_accepted_records_are_replayed(seed, monkeypatch):
    patch_compiled(monkeypatch, "everwrite.replica.receiving.inbound.FRAME_STATES_BYTES", 500)
    rng, options = random.Random(seed), {"now_ms": START_MS, "memtable_bytes": 1 << 28}
    with open_store(1, **options) as db, open_store(2, **options) as peer:
        for transfer in rng.sample(TRANSFERS, len(TRANSFERS)):
            for write in rng.sample(WRITES, len(WRITES)):
                writer, key = rng.choice([db, peer]), rng.choice(NAMES)
                with suppress(JsonError, NotAnIntegerError, TooLargeError, WrongTypeError):
                    if rng.random() < 0.6:
                        writer.delete(key)
                    write(writer, key, rng.choice(NAMES))
            for store in (db, peer):
                store.set_time(store.now_ms() + 1000)
            transfer(db, peer)
        check_replay(db)
        declared = re.findall(
            r"^    FRAME_[A-Z]+ = (\d+) ", (ROOT / "engine/keys/changes/change_log.pxd").read_text(), re.MULTILINE
        )
        assert frame_kinds(db) == set(map(int, declared)), "a kind of frame is not covered"
