"""The events that a lagging consumer gets for keys that RENAME has replaced."""

from contextlib import closing
from random import Random

import pytest

from everwrite.feed.cursor import PREVIEWED_MAX, Selection
from everwrite.feed.embedded import watch
from tests.engine.feed.test_order import numbers_in
from tests.engine.feed.test_watch import drain
from tests.support.compiled import patch_compiled
from tests.support.mirror import Mirror
from tests.support.regions import regions
from tests.support.sampling import seeds

MANY = PREVIEWED_MAX + 8
WRITES = [
    "hset s f {n} g x / rename s {key}",
    "hset s f {n} g x / rename s {key} / hset {key} f {m}",
    "json.set s $ {n} / rename s {key}",
    "del {key} / hset {key} f {n}",
    "set {key} {n}",
    "expire {key} 1000",
    "del {key}",
]


@pytest.fixture
def region(tmp_path):
    with regions(tmp_path, 1) as (only,):
        yield only


def numbers_of(changes, key):
    return numbers_in(each for each in changes if each.key == key.encode())


def copy_from(changes):
    with closing(Mirror()) as mirror:
        mirror.apply(changes, None)
        return mirror.content(0)


def test_the_end_of_a_replacement_is_no_delete(region):
    feed = region.store.watch(b"k")
    region.run("hset s f 0 / rename s k / hset k f 1")
    assert [each.op for each in drain(feed)] == ["update", "set", "update"]


def test_many_replaced_keys_stay_in_order_and_cost_no_other_key_its_values(region):
    feed, keys = region.store.watch(b"k"), [f"k{number}" for number in range(MANY)]
    for key in keys:
        region.run(f"hset s f 0 g x / rename s {key}")
    for number in (1, 2, 3):
        region.run(" / ".join([f"set k {number}", *(f"hset {key} f {number}" for key in keys)]))
    changes = drain(feed)
    assert numbers_of(changes, "k") == [1, 2, 3]
    assert all(numbers_of(changes, key) == sorted(numbers_of(changes, key)) for key in keys)
    assert copy_from(changes) == copy_from(drain(region.store.watch(b"k", snapshot=True)))


def test_a_key_that_is_replaced_all_the_time_keeps_having_events(region, monkeypatch):
    patch_compiled(monkeypatch, "everwrite.feed.reader.PAGE_BYTES", 1)
    feed, changes = region.store.watch(b"k"), []
    for number in range(40):
        region.run(f"json.set s $ {number} / rename s k")
        changes += feed.poll(0) if number >= 5 else []
    assert not feed.caught_up
    assert max(numbers_in(changes)) >= 15
    assert {each.op for each in changes} == {"set"}


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("full_state", [False, True])
@pytest.mark.parametrize("seed", seeds(100, 2))
def test_values_are_in_the_order_of_their_writes(region, monkeypatch, seed, full_state):
    rng, keys = Random(seed), [f"k{number}" for number in range(2 * MANY)]
    patch_compiled(monkeypatch, "everwrite.feed.reader.PAGE_BYTES", rng.choice([1, 1000, 1 << 18]))
    feed, changes = watch(region.store, Selection(b"k", 0, full_state), "", "never"), []
    for number in range(0, 1000, 2):
        region.run(rng.choice(WRITES).format(key=rng.choice(keys), n=number, m=number + 1))
        changes += feed.poll(0) if rng.random() < 0.02 else []
    changes += drain(feed)
    for key in keys:
        assert numbers_of(changes, key) == sorted(numbers_of(changes, key)), key
    assert copy_from(changes) == copy_from(drain(region.store.watch(b"k", snapshot=True)))
