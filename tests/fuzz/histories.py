"""Writes of every data type, from which targets make valid batches, logs and backups."""

from everwrite.wal.reader import WalReader
from tests.fuzz.harness import execute

NOW_MS = 1_700_000_000_000
# For each type: earlier writes, later writes, and how to read and change it.
SCRIPTS = [
    ("set k a ex 100", "append k b/persist k", "get k/append k c"),
    ("incr k", "incrby k 5/incrbyfloat k 1.5/expire k 9", "get k/incr k"),
    ("hset k a 1 b 2", "hincrby k a 2/hdel k b/hexpire k 9 fields 1 a", "hgetall k/hincrby k a 1/hrandfield k"),
    ("sadd k a b", "srem k a/sadd k c", "smembers k/scard k/spop k"),
    ("zadd k 1 a 2 b", "zincrby k 2 a/zrem k b/zadd k 5 c", "zrange k 0 -1 withscores/zrank k c/zpopmin k"),
    ("rpush k a b", "lpop k/linsert k before b c/lset k 0 d", "lrange k 0 -1/lpush k e/linsert k after d f/rpop k"),
    ("pfadd k a", "pfadd k b c", "pfcount k/pfadd k d"),
    (
        "xadd k 1-1 a b/xgroup create k g 0",
        "xadd k 2-1 c d/xreadgroup group g c streams k >/xack k g 1-1/xdel k 1-1",
        "xinfo stream k full/xadd k * e f/xreadgroup group g c streams k >/xtrim k maxlen 1",
    ),
    ("ew.setmulti k a", "ew.setmulti k b/del k/ew.setmax k 3", "ew.getmulti k/ew.getmax k"),
    (
        'json.set k $ {"a":[1,"b"],"n":1}',
        "json.arrinsert k $.a 1 {}/json.numincrby k $.n 2/json.del k $.a[0]",
        "json.get k/json.arrpop k $.a/json.clear k $.*",
    ),
]


def _commands(number, script):
    return map(str.split, script.replace(" k", f" k{number}").split("/"))


def run_script(store, number, script):
    """Run one of `SCRIPTS[number]` on a key of its own."""
    execute(store, _commands(number, script))


def use_keys(store):
    scripts = (_commands(number, f"{reads}/dump k/ew.why k") for number, (_, _, reads) in enumerate(SCRIPTS))
    execute(store, [command for script in scripts for command in script])


def logged(store, start=0):
    """The payloads of the log's frames."""
    store.durable_vector_now()
    reader, end = WalReader(store.files, "/data/wal", start), store.stats()["log_durable"]
    return list(iter(lambda: reader.read(end), None))
