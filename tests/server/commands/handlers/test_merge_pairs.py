"""Two regions run different commands on one key: they converge."""

from itertools import permutations

import pytest

from tests.server.commands.handlers.test_merge_column import DOCUMENT, play, servers
from tests.support.differential import commands_of

__all__ = ["servers"]

TTLS = "expire k 100 / expire k 9000 gt / expire k 200 lt / expire k 300 xx / expire k 400 nx / persist k"
FIELD_TTLS = " / ".join(f"h{command} fields 1 f" for command in TTLS.split(" / "))
STRING_WRITES = f"set k 5 / set k 6 keepttl / set k 7 ex 700 / append k 1 / incr k / {TTLS}"
FIELD_WRITES = f"hset k f 5 / hsetex k keepttl fields 1 f 6 / hincrby k f 1 / {FIELD_TTLS}"
# By the commands that set them up.
COMMANDS = {
    "ping": "set k a / set k b nx / incr k / sadd k m / rpush k i / hset k f a / hincrby k f 1 / hsetnx k f b / del k",
    "set k 10": f"{STRING_WRITES} / set k a / set k 8 xx / getdel k / del k / setrange k 0 2 / getset k 3",
    "set k 10 ex 5000": STRING_WRITES,
    "sadd k x y": "sadd k x / sadd k z / srem k x / spop k 2 / smove k j x / del k / rename k j / sunionstore j k",
    "hset k f 1 g 2": f"""
        {FIELD_WRITES} / hset k f a / hdel k f / hgetdel k fields 1 f / hsetex k fxx fields 1 f 7 / del k
    """,
    "hsetex k ex 5000 fields 2 f 1 g 2": FIELD_WRITES,
    "rpush k x y x z": """
        lpush k a / rpushx k b / linsert k before y c / lset k 0 d / lrem k 1 x / lrem k 0 x / ltrim k 1 -1
        ltrim k 0 1 / lpop k / rpop k / lmove k k left right / del k
    """,
    "zadd k 5 x 6 y 7 z": """
        zadd k 1 x / zadd k xx 2 x / zadd k gt 9 x / zadd k lt 3 x / zincrby k 1 x / zadd k xx incr 1 x / zrem k x
        zremrangebyrank k 0 0 / zremrangebyscore k 0 5 / zpopmin k / del k
    """,
    f"json.set k $ '{DOCUMENT}'": """
        json.set k $.o.x 3 / json.set k $.o.y 4 / json.set k $.l[0] 9 / json.del k $.n / json.del k $.o / json.del k $.l
        json.clear k $.l / json.numincrby k $.n 1 / json.nummultby k $.n 3 / json.arrappend k $.l 4
        json.arrpop k $.l 0 / json.arrtrim k $.l 1 -1 / json.set k $ {} / del k
    """,
    f"""json.set k $ '{{"n":0,"l":{[*range(1, 65)]}}}'""": """
        json.set k $.l[0] 9 / json.numincrby k $.l[0] 5 / json.del k $.l / json.clear k $.l / json.arrappend k $.l 4
        json.arrpop k $.l 0 / json.arrtrim k $.l 1 -1 / json.set k $ {} / del k
    """,
    """json.set k $ '{"o":{"n":2,"l":[1,2],"p":{}}}'""": """
        json.set k $.o.l [7,8] / json.set k $.o.l [] / json.set k $.o {} / json.merge k $.o '{"l":[9]}'
        json.set k $.o '{"n":5,"l":[6],"p":{}}' / json.arrappend k $.o.l 4 / json.arrinsert k $.o.l 0 3
        json.numincrby k $.o.n 1 / json.nummultby k $.o.n 3 / json.set k $.o.p.x 1 / json.set k $.o.y 1
    """,
    "xadd k 1 f x / xadd k 2 f y / xadd k 3 f z / xgroup create k g 0 / xreadgroup group g c count 1 streams k >": """
        xadd k nomkstream 4 f a / xtrim k maxlen 1 / xdel k 2 / xgroup create k h 0 / xgroup setid k g 0 / xack k g 1
        xgroup destroy k g / xgroup delconsumer k g c / xreadgroup group g a streams k > / xclaim k g b 5 1
        xreadgroup group g d noack streams k > / del k
    """,
}


@pytest.mark.soak
@pytest.mark.parametrize("setup", COMMANDS, ids=lambda setup: setup[:20])
def test_pairs_converge(servers, setup):
    east, west, _ = servers
    for earlier, later in permutations(commands_of(COMMANDS[setup]), 2):
        play(servers, setup, (east, earlier), (west, later), stable=True)
        assert east.store.digest() == west.store.digest()
