"""The effects of other regions' changes on which each write command depends; see keys/races/order_checks.pxd.

A command that is not listed gives the same result on any value, as pushes and SADD do, or is in assumptions.py.
"""

from typing import Final, Literal, NamedTuple


class Dependency(NamedTuple):
    """Effects that would have changed a command's result.

    Attributes:
        effects: Names of `Effect`s, separated by blanks; see races/depending.pyx.
        of: Whose effects. The `elements` are every `step`th argument from `first` on (0: only that one). The
            `sources` are the keys other than the target. `reply`: it shows the value to its transaction. The others
            add the dependency on a range that the command
            removes: `scores` by its arguments, up to the `lowest` or `highest` score that it has popped, by rank, or
            by an exact MAXLEN.
        options: If given, one of these words must be among the first arguments, of which there are over `first`.
        unless: The option must be absent instead.
        when: Whether the command has written anything. `combined`: its transaction has another that adds to the key.
            `mixed`: it is an increment, and that other one is not.
        at_once: The command is a write that the other region's next command may have to precede.
    """

    effects: str = ""
    of: Literal[
        "keys", "first key", "sources of first", "sources of last", "elements", "reply", "scores", "lowest",
        "highest", "kept ranks", "removed ranks", "maxlen",
    ] = "keys"  # fmt: skip
    options: str = ""
    unless: bool = False
    when: Literal["always", "unchanged", "changed", "combined", "mixed"] = "always"
    at_once: bool = False
    first: int = 2
    step: int = 1


_ANY: Final = Dependency("add remove")
_REFUSED: Final = Dependency("add remove", when="unchanged")
_EXISTED: Final = Dependency("remove", when="unchanged")
_SHOWS: Final = Dependency(of="reply")
_MISSES: Final = Dependency(of="reply", when="unchanged")
# A transaction can pop what it has pushed, so either end matters.
_POPS: Final = (_SHOWS, Dependency("add", when="combined"))
_RESETS: Final = Dependency("survivor")
# Of a transaction's writes, an increment alone would survive a concurrent overwrite.
_COUNTS: Final = Dependency("clear", when="mixed")
_PATCHES: Final = Dependency("clear", when="combined")
_GROUPS: Final = {
    "set": (
        Dependency("remove", options="NX", when="unchanged", first=3),
        Dependency("add", options="XX", when="unchanged", first=3),
        Dependency(of="reply", options="NX GET"),
        Dependency("add", options="NX", unless=True, when="combined"),
    ),
    "setnx msetnx": (_EXISTED, _SHOWS),
    "getdel": (_SHOWS,),
    "getset": (_SHOWS, Dependency("clear", at_once=True)),
    "del unlink": (_MISSES,),
    "delex delifeq pfadd": (_EXISTED,),
    "incr incrby decr decrby incrbyfloat": (_COUNTS,),
    "setrange bitfield": (_PATCHES,),
    "setbit": (_PATCHES, _EXISTED, Dependency("add", options="0", when="unchanged")),
    "expire pexpire expireat pexpireat": (
        Dependency("persist", options="NX GT LT", when="unchanged", first=3),
        Dependency("ttl", options="NX", unless=True, when="unchanged"),
        _MISSES,
    ),
    "persist": (Dependency("ttl"),),
    "hdel zrem": (Dependency("write", "elements"),),
    # A write to the source of a move may precede a removal that finds nothing, and leaves no trace of it here.
    "srem": (Dependency("write", "elements"), Dependency("move", "elements", when="unchanged", at_once=True)),
    "smove": (
        Dependency("write", "elements", at_once=True, first=3),
        Dependency("clear", "first key", when="changed", at_once=True),
        _SHOWS,
    ),
    "spop": (Dependency("remove"), *_POPS),
    "hset hmset hsetex": (_RESETS,),
    "hsetnx": (Dependency("reset", "elements", step=0), Dependency("clear", when="unchanged"), _SHOWS),
    "hgetdel": (Dependency("write", "elements", first=4), _SHOWS),
    "hincrby hincrbyfloat": (Dependency("reset", "elements", when="mixed", step=0), _COUNTS),
    "hexpire hpexpire hexpireat hpexpireat hpersist hgetex": (
        Dependency("add remove ttl persist", when="unchanged"),
        Dependency("split", "elements", when="changed", at_once=True, first=4),
    ),
    "lpop blpop": (Dependency("head insert remove"), *_POPS),
    "rpop brpop": (Dependency("tail insert remove"), *_POPS),
    "rpoplpush brpoplpush": (Dependency("tail insert remove", "first key"), _SHOWS),
    "lmove blmove lmpop blmpop": (Dependency("remove"), *_POPS),
    "lpushx rpushx": (_REFUSED,),
    "lrem": (Dependency("write", "elements", at_once=True, first=3),),
    "linsert": (
        Dependency("write reset", "elements", at_once=True, first=3, step=0),
        Dependency("clear insert"),
        Dependency("head tail", at_once=True),
    ),
    "lset": (Dependency("tail remove"), Dependency("head insert", at_once=True)),
    "ltrim": (Dependency(of="kept ranks"), Dependency("insert", when="changed", at_once=True)),
    "zadd": (
        _RESETS,
        Dependency("reset increment", "elements", "NX XX GT LT", first=3, step=2),
        Dependency("write", "elements", "XX", first=3, step=2),
        Dependency("clear", when="unchanged"),
    ),
    "zincrby": (Dependency("reset", "elements", when="mixed", first=3), _COUNTS),
    "zpopmin bzpopmin": (Dependency("remove rescore", "lowest"), _SHOWS),
    "zpopmax bzpopmax": (Dependency("remove rescore", "highest"), _SHOWS),
    "zmpop bzmpop zremrangebylex": (_ANY, _SHOWS),
    "zremrangebyscore": (Dependency(of="scores"),),
    "zremrangebyrank": (Dependency(of="removed ranks"),),
    "xadd": (
        Dependency("entry", options="*", unless=True, at_once=True),
        Dependency(of="maxlen", options="MAXLEN", at_once=True),
    ),
    "xtrim": (Dependency(of="maxlen", options="MAXLEN"),),
    "xdel xdelex": (_REFUSED,),
    "xreadgroup": (Dependency("entry", when="combined"),),
    "xclaim xautoclaim": (Dependency("group", when="changed"),),
    "json.set json.mset json.merge": (_RESETS, _REFUSED),
    "json.del json.forget json.clear json.arrpop json.arrtrim json.arrinsert": (Dependency("add remove split"),),
    "json.numincrby": (_REFUSED, Dependency("split", when="combined")),
    "json.arrappend": (_REFUSED,),
    "sunionstore sinterstore sdiffstore zunionstore zinterstore zdiffstore zrangestore geosearchstore bitop": (
        Dependency(of="sources of first"),
    ),
    "rename renamenx copy": (Dependency(of="sources of last"), Dependency("add remove", "first key")),
    "sort georadius georadiusbymember": (Dependency(of="sources of last"),),
}
DEPENDENCIES: Final = {name: rules for names, rules in _GROUPS.items() for name in names.split()}
