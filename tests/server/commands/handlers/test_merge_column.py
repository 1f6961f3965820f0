"""Each merge rule of the command table: two regions run a command concurrently, and one server runs both orders."""

import pytest

from everwrite.bindings import contents
from everwrite.crdt.database_keys import database_prefix
from everwrite.server.commands.handlers.command_table import SUBCOMMANDS, TABLE, row_of
from everwrite.server.commands.handlers.merges import BELOW_ROOT, FILTERED, Outcome
from tests.support.differential import Error, commands_of
from tests.support.regions import regions
from tests.support.stores import stream_changes

NOW_MS = 1_900_000_000_000
AT = "9000000001|9000000002"
AT_MS = "9000000001000|9000000002000"
TIMES = {"expire": "6000|7000", "pexpire": "6000000|7000000", "expireat": AT, "pexpireat": AT_MS}
DOCUMENT = '{"n":2,"b":true,"s":"x","l":[1,2,3],"o":{"x":1}}'


def library(name, result=0):
    return f"\"#!lua name={name}\\nredis.register_function('{name}', function() return {result} end)\""


def expiries(option="", prefix="", fields=""):
    return " / ".join(f"{prefix}{name} k {time} {option} {fields}" for name, time in TIMES.items())


# By the commands that set them up. In `a|b`, one region sends a and the other b. An option of the table is upper case.
CASES = {
    "ping": f"""
        set k a|b NX / setnx k a|b / msetnx k a|b j c|d / msetex 1 k a|b NX / json.set k $ 1|2 NX / setbit k 1|70 1
        pfadd k a|b / ew.setflag k 1 / ew.setmax k 1|2 / ew.setmin k 1|2 / ew.setmulti k a|b
        ew.bcounter k min 0 add 1|2 / bf.reserve k 0.1|0.01 5|9 / bf.add k a|b / bf.madd k a|b c
        bf.insert k items a|b
        script load "return 1|return 2" / function load replace {library("f", 1)[:-1]}|{library("f", 2)[1:]}
    """,
    f'script load "return 1" / function load {library("f")} / function load {library("g")}': """
        script flush / function flush / function delete f|g / function restore FUNCTIONS replace
    """,
    "mset k 10 a 1 b 2": f"""
        set k a|b / set k a|b XX / set k a|b keepttl / set k a|b exat {AT} / set k a|b GET / set k a|b IFEQ 10
        set k a IFNE a / set k a|b IFDEQ DIGEST / mset k a|b j c|d / msetex 1 k a|b / setex k 1000|2000 a|b
        psetex k 1000000 a|b / msetex 1 k a|b XX
        getset k a|b / getdel k / getex k exat {AT} / delifeq k 10 / delex k / delex k IFEQ 10
        append k a|b / setrange k 0|1 7 / setrange k 0|1 78 / incr k / decr k / incrby k 1|2 / decrby k 1|2
        increx k byint 1|2 / increx k UBOUND 11 / increx k byint -1 LBOUND 9
        incrbyfloat k 0.5|2 / setbit k 7|14 0|1 / setbit k 30 0|1 / bitfield k set u4 4|12 3 / bitfield k set u4 4 3|4
        bitfield k INCRBY u4 4 1|2 / bitop or k a|b / del k|a / unlink k|a / flushdb / flushall / {expiries()}
        {expiries("nx")} / {expiries("LT")} / ew.resolve k CONTEXT a|b
    """,
    "set k 10 ex 5000": f"{expiries('GT')} / {expiries('xx')} / persist k / getex k persist",
    "sadd k x y / sadd a p x / sadd b q y": """
        sadd k p|q / srem k x|y / spop k 2 / smove k a|b x / sinterstore k a|b / sunionstore k a|b / sdiffstore k a|b
        copy a|b j / copy a|b k REPLACE / rename k a|b / renamenx a|b j / move k 1|2 / swapdb 0 1
        sort a|b alpha store k
        restore k 1000000|2000000 DUMP REPLACE / restore j 1000000|2000000 DUMP
    """,
    "hset k f 1 g 2": f"""
        hset k f a|b / hset k p|q 1 / hmset k f a|b / hsetnx k h a|b / hdel k f|g / hgetdel k fields 1 f
        hincrby k f 1|2 / hsetex k FXX fields 1 f a|b
        hincrbyfloat k f 0.5|2 / hsetex k exat {AT} fields 1 f a|b / hsetex k FNX fields 1 h a|b
        hgetex k exat {AT} fields 1 f / {expiries("", "h", "fields 1 f")} / {expiries("LT", "h", "fields 1 f")}
    """,
    "hsetex k ex 5000 fields 2 f 1 g 2": f"hpersist k fields 1 f|g / {expiries('GT', 'h', 'fields 1 f')}",
    "rpush k x y x z": """
        lpush k a|b / rpush k a|b / lpushx k a|b / rpushx k a|b / linsert k before y a|b / lset k 1 a|b / lrem k 1 x
        ltrim k 1 -1 / lpop k / rpop k / lmpop 1 k left / blpop k 0.001 / brpop k 0.001 / blmpop 0.001 1 k left
        lmove k j left left / rpoplpush k j / blmove k j left left 0.001 / brpoplpush k j 0.001
    """,
    "zadd k 5 x 6 y 7 z / zadd a 1 p / zadd b 2 q": """
        zadd k 1|2 x / zadd k XX 1|2 x / zadd k GT 8|9 x / zadd k LT 1|2 x / zadd k NX 1|2 p / zadd k INCR 1|2 x
        zincrby k 1|2 x / zrem k x|y / zremrangebyrank k 0 0 / zremrangebyscore k 0 5|6 / zremrangebylex k - [x|[y
        zpopmin k / zpopmax k / zmpop 1 k min / bzpopmin k 0.001 / bzpopmax k 0.001 / bzmpop 0.001 1 k min
        zrangestore k a|b 0 -1 / zunionstore k 1 a|b / zinterstore k 1 a|b / zdiffstore k 1 a|b
    """,
    "geoadd a 1 1 p / geoadd b 1 1 q": """
        geoadd k 1|2 1 x / geosearchstore k a|b fromlonlat 1 1 byradius 1 km / georadius a|b 1 1 1 km store k
        georadiusbymember a|b p|q 1 km store k / geoadd k NX 1|2 1 x / geoadd a XX 2|3 1 p
    """,
    "pfadd a p / pfadd b q": "pfmerge k a|b",
    f"json.set k $ '{DOCUMENT}'": """
        json.set k $.n 3|4 / json.set k $.n|$.s 3 / json.mset k $.n 3|4 / json.merge k $.o.x 3|4 / json.del k $.n|$.s
        json.forget k $.n|$.s / json.clear k $.l|$.o / json.numincrby k $.n 1|2 / json.nummultby k $.n 3|5
        json.toggle k $.b / json.strappend k $.s '"a"|"b"' / json.arrappend k $.l 4|5 / json.arrinsert k $.l 1 4|5
        json.arrpop k $.l / json.arrtrim k $.l 1 -1 / json.set k $ 3|4 / json.set k $ 3|4 XX
        json.mset k $ 3|4 / json.merge k $ '{"n":3}|{"n":4}' / json.del k $ / json.forget k $
    """,
    "xadd k 1 f x / xadd k 2 f y / xadd k 3 f z / xgroup create k g 0 / xreadgroup group g c count 2 streams k >": """
        xadd k * f a|b / xtrim k maxlen 1|2 / xdel k 1|2 / xdelex k ids 1 1|2 / xackdel k g ids 1 1|2 / xsetid k 8|9
        xgroup create k h 1|2 / xgroup setid k g 0|1 / xgroup destroy k g / xgroup createconsumer k g a|b
        xgroup delconsumer k g c / xreadgroup group g a|b streams k > / xack k g 1|2 / xclaim k g a|b 5 1
        xautoclaim k g a|b 5 0 / xnack k g fail ids 1 1|2
    """,
    "xadd k 1 f x / xadd k 2 f y / xgroup create k g 0 / xreadgroup group g c streams k > / xack k g 1": """
        xdelex k ACKED ids 1 1 / xackdel k g ACKED ids 1 2 / xtrim k maxlen 0 ACKED
    """,
    """json.set k $ '[{"n":1,"l":[1]}]'""": """
        json.numincrby k $[?(@.n>0)].n -1 / json.arrappend k $[?(@.l[-1]==1)].l 2
    """,
}
# Words that stand for a reply.
LOOKUPS = {
    b"DUMP": lambda region: region("dump", "a"),
    b"DIGEST": lambda region: region("digest", "k"),
    b"FUNCTIONS": lambda region: region("function", "dump"),
    b"CONTEXT": lambda region: pairs(region("ew.siblings", "k"))[b"context"],
}
SCRIPTS = ("e0e1f9fabfc9d4800c877a703b823ac0578ff8db", "7f923f79fe76194c868d7e1d0820de36700eb649")
# These need whole nodes: see the tests of users, quotas, SERIAL and search in tests/cluster.
NEED_NODES = {"acl|setuser", "acl|deluser", "ew.quota", "ew.cas", "ft.create", "ft.dropindex"}
NEED_NODES |= {"ft.alter", "ft.aliasadd", "ft.aliasupdate", "ft.aliasdel"}

EXAMPLES = [(setup, words) for setup, script in CASES.items() for words in commands_of(script)]
each_example = pytest.mark.parametrize(
    ("setup", "words"), EXAMPLES, ids=[b" ".join(words)[:40].decode() for _, words in EXAMPLES]
)


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    folder = tmp_path_factory.mktemp("column")
    with regions(folder, 2, shared=True) as two, regions(folder / "single", 1) as one:
        for region in (*two, *one):
            region.store.set_time(NOW_MS)
        yield [*two, *one]


def pairs(flat):
    return dict(zip(flat[::2], flat[1::2], strict=True))


def sides(words):
    return [[word.split(b"|")[side] for word in words] for side in (0, -1)]


def rule_of(words):
    """The row's name, the options that select a rule of their own, and that rule."""
    row = row_of(words)
    for names, rule in row.merge.options:
        by_path = (names == BELOW_ROOT and words[2] != b"$") or (names == FILTERED and b"?" in words[2])
        if by_path or set(names.encode().split()) & set(words):
            return row.name, names, rule
    return row.name, "", row.merge


def value_of(region, key):
    content = contents.read_content(region.store, key, siblings=True)
    elements = content.elements
    if content.kind == "sequence":
        elements = [item for _, item in elements]
    elif content.kind == "hyperloglog":
        elements = region("pfcount", key)
    elif content.kind == "bloom":
        elements = region("bf.card", key), region("bf.mexists", key, "a", "b", "c"), region("bf.info", key, "capacity")
    elif content.kind in ("max", "min"):
        elements = region(f"ew.get{content.kind}", key)
    elif content.kind == "stream":
        groups = [pairs(group) for group in region("xinfo", "groups", key)]
        elements = [
            [fields for _, fields in region("xrange", key, "-", "+")],
            min(int(pairs(region("xinfo", "stream", key))[b"last-generated-id"].split(b"-")[0]), 100),
            [
                (g[b"name"], g[b"consumers"], g[b"last-delivered-id"], region("xpending", key, g[b"name"]))
                for g in groups
            ],
        ]

    def coarse(ms):
        """Relative TTLs depend on when they were set."""
        return ms and (ms if ms > 2 * NOW_MS else round(ms - region.store.now_ms(), -4))

    field_ttls = {field: coarse(ms) for field, ms in content.field_expiries_ms.items()}
    return content.kind, elements, coarse(content.expiry_ms), field_ttls


def data(region):
    keys = [b"k", b"j", b"a", b"b", database_prefix(1) + b"k", database_prefix(2) + b"k"]
    code = region.pipeline([("function", "list", "withcode"), ("script", "exists", *SCRIPTS)])
    return [*(value_of(region, key) for key in keys), code]


def play(servers, setup, *steps, stable=False):
    """Run (region, words) steps in time order without replication between them. Returns the replies and the data.

    `stable`: the regions know that both have the setup.
    """
    first, second = steps[0][0], steps[1][0]

    def settle():
        for sender, receiver in [(first, second), (second, first)] * 2 * (first is not second):
            stream_changes(sender.store, receiver.store)

    first.run(f"flushall / script flush / function flush / {setup}")
    settle()
    for region in (first, second) if stable else ():
        region.store.raise_horizon(region.store.applied)
    known = {word: LOOKUPS[word](first) for _, words in steps for word in words if word in LOOKUPS}
    replies = []
    for pause_ms, (region, words) in zip((10, 1), steps, strict=True):
        for each in servers:
            each.store.set_time(each.store.now_ms() + pause_ms)
        replies.append(region(*(known.get(word, word) for word in words)))
    settle()
    assert first.store.digest() == second.store.digest()
    assert first is second or not any(isinstance(reply, Error) for reply in replies), replies
    return sorted(map(repr, replies)), data(first)


def results(servers, setup, one, other):
    """The results of the two serial orders, and those of two regions with either command as the later one."""
    east, west, single = servers
    orders = [(one, other), (other, one)]
    return (
        [play(servers, setup, (single, first), (single, second)) for first, second in orders],
        [play(servers, setup, (east, first), (west, second)) for first, second in orders],
    )


def test_every_rule_has_an_example():
    stated = {
        (row.name, names)
        for row in TABLE
        if row.merge and row.merge.outcome is not Outcome.ENCLOSED and "internal" not in row.flags
        for names in ("", *dict(row.merge.options))
        if row.name not in NEED_NODES and row.name not in SUBCOMMANDS
    }
    assert stated == {rule_of(words)[:2] for _, words in EXAMPLES}


@pytest.mark.slow
@each_example
def test_two_regions_against_the_serial_orders(servers, setup, words):
    outcome = rule_of(words)[2].outcome
    serial, merged = results(servers, setup, *sides(words))
    serial_data = [found for _, found in serial]
    if outcome is Outcome.RACE:
        assert any(result not in serial for result in merged)
    elif outcome is Outcome.SIBLINGS:
        assert all([value for _, value in found[0][1]] in ([b"a", b"b"], [b"b", b"a"]) for _, found in merged)
    else:
        assert all(found in serial_data for _, found in merged)
        assert outcome is Outcome.ORDERED or serial_data[0] == serial_data[1]


@pytest.mark.slow
@each_example
def test_a_winning_delete_removes_the_concurrent_write(servers, setup, words):
    east, west, _ = servers
    try:
        for region in (east, west):
            region.store.set_policies({b"k": "delete-wins"})
        _, found = play(servers, setup, (east, [b"del", b"k"]), (west, sides(words)[0]))
    finally:
        for region in (east, west):
            region.store.set_policies({})
    assert found[0][0] == "none"
