"""Bloom filters in one store. test_bloom_merges.py has several."""

import random
import struct

import pytest

from everwrite.bindings import contents, siblings
from everwrite.errors import ProtocolError, TooLargeError, WrongTypeError
from everwrite.types.content import KeyContent
from tests.support.stores import exchange, open_store, replayed

KEY = b"filter"


def items(prefix, count):
    return [b"%s/%d" % (prefix.encode(), number) for number in range(count)]


def false_positive_rate(db, probes=100_000):
    return sum(db.bloom(KEY).contains(*items("absent", probes))) / probes


def runs_of(db, repeats=False):
    """The depth, block, width and fingerprints of each run, read as docs/internals/formats/bloom.md says."""
    for name, value in contents.read_content(db, KEY).elements:
        if name == b"\0" or (value[0] > 127) != repeats:
            continue
        depth = (name[0] >> 3) - 1
        block = int.from_bytes(name) >> (8 * len(name) - 5 - depth) & (1 << depth) - 1
        width, count, rest = value[0] & 127, value[1] & 127, value[2:]
        if value[1] > 127:
            count, rest = count | rest[0] << 7, rest[1:]
        high_width = (count - 1).bit_length()
        low_width, high_bits, bits = width - high_width, count + 2**high_width - 1, int.from_bytes(rest, "little")
        ones = [at for at in range(high_bits) if bits >> at & 1]
        lows = [bits >> high_bits + index * low_width & (1 << low_width) - 1 for index in range(count)]
        assert len(rest) == (high_bits + count * low_width + 7) // 8
        yield depth, block, width, [(ones[index] - index) << low_width | lows[index] for index in range(count)]


def expected_rate(db):
    """The sum of the probabilities with which an absent item matches each stored fingerprint."""
    runs = [*runs_of(db), *runs_of(db, repeats=True)]
    stored = {(depth, block, width, each) for depth, block, width, run in runs for each in run}
    return sum(2.0 ** -(depth + width) for depth, _, width, _ in stored)


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("error_rate", [0.9, 0.01, 1e-6, 1e-12])
def test_single_and_batched_adds_agree_and_are_found(error_rate):
    single, batched, chance = open_store(1), open_store(2), random.Random(1)
    added = chance.choices(items("item", 4000), k=4000)
    for db in (single, batched):
        db.bloom(KEY).reserve(error_rate, 10)
    replies = [single.bloom(KEY).add(item)[0] for item in added]
    assert [*batched.bloom(KEY).add(*added[:700]), *batched.bloom(KEY).add(*added[700:])] == replies
    assert sum(replies) >= (1 - error_rate) * len(set(added)) - 1e-6
    for db in (single, batched, replayed(single)):
        assert all(db.bloom(KEY).contains(*added))
        assert db.bloom(KEY).count() == sum(replies) == sum(len(run) for *_, run in runs_of(db))
        assert all(run == sorted(set(run)) for *_, run in runs_of(db))
        assert db.verify().ok


def test_the_longest_fingerprints_are_found():
    db = open_store(1)
    siblings.set_peers(db, other_regions=True, region_count=1 << 20)
    db.bloom(KEY).reserve(1e-12, 1)
    assert all(db.bloom(KEY).add(item) == [True] for item in items("item", 300))
    assert {width for _, _, width, _ in runs_of(db)} == {63}
    assert all(db.bloom(KEY).contains(*items("item", 300)))
    assert (db.bloom(KEY).count(), false_positive_rate(db, 1000)) == (300, 0)


def test_the_stored_form_is_stable():
    """Stored filters would lose their items with another hash function or layout."""
    db = open_store(1)
    db.bloom(KEY).reserve(0.01, 100_000)
    db.bloom(KEY).add(b"item")
    parameters, block = contents.read_content(db, KEY).elements
    assert parameters == (b"\0", struct.pack("<d", 0.01) + b"\xa0\x8d\x06\x02")
    assert (block[0].hex(), block[1].hex()) == ("49e8", "1201791a07")


def test_the_measured_error_rate_is_that_of_the_fingerprints(db):
    db.bloom(KEY).reserve(0.05, 5000, scaling=False)
    db.bloom(KEY).add(*items("item", 5000))
    assert false_positive_rate(db) == pytest.approx(expected_rate(db), rel=0.1)
    assert expected_rate(db) <= 0.05


def test_a_filter_that_does_not_scale_takes_exactly_its_capacity(db):
    db.bloom(KEY).reserve(1e-9, 3, scaling=False)
    with pytest.raises(TooLargeError, match="only the first 5 of"):
        db.bloom(KEY).add(b"a", b"a", b"b", b"c", b"b", b"d", b"a")
    assert db.bloom(KEY).contains(b"a", b"b", b"c", b"d") == [True, True, True, False]
    assert db.bloom(KEY).add(b"c") == [False]
    assert db.bloom(KEY).info()[:4] == (1e-9, 3, False, 3)


@pytest.mark.parametrize("capacity", [5000, 100_000_000])
def test_an_add_logs_few_bytes_whatever_the_size(capacity):
    db = open_store(1)
    db.bloom(KEY).reserve(0.01, capacity)
    assert db.bloom(KEY).info().size_bytes < 100
    start = db.stats()["log_end"]
    for item in items("item", 5000):
        db.bloom(KEY).add(item)
    assert db.stats()["log_end"] - start < 100 * 5000
    blocks = [(depth, block) for depth, block, *_ in runs_of(db)]
    assert max(map(blocks.count, blocks[:100])) <= 11


@pytest.mark.slow
@pytest.mark.parametrize("scaling", [True, False])
def test_adds_of_known_items_change_neither_count_nor_layers_and_take_bounded_space(db, scaling):
    known, chance, view = items("item", 6000), random.Random(1), db.bloom(KEY)
    view.reserve(1e-6, 6000, scaling=scaling)
    assert all(view.add(*known))
    size, rate, start = view.info().size_bytes, expected_rate(db), db.stats()["log_end"]
    for _ in range(6):
        assert not any(view.add(item)[0] for item in chance.choices(known, k=3000))
        assert not any(view.add(*chance.choices(known, k=2000)))
        assert view.count() == 6000
        assert view.info().size_bytes < 3 * size
    assert db.stats()["log_end"] - start < 100 * 6 * 5000
    assert expected_rate(db) == pytest.approx(rate, rel=1e-9)
    assert db.verify().ok


def test_only_a_sole_node_logs_nothing_for_a_known_item():
    node, replica = open_store(1), open_store(2)
    siblings.set_peers(node, other_regions=False, region_count=1)
    assert node.bloom(KEY).add(b"a") + node.bloom(KEY).add(b"a") == [True, False]
    assert not [*runs_of(node, repeats=True)]
    replica.report()
    exchange(node, replica)
    replica.delete(KEY)
    assert node.bloom(KEY).add(b"a") == [False]
    exchange(node, replica)
    assert b"a" in replica.bloom(KEY)


@pytest.mark.parametrize(
    ("error_rate", "capacity"), [(0, 1), (1, 1), (float("nan"), 1), (1e-13, 1), (0.1, 0), (0.1, 2**70)]
)
def test_absurd_parameters_are_refused(db, error_rate, capacity):
    with pytest.raises(ValueError, match="it must be"):
        db.bloom(KEY).reserve(error_rate, capacity)
    assert KEY not in db


def test_other_types_and_batches(db):
    db[b"text"] = b"value"
    for call in (lambda view: view.add(b"a"), lambda view: view.reserve(0.1, 1), lambda view: b"a" in view):
        with pytest.raises(WrongTypeError):
            call(db.bloom(b"text"))
    with db.batch() as batch:
        batch.bloom(KEY).reserve(0.001, 10)
        batch.bloom(KEY).add(b"a", b"b")
    with db.snapshot() as snapshot:
        db.bloom(KEY).clear()
        assert snapshot.bloom(KEY).contains(b"a", b"c") == [True, False]
    assert (db.bloom(KEY).info(), db.bloom(KEY).count(), db.bloom(KEY).add()) == (None, 0, [])


@pytest.mark.parametrize(
    "element", [(b"", b"\x0a\1\1\0"), (b"\x09", b"\x0a\1\1\0"), (b"\x08", b"\x0a\2\1"), (b"\0", b"")]
)
def test_malformed_content_is_refused(db, element):
    with pytest.raises(ProtocolError):
        contents.add_content(db, KEY, KeyContent("bloom", [element]))
    assert KEY not in db


def test_runs_of_arbitrary_bits_are_safe_to_read_and_absorb(db):
    chance = random.Random(1)
    db.bloom(KEY).add(b"first")
    [(_, _, width, _)] = runs_of(db)
    for count in (1, 2, 3, 5, 17, 64, 100):
        high_width = (count - 1).bit_length()
        size = (count + 2**high_width - 1 + count * (width - high_width) + 7) // 8
        runs = [bytes([width, count]) + bits for bits in (bytes(size), b"\xff" * size, chance.randbytes(size))]
        contents.add_content(db, KEY, KeyContent("bloom", [(b"\x08", run) for run in runs]))
    for item in items("item", 600):
        db.bloom(KEY).add(item)
    assert all(db.bloom(KEY).contains(b"first", *items("item", 600)))
    assert db.verify().ok


def test_a_run_in_place_of_the_parameters_is_ignored(db):
    contents.add_content(db, KEY, KeyContent("bloom", [(b"\0", b"\x0a\1\1\0")]))
    for item in items("item", 5):
        db.bloom(KEY).add(item)
    assert sum(name == b"\0" for name, _ in contents.read_content(db, KEY).elements) == 2
