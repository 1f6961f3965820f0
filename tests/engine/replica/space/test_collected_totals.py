"""What the stable horizon covers of counters, bounded counters and collections: it goes, and nothing changes by that.

A random model: stores that exchange changes and states, collect at different times and crash, beside a cluster that
does the same and never collects. Both must show the same at every step.
"""

from __future__ import annotations

from random import Random

import pytest

import everwrite
from everwrite.api.database import Database, open_database
from everwrite.bindings import access
from tests.engine.replica.space.test_garbage_collection import (
    EXCHANGES,
    START_MS,
    at,
    by_changes,
    by_descent,
    collected,
    one_way,
    open_store,
)
from tests.reference.vocabulary import QUARTER, Kind, Request, Verb, score_bytes
from tests.reference.workload import AMOUNTS, make_request
from tests.simulation.harness.engine_store import EngineStore
from tests.support.native import MemoryFiles
from tests.support.sampling import seed_range, sized

MEMBERS = (1, 2, 3)
OUTSIDER = 4
# What merges exactly whoever comes back, so that an outsider must not show either: no register is ever written.
EXACT: dict[bytes, tuple[tuple[Verb, ...], bytes]] = {
    b"n": ((Verb.INCREMENT,) * 4, b""),
    b"m": ((Verb.FIELD_INCREMENT,) * 3 + (Verb.FIELD_REMOVE, Verb.FIELD_SET), b"f"),
    b"z": ((Verb.SCORE_INCREMENT,) * 3 + (Verb.SCORE_REMOVE, Verb.SCORE_SET), b"f"),
    b"s": ((Verb.ADD,) * 2 + (Verb.REMOVE,), b"f"),
    b"b": ((Verb.BOUNDED_INCREMENT,) * 2 + (Verb.BOUNDED_TRANSFER, Verb.BOUNDED_DECREMENT), b""),
}
ANY = (b"k", b"q")
# The first seed of each part; all but one are slow.
PARTS = [0, *(pytest.param(first, marks=pytest.mark.soak) for first in (40, 80))]


def exact_request(random: Random, key: bytes) -> Request:
    """A request whose effect doesn't depend on who has collected, whatever is concurrent with it."""
    verbs, prefix = EXACT[key]
    verb = Verb.DELETE if random.random() < 0.25 else random.choice(verbs)
    name = prefix + b"%d" % random.randrange(3)
    names: tuple[bytes, ...] = (name,) if prefix else ()
    values: tuple[bytes, ...] = ()
    match verb:
        case Verb.BOUNDED_TRANSFER:
            names = (b"%d" % (random.choice(MEMBERS) << 16 | 1),)
        case Verb.BOUNDED_INCREMENT:
            values = (b"0",)
        case Verb.FIELD_SET:
            values = (b"7",)
        case Verb.SCORE_SET:
            values = (score_bytes(random.randrange(8) * QUARTER),)
    amounts = AMOUNTS[Kind.BOUNDED] if key == b"b" else (1, 1, 2, 5)
    return Request(verb, key, names, values, amount=random.choice(amounts))


class Cluster:
    """Some stores; with `collects`, the members collect."""

    def __init__(self, store_ids: tuple[int, ...], *, collects: bool) -> None:
        self.collects = collects
        # A resync brings all states, a log its updates: what a descent has brought goes on by the one alone.
        self.went_ahead = False
        self.store_ids = store_ids
        self.files = [MemoryFiles() for _ in store_ids]
        self.stores = [self.open(index, START_MS) for index in range(len(store_ids))]

    def open(self, index: int, now_ms: int) -> EngineStore:
        return EngineStore(
            open_database(
                "/data",
                files=self.files[index],
                background=False,
                store_id=self.store_ids[index],
                now_ms=now_ms,
                memtable_bytes=4 << 10,
                table_bytes=100,
                pack_bytes=(None, 0)[index % 2],
            )
        )

    def meet(self, one: int, other: int) -> None:
        for sender, receiver in ((one, other), (other, one)):
            self.stores[sender].database.report()
            by_changes(self.stores[sender].database, self.stores[receiver].database)

    def collect(self, index: int, *, keep_log: bool) -> None:
        database = self.stores[index].database
        if self.collects and self.store_ids[index] in MEMBERS:
            database.collect(MEMBERS)
        database.compact(keep_log=keep_log)

    def step(self, seed: int, now_ms: int) -> None:
        """One event, the same for the same seed and readings."""
        for store in self.stores:
            store.set_time(now_ms)
        random = Random(seed)
        one, other = random.sample(range(len(self.stores)), 2)
        store, peer = self.stores[one], self.stores[other]
        match random.choices(
            ("write", "meet", "one way", "exchange", "collect", "round", "kill", "reap"), (48, 10, 8, 9, 10, 10, 3, 2)
        )[0]:
            case "write":
                key = random.choice((*EXACT, *ANY)) if OUTSIDER not in self.store_ids else random.choice(tuple(EXACT))
                if key in EXACT:
                    store.execute(exact_request(random, key))
                else:
                    reading = store.reading(key)
                    store.execute(make_request(random, key, now_ms, reading[0] if reading else None))
            case "meet":
                self.meet(one, other)
            case "one way":
                one_way(store.database, peer.database)
            case "exchange":
                exchange = random.choice(EXCHANGES)
                exchange(store.database, peer.database)
                self.went_ahead |= exchange is not by_changes
            case "collect":
                self.collect(one, keep_log=random.random() < 0.5)
            case "round":
                for pair in ((0, 1), (1, 2), (2, 0), (0, 1)):
                    self.meet(*pair)
                for index in range(3):
                    self.collect(index, keep_log=False)
            case "kill":
                self.files[one].crash()
                self.stores[one] = self.open(one, now_ms)
            case "reap":
                store.reap((*EXACT, *ANY))

    def settle(self) -> None:
        for _ in range(2):
            for one in range(len(self.stores)):
                for other in range(len(self.stores)):
                    if one != other:
                        self.meet(one, other)
                        by_descent(self.stores[one].database, self.stores[other].database)

    def readings(self) -> list[object]:
        return [store.reading(key) for store in self.stores for key in (*EXACT, *ANY)]

    def check(self) -> None:
        assert len({store.digest() for store in self.stores}) == 1
        for store in self.stores:
            assert store.database.verify().ok


def run(seed: int, store_ids: tuple[int, ...] = MEMBERS) -> int:
    """One random run with and without collecting: how many entries the members who collected hold in the end.

    In the end all keys were deleted, and everybody has met and collected.
    """
    random = Random(seed)
    clusters = [Cluster(store_ids, collects=collects) for collects in (True, False)]
    now_ms = START_MS
    for _ in range(random.randrange(10, 90)):
        now_ms += 10
        step = random.getrandbits(32)
        for cluster in clusters:
            cluster.step(step, now_ms)
        shown, wanted = (cluster.readings() for cluster in clusters)
        alike = shown == wanted
        assert alike or clusters[0].went_ahead, f"seed {seed}: {shown}, without collecting {wanted}"
        if not alike:
            # From here on they would do different things.
            break
    for cluster in clusters:
        cluster.settle()
        cluster.check()
    shown, wanted = (cluster.readings() for cluster in clusters)
    assert shown == wanted, f"seed {seed}: {shown}, without collecting {wanted} in the end"
    cluster = clusters[0]
    for index, key in enumerate((*EXACT, *ANY)):
        # A deadline that nothing has cleared may be left of a key that was emptied.
        cluster.stores[index % 3].execute(Request(Verb.SET, key, values=(b"",)))
        cluster.stores[index % 3].execute(Request(Verb.DELETE, key))
    for _ in range(3):
        cluster.stores[0].execute(Request(Verb.SET, b"round", values=(b"",)))
        cluster.settle()
        for store in cluster.stores[:3]:
            store.database.collect(MEMBERS)
            store.database.compact()
    cluster.check()
    assert [reading for reading in cluster.readings() if reading is not None] == []
    return max(store.statistics()["table_entries"] for store in cluster.stores[:3])


@pytest.mark.slow
@pytest.mark.parametrize("first", PARTS)
def test_members_that_collect_show_what_others_show(first: int) -> None:
    for seed in seed_range(first, first + sized(5, 40)):
        # The reports, and the key that made for new checkpoints.
        assert run(seed) == len(MEMBERS) + 1, f"seed {seed}: something is left of the deleted keys"


@pytest.mark.slow
@pytest.mark.parametrize("first", PARTS)
def test_an_outsider_does_not_show_in_what_merges_exactly(first: int) -> None:
    for seed in seed_range(first, first + sized(5, 40)):
        run(seed, (*MEMBERS, OUTSIDER))


# ---- totals and floors ----


def everybody_has_said(*stores: Database) -> None:
    """Let all reports come round, and everybody collect, over a checkpoint that knows of it."""
    for round_ in range(3):
        stores[round_ % len(stores)][b"round"] = b""
        for one in stores:
            for other in stores:
                if one is not other:
                    everwrite.sync(one, other)
        collected(*stores)


def entries(store: Database) -> int:
    """What the tables hold beside the reports, and the key of `everybody_has_said`."""
    return store.stats()["table_entries"] - len(list(access.system_items(store, b""))) - 1


@pytest.mark.parametrize("exchange", EXCHANGES)
@pytest.mark.parametrize("forgetful", [0, 1])
def test_it_does_not_matter_who_has_forgotten_a_total(exchange, forgetful: int) -> None:
    stores = open_store(1), open_store(2)
    one, two = stores
    one.counter(b"c").increment(10)
    one.map(b"m").increment(b"f", 10)
    one.sorted_set(b"z").increment(b"e", 10.0)
    everwrite.sync(one, two)
    two.counter(b"c").reset()
    del two.map(b"m")[b"f"]
    two.sorted_set(b"z").discard(b"e")
    for _ in range(3):
        one[b"round"] = b""
        everwrite.sync(one, two)
        for store in stores:
            store.collect([each.store_id for each in stores])
        stores[forgetful].compact()
    assert entries(stores[forgetful]) == 0
    at(1, one, two)
    assert one.counter(b"c").increment(2) == 2
    assert one.map(b"m").increment(b"f", 2) == 2
    assert one.sorted_set(b"z").increment(b"e", 2.0) == 2.0
    exchange(one, two)
    exchange(two, one)
    for store in stores:
        assert store.counter(b"c").value == 2
        assert dict(store.map(b"m")) == {b"f": b"2"}
        assert store.sorted_set(b"z").score(b"e") == 2.0
        assert store.verify().ok
    assert one.digest() == two.digest()


def test_increments_that_a_reset_had_not_seen_stay() -> None:
    one, two = open_store(1), open_store(2)
    one.counter(b"c").increment(10)
    everwrite.sync(one, two)
    two.counter(b"c").reset()
    one.counter(b"c").increment(2)
    everybody_has_said(one, two)
    assert one.counter(b"c").value == two.counter(b"c").value == 2
    one.counter(b"c").increment(1)
    everybody_has_said(one, two)
    assert one.counter(b"c").value == two.counter(b"c").value == 3


@pytest.mark.parametrize("trusted", [False, True])
def test_the_floor_under_an_outsider_s_total_is_needed(trusted: bool) -> None:
    """Why a floor stays of whoever hasn't said that he holds the horizon: he goes on from his old total."""
    one, outsider = open_store(1), open_store(2)
    outsider.counter(b"c").increment(10)
    everwrite.sync(one, outsider)
    one.counter(b"c").reset()
    outsider.counter(b"c").increment(2)  # before it hears of the reset
    horizon = one.collect().horizon
    if trusted:
        # What `stability.holders` must never say.
        one.raise_horizon(horizon, lambda _: {one.store_id: one.origin, outsider.store_id: outsider.origin})
    one.compact()
    by_descent(one, outsider)
    assert one.counter(b"c").value == (12 if trusted else 2)
    assert outsider.counter(b"c").value == (12 if trusted else 2)


@pytest.mark.parametrize("exchange", EXCHANGES)
def test_a_store_that_was_away_brings_no_total_back(exchange) -> None:
    one, old = open_store(1), open_store(2)
    one.counter(b"c").increment(10)
    one.map(b"m").set({b"g": b"1"})
    one.map(b"m").increment(b"f", 10)
    one.sorted_set(b"z").increment(b"e", 10.0)
    everwrite.sync(one, old)
    old.counter(b"c").increment(1)
    old.map(b"m").increment(b"f", 1)
    old.sorted_set(b"z").increment(b"e", 1.0)
    one.counter(b"c").reset()
    del one.map(b"m")[b"f"]
    one.sorted_set(b"z").discard(b"e")
    collected(one)
    assert one.stats()["table_entries"] == 3  # the packed map, and the reports
    exchange(one, old)
    for store in (one, old):
        assert store.counter(b"c").value == 1
        assert dict(store.map(b"m")) == {b"f": b"1", b"g": b"1"}
        assert store.sorted_set(b"z").score(b"e") == 1.0
        assert store.verify().ok
    assert one.digest() == old.digest()


def test_totals_of_earlier_incarnations_go_when_all_have_seen_a_later_one() -> None:
    files = MemoryFiles()
    one, two = open_store(1, files), open_store(2)
    one.counter(b"c").increment(10)
    one.map(b"m").increment(b"f", 10)
    everwrite.sync(one, two)
    first = one.origin
    files.crash()
    one = open_store(1, files)
    assert one.origin == first + 1
    two.counter(b"c").reset()
    two.map(b"m").clear()
    everybody_has_said(one, two)
    assert entries(one) == entries(two) == 0
    one.counter(b"c").increment(1)
    everwrite.sync(one, two)
    assert one.counter(b"c").value == two.counter(b"c").value == 1


def test_who_holds_the_horizon_is_known_after_a_restart_unless_a_later_one_came() -> None:
    files = MemoryFiles()
    one, two = open_store(1, files), open_store(2)
    two.counter(b"c").increment(10)
    everwrite.sync(one, two)
    one.counter(b"c").reset()
    for _ in range(2):
        one[b"round"] = b""
        everwrite.sync(one, two)
        one.collect([2])
    one.compact()
    assert entries(one) == 0
    two.counter(b"c").increment(10)
    two.counter(b"c").reset()
    everwrite.sync(one, two)
    one.compact()
    one.raise_horizon(one.applied)  # as a claim does: nobody has said that he holds this
    one[b"round"] = b""
    one.close()
    one = open_store(1, files)
    one.compact()
    assert entries(one) == 1


def test_totals_of_a_map_that_is_written_all_the_time_go() -> None:
    one, two = open_store(1), open_store(2)
    for number in range(100):
        at(number, one, two)
        field = b"%d" % number
        one.map(b"m").increment(field, 1)
        everwrite.sync(one, two)
        del two.map(b"m")[field]
        two.map(b"m").increment(b"always", 1)
        everwrite.sync(one, two)
        if number % 5 == 0:
            collected(one, two)
            # The newest write is never behind the horizon, and yet the fields of the day before are gone.
            assert entries(one) < 15
    assert dict(one.map(b"m")) == dict(two.map(b"m")) == {b"always": b"100"}
    assert one.digest() == two.digest()
    assert one.verify().ok


# ---- what else goes, and what builds on it ----


def forgotten(*stores: Database) -> None:
    """Fill collections from all stores, and let the rows of their contexts go."""
    for second, store in enumerate(stores):
        at(second, *stores)
        store.set(b"s").add(b"%d" % second)
        store.map(b"m").set({b"%d" % second: b"v"})
        for other in stores:
            if other is not store:
                everwrite.sync(store, other)
    everybody_has_said(*stores)
    assert [store.why(key)["context"] for store in stores for key in (b"s", b"m")] == [{}] * 2 * len(stores)


def test_a_clear_without_rows_clears_what_the_horizon_covers() -> None:
    one, two = open_store(1), open_store(2)
    forgotten(one, two)
    at(5, one, two)
    two.set(b"s").add(b"late")
    one.set(b"s").clear()
    del one[b"m"]
    by_changes(one, two)
    for store in (one, two):
        assert list(store.set(b"s")) == [b"late"]
        assert store.kind(b"m") == "none"
    assert one.digest() == two.digest()


@pytest.mark.parametrize("exchange", EXCHANGES)
def test_a_new_store_gets_collections_without_rows(exchange) -> None:
    one, two = open_store(1), open_store(2)
    forgotten(one, two)
    new = open_store(3)
    at(5, one, two, new)
    exchange(one, new)
    assert new.digest() == one.digest()
    assert list(new.set(b"s")) == [b"0", b"1"]
    new.set(b"s").remove(b"1")
    exchange(new, one)
    assert list(one.set(b"s")) == [b"0"]


def test_a_tombstone_under_a_set_goes() -> None:
    with open_store(1) as db:
        db[b"k"] = b"v"
        del db[b"k"]
        db.set(b"k").add(b"a")
        db.flag(b"k2").enable()
        db.flag(b"k2").disable()
        db.set(b"k2").add(b"a")
        collected(db)
        assert db.why(b"k")["substates"]["register"] is None
        assert "flag" not in db.why(b"k2")["substates"]
        assert [list(db.set(key)) for key in (b"k", b"k2")] == [[b"a"], [b"a"]]
        assert db.verify().ok


def test_an_emptied_key_goes_with_its_ttl() -> None:
    one, two = open_store(1), open_store(2)
    one.set(b"s").add(b"a")
    one.expire(b"s", 100)
    one.set(b"s").remove(b"a")
    everybody_has_said(one, two)
    assert entries(one) == entries(two) == 0
    one.set(b"s").add(b"b")
    by_changes(one, two)
    assert one.ttl(b"s") is two.ttl(b"s") is None
