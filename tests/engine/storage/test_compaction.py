"""Compaction in steps: bounded, resumable, and invisible to readers."""

from contextlib import nullcontext, suppress
from itertools import groupby, pairwise
from random import Random

import pytest

from everwrite.errors import StorageError
from everwrite.storage import manifest, picker
from everwrite.storage.compactor import Compactor
from everwrite.storage.lsm import Lsm
from tests.support.compiled import patch_compiled
from tests.support.native import LsmCursor, MemoryFiles
from tests.support.sampling import seeds

LIMIT = 32 << 10


def flush(lsm):
    lsm.freeze(b"")
    assert lsm.flush_frozen()


def fill(lsm, numbers):
    random = Random(lsm.next_number)
    for number in numbers:
        lsm[b"%08d" % number] = random.randbytes(500)
    flush(lsm)


def finish(compactor):
    assert any(not compactor.step() for _ in range(5000)), "the steps do not end"


def file_bytes(files):
    return sum(len(files.read_file(f"lsm/{name}")) for name in files.listdir("lsm") if name.endswith(".table"))


def check_layout(tables):
    for name in "run_id", "destination":
        ids = [key for key, _ in groupby(getattr(table, name) for table in tables)]
        assert len(ids) == len(set(ids))
    assert all(a.largest < b.first for a, b in pairwise(tables) if a.run_id == b.run_id)


def backwards(lsm, key):
    cursor = LsmCursor(lsm)
    entry = cursor.seek_for_prev(key)
    while entry is not None:
        yield entry
        entry = cursor.prev()


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(400, 8))
def test_no_step_or_crash_changes_the_content(seed, monkeypatch):
    random, files, model = Random(seed), MemoryFiles(), {}
    monkeypatch.setattr(picker, "RUNS_MAX", random.choice([3, 8]))
    patch_compiled(monkeypatch, "everwrite.storage.table_view.STEP_BLOCKS_MAX", random.choice([4, 1000]))
    limit, prefix = [1, 200, 1000, 5000][seed % 4], random.choice([b"", b"shared" * 5])
    keys = [prefix + b"%03d" % number for number in range(120)]
    lsm = Lsm(files, "lsm", table_bytes=limit)
    for _ in range(150):
        compactor, action = Compactor(lsm, reserve=lambda *_: nullcontext(random.random() < 0.9)), random.random()
        if action < 0.25:
            for key in random.choices(keys[random.randrange(len(keys)) :][: random.choice([10, 120])], k=20):
                if random.random() < 0.4:
                    del lsm[key]
                    model.pop(key, None)
                else:
                    lsm[key] = model[key] = random.randbytes(random.choice([5, 100, 400]))
            flush(lsm)
        elif action < 0.4 and lsm.manifest.tables:
            compactor.rewrite(random.choice(lsm.manifest.tables).number, 0)
        elif action < 0.45:
            files.fail(random.choice(["write", "sync", "rename", "sync_dir"]), skip=random.randrange(3))
            with suppress(StorageError):
                compactor.step()
            files.heal()
            files.crash(random)
            lsm = Lsm(files, "lsm", table_bytes=limit)
        else:
            for _ in range(random.randint(1, 4)):
                compactor.step()
        check_layout(lsm.manifest.tables)
        middle, entries = random.choice(keys), sorted(model.items())
        assert {key: lsm[key] for key in keys if key in lsm} == model
        assert list(lsm.items(middle)) == [entry for entry in entries if entry[0] >= middle]
        assert list(backwards(lsm, middle)) == [entry for entry in reversed(entries) if entry[0] <= middle]
    if random.random() < 0.5:
        finish(Compactor(lsm))
        assert lsm.statistics()["sorted_runs"] <= picker.RUNS_MAX
    Compactor(lsm).compact_all()
    assert dict(lsm.items()) == model
    assert (lsm.statistics()["sorted_runs"], lsm.statistics()["table_entries"]) == (1, len(model))


def test_a_full_compaction_leaves_no_step_due():
    lsm = Lsm(MemoryFiles(), "lsm", table_bytes=LIMIT)
    fill(lsm, range(300))
    lsm.table_bytes = 100 * LIMIT
    assert len(lsm.manifest.tables) > 1
    Compactor(lsm).compact_all()
    assert len(lsm.manifest.tables) == 1
    assert not Compactor(lsm).step()


@pytest.mark.slow
def test_a_merge_frees_its_inputs_as_it_goes_and_survives_restarts():
    files = MemoryFiles()
    lsm = Lsm(files, "lsm", table_bytes=LIMIT)
    for first in range(3):
        fill(lsm, range(first, 6000, 3))
    size, written = file_bytes(files), 0
    while Compactor(lsm).step():
        assert lsm.bytes_compacted < 1.1 * LIMIT
        assert file_bytes(files) < size + 4 * LIMIT
        written += lsm.bytes_compacted
        lsm.close()
        lsm = Lsm(files, "lsm", table_bytes=LIMIT)
    assert lsm.statistics()["sorted_runs"] == 1
    assert 80 * LIMIT < written < 1.02 * size


def test_ascending_keys_are_hardly_rewritten():
    lsm = Lsm(MemoryFiles(), "lsm", table_bytes=LIMIT)
    for first in range(0, 8000, 400):
        fill(lsm, range(first, first + 400))
        finish(Compactor(lsm))
    assert lsm.bytes_compacted < lsm.bytes_flushed / 4


@pytest.mark.slow
def test_a_growing_store_rewrites_an_entry_only_a_few_times():
    lsm = Lsm(MemoryFiles(), "lsm")
    for first in range(600):
        fill(lsm, range(first, 6000, 600))
        finish(Compactor(lsm))
    assert lsm.bytes_compacted < 5 * lsm.bytes_flushed


def test_small_tables_are_coalesced():
    lsm = Lsm(MemoryFiles(), "lsm", table_bytes=1)
    fill(lsm, range(100))
    assert len(lsm.manifest.tables) == 100
    lsm.table_bytes = LIMIT
    finish(Compactor(lsm))
    assert len(lsm.manifest.tables) < 10


def test_tables_grow_rather_than_use_up_the_descriptors(monkeypatch):
    monkeypatch.setattr("resource.getrlimit", lambda _: (256, 256))
    lsm = Lsm(MemoryFiles(), "lsm", table_bytes=4096)
    for first in range(100):
        fill(lsm, range(first, 4000, 100))
        finish(Compactor(lsm))
        assert len(lsm.manifest.tables) < 64


def test_garbage_goes_without_room_for_a_merge():
    files = MemoryFiles()
    lsm = Lsm(files, "lsm", table_bytes=LIMIT)
    for _ in range(3):
        fill(lsm, range(1000))
    compactor = Compactor(lsm, reserve=lambda size, *_: nullcontext(size < 1.1 * LIMIT))
    assert not compactor.step()
    compactor.compact_all()
    assert lsm.statistics()["table_entries"] == 1000
    fill(lsm, range(1000))
    with pytest.raises(StorageError, match="bytes of free disk space"):
        Compactor(lsm, reserve=lambda *_: nullcontext(False)).compact_all()


def test_a_merge_reserves_several_tables_and_each_step_writes_one():
    lsm, asked = Lsm(MemoryFiles(), "lsm", table_bytes=LIMIT), []
    for _ in range(3):
        fill(lsm, range(1000))
    assert Compactor(lsm, reserve=lambda size, _, later: nullcontext(not asked.append((size, later)))).step()
    assert asked == [(4 * LIMIT, 3 * LIMIT)]
    assert lsm.bytes_compacted < 1.5 * LIMIT


def test_a_released_table_is_split_only_if_all_of_it_fits():
    files = MemoryFiles()
    lsm = Lsm(files, "lsm", table_bytes=LIMIT, format_version=manifest.VERSION_UNSPLIT)
    for first in range(3):
        fill(lsm, range(first, 2000, 3))
    finish(Compactor(lsm))
    [huge], content = lsm.manifest.tables, dict(lsm.items())
    lsm.close()
    manifest.save(files, "lsm/manifest", manifest.Manifest((huge,), lsm.next_number))
    lsm = Lsm(files, "lsm", table_bytes=LIMIT)
    assert not Compactor(lsm, reserve=lambda size, *_: nullcontext(size < huge.size)).step()
    compactor = Compactor(lsm)
    while compactor.step():
        assert dict(lsm.items()) == content
        left = sum(table.live_size for table in lsm.manifest.tables if table.start)
        assert left <= compactor.owed_bytes() < left + 2 * LIMIT
    assert compactor.owed_bytes() == 0
    assert max(table.size for table in lsm.manifest.tables) < 1.1 * LIMIT
    assert lsm.bytes_compacted == file_bytes(files) < 1.05 * huge.size
