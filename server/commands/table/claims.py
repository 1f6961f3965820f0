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
    """

    kind: Literal["pop", "nx", "take", "update", "revive", "id"]
    on: Literal["keys", "first key", "last key", "changed", "named", "existence"] = "keys"
    options: str = ""
    first: int = 3
    last: int = 0
    unless: bool = False


_COMPARISONS: Final = "IFEQ IFNE IFDEQ IFDNE"
_GROUPS: Final = {
    "set": (Claim("revive", options="XX IFEQ"), Claim("take", options="GET"), Claim("update", options=_COMPARISONS)),
    "msetex": (Claim("nx", options="NX", first=4), Claim("revive", options="XX", first=4)),
    "msetnx": (Claim("nx"),),
    "getdel getset delifeq": (Claim("take"),),
    "delex": (Claim("take", options=_COMPARISONS, first=2),),
    "bitfield": (Claim("update", "changed", "INCRBY", first=2),),
    "incr incrby": (Claim("id"),),
    "rename move ew.move": (Claim("take", "first key"),),
    "renamenx": (Claim("take", "first key"), Claim("nx", "last key")),
    "copy restore": (Claim("nx", "last key", "REPLACE", unless=True),),
    "hincrby": (Claim("id", "named"),),
    "hsetnx": (Claim("nx", "changed"),),
    "hsetex": (Claim("nx", "changed", "FNX NX", 2, 4), Claim("revive", "changed", "FXX", 2, 4)),
    "hgetdel": (Claim("take", "changed"),),
    "zadd geoadd": (Claim("nx", "changed", "NX", 2, 4), Claim("revive", "changed", "XX", 2, 5)),
    "lpushx rpushx": (Claim("revive"),),
    "smove json.arrpop": (Claim("pop", "first key"),),
    "xreadgroup xclaim xautoclaim": (Claim("pop", "changed"),),
    "json.set": (Claim("nx", "changed", "NX", 4), Claim("revive", "changed", "XX", 4)),
    "json.strappend json.toggle json.nummultby": (Claim("update", "changed"),),
    "hget hmget hexists hstrlen sismember smismember zscore zmscore geopos": (Claim("update", "named"),),
    "exists type touch ttl pttl expiretime pexpiretime": (Claim("update", "existence"),),
}
CLAIMS: Final = {name: claims for names, claims in _GROUPS.items() for name in names.split()}
