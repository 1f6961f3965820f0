"""After many operations at a constant live size, a key costs about what a fresh one does.

Costs are counted, not timed: the bytes of the key's state, and the log bytes and skipped entries of an operation.
"""

import json
from itertools import count, cycle, islice
from random import Random

import pytest

from everwrite.bindings.access import system_items, system_set
from everwrite.server.commands.auth import directory
from everwrite.server.commands.auth.policy import Policy
from everwrite.server.commands.handlers import flush_commands
from tests.support.compiled import patch_compiled
from tests.support.regions import regions
from tests.support.sampling import FIRST_SEED, sized
from tests.support.stores import open_store

OPERATIONS = sized(2000, 1_000_000)
MEASURED = 100
LIVE = 10


def window(add, remove, *others, setup=()):
    """A workload that adds a new name and removes the oldest."""

    def steps(_):
        yield from setup
        for number in count(10**7):
            yield add.replace("NAME", str(number))
            yield from (other.replace("NAME", str(number)) for other in others)
            if number >= 10**7 + LIVE:
                yield remove.replace("NAME", str(number - LIVE))

    return steps


def repeated(*commands):
    return lambda _: cycle(commands)


def moves(kind, choose):
    """A workload that moves an item from one index to another."""

    def steps(random):
        items = list(range(LIVE))
        yield "rpush k " + " ".join(map(str, items)) if kind == "list" else f"json.set k $ {compact(items)}"
        for move in count():
            source, target = choose(random, move)
            item = items.pop(source)
            if kind == "list":
                yield from (f"lrem k 1 {item}", f"linsert k before {items[target]} {item}")
            else:
                yield from (f"json.arrpop k $ {source}", f"json.arrinsert k $ {target} {item}")
            items.insert(target, item)

    return steps


def compact(value):
    return json.dumps(value, separators=(",", ":"))


def neighbours(random, _):
    return random.randint(1, 3), random.randint(1, 3)


def ends_to_middle(_, move):
    return (9, 5) if move % 2 else (0, 4)


GROUP = ["xgroup create k g 0 mkstream"]
WORKLOADS = {
    "string": repeated("set k value ex 9999", "append k more", "get k", "persist k"),
    "bitmap": repeated("setbit k 20000 1", "setrange k 5 text", "setbit k 20000 0", "bitcount k"),
    "counter": repeated("incr k", "incrbyfloat k 0.5", "del k", "incr k"),
    "hyperloglog": repeated("del k", "pfadd k a b c", "pfadd k d", "pfcount k"),
    "bloom": repeated("del k", "bf.madd k a b c", "bf.add k d", "bf.exists k a", "bf.card k"),
    "keys": window("set NAME v ex 9999", "del NAME", "scan 0 count 100", setup=["set k v"]),
    "set": window("sadd k NAME", "srem k NAME", "srandmember k"),
    "popped set": window("sadd k NAME", "spop k"),
    "hash": window("hset k NAME v", "hdel k NAME", "hgetall k"),
    "hash of counters": window("hincrby k NAME 1", "hdel k NAME", "hgetall k"),
    "hash with TTLs": window("hset k NAME v", "hdel k NAME", "hexpire k 9999 fields 1 NAME"),
    "hash of numbers with TTLs": window("hset k NAME 1", "hdel k NAME", "hexpire k 9999 fields 1 NAME"),
    "hash of counters with TTLs": window("hincrby k NAME 1", "hdel k NAME", "hexpire k 9999 fields 1 NAME"),
    "sorted set": window("zincrby k NAME NAME", "zpopmin k", "zrank k NAME"),
    "geo": window("geoadd k 13 52 NAME", "zrem k NAME", "geosearch k frommember NAME byradius 1 km"),
    "queue": window("lpush k NAME", "rpop k", "lindex k -1"),
    "queue with a sentinel": window("linsert k before end NAME", "lpop k", setup=["rpush k end"]),
    "list, neighbours": moves("list", neighbours),
    "list, ends to middle": moves("list", ends_to_middle),
    "stream": window("xadd k NAME-1 f v", "xdel k NAME-1", "xrange k - + count 1"),
    "consumer group": window(
        "xadd k maxlen 10 NAME-1 f v", "xack k g NAME-1", "xreadgroup group g c streams k >", setup=GROUP
    ),
    "consumers": window(
        "xadd k maxlen 10 NAME-1 f v", "xgroup delconsumer k g NAME", "xreadgroup group g NAME streams k >", setup=GROUP
    ),
    "object": window(
        "json.set k $.fNAME 1", "json.del k $.fNAME", "json.numincrby k $.fNAME 1", setup=["json.set k $ {}"]
    ),
    "array, neighbours": moves("array", neighbours),
    "array, ends to middle": moves("array", ends_to_middle),
}


@pytest.fixture
def node(tmp_path):
    with regions(tmp_path, 1) as (only,):
        yield only


def run(node, steps, operations):
    for done in range(0, operations, 500):
        node.pipeline([step.split() for step in islice(steps, min(500, operations - done))])
        node.store.collect([node.store.store_id])  # as a node does every few seconds


def costs(node, steps):
    store = node.store
    before = store.statistics()
    run(node, steps, MEASURED)
    spent = {name: (value - before[name]) / MEASURED for name, value in store.statistics().items()}
    store.report()
    store.collect([store.store_id])
    store.compact()
    return {
        "log bytes": spent["log_end"],
        "skipped entries": spent["dead_entries_visited"] + spent["rank_entries_visited"],
        "state bytes": len(store.key_state(b"\x02k")),
        "table bytes": store.statistics()["table_bytes"],
    }


@pytest.mark.slow
@pytest.mark.parametrize("workload", WORKLOADS)
def test_an_old_key_costs_about_what_a_fresh_one_does(node, workload):
    steps = WORKLOADS[workload](Random(FIRST_SEED))
    fresh = costs(node, steps)
    run(node, steps, OPERATIONS)
    aged = costs(node, steps)
    assert all(aged[name] <= 2 * fresh[name] + 40 for name in fresh), (fresh, aged)


def test_expiry_does_not_step_over_the_removed_members_of_a_sorted_set(node):
    node.pipeline([*(("zadd", "k", number, number) for number in range(500)), ("zpopmin", "k", 499)])
    before = node.store.statistics()["dead_entries_visited"]
    node.store.collect([node.store.store_id])
    assert node.store.statistics()["dead_entries_visited"] == before


def test_removed_system_entries_are_stepped_over_once():
    with open_store(1) as store:
        for number in range(3000):
            system_set(store, b"users/%04d" % number, b"" if number % 1000 else b"record")
        expected = [(b"users/%04d" % number, b"record") for number in (0, 1000, 2000)]
        assert system_items(store, b"users/", with_empty=False) == expected
        before = store.statistics()["dead_entries_visited"]
        assert system_items(store, b"users/", with_empty=False) == expected
        assert store.statistics()["dead_entries_visited"] - before < 10 < before
        system_set(store, b"users/1500", b"again")
        system_set(store, b"users/1000", b"")
        names = [name for name, _ in system_items(store, b"users/", with_empty=False)]
        assert names == [b"users/0000", b"users/1500", b"users/2000"]
        assert len(system_items(store, b"users/")) == 3000


def test_a_login_reads_no_other_user():
    with open_store(1) as store:
        users = directory.Directory(store, Policy())
        system_set(store, directory.PREFIX + b"shop", directory.encode_user(directory.OPEN_DEFAULT))
        users.refresh_user(b"default")
        assert b"shop" not in users.users
        users.refresh_user(b"shop")
        assert b"shop" in users.users
        system_set(store, directory.PREFIX + b"shop", b"")
        users.refresh_user(b"shop")
        assert b"shop" not in users.users


def test_a_flush_reads_the_index_catalog_only_if_it_has_a_record(node, monkeypatch):
    drops = []
    patch_compiled(monkeypatch, f"{flush_commands.__name__}.drop_flushed", lambda *_: drops.append(None))
    for number in range(3000):
        system_set(node.store, b"indexes/0/%d" % number, b"")
    node.pipeline([("flushdb",), ("flushall",)])
    assert not drops
    system_set(node.store, b"indexes/0/last", b"record")
    node("flushdb")
    assert len(drops) == 1


def test_draws_from_many_sets_walk_each_of_them_once(node):
    node.pipeline([("sadd", key, *range(64)) for key in range(200)])
    node.pipeline([("spop", key) for _ in range(5) for key in range(200)])
    assert node.store.statistics()["sampling_walks"] == 200
