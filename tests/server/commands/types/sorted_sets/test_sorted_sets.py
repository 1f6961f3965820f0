"""The sorted-set commands: compared with Redis, and merged between two stores."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from everwrite.server.commands.types.sorted_sets.rows import ROWS
from tests.support.differential import Both, commands_of, decode, random_commands
from tests.support.serving import Serving, served
from tests.support.stores import exchange

SCORES = ["0", "1", "2", "-1", "2.5", "-0.25", "7", "inf", "-inf"]
POOLS = {
    "KEY": ["a", "a", "b", "c"],
    "SOURCE": ["a", "b", "c", "set"],
    "MEMBER": ["m", "n", "o", "p", "q", "mm", ""],
    "SCORE": SCORES,
    "BOUND": [*SCORES, *(f"({score}" for score in SCORES)],
    "NAME": ["-", "+", "[m", "(m", "[mm", "(o", "[p", "(z", "[", "("],
    "INDEX": [0, 1, 2, 3, -1, -2, -4, 9, -9],
    "COUNT": [0, 1, 2, 5],
    "WEIGHT": [1, 2, -1, "0.5"],
    "CONDITION": ["nx", "xx", "gt", "lt", "ch"],
    "SCORED": ["withscores"],
    "REV": ["rev"],
}


def test_arity(both: Both) -> None:
    both.compare_arity(" ".join(row.name for row in ROWS))


def test_adding(both: Both) -> None:
    both.run("""
        zadd z 1 a 2 b / zadd z 1 a 3 b 4 c / zadd z ch 1 a 4 b 5 d / zadd z nx 9 a 9 e / zadd z xx ch 9 a 9 f
        zadd z gt ch 8 a 8 b 1 g / zadd z lt ch 7 a 9 b / zadd z xx gt 1 none / zadd none xx 1 a / exists none
        zadd d 1 a 2 a 3 b 2 a / zadd d ch 5 a 5 a 6 a 1 c 2 c / zadd d nx 1 e 2 e / zadd d gt ch 9 a 7 a 10 a
        zadd z incr 2 a / zadd z incr nx 1 a / zadd z incr xx 1 none / zadd z incr gt -1 a / zadd z incr gt 0 a
        zadd z incr lt -1 a / zadd z incr gt -1 new / zadd z incr ch 1 a
        zadd i inf top -inf bottom +inf also / zincrby i 1 top / zincrby i -inf top / zincrby i inf top
        zincrby i inf new / zincrby i 1.7e308 big / zincrby i 1.7e308 big / zadd i incr nx -inf top
        zadd z 1 / zadd z nx 1 / zadd z 1 a 2 / zadd z nx xx 1 a / zadd z nx gt 1 a / zadd z gt lt 1 a / zadd z nx ch
        zadd z incr 1 a 2 b / zadd z 100 a nan b / zadd z x a / zadd z "" a / zadd z " 1" a / zadd z 1e999 a
        zincrby z x a / zincrby z nan a / zincrby z nx a
        zadd f 0.1 a 1e-7 b 1e21 c 12345678901234567890 d 1e17 e 5e-324 f 0x10 g 1700000000.123456 h
    """)
    both.compare_keys("z", "d", "i", "f")


def test_increments_round_as_sequential_sums(both: Both) -> None:
    both.run("zadd z 0.1 a / zincrby z 0.2 a / zincrby z 0.3 a / zscore z a")
    for base in (2, 3, 7, 100):
        both.run(f"zadd whole {base} m" + " / zincrby whole 0.1 m / zincrby whole 0.2 m" * 4)
    pools = {"N": ["0.1", "0.7", "1.01", "33.333"]}
    both.run(random_commands(1, "zincrby z N a|b / zincrby z N a|b / zmscore z a b", pools, 60))


def test_deliberate_differences(both: Both) -> None:
    both.run("zadd z 1e20 a / zincrby z -1e20 a")
    assert tuple(map(float, both.ask("zincrby", "z", 1, "a"))) == (0, 1)
    assert both.ours.ask("zadd", "z", "-0", "b") == b":1\r\n"
    assert both.ours.ask("zscore", "z", "b") in (b"$1\r\n0\r\n", b",0\r\n")


def test_a_refused_member_changes_nothing(both: Both) -> None:
    for words in (["1", "a", "2", b"x" * 70_000], ["1", "a", "2", "a", "3", b"x" * 70_000]):
        assert both.ours.ask("zadd", "z", *words).startswith(b"-ERR too long")
    both.run("exists z / zadd z 0 a 0 z")
    for command in ("zrangebylex", "zlexcount", "zrevrangebylex"):
        both.compare(command, "z", b"[" + b"m" * 200_000, "-" if "rev" in command else "+")


@pytest.mark.soak
def test_a_change_that_is_too_large_has_no_effect(tmp_path: Path) -> None:
    with served(tmp_path) as host, host.connect() as peer:
        for part in range(4):
            peer.ask("zadd", "z", *(word for n in range(600) for word in (n, b"%065000d" % (4 * n + part))))
        peer.ask("set", "t", "kept")
        for words in commands_of("zrangestore t z 0 -1 / zunionstore t 1 z / zremrangebyrank z 0 -1"):
            assert peer.ask(*words).startswith((b"-ERR too long", b"-ERR the writes exceed the 144 MiB"))
            assert [decode(peer.ask("get", "t")), decode(peer.ask("zcard", "z"))] == [b"kept", 2400]


def test_wrong_types_and_missing_keys(both: Both) -> None:
    script = """
        zrem K a / zcard K / zscore K a / zmscore K a b / zrank K a / zrevrank K a withscore / zcount K 0 1
        zlexcount K - + / zrange K 0 -1 / zrange K 1 0 / zrevrange K 0 -1 withscores / zrangebyscore K (inf 1
        zrevrangebyscore K 1 0 / zrangebylex K + - / zrevrangebylex K + - / zrangestore t K 0 -1 / zpopmin K
        zpopmax K 0 / zmpop 1 K min / zremrangebyrank K 0 1 / zremrangebyscore K 0 1 / zremrangebylex K - +
        zunion 1 K / zinter 2 none K / zdiff 2 none K / zintercard 1 K / zunionstore t 1 K / zadd K xx 1 a
        zadd K xx incr 1 a / zadd K xx 1 a 2 a / zscan K 0 / zrandmember K / zrandmember K -2 withscores
    """
    both.run("set s text")
    for key in ("s", "none"):
        both.run(script.replace("K", key))


def test_argument_errors(both: Both) -> None:
    both.run("""
        zadd z 1 a 2 b 3 c / zrange z a 1 / zrange z 0 1 limit 0 1 / zrange z 0 1 limit 1 -1 / zrange z 0 1 rev rev
        zrange z 0 1 byscore bylex / zrange z - + bylex withscores / zrange z 0 1 byscore limit 0 / zrange z a b bylex
        zrange z 0 9 byscore limit x 1 / zrange z 0 9 byscore limit -1 2 / zrevrange z 0 1 rev / zrevrange z 0 1 byscore
        zrangebyscore z 0 1 rev / zrangebyscore z x 1 / zrangebyscore z 0 nan / zrangebyscore z "" 1e999
        zrangebyscore z ( " 2" / zrangebyscore z ((1 2 / zrangebylex z "" + / zrangebylex z -a + / zcount z 1 x
        zrangebylex z - + withscores / zrangestore t z 0 1 withscores / zlexcount z a b / zremrangebyrank z 0 x
        zrange z -9223372036854775808 9223372036854775807 / zrange z 9223372036854775807 9223372036854775807
        zrangebyscore z 2 9 limit 9223372036854775807 9223372036854775807 / zremrangebyscore z x 1
        zremrangebylex z x + / zrank z a x / zrank z a withscore x / zpopmin z -1 / zpopmin z x / zpopmin z 1 2
        zmpop 0 z min / zmpop x z min / zmpop 2 z min / zmpop 1 z middle / zmpop 1 z min count / zmpop 1 z min count 0
        zmpop 1 z min count 1 count 1 / zmpop 9223372036854775807 z min / zmpop 1 z min other 1
        zunion 0 z / zinterstore t -1 z / zunion x z / zunion 2 z / zunion 1 z weights / zunion 2 z z weights 1
        zunion 1 z weights x / zinter 1 z aggregate / zinter 1 z aggregate avg / zunionstore t 1 z withscores
        zdiff 1 z weights 1 / zdiff 1 z aggregate min / zunion 1 z limit 1 / zintercard 1 z withscores
        zintercard 1 z limit -1 / zintercard 1 z limit x / zintercard 1 z limit / zintercard 0 z
        zpopmax z 9223372036854775807 / exists z
    """)


def test_storing_replaces_any_value_and_its_ttl(both: Both) -> None:
    both.run("zadd z 1 a 2 b inf c / sadd set a x")
    for command in ("zunionstore t 2 z set", "zinterstore t 2 z set", "zdiffstore t 2 z set", "zrangestore t z 0 1"):
        for before in ("set t text ex 100", "zadd t 9 old / zincrby t 1 a / expire t 100"):
            both.run(f"{before} / {command}")
            both.compare_keys("t")
    both.run("""
        zunion 2 z z weights 1 -1 withscores / zinter 2 z z weights 0 0 withscores
        zinter 2 z z weights 1 0 aggregate min withscores / zunionstore z 2 z z / zrangestore z z 1 -1
        zinterstore t 2 z none / exists t / set t text / zrangestore t none 0 -1 / exists t
        expire z 100 / zrange z 0 -1 withscores / zpopmin z 9 / zadd z 1 again / ttl z
    """)


@pytest.mark.sample(default=1)
@pytest.mark.parametrize("seed", range(2))
def test_random_commands(both: Both, seed: int) -> None:
    templates = """
        zadd KEY SCORE MEMBER SCORE MEMBER SCORE MEMBER / zadd KEY CONDITION... SCORE MEMBER SCORE MEMBER
        zadd KEY 3 MEMBER 4 MEMBER 5 MEMBER 6 MEMBER / zadd KEY CONDITION? incr SCORE MEMBER
        zincrby KEY SCORE MEMBER / zrem KEY MEMBER... / zcard KEY / zscore KEY MEMBER / zmscore KEY MEMBER...
        zrank|zrevrank KEY MEMBER / zrank|zrevrank KEY MEMBER withscore / zcount KEY BOUND BOUND
        zrange KEY INDEX INDEX REV? SCORED? / zrevrange KEY INDEX INDEX SCORED?
        zrange KEY BOUND BOUND byscore REV? SCORED? / zrangebyscore|zrevrangebyscore KEY BOUND BOUND limit COUNT INDEX
        zrangestore KEY KEY INDEX INDEX REV? / zrangestore c KEY BOUND BOUND byscore REV? limit COUNT INDEX
        zremrangebyrank KEY INDEX INDEX / zremrangebyscore KEY BOUND BOUND / zpopmin|zpopmax KEY COUNT?
        zmpop 2 KEY KEY min|max / zmpop 1 KEY min|max count 2 / zintercard 2 SOURCE SOURCE limit COUNT
        zunion|zinter|zdiff 2 SOURCE SOURCE SCORED? / zunionstore|zinterstore|zdiffstore c 2 SOURCE SOURCE
        zunion|zinter 3 SOURCE SOURCE SOURCE weights 2 0.5 1 aggregate sum|min|max withscores
        zadd names 0 MEMBER 0 MEMBER / zrangebylex|zrevrangebylex names NAME NAME
        zlexcount names NAME NAME
        zrange names NAME NAME bylex REV? limit COUNT INDEX / zremrangebylex names NAME NAME
    """
    both.run("sadd set m o x")
    both.run(random_commands(seed + 10 * both.protocol, templates, POOLS, 400))
    both.compare_keys("a", "b", "c", "names")


def test_large_sets_use_the_index_of_ranks(both: Both) -> None:
    both.compare("zadd", "z", *(word for n in range(1200) for word in (n // 3, f"m{n}")))
    both.compare("zadd", "names", *(word for n in range(1200) for word in (5, f"{n:04}")))
    pools = {
        "N": [0, 1, 127, 128, 129, 130, 400, 1071, 1199, 1200, 5000],
        "I": [0, 129, 600, 1198, -1, -2, -129, -130, -700],
        "B": ["-inf", "inf", 10, "(10", 52, 200, "(399"],
        "NAME": ["-", "+", "[0100", "(0100", "[0228", "(0229", "[09", "[1199"],
    }
    templates = """
        zrange|zrevrange z I I / zcount z B B / zrangebyscore|zrevrangebyscore z B B limit N 3
        zlexcount names NAME NAME
        zrangebylex|zrevrangebylex names NAME NAME limit N 3 / zrank|zrevrank z m700 / zremrangebyrank z 300 302
    """
    both.run(random_commands(both.protocol, templates, pools, 150))
    both.run("zunionstore u 2 z names / zrange u 1020 1030 withscores / zintercard 2 u z / zdiffstore u 2 u z")


def test_commands_with_several_keys_stay_in_their_database(both: Both) -> None:
    both.run("""
        zadd z 9 other / select 3 / zadd z 1 a 2 b / sadd s b / zunionstore u 2 z s / zrangestore r u 0 0
        zmpop 2 none r min / geoadd g 1 1 a / georadius g 1 1 1 km store t / zinter 2 t u withscores / dbsize
        select 0 / dbsize / zrange z 0 -1
    """)


def test_random_members(both: Both) -> None:
    both.run("""
        zadd z 1.5 a / zrandmember z / zrandmember z 0 / zrandmember z 5 withscores / zrandmember z -3 withscores
        zrandmember z x / zrandmember z 1 withvalues / zrandmember z 1 withscores x / zadd z inf b -2 c
        zrandmember z -9223372036854775808 / zrandmember z 9223372036854775807 withscores / ~ zrandmember z 9
    """)
    assert set(decode(both.ours.ask("zrandmember", "z", -200))) == {b"a", b"b", b"c"}
    assert len(set(decode(both.ours.ask("zrandmember", "z", 2)))) == 2


def test_scanning(both: Both) -> None:
    both.run("""
        zadd z -inf a 0.1 b 3 bb / zscan z 0 / zscan z 0 match b* count 100 / zscan z x / zscan z 0 count 0
        zscan z 0 match / zscan z 0 novalues / zscan z 0 type zset
    """)
    scores = {b"m%d" % n: b"%d" % -n for n in range(1, 300)}
    both.ours.ask("zadd", "large", *(word for member, score in scores.items() for word in (score, member)))
    cursor, found = b"0", {}
    for page in range(len(scores)):
        cursor, flat = decode(both.ours.ask("zscan", "large", cursor, "count", 50))
        found.update(zip(flat[::2], flat[1::2], strict=True))
        # Members that move in the order of scores are still returned.
        both.ours.ask("zadd", "large", page, flat[0])
        if cursor == b"0":
            break
    assert found == scores


class Regions:
    """Two servers that exchange their changes on request."""

    def __init__(self, stack: ExitStack, hosts: list[Serving]) -> None:
        self.stores = [host.store for host in hosts]
        self.peers = [stack.enter_context(host.connect()) for host in hosts]

    def concurrently(self, *scripts: str) -> Any:
        """Run one script in each region, merge, and return the members of `z`, which must be equal in both."""
        for peer, script in zip(self.peers, scripts, strict=True):
            for words in commands_of(script):
                assert not peer.ask(*words).startswith(b"-")
        exchange(*self.stores)
        here, there = (decode(peer.ask("zrange", "z", 0, -1, "withscores")) for peer in self.peers)
        assert here == there
        return b" ".join(here).decode()


@pytest.fixture(scope="module")
def regions(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Regions]:
    with ExitStack() as stack:
        yield Regions(stack, [stack.enter_context(served(tmp_path_factory.mktemp("region"))) for _ in range(2)])


@pytest.mark.parametrize(
    ("here", "there", "outcomes"),
    [
        ("zincrby z 2 a", "zincrby z 0.5 a / zadd z incr 1 a", ["b 2 a 4.5"]),
        ("zadd z 5 a", "zadd z 7 a", ["b 2 a 5", "b 2 a 7"]),
        ("zadd z 5 a", "zincrby z 1 a", ["b 2 a 6"]),
        ("zrem z a b", "zadd z 1 a", ["a 1"]),
        ("zremrangebyscore z -inf inf", "zadd z 0 c", ["c 0"]),
        ("zpopmin z", "zpopmin z / zadd z 0 c", ["c 0 b 2"]),
        ("zadd s 3 x / zunionstore z 1 s", "zadd z 4 y", ["x 3 y 4"]),
        ("zrangestore z z 0 0", "zrangestore z z 1 1", ["a 1", "b 2"]),
        ("geoadd z 0 0 a", "zrem z a b", ["a 3377699720527872"]),
    ],
)
def test_concurrent_writes(regions: Regions, here: str, there: str, outcomes: list[str]) -> None:
    assert regions.concurrently("del z / zadd z 1 a 2 b", "ping") == "a 1 b 2"
    assert regions.concurrently(here, there) in outcomes
