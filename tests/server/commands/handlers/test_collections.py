"""Set and hash commands: compared with Redis, the fairness of random draws, scans, and merges between regions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.differential import Both, Word, random_commands
from tests.support.regions import Region, regions
from tests.support.sampling import seeds
from tests.support.stores import exchange

MIN, MAX = "-9223372036854775808", "9223372036854775807"

SCRIPTS = {
    "algebra": f"""
        sadd a 1 2 3 x "" / sadd b 2 3 4 "" / sadd c 3 5 / sinter a b / sinter a b c / sinter a a / sinter a none
        sinter a / sunion a b c none a / sunion none / sunion a / sdiff a b / sdiff a none c b b / sdiff a a
        sdiff none a / sinterstore d a b / smembers d / pexpireat d 33000000000000 / sunionstore d d c / smembers d
        pexpiretime d / sdiffstore d d d / exists d / set d v / sdiffstore d a b / smembers d / set d v
        sinterstore d a none / exists d / sintercard 2 a b / sintercard 2 a b limit 1 / sintercard 1 a limit 0
        sintercard 1 none / sintercard 0 a / sintercard x a / sintercard 2 a / sintercard {MAX} a / sintercard 1 a b
        sintercard 1 a limit / sintercard 1 a limit -1 / sintercard 1 a limit x / sintercard 1 a limit 1 limit 2
        set s v / sinter none s / sunion a s / sdiff none s / sunionstore b s / sintercard 2 none s / smembers b
        """,
    "members": """
        sadd a x y / smismember a x z y / smismember none x / smove a b x / smove a b x / smove a a y / smove a a z
        smove none b y / sadd b y / smove a b y / exists a / smembers b / set s v / smove b s x / smove b s z
        smove s b x / smove none s x / smismember s x / smembers b
        """,
    "random members": f"""
        spop s / spop s 0 / spop s 2 / srandmember s / srandmember s 2 / srandmember s -2 / sadd s a / srandmember s
        srandmember s -3 / srandmember s 0 / spop s 0 / spop s / exists s / sadd s a b c / ~ srandmember s {MAX}
        ~ spop s 3 / exists s / spop s -1 / spop s x / spop s 1 2 / srandmember s x / srandmember s 1 2
        srandmember s {MIN} / set k v / spop k / spop k 0 / srandmember k / srandmember k 0
        """,
    "fields": """
        hsetnx h a 1 / hsetnx h a 2 / hget h a / hset h b text "" "" / hincrby h n 100 / hsetnx h n 1 / hkeys h
        hvals h / hstrlen h b / hstrlen h n / hstrlen h none / hstrlen none a / hkeys none / hvals none / hdel h n
        hkeys h / hsetnx h n 5 / set k v / hsetnx k a 1 / hkeys k / hvals k / hstrlen k a
        """,
    "random fields": f"""
        hrandfield h / hrandfield h 1 / hrandfield h -1 withvalues / hincrby h a 7 / hrandfield h / hrandfield h 0
        hrandfield h -2 / hrandfield h -2 withvalues / hrandfield h 5 WITHVALUES / hset h b 2 / ~ hrandfield h 2
        hrandfield h x / hrandfield h 1 foo / hrandfield h 1 withvalues x / hrandfield h {MIN}
        hrandfield h {MAX} withvalues / hrandfield h -{MAX} withvalues / set k v / hrandfield k / hrandfield k 1
        """,
    "scans": """
        sscan s 0 / sscan s 0 foo / sscan s x / hscan h 0 / sadd s 1 2 3 10 / hset h a 1 ab 2 b 3 / hscan h 0
        sscan s 0 match 1* / sscan s 0 match 3 count 1 / sscan s 77 match *0 / hscan h 0 novalues / hscan h 0 match a*
        hscan h 0 count 1 novalues match ?b / sscan s 0 novalues / sscan s 0 count 0 / sscan s 0 count x
        sscan s 0 match / sscan s 0 type set / hscan h "" / hscan h 18446744073709551616 / sscan h 0 / hscan s 0
        """,
}
TEMPLATES = """
    sadd|sadd|srem|smismember KEY NAME... / smove KEY KEY NAME / sinter|sunion|sdiff KEY... / sintercard 2 KEY KEY
    sinterstore|sunionstore|sdiffstore KEY KEY... / hset|hsetnx h|a NAME NAME / hdel|hstrlen h NAME / hkeys|hvals h
    hincrby h NAME 7
"""
POOLS: dict[str, list[Word]] = {"KEY": [*"abc"], "NAME": [*"123uvw"]}


@pytest.mark.parametrize("subject", SCRIPTS)
def test_replies_are_those_of_redis(both: Both, subject: str) -> None:
    both.run(SCRIPTS[subject])


def test_arity(both: Both) -> None:
    both.compare_arity(
        "smismember smove spop srandmember sscan sinter sunion sdiff sintercard sinterstore sunionstore sdiffstore "
        "hsetnx hkeys hvals hstrlen hrandfield hscan"
    )


@pytest.mark.parametrize("seed", seeds(50, 1))
def test_random_commands(both: Both, seed: int) -> None:
    both.run(random_commands(seed + both.protocol, TEMPLATES, POOLS, 500))
    both.compare_keys(*"abch")


def test_union_of_many_overlapping_sets(both: Both) -> None:
    for number in range(5):
        both.compare("sadd", number, *range(number * 500, number * 500 + 1500))
    both.compare("sunionstore", "all", *range(5))
    both.compare("sintercard", 2, "all", 2)


@pytest.fixture
def here(tmp_path: Path) -> Iterator[Region]:
    with regions(tmp_path, 1) as (region,):
        yield region


@pytest.mark.parametrize(("size", "count"), [(10, 1), (10, 4), (10, -4), (200, 1), (200, -5), (200, 60)])
def test_draws_are_fair_whatever_the_names(here: Region, size: int, count: int) -> None:
    names = [b"a", b"zz", *(b"user:%d" % number for number in range(size - 2))]
    here("sadd", "s", *names)
    draws = here.pipeline([("srandmember", "s", count)] * (3000 // abs(count)))
    assert count < 0 or all(len(set(draw)) == count for draw in draws)
    seen = Counter(name for draw in draws for name in draw)
    expected = seen.total() / size
    # A fair draw exceeds this bound of the chi-squared statistic less than once in a billion runs.
    assert sum((seen[name] - expected) ** 2 / expected for name in names) < 1.6 * size + 60


def test_draws_follow_changes(here: Region) -> None:
    here("sadd", "s", *range(100))
    here("srandmember", "s")
    here("srem", "s", *range(50))
    assert all(int(name) >= 50 for name in here.pipeline([("srandmember", "s")] * 30))
    here("sadd", "s", *range(100, 1000))
    assert any(int(name) >= 100 for name in here.pipeline([("srandmember", "s")] * 10))
    popped = here.pipeline([("spop", "s")] * 951)
    assert popped.pop() is None
    assert sorted(map(int, popped)) == list(range(50, 1000))


@pytest.mark.slow
def test_draws_reach_all_parts_of_a_large_set(here: Region) -> None:
    here("sadd", "s", *range(100_000, 200_000))
    draws = here.pipeline([("spop", "s", 100)] * 170)
    assert len({name for draw in draws for name in draw}) == 17_000
    assert len({int(name) // 2000 for draw in draws for name in draw}) == 50


def test_a_negative_count_is_bounded(here: Region) -> None:
    here("sadd", "s", "a")
    assert here("srandmember", "s", -(1 << 22) - 1) == b"ERR value is out of range"


@pytest.mark.parametrize("pattern", ["*", "1*", "*7"])
def test_a_scan_returns_what_stays_once(here: Region, pattern: str) -> None:
    here("hset", "h", *(word for number in range(600) for word in (number, "v")))
    cursor, found, pages = b"0", [], 0
    while cursor != b"0" or not pages:
        cursor, page = here("hscan", "h", cursor, "match", pattern, "count", 25, "novalues")
        found += page
        pages += 1
        here.pipeline([("hdel", "h", name) for name in page[:3]])
    wanted = [name for name in map(str, range(600)) if Path(name).match(pattern)]
    assert (found, pages > 1) == (sorted(name.encode() for name in wanted), True)


def test_a_cursor_of_another_key_is_refused(here: Region) -> None:
    here.pipeline([("sadd", key, *range(200)) for key in "ab"])
    assert here("sscan", "b", here("sscan", "a", 0)[0]).startswith(b"ERR unknown cursor")


@pytest.mark.sample(default=1)
@pytest.mark.parametrize(
    ("east_does", "west_does", "expected"),
    [
        ("smove s a 1", "smove s b 1", {"s": "2", "a": "1", "b": "1"}),
        ("spop s 2", "spop s 2 / sadd s 3", {"s": "3"}),
        ("sadd a 3 / sunionstore s a", "sadd b 4 / sunionstore s b", {"s": "4"}),
        ("sdiffstore s s s", "sadd s 1", {"s": "1"}),
    ],
)
def test_concurrent_commands(tmp_path: Path, east_does: str, west_does: str, expected: dict[str, str]) -> None:
    with regions(tmp_path, 2) as (east, west):
        east("sadd", "s", 1, 2)
        exchange(east.store, west.store)
        east.run(east_does)
        west.after(east).run(west_does)
        assert [east("hsetnx", "h", "f", "east"), west("hsetnx", "h", "f", "west")] == [1, 1]
        exchange(east.store, west.store)
        assert east("hget", "h", "f") == west("hget", "h", "f")
        for key, members in expected.items():
            assert east("smembers", key) == west("smembers", key) == members.encode().split()
