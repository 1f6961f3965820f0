"""Which regions the settings allow for a stored key."""

import pytest

from everwrite.crdt.database_keys import RECORD_MARK, database_prefix, instance_id
from everwrite.errors import ConfigError
from everwrite.server.common.placement.residency import excluded, recovery_lag
from everwrite.server.common.settings.global_settings import check, parse_pairs
from everwrite.server.common.settings.residency_settings import forwarded_keys, rules_in

SETTINGS = parse_pairs(
    [
        "buckets.eu:.regions=b,a",
        "buckets.eu:.elsewhere=forward",
        "buckets.eu:de:.regions=a",
        "databases.3.regions=b,c",
        "databases.1.scope=regional",
        "databases.1.standby=a:b;c:none",
        "buckets.q:.scope=regional",
        "buckets.q:.keeper=c",
        "buckets.q:.standby=none",
    ]
)


@pytest.mark.parametrize(
    ("database", "name", "regions", "forwarded"),
    [
        (0, b"", "abc", False),
        (0, b"eu", "abc", False),
        (0, b"eu:1", "ab", True),
        (5, b"eu:1", "ab", True),
        (0, b"eu:de:1", "a", False),
        (3, b"k", "bc", False),
        (instance_id(3, "*", 2), b"k", "bc", False),
        (3, b"eu:1", "b", False),
        (3, b"eu:de:1", "", False),
        (instance_id(1, "a"), b"k", "ab", False),
        (instance_id(1, "b"), b"k", "b", False),
        (instance_id(1, "c"), b"k", "c", False),
        (instance_id(0, "a"), b"q:1", "a", False),
        (0, b"q:1", "c", False),
    ],
)
def test_a_key_obeys_all_of_its_rules(database, name, regions, forwarded):
    check(SETTINGS, {}, resolvers=())
    key = database_prefix(database) + name
    for each in (key, RECORD_MARK + bytes(14) + key):
        assert "".join(region for region in "abc" if each not in excluded(rules_in(SETTINGS), region)) == regions
    assert (key in forwarded_keys(SETTINGS)) == forwarded


@pytest.mark.parametrize("pair", ["regions=a,,b", "regions=a b", "standby=a", "standby=a:b;a:c", "elsewhere=forward"])
def test_malformed_rules_are_refused(pair):
    with pytest.raises(ConfigError, match=r"buckets\.x"):
        check(parse_pairs([f"buckets.x.{pair}"]), {}, resolvers=())


@pytest.mark.parametrize(("regions", "seconds"), [("a,b", 9.0), ("a,c", 1.0), ("a", 1.0), ("b", 1.0)])
def test_an_excluded_region_does_not_lower_the_rpo(regions, seconds):
    rules = rules_in(parse_pairs([f"buckets.eu:.regions={regions}"]))
    assert recovery_lag(rules, "a", {"b/1": (9.0, 0), "c/1": (1.0, 0)}) == (seconds, 0)
