"""Concurrent replacements of a key have one winner: examples, and the laws of the join for every type."""

from itertools import permutations
from random import Random

import pytest

from everwrite.bindings import access, discarded
from everwrite.types.registers import register_access
from tests.support import native
from tests.support.mirror import Mirror
from tests.support.regions import regions
from tests.support.sampling import seeds
from tests.support.stores import assert_join_laws, join_state, replayed, stream_changes

FAR_MS = 9_000_000_000_000

# By type, how to write the number `n` to a key. Two numbers give values that would merge to a third one.
WRITERS = {
    "string": "set {key} v{n}",
    "counter": "incrby {key} {n}",
    "list": "rpush {key} a{n} b{n}",
    "set": "sadd {key} shared m{n}",
    "hash": f"hset {{key}} shared {{n}} f{{n}} v / hincrby {{key}} c 1 / hpexpireat {{key}} {FAR_MS} fields 1 f{{n}}",
    "zset": "zadd {key} {n} shared 1 m{n}",
    "stream": "xadd {key} * f {n} / xadd {key} * g {n}",
    "bloom": "bf.madd {key} shared i{n}",
    "hyperloglog": "pfadd {key} shared i{n}",
    "bounded counter": "ew.bcounter {key} min 0 add {n}",
    "max": lambda store, key, n: register_access.extreme_update(store, key, "max", -n),
    "min": lambda store, key, n: register_access.extreme_update(store, key, "min", n),
    "flag": lambda store, key, _: register_access.flag_enable(store, key),
    "multi": lambda store, key, n: store.multi(key).set(b"%d" % n),
}

# The type of the source "s", and a command that replaces "k".
COMMANDS = [
    ("list", "rename s k"),
    ("list", "renamenx s k"),
    ("list", "copy s k replace"),
    ("list", "select 1 / rpush k 0 / select 0 / copy s k db 1 replace / select 1 / move k 0 / select 0"),
    ("list", "sort s alpha store k"),
    ("set", "sunionstore k s"),
    ("set", "sinterstore k s s"),
    ("set", "sdiffstore k s none"),
    ("zset", "zunionstore k 1 s"),
    ("zset", "zinterstore k 1 s"),
    ("zset", "zdiffstore k 1 s"),
    ("zset", "zrangestore k s 0 -1"),
    ("zset", "geosearchstore k s fromlonlat -179 -85 byradius 500 km"),
    ("zset", "georadius s -179 -85 500 km store k"),
    ("hash", "restore"),
    ("stream", "restore"),
]


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with regions(tmp_path_factory.mktemp("regions"), 3) as found:
        for region in found:
            native.keep_notes(region.store)
        yield found


@pytest.fixture
def three(servers):
    converge(servers)
    servers[0]("flushall")
    converge(servers)
    for region in servers:
        discarded.take_notes(region.store)
    return servers


def converge(some):
    # A merge may write a TTL back, which takes another round.
    while any(region.store.applied != some[0].store.applied for region in some):
        for sender, receiver in permutations(some, 2):
            stream_changes(sender.store, receiver.store)
    assert len({region.store.digest() for region in some}) == 1


def write(region, kind, key, n):
    writer = WRITERS[kind]
    if callable(writer):
        writer(region.store, key.encode(), n)
    else:
        region.run(writer.format(key=key, n=n))


def swap_in(region, kind, n, *, ttl=False):
    source = f"source{n}"
    write(region, kind, source, n)
    region.run(f"pexpireat {source} {FAR_MS + n} / " * ttl + f"rename {source} k")
    return shown(region.store)


def shown(store):
    """The type, content and TTLs of "k"."""
    kind = store.kind(b"k")
    if kind in ("none", "string"):
        content = store.get(b"k")
    elif kind == "bounded counter":
        content = store.bounded_counter(b"k").value
    else:
        content = native.held_content(store, b"k", kind)
    ttls = [native.field_deadline(store, b"k", name) for name, _ in content] if kind == "map" else None
    return kind, content, access.deadline(store, b"k"), ttls


@pytest.mark.parametrize(("kind", "command"), COMMANDS)
def test_every_command_that_replaces_a_key_has_one_winner(three, kind, command):
    for n, region in enumerate(three[:2], 1):
        write(region.after(*three), kind, "s", n)
        if command == "restore":
            region("restore", "k", 0, region("dump", "s"), "replace")
        else:
            region.run(command)
    loser, winner = (shown(region.store) for region in three[:2])
    assert loser[1] != winner[1]
    converge(three)
    assert [shown(region.store) for region in three] == [winner] * 3


@pytest.mark.sample(default=3)
@pytest.mark.parametrize("kind", WRITERS)
def test_the_join_of_three_replacements_is_the_newest(three, kind):
    write(three[0], kind, "k", 9)
    converge(three)
    *_, newest = (swap_in(region.after(*three), kind, n, ttl=n == 2) for n, region in enumerate(three, 1))
    assert assert_join_laws([region.store for region in three], b"k", shown) == newest
    converge(three)
    assert [shown(region.store) for region in three] == [newest] * 3


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(200, 3))
def test_laws_hold_in_random_histories_of_all_types(tmp_path, seed):
    random = Random(seed)
    with regions(tmp_path, 3) as some:
        for n in range(1, 80):
            region, other = random.sample(some, 2)
            kind = random.choice(list(WRITERS))
            chance = random.random()
            if chance < 0.3:
                swap_in(region, kind, n, ttl=random.random() < 0.3)
            elif chance < 0.35:
                region("del", "k")
            elif chance < 0.55:
                held = region("type", "k")
                for name in ("list", "set", "hash", "zset"):
                    if held in (name, name.encode()):
                        write(region, name, "k", n)
            elif chance < 0.9:
                stream_changes(region.store, other.store)
            else:
                join_state(region.store, other.store, b"k")
            if n % 20 == 0:
                assert_join_laws([each.store for each in some], b"k", shown)
        converge(some)
        assert shown(some[0].store) == shown(some[1].store) == shown(some[2].store)
        for region in some:
            assert region.store.verify().ok
            with replayed(region.store) as copy:
                assert copy.digest() == region.store.digest()


@pytest.mark.parametrize(("older", "newer"), [("list", "set"), ("string", "list"), ("hash", "string")])
def test_replacements_by_different_types(three, older, newer):
    swap_in(three[0], older, 1, ttl=True)
    winner = swap_in(three[1].after(*three), newer, 2)
    converge(three)
    assert [shown(region.store) for region in three] == [winner] * 3


def test_a_replacement_of_many_changes_wins_or_loses_whole(three):
    for region in three[:2]:
        region("rpush", "s", *[b"%d" % region.store.origin * 5000] * 10)
        region.after(*three)("rename", "s", "k")
    winner = three[1]("lrange", "k", 0, -1)
    converge(three)
    assert [region("lrange", "k", 0, -1) for region in three] == [winner] * 3


def test_an_empty_result_replaces_too(three):
    east, west, _ = three
    east("sadd", "k", "old")
    converge(three)
    swap_in(east, "set", 1)
    west.after(east)("sunionstore", "k", "none")
    converge(three)
    assert [region("exists", "k") for region in three] == [0] * 3


def test_other_updates_survive_a_replacement(three):
    east, west, south = three
    south("sadd", "k", "added")
    swap_in(east.after(south), "set", 1)
    east("sadd", "k", "later")
    swap_in(west.after(east), "set", 2)
    converge(three)
    assert [sorted(region("smembers", "k")) for region in three] == [[b"added", b"later", b"m2", b"shared"]] * 3


@pytest.mark.parametrize("as_state", [False, True])
def test_both_sides_journal_the_loser(three, as_state):
    east, west, _ = three
    for n, (first, second) in enumerate([(east, west), (west, east)]):
        _, lost, *_ = swap_in(east.after(west), "zset", 2 * n + 1)
        swap_in(west.after(east), "zset", 2 * n + 2)
        if as_state:
            join_state(first.store, second.store, b"k")
        else:
            stream_changes(first.store, second.store)
        (note,) = discarded.take_notes(second.store)[0]
        assert (note.key, note.rule, note.kind, list(note.content)) == (b"k", "replace", "sorted set", list(lost))
        assert (note.loser[0], note.winner[0]) == (east.store.origin, west.store.origin)
        converge(three)
        discarded.take_notes(first.store)


def test_a_later_replacement_is_no_conflict(three):
    east, west, _ = three
    swap_in(east, "list", 1)
    converge(three)
    swap_in(west, "list", 2)
    converge(three)
    assert [discarded.take_notes(region.store)[0] for region in three] == [[]] * 3


def test_a_copy_kept_by_the_feed_has_the_winner(three):
    feeds = [(region.store.watch(b"k"), Mirror()) for region in three]
    for step in (lambda: swap_in(three[0], "list", 1), lambda: swap_in(three[1].after(*three), "list", 2), None):
        if step is None:
            converge(three)
        else:
            step()
        for feed, mirror in feeds:
            mirror.apply(feed.poll(timeout=0), "")
    for _, mirror in feeds:
        assert mirror.content() == {b"k": ("list", [b"a2", b"b2"], None)}
        mirror.close()


def test_garbage_collection_drops_the_record(tmp_path):
    with regions(tmp_path, 1) as (region,):
        swap_in(region, "list", 1)
        region("del", "k")
        region.store.raise_horizon(region.store.applied)
        region.store.compact()
        assert region.store.verify().entries == 0
