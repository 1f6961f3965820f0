"""A node whose cache misses at random gives the replies, events and data of one that never waits for the device."""

import errno
from contextlib import ExitStack
from random import Random
from types import SimpleNamespace

import pytest
import trio

from everwrite.api.database import Database
from everwrite.bindings.access import keep_system_resident
from everwrite.replica.repair.leaf_scan import rebuild
from everwrite.server.commands.handlers.internal.loading import commands_for
from everwrite.server.requests.reactor.loop import serve_frontend
from tests.combination.clients import SCRIPT, words_of
from tests.combination.tables.commands import CASES
from tests.support import eventually, eventually_async
from tests.support.cold_disk import ColdDisk
from tests.support.native import FaultyFiles
from tests.support.sampling import seeds, sized
from tests.support.serving import Serving, request

LANE = SimpleNamespace(names="plain")
MISSES_MAX = 8  # for one pipeline, since a real block stays in the page cache
# K is a key of the type, N a name, V a value, I a small integer and E an entry's id. A "*" repeats the words behind it.
COMMANDS = {
    "string": "set K V; append K V; get K; mget * K; mset K V K V; setbit K 999 1; bitcount K; getrange K I I; incr K",
    "hash": "hset K * N V; hdel K * N; hincrby K N I; hgetall K; hmget K * N; hscan K 0 count 999; hlen K;"
    "hpexpire K 20 fields 1 N; httl K fields 1 N; hgetdel K fields 2 N N; hsetnx K N V",
    "set": "sadd K * N; srem K * N; smove K K N; smembers K; smismember K * N; sunionstore K K K; sinter K K;"
    "sdiff K K; sort K alpha",
    "zset": "zadd K * I N; zadd K gt * I N; zincrby K I N; zrem K * N; zpopmin K 2; zpopmax K; zrange K I I withscores;"
    "zrevrange K 140 150; zrank K N; zcount K I +inf; zremrangebyrank K I 1; zunionstore K 2 K K; zmscore K * N",
    "list": "rpush K * V; lpush K * I; lpop K 3; rpop K; lmove K K left right; lrange K I I; lset K I V; lrem K I I;"
    "linsert K before I V; lindex K 140; lpos K I rank -1; lrange K -3 -1",
    "stream": "xadd K E * N V; xadd K E N V; xrevrange K + - count 3; xrange K - +; xlen K; xgroup create K g 0;"
    "xreadgroup group g N count 9 streams K >; xpending K g; xautoclaim K g N 0 0; xtrim K maxlen 9; xinfo groups K",
    "json": 'json.set K $ {"a":[1,{"b":2}],"n":1}; json.arrappend K $.a * I; json.get K; json.arrinsert K $.a I I;'
    "json.arrpop K $.a I; json.numincrby K $.n I; json.get K $.a[-40]",
    "filter": "bf.add K N; bf.madd K * N; bf.exists K N; bf.mexists K * N; bf.card K",
    "sketch": "pfadd K * N; pfcount K; pfcount K K; pfmerge K K",
}
GENERIC = "del K; pexpire K 300; persist K; copy K K replace; rename K K; type K; exists * K; pttl K; dbsize"
KEYS = [f"{kind}:{number}" for kind in COMMANDS for number in range(2)]


class Node:
    """With a `miss_rate` it caches no block, and that share of its reads needs the device. Nor with a `disk`."""

    def __init__(self, stack, path, miss_rate=0.0, pack_bytes=None, disk=None, events="EAnm"):
        self.miss_rate, self.misses_left, self.rng, self.events = miss_rate, 0, Random(0), []
        cache_bytes = 0 if miss_rate or disk else 1 << 24
        options = {"block_cache_bytes": cache_bytes, "mapped_reads": False, "pack_bytes": pack_bytes}
        files = disk.files if disk else FaultyFiles(self._decide, durable=False)
        self.store = stack.enter_context(Database(path, "os", files=files, background=False, store_id=1, **options))
        keep_system_resident(self.store)
        self.store.set_time(1_800_000_000_000)
        self.host = Serving(self.store)
        stack.callback(self.host.frontend.close_all)
        self.peer, self.subscriber = (stack.enter_context(self.host.connect()) for _ in range(2))
        assert self.run([["config", "set", "notify-keyspace-events", events]]) == [b"+OK\r\n"]
        self.subscriber.send(request("psubscribe", "*"))
        eventually(lambda: self.host.frontend.tick() >= 0 and self.subscriber.arrived())

    def _decide(self, call, _size):
        if call != "preadv2" or not self.misses_left or self.rng.random() >= self.miss_rate:
            return None
        self.misses_left -= 1
        return errno.EAGAIN

    def run(self, commands):
        self.peer.send(b"".join(request(*words) for words in commands))
        replies, self.misses_left = [], MISSES_MAX
        while len(replies) < len(commands):
            self.host.frontend.serve()
            replies += self.peer.arrived()
            self.events += self.subscriber.arrived()
        return replies

    def outcome(self):
        """What it has announced, counted and logged."""
        self.run([["publish", "end", ""]])
        while not self.events or b"end" not in self.events[-1]:
            self.run([["ping"]])
        counts = self.host.frontend.statistics()
        assert rebuild(self.store) == self.store.digest_leaves()
        return self.events, counts["keyspace_hits"], counts["keyspace_misses"], self.store.statistics()["local_changes"]


def draw_command(rng, serial):
    kind = rng.choice([*COMMANDS])
    fixed, _, repeated = rng.choice((COMMANDS[kind] if rng.random() < 0.93 else GENERIC).split(";")).partition(" * ")
    draws = {
        "K": lambda: rng.choice(KEYS) if rng.random() < 0.02 else f"{kind}:{rng.randrange(2)}",
        "N": lambda: rng.choice(("a", "n" * 130, *(rng.randrange(n) for n in (4, 99, 999, 999)))),
        "V": lambda: rng.randbytes(rng.choices((0, 9, 127, 9000), (9, 60, 30, 1))[0]),
        "I": lambda: rng.randint(-4, 6),
        "E": lambda: serial,
    }
    words = fixed.split() + repeated.split() * rng.choices((1, 3, 12, 200), (12, 8, 3, 3))[0]
    return [draws[word]() if word in draws else word for word in words]


def wrapped(rng, commands):
    """As a pipeline, a transaction or a script."""
    form = rng.choice(("pipeline", "transaction", "script"))
    if form == "transaction":
        return [["multi"], ["publish", "channel", "once"], *commands, ["exec"]]
    if form == "script":
        # It goes on after every error, as it must not after a miss.
        body = """local replies, words = {redis.call('publish', 'channel', 'once')}, {}
            for _, word in ipairs(ARGV) do
                if word == '&' then replies[#replies + 1], words = {redis.pcall(unpack(words))}, {}
                else words[#words + 1] = word end
            end
            return replies"""
        return [["eval", body, 0, *(word for words in commands for word in (*words, "&"))]]
    return commands


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(40, 2))
def test_random_commands_take_effect_once(tmp_path, seed):
    rng, pack_bytes = Random(seed), None if seed % 2 else 0
    with ExitStack() as stack:
        model, cold = Node(stack, tmp_path / "a", 0, pack_bytes), Node(stack, tmp_path / "b", 0.08, pack_bytes)
        for step in range(sized(200, 600)):
            commands = wrapped(rng, [draw_command(rng, 10 * step + number) for number in range(1, 5)])
            now_ms = model.store.now_ms() + 2
            for node in model, cold:
                node.store.set_time(now_ms)
            assert cold.run(commands) == model.run(commands), (step, commands)
            if rng.random() < 0.3:
                for node in model, cold:
                    node.store.compact(keep_log=True)
        assert cold.outcome() == model.outcome()
        assert cold.host.frontend.statistics()["disk_waits"] > 20


def commands_of_cases(step):
    """The command with this number of each case that has a predictable effect, and whether its reply is predictable."""
    for number, case in enumerate(CASES):
        if step < len(case.commands) and "EW.CAS" not in case.names and "SPOP" not in case.names:
            keys = [b"a%d" % number, b"b%d" % number]
            words = words_of(case.commands[step], LANE, keys)
            words = ["EVAL", SCRIPT, len(keys), *keys, *words] if "&" in words else words
            yield words, not case.commands[step].startswith("~")


@pytest.mark.slow
def test_every_write_command_takes_effect_once(tmp_path):
    with ExitStack() as stack:
        model, cold = Node(stack, tmp_path / "a", 0, 0), Node(stack, tmp_path / "b", 0.2, 0)
        for step in range(max(len(case.commands) for case in CASES)):
            for node in model, cold:
                node.store.compact(keep_log=True)
            for words, is_predictable in commands_of_cases(step):
                replies = cold.run([words]), model.run([words])
                assert replies[0] == replies[1] or not is_predictable, words
        assert cold.outcome() == model.outcome()
        assert cold.host.frontend.statistics()["disk_waits"] > 20


class Twins:
    """A node that begins each request with nothing in memory, beside one that has everything."""

    def __init__(self, stack, path, pack_bytes=0):
        self.disk = ColdDisk()
        events = "Eg$lshztdnm"  # not `expired`, whose keys only a running event loop preloads
        self.model = Node(stack, path / "a", 0, pack_bytes, None, events)
        self.cold = Node(stack, path / "b", 0, pack_bytes, self.disk, events)
        self.stalled = []

    def compact(self):
        for node in self.model, self.cold:
            node.store.compact(keep_log=True)

    def run(self, *commands, compare=True):
        self.disk.evict()
        replies = self.cold.run(commands)
        self.disk.warm_up()
        assert self.model.run(commands) == replies or not compare, commands
        if self.disk.stalls:
            self.stalled.append([[str(word)[:12] for word in words[:40]] for words in commands])
            self.disk.stalls.clear()
        return replies

    def check(self):
        assert not self.stalled, "\n".join(map(str, self.stalled))
        assert self.cold.host.frontend.statistics()["disk_stalls"] == 0
        assert self.disk.misses > 0
        assert self.cold.outcome() == self.model.outcome()


@pytest.mark.slow
def test_no_write_command_waits_for_the_device(tmp_path):
    with ExitStack() as stack:
        twins = Twins(stack, tmp_path)
        for step in range(max(len(case.commands) for case in CASES)):
            twins.compact()
            for words, is_predictable in commands_of_cases(step):
                twins.run(words, compare=is_predictable)
        twins.check()


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(40, 2))
def test_no_random_command_waits_for_the_device(tmp_path, seed):
    rng = Random(seed)
    with ExitStack() as stack:
        twins = Twins(stack, tmp_path, None if seed % 2 else 0)
        for step in range(sized(150, 600)):
            now_ms = twins.model.store.now_ms() + 2
            for node in twins.model, twins.cold:
                node.store.set_time(now_ms)
            twins.run(*wrapped(rng, [draw_command(rng, 10 * step + number) for number in range(1, 5)]))
            if rng.random() < 0.3:
                twins.compact()
        twins.check()


def expanded(text):
    """A "*" repeats the words behind it 1,200 times, with a counter in place of "#"."""
    fixed, _, repeated = text.partition(" * ")
    return fixed.split() + [word.replace("#", str(n)) for n in range(1, 1201) for word in repeated.split()]


# A "/" is a space within a word.
PENDING = "eval for/i=1,600/do/redis.call('xadd','k',i,'f',i)/end 0; xgroup create k g 0"
PENDING += "; xreadgroup group g c streams k >"


@pytest.mark.slow
@pytest.mark.parametrize(
    "commands",
    [
        "zadd k * # m#; zrank k m600; zadd k 600.5 new; zadd k * 7 n#; zrem k * m#; zcount k 3 9; del k",
        "zadd k * # m#; zrange k 500 510; zremrangebyrank k 20 1190; zrange k 0 -1",
        "rpush k * v#; lindex k 600; linsert k before v600 new; lset k 700 new; ltrim k 300 900; lrange k 200 210",
        PENDING + "; xpending k g - + 5 c; xpending k g; xautoclaim k g d 0 0; xack k g 5-0; xgroup destroy k g",
        "hset k * f# v#; del k; hset k f new; hgetall k",
        "hset k * f# v#; hexpire k 900 fields 1200 * f#; hpersist k fields 1 f1; del k; hset k f new; hgetall k",
        "zadd k * # m#; zrank k m600; del k; zincrby k 1 m5; zrange k 0 -1",
        "sadd k * m#; copy k other; rename other k; set k text",
        "mset * k# v; keys k1*; dbsize; swapdb 0 1; swapdb 0 1; flushdb; mset * k# v; flushall; dbsize",
        "mset * k# #; rpush list * #; sort list by k* get k* limit 0 5; sort list store sorted",
        "zadd k * # m#; ew.written k; memory usage k; object encoding k; watch k; ew.type k",
    ],
    ids=lambda commands: "-".join(dict.fromkeys(command.split()[0] for command in commands.split(";"))),
)
def test_no_command_on_a_large_key_waits_for_the_device(tmp_path, monkeypatch, commands):
    monkeypatch.setattr(Serving, "home_table", SimpleNamespace(home_of_all=lambda _keys: None, routes=dict))
    with ExitStack() as stack:
        twins = Twins(stack, tmp_path)
        for node in twins.model, twins.cold:
            node.store.defer_freeing()
        for command in commands.split(";"):
            (reply,) = twins.run([word.replace("/", " ") for word in expanded(command)])
            assert not reply.startswith(b"-")
            twins.compact()
        twins.check()


def test_a_restore_does_not_wait_for_the_device(tmp_path):
    with ExitStack() as stack:
        twins = Twins(stack, tmp_path)
        twins.run(["hset", "source", "a", 1, "b", 2], ["zadd", "target", 1, "old"])
        for _ in range(2):
            twins.compact()
            assert twins.run(*commands_for(twins.model.store, b"source", b"target")) == [b"+OK\r\n"]
        twins.check()


@pytest.mark.parametrize(
    ("wait", "wake", "rival"),
    [
        ("blmove source target left left 0", "rpush source item", "lpop source"),
        ("blmove source target left left 0", "rpush source item", "eval return/redis.call('lpop','source') 0"),
        ("blmove source target left left 0", "rpush source item", "rename source other"),
        ("bzpopmin set 0", "zadd set 1 item", "zpopmin set"),
        ("xreadgroup group g c block 0 streams stream >", "xadd stream 2 f item", "xtrim stream maxlen 0"),
    ],
)
def test_a_woken_client_waits_for_the_disk_and_keeps_its_turn(tmp_path, wait, wake, rival):
    with ExitStack() as stack:
        twins = Twins(stack, tmp_path)
        node, disk = twins.cold, twins.disk
        node.run([text.split() for text in ("rpush target old", "xadd stream 1 f old", "xgroup create stream g $")])
        node.run([text.split() for text in ("zadd set 1 old", "zrem set old", "zadd z 1 old")])
        node.store.compact()
        blocked = stack.enter_context(node.host.connect())
        blocked.send(request(*wait.split()))
        eventually(lambda: node.host.frontend.tick() >= 0 and node.host.frontend.statistics()["blocked_clients"])
        disk.evict()
        node.run([wake.split(), [word.replace("/", " ") for word in rival.split()]])
        replies = []
        eventually(lambda: node.host.frontend.tick() >= 0 and (replies.extend(blocked.arrived()) or replies))
        assert b"item" in replies[0]
        assert (disk.stalls, node.host.frontend.statistics()["disk_stalls"]) == ([], 0)


def test_a_woken_client_keeps_its_turn_after_the_round_has_run_out(tmp_path):
    with ExitStack() as stack:
        node = Node(stack, tmp_path)
        blocked = stack.enter_context(node.host.connect())
        blocked.send(request("blpop", "jobs", 0))
        eventually(lambda: node.host.frontend.tick() >= 0 and node.host.frontend.statistics()["blocked_clients"])
        # The push alone outlasts a round.
        assert node.run([["lpush", "jobs", *range(20_000), "first"], ["lpop", "jobs"]])[1] == b"$5\r\n19999\r\n"


def test_woken_clients_that_wait_for_the_disk_keep_their_order(tmp_path):
    with ExitStack() as stack:
        twins = Twins(stack, tmp_path)
        node, frontend = twins.cold, twins.cold.host.frontend
        node.run([["rpush", f"target{number}", Random(number).randbytes(9000)] for number in range(3)])
        node.store.compact()
        for number in range(3):
            blocked = stack.enter_context(node.host.connect())
            blocked.send(request("blmove", "source", f"target{number}", "left", "left", 0))
            eventually(lambda n=number: frontend.tick() >= 0 and frontend.statistics()["blocked_clients"] > n)
        twins.disk.evict()
        node.run([["rpush", "source", 0, 1, 2, 3]])
        replies = node.run([["lpop", key] for key in ("source", "target0", "target1", "target2")])
        assert replies == [b"$1\r\n%d\r\n" % number for number in (3, 0, 1, 2)]


async def serve_until(node, is_done):
    """Run the node's event loop, whose own timers have to wake it."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve_frontend, node.host.frontend)
        nursery.start_soon(node.host.access.run)
        nursery.start_soon(node.host.pubsub.run)
        await eventually_async(is_done)
        nursery.cancel_scope.cancel()


def test_info_does_not_wait_for_the_device(tmp_path):
    with ExitStack() as stack:
        twins = Twins(stack, tmp_path)
        node, disk = twins.cold, twins.disk
        node.store.defer_freeing()
        node.run([expanded("mset * k# v"), expanded("sadd set * m#"), ["del", "set"]])
        node.run([["pexpire", "k1", 5], ["expire", "k999", 60]])
        node.store.set_time(node.store.now_ms() + 10)
        node.store.compact()
        disk.evict()
        node.peer.send(request("info") + request("ping"))
        replies = []
        trio.run(serve_until, node, lambda: replies.extend(node.peer.arrived()) or len(replies) == 2)
        info, pong = replies
        assert b"db0:keys=1199,expires=1,avg_ttl=59990," in info
        assert b"lazyfree_pending_objects:1\r\n" in info
        assert (pong, disk.stalls) == (b"+PONG\r\n", [])
        assert disk.misses > 0


@pytest.mark.parametrize(("value_bytes", "stalls"), [(3000, False), (60_000, True)])
def test_an_eviction_waits_for_the_device_only_under_a_large_debt(tmp_path, value_bytes, stalls):
    rng = Random(0)
    with ExitStack() as stack:
        twins = Twins(stack, tmp_path)
        node, disk, frontend = twins.cold, twins.disk, twins.cold.host.frontend
        node.run([["hset" if n % 2 else "set", f"k{n}", *["f"][: n % 2], rng.randbytes(500)] for n in range(1100)])
        node.store.compact()
        frontend.evictor.configure((1 << 30, "allkeys-lru"), {})
        frontend.evictor.poll(trims=False)
        eventually(lambda: frontend.tick() >= 0 and not frontend.evictor.counting)
        limit = frontend.evictor.pools()[None][0]
        frontend.evictor.configure((limit, "allkeys-lru"), {})
        disk.evict()
        # Or else the new key, which is in memory, would be as likely a victim as the others.
        node.store.set_time(node.store.now_ms() + 60_000)
        assert node.run([["set", "new", bytes(value_bytes)]]) == [b"+OK\r\n"]
        trio.run(serve_until, node, lambda: frontend.evictor.pools()[None][0] <= limit)
        assert bool(disk.stalls) == stalls
        disk.warm_up()
        assert node.store.key_count() == 1101 - frontend.evictor.evicted_keys
        assert node.store.verify().ok


def test_announcing_expired_keys_does_not_wait_for_the_device(tmp_path):
    rng, disk = Random(0), ColdDisk()
    with ExitStack() as stack:
        node = Node(stack, tmp_path, disk=disk, events="Ex")
        node.run([["set", f"k{n}", rng.randbytes(500), "px", 5000 + rng.randrange(100)] for n in range(600)])
        node.store.compact()
        disk.evict()
        node.store.set_time(node.store.now_ms() + 4500)
        trio.run(serve_until, node, lambda: disk.misses > 50 and not node.host.frontend.events.preload_expiring())
        node.store.set_time(node.store.now_ms() + 1000)
        trio.run(serve_until, node, lambda: node.events.extend(node.subscriber.arrived()) or len(node.events) == 600)
        assert len(set(node.events)) == 600
        assert disk.stalls == []
