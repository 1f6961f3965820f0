"""What bench/node/commands.py sends: the keys, and at least one pattern for each data command of the command table.

A pattern is one measured command, with unmeasured commands before and after it that keep the keys at their size. In
its text, `{i}` is the number of an element, which differs between the commands of a pipeline; `{j}` is that number
plus 9; `{n}` is the size; `{half}` is half of it; `{member}` is the name of element `{i}`; `{serial}` never repeats.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import islice

from everwrite.server.commands.handlers.command_table import GROUP_OF

Command = tuple[bytes | str | int | float, ...]

# Plain Redis has no JSON or Bloom commands; json_documents.py and bloom.py measure them.
_OTHER_GROUPS = frozenset(
    {"transactions", "scripting", "pubsub", "connection", "server", "acl", "everwrite", "json", "bf"}
)
_STRING_BYTES_PER_ELEMENT = 10
_CHUNK = 1000

# The commands that move a whole key. They are linear in its size, and the summary shows the mean without them too.
WHOLE_KEY = frozenset({"rename", "renamenx", "move", "swapdb", "copy", "dump", "restore"})


def data_commands() -> set[str]:
    """The names of the rows that read or write keys and are not Everwrite's own."""
    return {
        row.name
        for row, group in GROUP_OF.items()
        if group not in _OTHER_GROUPS and row.run is not None and not row.name.startswith("ew.")
    } - {"object|freq"}  # an error without an LFU policy


def member(number: int) -> str:
    """An element's name. Names sort as their numbers do."""
    return f"m{number:07}"


def _chunked(head: Command, items: Iterable[Command]) -> Iterator[Command]:
    items = iter(items)
    while chunk := list(islice(items, _CHUNK)):
        yield (*head, *(word for item in chunk for word in item))


def _filled(command: str, item: Callable[[int], Command]) -> Callable[[str, int], Iterator[Command]]:
    return lambda key, size: _chunked((command, key), map(item, range(size)))


def _text(key: str, size: int) -> Iterator[Command]:
    yield "set", key, random.Random(key).randbytes(size * _STRING_BYTES_PER_ELEMENT)


def _stream(key: str, size: int) -> Iterator[Command]:
    """Group `g` has read nothing. Group `busy` has every entry pending."""
    for number in range(size):
        yield "xadd", key, f"{number}-1", "field", "value"
    yield "xgroup", "create", key, "g", 0
    yield "xgroup", "create", key, "busy", 0
    for _ in range(0, size, _CHUNK):
        yield "xreadgroup", "group", "busy", "c", "count", _CHUNK, "streams", key, ">"


def _queue(key: str, size: int) -> Iterator[Command]:
    for number in range(size):
        yield "xadd", key, f"{number}-1", "field", "value"
    yield "xgroup", "create", key, "g", "$"


def _expiring(key: str, size: int) -> Iterator[Command]:
    yield from _chunked(("hset", key), ((member(number), 1) for number in range(size)))
    for start in range(0, size, _CHUNK):
        fields = [member(number) for number in range(start, min(start + _CHUNK, size))]
        yield "hexpire", key, 100_000, "fields", len(fields), *fields


# The commands that create a key of a given size. A key is created when a pattern first names it.
KEYS: dict[str, Callable[[str, int], Iterable[Command]]] = {
    "text": _text,
    "log": _text,
    "hash": _filled("hset", lambda number: (member(number), 1)),
    "expiring": _expiring,
    "members": _filled("sadd", lambda number: (member(number),)),
    "pool": _filled("sadd", lambda number: (member(number),)),
    "few": lambda key, _: [("sadd", key, *map(member, range(10)))],
    "list": _filled("rpush", lambda number: (member(number),)),
    "deque": _filled("rpush", lambda number: (member(number),)),
    "zset": _filled("zadd", lambda number: (number, member(number))),
    "heap": _filled("zadd", lambda number: (number, member(number))),
    "lex": _filled("zadd", lambda number: (0, member(number))),
    "zfew": lambda key, _: _chunked(("zadd", key), ((number, member(number)) for number in range(10))),
    # A grid with 1.1 km between neighbors.
    "places": _filled("geoadd", lambda number: (number % 300 / 100, number // 300 / 100, member(number))),
    "sketch": _filled("pfadd", lambda number: (member(number),)),
    "sketch2": _filled("pfadd", lambda number: (number,)),
    "stream": _stream,
    "queue": _queue,
}


def many_keys(size: int) -> Iterator[Command]:
    """The commands that fill the database of the patterns with `database=1`."""
    return _chunked(("mset",), ((member(number), 1) for number in range(size)))


@dataclass(frozen=True)
class Pattern:
    """A measured command. `before` and `after` hold commands separated by " / "."""

    text: str
    before: str = ""
    after: str = ""
    database: int = 0  # 0 has `KEYS`, 1 has `many_keys`, the others are empty
    frees: bool = False  # it removes a large key, or its `after` does, which a server may free after the reply

    @property
    def command(self) -> str:
        """The name of its row in the command table."""
        first, *rest = self.text.split()
        return f"{first}|{rest[0]}" if first in ("xgroup", "xinfo", "object", "memory") else first

    @property
    def keys(self) -> list[str]:
        """Those of `KEYS` that it names."""
        return [word for word in f"{self.before} {self.text} {self.after}".split() if word in KEYS]


def _each(*texts: str, before: str = "", after: str = "", database: int = 0, frees: bool = False) -> list[Pattern]:
    return [Pattern(text, before, after, database, frees) for text in texts]


_SMALL = "set k{i} 1"
_STORED = "del out{i}"
_FUTURE_S, _FUTURE_MS = "4{serial:09}", "4{serial:012}"
_FIELD = "fields 1 {member}"
_NEAR = "{member} 2 km"
_DELIVER = "xadd queue {n}-{serial} field value"
_READ_NEW = "xreadgroup group g c count 1 streams queue >"
_TRIM = "xtrim queue maxlen {n}"
_ACKNOWLEDGE = "xack queue g {n}-{serial}"

# `{dump}` is the result of DUMP hash. The flushes come last.
PATTERNS: list[Pattern] = [
    # Strings and bitmaps
    *_each("get k{i}", "mget k{i} k{i} k{i}", "set k{i} 2", "mset k{i} 2 l{i} 2", "getdel k{i}", "delifeq k{i} 1",
           "incr k{i}", "decr k{i}", "incrby k{i} 5", "decrby k{i} 5", "incrbyfloat k{i} 0.5", "setex k{i} 1000 2",
           "psetex k{i} 1000000 2", "getset k{i} 2", "getex k{i} ex 1000", before=_SMALL),
    *_each("delex k{i} ifeq 1", "digest k{i}", "msetex 2 k{i} 2 l{i} 2 ex 1000", "increx k{i} byint 5",
           before=_SMALL),
    *_each("setnx out{i} 1", "msetnx out{i} 1", "bitop not out{i} text", after=_STORED),
    Pattern("lcs k{i} l{i}", before="mset k{i} a-common-subsequence l{i} the-longest-of-sequences"),
    *_each("get text", "strlen text", "getrange text {i} {j}", "substr text {i} {j}", "setrange text {i} {serial}",
           "append log x", "getbit text {i}", "bitcount text", "bitcount text {i} {j}", "bitpos text 1",
           "bitfield text incrby u8 {i} 1", "bitfield_ro text get u8 {i}"),
    Pattern("setbit text {i} 1", before="setbit text {i} 0"),
    # Keys
    *_each("exists hash", "type hash", "ttl hash", "pttl hash", "expiretime hash", "pexpiretime hash", "touch hash",
           "object encoding hash", "object idletime hash", "object refcount hash", "memory usage hash", "dump hash",
           "sort list alpha limit 0 10", "sort_ro list alpha limit 0 10"),
    *_each("expire hash 1{serial:06}", "pexpire hash 1{serial:09}", f"expireat hash {_FUTURE_S}",
           f"pexpireat hash {_FUTURE_MS}", after="persist hash"),
    Pattern("persist k{i}", before="set k{i} 1 ex 1000"),
    *_each("del k{i}", "unlink k{i}", before=_SMALL),
    *_each("del out{i}", "unlink out{i}", before="copy hash out{i}", frees=True),
    *_each("copy hash out{i}", "restore out{i} 0 {dump}", after=_STORED, frees=True),
    *_each("rename out{i} new{i}", "renamenx out{i} new{i}", before="copy hash out{i}", after="del new{i}", frees=True),
    Pattern("move out{i} 2", before="copy hash out{i}", after="select 2 / del out{i} / select 0", frees=True),
    *_each("dbsize", "randomkey", "scan 0 count 10", "keys *9", database=1),
    Pattern("swapdb 3 4", before=_SMALL, database=3),
    # Hashes
    *_each("hget hash {member}", "hmget hash {member} m0000001", "hexists hash {member}", "hlen hash",
           "hstrlen hash {member}", "hset hash {member} {serial}", "hmset hash {member} {serial}",
           "hincrby hash {member} 1", "hrandfield hash", "hscan hash 0 count 100", "hgetall hash", "hkeys hash",
           "hvals hash"),
    Pattern("hincrbyfloat hash {member} 0.5", after="hset hash {member} 1"),
    Pattern("hdel hash {member}", after="hset hash {member} 1"),
    Pattern("hsetnx hash new{i} 1", after="hdel hash new{i}"),
    *_each(*(f"{read} expiring {_FIELD}" for read in ("httl", "hpttl", "hexpiretime", "hpexpiretime")),
           f"hexpire expiring 100000 {_FIELD}", f"hpexpire expiring 100000000 {_FIELD}",
           f"hexpireat expiring {_FUTURE_S} {_FIELD}", f"hpexpireat expiring {_FUTURE_MS} {_FIELD}", "hlen expiring"),
    *_each(f"hgetex expiring ex 100000 {_FIELD}", f"hsetex expiring ex 100000 {_FIELD} 1"),
    Pattern(f"hgetdel hash {_FIELD}", after="hset hash {member} 1"),
    Pattern(f"hpersist expiring {_FIELD}", after=f"hexpire expiring 100000 {_FIELD}"),
    # Sets
    *_each("sismember members {member}", "smismember members {member} absent", "scard members", "srandmember members",
           "sscan members 0 count 100", "smembers members", "sinter members few", "sintercard 2 members few",
           "sdiff few members", "sunion members few"),
    *_each("sinterstore out{i} members few", "sdiffstore out{i} few members", after=_STORED),
    Pattern("sunionstore out{i} members few", after=_STORED, frees=True),
    Pattern("sadd members new{i}", after="srem members new{i}"),
    Pattern("srem members {member}", after="sadd members {member}"),
    Pattern("smove members other {member}", after="smove other members {member}"),
    Pattern("spop pool", after="sadd pool {serial}"),
    # Lists
    *_each("llen list", "lindex list {i}", "lrange list {i} {j}", "lrange list 0 -1", "lpos list {member}",
           "lset list {i} {member}"),
    Pattern("linsert list before {member} new{i}", after="lrem list 1 new{i}"),
    Pattern("lrem list 1 new{i}", before="linsert list before {member} new{i}"),
    *_each("lpush deque x", "lpushx deque x", after="rpop deque"),
    *_each("rpush deque x", "rpushx deque x", after="lpop deque"),
    *_each("lpop deque", "blpop deque 1", "lmpop 1 deque left", "blmpop 1 1 deque left", "ltrim deque 1 -1",
           after="rpush deque x"),
    *_each("rpop deque", "brpop deque 1", after="lpush deque x"),
    *_each("lmove deque deque left right", "blmove deque deque left right 1", "rpoplpush deque deque",
           "brpoplpush deque deque 1"),
    # Sorted sets
    *_each("zcard zset", "zscore zset {member}", "zmscore zset {member} absent", "zrank zset {member}",
           "zrevrank zset {member}", "zcount zset {i} +inf", "zcount zset {i} {j}", "zlexcount lex [{member} +",
           "zrange zset {i} {j}", "zrange zset 0 -1", "zrevrange zset 0 9", "zrevrange zset {i} {j}",
           "zrangebyscore zset {i} {j}", "zrangebyscore zset -inf +inf limit {half} 10",
           "zrevrangebyscore zset {j} {i}", "zrangebylex lex [{member} + limit 0 10",
           "zrevrangebylex lex [{member} - limit 0 10", "zrandmember zset", "zscan zset 0 count 100",
           "zinter 2 zset zfew", "zintercard 2 zset zfew", "zdiff 2 zfew zset", "zunion 2 zset zfew"),
    *_each("zrangestore out{i} zset {i} {j}", "zinterstore out{i} 2 zset zfew", "zdiffstore out{i} 2 zfew zset",
           after=_STORED),
    Pattern("zunionstore out{i} 2 zset zfew", after=_STORED, frees=True),
    Pattern("zadd zset {i} new{i}", after="zrem zset new{i}"),
    *_each("zincrby zset 5 {member}", "zrem zset {member}", "zremrangebyscore zset {i} {i}",
           after="zadd zset {i} {member}"),
    Pattern("zremrangebylex lex [{member} [{member}", after="zadd lex 0 {member}"),
    *_each("zpopmin heap", "bzpopmin heap 1", "zmpop 1 heap min", "bzmpop 1 1 heap min", "zremrangebyrank heap 0 0",
           after="zadd heap 1{serial:09} {serial}"),
    *_each("zpopmax heap", "bzpopmax heap 1", after="zadd heap -{serial} {serial}"),
    # Geospatial indexes
    Pattern("geoadd places 1 1 new{i}", after="zrem places new{i}"),
    *_each("geopos places {member}", "geohash places {member}", "geodist places {member} m0000001",
           "geosearch places frommember {member} byradius 2 km", "georadius places 0.5 0 2 km",
           "georadius_ro places 0.5 0 2 km", f"georadiusbymember places {_NEAR}",
           f"georadiusbymember_ro places {_NEAR}"),
    Pattern("geosearchstore out{i} places frommember {member} byradius 2 km", after=_STORED),
    # HyperLogLog
    *_each("pfadd sketch {member}", "pfcount sketch", "pfcount sketch sketch2"),
    Pattern("pfmerge out{i} sketch sketch2", after=_STORED),
    # Streams
    *_each("xlen stream", "xrange stream {i} + count 10", "xrevrange stream {i} - count 10",
           "xread count 10 streams stream {i}", "xpending stream busy", "xpending stream busy {i} + 10",
           "xclaim stream busy c 0 {i}-1", "xautoclaim stream busy c 0 {i} count 1", "xinfo stream stream",
           "xinfo groups stream", "xinfo consumers stream busy", "xgroup setid stream g {i}",
           "xsetid stream {n}-{serial}"),
    Pattern("xgroup create stream new{i} $", after="xgroup destroy stream new{i}"),
    Pattern("xgroup destroy stream new{i}", before="xgroup create stream new{i} $"),
    Pattern("xgroup createconsumer stream busy new{i}", after="xgroup delconsumer stream busy new{i}"),
    Pattern("xgroup delconsumer stream busy new{i}", before="xgroup createconsumer stream busy new{i}"),
    Pattern(_READ_NEW, before=_DELIVER, after=f"{_ACKNOWLEDGE} / {_TRIM}"),
    Pattern(_ACKNOWLEDGE, before=f"{_DELIVER} / {_READ_NEW}", after=_TRIM),
    Pattern(_DELIVER, after=_TRIM),
    Pattern("xdel queue {n}-{serial}", before=_DELIVER),
    Pattern("xdelex queue ids 1 {n}-{serial}", before=_DELIVER),
    Pattern("xackdel queue g ids 1 {n}-{serial}", before=f"{_DELIVER} / {_READ_NEW}"),
    Pattern("xnack queue g fail ids 1 {n}-{serial}", before=f"{_DELIVER} / {_READ_NEW}", after=_ACKNOWLEDGE),
    Pattern("xtrim queue minid {n}-{serial}", before=_DELIVER),
    *_each("flushdb", "flushall", before=_SMALL, database=5),
]  # fmt: skip
