"""Bounded cursors jump over runs of deletion markers, and never over a live entry."""

import bisect
import random

import pytest

from everwrite.storage.compactor import Compactor
from everwrite.storage.lsm import Lsm
from tests.support.native import LsmCursor, MemoryFiles
from tests.support.sampling import seeds

PREFIXES = (b"a", b"a\x01", b"a\xff", b"b", b"\xff")
NAMES = 400


def bounded(lsm: Lsm, prefix: bytes) -> LsmCursor:
    cursor = LsmCursor(lsm)
    cursor.bound(prefix)
    return cursor


def keys_of(lsm: Lsm, prefix: bytes) -> list[bytes]:
    cursor = bounded(lsm, prefix)
    keys = []
    entry = cursor.seek(prefix)
    while entry is not None and entry[0].startswith(prefix):
        keys.append(entry[0])
        entry = cursor.next()
    return keys


def visited(lsm: Lsm) -> int:
    return lsm.statistics()["dead_entries_visited"]


def with_markers(count: int, **options: int) -> Lsm:
    lsm = Lsm(MemoryFiles(), "lsm", **options)
    for number in range(count):
        del lsm[b"a%06d" % number]
    return lsm


class Model:
    """A map, a sorted list of its keys, and open cursors, which stay open across writes."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.lsm = Lsm(MemoryFiles(), "lsm")
        self.values: dict[bytes, bytes] = {}
        self.cursors = {prefix: bounded(self.lsm, prefix) for prefix in PREFIXES}
        self.positions: dict[bytes, bytes | None] = dict.fromkeys(PREFIXES)

    def key(self, prefix: bytes, number: int) -> bytes:
        return prefix + number.to_bytes(2, "big").rstrip(b"\0")

    def write(self) -> None:
        prefix, first = self.rng.choice(PREFIXES), self.rng.randrange(NAMES)
        removes = self.rng.random() < 0.4
        for number in range(first, first + self.rng.choice((1, 1, 3, 90 if removes else 2))):
            key = self.key(prefix, number % NAMES)
            if removes:
                del self.lsm[key]
                self.values.pop(key, None)
            else:
                self.lsm[key] = self.values[key] = self.rng.randbytes(self.rng.choice((0, 8, 5000)))

    def maintain(self) -> None:
        self.lsm.freeze(b"")
        if self.rng.random() < 0.7:
            self.lsm.flush_frozen()
        if self.rng.random() < 0.1:
            Compactor(self.lsm).compact_all()

    def move(self) -> None:
        prefix = self.rng.choice(PREFIXES)
        cursor, position = self.cursors[prefix], self.positions[prefix]
        keys = sorted(key for key in self.values if key.startswith(prefix))
        backwards = self.rng.random() < 0.5
        for _ in range(self.rng.randrange(1, 12)):
            seeks = position is None or self.rng.random() < 0.1
            if position is None or seeks:
                position = self.key(prefix, self.rng.choice((0, NAMES, self.rng.randrange(NAMES))))
                entry = cursor.seek_for_prev(position) if backwards else cursor.seek(position)
            else:
                entry = cursor.prev() if backwards else cursor.next()
            index = (bisect.bisect_right if seeks == backwards else bisect.bisect_left)(keys, position) - backwards
            if entry is not None and not entry[0].startswith(prefix):
                entry = None
            assert entry == ((keys[index], self.values[keys[index]]) if 0 <= index < len(keys) else None)
            position = None if entry is None else entry[0]
        self.positions[prefix] = position


@pytest.mark.parametrize("seed", seeds(300, 4))
def test_cursors_agree_with_a_model(seed: int) -> None:
    model = Model(seed)
    most = 0
    for action in model.rng.choices((model.write, model.move, model.maintain), (50, 50, 1), k=2000):
        action()
        most = max(most, model.lsm.statistics()["dead_range_bytes"])
    assert most > 500, "the cursors recorded ranges"


def test_a_run_of_markers_is_visited_once() -> None:
    lsm = with_markers(5000)
    assert keys_of(lsm, b"a") == []
    assert visited(lsm) == 5000
    lsm[b"a002500"] = b""
    assert keys_of(lsm, b"a") == [b"a002500"]
    assert bounded(lsm, b"a").seek_for_prev(b"a\xff") == (b"a002500", b"")
    assert visited(lsm) == 5000


def test_markers_beyond_the_bounds_are_not_visited() -> None:
    lsm = with_markers(5000)
    lsm[b"A"] = lsm[b"b"] = b""
    assert keys_of(lsm, b"A") == [b"A"]
    cursor = bounded(lsm, b"b")
    assert (cursor.seek(b"b"), cursor.prev()) == ((b"b", b""), None)
    assert visited(lsm) == 0


def test_churn_between_reads_leaves_nothing_to_visit() -> None:
    lsm = with_markers(100)
    keys_of(lsm, b"a")
    rng = random.Random(1)
    for _ in range(20_000):
        key = b"a" + rng.randbytes(8)
        lsm[key] = b""
        del lsm[key]
    assert keys_of(lsm, b"a") == []
    assert visited(lsm) == 100
    assert lsm.statistics()["dead_range_bytes"] < 150


def test_ranges_stay_within_their_memory_limit() -> None:
    lsm = with_markers(40_000, memtable_bytes=1 << 20)
    live = [b"a%06d" % number for number in range(0, 40_000, 20)]
    for key in live:
        lsm[key] = b""
    for _ in range(2):
        assert keys_of(lsm, b"a") == live
        assert 0 < lsm.statistics()["dead_range_bytes"] <= 64 << 10


def test_ranges_that_only_slow_writers_are_dropped() -> None:
    lsm = with_markers(100)
    keys_of(lsm, b"a")
    assert lsm.statistics()["dead_range_bytes"] > 0
    for number in range(5000):
        lsm[b"a%06d" % number] = b""
    assert lsm.statistics()["dead_range_bytes"] == 0
