"""The outcomes of two regions' sequences, against the orders on one server."""

from random import Random

import pytest

from tests.server.services.conflicts.interleavings.domains import (
    DOMAINS,
    HASH,
    LATE,
    LIST,
    OLD_TTL,
    SET,
    SOON,
    STRING,
    ZSET,
    Domain,
)
from tests.server.services.conflicts.interleavings.patterns import units
from tests.server.services.conflicts.interleavings.races import RACES, has_known_race
from tests.server.services.conflicts.interleavings.search import ALTERNATING, SUCCESSIVE, Case, searching
from tests.support.sampling import FIRST_SEED, sized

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
# Nearly every case of these domains has a known race.
RACING = (
    "ttls",
    "field ttls",
    "bits",
    "types",
    "set stores",
    "score stores",
    "expiring counters",
    "expiring documents",
)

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
def test_scripts_and_whole_states_merge_alike(tmp_path, name, policy):
    domain = DOMAINS[name]
    with searching(tmp_path, domain, policy) as search:
        cases = search.sample(Random(f"forms of {name}"), sized(50, 600))
        plain = {outcome.case: outcome for outcome in search.judge(cases)}
        scripts = search.judge(case._replace(as_scripts=True) for case in plain)
        differing = [each for each in scripts if not merges_alike(plain[each.case._replace(as_scripts=False)], each)]
        right = [case for case, outcome in plain.items() if outcome.fits]
        states = search.judge(case._replace(by_states=True) for case in right)
        differing += [outcome for outcome in states if not outcome.fits]
    assert [f"{each.case} gives {each.final!r}" for each in differing] == []


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in DOMAINS if name not in RACING and not DOMAINS[name].eviction])
def test_by_default_data_and_ordered_replies_fit_an_order(tmp_path, name):
    with searching(tmp_path, DOMAINS[name], "lww") as search:
        search.order_in_first_region()
        drawn = search.sample(Random(f"order of {name} {FIRST_SEED}"), sized(1000, 40_000))
        cases = [case for case in drawn if not has_known_race(case)][: sized(40, 2000)]
        # The other region's commands are the later ones, or the earlier ones.
        cases += [case._replace(timing=tuple((1 - side, at) for side, at in case.timing)) for case in cases]
        misfits = [each for each in search.judge(cases) if not each.fits]
    assert cases
    assert [f"{each.case} gives {each.final!r}" for each in misfits] == []


@pytest.mark.slow
@pytest.mark.parametrize("race", RACES)
def test_each_known_race_fits_no_order(tmp_path, race):
    name, setup, east, west = RACES[race].example
    case = Case(setup, (units(east, 1), units(west, 2)), tuple((1 - side, at) for side, at in SUCCESSIVE))
    with searching(tmp_path, DOMAINS[name], "lww") as search:
        search.order_in_first_region()
        outcomes = search.judge([case, case._replace(timing=SUCCESSIVE)])
        assert has_known_race(case)
        assert not all(each.fits for each in outcomes)


def merges_alike(transactions, scripts):
    """Where they fit no order, the result may depend on the key's name or on when it is collected."""
    return not transactions.fits or scripts.case.expires_at >= 0 or scripts.final == transactions.final


@pytest.mark.slow
def test_the_ttls_of_two_refills_fit_an_order(tmp_path):
    setup, east, west = f"set k 9 / {OLD_TTL}", f"del k / incr k / {LATE} nx", f"[del k / incr k / {LATE}]"
    with searching(tmp_path, DOMAINS["ttls"], "lww") as search:
        cases = [Case(setup, (units(east, 1), units(west, 2)), timing) for timing in (SUCCESSIVE, ALTERNATING)]
        assert all(outcome.fits for outcome in search.judge(cases))


@pytest.mark.slow
@pytest.mark.parametrize("reads", [STRING, LIST, HASH, SET, ZSET], ids=lambda reads: reads.split()[0])
def test_common_sequences_fit_an_order(tmp_path, reads):
    cases = [
        Case(setup, (units(east, 1), units(west, 2)), timing)
        for shown, setup, *texts in COMMON
        if shown == reads
        for east, west in {(texts[0], texts[-1]), (texts[-1], texts[0])}
        for timing in (SUCCESSIVE, ALTERNATING)
    ]
    with searching(tmp_path, Domain((), "", f"dump j / {reads}"), "lww") as search:
        assert [str(each.case) for each in search.judge(cases) if not each.fits] == []


@pytest.mark.sample(default=5)
@pytest.mark.parametrize("by_states", [False, True])
@pytest.mark.parametrize(
    ("reads", "setup", "script", "plain", "expires_at"),
    [
        (LIST, "rpush k x", "rpushx k @ / lpop k", "del k", -1),
        (LIST, "rpush k x", "lpush k @ / lpush k @", "ltrim k 1 -1 / ltrim k 0 9", -1),
        (LIST, "", "rpush k @ / rpush k @", "rpush k @ / ltrim k 1 -1", -1),
        (STRING, "set k 9", "getset k @0 / incr k", "set k @", -1),
        (STRING, f"set k 9 / {SOON}", f"{LATE} / incrby k @", f"{LATE} / incrby k @", len(SUCCESSIVE)),
        (HASH, "hset k g 9", "hsetnx k f @", "hset k f @", -1),
        ("json.get k $.b", 'json.set k $ {"a":1}', "json.set k $ {} nx / json.set k $.b @", "json.del k $.a", -1),
        ("json.get k", 'json.set k $ {"a":1}', "json.set k $.b @", 'json.set k $ {"a":@}', -1),
        (STRING, "set k A", "set k @ xx", "setbit k 20 1", -1),
        ("dump k", "", "del k / pfadd k @", "pfadd k @", -1),
        ("pfcount k", "", "pfadd k x / del k / pfadd k @", "del k / pfadd k x / pfadd k @", -1),
    ],
)
def test_a_script_at_the_home_and_plain_writes_fit_an_order(
    tmp_path, reads, setup, script, plain, expires_at, by_states
):
    sides = units(f"[{script}]", 1), units(plain, 2)
    with searching(tmp_path, Domain((), "", reads, expiring=expires_at >= 0), "lww") as search:
        search.order_in_first_region()
        (outcome,) = search.judge([Case(setup, sides, SUCCESSIVE, expires_at, as_scripts=True, by_states=by_states)])
    assert outcome.fits, outcome.final


def test_a_fold_of_bit_writes_remembers_the_delete_before_it(tmp_path):
    sides = units("[set k 5 xx / incr k]", 1), units("del k / incr k / setbit k 5 1 / incr k", 2)
    with searching(tmp_path, Domain((), "", STRING), "lww") as search:
        search.order_in_first_region()
        (outcome,) = search.judge([Case("", sides, ((0, 0), (1, 0), (1, 1), (1, 2), (1, 3)))])
    assert outcome.fits, outcome.final


def test_a_lost_replacement_displaces_none_after_the_home_has_created_the_key_again(tmp_path):
    home = units("[scard k / del k / sadd k a]", 1) + units("spop k", 1) + units("[sadd k c / scard k]", 1)
    case = Case("sadd k x", (home, units("[del k / sadd k b]", 2)), ((1, 0), (0, 0), (0, 1), (0, 2)))
    with searching(tmp_path, Domain((), "", SET), "lww") as search:
        search.order_in_first_region()
        (outcome,) = search.judge([case])
    assert outcome.final.startswith(b"*1\r\n$1\r\nb")
