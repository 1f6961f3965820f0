"""Which concurrent commands of two regions are found to race. `k` and `j` stand for a case's own keys."""

from __future__ import annotations

import re

import pytest

from everwrite.bindings.races import take_races, watch_races
from everwrite.server.commands.handlers.command_table import BY_NAME
from tests.support.regions import regions
from tests.support.stores import exchange

GROUP = "xadd k 1-1 f v / xadd k 1-2 f v / xgroup create k g 0"
DOCUMENT = 'json.set k $ {"a":true,"b":true,"s":"x","n":2,"l":[1,2]}'
NESTED = 'json.set k $ {"o":{"n":2,"l":[1,2],"p":{}}}'
RUN = f"json.set k $ [[{'2,' * 63}2]]"
ORDERS = " / ".join(f"incr k / hset j:{number}:items f v" for number in (1, 2, 3))

# The kind or None, the shared state, the later region's commands, and the earlier region's if they differ.
# Commands in brackets run as one script.
CASES = [
    ("take", "set k 1", "getdel k"),
    ("take", "set k 1", "getdel k", "set k 2"),
    ("take", "", "getset k 1"),
    ("take", "set k 1", "set k 2 get"),
    ("take", "set k 1", "delifeq k 1"),
    ("take", "set k 1", "delex k ifeq 1"),
    ("take", "hset k f 1 g 1", "hgetdel k fields 1 f"),
    ("take", "sadd k a", "rename k j"),
    ("take", "set k 1", "move k 1"),
    ("take", "hset k f 1", "[hget k f, del k]"),
    ("take", "set k 1", "watch k / multi / del k / exec"),
    ("nx", "", "set k 1 nx"),
    ("nx", "", "hsetnx k f 1"),
    ("nx", "", "hsetex k fnx fields 1 f 1"),
    ("nx", "", "msetnx k 1 j 1"),
    ("nx", "", "msetex 1 k 1 nx"),
    ("nx", "", "zadd k nx 1 m"),
    ("nx", "sadd j a", "renamenx j k", "sadd k b"),
    ("nx", "sadd j a", "copy j k"),
    ("nx", DOCUMENT, "json.set k $.c 1 nx"),
    ("nx", "", "[exists k, hset k mine 1]", "[exists k, hset k theirs 1]"),
    ("update", "hset k left 1", "[hget k left, hset k left 0]"),
    ("update", "", "[get k, incr k]"),
    ("update", "", "[zcard k, zadd k 1 mine]", "[zcard k, zadd k 1 theirs]"),
    ("update", "set k 1", "multi / [get k, set k 2] / exec"),
    ("update", "set k 1", "watch k / multi / set k 2 / exec"),
    ("update", "mset k 1 j 1", "watch k j / multi / set j 0 / exec", "watch k j / multi / set k 0 / exec"),
    ("update", "set k 1", "set k 2 ifeq 1"),
    ("update", "set k a", "append k b"),
    ("update", "set k " + "a" * 9000, "append k b"),
    ("update", "", "setrange k 0 " + "a" * 2000, "setrange k 2000 " + "b" * 2000),
    ("update", "", "bitfield k incrby u8 0 1"),
    ("update", "zadd k 1 m", "zadd k xx 2 m", "zrem k m"),
    ("update", DOCUMENT, "json.toggle k $.a"),
    ("update", DOCUMENT, 'json.strappend k $.s "y"'),
    ("update", DOCUMENT, "json.nummultby k $.n 3"),
    ("revive", "set k 1", "set k 2 xx", "del k"),
    ("revive", "rpush k a", "rpushx k b", "del k"),
    ("revive", "hset k user 1", "[exists k, hset k seen 1]", "del k"),
    ("pop", "rpush k a b", "lpop k"),
    ("pop", "sadd k a", "smove k j a"),
    ("pop", DOCUMENT, "json.arrpop k $.l"),
    ("pop", RUN, "json.arrpop k $[0]"),
    ("update", DOCUMENT, "json.set k $.l [7,8]", "json.arrappend k $.l 3"),
    ("update", DOCUMENT, "json.arrinsert k $.l 1 3", "json.set k $.l [7,8]"),
    ("update", RUN, f"json.set k $[0] [{'3,' * 63}3]", "json.arrappend k $[0] 4"),
    ("update", NESTED, 'json.set k $.o {"l":[7]}', "json.arrappend k $.o.l 3"),
    ("update", NESTED, "json.set k $.o {}", "json.set k $.o.p.x 1"),
    ("update", NESTED, "json.set k $.o {}", "json.numincrby k $.o.n 1"),
    ("update", NESTED, "json.set k $.o {}", "json.nummultby k $.o.n 3"),
    ("update", NESTED, "json.set k $.o {}", "json.set k $.o.n 3 xx"),
    ("update", RUN, "json.nummultby k $[0][1] 3"),
    ("pop", GROUP, "xreadgroup group g c count 1 streams k >"),
    ("pop", f"{GROUP} / xreadgroup group g c streams k >", "xclaim k g d 0 1-1"),
    ("id", "", ORDERS),
    ("id", "", "incr k:user_id"),
    ("id", "", "incr k:id / set j:1 v"),
    (None, "", "incr k:country:ID / hincrby j id 1"),
    ("id", "", "incrby seq:k 100"),
    ("id", "", "hincrby k nextUserId 1"),
    ("id", "", "xadd k 8 f v", "xadd k 7 f v"),
    ("cap", "xadd k 1 f v", "xadd k maxlen 1 * f v"),
    (None, "xadd k 1 f v", "xadd k maxlen ~ 1 * f v"),
    ("take", "set k 1", "multi / get k / del k / exec"),
    ("order", "sadd k x y", "sadd k x / srem k y", "sadd k y / srem k x"),
    ("order", "", "multi / del k / rpush k a / exec", "rpush k b"),
    ("tail", "", "xadd k * f v / xread streams k 0", "xadd k * f v"),
    ("pop", "rpush k a b c", "ltrim k 1 -1"),
    ("pop", "rpush k a b c", "ltrim k 0 -2"),
    ("pop", "rpush k a a", "lrem k 1 a"),
    ("pop", "rpush k a b", "lrem k 0 a / lpush k a"),
    ("pop", "zadd k 1 a 2 b", "zremrangebyrank k 0 0"),
    ("pop", GROUP, "xreadgroup group g c count 1 noack streams k >", "xreadgroup group g c noack streams k >"),
    ("pop", GROUP, "xreadgroup group g c noack streams k >", "xreadgroup group g c count 1 streams k >"),
    ("pop", "zadd k 1 job", "zrangebyscore k -inf 5 / zrem k job"),
    ("pop", "sadd k job", "srem k job / lpush j job"),
    ("take", "set k 1", "[del k, incr j]"),
    ("take", "set strict:k 1", "del strict:k"),
    ("take", "hset strict:k f 1", "unlink j strict:k"),
    ("take", "zadd strict:k 1 a", "zrem strict:k a"),
    ("nx", "", "sadd strict:k a"),
    ("nx", "", "[sadd k voter, incr j]"),
    ("update", "zadd k 1 m", "zrem k m", "zadd k xx 2 m"),
    ("update", "rpush k a b", "lpop k", "lset k 0 c"),
    ("revive", "rpush k a", "del k", "rpushx k b"),
    ("ttl", "set k 1", "set k 2 keepttl", "expire k 100"),
    ("ttl", "set k a ex 100", "append k b", "persist k"),
    ("ttl", "hsetex k ex 100 fields 1 f 1", "hexpire k 200 gt fields 1 f", "hpersist k fields 1 f"),
    ("ttl", "hsetex k ex 100 fields 1 f 1", "hpersist k fields 1 f", "hexpire k 200 xx fields 1 f"),
    (None, "set k 1", "expire k 100", "set k 2 keepttl"),
    (None, "set k 1 ex 100", "set k 2 keepttl"),
    (None, "set k 1", "set k 2 keepttl / expire k 50", "expire k 100"),
    ("cap", "rpush k a b", "lpush k c / ltrim k 0 1"),
    (None, "rpush k a b", "lpush k c / ltrim k 0 9"),
    (None, "rpush k a b", "ltrim k -1 -1"),
    (None, "rpush k a b", "ltrim k 1 -1", "rpush k c"),
    (None, "rpush k a b", "lrem k 0 a"),
    (None, "rpush k a b", "lrem k 1 a", "lrem k 1 b"),
    (None, "zadd k 1 a 2 b", "zremrangebyrank k 0 -2"),
    (None, "zadd k 1 a", "zrange k 0 9 / zrem k a / lpush j b"),
    (None, "zadd k 1 m", "zrem k m", "zadd k 2 m"),
    (None, "set k 1", "get k / del k / incr j"),
    (None, "mset k 1 j 1", "[del k, del j]"),
    (None, "", "del strict:k"),
    (None, "set strict:k 1", "del strict:k", "set strict:k 2"),
    (None, "xgroup create k g 0 mkstream", "xadd k * f v / xreadgroup group g c noack streams k >"),
    (None, "", "set k 1 / del k"),
    (None, "", "getdel k"),
    (None, "", "bitfield k incrby u8 0 1", "bitfield k incrby u8 8 1"),
    (None, "", "incr k / incr k / incr k / sadd j:1 a / sadd j:2 a / sadd j:3 a"),
    (None, "", "incr k / set j:a:1 v / incr k / set j:b:2 v / incr k / set j:c:3 v"),
    (None, "", "incr k:paid / hincrby j valid 1"),
    (None, "incr k", "getset k 0", "incr k"),
    (None, "set k 1", "set k 2 xx"),
    (None, "", "set k get"),
    (None, "", "hsetnx k mine 1", "hsetnx k theirs 1"),
    (None, "hset k f 1", "hsetnx k f 2", "hset k f 3"),
    (None, "", "[incr k, expire k 100]"),
    (None, "", "[sadd k a, scard k]"),
    (None, "", "multi / get k / incr k / exec"),
    (None, "", "[get k] / [set k 1]"),
    (None, "set k 1", "[get k, expire k 100]", "set k 2"),
    (None, "set k 1", "[get k, set k 2]", "expire k 100"),
    (None, "set k 1", "[get k, sadd j a]", "set k 2"),
    (None, "hset k user 1", "[exists k, hset k seen 1]"),
    (None, "", "[hget k a, hset k a 1]", "[hget k b, hset k b 1]"),
    (None, "set k 1", "watch k / multi / get k / exec", "set k 2"),
    (None, DOCUMENT, "json.toggle k $.a", "json.toggle k $.b"),
    (None, DOCUMENT, "json.set k $.l []", "json.arrappend k $.l 3"),
    (None, DOCUMENT, "json.set k $.l null", "json.arrappend k $.l 3"),
    (None, NESTED, "json.set k $.o {}", "json.set k $.o.n 3"),
    (None, NESTED, 'json.set k $.o {"p":{},"l":[7]}', "json.set k $.o.p.x 1"),
    (None, RUN, "json.nummultby k $[0][1] 3", "json.nummultby k $[0][2] 3"),
    (None, f"{GROUP} / xgroup create k h 0", "xreadgroup group g c streams k >", "xreadgroup group h c streams k >"),
    (None, "", "xadd k * f v"),
    (None, "xadd k 1-1 f v", "xadd k * f v / xread count 1 streams k 0", "xadd k * f v"),
]


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    with regions(tmp_path_factory.mktemp("races"), 2, shared=True) as both:
        for region in both:
            watch_races(region.store, (b"strict:",))
        yield both


def run(region, text, scope):
    commands = []
    for command in re.sub(r"\b[kj]\b", rf"{scope}\g<0>", text).split(" / ") if text else ():
        if command.startswith("["):
            calls = (f"redis.call{tuple(each.split())}" for each in command[1:-1].split(", "))
            commands.append(["eval", " ".join(calls), 0])
        else:
            commands.append(command.split())
    region.pipeline(commands)


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES, ids=lambda case: f"{case[0]}: {case[2][:40]}")
def test_only_concurrent_commands_that_rely_on_each_other_race(pair, case):
    (east, west), (kind, shared, later, *_) = pair, case
    for concurrent in (True, False):
        # Without digits, which could pass for ids.
        scope = "x" * CASES.index(case) + str(concurrent)
        run(east, shared, scope)
        exchange(east.store, west.store)
        run(east, case[-1], scope)
        if not concurrent:
            exchange(east.store, west.store)
            run(west, shared if later.startswith("rename ") else "", scope)
        run(west.after(east), later, scope)
        exchange(east.store, west.store)
        found = {kind for region in pair for _, kind, _ in take_races(region.store)}
        # A report of a particular kind stands for `order`.
        assert (found - {"order"} or found) == ({kind} if kind and concurrent else set())


def test_assumptions_name_commands_that_act_on_keys():
    assert [row for row in BY_NAME.values() if (row.assumes or row.depends) and not row.is_leaf] == []
