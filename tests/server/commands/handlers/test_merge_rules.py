"""Bit writes, conditions of scores and TTLs, and deletes of missing keys, across regions."""

from itertools import permutations
from random import Random

import msgspec
import pytest

from everwrite.bindings import contents, discarded
from everwrite.bindings.cache_limit import key_cache_bytes
from everwrite.bindings.idle_bitmaps import fold_idle_bitmaps
from everwrite.server.commands.rdb.values import Set
from everwrite.server.commands.types.form_table import commands_of
from tests.support import native
from tests.support.differential import random_commands
from tests.support.regions import regions
from tests.support.sampling import seeds, sized
from tests.support.stores import assert_join_laws, collect_garbage, join_state, replayed, stream_changes

FAR = 9_000_000_000


@pytest.fixture
def three(tmp_path):
    with regions(tmp_path, 3, shared=True) as found:
        yield found


@pytest.fixture
def single(tmp_path):
    with regions(tmp_path / "single", 1) as (found,):
        yield found


def converge(some):
    for sender, receiver in [*permutations(some, 2)] * 3:
        stream_changes(sender.store, receiver.store)
    assert len({region.store.digest() for region in some}) == 1


def shown(store):
    return contents.read_content(store, b"k")


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(50, 1))
def test_bit_writes_read_like_a_plain_string(three, single, seed):
    templates = f"""
        setbit k N 0|1 / setbit k N 0|1 / setrange k N TEXT / bitfield k set TYPE N N get TYPE N incrby TYPE N N
        bitfield k overflow fail incrby TYPE N 300 / getbit k N / bitfield_ro k get TYPE N / strlen k / get k / type k
        getrange k N -1|-3|9|90 / bitcount k / bitpos k 0|1 / append k TEXT / incr k / incrbyfloat k 0.5
        del k / getdel k / copy k j replace / bitop xor j k j / mget k j / lcs k j len / sadd k m / dump k / dbsize
        expireat k {FAR} / expiretime k / setrange k 0 7 / set k TEXT get
    """
    pools = {"N": [0, 1, 6, 7, 8, 60, 63, 64, 130], "TEXT": ["", "12", "eleven bytes"], "TYPE": ["u1", "i7", "i64"]}
    for words in random_commands(seed, templates, pools, sized(500, 3000)):
        assert three[0](*words) == single(*words), words
    assert list(three[0].store.scan()) == list(single.store.scan())
    assert three[0].store.verify().ok


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(50, 1))
@pytest.mark.parametrize(
    "templates", ["zadd k gt N a|b", "zadd k lt N a|b", "setbit k N 1 / bitfield k set u9 N N / setrange k N N"]
)
def test_regions_end_like_one_server_that_ran_their_commands_in_time_order(three, single, templates, seed):
    draw = Random(seed)
    for words in random_commands(seed, templates, {"N": range(40)}, 40):
        region, other = draw.sample(three, 2)
        before = region.store.last_timestamp
        region.after(*three)(*words)
        if region.store.last_timestamp != before or words[0] == b"zadd":
            single(*words)
        if draw.random() < 0.2:
            stream_changes(region.store, other.store)
        elif draw.random() < 0.1:
            join_state(region.store, other.store, b"k")
    assert assert_join_laws([region.store for region in three], b"k", shown) == shown(single.store)
    converge(three)
    assert [shown(region.store) for region in three] == [shown(single.store)] * 3


@pytest.mark.slow
def test_concurrent_folds_bound_the_bit_writes_and_lose_none(three, single):
    stores = [region.store for region in three]
    native.keep_notes(stores[0])
    for region in (three[0], single):
        region.run(f"setbit k 9 1 / expireat k {FAR}")
    for step in range(3):
        collect_garbage(*stores)
        for number, region in enumerate(three[:2]):
            commands = [("setbit", "k", 64 * (step * 20 + n // 20) + n % 20 * 2 + number, 1) for n in range(400)]
            commands += [("setbit", "k", 2 * step + number, 0)]
            region.pipeline(commands)
            single.pipeline(commands)
        assert assert_join_laws(stores, b"k", shown) == shown(single.store)
    collect_garbage(*stores)
    assert [shown(store) for store in stores] == [shown(single.store)] * 3
    assert stores[0].verify().entries < 30
    assert discarded.take_notes(stores[0])[0] == []


def test_an_idle_bitmap_is_folded_once_its_writes_are_stable(three, single):
    east, west, _ = three
    stores = [region.store for region in three]
    for region in (east, single):
        region.pipeline([("setbit", "k", 40 * n, 1) for n in range(200)])
    assert fold_idle_bitmaps(east.store) == 0
    assert east("memory", "usage", "k") > 200 * 16
    collect_garbage(*stores)
    assert west("bitcount", "k") == 200
    assert [fold_idle_bitmaps(store) for store in stores] == [1, 1, 0], "by the writer and by a reader"
    converge(three)
    assert [region.run("memory usage k / get k") for region in three] == [single.run("memory usage k / get k")] * 3


def test_a_shown_bitmap_beyond_the_cache_limit_is_dropped(three):
    east = three[0]
    east.pipeline([("setbit", "k", 0, 1), ("setbit", "k", 8 * (5 << 20), 1)])
    assert east("get", "k").count(b"\x80") == 2
    assert key_cache_bytes(east.store) > 5 << 20
    fold_idle_bitmaps(east.store)
    assert key_cache_bytes(east.store) < 1 << 20
    assert east("bitcount", "k") == 2


def test_a_folded_and_compacted_bitmap_tells_its_last_bit_write(three):
    """An import relies on it to spare an application's bits."""
    east = three[0]
    stores = [region.store for region in three]
    east("set", "k", "imported")
    east.pipeline([("setbit", "k", 40 * n, 1) for n in range(200)])
    written = east("ew.written", "k")
    collect_garbage(*stores)
    assert fold_idle_bitmaps(east.store) == 1
    for _ in range(2):
        collect_garbage(*stores)
        assert [region("ew.written", "k") for region in three] == [written] * 3


def test_a_deleted_field_keeps_its_ttl_until_concurrent_increments_have_arrived(three):
    east, west, _ = three
    stores, touches = [region.store for region in three], [("hexpireat", "k", FAR, "fields", 1, "z")] * 50
    east.run(f"hsetex k exat {FAR} fields 6 a 1 b 1 c 1 d 1 e 1 z 1")
    collect_garbage(*stores)
    west("hincrby", "k", "a", 5)
    east.pipeline([("hdel", "k", *"abcde"), *touches])
    collect_garbage(*stores)
    entries = east.store.verify().entries
    east.pipeline(touches)
    collect_garbage(*stores)
    assert east.store.verify().entries < entries
    assert west.run("hget k a / hexpiretime k fields 2 a z") == [b"5", [FAR, FAR]]


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(200, 2))
@pytest.mark.parametrize("ends", [False, True])
def test_conditional_ttls_obey_the_laws_of_the_join(three, seed, ends):
    templates = "expireat k AT gt|gt|lt|xx / " * 6 + "expireat k AT lt xx / expireat k AT / persist k / set k 1"
    templates += " / expireat k AT nx / expireat k AT nx / del k / incr k / incr k" * ends
    draw, stores = Random(seed), [region.store for region in three]
    three[0]("set", "k", 1)
    converge(three)
    for step, words in enumerate(random_commands(seed, templates, {"AT": range(FAR, FAR + 40)}, 45), 1):
        region, other = draw.sample(three, 2)
        if region.after(*three)(*words):
            assert words[0] != b"expireat" or region("expiretime", "k") == int(words[2])
        if draw.random() < 0.3:
            stream_changes(region.store, other.store)
        elif draw.random() < 0.2:
            join_state(region.store, other.store, b"k")
        if step % 9 == 0:
            joined = assert_join_laws(stores, b"k", shown)
            converge(three)
            assert joined == shown(other.store)
            if draw.random() < 0.5:
                collect_garbage(*stores)


def test_the_longer_ttl_restores_a_key_that_has_ended_by_the_shorter_one(three):
    east, west, _ = three
    east.run("sadd k old / expire k 10")
    converge(three)
    east("expire", "k", 1000, "gt")
    west.after(east)("expire", "k", 100, "gt")
    later = east.store.now_ms() + 200_000
    for region in three:
        region.store.set_time(later)
    west("sadd", "k", "new")
    collect_garbage(*(region.store for region in three))
    assert west("smembers", "k") == [b"new", b"old"]
    assert west("ttl", "k") == -1
    for region in three:
        region.store.set_time(later + 801_000)
    collect_garbage(*(region.store for region in three))
    assert west("smembers", "k") == [b"new"]


def test_bit_writes_are_in_the_feed_and_the_log(three):
    east, west, _ = three
    feed = east.store.watch(b"k")
    east("setbit", "k", 1, 1)
    west("setbit", "k", 7, 1)
    converge(three)
    last = feed.poll(timeout=0)[-1]
    assert (last.op, last.type, last.value) == ("set", "string", b"A")
    with replayed(east.store) as copy:
        assert copy[b"k"] == copy.why(b"k")["value"] == b"A"
        assert copy.why(b"k")["rule"].startswith("bits")


def test_an_extended_bitmap_survives_its_expiry_elsewhere(three):
    east, west, _ = three
    east.run("setbit k 1 1 / expire k 100")
    converge(three)
    east("expire", "k", 1000)
    later = east.store.now_ms() + 200_000
    for region in three:
        region.store.set_time(later)
    west("setbit", "k", 7, 1)
    assert west("get", "k") == b"\x01"
    collect_garbage(*(region.store for region in three))
    assert [region("get", "k") for region in three] == [b"A"] * 3


@pytest.mark.slow
@pytest.mark.parametrize(("option", "sign", "longest"), [("gt", 1, 3), ("lt", -1, -1)])
def test_the_longest_of_three_bounded_ttls_applies(three, option, sign, longest):
    for order in permutations((1, 2, 3)):
        three[0]("set", "k", "v", "exat", FAR)
        converge(three)
        for region, step in zip(three, order, strict=True):
            region.after(*three)("expireat", "k", FAR + sign * step, option)
        converge(three)
        assert [region("expiretime", "k") for region in three] == [FAR + longest] * 3


def test_a_bounded_ttl_that_overtakes_its_predecessor_is_not_undone(three):
    east, west, south = three
    east("set", "k", "v", "exat", FAR + 9)
    converge(three)
    west("expireat", "k", FAR)
    stream_changes(west.store, south.store)
    south("expireat", "k", FAR + 1, "gt")
    stream_changes(south.store, east.store)
    converge(three)
    assert east("expiretime", "k") == FAR + 1


@pytest.mark.parametrize(
    "command",
    [
        "del {0}",
        "unlink {0}",
        "delex {0}",
        "ew.once {0:_<16} del {0}",
        "eval 'return redis.call(ARGV[1], KEYS[1])' 1 {0} del",
    ],
)
def test_a_delete_removes_an_earlier_fill_that_has_not_arrived(three, command):
    east, west, _ = three
    west.run(f"set stale old / incr hits / expireat hits {FAR}")
    assert east.after(west).run(" / ".join(map(command.format, ("stale", "fresh", "hits")))) == [0, 0, 0]
    west.after(east)("set", "fresh", "new")
    converge(three)
    assert east.run("mget stale fresh hits / expiretime hits") == [[None, b"new", b"1"], FAR]


def test_deleting_a_missing_key_leaves_no_trace(three, single):
    stores = [region.store for region in three]
    collect_garbage(*stores)
    empty = stores[0].verify().entries
    assert three[0].run("watch k / del k / multi / exists k / exec")[-1] == [0]
    collect_garbage(*stores)
    assert stores[0].verify().entries == empty
    single("del", "k")
    assert single.store.last_timestamp == 0


@pytest.mark.slow
@pytest.mark.parametrize("command", ["del k", "set k fresh", f"expireat k {FAR + 1}", "persist k"])
def test_a_fold_undoes_no_concurrent_command(three, single, command):
    east, west, _ = three
    stores, toggles = [region.store for region in three], [("setbit", "k", 1, n % 2) for n in range(200)]
    for region in (east, single):
        region.pipeline([*(("setbit", "k", 64 + n, 1) for n in range(300)), ("expireat", "k", FAR)])
    collect_garbage(*stores)
    for region in (east, single):
        region.run(command)
    for region in (west.after(east), single):
        region.pipeline(toggles)
    assert west.store.why(b"k")["substates"]["register"] is not None
    if command == "del k":
        single("expireat", "k", FAR)  # updates that survive a delete keep the TTL
    assert assert_join_laws(stores, b"k", shown) == shown(single.store)
    converge(three)
    assert [shown(store) for store in stores] == [shown(single.store)] * 3


@pytest.mark.soak
@pytest.mark.parametrize("seed", seeds(100, 1))
def test_folds_converge_with_other_writes_and_garbage_collection(three, seed):
    templates = f"setrange k 0 1|2 / setrange k 0 3 / incr k / incr k / set k 5 / del k / expireat k {FAR} / append k 0"
    draw = Random(seed)
    for words in random_commands(seed, templates, {}, 60):
        region, other = draw.sample(three, 2)
        region(*words)
        if draw.random() < 0.15:
            join_state(region.store, other.store, b"k")
        for _ in range(draw.randrange(4)):
            sender, receiver = (each.store for each in draw.sample(three, 2))
            sender.report()
            stream_changes(sender, receiver)
            receiver.collect([each.store.store_id for each in three])
        if draw.random() < 0.1:
            other.store.compact_all(keep_log=True)
        if draw.random() < 0.15:
            converge(three)
            assert shown(three[0].store) == shown(three[1].store) == shown(three[2].store)


def test_pairs_of_different_commands(three):
    east, west, _ = three
    long, short = (f"expireat k {at} nx / expireat k {at} gt" for at in (FAR + 9, FAR))
    for setup, earlier, later, read, expected in [
        ("set k 10 / setrange k 0 2", "incr k", "incrbyfloat k 0.5", "get k", b"21.5"),
        ("set k v", long, short, "expiretime k", FAR + 9),
        ("set k v", short, long, "expiretime k", FAR + 9),
        ("ping", "del k", f"incr k / expireat k {FAR} nx", "expiretime k", FAR),
        ("ping", "setbit k 1 1 / append k x", "setbit k 7 1 / append k y", "get k", b"Ay"),
        ("set k z", "bitfield k set u8 0 65", "bitfield k overflow fail incrby u8 0 200", "get k", b"A"),
        ("ping", "set k v", "expire k 0", "get k", None),
        ("ping", "set k v", "getdel k", "get k", b"v"),
        ("ping", "set w v", "getdel w", "get w", None),
    ]:
        for region in three:
            region.store.set_policies({b"w": "delete-wins"})
        east.run(f"set k v / del k / {setup}")
        converge(three)
        east.run(earlier)
        west.after(east).run(later)
        converge(three)
        assert east.run(read) == [expected], (earlier, later)


@pytest.mark.parametrize("imports", [False, True])
def test_loading_a_key_does_not_undo_a_winning_delete(three, imports):
    east, west, _ = three
    for region in three:
        region.store.set_policies({b"k": "delete-wins"})
    east("sadd", "k", "m")
    converge(three)
    east("del", "k")
    load = [("ew.load", "k", "replace", msgspec.msgpack.encode(shown(west.store)))]
    west.after(east).pipeline(commands_of(b"k", Set([b"n"]), replace=True) if imports else load)
    assert west.run("smembers k / ttl k") == [[b"n" if imports else b"m"], -1]
    converge(three)
    assert east("exists", "k") == 0
