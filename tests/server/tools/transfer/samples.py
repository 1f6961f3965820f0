"""Keys of every type and encoding, and the RDB files in which real servers have saved them.

`python -m tests.server.tools.transfer.samples NAME PROGRAM [OPTION ...]` writes files/NAME.rdb with the server PROGRAM.
"""

import json
import shutil
import sys
import tempfile
from pathlib import Path

from tests.support.differential import decode, redis_server
from tests.support.serving import Peer

FILES = Path(__file__).with_name("files")
LATER = 9_000_000_000_000
NUMBERS = [0, 127, 128, -1, 4095, -4096, 4096, -32768, 8388607, -2147483648, 2**63 - 1]
LIBRARY = "#!lua name=greetings\nredis.register_function('hello', function() return 'hi' end)"
# Redis 6.2 runs all of these.
COMMON = [
    ["set", "text", "text"], ["set", b"\xff\r\n\0", b"\0\xfe"], ["set", "", ""], ["set", "number", -70000],
    ["set", "compressed", "abc" * 9000], ["set", "ttl", 5, "pxat", LATER], ["setbit", "bits", 100, 1],
    ["rpush", "list", *NUMBERS, "", "x" * 63, "y" * 200, "z" * 5000], ["pexpireat", "list", LATER + 1],
    ["rpush", "long list", *range(1100), "w" * 17000], ["geoadd", "places", 13.4, 52.5, "Berlin"],
    ["sadd", "intset", 1, -70000], ["sadd", "set", "a", 1], ["sadd", "large set", *range(600)],
    ["zadd", "zset", 1.5, "a", "-inf", "b", 3, 4], ["zadd", "large zset", 0.1, "x" * 100, "inf", "y", 1e-300, "z"],
    ["hset", "hash", "f", "v", 1, 2], ["hset", "large hash", "f", "v" * 100, "g", ""],
    *(["xadd", "stream", f"{1 + at // 7}-{at % 7}", "f", at, *["g", "x"] * (at % 2)] for at in range(130)),
    ["xgroup", "create", "stream", "group", 0], ["xgroup", "createconsumer", "stream", "group", "idle"],
    ["xreadgroup", "group", "group", "reader", "count", 5, "streams", "stream", ">"],
    ["xdel", "stream", "1-3"], ["xtrim", "stream", "minid", "1-1"],
    ["xgroup", "create", "no entries", "g", "$", "mkstream"], ["pfadd", "sketch", *range(300)],
    ["select", 15], ["set", "text", "fifteen"], ["select", 3], ["sadd", "text", "three"], ["select", 0],
]  # fmt: skip
FUNCTIONS = [["function", "load", "replace", LIBRARY]]
FIELD_TTLS = [
    ["hset", "ttls", "a", 1, "b", 2], ["hpexpireat", "ttls", LATER, "fields", 1, "b"],
    ["hset", "large ttls", "a", "v" * 100, "b", 2, "c", 3], ["hpexpireat", "large ttls", LATER, "fields", 1, "b"],
    ["hpexpireat", "large ttls", LATER - 5000, "fields", 1, "c"],
]  # fmt: skip
# What only Redis 8.8 has.
FOREIGN = [
    ["vadd", "vectors", "values", 2, 1, 2, "e"], ["arset", "array", 0, "short", 1, 3.5, "a longer string value"],
    ["arinsert", "array", "x"], ["xadd", "released", "1-1", "f", "v"], ["xgroup", "create", "released", "g", 0],
    ["xreadgroup", "group", "g", "c", "streams", "released", ">"], ["xnack", "released", "g", "fail", "ids", 1, "1-1"],
    ["xadd", "released", "idmp", "producer", "first", "*", "f", "v"],
]  # fmt: skip
DOCUMENTS = {
    "user": {"name": "Ad\u00e4 \U0001f600\0\n\"", "": None, "tags": ["a", [], {}], "n": {"z": 1.0, "a": -0.25}},
    "array": [2**63 - 1, -(2**63), 1e300, 1e-7, True], "compressed": ["abc"] * 500, "null": None, "number": 7,
}  # fmt: skip
# For a server with RedisJSON.
JSON = [*(["json.set", key, "$", json.dumps(value)] for key, value in DOCUMENTS.items()), ["pexpireat", "user", LATER]]


def run(peer, commands):
    """Run commands that must succeed."""
    for words in commands:
        reply = peer.ask(*words)
        assert not reply.startswith(b"-"), (words[:3], reply)


def fill(peer):
    """Write the samples that the server can hold."""
    run(peer, COMMON)
    for name, commands in (("function", FUNCTIONS), ("hpexpireat", FIELD_TTLS)):
        if decode(peer.ask("command", "info", name)) != [None]:
            run(peer, commands)


if __name__ == "__main__":
    name, program, *options = sys.argv[1:]
    with tempfile.TemporaryDirectory() as folder:
        with redis_server(Path(folder), *options, program=program) as server, Peer(server.port) as peer:
            special = {"foreign": FOREIGN, "json": JSON}.get(name.rpartition("-")[2])
            run(peer, special) if special else fill(peer)
            run(peer, [["set", "expired", "v", "px", 1000], ["save"]])
        shutil.copy(Path(folder) / "dump.rdb", FILES / f"{name}.rdb")
