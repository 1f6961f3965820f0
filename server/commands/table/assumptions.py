"""What commands rely on, so that a race with another region can be reported; see races/assuming.pxd.

Pops, SET NX, APPEND, SETRANGE, WATCH and XREAD make their assumptions in their handlers.
"""

from typing import Final, Literal, NamedTuple


class Assumption(NamedTuple):
    """An assumption that a command makes when it has changed a value.

    Attributes:
        kind: The race that is reported.
        on: Whole keys, the elements that it has `changed`, the elements `named` after the key, or the key's
            `existence`. A read in a script depends on its whole keys unless its rule names one of the last two.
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
_BELOW_ROOT: Final = Assumption("revive", "first key", when="nested")
_GROUPS: Final = {
    "set": (
        Assumption("revive", options="XX IFEQ"),
        Assumption("take", options="GET"),
        Assumption("update", options=_COMPARISONS),
        Assumption("ttl", options="KEEPTTL"),
    ),
    "msetex": (
        Assumption("nx", options="NX", first=4),
        Assumption("revive", options="XX", first=4),
        Assumption("ttl", options="KEEPTTL", first=4),
    ),
    "del unlink": (Assumption("deleted", first=1, when="counted"),),
    "zrem srem hdel": (Assumption("take", "named", first=2, when="counted"),),
    "sadd": (Assumption("nx", "named", first=2, when="counted"),),
    "lrem": (Assumption("pop", options="0", first=2, last=2, unless=True), Assumption("pop", when="counted")),
    "ltrim json.arrtrim": (Assumption("pop", when="trimmed"),),
    "zremrangebyrank": (Assumption("pop", when="ranked"),),
    "swapdb": (Assumption("take", "changed"),),
    "msetnx": (Assumption("nx"),),
    "getdel getset delifeq": (Assumption("take"),),
    "delex": (Assumption("take", options=_COMPARISONS, first=2),),
    "bitfield": (Assumption("update", "changed", "INCRBY", first=2),),
    "increx": (Assumption("update", options="LBOUND UBOUND", first=2),),
    "incr incrby": (Assumption("id"),),
    "rename move ew.move": (Assumption("take", "first key"),),
    "renamenx": (Assumption("take", "first key"), Assumption("nx", "last key")),
    "copy restore": (Assumption("nx", "last key", "REPLACE", unless=True),),
    "hincrby": (Assumption("id", "named"),),
    "hsetnx": (Assumption("nx", "changed"),),
    "hsetex": (
        Assumption("ttl", "changed", "KEEPTTL", 2, 3),
        Assumption("nx", "changed", "FNX NX", 2, 4),
        Assumption("revive", "changed", "FXX", 2, 4),
        Assumption("revive", "keys", "FXX", 2, 4),
    ),
    "hexpire hpexpire hexpireat hpexpireat": (
        Assumption("ttl", "changed", "NX", last=3),
        Assumption("has ttl", "changed", "XX GT", last=3),
    ),
    "hgetdel": (Assumption("take", "changed"),),
    "zadd geoadd": (
        Assumption("nx", "changed", "NX", 2, 4),
        Assumption("revive", "changed", "XX", 2, 5),
        Assumption("revive", "keys", "XX", 2, 5),
    ),
    "lpushx rpushx lset linsert json.arrappend json.arrinsert": (Assumption("revive"),),
    "lmove blmove rpoplpush brpoplpush": (Assumption("revive", "first key"),),
    "xdel xdelex xack xackdel xnack xsetid xgroup|setid xgroup|createconsumer": (Assumption("revive"),),
    "xgroup|create": (Assumption("revive", options="MKSTREAM", first=5, unless=True),),
    "xadd": (Assumption("revive", options="NOMKSTREAM", first=2, last=2),),
    "smove json.arrpop": (Assumption("pop", "first key"),),
    "xreadgroup xclaim xautoclaim": (Assumption("pop", "changed"), Assumption("revive")),
    "json.set": (Assumption("nx", "changed", "NX", 4), Assumption("revive", "changed", "XX", 4), _BELOW_ROOT),
    "json.merge json.mset": (_BELOW_ROOT,),
    "json.numincrby": (Assumption("revive", "changed"), Assumption("revive")),
    "json.strappend json.toggle json.nummultby": (Assumption("update", "changed"), Assumption("revive")),
    "hget hmget hexists hstrlen sismember smismember zscore zmscore geopos": (Assumption("update", "named"),),
    "exists type touch ttl pttl expiretime pexpiretime": (Assumption("update", "existence"),),
}
ASSUMPTIONS: Final = {name: assumptions for names, assumptions in _GROUPS.items() for name in names.split()}

# The commands which show that a client acts on a count.
_USES: Final = {
    "poll": "zrangebyscore zrange",
    "push": "lpush rpush",
    "act": "xadd incr incrby decr decrby incrbyfloat hincrby hincrbyfloat zincrby",
}
COUNT_USES: Final = {name: use for use, names in _USES.items() for name in names.split()}
