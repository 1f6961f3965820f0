"""Seeks and lookups skip the runs that lack a prefix, and still find what a dictionary has."""

from random import Random

import pytest

from everwrite.storage.compactor import Compactor
from everwrite.storage.lsm import Lsm
from tests.support.native import FaultyFiles, LsmCursor
from tests.support.sampling import seeds


class Tree:
    """It caches no block, and counts its reads."""

    def __init__(self, path, table_bytes=1 << 20):
        self.reads, self.model = 0, {}
        files = FaultyFiles(self._count, durable=False)
        self.lsm = Lsm(files, str(path), block_cache_bytes=0, table_bytes=table_bytes, mapped_reads=False)

    def _count(self, call, _size):
        self.reads += call == "pread"

    def add_run(self, entries):
        for key, value in entries.items():
            if value is None:
                del self.lsm[key]
                self.model.pop(key, None)
            else:
                self.lsm[key] = self.model[key] = value
        self.lsm.freeze(b"")
        self.lsm.flush_frozen()

    def walk(self, prefix, backwards=False, limit=1000):
        cursor, found = LsmCursor(self.lsm), []
        cursor.bound(prefix)
        entry = cursor.seek_for_prev(prefix + b"\xff" * 9) if backwards else cursor.seek(prefix)
        while entry and entry[0].startswith(prefix):
            found.append(entry)
            entry = len(found) < limit and (cursor.prev() if backwards else cursor.next())
        return found


@pytest.fixture
def collections(tmp_path):
    """Six runs, with 48 collections of a few blocks each."""
    tree = Tree(tmp_path)
    for run in range(6):
        names = (b"c%02d/%03d" % (number, field) for number in range(run, 48, 6) for field in range(100))
        tree.add_run({name: Random(name).randbytes(100) for name in names})
    yield tree
    tree.lsm.close()


def test_a_seek_reads_only_the_run_that_has_the_prefix(collections):
    for _ in range(2):
        collections.reads = 0
        assert all(collections.walk(b"c%02d/" % number, backwards=True, limit=1) for number in range(48))
    assert 48 <= collections.reads < 2 * 48


def test_a_lookup_reads_one_block_when_the_indexes_do_not_fit(collections):
    for field in 10, 50:
        collections.reads = 0
        for number in range(48):
            key = b"c%02d/%03d" % (number, field)
            assert collections.lsm[key] == collections.model[key]
    assert 48 <= collections.reads < 2 * 48


def test_a_cursor_sees_all_runs_again_with_a_wider_bound(collections):
    cursor = LsmCursor(collections.lsm)
    cursor.bound(b"c20/")
    assert cursor.seek(b"c20/099")[0] == b"c20/099"
    cursor.bound(b"c")
    assert cursor.next()[0] == b"c21/000"


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(200, 6))
def test_random_prefixes_against_a_dictionary(tmp_path, seed):
    def draw(length_max):
        return bytes(rng.choices(b"\0ab\xff", k=rng.randint(1, length_max)))

    rng, tree = Random(seed), Tree(tmp_path, table_bytes=20_000)
    for _ in range(8):
        keys = [stem + draw(4) for stem in [draw(4) for _ in range(5)] for _ in range(rng.choice((1, 10, 80)))]
        entries = {key: rng.randbytes(rng.choice((5, 300, 900))) for key in keys}
        tree.add_run(entries | dict.fromkeys(rng.sample(sorted(tree.model), len(tree.model) // 8)))
        if rng.random() < 0.5:
            Compactor(tree.lsm).step()
        for _ in range(60):
            prefix, key = draw(5), draw(8)
            expected = sorted(item for item in tree.model.items() if item[0].startswith(prefix))
            assert tree.walk(prefix) == expected == tree.walk(prefix, backwards=True)[::-1]
            assert (key in tree.lsm) == (key in tree.model)
        assert all(tree.lsm[key] == value for key, value in tree.model.items())
    tree.lsm.close()
