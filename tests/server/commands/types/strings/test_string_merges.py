"""What concurrent string, bitmap, HyperLogLog and hash-field commands in two regions merge to."""

from contextlib import closing

import pytest

from everwrite.bindings import discarded
from everwrite.crdt.need import Need
from tests.support import eventually
from tests.support.regions import regions
from tests.support.stores import exchange

FAR = 4_000_000_000

# What both regions have, an update in each (the second is newer), a read, and its result after the merge.
CASES = {
    "setnx": ("ping", "setnx k a", "setnx k b", "get k", b"b"),
    "msetnx": ("ping", "msetnx k a", "msetnx k b", "get k", b"b"),
    "setex": ("ping", "setex k 100 a", "getset k b", "ttl k", -1),
    "getex": ("set k v", f"getex k exat {FAR + 1}", f"getex k exat {FAR}", "expiretime k", FAR),
    "append": ("set k x", "append k a", "append k b", "get k", b"xb"),
    "setrange": ("set k xx", "setrange k 0 a", "setrange k 1 b", "get k", b"xb"),
    "setbit": ("setbit k 0 1", "setbit k 1 1", "setbit k 2 1", "get k", b"\xa0"),
    "bitfield": ("ping", "bitfield k incrby u8 0 1", "bitfield k incrby u8 0 2", "get k", b"\x02"),
    "incrbyfloat": ("set k 10.5", "incrbyfloat k 0.1", "incrbyfloat k 0.2", "get k", b"10.8"),
    "hincrbyfloat": ("hset k f 1", "hincrbyfloat k f 0.5", "hincrby k f 2", "hget k f", b"3.5"),
    "pfadd": ("pfadd k x", "pfadd k a b", "pfadd k b c", "pfcount k", 4),
    "pfmerge": ("pfadd other x y", "pfmerge k other", "pfadd k z", "pfcount k", 3),
    "hexpire": (
        "hset k f 1",
        f"hexpireat k {FAR + 1} fields 1 f",
        f"hexpireat k {FAR} fields 1 f",
        "hexpiretime k fields 1 f",
        [FAR],
    ),
    "hpersist": (
        "hset k f 1 / hexpire k 100 fields 1 f",
        f"hexpireat k {FAR} fields 1 f",
        "hpersist k fields 1 f",
        "hexpiretime k fields 1 f",
        [FAR],
    ),
}


@pytest.fixture(scope="module")
def two(tmp_path_factory):
    with regions(tmp_path_factory.mktemp("regions"), 2) as both:
        yield both


def race(a, b, shared, older, newer):
    a.run(f"del k / {shared}")
    exchange(a.store, b.store)
    a.run(older)
    eventually(lambda: b.store.now_ms() > a.store.last_timestamp >> 16)
    b.run(newer)
    exchange(a.store, b.store)


@pytest.mark.parametrize("name", CASES)
def test_merge_rule(two, name):
    *updates, read, result = CASES[name]
    race(*two, *updates)
    assert [region.run(read) for region in two] == [[result]] * 2
    assert two[0].store.digest() == two[1].store.digest()


def test_the_journal_gets_the_bitmap_that_lost(two):
    store = two[0].store
    discarded.keep_notes(store)
    discarded.take_notes(store)
    race(*two, *CASES["setbit"][:3])
    note = discarded.take_notes(store)[0][-1]
    assert (note.key, note.value, note.loser_value) == (b"k", b"\xa0", b"\xc0")


def test_a_pulled_state_is_not_joined_with_transactions_that_fit(tmp_path):
    with regions(tmp_path, 2) as (us, eu):
        us("set", "log", bytes(2000))
        exchange(us.store, eu.store)
        for _ in range(3):
            us.run("multi / incr n / append log x / append log y / exec")
        eu.store.supply_state(
            Need(b"\x02log", us.store.origin, us.store.last_timestamp), us.store.key_state(b"\x02log")
        )
        us.store.commit()
        with closing(us.store.open_stream(eu.store.applied, {us.store.store_id})) as stream:
            for done in (1, 2, 3):
                assert eu.store.apply_batch(stream.next_batch(1)) is None
                assert eu.run("strlen log / get n") == [2000 + 2 * done, b"%d" % done]
