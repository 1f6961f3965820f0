"""The effective rules of settings, homes and drains."""

from __future__ import annotations

from everwrite.crdt.database_keys import database_prefix, instance_id
from everwrite.server.common.settings.effective_rules import ClusterState, EffectiveRules, Home
from everwrite.server.common.settings.global_settings import changed, parse_pairs
from everwrite.server.common.settings.memory_settings import MemoryLimit
from tests.server.common.planning.model import range_of_stored


def rules_of(pairs, regions="abc", **state):
    return EffectiveRules(ClusterState(changed({}, parse_pairs(pairs.split())), [*regions], **state))


def test_a_key_obeys_its_longest_bucket_and_its_database():
    rules = rules_of("buckets.eu:.regions=a,b buckets.eu:x.regions=c databases.4.regions=b buckets.e.policy=siblings")
    keys = (0, b"k"), (0, b"eu:1"), (0, b"eu:x1"), (4, b"eu:1"), (4, b"eu:x1")
    assert ["".join(rules.of_key(*each, "a").stored_in) for each in keys] == ["abc", "ab", "c", "b", ""]
    assert [rules.of_key(*each, "a").policy for each in keys[:2]] == ["lww", "siblings"]


def test_a_keeper_has_the_global_keys_and_ranges_are_disjoint():
    rules = rules_of("buckets.q:.scope=regional buckets.q:.keeper=b buckets.q:.standby=b:c databases.1.scope=regional")
    kept, other = range_of_stored(rules, b"q:1"), rules.of_key(0, b"q:1", "a")
    assert (kept.instance, kept.stored_in, kept.readers, kept.writers) == ("b", ("b", "c"), ("b",), ("b",))
    assert (other.stored_id, other.stored_in) == (instance_id(0, "a"), ("a",))
    assert range_of_stored(rules, database_prefix(1) + b"k") is None
    assert all(range_of_stored(rules, each.stored_prefix + b"!") == each for each in rules.ranges())


def test_homes_and_drains_choose_the_writers():
    rules = rules_of(
        "databases.1.scope=regional", homes={b"h": Home("a"), database_prefix(2): Home("b")}, drained={"c": "b"}
    )
    keys = (0, b"k"), (0, b"h"), (3, b"h"), (2, b"h"), (1, b"h")
    assert ["".join(rules.of_key(*each, "c").writers) for each in keys] == ["ab", "a", "a", "b", "b"]


def test_a_takeover_serves_an_expelled_instance_under_a_limit_of_its_own():
    pairs = "databases.1.scope=regional memory.maxmemory=1kb"
    assert range_of_stored(rules_of(pairs, "ab", expelled=["c"]), database_prefix(instance_id(1, "c"))).readers == ()
    rules = rules_of(f"{pairs} instances.1/c.holder=a instances.1/c.alias=9", "ab", expelled=["c"])
    taken = rules.of_key(9, b"k", "a")
    assert (str(taken), taken.readers, taken.pool, taken.limit) == ("database 1 of c", ("a",), 9, MemoryLimit(1024))
    assert rules.of_key(9, b"k", "b").readers == ("b",)
