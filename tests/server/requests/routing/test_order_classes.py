"""Which commands are ordered."""

import shlex

import pytest
from redis.connection import Connection

from everwrite.server.commands.handlers.command_table import TABLE
from everwrite.server.commands.handlers.merges import Order
from everwrite.server.commands.scripting.catalog import Catalog
from everwrite.server.requests.routing.order_classes import OrderClasses
from tests.support.stores import open_store

ORDERED = """SET k v NX; SET k v px 5 xx; SET k v GET; SET k v IFEQ a; SETNX k v; MSETNX k v; MSETEX 1 k v XX; GETDEL k
GETSET k v; APPEND k v; HSETNX k f v; HSETEX k FXX FIELDS 1 f v; HGETDEL k FIELDS 1 f; HDEL k f; SREM k m; ZREM k m
LREM k 0 v; ZADD k NX 1 m; ZADD k CH XX 1 m; GEOADD k NX 1 1 m; LPOP k; BRPOP k 0; LMOVE a b LEFT LEFT; SPOP k
ZPOPMIN k; RPUSHX k v; LSET k 0 v; RENAME a b; COPY a b; RESTORE k 0 x; XADD k * f v; XGROUP CREATE k g $
XREADGROUP GROUP g c STREAMS k >; XAUTOCLAIM k g c 0 0; JSON.SET k $ 1 NX; JSON.SET k $.a 1; JSON.MSET a $ 1 b .x 1
JSON.DEL k $.a; JSON.FORGET k .a; JSON.CLEAR k; JSON.MERGE k $ {}; JSON.ARRTRIM k $ 0 1
JSON.NUMINCRBY k $[?(@>0)] -1; JSON.ARRAPPEND k $[?(@.a)].l 1; XACKDEL k g ACKED IDS 1 1; XDELEX k ACKED IDS 1 1
XTRIM k MAXLEN 5 ACKED; MSETEX 2 a 1 b '' NX; MSETEX 2 a 1 fields 2 NX
FCALL f 0; EVAL 'return redis.call("set", "k", 1)' 0; EVAL 'return redis.call(ARGV[1])' 0 get
EVAL 'local c = redis.call return c("del", "k")' 0; EVALSHA 0123456789012345678901234567890123456789 0
SUNIONSTORE k j k; ZUNIONSTORE k 1 k WEIGHTS 0.5; ZRANGESTORE k k 0 9; BITOP OR k k j; SORT k STORE k"""
LOCAL = """JSON.DEL k; JSON.DEL k $; JSON.NUMINCRBY k $.a 1; JSON.ARRAPPEND k $.a 1
GET k; SET k NX; SET nx xx EX 5; SET k v KEEPTTL; MSET k nx; DEL k; INCR k; HSET k f v; SADD k m; RPUSH k v
HSETEX k EX 5 FIELDS 1 nx xx; ZADD k 1 nx; ZADD k GT 1 xx; LTRIM k 0 1; EXPIRE k 1; XACK k g 1-1; COPY a b REPLACE
RESTORE k 0 x REPLACE; JSON.SET k $ 1; ZREMRANGEBYRANK k 0 1; PFADD k a; EVAL 'return redis.call("get", "k")' 0
EVAL 'return redis.call("JSON.GET", "k")' 0
EVAL_RO 'return redis.call(ARGV[1])' 0; SETNX k; SUNIONSTORE k j j; ZUNIONSTORE 1 1 j; BITOP OR k j; PFMERGE k k j
SORT k; SORT k STORE j; JSON.ARRAPPEND k $.a '"?"'; XACKDEL k acked IDS 1 1; XDELEX acked IDS 1 1; XTRIM k MAXLEN 5"""
# The writes that are local without options. A new one belongs here only if it neither decides nor hands anything out.
LOCAL_WRITES = """set mset delex incr decr incrby decrby incrbyfloat increx msetex setex psetex getex setrange del
unlink expire pexpire expireat pexpireat persist sort hset hmset hincrby hincrbyfloat hexpire hpexpire hexpireat
hpexpireat hpersist hgetex hsetex sadd sinterstore sunionstore sdiffstore lpush rpush ltrim zadd zincrby
zremrangebyrank zremrangebyscore zremrangebylex zrangestore zunionstore zinterstore zdiffstore geoadd geosearchstore
georadius georadiusbymember setbit bitop bitfield pfadd pfmerge xtrim xdel xdelex xack xackdel xnack json.set
json.mset json.del json.forget json.numincrby json.arrappend bf.add bf.madd bf.insert ew.resolve ew.bcounter ew.quota
ew.setflag ew.setmax ew.setmin ew.setmulti ew.reinstate ew.load ew.override ew.erase ew.cas"""


def commands(text):
    return [[word.encode() for word in shlex.split(each)] for each in text.replace("\n", ";").split(";")]


@pytest.fixture(scope="module")
def classes():
    return OrderClasses(Catalog(open_store(1)))


def test_commands_that_decide_or_hand_out_are_ordered(classes):
    assert [words for words in commands(ORDERED) if not classes.orders(words)] == []


def test_commands_that_merge_are_local(classes):
    assert [words for words in commands(LOCAL) if classes.orders(words)] == []


@pytest.mark.parametrize(
    ("enclosed", "versions", "is_ordered"),
    [
        ("SET a 1; RPUSH b 1; SREM c m; GET d", b"", False),
        ("SET a 1", b"watched", True),
        ("ZADD a 1 m; ZCOUNT a 0 1", b"", True),
        ("SET a 1; LPOP b", b"", True),
        ("GETEX a EX 5; DEL a", b"", True),
        ("HGETEX a FIELDS 1 f; HDEL a f", b"", True),
        ("SORT a; DEL a", b"", True),
        ("SUNIONSTORE b a; DEL a", b"", True),
        ("COPY a b REPLACE; DEL a", b"", True),
        ("GEORADIUS a 1 1 1 km; ZREM a m", b"", True),
        ("BITFIELD a GET u4 0; DEL a", b"", True),
        ("BITFIELD a SET u4 0 1; GETBIT a 0", b"", True),
        ("GETEX a EX 5; TTL a; SET b 1", b"", False),
        ("SUNIONSTORE b a; EXPIRE b 5; SCARD a", b"", False),
        ("BITFIELD a SET u4 0 1; INCR b; EXPIRE a 5; EXPIRE b 5", b"", False),
    ],
)
def test_a_transaction_is_ordered_if_it_watches_takes_or_reads_what_it_writes(classes, enclosed, versions, is_ordered):
    text = b"".join(Connection().pack_commands(commands(enclosed)))
    assert classes.orders([b"EW.EXEC", b"2", text, versions, b"a"]) == is_ordered


def test_every_write_of_keys_has_a_class():
    writes = [row for row in TABLE if row.writes and row.keys]
    assert [row.name for row in writes if row.merge is None] == []
    assert {row.name for row in writes if row.merge.order is Order.LOCAL} == set(LOCAL_WRITES.split())
