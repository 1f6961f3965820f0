"""What concurrent string, bitmap, HyperLogLog and hash-field commands in two regions merge to."""

from contextlib import closing
from random import Random

import pytest

from everwrite.bindings import discarded
from everwrite.crdt.need import Need
from tests.engine.keys.test_yielding import ordered
from tests.support import eventually, native
from tests.support.regions import regions
from tests.support.stores import exchange

FAR = 4_000_000_000

# What both regions have, an update in each (the second is newer), a read, and its result after the merge.
CASES = {
    "setnx": ("ping", "setnx k a", "setnx k b", "get k", b"b"),
    "msetnx": ("ping", "msetnx k a", "msetnx k b", "get k", b"b"),
    "setex": ("ping", "setex k 100 a", "getset k b", "ttl k", -1),
    "getex": ("set k v", f"getex k exat {FAR + 1}", f"getex k exat {FAR}", "expiretime k", FAR + 1),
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
        [FAR + 1],
    ),
    "hpersist": (
        "hset k f 1 / hexpire k 100 fields 1 f",
        f"hexpireat k {FAR} fields 1 f",
        "hpersist k fields 1 f",
        "hexpiretime k fields 1 f",
        [-1],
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
    native.keep_notes(store)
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


@pytest.mark.slow
@pytest.mark.parametrize("size", [40, 40_000])
def test_reads_of_a_shared_bitmap_follow_every_kind_of_change(tmp_path, size):
    rng = Random(size)
    with regions(tmp_path, 2, shared=True) as both:
        for _ in range(150):
            region, key, at = rng.choice(both), rng.choice("ab"), rng.randrange(size)
            writes = (
                f"setbit {key} {8 * at + 3} {rng.randrange(2)}", f"setrange {key} {at} xy", f"del {key}",
                f"bitfield {key} set u13 {8 * at + 5} {rng.randrange(8192)}", f"append {key} z",
            )  # fmt: skip
            region.run(rng.choices(writes, (20, 5, 1, 5, 1))[0])
            if rng.random() < 0.1:
                exchange(*(each.store for each in both))
            # GETRANGE reads the bit writes themselves, and the others may use the string that was shown last.
            value = region("getrange", key, 0, -1)
            bits = f"{int.from_bytes(value, 'big'):0{8 * len(value)}b}" if value else ""
            first, last = sorted(rng.randrange(len(bits) + 1) for _ in range(2))
            assert region("bitcount", key, first, last, "bit") == bits[first : last + 1].count("1")
            assert region("bitpos", key, 1, first, last, "bit") == bits.find("1", first, last + 1)
            assert (region("get", key) or b"") == value


@pytest.mark.parametrize("has_arrived", [False, True])
def test_a_fold_does_not_revive_the_ttl_of_a_replaced_value(tmp_path, has_arrived):
    with regions(tmp_path, 2, shared=True) as (a, b):
        a.run(f"set k 1 / expireat k {FAR}")
        b.after(a)("set", "k", 2)
        if has_arrived:
            exchange(a.store, b.store)
        b.run("setbit k 7 1 / incr k")
        exchange(a.store, b.store)
        assert [region.run("get k / ttl k") for region in (a, b)] == [[b"4", -1]] * 2


@pytest.mark.parametrize("writes_entries", [False, True])
def test_a_fold_of_an_ordered_set_does_not_revive_an_expired_ttl(tmp_path, writes_entries):
    with regions(tmp_path, 1, shared=True) as (home,):
        home.store.enable_lifetime_records(writes_entries)
        home.run("set k 1 px 1")
        home.store.enable_lifetime_records()
        eventually(lambda: not home("exists", "k"))
        with ordered(home.store):
            assert native.put(home.store, b"k", b"2", condition="absent")
        assert home.run("setbit k 7 1 / incr k / get k / ttl k")[1:] == [4, b"4", -1]
