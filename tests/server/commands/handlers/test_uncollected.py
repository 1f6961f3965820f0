"""Expired fields and keys that wait for a member that is away do not slow reads. Costs are counted, not timed."""

import pytest

from tests.support.regions import regions

DEAD = 1000
NAMES = [b"%04d" % number for number in range(DEAD)]
LIVE = [name + b"+" for name in NAMES[199::200]]
VISITS_MAX = 40


@pytest.fixture
def node(tmp_path):
    with regions(tmp_path, 1) as (only,):
        pass_time(only, 0)
        yield only


def pass_time(node, seconds):
    node.store.set_time(node.store.now_ms() + 1000 * seconds)


def add(node, names, seconds=None):
    node("hset", "k", *(word for name in names for word in (name, 1)))
    if seconds:
        assert node("hexpire", "k", seconds, "fields", len(names), *names) == [1] * len(names)


def visits(node, script):
    before = node.store.statistics()["dead_entries_visited"]
    node.run(script)
    return node.store.statistics()["dead_entries_visited"] - before


@pytest.mark.sample(default=2)
@pytest.mark.parametrize(
    "read",
    [
        "hlen k",
        "hgetall k",
        "hkeys k",
        "hvals k",
        "hscan k 0",
        "hrandfield k 9",
        "dump k",
        "copy k other replace",
        "memory usage k samples 0",
        "object encoding k",
        "multi\nhincrby k 0199+ 1\nhgetall k\nexec",
    ],
)
def test_expired_fields_are_visited_once_while_the_hash_changes(node, read):
    add(node, LIVE)
    add(node, NAMES, 1)
    pass_time(node, 2)
    assert visits(node, read) >= DEAD
    for name in NAMES[::40]:
        add(node, [name, name + b"new"], 1)
        assert visits(node, read) <= VISITS_MAX
        pass_time(node, 2)
    assert node("hkeys", "k") == LIVE


@pytest.mark.parametrize("read", ["hget k 0001", "exists k", "type k", "ttl k", "hgetall k", "scan 0"])
def test_a_hash_without_visible_fields_is_examined_once(node, read):
    add(node, NAMES, 1)
    pass_time(node, 2)
    assert visits(node, read) >= DEAD
    assert visits(node, read) <= 1
    assert node("exists", "k") == 0


def test_point_reads_do_not_visit_the_ttls_of_deleted_fields(node):
    add(node, [*LIVE, "expired"])
    add(node, ["expired"], 1)
    add(node, NAMES, 100)
    node("hdel", "k", *NAMES)
    pass_time(node, 2)
    assert 0 < visits(node, "hget k 0199+") <= VISITS_MAX


@pytest.mark.parametrize("expire", [("hexpire", 1, "fields", 1, "f"), ("expire", 1)], ids=["fields", "keys"])
@pytest.mark.parametrize("read", ["keys *", "scan 0 count 100000", "randomkey"])
def test_listings_skip_expired_hashes(node, read, expire):
    node.pipeline([("hset", name, "f", 1) for name in NAMES + LIVE])
    node.pipeline([(expire[0], name, *expire[1:]) for name in NAMES])
    pass_time(node, 2)
    assert visits(node, f"{read}\nkeys *") >= DEAD
    assert sum(visits(node, read) for _ in range(20)) <= 20 * 5 * VISITS_MAX
    node("hset", NAMES[-1], "g", 1)
    assert node("keys", "*") == sorted([*LIVE, NAMES[-1]])
