"""Readers in their own processes, beside a writer that flushes, compacts and is killed, against a model.

Batch `n` is a function of the seed and `n`, and writes `n`. So each state that a reader sees names its own model.
"""

import mmap
import random
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

import everwrite
from everwrite.api.database import open_database
from tests.support import ROOT, eventually
from tests.support.sampling import seeds, sized

KILLS = sized(3, 25)
READERS = ("refreshing", "automatic", "reopening")
# Words of the shared file: the last acknowledged batch, the order to stop, and the last batch that each reader checked.
ACKNOWLEDGED, STOP, CHECKED = 0, 1, 2


def shared_words(folder):
    with Path(folder, "shared").open("r+b") as file:
        return memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")


def batch_of(seed, number):
    rng = random.Random(seed << 32 | number)
    values = {b"key/%d" % rng.randrange(60): rng.randbytes(rng.choice((0, 9, 200, 3000))) or None for _ in range(4)}
    return values | {b"number": b"%d" % number}, b"%d" % rng.randrange(400), b"%d" % rng.randrange(400)


class Model:
    def __init__(self, seed):
        self.seed, self.number = seed, 0
        self.values, self.members, self.scores, self.queue = {}, set(), {}, []

    def check(self, view):
        number = int(view.get(b"number", b"0"))
        assert number >= self.number, "the reader went back"
        for self.number in range(self.number + 1, number + 1):  # noqa: B020
            values, added, removed = batch_of(self.seed, self.number)
            self.values |= values | {b"count": b"%d" % self.number}
            self.members = (self.members | {added}) - {removed}
            self.scores[added] = self.number
            self.queue = [*self.queue, added][-20:]
        assert dict(view.items()) == {key: value for key, value in self.values.items() if value is not None}
        assert set(view.set(b"members")) == self.members
        ranking = sorted(self.scores, key=self.scores.get)
        assert [view.sorted_set(b"scores").rank(each) for each in ranking[::50]] == [*range(0, len(ranking), 50)]
        assert list(view.sequence(b"queue")) == self.queue


def write(folder, seed, run):
    words, rng = shared_words(folder), random.Random(run)
    sizes = {"memtable_bytes": 100_000, "segment_bytes": 30_000, "table_bytes": 20_000, "log_keep_bytes": 0}
    db = open_database(Path(folder, "store"), rng.choice(("os", "always")), **sizes)
    number = int(db.get(b"number", b"0"))
    assert number >= words[ACKNOWLEDGED]
    while True:
        number += 1
        values, added, removed = batch_of(seed, number)
        with db.batch() as batch:
            for key, value in values.items():
                batch.delete(key) if value is None else batch.put(key, value)
            batch.counter(b"count").increment()
            batch.set(b"members").add(added)
            batch.set(b"members").discard(removed)
            batch.sorted_set(b"scores").add(added, number)
            batch.sequence(b"queue").append(added)
            if number > 20:
                batch.sequence(b"queue").popleft()
        words[ACKNOWLEDGED] = number
        if number % 150 == 0:
            db.collect()
            db.compact()


def read(folder, seed, index):
    words, model, kind = shared_words(folder), Model(seed), READERS[index]
    db = None
    while not words[STOP]:
        acknowledged = words[ACKNOWLEDGED]
        if db is None or kind == "reopening":
            db = everwrite.open(Path(folder, "store"), read_only=True, refresh_ms=2 if kind == "automatic" else None)
        elif kind == "refreshing":
            db.refresh()
        if kind == "automatic":
            with db.snapshot() as view:
                model.check(view)
        else:
            model.check(db)
            assert model.number >= acknowledged, "the reader lacks an acknowledged batch"
        words[CHECKED + index] = model.number
        time.sleep(0.002)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(10, 1))
def test_readers_see_whole_batches_in_order(tmp_path, seed):
    (tmp_path / "shared").write_bytes(bytes(4096))
    everwrite.open(tmp_path / "store").close()
    words, rng = shared_words(tmp_path), random.Random(seed)

    def start(role, number):
        code = f"from tests.crash.test_readers import {role}; {role}({str(tmp_path)!r}, {seed}, {number})"
        process = stack.enter_context(subprocess.Popen([sys.executable, "-c", code], cwd=ROOT))
        stack.callback(process.kill)
        return process

    def wait_for(word, number, *others):
        eventually(lambda: words[word] >= number or any(each.poll() is not None for each in (*readers, *others)))
        assert all(each.poll() is None for each in (*readers, *others))

    with ExitStack() as stack:
        readers = [start("read", index) for index in range(len(READERS))]
        for run in range(KILLS):
            writer = start("write", seed * KILLS + run)
            wait_for(ACKNOWLEDGED, words[ACKNOWLEDGED] + rng.randrange(160, 500), writer)
            writer.kill()
            writer.wait()
        for index in range(len(READERS)):
            wait_for(CHECKED + index, words[ACKNOWLEDGED])
        words[STOP] = 1
        assert [each.wait() for each in readers] == [0] * len(READERS)
    with everwrite.open(tmp_path / "store") as db:
        Model(seed).check(db)
        assert db.verify().ok
