"""Work on all elements of a key takes heap memory that does not grow with the key."""

import os
import re
import shutil
import tracemalloc
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from everwrite.api.database import open_database
from everwrite.crdt.batch import STATES, encode_batch
from everwrite.crdt.parts import as_body
from everwrite.replica.repair.exchange import join_in_steps
from everwrite.server.commands.handlers.internal.loading import commands_for
from everwrite.util.resources import private_memory, release_free_memory
from tests.support import native
from tests.support.mappings import require_mapped_files
from tests.support.sampling import sized
from tests.support.stores import stream_changes

KEY = b"k"
NOW_MS = 1_800_000_000_000
MIB = 1 << 20
# Long names make a large key of few elements, and large deletion markers.
NAME_BYTES = 10_000
COUNT = sized(6000, 40_000)
HEAP_BYTES_MAX = 40 * MIB


def heap_bytes():
    release_free_memory()
    return private_memory()


@contextmanager
def bounded_heap():
    """Checks the peak of Python's objects, and what is still allocated at the end."""
    if private_memory() is None or "asan" in os.environ.get("LD_PRELOAD", ""):
        yield  # measuring needs /proc and glibc's allocator
        return
    before = heap_bytes()
    tracemalloc.start()
    try:
        yield
        assert max(tracemalloc.get_traced_memory()[1], heap_bytes() - before) < HEAP_BYTES_MAX
    finally:
        tracemalloc.stop()


@contextmanager
def bounded_residency(limit):
    """Checks the peak of resident memory, which includes the pages of mapped files."""

    def peak():
        return int(re.search(r"VmHWM:\s+(\d+)", Path("/proc/self/status").read_text())[1]) << 10

    if private_memory() is None or "asan" in os.environ.get("LD_PRELOAD", ""):
        yield
        return
    release_free_memory()
    Path("/proc/self/clear_refs").write_text("5")
    before = peak()
    yield
    assert peak() - before < limit


def open_at(path):
    sizes = {"memtable_bytes": 4 * MIB, "block_cache_bytes": MIB, "log_keep_bytes": 2 * COUNT * NAME_BYTES + 256 * MIB}
    return open_database(path, "os", background=False, now_ms=NOW_MS, **sizes)


@pytest.fixture
def pair(tmp_path):
    require_mapped_files(tmp_path)
    with open_at(tmp_path / "a") as a, open_at(tmp_path / "b") as b:
        yield a, b


def fill(db, kind="set"):
    for first in range(0, COUNT, 100):
        names = [(b"%08d" % number).ljust(NAME_BYTES) for number in range(first, first + 100)]
        if kind == "set":
            db.set(KEY).add(*names)
        else:
            db.json(KEY).append("$.items", *[name.decode() for name in names])
    db.compact(keep_log=True)


def apply_uncommitted(source, target):
    """A commit would flush the memtable that is to be measured."""
    for batch in source.changes(target.applied):
        assert target.apply_batch(batch) is None


@pytest.mark.slow
def test_a_winning_delete_and_its_replay(pair, tmp_path):
    a, b = pair
    for db in pair:
        db.set_policies({KEY: "delete-wins"})
    a.system_set(b"tenures/%012x" % a.store_id, b"ledger")  # as on a node, whose recovery flushes nothing
    b.set(KEY).add(b"seen")
    fill(a)
    b.set_time(NOW_MS + 100)
    del b[KEY]
    with bounded_heap():
        apply_uncommitted(b, a)
    assert KEY not in a
    a.durable_vector_now()
    shutil.copytree(tmp_path / "a", tmp_path / "crashed")
    with bounded_heap():
        replayed = open_at(tmp_path / "crashed")
    with replayed:
        assert KEY not in replayed


@pytest.mark.slow
@pytest.mark.parametrize("is_extended", [True, False])
def test_a_write_to_a_key_that_has_expired_elsewhere(pair, is_extended):
    a, b = pair
    a.set(KEY).add(b"first")
    a.expire(KEY, 10)
    stream_changes(a, b)
    fill(a)
    if is_extended:
        stream_changes(a, b)
        a.expire(KEY, 1000)
    for db in pair:
        db.set_time(NOW_MS + 20_000)
    b.set(KEY).add(b"new")
    with bounded_heap():
        apply_uncommitted(b, a)
    assert len(a.set(KEY)) == (COUNT + 2 if is_extended else 1)
    assert a.ttl(KEY) is None


LARGE_COUNT = 20_000
ELEMENTS = {
    "stream": lambda db, values: [native.stream_add(db, KEY, [b"body", each]) for each in values],
    "map": lambda db, values: db.map(KEY).set({each[:8]: each for each in values}),
    "set": lambda db, values: db.set(KEY).add(*values),
    "sorted set": lambda db, values: [db.sorted_set(KEY).add(each, 1.0) for each in values],
    "sequence": lambda db, values: db.sequence(KEY).extend(values),
    "json": lambda db, values: db.json(KEY).append("$.items", *[each.decode() for each in values]),
}


def fill_large(db, kind):
    """200 MB."""
    if kind == "json":
        db.json(KEY).set("$", {"items": []})
    for first in range(0, LARGE_COUNT, 100):
        ELEMENTS[kind](db, [(b"%08d" % number).ljust(NAME_BYTES) for number in range(first, first + 100)])
    db.compact(keep_log=False)


def resync_within(source, target, resident_bytes):
    join_in_steps(target)
    with bounded_residency(resident_bytes):
        for batch in source.resync_batches({}):
            while (joining := target.apply_batch(batch)) is not None:
                while joining.step():
                    pass
        target.compact(keep_log=True)
    assert target.digest() == source.digest()


@pytest.mark.parametrize(
    "kind", [pytest.param(kind, marks=pytest.mark.slow if kind == "stream" else pytest.mark.soak) for kind in ELEMENTS]
)
def test_a_resync_and_its_flush_keep_little_of_a_key_resident(pair, kind):
    a, b = pair
    fill_large(a, kind)
    resync_within(a, b, 150 * MIB)


@pytest.mark.slow
def test_removals_at_the_start_of_a_join_do_not_inflate_its_index(pair):
    a, b = pair
    items = a.sequence(KEY)
    items.extend([b"old"] * 30_000)
    stream_changes(a, b)
    for _ in range(50):
        items.extend([bytes(NAME_BYTES)] * 100)
    for _ in range(30_000):
        items.popleft()
    a.compact(keep_log=False)
    resync_within(a, b, 120 * MIB)


@pytest.mark.slow
def test_parts_that_come_before_their_turn(pair):
    a, b = pair
    fill(a)
    parts = a.outgoing_state(b"\2" + KEY)
    while not parts.prepare():
        pass

    def deliver(index):
        b.apply(encode_batch(STATES, [], 1, as_body([parts[index]]), resync=1, index=index))

    with bounded_heap():
        for index in reversed(range(1, len(parts))):
            deliver(index)
    assert KEY not in b
    deliver(0)
    assert b.digest() == a.digest()


@pytest.mark.slow
def test_the_pulled_states_of_a_transaction(pair, tmp_path):
    a, b = pair
    keys = [b"%d" % number for number in range(200)]
    with open_at(tmp_path / "author") as author:
        for key in keys:
            author.map(key).set({b"large": key * (500_000 // len(key)), b"small": b""})
        stream_changes(author, a)
    with a.batch() as transaction:
        for key in keys:
            del transaction.map(key)[b"small"]
    a.commit()
    with closing(a.open_stream({}, {a.store_id})) as stream:
        batch = stream.next_batch()
    with bounded_heap():
        for need in b.needs(batch, len(keys)):
            b.supply_state(need, a.key_state(need.namespace_key))
    assert b.apply_batch(batch) is None
    assert b.digest() == a.digest()


@pytest.mark.slow
def test_the_restore_of_a_document(pair):
    db, _ = pair
    db.json(KEY).set("$", {"items": []})
    fill(db, "json")
    with bounded_heap():
        assert sum(len(command[-1]) for command in commands_for(db, KEY, KEY)) > COUNT * NAME_BYTES


@pytest.mark.soak
def test_the_return_of_an_extended_document(pair):
    a, b = pair
    a.json(KEY).set("$", {"items": []})
    fill(a, "json")
    a.expire(KEY, 10)
    stream_changes(a, b)
    a.expire(KEY, 1000)
    before = a.json(KEY).get()
    for db in pair:
        db.set_time(NOW_MS + 20_000)
    b.set(KEY).add(b"ends the lifetime")
    b.set(KEY).discard(b"ends the lifetime")
    with bounded_heap():
        apply_uncommitted(b, a)
    assert a.json(KEY).get() == before
