"""List commands: compared with Redis, across table files and rollbacks, and between regions."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.differential import Both, Word, random_commands
from tests.support.regions import Region, regions
from tests.support.sampling import FIRST_SEED, seeds, sized
from tests.support.stores import exchange

MIN, MAX = "-9223372036854775808", "9223372036854775807"

SCRIPTS = {
    "push and pop": f"""
        lpush l a b c / rpush l d e "" / lrange l 0 -1 / llen l / type l / lpop l / rpop l / lpop l 0 / lpop l 2
        rpop l 1 / rpop l {MAX} / exists l / lpop l / rpop l / lpop l 0 / lpop l 2 / llen l / lpushx l a / rpushx l a
        exists l / rpush l a / lpushx l b c / rpushx l d e / lrange l 0 -1 / lpop l -1 / rpop l x / lpop l 1 2
        rpop l 1 2 / lpop none -1
        """,
    "ranges": f"""
        rpush l a b c d e / lrange l 1 2 / lrange l -2 -1 / lrange l -100 100 / lrange l 3 1 / lrange l 5 9
        lrange l 0 -6 / lrange l {MIN} {MAX} / lrange l {MAX} {MIN} / lrange l a 1 / lrange l 0 b / lrange none 0 -1
        lindex l 0 / lindex l 4 / lindex l 5 / lindex l -5 / lindex l -6 / lindex l {MIN} / lindex l {MAX} / lindex l x
        lindex none 0 / lindex none x / lset l 0 A / lset l -1 E / lset l 5 x / lset l -6 x / lset l x x
        lset none 0 x / lset none x x / ltrim l 0 -1 / ltrim l 1 -2 / lrange l 0 -1 / ltrim l x 1 / ltrim l 1 x
        ltrim l {MIN} 1 / lrange l 0 -1 / ltrim l 2 1 / exists l / ltrim none 0 1
        """,
    "by value": f"""
        rpush l a b a c a b / lpos l a / lpos l x / lpos l a rank 2 / lpos l a rank -1 / lpos l a rank 4
        lpos l a count 0 / lpos l a count 2 rank -1 / lpos l a count 0 maxlen 3 / lpos l c maxlen 3 / lpos l x count 1
        lpos l a rank -2 maxlen 4 count 0 / lpos l a rank 0 / lpos l a rank x / lpos l a rank {MIN} / lpos l a count -1
        lpos l a maxlen -1 / lpos l a count x / lpos l a rank / lpos l a foo 1 / lpos none a / lpos none a count 0
        lpos l a rank {MAX} / linsert l before a 0 / linsert l after a 1 / linsert l AFTER b 2 / linsert l before x y
        linsert l middle a y / linsert none before a b / lrange l 0 -1 / lrem l 1 a / lrem l -1 b / lrem l 0 x
        lrange l 0 -1 / lrem l 0 a / lrem l x a / lrem l {MIN} a / lrem l {MAX} 0 / lrem none 0 a / lrange l 0 -1
        """,
    "several lists": """
        rpush a 1 2 3 4 / lmove a b left right / lmove a b RIGHT LEFT / rpoplpush a b / lrange b 0 -1
        lmove b b left right / lmove b b left left / rpoplpush b b / lrange b 0 -1 / lmove none b left left
        rpoplpush none b / lmove a b up left / lmove a b left down / lmpop 2 none b left / lmpop 2 a b right count 5
        lmpop 1 a left / lmpop 0 a left / lmpop x a left / lmpop 2 a left / lmpop 9223372036854775807 a left
        lmpop 1 b up / lmpop 1 b left count 0 / lmpop 1 b left count x / lmpop 1 b left count / lmpop 1 b left foo 1
        lmpop 1 b left count 1 count 1 / lrange b 0 -1
        """,
    "wrong types": """
        set s v / rpush l a / lpush s a / rpushx s a / lpop s / rpop s 0 / llen s / lrange s 0 1 / lindex s 0
        lset s 0 a / linsert s before a b / lrem s 0 a / lpos s a / ltrim s 0 1 / lmove s l left left
        lmove l s left left / lmove none s left left / lmpop 2 s l left / lrange l 0 -1 / get l / sadd l a
        lmpop 2 l s left / rpush l a / set l v / get l
        """,
    "expiry": """
        rpush l a / pexpireat l 33000000000000 / rpoplpush l l / rpush l b / ltrim l 1 1 / pexpiretime l / lpop l
        rpush l c / pexpiretime l / pexpireat l 33000000000000 / ltrim l 1 0 / lpush l d / pexpiretime l
        pexpireat l 1 / lpop l / lpush l e / lrange l 0 -1
        """,
}
TEMPLATES = """
    lpush|rpush KEY ITEM... / lpush|rpush KEY ITEM... / lpush|rpush|lpushx|rpushx KEY ITEM... / lpop|rpop KEY COUNT?
    lmove KEY KEY left|right left|right / lmpop 2 KEY KEY left|right count COUNT / lrange KEY INDEX INDEX
    lindex KEY INDEX / lset KEY INDEX ITEM / linsert KEY before|after ITEM ITEM / lrem KEY INDEX ITEM
    ltrim KEY 0|0|1 -1|-2|20 / lpos KEY ITEM rank INDEX count COUNT maxlen COUNT
"""
POOLS: dict[str, list[Word]] = {"KEY": [*"ab"], "ITEM": [*"uvwxyz"], "COUNT": [0, 1, 2, 3], "INDEX": [*range(-6, 7)]}


@pytest.mark.parametrize("subject", SCRIPTS)
def test_replies_are_those_of_redis(both: Both, subject: str) -> None:
    both.run(SCRIPTS[subject])


def test_arity(both: Both) -> None:
    both.compare_arity(
        "lpush rpush lpushx rpushx lpop rpop lmpop lmove rpoplpush llen lrange lindex lset linsert lrem lpos ltrim"
    )


@pytest.mark.parametrize("seed", seeds(50, 1))
def test_random_commands(both: Both, seed: int) -> None:
    both.run(random_commands(seed + both.protocol, TEMPLATES, POOLS, 600))
    both.compare_keys("a", "b")


def test_long_list(both: Both) -> None:
    """Beyond the cached ends, and with the index of ranks."""
    both.compare("rpush", "l", *range(3000))
    both.run("""
        lindex l 1500 / lrange l 1000 1200 / lpop l 300 / rpop l 200 / lset l 700 x / linsert l after x y
        lpush l a b / lpos l y / lrem l -1 x / ltrim l 400 -400 / lindex l -900 / rpop l / lpop l / lrange l 0 -1
        """)


@pytest.fixture
def here(tmp_path: Path) -> Iterator[Region]:
    with regions(tmp_path, 1) as (region,):
        yield region


@pytest.fixture
def two(tmp_path: Path) -> Iterator[list[Region]]:
    with regions(tmp_path, 2) as made:
        yield made


@pytest.mark.slow
def test_a_deque_across_flushes_and_other_writers(here: Region) -> None:
    draw = random.Random(FIRST_SEED + 1)
    model: deque[bytes] = deque()
    for step in range(sized(1500, 30000)):
        item, back = b"%d" % step, draw.random() < 0.5
        if draw.random() < (0.7 if step // 500 % 2 == 0 else 0.3):
            batch = [item] * draw.choice([1, 1, 1, 2, 3] * 30 + [200])
            (model.extend if back else model.extendleft)(batch)
            assert here("rpush" if back else "lpush", "q", *batch) == len(model)
        else:
            count = draw.choice([1, 1, 2, 7])
            expected = [model.pop() if back else model.popleft() for _ in range(min(count, len(model)))]
            assert here("rpop" if back else "lpop", "q", count) == (expected or None)
        if step % 301 == 0:
            here.store.compact()
        if step % 97 == 0:
            here.store.sequence(b"q").append(item)
            model.append(item)
    assert here("lrange", "q", 0, -1) == list(model)


def test_positions_do_not_grow_when_the_ends_alternate(here: Region) -> None:
    here("rpush", "q", "x")
    for _ in range(50):
        here.run("rpush q x / lpop q / lpush q x / rpop q")
    [(position, _)] = here.store.sequence(b"q").items()
    assert len(position) == 20


def test_a_queue_does_not_walk_its_deletion_markers(here: Region) -> None:
    for _ in range(4):
        here.pipeline([("lpush", "q", "job")] * 500)
        here.pipeline([("lpush", "q", "job"), ("rpop", "q"), ("rpop", "q")] * 499)
        here.store.compact()
    assert here("llen", "q") == 4
    assert here.store.stats()["dead_entries_visited"] == 0


def test_concurrent_pushes_are_ordered_by_time(two: list[Region]) -> None:
    east, west = two
    now_ms = east.store.wall_ms()
    for number in range(6):
        for region in two:
            region.store.set_time(now_ms + 1 + number)
        two[number % 2]("lpush", "q", number)
    exchange(east.store, west.store)
    assert east("rpop", "q", 9) == west("rpop", "q", 9) == [b"%d" % number for number in range(6)]


@pytest.mark.parametrize(
    ("east_does", "west_does", "items", "moved"),
    [
        ("lpop l", "lpop l", "b c", ""),
        ("lpop l", "rpop l / rpush l d", "b d", ""),
        ("lmove l m left left", "lmove l m left left", "b c", "a a"),
        ("linsert l after a x", "linsert l before c y / lrem l 0 a", "x b y c", ""),
        ("lset l 0 x", "lpop l", "x b c", ""),
        ("ltrim l 1 0", "lpush l x", "x", ""),
        ("ltrim l 0 0", "rpush l x", "a x", ""),
        ("lrem l 0 b", "rpush l b", "a c b", ""),
    ],
)
def test_concurrent_commands(two: list[Region], east_does: str, west_does: str, items: str, moved: str) -> None:
    east, west = two
    east("rpush", "l", *"abc")
    exchange(east.store, west.store)
    east.run(east_does)
    west.run(west_does)
    exchange(east.store, west.store)
    for region in two:
        assert region("lrange", "m", 0, -1) == moved.encode().split()
        assert region("lpop", "l", 9) == items.encode().split()
