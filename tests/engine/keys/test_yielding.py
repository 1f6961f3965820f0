"""Ordered writes lose against the plain writes that they had not seen: examples, convergence and garbage collection."""

from contextlib import contextmanager, suppress
from itertools import permutations
from random import Random

import pytest

from everwrite.api.database import open_database
from everwrite.bindings import discarded, siblings
from everwrite.errors import EverwriteError, JsonError
from everwrite.storage import manifest
from tests.engine.keys.test_delete_wins import KEY, WRITERS, converge, send_state, shown, tick
from tests.support import native
from tests.support.kinds import SAMPLES
from tests.support.mirror import Mirror
from tests.support.native import MemoryFiles
from tests.support.sampling import seeds
from tests.support.stores import (
    REPRESENTATIONS,
    assert_join_laws,
    collect_garbage,
    exchange,
    open_store,
    replayed,
    stream_changes,
)

START_MS = 1_800_000_000_000
SOURCE = b"source"
sends = pytest.mark.parametrize("send", [stream_changes, send_state])


def open_region(number, now_ms=START_MS, **options):
    store = open_store(number, now_ms=now_ms, log_keep_bytes=1 << 30, **options)
    siblings.set_peers(store, other_regions=True)
    store.enable_lifetime_records()
    return store


@pytest.fixture
def three():
    stores = [open_region(number, pack_bytes=limit) for number, limit in enumerate(REPRESENTATIONS, 1)]
    yield stores
    for store in stores:
        store.close()


@contextmanager
def ordered(store, yields=True):
    store._keyspace.yields = yields
    try:
        yield store
    finally:
        store._keyspace.yields = False


def settle(stores, send=stream_changes):
    converge(stores, send)
    tick(stores)


def values(stores):
    return [store.get(KEY) for store in stores]


@pytest.mark.sample(default=15)
@sends
@pytest.mark.parametrize("overwrite", [lambda db: db.delete(KEY), lambda db: db.put(KEY, b"plain", ttl=70)])
@pytest.mark.parametrize("kind", WRITERS)
def test_a_concurrent_delete_or_set_wins(three, kind, overwrite, send):
    home, west, _ = three
    WRITERS[kind](west, KEY, 1)
    settle(three)
    overwrite(west)
    expected = west.get(KEY)
    tick(three)
    with ordered(home):
        WRITERS[kind](home, KEY, 2)
    send(home, west)
    assert values([west]) == [expected]
    settle(three, send)
    assert values(three) == [expected] * 3
    assert all(store.verify().ok for store in three)


@sends
@pytest.mark.parametrize("is_ordered", [False, True])
@pytest.mark.parametrize("kind", WRITERS)
def test_a_write_that_has_seen_the_delete_survives_and_may_overtake_it(three, kind, is_ordered, send):
    home, west, south = three
    WRITERS[kind](west, KEY, 1)
    settle(three)
    west.delete(KEY)
    tick(three)
    with ordered(home):
        WRITERS[kind](home, KEY, 2)
    send(west, home)
    with ordered(home, is_ordered):
        WRITERS[kind](home, KEY, 3)
    expected = shown(home)
    assert home.kind(KEY) != "none"
    send(home, south)
    settle(three, send)
    assert [shown(store) for store in three] == [expected] * 3


@pytest.mark.parametrize("replaces", [False, True])
@pytest.mark.parametrize(("kind", "is_set"), [(kind, False) for kind in WRITERS] + [("string", True)])
def test_an_update_does_not_reach_the_home_before_the_overwrite_that_it_follows(three, kind, is_set, replaces):
    """Otherwise that would defeat an ordered write which has absorbed the update."""
    home, west, south = three
    WRITERS[kind](west, KEY, 1)
    settle(three)
    west.put(KEY, b"5") if is_set else west.delete(KEY)
    stream_changes(west, south)
    tick(three)
    WRITERS[kind](south, KEY, 2)
    stream_changes(south, home)
    assert shown(home) == shown(south)
    tick(three)
    with ordered(home):
        home.put(KEY, b"ordered") if replaces else WRITERS[kind](home, KEY, 3)
    expected = shown(home)
    settle(three)
    assert [shown(store) for store in three] == [expected] * 3


@sends
@pytest.mark.parametrize("ending", ["delete", "expiry"])
@pytest.mark.parametrize("kind", ["register", "map"])
def test_a_late_delete_of_an_earlier_value_spares_a_new_one(three, kind, ending, send):
    home, west, _ = three
    with ordered(home):
        WRITERS[kind](home, KEY, 1)
        home.expire(KEY, 0.005)
    settle(three)
    west.delete(KEY)
    for _ in range(10 if ending == "expiry" else 1):
        tick(three)
    with ordered(home):
        if ending == "delete":
            home.delete(KEY)
        WRITERS[kind](home, KEY, 2)
        tick(three)
        WRITERS[kind](home, KEY, 3)
    expected = shown(home)
    settle(three, send)
    assert [shown(store) for store in three] == [expected] * 3


@sends
@pytest.mark.parametrize("ending", ["delete", "ordered delete", "expiry"])
def test_a_plain_set_beats_the_new_value_of_a_key_that_was_no_lock(three, ending, send):
    home, west, _ = three
    home.put(KEY, b"old", ttl=0.005 if ending == "expiry" else None)
    if ending != "expiry":
        with ordered(home, ending != "delete"):
            home.delete(KEY)
    settle(three)
    west[KEY] = b"plain"
    for _ in range(10):
        tick(three)
    with ordered(home):
        home[KEY] = b"ordered"
    settle(three, send)
    assert values(three) == [b"plain"] * 3


@sends
@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize("ending", [None, "delete"])
def test_a_plain_set_outlasts_a_series_of_ordered_writes(three, exists, ending, send):
    home, west, _ = three
    if exists:
        home[KEY] = b"old"
    settle(three)
    west.put(KEY, b"plain", ttl=100)
    expected = shown(west)
    tick(three)
    with ordered(home):
        home[KEY] = b"first"
        home.put(KEY, b"second" * 20_000)
        if ending == "delete":
            home.delete(KEY)
    settle(three, send)
    assert [shown(store) for store in three] == [expected] * 3


@sends
def test_a_later_home_replaces_the_writes_of_an_earlier_one(three, send):
    for number, home in enumerate(three * 2):
        with ordered(home):
            home[KEY] = b"%d" % number
        settle(three, send)
        assert values(three) == [b"%d" % number] * 3


@sends
def test_the_late_update_of_a_lost_home_loses_against_a_later_one(three, send):
    lost, home, south = three
    south[KEY] = b"old"
    settle(three)
    for store in three:
        store[b"other"] = b""
    settle(three)
    lost.raise_horizon(lost.applied)
    for store, value in ((lost, b"earlier"), (home, b"later")):
        tick(three)
        with ordered(store):
            store[KEY] = value
    settle(three, send)
    assert values(three) == [b"later"] * 3


@sends
def test_a_concurrent_write_of_a_field_or_score_wins(three, send):
    home, west, _ = three
    west.map(KEY)[b"state"] = b"plain"
    west.sorted_set(b"board").update({b"ada": 1})
    tick(three)
    with ordered(home):
        home.map(KEY).set({b"other": b"kept", b"state": b"ordered"})
        home.sorted_set(b"board").update({b"ada": 3, b"bob": 2})
    send(home, west)
    collect_garbage(*three)
    for store in three:
        assert dict(store.map(KEY)) == {b"other": b"kept", b"state": b"plain"}
        assert store.sorted_set(b"board").range() == [(b"ada", 1), (b"bob", 2)]
        assert store.verify().ok
    with ordered(home):
        home.map(KEY)[b"state"] = b"later"
    settle(three, send)
    assert [store.map(KEY)[b"state"] for store in three] == [b"later"] * 3


DOCUMENT = {"a": 1, "o": {"x": 1}, "run": [0.5] * 64}
PLAIN = {"a": 2, "o": {"y": 2}}


@pytest.mark.sample(default=20)
@sends
@pytest.mark.parametrize("order", list(permutations(range(3))))
@pytest.mark.parametrize(
    ("before", "path", "value", "expected"),
    [
        (None, "$", {"a": 3, "b": 3}, PLAIN),
        (DOCUMENT, "$", {"a": 3, "b": 3}, PLAIN),
        (DOCUMENT, "$", [3] * 64, PLAIN),
        (DOCUMENT, "$.a", 3, PLAIN),
        (DOCUMENT, "$.o", {"x": 3}, PLAIN),
        # The plain write has no value at these paths.
        (DOCUMENT, "$.b", 3, PLAIN),
        (DOCUMENT, "$.run[1]", 3, PLAIN),
    ],
)
def test_the_values_of_a_concurrent_document_win(three, before, path, value, expected, order, send):
    home, west, _ = three
    if before:
        west.json(KEY).set("$", before)
    settle(three)
    west.json(KEY).set("$", PLAIN)
    tick(three)
    with ordered(home):
        assert home.json(KEY).set(path, value)
    settle([three[at] for at in order], send)
    assert [store.json(KEY).get() for store in three] == [expected] * 3
    with ordered(home):
        home.json(KEY).set("$.a", 4)
    collect_garbage(*three)
    assert [store.json(KEY).get() for store in three] == [expected | {"a": 4}] * 3
    assert all(store.verify().ok for store in three)


@sends
@pytest.mark.parametrize("ttl", [None, 20, 900])
@pytest.mark.parametrize("path", ["$", "$.b"])
def test_a_concurrent_document_wins_and_follows_a_concurrent_ttl(three, path, ttl, send):
    home, west, south = three
    west.json(KEY).set("$", DOCUMENT)
    west.expire(KEY, 100)
    settle(three)
    if ttl:
        south.expire(KEY, ttl)
    expected = PLAIN, shown(south).expiry_ms
    tick(three)
    west.json(KEY).set("$", PLAIN)
    tick(three)
    with ordered(home):
        home.json(KEY).set(path, {"b": 3})
    settle(three, send)
    assert [visible(store) for store in three] == [expected] * 3


@sends
@pytest.mark.parametrize("ending", ["delete", "expiry"])
def test_a_new_document_wins_without_the_old_ttl(three, ending, send):
    home, west, _ = three
    west.json(KEY).set("$", DOCUMENT)
    west.expire(KEY, 100)
    settle(three)
    if ending == "delete":
        west.delete(KEY)
    settle(three)
    if ending == "delete":
        with ordered(home):
            home.json(KEY).set("$", {"b": 3})
    else:
        with ordered(home):
            home.json(KEY).set("$.b", 3)
            home.expire(KEY, 1000)
        for store in three:
            store.set_time(store.now_ms() + 200_000)
    west.json(KEY).set("$", PLAIN)
    assert west.ttl(KEY) is None
    settle(three, send)
    assert [store.json(KEY).get() for store in three] == [PLAIN] * 3


def test_an_ordered_edit_keeps_the_type_of_a_container_that_only_traces_show(three):
    home, west, south = three
    for store, value in ((west, {"x": 1}), (home, [1])):
        store.json(KEY).set("$", value)
    stream_changes(west, south)
    stream_changes(home, south)
    south.json(KEY).delete("$")
    west.json(KEY).set("$.x", 2)
    tick(three)
    home.json(KEY).append("$", 2)
    settle(three)
    with ordered(home):
        home.json(KEY).append("$", 3)
    settle(three)
    assert [store.json(KEY).get() for store in three] == [[2, 3]] * 3


@sends
def test_a_concurrent_delete_wins_over_a_replacement(three, send):
    home, west, _ = three
    home.set(KEY).add(b"old")
    home.set(SOURCE).add(b"new")
    settle(three)
    west.delete(KEY)
    tick(three)
    with ordered(home):
        native.copy_key(home, SOURCE, KEY)
    assert set(home.set(KEY)) == {b"new"}
    settle(three, send)
    assert [store.kind(KEY) for store in three] == ["none"] * 3


@pytest.mark.parametrize("order", list(permutations(range(3))))
def test_a_plain_set_gets_neither_the_ttl_of_a_losing_ordered_one_nor_that_of_the_old_value(three, order):
    home, west, south = three
    home[KEY] = b"old"
    settle(three)
    west[KEY] = b"plain"
    tick(three)
    south.expire(KEY, 70)
    tick(three)
    with ordered(home):
        home.put(KEY, b"ordered", ttl=50)
    expected = b"plain", shown(west).expiry_ms
    exchange(*(three[at] for at in order))
    assert [visible(store) for store in three] == [expected] * 3


def test_a_replacement_that_the_home_has_deleted_displaces_no_plain_one(three):
    home, west, _ = three
    home.set(SOURCE).add(b"new")
    settle(three)
    native.copy_key(west, SOURCE, KEY)
    tick(three)
    with ordered(home):
        native.copy_key(home, SOURCE, KEY)
    home.delete(KEY)
    settle(three)
    assert [set(store.set(KEY)) for store in three] == [{b"new"}] * 3


def test_an_ordered_delete_spares_the_plain_writes_of_an_earlier_home(three):
    earlier, home, _ = three
    with ordered(earlier):
        earlier.set(KEY).add(b"old")
    settle(three)
    earlier.set(KEY).add(b"plain")
    tick(three)
    with ordered(home):
        home.delete(KEY)
        home[KEY] = b"new"
        home.delete(KEY)
    settle(three)
    assert [set(store.set(KEY)) for store in three] == [{b"plain"}] * 3


def test_the_plain_writes_of_other_stores_survive_a_delete(three):
    home, west, south = three
    with ordered(home):
        home.set(KEY).add(b"old")
    settle(three)
    west.delete(KEY)
    south.set(KEY).add(b"plain")
    with ordered(home):
        home.set(KEY).add(b"ordered")
    settle(three)
    assert [set(store.set(KEY)) for store in three] == [{b"plain"}] * 3


def test_the_plain_writes_of_the_home_yield_only_until_the_ordered_ones_are_stable(three):
    home, west, _ = three
    with ordered(home):
        home.set(KEY).add(b"old")
    collect_garbage(*three)
    tick(three)
    west.delete(KEY)
    home.set(KEY).add(b"plain")
    settle(three)
    assert [set(store.set(KEY)) for store in three] == [{b"plain"}] * 3


def test_a_single_region_writes_the_same_bytes():
    states = []
    for yields in (False, True):
        with open_store(1, now_ms=START_MS) as store, ordered(store, yields):
            store.put(KEY, b"value", ttl=5)
            states.append(store.answer(open_store(2).question([KEY])))
    assert states[0] == states[1] != []


@pytest.mark.parametrize("compacts", [False, True])
@pytest.mark.parametrize("kind", ["register", "map"])
def test_writes_still_yield_after_a_restart(three, kind, compacts):
    _, west, _ = three
    files = MemoryFiles()
    home = open_region(4, files=files)
    WRITERS[kind](west, KEY, 1)
    settle([home, west])
    west.delete(KEY)
    tick([home, west])
    with ordered(home):
        WRITERS[kind](home, KEY, 2)
    if compacts:
        home.compact_all(keep_log=True)
    home.durable_vector_now()
    files.crash("all")
    with open_region(4, home.now_ms(), files=files) as home:
        with ordered(home):
            WRITERS[kind](home, KEY, 3)
        settle([home, west])
        assert home.kind(KEY) == west.kind(KEY) == "none"


@pytest.mark.parametrize("kind", ["register", "set", "map"])
@sends
def test_a_store_with_yielding_writes_has_a_newer_manifest(three, tmp_path, kind, send):
    home = three[0]
    with ordered(home):
        WRITERS[kind](home, KEY, 1)
    with open_database(tmp_path, "os", background=False, now_ms=START_MS) as replica:
        send(home, replica)
    path = tmp_path / "tables" / "manifest"
    assert manifest.decode(path.read_bytes(), str(path)).version == manifest.VERSION_YIELDING


def test_the_journal_has_only_the_writes_that_have_lost(three):
    home, west, _ = three
    native.keep_notes(home)
    with ordered(home):
        home.map(KEY)[b"user"] = home.map(b"seen")[b"user"] = home[b"text"] = b"17"
    settle(three)
    for key in (KEY, b"seen", b"text"):
        west.delete(key)
    tick(three)
    with ordered(home):
        home.map(KEY)[b"at"] = home[b"text"] = b"18"
    settle(three)
    assert [(note.key, note.rule, note.loser_value or note.content) for note in discarded.take_notes(home)[0]] == [
        (KEY, "delete", ((b"at", b"18"),)),
        (b"text", "lww", b"18"),
    ]


def test_the_journal_has_the_ttl_of_a_document_that_has_lost(three):
    home, west, _ = three
    west.json(KEY).set("$", {"a": 0})
    west.expire(KEY, 100)
    settle(three)
    for number, store in enumerate((home, west), 1):
        native.keep_notes(store)
        tick(three)
        store.json(KEY).set("$", {"a": number})
    settle(three)
    found = [note.expiry_ms for store in (home, west) for note in discarded.take_notes(store)[0]]
    assert found == [shown(west).expiry_ms] * 2


@pytest.mark.parametrize("collects", [False, True])
def test_the_feed_does_not_revive_a_write_that_has_lost(three, collects):
    home, west, south = three
    feed, mirror = west.watch(KEY), Mirror()
    west.map(KEY)[b"user"] = b"17"
    settle(three)
    west.delete(KEY)
    with ordered(home):
        home.map(KEY)[b"seen"] = b"1"
    south.map(KEY)[b"user"] = b"18"
    (collect_garbage if collects else exchange)(*three)
    mirror.apply(feed.poll(timeout=0), "")
    assert mirror.content() == {KEY: ("hash", {b"user": b"18"}, None)}
    mirror.close()


@pytest.mark.parametrize("polls", [False, True])
def test_the_feed_shows_no_delete_when_a_document_is_overwritten(three, polls):
    home, west, _ = three
    feed, mirror, events = home.watch(KEY), Mirror(), []
    for number in range(3):
        west.json(KEY).set("$", {"a": number})
        settle(three)
        with ordered(home):
            home.json(KEY).set("$.b", number)
        settle(three)
        events += feed.poll(timeout=0) if polls or number == 2 else []
    mirror.apply(events, "")
    assert {event.op for event in events} <= {"set", "update"}
    assert mirror.content() == {KEY: ("json", {"a": 2, "b": 2}, None)}
    mirror.close()


@pytest.mark.parametrize("kind", ["register", "string", "map"])
def test_garbage_collection_leaves_nothing(three, kind):
    home, west, _ = three
    collect_garbage(*three)
    empty = home.verify().entries
    with ordered(home):
        WRITERS[kind](home, KEY, 1)
        settle(three)
        west.delete(KEY)
        WRITERS[kind](home, KEY, 2)
        home[b"taken"] = b"token"
        home.delete(b"taken")
    collect_garbage(*three)
    assert [store.verify().entries for store in three] == [empty] * 3


def random_write(draw, kinds, n, ttls):
    """A function that makes the same write in any store."""
    kind, chance = draw.choice(kinds), draw.random()
    path = ("$", "$.count", "$.run[*]", "$.other")[n % 4]

    def write(store):
        if chance < 0.15:
            store.delete(KEY)
        elif chance < 0.25 and ttls:
            store.expire(KEY, 100 + n)
        elif chance < 0.3 and ttls:
            native.copy_key(store, SOURCE, KEY)
        elif kind == "register":
            store.put(KEY, b"%d" % n, ttl=1000 + n if ttls and chance < 0.6 else None)
        elif chance < 0.4 and store.kind(KEY) == "map":
            store.map(KEY).pop(next(iter(store.map(KEY))))
        elif chance < 0.7 and kind == store.kind(KEY) == "json":
            with suppress(JsonError):  # the survivors of a delete may lack the array
                store.json(KEY).set(path, {"count": n, "items": [n], "run": [n] * 64} if path == "$" else n)
        elif store.kind(KEY) in ("none", kind):
            with suppress(EverwriteError):  # a bounded counter may lack the rights
                WRITERS[kind](store, KEY, n)

    return write


def visible(store):
    """The value and its TTL, without the origins in the names of elements."""
    kind = store.kind(KEY)
    return None if kind == "none" else (SAMPLES[kind].read(store, KEY), shown(store).expiry_ms)


def gossip(draw, stores, collects):
    store, other = draw.sample(stores, 2)
    store.report()
    stream_changes(store, other)
    if collects:
        other.collect([1, 2, 3])
        if draw.random() < 0.3:
            other.compact_all(keep_log=True)


@pytest.mark.sample(default=4)
@pytest.mark.parametrize("seed", seeds(300, 4))
@pytest.mark.parametrize("collects", [False, True])
@pytest.mark.parametrize("ttls", [False, True])
@pytest.mark.parametrize("only", [None, ["json"]])
def test_random_histories_converge(three, seed, collects, ttls, only):
    draw = Random(seed)
    kinds = only or (draw.sample(sorted(WRITERS), 2) if seed % 3 else ["map", "register", "string"])
    home = three[0]
    home.set(SOURCE).add(b"copied")
    collect_garbage(*three)
    for n in range(1, 121):
        if draw.random() < 0.8:
            tick(three)
        chance = draw.random()
        if chance < 0.25:
            with ordered(home):
                random_write(draw, kinds, n, ttls)(home)
        elif chance < 0.5:
            random_write(draw, kinds, n, ttls)(draw.choice(three))
        elif chance < 0.56:
            send_state(*draw.sample(three, 2))
        else:
            gossip(draw, three, collects)
        if n % 60 == 0 and not collects:
            assert_join_laws(three, KEY, shown)
        if n % 20 == 0:
            converge(three)
            assert shown(three[0]) == shown(three[1]) == shown(three[2])
            home = draw.choice(three)
    for store in three:
        assert store.verify().ok
        if not collects:
            with replayed(store) as copy:
                assert copy.digest() == store.digest()


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("seed", seeds(300, 3))
@pytest.mark.parametrize("only", [None, ["json"]])
def test_without_concurrent_writes_nothing_is_lost(three, seed, only):
    """Each writer has seen all earlier writes. The other replicas lag, and collect garbage at other times."""
    draw = Random(seed)
    kinds = only or ["register", *draw.sample(["map", "string", "set", "sorted set", "sequence", "json"], 2)]
    writer = three[0]
    with open_store(9, now_ms=START_MS) as model:
        for store in (writer, model):
            store.set(SOURCE).add(b"copied")
        for n in range(1, 151):
            tick([*three, model])
            if draw.random() < 0.2:
                writer = draw.choice(three)
                for store in three:
                    stream_changes(store, writer)
            write = random_write(draw, kinds, n, True)
            with ordered(writer, draw.random() < 0.6):
                write(writer)
            write(model)
            assert visible(writer) == visible(model)
            for _ in range(draw.randrange(4)):
                gossip(draw, three, True)
        converge(three)
        assert [visible(store) for store in three] == [visible(model)] * 3


@sends
@pytest.mark.parametrize("yields", [False, True])
def test_a_late_delete_defeats_hidden_writes_everywhere_after_a_new_creation(three, yields, send):
    home, other, _ = three
    home.set(KEY).add(b"shared")
    exchange(*three)
    other.delete(KEY)
    with ordered(home):
        home.set(KEY).add(b"hidden")
    home.expire(KEY, 4)
    for store in three:
        store.set_time(START_MS + 10_000)
    assert home.reap_expired()
    with ordered(home, yields):
        home.set(KEY).add(b"new")
    stream_changes(home, other)
    send(other, home)
    exchange(*three)
    assert not any(b"hidden" in store.key_state(b"\x02" + KEY) for store in three)
    for _ in range(2):
        collect_garbage(*three)
    assert len({store.digest() for store in three}) == 1


def test_an_ordered_creation_keeps_its_value_while_it_resets_a_hidden_total(three):
    home, *_ = three
    with ordered(home):
        home.map(KEY).increment(b"field", 1)
    home.expire(KEY, 4)
    home.set_time(START_MS + 10_000)
    assert home.reap_expired()
    with ordered(home):
        home.map(KEY)[b"field"] = b"new"
    for store in three:
        store.set_time(START_MS + 10_000)
    exchange(*three)
    assert [dict(store.map(KEY)) for store in three] == [{b"field": b"new"}] * 3
