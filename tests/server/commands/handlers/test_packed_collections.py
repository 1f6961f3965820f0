"""Replicas that pack small collections give the same replies, states and digests as replicas that do not."""

from contextlib import ExitStack, closing
from random import Random

import pytest

from everwrite.bindings import discarded, siblings
from everwrite.replica.repair.leaf_scan import rebuild
from tests.support import native
from tests.support.native import MemoryFiles
from tests.support.sampling import seeds, sized
from tests.support.serving import Serving, request
from tests.support.stores import collect_garbage, join_state, open_store, send_changes

# K is a key of the type, N a name, V a value and I a small integer. A "*" repeats the words behind it.
COMMANDS = {
    "hash": "hset K * N V; hdel K * N; hincrby K N I; hincrbyfloat K N 0.5; hgetall K; hmget K * N; hscan K 0; hlen K;"
    "hsetnx K N V; hpexpire K 20 fields 1 N; hpersist K fields 1 N; hgetdel K fields 2 N N",
    "set": "sadd K * N; srem K * N; smove K K N; smembers K; smismember K * N; sunionstore K K K; sinter K K;"
    "sdiffstore K K K; sort K alpha",
    "zset": "zadd K * I N; zadd K gt * I N; zincrby K I N; zrem K * N; zpopmin K 2; zpopmax K; zrange K I I withscores;"
    "zrevrangebyscore K I I; zrank K N; zcount K I I; zremrangebyrank K I I; zunionstore K 2 K K; zrangestore K K I I",
    "list": "rpush K * V; lpush K * I; lpop K 3; rpop K; lmove K K left right; lrange K I I; lset K I V; lrem K I I;"
    "linsert K before I V; ltrim K I I; lindex K I; lpos K I rank -1; rpoplpush K K",
    "json": 'json.set K $ {"a":[1,{"b":2}],"n":1}; json.set K $.o {"p":[]}; json.arrappend K $.a * I; json.get K;'
    "json.arrinsert K $.a I I; json.arrpop K $.a I; json.numincrby K $..* I; json.del K $.n; json.get K $.a[-40]",
}
GENERIC = "del K; pexpire K 30; persist K; copy K K replace; rename K K; type K; memory usage K; set K V; dump K"
KEYS = [f"{prefix}{kind}" for kind in COMMANDS for prefix in ("", "final:")]


class Replica:
    def __init__(self, number, pack_bytes):
        self.number, self.options = number, {"files": MemoryFiles(), "pack_bytes": pack_bytes}
        self.open(1_700_000_000_000)

    def open(self, now_ms):
        self.stack = ExitStack()
        self.store = open_store(self.number, now_ms=now_ms, memtable_bytes=1 << 26, **self.options)
        self.host = Serving(self.stack.enter_context(self.store))
        self.stack.callback(self.host.frontend.close_all)
        self.peer = self.stack.enter_context(self.host.connect())
        self.store.enable_lifetime_records()  # `pack_bytes=0` keeps the formats of an earlier release
        self.store.set_policies({b"final:": "delete-wins"})
        siblings.set_peers(self.store, other_regions=True)
        native.keep_notes(self.store)

    def close(self):
        self.stack.close()

    def run(self, commands):
        self.peer.send(b"".join(request(*words) for words in commands))
        replies = []
        while len(replies) < len(commands):
            self.host.frontend.tick()
            replies += self.peer.arrived()
        return replies

    def state(self):
        states = [self.store.key_state(b"\x02" + key.encode()) for key in KEYS]
        return states, self.store.digest(), discarded.take_notes(self.store)


def draw_command(random):
    kind = random.choice([*COMMANDS])
    fixed, _, repeated = random.choice((COMMANDS[kind] if random.random() < 0.9 else GENERIC).split(";")).partition(
        " * "
    )
    draws = {
        "K": lambda: random.choice(KEYS) if random.random() < 0.03 else random.choice(("", "final:")) + kind,
        "N": lambda: random.choice(("", "a", "n" * 130, *(random.randrange(n) for n in (4, 4, 99, 999)))),
        "V": lambda: "7" * random.choices((0, 1, 9, 127, 4000), (9, 30, 30, 5, 1))[0],
        "I": lambda: random.randint(-4, 6),
    }
    words = fixed.split() + repeated.split() * random.choices((1, 3, 12, 150), (12, 8, 3, 1))[0]
    return [draws[word]() if word in draws else word for word in words]


def step(random, replicas):
    one, other = random.sample(replicas, 2)
    chance, now_ms = random.random(), one.store.now_ms() + random.randint(1, 5)
    for each in replicas:
        each.store.set_time(now_ms)
    if chance < 0.7:
        commands = [draw_command(random) for _ in range(6)]
        return commands, one.run([["multi"], *commands, ["exec"]] if chance < 0.1 else commands)
    if chance < 0.82:
        send_changes(one.store, other.store)
    elif chance < 0.92:
        join_state(one.store, other.store, random.choice(KEYS).encode())
    elif chance < 0.96:
        one.store.reap_expired()
    elif chance < 0.98:
        collect_garbage(one.store, other.store)
    else:
        one.close()
        one.open(now_ms)
    return None


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(60, 3))
def test_packing_changes_nothing_that_is_visible_or_replicated(seed):
    with ExitStack() as stack:
        packed, plain = (
            [stack.enter_context(closing(Replica(number, limit))) for number, limit in enumerate(limits, 1)]
            for limits in ((None, 60 + 70 * (seed % 5)), (0, 0))
        )
        for number in range(sized(250, 500)):
            assert step(Random(f"{seed}/{number}"), packed) == step(Random(f"{seed}/{number}"), plain), number
            assert [each.state() for each in packed] == [each.state() for each in plain], number
            for each in packed if number % 50 == 49 else ():
                assert not each.store.verify().damages
                assert rebuild(each.store) == each.store.digest_leaves()
