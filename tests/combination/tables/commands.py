"""Every mutating Redis command, in cases: short sequences on new keys.

A case first creates the key A with its type's command. B is a second key, and M an element's name. The expected replies
and values come from a single node without faults, so a case must be deterministic, with TTLs of whole days. The reply
of a command that starts with ~ is not compared. Commands joined by & run in one script. `words_of` has the other
placeholders.
"""

from typing import NamedTuple


def many(words, count):
    return " ".join(words.replace("#", str(number)) for number in range(count))


# Long enough to be stored as two runs.
NUMBERS = f"[{many('#.5', 260).replace(' ', ',')}]"
# fmt: off
TYPES = {
    "string": ("SET A 10", [
        "APPEND A M", "DECR A", "DECRBY A 3", "DELEX A IFEQ 10", "DELIFEQ A 10", "GETDEL A", "GETEX A EX 86400",
        "GETSET A M", "INCR A; INCRBY A 5", "INCRBYFLOAT A 0.5", "MSET A 1 B 2", "MSETEX 2 A 1 B 2 EX 86400",
        "DEL A; MSETNX A 1 B 2", "PSETEX A 86400000 x", "SET A M GET", "SETEX A 86400 x", "SETNX A x; SETNX B y",
        "INCREX A BYINT 5 UBOUND 12 SATURATE EX 86400",
        "SETRANGE A 2000 x; APPEND A y", "BITFIELD A INCRBY u8 0 1", "BITOP NOT B A", "SETBIT A 30 1",
        "EW.CAS A 10 11", "EW.ONCE ID INCR A; EW.ONCE ID INCR A", "EW.GROUP INCREMENTS A B",
        "~EW.SIBLINGS A; EW.RESOLVE A CONTEXT x", "~DUMP A; RESTORE B 0 REPLY",
    ]),
    "map": ("HSET A f 1 M 2", [
        "HDEL A M", "HEXPIRE A 86400 FIELDS 1 f", "HEXPIREAT A TOMORROW FIELDS 1 f", "HGETDEL A FIELDS 1 M",
        "HGETEX A EX 86400 FIELDS 1 f", "HINCRBY A M 2", "HINCRBYFLOAT A f 0.5", "HMSET A g 3",
        "HPEXPIRE A 86400000 FIELDS 1 f; HPERSIST A FIELDS 1 f", "HPEXPIREAT A TOMORROW_MS FIELDS 1 f",
        "HSETEX A EX 86400 FIELDS 1 f 5", "HSETNX A M 3",
    ]),
    "set": ("SADD A x M", [
        "SDIFFSTORE B A B", "SADD B x; SINTERSTORE B A B", "SMOVE A B M", "SREM A x; SPOP A", "SUNIONSTORE B A",
    ]),
    "sequence": ("RPUSH A x M z", [
        "LINSERT A BEFORE M y", "LMOVE A B LEFT RIGHT", "LMPOP 2 B A LEFT", "LPOP A", "LPUSH A v; LPUSHX A w",
        "LREM A 0 M", "LSET A 1 y", "LTRIM A 1 1", "RPOP A; RPUSHX A y", "RPOPLPUSH A B", "SORT A ALPHA STORE B",
        "BLMOVE A B LEFT LEFT 1", "BLMPOP 1 1 A RIGHT", "BLPOP A 1", "BRPOP B A 1", "BRPOPLPUSH A B 1",
    ]),
    "sorted set": ("ZADD A 1 x 2 M 3 z", [
        "ZDIFFSTORE B 1 A", "ZINCRBY A 2 M", "ZINTERSTORE B 1 A", "ZMPOP 1 A MIN", "ZPOPMAX A; ZPOPMIN A",
        "ZRANGESTORE B A 0 1", "ZREM A M", "ZREMRANGEBYLEX A - +", "ZREMRANGEBYRANK A 0 0", "ZREMRANGEBYSCORE A 2 3",
        "ZUNIONSTORE B 2 A B", "BZMPOP 1 1 A MAX", "BZPOPMAX A 1; BZPOPMIN A 1",
        "GEOADD A 13 38 p; GEORADIUS A 13 38 1 km STORE B", "GEOADD A 13 38 p; GEORADIUSBYMEMBER A p 1 km STORE B",
        "GEOADD A 13 38 p; GEOSEARCHSTORE B A FROMMEMBER p BYRADIUS 1 km",
    ]),
    "stream": ("XADD A 1-1 M x", [
        "XADD A 2-1 f y; XDEL A 1-1", "XADD A 2-1 f y; XDELEX A IDS 1 1-1", "XADD A 2-1 f y; XTRIM A MAXLEN 1",
        "XSETID A 5-1", "XGROUP CREATE A g 0; XGROUP CREATECONSUMER A g c; XGROUP DELCONSUMER A g c",
        "XGROUP CREATE A g 0; XGROUP SETID A g 1-1; XGROUP DESTROY A g",
        *(f"XGROUP CREATE A g 0; XREADGROUP GROUP g c STREAMS A >; {last}" for last in (
            "XACK A g 1-1", "XACKDEL A g IDS 1 1-1", "XAUTOCLAIM A g d 0 0", "XCLAIM A g d 0 1-1",
            "XNACK A g FAIL IDS 1 1-1; XAUTOCLAIM A g d 0 0",
        )),
    ]),
    "json": ('JSON.SET A $ {"a":[1,2],"n":2,"s":"x","t":true,"":{}}', [
        "JSON.ARRAPPEND A $.a 3; JSON.ARRINSERT A $.a 1 4", "JSON.ARRPOP A $.a", "JSON.ARRTRIM A $.a 1 1",
        "JSON.CLEAR A $.a", "JSON.DEL A $.s; JSON.FORGET A $.t", 'JSON.MERGE A $ {"n":null,"o":{"p":1}}',
        'JSON.MERGE B $ {"z":{"y":{},"x":[1]},"a":1}',
        "JSON.MSET A $.n 5 B $ [1]", "JSON.NUMINCRBY A $.n 2; JSON.NUMMULTBY A $.n 3", 'JSON.STRAPPEND A $.s "y"',
        "JSON.TOGGLE A $.t", f"JSON.SET A $ {NUMBERS}; JSON.SET A $[3] true; JSON.ARRINSERT A $ 256 1; COPY A B",
        f"JSON.SET A $.a {NUMBERS}; JSON.NUMINCRBY A $.a[9] 2; JSON.ARRPOP A $.a 1; JSON.ARRTRIM A $.a 2 99",
    ]),
    "hyperloglog": ("PFADD A x M", ["PFADD B y; PFMERGE B A"]),
    "bloom": ("BF.MADD A x M", [
        "BF.ADD A y; BF.ADD A x; BF.MEXISTS A x y z", "BF.RESERVE B 0.001 100000000; BF.INSERT B NOCREATE ITEMS x y",
        # These items have no false positive, which would depend on the number of regions.
        f"BF.MADD A {many('h#', 1200)}; RENAME A B; BF.MEXISTS B x h0 h1199",
    ]),
    "multi": ("EW.SETMULTI A x", ["EW.SETMULTI A M"]),
    "flag": ("EW.SETFLAG A 1", ["EW.SETFLAG A 0"]),
    "max": ("EW.SETMAX A 5", ["EW.SETMAX A 7; EW.SETMAX A 6"]),
    "min": ("EW.SETMIN A 5", ["EW.SETMIN A 3; EW.SETMIN A 4"]),
    "bounded counter": ("~EW.BCOUNTER A MIN 0 ADD 100", ["INCRBY A 5; DECRBY A 2", "~EW.QUOTA B 1000 31536000"]),
}
# Each grows A beyond a limit of packed collections.
SPILLING = {
    "map": [
        f"HSET A {many('g# #', 62)}; HINCRBY A h 1; HDEL A f g0 g1; RENAME A B",
        f"HSET A {many('g# #', 61)}; HSET A h 1 & HINCRBY A i 2 & HSET A j 3",
        f"HEXPIRE A 86400 FIELDS 1 f; HSET A g {'x' * 3100}; DEL A; HSET A f 2",
    ],
    "set": [f"SADD A {many('#', 61)}; SADD A a & SADD A b & SADD A c; SREM A x M a b c {many('#', 61)}; SADD A y"],
    "sequence": [f"RPUSH A {many('#', 29)}; LINSERT A BEFORE 9 y; LTRIM A 8 14"],
    "sorted set": [f"ZADD A {many('# n#', 12)}; ZADD A 5 a & ZINCRBY A 6 b & ZADD A 0 z & ZRANK A b; ZPOPMIN A 9"],
    "json": [f"JSON.ARRAPPEND A $.a {many('#', 40)}; JSON.ARRINSERT A $.a 1 {many('#', 90)}; JSON.ARRTRIM A $.a 9 30"],
}
# Each grows A until replies between nodes have log positions in place of its state.
LARGE = {
    "string": ["SETRANGE A 66000 x; APPEND A y"],
    "map": [f"HSET A {many('g# #', 260)}; HDEL A g0"],
    "set": [f"SADD A {many('#', 260)}; SMOVE A B 7"],
    "sequence": [f"RPUSH A {many('#', 260)}; LPOP A"],
    "sorted set": [f"ZADD A {many('# n#', 260)}; ZPOPMIN A"],
}
# Scripts whose updates of a key share a change.
COALESCING = {
    "map": ["HSET A g 1 & HSET B f 1 & HINCRBY A f 2 & HINCRBY A h 3 & HSET A g 2; HDEL A g & HDEL A M; HINCRBY A h 1"],
    "set": ["SADD A y & SADD A z & SREM A x & SREM A y; SREM A M & SADD A M & SADD A y"],
    "sorted set": ["ZADD A 4 y & ZINCRBY A 2 x & ZREM A z & ZREM A M; ZINCRBY A 1 y & ZADD A 1 z"],
    "stream": ["XADD A 2-1 f y & XADD A 3-1 f z & XADD A 4-1 f w; XDEL A 3-1"],
}
FOR_EVERY_TYPE = [
    "COPY A B", "RENAME A B", "RENAMENX A B", "MOVE A DATABASE", "DEL A", "UNLINK A B", "EXPIRE A 86400; PERSIST A",
    "PEXPIRE A 86400000", "EXPIREAT A TOMORROW", "PEXPIREAT A TOMORROW_MS",
]
AT_SERIAL = {
    "SET", "GETDEL", "DEL", "DELIFEQ", "DELEX", "INCR", "INCRBY", "DECR", "DECRBY", "EXPIRE", "PEXPIRE", "EXPIREAT",
    "PEXPIREAT", "PERSIST", "EW.CAS",
}
# fmt: on


class Case(NamedTuple):
    type: str
    commands: tuple[str, ...]

    @property
    def names(self):
        return {each.split()[0] for command in self.commands for each in command.lstrip("~").split(" & ")}


CASES = [
    Case(name, (create, *rest.split("; ")))
    for name, (create, own) in TYPES.items()
    for rest in own + SPILLING.get(name, []) + COALESCING.get(name, []) + FOR_EVERY_TYPE
]
CASES += [Case(name, (TYPES[name][0], *rest.split("; "))) for name in LARGE for rest in LARGE[name]]
# Nodes of the previous release refuse these as unknown.
NEW_IN_THIS_RELEASE = {"BF.ADD", "BF.INSERT", "BF.MADD", "BF.MEXISTS", "BF.RESERVE"}


def cases_of(lane):
    if lane.is_cache:
        return []
    if lane.level == "SERIAL":
        return [case for case in CASES if case.names <= AT_SERIAL]
    if lane.level == "ONE":
        # A second command might run at a replica that lacks the first.
        return [Case(name, (create,)) for name, (create, _) in TYPES.items()]
    return [case for case in CASES if "EW.CAS" not in case.names]
