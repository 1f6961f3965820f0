"""A database with regional prefixes looks like one Redis database to its region's clients."""

import random

import pytest

from everwrite.crdt.database_keys import SCOPE_PINS, client_key, database_of, database_pin, database_prefix, instance_id
from everwrite.crdt.placement import PlacementRule
from everwrite.errors import ConfigError
from everwrite.feed.cursor import Selection
from everwrite.feed.progress import starting_shard
from everwrite.feed.reader import FeedReader
from everwrite.replica.sharding.placement_switch import set_placement
from everwrite.server.common.settings.global_settings import changed, check, parse_pairs
from everwrite.server.common.settings.instance_settings import Instance
from everwrite.server.common.settings.scope_settings import key_map_of
from everwrite.server.replication.protocol.wire.request_flags import CONTEXT
from tests.support import eventually
from tests.support.differential import decode
from tests.support.doubles.leased import Leased
from tests.support.regions import regions
from tests.support.serving import request, ticking
from tests.support.stores import exchange

SETTINGS = {f"buckets.{prefix}.scope": "regional" for prefix in ("j:", "j;", "ka:", "kb:")}
SETTINGS |= {"buckets.ka:.keeper": "a", "buckets.kb:.keeper": "b"}
REGIONAL = ["j:", "j:1", "j:2", "j;", "ka:1", "ka:2", "kb:1", "kb:2"]
GLOBAL = ["", "\0ew.db\0\x10k", "a", "j", "j<", "ka", "kb;", "z"]
UNDECLARED = "redis.call('append', ARGV[1], KEYS[1]) return {KEYS[1], redis.call('get', ARGV[1])}"


def configure(node, region, settings=SETTINGS):
    node.host.call(setattr, node.host.frontend, "key_map", key_map_of(settings, region))


@pytest.fixture
def pair(tmp_path):
    with regions(tmp_path, 2) as (a, b):
        configure(a, "a")
        configure(b, "b")
        yield a, b


def scanned(node, *options):
    cursor, keys = node("scan", 0, *options)
    while cursor != b"0":
        cursor, page = node("scan", cursor, *options)
        keys += page
    return keys


def fill(node, keys, value):
    node.pipeline([["set", key, value] for key in keys])


def test_the_stored_keys():
    key_map = key_map_of(SETTINGS | {"databases.2.scope": "regional"}, "us-east")
    stored = [key_map.stored(key_map.ids[number], key) for number in range(3) for key in (b"j:1", b"z")]
    assert stored == [
        b"\0ew.db\0\x10nejdmaaj:1", b"z", b"\0ew.db\0\x11nejdmaaj:1", b"\0ew.db\0\1z",
        b"\0ew.db\0\x12nejdmaaj:1", b"\0ew.db\0\x12nejdmaaz",
    ]  # fmt: skip
    assert [*map(client_key, stored)] == [b"j:1", b"z"] * 3
    keeper = instance_id(0, "a")
    assert (key_map.stored(keeper, b"ka:1"), key_map.instance_of(b"ka:1")) == (b"ka:1", keeper)
    assert key_map.stored_prefixes(keeper) == [database_prefix(keeper), b"ka:"]
    for ordinary in (b"\0ew.db\0\x10aaaaaaak", b"\0ew.db\0\x10nezdmaak", b"\0ew.dc\0\x10nejdmaak"):
        assert (database_of(ordinary), key_map.lists(0, ordinary)) == (0, True)


@pytest.mark.parametrize("slots", [False, True])
def test_a_scope_pin_moves_only_regional_keys_to_the_partition_of_their_database(pair, slots):
    (a, b), pins = pair, [database_pin(1), database_pin(2)]
    before, after = PlacementRule(8, pins, slots), PlacementRule(8, [*pins, min(SCOPE_PINS)], slots)
    set_placement(a.store, before)
    a.run("select 1 / mset z 1 j:1 1 / select 2 / mset z 1 j:1 1")
    old, new = ([rule.partition_of(key, 8) for key in a.store] for rule in (before, after))
    assert (len({*old}), new) == (4, [old[0], old[1], old[0], old[3]])
    for node in pair:
        set_placement(node.store, after)
    exchange(a.store, b.store)
    assert a.store.digest_leaves() == b.store.digest_leaves()


@pytest.mark.slow
def test_replies_equal_those_without_prefixes_and_standby_copies_stay_untouched(pair, tmp_path):
    (a, b), rng = pair, random.Random(1)
    for number in (1, 0):
        b("select", number)
        fill(b, REGIONAL, "theirs")
    exchange(a.store, b.store)
    with regions(tmp_path / "plain", 1) as (plain,):
        for _ in range(250):
            one, other, number = *rng.sample(REGIONAL + GLOBAL, 2), rng.randrange(2)
            steps = [
                *[["mset", one, 1, other, 2]] * 6, ["mget", one, other], ["del", one], ["rename", one, other],
                ["move", one, number], ["copy", one, other, "db", number], ["eval", UNDECLARED, 1, one, other],
                ["dump", one], ["select", number], ["dbsize"], ["keys", one[:2] + "*"], ["swapdb", 0, 1], ["flushdb"],
            ]  # fmt: skip
            chosen = rng.sample(steps, 2)
            for words in [["watch", one], ["multi"], *chosen, ["exec"]] if rng.random() < 0.3 else chosen:
                assert a(*words) == plain(*words), words
            keys = plain("keys", "*")
            assert (scanned(a, "count", 3), a("dbsize")) == (keys, len(keys))
            assert a("randomkey") in (keys or [None])
    a("flushall")
    exchange(a.store, b.store)
    assert (b("mget", *REGIONAL), b("dbsize")) == ([b"theirs"] * 8, 8)


@pytest.mark.parametrize("number", [0, 3])
def test_counts_samples_and_the_feed_leave_out_standby_copies(pair, number):
    a, b = pair
    a("select", number), b("select", number)
    reader, own = FeedReader(a.store), [b"j:1", b"ka:1", b"kb:1", b"z"]
    shards = [reader.begin(starting_shard(snapshot=False))]
    fill(a, own, 1)
    b.pipeline([["set", f"{prefix}x{each}", 1, "ex", 999] for prefix in ("j:", "ka:", "kb:") for each in range(30)])
    exchange(a.store, b.store)
    assert {a("randomkey") for _ in range(300)} == {*own}
    assert b"db%d:keys=4,expires=0," % number in a("info", "keyspace")
    assert b"db%d:keys=91,expires=90," % number in b("info", "keyspace")
    for shard in (*shards, reader.begin(starting_shard(snapshot=True))):
        for prefix, keys in ((b"", own), (b"k", own[1:3])):
            events = reader.read(shard, Selection(prefix, number), {}, a.host.frontend.key_map)[0]
            assert sorted(each.key for each in events) == keys


def test_a_taken_over_instance_reads_global_keys_and_flushes_only_its_own(pair):
    a, b = pair
    fill(a, REGIONAL + GLOBAL, "a")
    fill(b, REGIONAL, "b")
    exchange(a.store, b.store)
    configure(a, "a", changed(SETTINGS, Instance(0, "b", holder="a", alias=9).changes()))
    assert a.run("select 9 / mget j:1 ka:1 kb:1 z / dbsize")[1:] == [[b"b", b"b", b"b", b"a"], 8]
    assert b"reserved" in a("get", database_prefix(1) + b"k")
    assert a("eval", "return redis.call('move', KEYS[1], 2)", 1, "j:1").startswith(b"CROSSSLOT")
    assert a.run("flushdb / get kb:1 / select 0 / dbsize") == [b"OK", None, b"OK", 16]


@pytest.mark.parametrize("settings", [SETTINGS, {"databases.1.scope": "regional"}])
def test_open_transactions_and_blocked_clients_follow_a_change_of_scope(pair, settings):
    a, _ = pair
    configure(a, "a", {})
    with a.host.connect() as blocked:
        blocked.ask("select", 1)
        blocked.send(request("blpop", "j:jobs", 0))
        eventually(lambda: b"blocked_clients:1" in a("info", "clients"))
        a.run("select 1 / watch j:id z / multi / incr j:id / rpush j:jobs first")
        configure(a, "a", settings)
        assert a.run("get j:id / exec")[1] == [1, 1, b"1"]
        assert decode(blocked.reply()) == [b"j:jobs", b"first"]
    assert list(a.store) == [database_prefix(instance_id(1, "a")) + b"j:id"]


@pytest.mark.parametrize(("key", "reply"), [("ka:1", [2]), ("kb:1", None)])
def test_a_conversion_changes_a_watched_key_only_outside_its_keeper(pair, key, reply):
    a, _ = pair
    configure(a, "a", {})
    a.run(f"set {key} 1 / watch {key} / multi / incr {key}")
    configure(a, "a")
    assert a("exec") == reply


def test_only_regional_keys_are_forwarded_with_a_context(tmp_path):
    with ticking(tmp_path / "leader") as first, ticking(tmp_path / "follower") as second:
        leader, follower = Leased(first), Leased(second)
        leader.lead()
        follower.follow(1)
        first.frontend.key_map = second.frontend.key_map = key_map_of(SETTINGS, "a")
        with second.connect() as peer:
            peer.send(request("EVAL", UNDECLARED, 1, "z", "j:1") + request("GET", "j:1") + request("SET", "z", 1))
            assert [follower.carry_to(leader).flags for _ in range(2)] == [0, CONTEXT]
            assert [decode(peer.reply()) for _ in range(3)] == [[b"z", b"z"], b"z", b"OK"]
        assert list(first.store) == [database_prefix(instance_id(0, "a")) + b"j:1", b"z"]


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        ("j:x.scope=global", "conflicts with buckets.j:.scope"),
        ("k.scope=regional", "conflicts with buckets.k.scope"),
        ("x.keeper=a", "needs buckets.x.scope"),
        ("\0.scope=regional", "zero byte"),
        pytest.param(" ".join(f"{each}:.scope=regional" for each in range(125)), "the limit is 128", id="many"),
    ],
)
def test_a_conflicting_setting_is_refused(change, cause):
    settings = changed(SETTINGS, parse_pairs(f"buckets.{each}" for each in change.split()))
    with pytest.raises(ConfigError, match=cause):
        check(settings, SETTINGS, resolvers=())
