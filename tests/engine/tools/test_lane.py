"""What only an expelled store has: shown, and written to another one as new."""

from __future__ import annotations

from itertools import permutations

import pytest

import everwrite
from everwrite.api.database import Database
from everwrite.crdt.digest import partition_of
from everwrite.errors import ConfigError
from everwrite.tools.lane import Part, additions, replay
from tests.engine.crdt.test_partitions import BITS, bitmap_of, keys_in
from tests.engine.replica.sharding.test_purge import ALL, follow
from tests.support.stores import exchange, open_store


def apart() -> tuple[Database, Database]:
    """Two stores that agree, then write apart: the first goes on, the second is expelled."""
    here, lost = open_store(1), open_store(2)
    here.update({b"same": b"1", b"taken back": b"1", b"overtaken": b"1", b"count": b"10", b"gone here": b"old"})
    here.set(b"tags").add(b"a", b"b")
    here.map(b"user").set({b"name": b"ann", b"age": b"5"})
    here.sorted_set(b"board").update({b"ann": 1.0, b"bob": 2.0})
    here.sequence(b"list").extend([b"one", b"two", b"three"])
    here.max(b"best").update(5)
    here.flag(b"on").enable()
    here.bounded_counter(b"seats").increment(3)
    exchange(here, lost)
    return here, lost


def write_apart(here: Database, lost: Database) -> None:
    del lost[b"taken back"]
    lost[b"overtaken"] = b"2"
    lost.counter(b"count").increment(5)
    here.counter(b"count").increment(100)
    lost.put(b"new", b"words", ttl=1000)
    lost.set(b"tags").add(b"c")
    lost.set(b"tags").remove(b"a")
    lost.map(b"user").set({b"name": b"bob", b"city": b"Rome"})
    lost.sorted_set(b"board").increment(b"ann", 5.0)
    lost.sorted_set(b"board").discard(b"bob")
    items = lost.sequence(b"list")
    items.insert(1, b"between")
    items.insert(0, b"zero")
    items.append(b"last")
    items.pop(3)
    lost.max(b"best").update(7)
    lost.min(b"least").update(-7)
    lost.flag(b"on").disable()
    lost.flag(b"off").enable()
    lost.multi(b"cart").set(b"pears")
    lost.hyperloglog(b"seen").add(b"x")
    lost.bounded_counter(b"seats").increment(4)
    # What others have deleted, and forgotten, doesn't come back.
    del here[b"gone here"]
    here[b"overtaken"] = b"3"
    here.collect()
    here.compact()


def test_it_shows_and_writes_what_only_the_lost_store_has() -> None:
    here, lost = apart()
    write_apart(here, lost)
    before = here.digest()
    found = {each.key: each for each in additions([Part(lost)], [Part(here)])}
    assert here.digest() == before
    assert found.keys() == {
        b"taken back", b"count", b"new", b"tags", b"user", b"board", b"list", b"best", b"least", b"on", b"off", b"cart",
        b"seen", b"seats",
    }  # fmt: skip
    assert found[b"count"].now.value, found[b"count"].then.value == (b"110", b"115")
    assert [key for key, each in found.items() if each.by_hand] == [b"seen"]

    assert [each.key for each in replay([Part(lost)], [Part(here)])] == list(found)
    for key, each in found.items():
        if not each.by_hand:
            assert here.why(key)["type"] == each.then.kind, key
    assert (here.get(b"taken back"), here[b"overtaken"], here[b"count"], here[b"new"]) == (None, b"3", b"115", b"words")
    assert 900 < (here.ttl(b"new") or 0) <= 1000
    assert set(here.set(b"tags")) == {b"b", b"c"}
    assert dict(here.map(b"user").items()) == {b"name": b"bob", b"age": b"5", b"city": b"Rome"}
    assert here.sorted_set(b"board").range() == [(b"ann", 6.0)]
    assert list(here.sequence(b"list")) == [b"zero", b"one", b"between", b"three", b"last"]
    assert (here.max(b"best").value, here.min(b"least").value) == (7, -7)
    assert (here.flag(b"on").enabled, here.flag(b"off").enabled, here.multi(b"cart").values) == (
        False,
        True,
        (b"pears",),
    )
    assert here.bounded_counter(b"seats").value == 7
    assert b"gone here" not in here

    # All of it is written once; what is left for somebody is told as long as it is.
    assert [each.key for each in additions([Part(lost)], [Part(here)])] == [b"seen"]
    assert [each.key for each in replay([Part(lost)], [Part(here)])] == [b"seen"]
    assert here[b"count"] == b"115"


def test_it_goes_on_where_it_was_interrupted() -> None:
    here, lost = apart()
    for number in range(20):
        lost.counter(b"n%02d" % number).increment()
    steps = replay([Part(lost)], [Part(here)])
    for _ in range(7):
        next(steps)
    del steps
    assert len(list(additions([Part(lost)], [Part(here)]))) == 13
    assert len(list(replay([Part(lost)], [Part(here)]))) == 13
    assert {here.get(b"n%02d" % number) for number in range(20)} == {b"1"}


def test_stores_of_one_region_belong_together() -> None:
    here, lost = apart()
    other = open_store(3)
    exchange(here, other)
    lost.counter(b"count").increment(1)
    exchange(lost, other)
    other.counter(b"count").increment(2)
    assert [each.then.value for each in additions([Part(lost), Part(other)], [Part(here)])] == [b"13"]
    assert len(list(replay([Part(lost)], [Part(here)]))) == 1
    with pytest.raises(ConfigError, match="would be applied twice"):
        list(additions([Part(other)], [Part(here)]))
    with pytest.raises(ConfigError, match="Name all directories"):
        list(replay([Part(lost), Part(other)], [Part(here)]))


def test_what_others_write_meanwhile_wins() -> None:
    here, lost = apart()
    other = open_store(3)
    exchange(here, other)
    lost.update({b"same": b"lost", b"overtaken": b"lost"})
    # The replay writes in the millisecond of the newest write here, which a fast run has not left yet.
    other.set_time(lost.now_ms() + 1)
    other[b"same"] = b"newer"
    del other[b"overtaken"]
    list(replay([Part(lost)], [Part(here)]))
    assert here[b"same"] == b"lost"
    exchange(here, other)
    assert (here[b"same"], here.get(b"overtaken")) == (b"newer", None)
    here[b"same"] = b"newest"
    exchange(here, other)
    assert other[b"same"] == b"newest"


def test_what_was_deleted_long_ago_is_for_somebody_to_decide() -> None:
    here, lost = apart()
    lost[b"same"] = b"lost"
    lost[b"new"] = b"1"
    del here[b"same"]
    here.collect()
    here.compact()
    found = {each.key: each.by_hand for each in replay([Part(lost)], [Part(here)])}
    assert found.keys() == {b"same", b"new"}
    assert "it was deleted" in found[b"same"]
    assert here.get(b"same") is None
    assert here[b"new"] == b"1"


def test_bounded_counters_keep_their_minimum() -> None:
    here, lost = apart()
    lost.bounded_counter(b"zero").increment(1)
    lost.bounded_counter(b"zero").decrement(1)
    lost.bounded_counter(b"ten", 10).increment(3)
    assert not any(each.by_hand for each in replay([Part(lost)], [Part(here)]))
    assert (here.kind(b"zero"), here.bounded_counter(b"zero").value) == ("bounded counter", 0)
    assert (here.bounded_counter(b"ten").value, here.bounded_counter(b"ten").minimum) == (13, 10)


def test_a_document_gets_the_edits_of_the_lost_store_once() -> None:
    here, lost = open_store(1), open_store(2)
    here.json(b"doc").set("$", {"n": 1, "gone": 1, "log": []})
    exchange(here, lost)
    here.json(b"doc").increment("n", 10)
    lost.json(b"doc").increment("n", 100)
    lost.json(b"doc").append("log", "lost")
    lost.json(b"doc").delete("gone")
    [found] = replay([Part(lost)], [Part(here)])
    assert (found.now.value, found.then.value) == (b'{"n":11,"gone":1,"log":[]}', b'{"n":111,"log":["lost"]}')
    assert list(replay([Part(lost)], [Part(here)])) == []
    assert here.json(b"doc").get() == {"n": 111, "log": ["lost"]}


def test_nothing_is_there_to_add_once_all_was_replicated() -> None:
    here, lost = apart()
    lost.put(b"late", b"1")
    exchange(here, lost)
    here[b"same"] = b"2"
    assert list(additions([Part(lost)], [Part(here)])) == []
    assert everwrite.sync(here, lost) is not None


class Region:
    """Three stores that hold two thirds of the partitions each, so that each key is in two of them."""

    def __init__(self, first: int) -> None:
        self.wanted = [{partition for partition in ALL if partition % 3 != number} for number in range(3)]
        self.stores = [open_store(first + number) for number in range(3)]

    @property
    def parts(self) -> list[Part]:
        return [Part(store, bitmap_of(wanted)) for store, wanted in zip(self.stores, self.wanted, strict=True)]

    def holding(self, key: bytes) -> list[Database]:
        return [
            store for store, wanted in zip(self.stores, self.wanted, strict=True) if partition_of(key, BITS) in wanted
        ]


def meet(*regions: Region) -> None:
    """Let every store get what it wants of what each other one has written."""
    stores = [(store, wanted) for region in regions for store, wanted in zip(region.stores, region.wanted, strict=True)]
    for (one, _), (other, wanted) in permutations(stores, 2):
        follow(one, other, wanted)


def test_regions_that_share_their_keys_out_are_compared_as_a_whole() -> None:
    here, lost = Region(1), Region(4)
    keys = keys_in(set(ALL), 60)
    for key in keys:
        here.holding(key)[0].counter(key).increment(10)
    meet(here, lost)
    # Of what was written apart some has got to both replicas, some only to one, and some was deleted here.
    for key in keys[:20]:
        lost.holding(key)[0].counter(key).increment(1)
    meet(lost)
    for key in keys[10:30]:
        lost.holding(key)[1].counter(key).increment(2)
    for key in keys[25:35]:
        here.holding(key)[1].counter(key).increment(100)
    for key in keys[40:]:
        del here.holding(key)[1][key]
    wanted = {key: 10 + (at < 20) + 2 * (10 <= at < 30) + 100 * (25 <= at < 35) for at, key in enumerate(keys[:40])}

    found = list(additions(lost.parts, here.parts))
    assert [each.key for each in found] == sorted(keys[:30])
    assert {each.key: int(each.then.value) for each in found} == {key: wanted[key] for key in keys[:30]}
    # Two of the three have all keys, one doesn't; what is in its part can be had all the same.
    assert len(list(additions(lost.parts[1:], here.parts[:2]))) > 0
    with pytest.raises(ConfigError, match="31 % of the keys are in none of these"):
        list(additions(lost.parts[1:2], here.parts))
    with pytest.raises(ConfigError, match="name the directories of all its nodes"):
        list(additions(lost.parts, here.parts[:1], incomplete=True))
    rest = {each.key for each in additions(lost.parts[1:2], here.parts, incomplete=True)}
    assert rest == {key for at, key in enumerate(keys[:30]) if lost.stores[1] in lost.holding(key)[at >= 20 :]}

    # Interrupted, it goes on behind what any of the stores has written.
    steps = replay(lost.parts, here.parts)
    for _ in range(13):
        next(steps)
    del steps
    assert len(list(additions(lost.parts, here.parts))) == 17
    assert len(list(replay(lost.parts, here.parts))) == 17
    assert list(replay(lost.parts, here.parts)) == []
    meet(here)
    for key in keys:
        shown = {store.get(key) for store in here.holding(key)}
        assert shown == ({b"%d" % wanted[key]} if key in wanted else {None})
    assert list(additions(lost.parts, here.parts)) == []


def test_what_one_replica_lacks_is_written_over_all_the_same() -> None:
    here, lost = Region(1), Region(4)
    (key,) = keys_in(set(ALL), 1)
    behind, ahead = here.holding(key)
    ahead.set(key).add(b"a", b"b")
    for store in lost.holding(key):
        follow(ahead, store)
    lost.holding(key)[0].set(key).remove(b"a")
    assert [each.then.value for each in replay(lost.parts, here.parts)] == [{b"b"}]
    meet(here)
    assert set(behind.set(key)) == set(ahead.set(key)) == {b"b"}
