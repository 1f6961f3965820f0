"""A key's rules in plain lines."""

from everwrite.server.common.settings.effective_rules import Home
from everwrite.server.services.inspection.key_rules import key_rules
from tests.server.common.settings.test_effective_rules import rules_of


def test_each_line_names_its_setting():
    rules = rules_of(
        "buckets.q:.scope=regional buckets.q:.standby=c:a buckets.q.policy=siblings memory.maxmemory=1mb "
        "instances.2/c.holder=a instances.2/c.alias=9"
    )
    assert key_rules(rules, 9, b"q:1", "a", "ordered") == [
        "scope: regional, so each region has its own key; this one is in database 2 of c (buckets.q:.scope=regional)",
        "stored in: a, c (buckets.q:.standby=c:a)",
        "written by: a (`everwrite database take-over 2 c`)",
        "conflicts: concurrent values of a string are kept as siblings (buckets.q.policy=siblings)",
        "limit: database 9's maxmemory of 1.0 MiB with noeviction (memory.maxmemory=1mb)",
    ]


def test_homes_drains_and_unfinished_changes_are_named():
    rules = rules_of("buckets.h.regions=a", homes={b"h": Home("a")}, drained={"c": "b"}, residency=())
    assert key_rules(rules, 3, b"h1", "b", "ordered")[1:3] == [
        "stored in: a, b, c (the previous residency rules, until their change takes effect)",
        "written by: a (the home of bucket h in `everwrite ownership`)",
    ]
    assert key_rules(rules, 0, b"k", "b", "ordered")[2::2] == [
        "written by: a, b (`everwrite region drain c`)",
        "ordered",
    ]
