"""Every outcome of two regions' sequences fits an order on one server or is reported, and common ones are right."""

from collections import Counter
from random import Random

import pytest

from tests.server.services.conflicts.interleavings.domains import (
    DOMAINS,
    HASH,
    LATE,
    LATER,
    LIST,
    OLD_TTL,
    SET,
    SOON,
    STRING,
    ZSET,
    Domain,
)
from tests.server.services.conflicts.interleavings.patterns import PATTERNS, cases_of, units
from tests.server.services.conflicts.interleavings.search import ALTERNATING, SUCCESSIVE, Case, Verdict, searching
from tests.support.sampling import SOAK, sized

SAMPLE = 150
FITTING = (Verdict.RIGHT, Verdict.CAUTIOUS)
# What applications send: the reads, the setup, and each region's commands. Those in brackets are a transaction.
COMMON = [
    (LIST, "rpush k x", f"[del k / rpush k @ @@ / {LATE}]"),
    (LIST, "", "[del k / rpush k @ / rpush k @@]"),
    (HASH, "hset k f 9", f"[del k / hset k f@ @ / hincrby k n @ / {LATE}]"),
    (ZSET, "zadd k 9 x", "[del k / zincrby k @ x / zadd k 1 m@]"),
    (STRING, "set k 9", "[del k / incrby k @]"),
    (STRING, "", "[del k / setbit k @ 1]"),
    (STRING, "", "set k @", "[get k / del k]"),
    (LIST, "rpush k x", "rpush k @", "[lrange k 0 -1 / del k]"),
    (HASH, "hset k f 9", "hincrby k f 1", "[hgetall k / del k]"),
    (STRING, "", f"incr k / {LATE} nx / incr k"),
    (STRING, "", f"[incr k / {LATE}]"),
    (STRING, "set k 9", f"set k @ / {LATE} / del k"),
    (STRING, "incr k", "incr k / incr k", "incr k / getset k 0"),
    (STRING, "", "[setbit k @ 1 / setbit k 2@ 1 / setbit k @ 1]"),
    (HASH, f"hset k f 9 / {OLD_TTL}", f"[hset k seen @ / hincrby k hits 1 / {LATE}]"),
    (HASH, "hset k f1 9 f2 9", "hset k g@ 1 / hdel k f@ / hset k h@ 1"),
    (HASH, f"hset k f 9 / {OLD_TTL}", f"[hset k g 1 / {LATE}]", "del k"),
    (SET, "sadd k x", "sadd k x", "del j / srem k x"),
    (SET, "", "sadd k x", "srem k x"),
    (HASH, "", "hset k f 1", "hdel k f"),
    (ZSET, "", "zadd k 1 x", "zrem k x"),
    (SET, "sadd k x", f"sadd k @ / {LATE} / srem k @"),
    (LIST, "rpush k x y", "rpush k @ / rpush k @", "rpush k @ / lpop k / lpop k"),
    (LIST, "rpush k x y", "lpush k @", "lpush k @ / rpop k"),
    (LIST, "rpush k x y", "rpush k @", "[lrange k 0 0 / ltrim k 1 -1]"),
    (LIST, "rpush k x", "[lrem k 0 @ / lpush k @ / ltrim k 0 9]"),
    (ZSET, "zadd k 1 old", f"[zremrangebyscore k 0 5 / zadd k 1@ m@ / {LATE}]"),
    (ZSET, "", f"[zremrangebyscore k 0 5 / zadd k 1@ m@ / {LATE}]"),
    (ZSET, "zadd k 5 x", "zadd k gt 1@ x / zadd k gt 3 x"),
    (ZSET, "zadd k 1 x 2 y", "zadd k 1@ m@", "zadd k 1@ m@ / zpopmin k"),
    (ZSET, "zadd j 5 x", "zincrby j 1 x", "zincrby j 1 x / zunionstore k 1 j"),
    (SET, "sadd j x", "[sunionstore k j / smembers k / del k]"),
    (SET, "sadd j x", f"sunionstore k j / {LATE}"),
    (LIST, "rpush k x", "rpush k @", "rpush k @ / rename k j"),
]


each_domain = pytest.mark.parametrize(
    ("name", "policy"),
    [
        pytest.param(name, policy, marks=[pytest.mark.soak] * (policy != "lww" or bool(domain.eviction)))
        for name, domain in DOMAINS.items()
        for policy in domain.policies
    ],
)


@pytest.mark.slow
@each_domain
def test_no_outcome_is_wrong_in_silence(tmp_path, name, policy, record_property):
    with searching(tmp_path, DOMAINS[name], policy) as search:
        counts, silent = Counter(), []
        for outcome in search.judge(search.cases() if SOAK else search.sample(Random(name), SAMPLE)):
            counts[outcome.verdict.name] += 1
            silent += [f"{outcome.case} gives {outcome.final!r}"] * (outcome.verdict is Verdict.SILENT)
    record_property("outcomes", dict(counts))
    assert sorted(silent, key=len)[:20] == []
    assert counts["RIGHT"]


@pytest.mark.slow
@each_domain
def test_scripts_and_whole_states_merge_alike(tmp_path, name, policy):
    domain = DOMAINS[name]
    with searching(tmp_path, domain, policy) as search:
        cases = search.sample(Random(f"forms of {name}"), sized(50, 600))
        plain = {outcome.case: outcome for outcome in search.judge(cases)}
        scripts = search.judge(case._replace(as_scripts=True) for case in plain)
        differing = [each for each in scripts if not merges_alike(plain[each.case._replace(as_scripts=False)], each)]
        right = [case for case, outcome in plain.items() if outcome.verdict is Verdict.RIGHT]
        states = search.judge(case._replace(by_states=True) for case in right)
        differing += [outcome for outcome in states if outcome.verdict not in FITTING]
    assert [f"{each.case} gives {each.final!r}" for each in differing] == []


def merges_alike(transactions, scripts):
    """Where they fit no order, the result may depend on the key's name or on when it is collected."""
    if transactions.verdict is Verdict.REPORTED or scripts.case.expires_at >= 0:
        return scripts.verdict is not Verdict.SILENT
    return scripts.final == transactions.final and scripts.verdict in FITTING


@pytest.mark.slow
@pytest.mark.parametrize("name", PATTERNS)
def test_patterns_of_applications_are_reported_only_if_they_fit_no_order(tmp_path, name):
    pattern = PATTERNS[name]
    with searching(tmp_path, Domain((), "", pattern.reads), pattern.policy) as search:
        outcomes = list(search.judge(cases_of(pattern)))
    odd = [each for each in outcomes if each.verdict in (Verdict.CAUTIOUS, Verdict.SILENT)]
    assert [f"{each.case}: {each.verdict.value} {each.races}" for each in odd] == []
    assert any(each.verdict is Verdict.RIGHT for each in outcomes)


@pytest.mark.parametrize(
    ("name", "policy", "setup", "east", "west"),
    [
        ("set stores", "lww", "sadd j x", "sunionstore k j", "srem j x / sunionstore k j"),
        ("set stores", "lww", "sadd j x", "srem j x / sunionstore k j", "sunionstore k j"),
        (
            "set stores",
            "lww",
            "sadd j x",
            "[srem j x / sunionstore k j / sadd j @]",
            "[srem j x / sunionstore k j / sadd k @]",
        ),
        ("set stores", "lww", "", "[sunionstore k j / sadd j @]", "[sunionstore k j / sadd k @]"),
        ("set moves", "lww", "sadd k x y", "smove k j x", "del k / srem j x"),
        ("strings", "delete-wins", "", "set k @1 nx / del k / set k @1 nx", "set k @1 nx / del k"),
        ("ttls", "lww", "set k 9", f"incr k / {LATE}", "[del k / incr k]"),
        ("ttls", "lww", "set k 9", f"incr k / {LATE}", "del k / set k 5"),
        ("ttls", "lww", "set k 9", f"{LATE} / del k", f"incr k / {LATE} nx"),
        ("ttls", "lww", f"set k 9 / {OLD_TTL}", "persist k / del k / incr k", f"{LATER} gt"),
        ("expiring lists", "lww", f"rpush k x / {SOON}", f"{LATE} / rpush k @", "[lpop k / rpush k @ / lpop k]"),
        ("expiring lists", "lww", f"rpush k x / {SOON}", f"{LATE} / rpush k @", "lpop k / lpop k / rpush k @"),
    ],
)
def test_races_that_a_sample_would_miss_are_reported(tmp_path, name, policy, setup, east, west):
    with searching(tmp_path, DOMAINS[name], policy) as search:
        cases = [Case(setup, (units(east, 1), units(west, 2)), timing) for timing in (SUCCESSIVE, ALTERNATING)]
        verdicts = {outcome.verdict for outcome in search.judge(cases)}
    assert verdicts - {*FITTING} == {Verdict.REPORTED}


@pytest.mark.parametrize(
    ("setup", "east", "west"),
    [
        (f"set k 9 / {OLD_TTL}", f"incr k / {LATE}", f"del k / incr k / {LATE} nx"),
        (f"set k 9 / {OLD_TTL}", f"del k / incr k / {LATE} nx", f"[del k / incr k / {LATE}]"),
        ("set k 9", f"incr k / {LATE}", f"[{LATE} nx / incr k / del k]"),
        ("set k 9", f"incr k / {LATE}", f"del k / incr k / {LATE} nx"),
        (f"set k 9 / {OLD_TTL}", f"incr k / {LATE} / {LATER} gt", "del k / incr k"),
    ],
)
def test_the_ttls_that_a_delete_has_not_seen_fit_an_order(tmp_path, setup, east, west):
    with searching(tmp_path, DOMAINS["ttls"], "lww") as search:
        cases = [Case(setup, (units(east, 1), units(west, 2)), timing) for timing in (SUCCESSIVE, ALTERNATING)]
        assert {outcome.verdict for outcome in search.judge(cases)} <= {*FITTING}


@pytest.mark.parametrize(
    ("policy", "east", "west", "expires_at"),
    [
        ("lww", "lpop k / lpop k / rpush k @", f"{LATE} / rpush k @", 4),
        ("lww", f"lpop k / {LATE} / rpush k @", f"{LATE} / rpush k @", 4),
        ("delete-wins", "[lpop k / rpush k @]", "lpop k / del k", 1),
        ("lww", f"{LATE} / rpush k @", "rpush k @ / del k", 1),
    ],
)
def test_races_with_an_expiry_that_a_sample_would_miss_are_reported(tmp_path, policy, east, west, expires_at):
    with searching(tmp_path, DOMAINS["expiring lists"], policy) as search:
        case = Case(f"rpush k x / {SOON}", (units(east, 1), units(west, 2)), ALTERNATING, expires_at)
        (outcome,) = search.judge([case])
    assert outcome.verdict is Verdict.REPORTED


def test_the_search_finds_a_race_that_nothing_reports(tmp_path, monkeypatch):
    monkeypatch.setattr("tests.server.services.conflicts.interleavings.search.take_races", lambda _: [])
    with searching(tmp_path, DOMAINS["queues"], "lww") as search:
        (outcome,) = search.judge([Case("rpush k x y", (units("lpop k", 1), units("lpop k", 2)))])
    assert outcome.verdict is Verdict.SILENT


@pytest.mark.slow
@pytest.mark.parametrize("reads", [STRING, LIST, HASH, SET, ZSET], ids=lambda reads: reads.split()[0])
def test_common_sequences_merge_without_a_report(tmp_path, reads):
    cases = [
        Case(setup, (units(east, 1), units(west, 2)), timing)
        for shown, setup, *texts in COMMON
        if shown == reads
        for east, west in {(texts[0], texts[-1]), (texts[-1], texts[0])}
        for timing in (SUCCESSIVE, ALTERNATING)
    ]
    with searching(tmp_path, Domain((), "", f"dump j / {reads}"), "lww") as search:
        found = [(str(each.case), each.verdict, each.races) for each in search.judge(cases)]
    assert [each for each in found if each[1] is not Verdict.RIGHT] == []
