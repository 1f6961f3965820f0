"""What is searched: for each type a few small sets of commands that interact.

`k` and `j` are the keys. `@` is 1 in one region and 2 in the other. `evict` evicts the keys, if the policy allows.
"""

from __future__ import annotations

from typing import NamedTuple

# Absolute expiry times that are never reached. `pexpire k 100000` is the one that an `expiring` domain reaches.
LATE, LATER = "pexpireat k 900000000000@", "pexpireat k 950000000000@"
SOON = "pexpire k 100000"


class Domain(NamedTuple):
    """Commands and the states that they start from. Lists are separated by " / ".

    Attributes:
        reads: Commands that show the whole state.
        policies: The merge policies to search under.
        eviction: The `maxmemory-policy`.
        expiring: The time of SOON passes at each point of a run.
    """

    setups: tuple[str, ...]
    commands: str
    reads: str
    policies: tuple[str, ...] = ("lww", "delete-wins")
    eviction: str = ""
    expiring: bool = False


TTL = "pexpiretime k"
STRING, SET, HASH = f"get k / {TTL}", f"smembers k / {TTL}", f"hgetall k / {TTL}"
LIST, ZSET = f"lrange k 0 -1 / {TTL}", f"zrange k 0 -1 withscores / {TTL}"
EVERY_POLICY = ("lww", "delete-wins", "siblings")
OLD_TTL = "pexpireat k 8000000000000"
GROUP = "xadd k 1 f x / xadd k 2 f y / xgroup create k g 0 / xreadgroup group g c count 1 streams k >"

DOMAINS = {
    "strings": Domain(
        ("", "set k 9"), "set k @0 / get k / del k / getdel k / set k @1 nx / append k @", STRING, EVERY_POLICY
    ),
    "counters": Domain(("", "set k 9"), f"incrby k @ / set k @0 / del k / getset k 0 / {LATE}", STRING, EVERY_POLICY),
    "ttls": Domain(
        ("set k 9", f"set k 9 / {OLD_TTL}"), f"{LATE} / {LATE} nx / {LATER} gt / persist k / incr k / del k", STRING
    ),
    "bits": Domain(("", "set k A"), "setbit k @ 1 / setbit k 1 0 / setrange k 1 @ / set k @ / del k", STRING),
    "conditions": Domain(
        ("", "set k A", "setbit k 1 1"), "set k @ xx / set k 1@ nx / setbit k @ 1 / set k 2@ / del k", STRING, ("lww",)
    ),
    "sets": Domain(("", "sadd k x y"), "sadd k x / sadd k y / srem k x / srem k y / smembers k / del k", SET),
    "set moves": Domain(
        ("sadd k x y",), "sadd k x / smove k j x / smove j k x / srem j x / del k", "smembers k / smembers j"
    ),
    "hashes": Domain(
        ("", "hset k f 9 g 9"), "hset k f @0 / hset k g @0 / hincrby k f @ / hdel k f / hsetnx k f @1 / del k", HASH
    ),
    "field ttls": Domain(
        ("hset k f 9 g 9",),
        "hset k f @0 / hincrby k f @ / hpexpireat k 900000000000@ fields 1 f / hpersist k fields 1 f / hdel k f",
        "hgetall k / hpexpiretime k fields 1 f",
    ),
    "queues": Domain(
        ("", "rpush k x y"), "rpush k @ / lpush k @ / lpop k / lrange k 0 -1 / del k / ltrim k 1 -1", LIST
    ),
    "list edits": Domain(
        ("rpush k x y",), "lpush k x / lrem k 0 x / lrem k 1 y / ltrim k 0 1 / lset k 0 @ / linsert k before y @", LIST
    ),
    "scores": Domain(
        ("", "zadd k 5 x 6 y"),
        "zadd k @ x / zadd k xx 1@ x / zadd k gt 2@ x / zincrby k @00 x / zrem k x / del k",
        ZSET,
    ),
    "ranges": Domain(
        ("", "zadd k 5 x 6 y"),
        "zadd k @ m@ / zadd k 9 x / zpopmin k / zremrangebyscore k 0 5 / zremrangebyrank k 0 -3",
        ZSET,
    ),
    "stream ids": Domain(
        ("", "xadd k 1 f x"),
        "xadd k 2 f @ / xadd k 3@ f @ / xdel k 2 / xtrim k maxlen 1 / del k",
        # The adds show the last ID, which outlives its entry.
        "xrange k - + / xadd k 2 f z / xadd k 31 f z / xadd k 32 f z",
    ),
    "stream caps": Domain(
        ("", "xadd k 1 f x"), "xadd k * f @ / xadd k maxlen 2 * f @ / xtrim k maxlen 1 / del k", "xrange k - +"
    ),
    # A late entry is delivered after newer ones, so the entries are compared in the order of their delivery.
    "groups": Domain(
        (GROUP,),
        "xadd k * f @ / xreadgroup group g c@ count 1 streams k > / xreadgroup group g c@ count 1 noack streams k >"
        " / xack k g 1 / xclaim k g c@ 0 1",
        "xlen k / xpending k g / xreadgroup group g c1 streams k 0 / xreadgroup group g c2 streams k 0"
        " / xreadgroup group g last streams k >",
    ),
    "documents": Domain(
        ('json.set k $ {"n":9,"l":[8,9]}',),
        "json.set k $.n @0 / json.numincrby k $.n @ / json.del k $.n / json.arrappend k $.l @ / json.arrpop k $.l 0"
        ' / json.set k $ {"n":@,"l":[]}',
        "json.get k $.n $.l",
    ),
    "paths": Domain(
        ("", 'json.set k $ {"o":{"x":9}}'),
        'json.set k $.o.x @ / json.set k $.b @ / json.del k $.o / json.merge k $ {"o":{"y":@}} / json.set k $ {"o":{}}'
        " / del k",
        "json.get k $.o.x $.o.y $.b / json.type k $.o",
        ("lww",),
    ),
    "expiring documents": Domain(
        ("", "json.set k $ 9", f"json.set k $ 9 / {OLD_TTL}"),
        f"json.set k $ @ / {LATE} / persist k",
        f"json.get k / {TTL}",
        ("lww",),
    ),
    "sketches": Domain(("", "pfadd k x"), "pfadd k x / pfadd k @ / del k", "dump k"),
    "types": Domain(("",), "set k @ / incr k / sadd k @ / rpush k @ / del k", "type k / dump k"),
    "set stores": Domain(
        ("sadd j x", "sadd j x / sadd k y"),
        "sadd j @ / srem j x / sunionstore k j / sadd k @ / del k",
        "smembers k / smembers j",
    ),
    "score stores": Domain(
        ("zadd j 5 x / zadd k 6 x",),
        "zincrby j @ x / zunionstore k 1 j / zadd k @ x / zincrby k @0 x / del k",
        "zrange k 0 -1 withscores / zrange j 0 -1 withscores",
    ),
    "renames": Domain(
        ("rpush j x", "rpush j x / rpush k y"),
        "rpush j z / rename j k / copy j k replace / rpush k @ / del k",
        "lrange k 0 -1 / lrange j 0 -1",
    ),
    "expiring counters": Domain(
        (f"set k 9 / {SOON}",), f"incrby k @ / set k @0 / {LATE} / del k", STRING, expiring=True
    ),
    "expiring lists": Domain((f"rpush k x / {SOON}",), f"rpush k @ / lpop k / {LATE} / del k", LIST, expiring=True),
    **{
        f"{name} under {policy}": Domain(
            (f"{setup} / {OLD_TTL}",), f"{write} / {LATE} / del k / evict", reads, ("lww",), eviction=f"{policy}-lru"
        )
        for policy in ("allkeys", "volatile")
        for name, setup, write, reads in (
            ("lists", "rpush k x", "rpush k @", LIST),
            ("hashes", "hset k f 9", "hset k g@ 1", HASH),
            ("counters", "set k 9", "incrby k @", STRING),
        )
    },
}
