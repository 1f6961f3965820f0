"""Filtered batches, unheld keys, and the removal of their bytes."""

from contextlib import ExitStack

import pytest

from everwrite.api.database import open_database
from everwrite.crdt.key_filter import NO_KEYS, KeyFilter
from everwrite.reconcile import Initiator, Responder
from everwrite.replica.sending.withholding import mark_unheld, unheld_keys, withhold
from everwrite.replica.space.shredding import Shredder, purge_keys
from tests.support.markers import contains, files_with

MARKER = b"eu:MARKER"
EU = KeyFilter([b"eu:"], (), lambda _number, _tag, prefix: prefix)


@pytest.fixture
def opened(tmp_path):
    with ExitStack() as stack:
        yield lambda name: stack.enter_context(
            open_database(tmp_path / name, "os", background=False, segment_bytes=1 << 20)
        )


def stream(source, target, author):
    batch = withhold(EU, NO_KEYS, source.open_stream(target.applied, [author.store_id]).next_batch(1000))
    assert target.apply_batch(batch) is None
    target.commit()
    return batch


def reconcile(one, other, withheld):
    asking, answering = Initiator(one, b"\xff\xff", 4, withheld=withheld), Responder(other, withheld)
    messages = [asking.start()]
    while messages[-1] is not None:
        messages += [answer := answering.receive(messages[-1]), asking.receive(answer)]
    return b"".join(messages[:-1])


@pytest.fixture
def pair(opened):
    """An allowed store, and an excluded one whose horizon covers the restricted writes."""
    inside, outside = opened("inside"), opened("outside")
    mark_unheld(outside, EU)
    with inside.batch() as batch:
        batch.put(b"global", b"1")
        batch.put(MARKER + b"0", MARKER)
    for number in range(200):
        inside.set(MARKER).add(b"%d" % number)
    sent = stream(inside, outside, inside)
    assert len(sent) < 200
    assert not contains(sent, MARKER)
    for store in (inside, outside):
        store.raise_horizon(inside.applied)
    return inside, outside


def test_a_filtered_log_can_be_relayed(pair, opened):
    inside, outside = pair
    outside[b"more"], inside[MARKER + b"1"] = b"2", b"3"
    neighbour = opened("neighbour")
    for batch in outside.resync_batches({}):
        neighbour.apply_batch(batch)
    stream(inside, outside, inside)
    stream(outside, neighbour, inside)
    assert neighbour.applied[inside.origin] == inside.last_timestamp
    assert dict(neighbour) == {b"global": b"1", b"more": b"2"}


def test_repairs_neither_name_nor_delete_withheld_keys(pair):
    inside, outside = pair
    inside[b"missed"] = b"1"
    assert not contains(reconcile(inside, outside, EU) + reconcile(outside, inside, EU), MARKER)
    assert outside[b"missed"] == b"1"
    outside[b"new"] = b"1"
    outside.raise_horizon(outside.applied)
    for batch in outside.resync_batches(inside.applied, [outside.store_id], b"\xff", 3):
        inside.apply_batch(withhold(EU, EU, batch))
    assert (inside[b"new"], len(inside.set(MARKER))) == (b"1", 200)


@pytest.mark.parametrize("flushed", [False, True])
def test_keys_behind_the_horizon_are_backfilled_after_a_restart(pair, opened, flushed):
    inside, outside = pair
    if flushed:
        outside.compact_all()
    outside.close()
    outside = opened("outside")
    assert unheld_keys(outside) == EU
    assert contains(reconcile(outside, inside, NO_KEYS), MARKER)
    mark_unheld(outside, NO_KEYS)
    assert len(outside.set(MARKER)) == len(inside.set(MARKER)) == 200
    assert outside.digest() == inside.digest()


def test_shredding_waits_for_snapshots_and_leaves_no_bytes(opened, tmp_path):
    store = opened("store")
    store.put(MARKER + b"ttl", MARKER * 50, ttl=1000)
    store.sorted_set(MARKER)[MARKER] = 1.0
    store[b"global"] = store[MARKER + b"deleted"] = b"1"
    store.compact_all(True)
    del store[MARKER + b"deleted"]
    assert {name.partition("/")[0] for name in files_with(tmp_path / "store", MARKER * 50)} == {"tables", "wal"}
    with store.snapshot():
        assert purge_keys(store, EU, EU, b"") == (None, 1, 2)
        assert purge_keys(store, EU, NO_KEYS, b"") == (None, 2, 0)
        shredder = Shredder(store)
        assert shredder.flush()
        shredder.rewrite_tables(EU.__contains__)
        assert shredder.delete_files()
    assert not shredder.delete_files()
    assert files_with(tmp_path, MARKER) == []
    store.close()
    assert dict(opened("store")) == {b"global": b"1"}
