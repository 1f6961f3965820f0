"""Random writes to a few keys. Most of them give another result if they are applied twice."""

from tests.server.tools.transfer.samples import LATER
from tests.support.differential import random_commands
from tests.support.serving import request

POOLS = {
    "STRING": ["s1", "s2", "s3"], "LIST": ["l1", "l2", "l3"], "SET": ["t1", "t2", "t3"], "ZSET": ["z1", "z2"],
    "HASH": ["h1", "h2"], "STREAM": ["x1", "x2"], "WORD": list("abcde"), "N": [1, 2, 3], "DB": [0, 0, 0, 1, 2],
    "TIME": [LATER, LATER + 60_000], "ANY": ["s1", "s2", "l1", "t1", "z1", "h1"],
}  # fmt: skip
# A server that lacks a command refuses it.
WRITES = """
    select DB / incr STRING / incrby STRING N / append STRING N / set STRING N nx|xx|get|keepttl
    mset STRING N STRING N
    set STRING N pxat TIME / incrbyfloat f 0.1 / getdel STRING / setbit bits N 1 / bitop or|diff either bits STRING
    rpush LIST WORD... / lpush LIST WORD / lpop LIST / lmove LIST LIST left right / lrem LIST 1 WORD / ltrim LIST 0 20
    sort LIST alpha store sorted / sadd SET WORD... / spop SET / smove SET SET WORD / sunionstore SET SET SET
    zincrby ZSET 1|0.1|-0.7 WORD / zadd ZSET N WORD / xreadgroup group g WORD streams STREAM 0
    zpopmin ZSET / zunionstore both 2 ZSET ZSET / hincrby HASH WORD N / hdel HASH WORD
    hincrbyfloat HASH real 0.5 / hpexpireat HASH TIME fields 1 WORD / hpersist HASH fields 1 WORD
    hsetex HASH pxat TIME fields 1 WORD N / hgetdel HASH fields 1 WORD / msetex 1 STRING N pxat TIME
    xadd STREAM * f WORD / xadd STREAM maxlen ~ 50 * f WORD / xgroup create STREAM g 0 mkstream / xtrim STREAM maxlen 9
    xreadgroup group g WORD count 2 streams STREAM > / xautoclaim STREAM g WORD 0 0 count 1 / pfadd sketch WORD
    xadd STREAM maxlen ~ 5 limit 200 * f WORD / xadd STREAM idmp p WORD * f WORD / xtrim STREAM maxlen 3 acked|delref
    pexpireat ANY TIME / persist ANY / del ANY ANY / rename s1|s2 STRING / rename l1 l2 / move ANY DB
    copy h1 h2 db DB replace / publish channel WORD
    eval "redis.call('incr', KEYS[1]); return redis.call('rpush', KEYS[2], 1)" 2 count LIST
"""


def write(peer, seed, count):
    """Send `count` random commands, and wait for their replies."""
    peer.send(b"".join(request(*words) for words in random_commands(seed, WRITES, POOLS, count)))
    for _ in range(count):
        peer.reply()
    peer.ask("select", 0)
