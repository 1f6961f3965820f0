"""What commands rely on, so that a race with another region can be reported; see resp/claiming.pxd.

Pops, SET NX, APPEND, SETRANGE, WATCH and XREAD make their claims in their handlers.
"""

from typing import Final, Literal, NamedTuple


class Claim(NamedTuple):
    """A claim that a command makes when it has changed a value.

    Attributes:
        kind: The race that is reported.
        on: Whole keys, the elements that it has `changed`, the elements `named` after the key, or the key's
            `existence`. A read in a script depends on its whole keys unless it has a claim on one of the last two.
        options: If given, one of these words must be among the arguments from `first` to `last` (0: the end).
        unless: The option must be absent instead.
        when: `counted`: the client seems to act on the count that is returned for the arguments from `first` on.
            `trimmed`, `ranked`: the range that is kept, or removed, takes a number of elements.
            `nested`: the path is not the root.
    """

    kind: Literal["pop", "nx", "take", "update", "revive", "id", "deleted", "ttl", "has ttl"]
    on: Literal["keys", "first key", "last key", "changed", "named", "existence"] = "keys"
    options: str = ""
    first: int = 3
    last: int = 0
    unless: bool = False
    when: Literal["always", "counted", "trimmed", "ranked", "nested"] = "always"


_COMPARISONS: Final = "IFEQ IFNE IFDEQ IFDNE"
_BELOW_ROOT: Final = Claim("revive", "first key", when="nested")
_GROUPS: Final = {
    "set": (
        Claim("revive", options="XX IFEQ"),
        Claim("take", options="GET"),
        Claim("update", options=_COMPARISONS),
        Claim("ttl", options="KEEPTTL"),
    ),
    "msetex": (
        Claim("nx", options="NX", first=4),
        Claim("revive", options="XX", first=4),
        Claim("ttl", options="KEEPTTL", first=4),
    ),
    "del unlink": (Claim("deleted", first=1, when="counted"),),
    "zrem srem hdel": (Claim("take", "named", first=2, when="counted"),),
    "sadd": (Claim("nx", "named", first=2, when="counted"),),
    "lrem": (Claim("pop", options="0", first=2, last=2, unless=True), Claim("pop", when="counted")),
    "ltrim json.arrtrim": (Claim("pop", when="trimmed"),),
    "zremrangebyrank": (Claim("pop", when="ranked"),),
    "swapdb": (Claim("take", "changed"),),
    "msetnx": (Claim("nx"),),
    "getdel getset delifeq": (Claim("take"),),
    "delex": (Claim("take", options=_COMPARISONS, first=2),),
    "bitfield": (Claim("update", "changed", "INCRBY", first=2),),
    "increx": (Claim("update", options="LBOUND UBOUND", first=2),),
    "incr incrby": (Claim("id"),),
    "rename move ew.move": (Claim("take", "first key"),),
    "renamenx": (Claim("take", "first key"), Claim("nx", "last key")),
    "copy restore": (Claim("nx", "last key", "REPLACE", unless=True),),
    "hincrby": (Claim("id", "named"),),
    "hsetnx": (Claim("nx", "changed"),),
    "hsetex": (
        Claim("ttl", "changed", "KEEPTTL", 2, 3),
        Claim("nx", "changed", "FNX NX", 2, 4),
        Claim("revive", "changed", "FXX", 2, 4),
        Claim("revive", "keys", "FXX", 2, 4),
    ),
    "hexpire hpexpire hexpireat hpexpireat": (
        Claim("ttl", "changed", "NX", last=3),
        Claim("has ttl", "changed", "XX GT", last=3),
    ),
    "hgetdel": (Claim("take", "changed"),),
    "zadd geoadd": (
        Claim("nx", "changed", "NX", 2, 4),
        Claim("revive", "changed", "XX", 2, 5),
        Claim("revive", "keys", "XX", 2, 5),
    ),
    "lpushx rpushx lset linsert json.arrappend json.arrinsert": (Claim("revive"),),
    "lmove blmove rpoplpush brpoplpush": (Claim("revive", "first key"),),
    "xdel xdelex xack xackdel xnack xsetid xgroup|setid xgroup|createconsumer": (Claim("revive"),),
    "xgroup|create": (Claim("revive", options="MKSTREAM", first=5, unless=True),),
    "xadd": (Claim("revive", options="NOMKSTREAM", first=2, last=2),),
    "smove json.arrpop": (Claim("pop", "first key"),),
    "xreadgroup xclaim xautoclaim": (Claim("pop", "changed"), Claim("revive")),
    "json.set": (Claim("nx", "changed", "NX", 4), Claim("revive", "changed", "XX", 4), _BELOW_ROOT),
    "json.merge json.mset": (_BELOW_ROOT,),
    "json.numincrby": (Claim("revive", "changed"), Claim("revive")),
    "json.strappend json.toggle json.nummultby": (Claim("update", "changed"), Claim("revive")),
    "hget hmget hexists hstrlen sismember smismember zscore zmscore geopos": (Claim("update", "named"),),
    "exists type touch ttl pttl expiretime pexpiretime": (Claim("update", "existence"),),
}
CLAIMS: Final = {name: claims for names, claims in _GROUPS.items() for name in names.split()}

# The commands which show that a client acts on a count.
_USES: Final = {
    "poll": "zrangebyscore zrange",
    "push": "lpush rpush",
    "act": "xadd incr incrby decr decrby incrbyfloat hincrby hincrbyfloat zincrby",
}
COUNT_USES: Final = {name: use for use, names in _USES.items() for name in names.split()}
