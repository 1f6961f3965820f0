"""Replication batches. An input is a batch before compression and checksum: [kind, spans, count, body, resync, index].

The receiver refuses it and changes nothing, or applies it; then its keys must be readable and survive a restart.
"""

import functools
from contextlib import suppress

import msgpack

from everwrite.crdt.batch import decode_batch, encode_batch
from everwrite.errors import ClockDriftError, EverwriteError, GapError, ProtocolError, TooLargeError
from everwrite.fs.memory_files import MemoryFiles
from everwrite.server.requests.reactor.frontend import Frontend
from tests.fuzz.structures import mutate as mutate
from tests.fuzz.structures import unpack
from tests.support.serving import request
from tests.support.stores import open_store

NOW_MS = 1_800_000_000_000
REFUSALS = (ProtocolError, GapError, ClockDriftError, TooLargeError)
# For each type: what both stores have, what only the sender has, and how to read and change it.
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
]


def _run(store, script):
    frontend = Frontend(store, lambda client, args: b"-ERR not served\r\n")
    frontend.set_forwarding(lambda *batch: None, lambda *replies: None)
    frontend.serve_forward(1, 1, 2, 10**9, b"".join(request(*command.split()) for command in script.split("/")))
    while frontend.tick():
        pass
    frontend.close_all()


@functools.cache
def _history():
    """The batches that the receiver already has, and valid inputs."""
    with open_store(1, now_ms=NOW_MS) as sender:
        for number, (shared, _, _) in enumerate(SCRIPTS):
            _run(sender, shared.replace(" k", f" k{number}"))
        known, since = list(sender.changes({})), sender.applied
    batches = []
    for number, (_, later, _) in enumerate(SCRIPTS):
        with open_store(2, now_ms=NOW_MS + 1) as sender:
            for batch in known:
                sender.apply(batch)
            _run(sender, later.replace(" k", f" k{number}"))
            assert sender.applied != since
            batches += [*sender.changes(since), *sender.resync_batches(since)]
    fields = [
        (one.kind, one.spans, one.count, one.body, min(one.resync, 1), one.index) for one in map(decode_batch, batches)
    ]
    return known, [msgpack.packb(each) for each in fields]


def seeds():
    return _history()[1]


def check(data):
    with suppress(*REFUSALS):
        decode_batch(data)
    try:
        kind, spans, count, body, resync, index = unpack(data)
        batch = encode_batch(kind, spans, count, body, resync=resync, index=index, compress=False)
        decode_batch(batch)
    except (TypeError, ValueError, OverflowError):
        return
    files = MemoryFiles()
    with open_store(3, now_ms=NOW_MS + 2, files=files) as store:
        for known in _history()[0]:
            store.apply(known)
        before = store.digest()
        try:
            if store.apply_batch(batch) is not None:
                return
        except REFUSALS:
            assert store.digest() == before
            return
        for number, (_, _, reads) in enumerate(SCRIPTS):
            _run(store, f"{reads}/dump k/ew.why k".replace(" k", f" k{number}"))
        with suppress(EverwriteError):
            list(store.changes({}))
        assert store.failed_with is None
        after = store.digest()
    with open_store(3, now_ms=NOW_MS + 2, files=files) as store:
        assert store.digest() == after
