"""Bloom filters in several stores, against a model of exact sets. tests/engine/types/test_table.py has the laws."""

import random
from itertools import permutations

import pytest

from everwrite.bindings import contents, siblings
from everwrite.errors import TooLargeError
from tests.engine.types.bloom.test_bloom import KEY, expected_rate, false_positive_rate, items, runs_of
from tests.support import native
from tests.support.native import MemoryFiles
from tests.support.sampling import seeds
from tests.support.stores import (
    assert_join_laws,
    collect_garbage,
    exchange,
    join_state,
    open_store,
    send_changes,
)


def stores_of(count, **options):
    """Stores whose adds survive a delete. Those of regions do not: see test_deleted_sketches.py."""
    stores = [open_store(number, **options) for number in range(1, count + 1)]
    for db in stores:
        siblings.set_peers(db, other_regions=False, region_count=count)
    return stores


def resync(*stores):
    for sender, receiver in permutations(stores, 2):
        join_state(sender, receiver, KEY)


class Region:
    """A store, and sets of adds, each a pair of a step and an item, whatever its reply was.

    It has certainly seen `added`, and its log has `logged`: a state that it has joined is not passed on by log.
    It may have seen `reached`, because a guard can make it join a state, and deletes of `deleted`.
    """

    def __init__(self, db):
        self.db, self.added, self.logged, self.reached, self.deleted = db, set(), set(), set(), set()

    def add(self, step, new):
        try:
            self.db.bloom(KEY).add(*new)
        except TooLargeError:
            return
        for adds in (self.added, self.logged, self.reached):
            adds.update((step, item) for item in new)

    def receive(self, other, by_log):
        if by_log:
            send_changes(other.db, self.db)
            self.logged |= other.logged
        else:
            join_state(other.db, self.db, KEY)
        self.added |= other.logged if by_log else other.added
        self.reached |= other.reached
        self.deleted |= other.deleted

    def check(self):
        assert all(self.db.bloom(KEY).contains(*(item for _, item in self.added - self.deleted)))


@pytest.mark.slow
@pytest.mark.parametrize("transfer", ["log", "resync", "both"])
@pytest.mark.parametrize("seed", seeds(300, 2))
def test_no_history_loses_an_item(seed, transfer):
    chance, regions = random.Random(seed), [*map(Region, stores_of(3))]
    for step in range(120):
        region, other = chance.sample(regions, 2)
        actions = {"add": 8, "add again": 6, "send": 5, "reserve": 3, "delete": 1, "compact": 1, "settle": 0.5}
        [action] = chance.choices([*actions], [*actions.values()])
        if action == "add":
            region.add(step, items(str(step), chance.choice([1, 1, 2, 30, 900])))
        elif action == "add again":
            known = sorted(item for _, item in region.reached) or [b"first"]
            region.add(step, chance.choices(known, k=chance.choice([1, 2, 200])) + items(str(step), step % 2))
        elif action == "settle":
            for one, another in permutations(regions, 2):
                one.receive(another, by_log=True)
            collect_garbage(*(each.db for each in regions))
        elif action == "send":
            region.receive(other, by_log=transfer == "log" or (transfer == "both" and chance.random() < 0.5))
        elif action == "reserve":
            rate, capacity = chance.choice([0.2, 0.01, 1e-7]), chance.choice([1, 500, 10**4, 10**8])
            region.db.bloom(KEY).reserve(rate, capacity, scaling=chance.random() < 0.7)
        elif action == "delete":
            region.deleted |= region.reached
            region.db.delete(KEY)
        else:
            region.db.compact_all(keep_log=True)
        region.check()
    stores = [region.db for region in regions]
    assert_join_laws(stores, KEY, lambda db: db.bloom(KEY).info())
    for region, other in permutations(regions, 2):
        region.receive(other, by_log=transfer != "resync")
    collect_garbage(*stores)
    for region in regions:
        region.check()
        assert region.db.verify().ok
    assert len({(db.digest(), db.bloom(KEY).info()) for db in stores}) == 1


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("merge", [exchange, resync])
@pytest.mark.parametrize("split", [(3000, 3000, 3000), (9000, 1, 0), (20_000,) * 3, (6000,) * 7], ids=str)
def test_the_error_rate_holds_for_any_split(split, merge):
    stores = stores_of(len(split))
    stores[0].bloom(KEY).reserve(0.01, 600)
    exchange(*stores)
    for number, (db, count) in enumerate(zip(stores, split, strict=True)):
        db.bloom(KEY).add(*items(str(number), count))
    merge(*stores)
    assert false_positive_rate(stores[-1], 40_000) <= 0.015
    assert stores[-1].bloom(KEY).count() == pytest.approx(sum(split), rel=0.02)


def test_new_origins_and_leaders_spend_no_further_budget():
    """Each region's writer changes all the time, as after restarts and failovers."""
    leaders = stores_of(3)
    for region in range(3):
        for term in range(12):
            successor = open_store(10 + 20 * region + term)
            join_state(leaders[region], successor, KEY)
            successor.bloom(KEY).add(*items(f"{region}/{term}", 400))
            leaders[region] = successor
    resync(*leaders)
    assert expected_rate(leaders[0]) <= 0.014


def test_concurrent_creations_keep_all_items_and_the_stricter_parameters():
    stores = stores_of(3)
    stores[0].bloom(KEY).reserve(0.0001, 2000, scaling=False)
    stores[1].bloom(KEY).reserve(0.01, 10**8)
    for number, db in enumerate(stores):
        db.bloom(KEY).add(*items(str(number), 2000))
    exchange(*stores)
    stores[0].bloom(KEY).add(*items("later", 2000))
    exchange(*stores)
    for db in stores:
        assert all(db.bloom(KEY).contains(*items("0", 2000), *items("1", 2000), *items("later", 2000)))
        assert db.bloom(KEY).info()[:3] == (0.0001, 10**8, True)
    assert expected_rate(stores[2]) <= 0.015


def test_a_racing_add_does_not_cancel_a_reservation():
    one, two = stores_of(2)
    one.bloom(KEY).reserve(0.01, 10**6)
    two.bloom(KEY).add(b"early")
    exchange(one, two)
    two.bloom(KEY).add(*items("later", 20_000))
    assert {depth for depth, *_ in runs_of(two)} == {0, 11}
    assert all(two.bloom(KEY).contains(b"early", *items("later", 20_000)))


@pytest.mark.slow
def test_the_error_rate_holds_when_regions_move_to_larger_reservations():
    """Each region has spent most of its share, and fills the next reservation's layers apart, twice."""
    stores, sent = stores_of(3), 0
    for number, capacity in enumerate([100, 10_000, 100_000]):
        reserving = open_store(10 + number)
        reserving.bloom(KEY).reserve(0.01, capacity)
        for db in stores:
            join_state(reserving, db, KEY)
            db.bloom(KEY).add(*items(f"{db.store_id}/{number}", 30_000))
            sent += 30_000
    resync(*stores)
    assert expected_rate(stores[0]) <= 0.014
    assert stores[0].bloom(KEY).count() == pytest.approx(sent, rel=0.02)


@pytest.mark.parametrize("writers", [3, 6])
def test_each_node_that_writes_apart_spends_one_share(writers):
    """As do the nodes of one region at the level ONE, or a leader whose successor lacks its writes."""
    nodes = [open_store(number + 1) for number in range(writers)]
    for db in nodes:
        siblings.set_peers(db, other_regions=False, region_count=1)
        db.bloom(KEY).add(*items(str(db.store_id), 3000))
    exchange(*nodes)
    assert expected_rate(nodes[0]) <= 0.014 * writers / 3


def test_the_rates_of_filters_that_do_not_scale_add_up():
    stores = stores_of(3)
    for number, db in enumerate(stores):
        db.bloom(KEY).reserve(0.01, 5000, scaling=False)
        db.bloom(KEY).add(*items(str(number), 5000))
    exchange(*stores)
    assert false_positive_rate(stores[0], 40_000) <= 0.03
    with pytest.raises(TooLargeError):
        stores[0].bloom(KEY).add(*items("more", 10))


@pytest.mark.parametrize("count", [1000, 30_000])
def test_items_that_several_regions_add_count_once(count):
    stores, shared = stores_of(3), items("shared", count)
    for number, db in enumerate(stores):
        random.Random(number).shuffle(shared)
        db.bloom(KEY).add(*shared, *items(str(number), count // 10))
    exchange(*stores)
    assert stores[0].bloom(KEY).count() == pytest.approx(1.3 * count, rel=0.04)


def test_duplicates_do_not_fill_a_filter_that_does_not_scale():
    stores = stores_of(3)
    for db in stores:
        db.bloom(KEY).reserve(1e-6, 100, scaling=False)
        db.bloom(KEY).add(*items("shared", 60))
    exchange(*stores)
    assert all(stores[0].bloom(KEY).add(*items("more", 40)))
    with pytest.raises(TooLargeError):
        stores[0].bloom(KEY).add(b"one too many")


def test_a_block_that_regions_write_in_turn_keeps_few_runs():
    stores = stores_of(3)
    for step in range(150):
        for number, db in enumerate(stores):
            db.bloom(KEY).add(b"%d/%d" % (step, number))
        exchange(*stores)
        assert len(contents.read_content(stores[0], KEY).elements) <= 3 * 11
    assert sum(len(run) for *_, run in runs_of(stores[0])) <= 3 * 450


def test_an_add_survives_a_concurrent_delete_with_a_rate_as_strict():
    one, two = stores_of(2)
    one.bloom(KEY).reserve(1e-6, 10**6)
    one.bloom(KEY).add(*items("old", 50))
    exchange(one, two)
    one.delete(KEY)
    two.bloom(KEY).add(b"new")
    exchange(one, two)
    for db in (one, two):
        assert (b"new" in db.bloom(KEY), db.bloom(KEY).count()) == (True, 1)
        assert db.bloom(KEY).info().error_rate <= 1e-6
        assert db.bloom(KEY).info().capacity >= 500_000
    native.copy_key(one, KEY, b"copy")
    assert one.bloom(b"copy").add(b"new", b"newer") == [False, True]


@pytest.mark.slow
def test_adds_that_survive_a_delete_keep_a_few_older_items_each():
    one, two = stores_of(2)
    one.bloom(KEY).reserve(1e-6, 10_000)
    for item in items("old", 10_000):
        one.bloom(KEY).add(item)
    exchange(one, two)
    one.delete(KEY)
    for item in items("new", 100):
        two.bloom(KEY).add(item)
    exchange(one, two)
    assert all(one.bloom(KEY).contains(*items("new", 100)))
    assert sum(one.bloom(KEY).contains(*items("old", 10_000))) < 10 * 100


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("merge", [exchange, resync])
@pytest.mark.parametrize("count", [1, 3000, 20_000])
def test_an_add_of_a_known_item_survives_a_concurrent_delete(count, merge):
    one, two = stores_of(2)
    one.bloom(KEY).reserve(1e-6, 100)
    one.bloom(KEY).add(*items("known", count), *items("other", 100))
    exchange(one, two)
    one.delete(KEY)
    assert not any(two.bloom(KEY).add(*items("known", count)))
    merge(one, two)
    for db in (one, two):
        assert all(db.bloom(KEY).contains(*items("known", count)))
        assert not any(db.bloom(KEY).contains(*items("other", 100)))
        assert db.bloom(KEY).count() == pytest.approx(count, rel=0.05 if count > 4096 else 0)
        assert db.verify().ok


def test_an_add_that_meets_a_false_positive_survives_a_concurrent_delete():
    one, two = stores_of(2)
    one.bloom(KEY).reserve(0.5, 100)
    one.bloom(KEY).add(*items("old", 400))
    exchange(one, two)
    mistaken = next(item for item in items("new", 1000) if item in two.bloom(KEY))
    one.delete(KEY)
    assert two.bloom(KEY).add(mistaken) == [False]
    exchange(one, two)
    assert mistaken in one.bloom(KEY)


@pytest.mark.parametrize("batch", [1, 500])
@pytest.mark.parametrize("prefix", ["new", "old"])
def test_adds_that_race_a_delete_do_not_bring_back_stable_items(prefix, batch):
    one, two = stores_of(2)
    one.bloom(KEY).reserve(1e-6, 1000)
    deleted, racing = items("deleted", 500), items(prefix, 500)
    for item in [*deleted, *items("old", 500), *deleted]:
        one.bloom(KEY).add(item)
    collect_garbage(one, two)
    one.delete(KEY)
    for start in range(0, 500, batch):
        two.bloom(KEY).add(*racing[start : start + batch])
    exchange(one, two)
    assert all(one.bloom(KEY).contains(*racing))
    assert not any(one.bloom(KEY).contains(*deleted))


@pytest.mark.slow
def test_what_comes_back_after_a_delete_does_not_grow_with_the_racing_adds():
    """The runs that are due come back: a few times the items that last became stable."""
    returned = []
    for racing in (500, 5000):
        one, two = stores_of(2)
        one.bloom(KEY).reserve(1e-6, 10_000)
        old = items("old", 4000)
        for start in range(0, 4000, 100):
            for item in old[start : start + 100]:
                one.bloom(KEY).add(item)
            collect_garbage(one, two)
        blocks = [(depth, block) for depth, block, *_ in runs_of(one)]
        assert max(map(blocks.count, blocks)) <= 2 * 11
        one.delete(KEY)
        for item in items("new", racing):
            two.bloom(KEY).add(item)
        exchange(one, two)
        returned.append(sum(one.bloom(KEY).contains(*old)))
    assert returned[0] == returned[1] < 10 * 100


def test_a_filter_survives_a_restart():
    files = MemoryFiles()
    with open_store(1, files=files) as db:
        db.bloom(KEY).add(*items("flushed", 3000))
        db.compact_all()
        db.bloom(KEY).add(*items("logged", 3000))
        count = db.bloom(KEY).count()
    with open_store(1, files=files) as db:
        assert all(db.bloom(KEY).contains(*items("flushed", 3000), *items("logged", 3000)))
        assert db.bloom(KEY).count() == count
