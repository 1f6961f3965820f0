"""The change feed of real clusters: a SQLite mirror equals the database after cuts and the death of its region."""

import json
import random
import signal
import threading
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest
import redis

import everwrite
from tests.cluster.links import running_links
from tests.cluster.processes import HOST, REGIONS, Background, Region, http_get, running_lab, running_region
from tests.cluster.processes import everwrite as run_command
from tests.support import eventually
from tests.support.mirror import Mirror

pytestmark = pytest.mark.soak

FIRST, SECOND, THIRD = REGIONS


def write(client, rng):
    number, name, value = rng.randrange(8), f"m{rng.randrange(6)}", rng.randrange(1000)
    kind, commands = rng.choice([
        ("string", [["SET", value], ["SET", value, "EX", 3600], ["INCR"]]),
        ("set", [["SADD", name], ["SREM", name]]),
        ("hash", [["HSET", name, value], ["HINCRBY", name, 1], ["HDEL", name]]),
        ("zset", [["ZADD", value, name], ["ZREM", name]]),
        ("list", [["RPUSH", value], ["LPOP"]]),
    ])  # fmt: skip
    command, *arguments = ["DEL"] if rng.random() < 0.05 else rng.choice(commands)
    # One key is written as every type.
    client.execute_command(command, f"{kind}:{number}" if number else "mixed", *arguments)


@contextmanager
def writing(clients):
    """Write through each client in a thread of its own; yields the numbers of successful writes."""
    stop, counts = threading.Event(), [0] * len(clients)

    def work(number):
        rng = random.Random(number)
        while not stop.wait(0.002):
            with suppress(redis.RedisError):
                write(clients[number], rng)
                counts[number] += 1

    threads = [threading.Thread(target=work, args=[number]) for number in range(len(clients))]
    for thread in threads:
        thread.start()
    try:
        yield counts
    finally:
        stop.set()
        for thread in threads:
            thread.join()


def content_of(client):
    readers = {
        "string": client.get,
        "set": lambda key: dict.fromkeys(client.smembers(key), True),
        "hash": client.hgetall,
        "zset": lambda key: dict(client.zrange(key, 0, -1, withscores=True)),
        "list": lambda key: client.lrange(key, 0, -1),
        "none": lambda key: None,
    }
    with suppress(redis.RedisError):  # while replication goes on, or a leader is elected
        kinds = {key: client.type(key).decode() for key in client.keys("*")}
        return {key: (kind, readers[kind](key), max(client.pexpiretime(key), 0) or None) for key, kind in kinds.items()}


class Consumer:
    def __init__(self, client, mirror, snapshot):
        self.mirror, self.changes = mirror, []
        self.feed = client.watch(cursor=mirror.cursor, snapshot=snapshot)

    def step(self):
        changes = self.feed.poll(0.05)
        self.mirror.apply(changes, self.feed.cursor)
        self.changes += changes

    def until(self, condition, what):
        eventually(lambda: self.step() or condition(), seconds=90, what=what)

    def take(self, count):
        wanted = len(self.changes) + count
        self.until(lambda: len(self.changes) >= wanted, "more events")

    def converge(self, *clients):
        self.until(
            lambda: self.feed.caught_up and all(self.mirror.content() == content_of(each) for each in clients),
            "the mirror equals the database",
        )
        assert self.mirror.content()

    def count(self, op):
        return sum(each.op == op for each in self.changes)


@pytest.mark.parametrize(("nodes", "snapshot"), [(1, False), (1, "initial"), (1, "never"), (3, "when_needed")])
def test_a_mirror_outlives_its_region(tmp_path, nodes, snapshot):
    with ExitStack() as stack:
        lab = stack.enter_context(running_lab(tmp_path, nodes=nodes))
        # The writers' pops and removals must not wait for a home in the partition.
        first = f"--node={HOST}:{lab.port(FIRST, 'http')}"
        run_command("config", "set", "replication.ordering=local", first, cwd=tmp_path)
        addresses = {name: [f"{HOST}:{lab.port(name, node=node)}" for node in range(nodes)] for name in (FIRST, SECOND)}
        client = stack.enter_context(everwrite.Client(regions=addresses, home=FIRST, learn_nodes=False))
        mirror = stack.enter_context(closing(Mirror(tmp_path / "mirror.db")))
        with writing(lab.clients()) as counts:
            eventually(lambda: min(counts) > 20)
            consumer = Consumer(client, mirror, snapshot)
            consumer.until(lambda: {each.region for each in consumer.changes} >= {*REGIONS}, "all regions show")
            lab.control("cut", FIRST, SECOND)
            lab.control("cut", FIRST, THIRD)
            lab.client(FIRST).set("lost", "with its region")
            consumer.until(lambda: b"lost" in mirror.content(), "the write shows")
            consumer.take(100)
            lab.control("kill", FIRST)
            consumer.take(300)
        if snapshot != "never":
            consumer.converge(lab.client(SECOND))
            assert b"lost" not in mirror.content()
            assert consumer.count("snapshot_begin") >= 1 + bool(snapshot)
        else:
            assert (consumer.count("snapshot_begin"), consumer.count("rewind")) == (0, 1)
            assert b"lost" in mirror.content()


def test_a_cursor_moves_between_sharded_regions_and_outlives_a_node(tmp_path):
    with ExitStack() as stack:
        one = Region(tmp_path, 4, "--durability=os", "--partitions=16", name="one")
        stack.callback(one.end)
        other = Region(
            tmp_path, 2, "--durability=os", "--partitions=16", "--replication-factor=1", name="other", beside=[one]
        )
        stack.callback(other.end)
        for node in one.nodes + other.nodes:
            node.launch()
        for region in (one, other):
            for node in region.nodes:
                node.wait_ready()
            region.wait_connected()
        mirror = stack.enter_context(closing(Mirror()))
        writers = [stack.enter_context(node.client()) for node in (one.nodes[0], other.nodes[0])]

        def consumer_at(node):
            client = stack.enter_context(everwrite.Client(f"{HOST}:{node.redis_port}", learn_nodes=False))
            return Consumer(client, mirror, "initial")

        with writing(writers):
            for node in (one.nodes[0], other.nodes[0], one.nodes[2], other.nodes[1], one.nodes[1]):
                consumer = consumer_at(node)
                consumer.take(300)
                assert consumer.count("snapshot_begin") == (node is one.nodes[0])
            one.nodes[0].end()
            consumer.take(500)
            one.nodes[0].start()
            consumer.take(500)
        consumer.converge(*writers)
        assert not consumer.count("snapshot_begin")


def test_a_feed_follows_partitions_that_move(tmp_path):
    with ExitStack() as stack:
        region = stack.enter_context(running_region(tmp_path, 3, "--durability=os", "--partitions=16"))
        first, second, _ = region.nodes
        client = stack.enter_context(everwrite.Client(f"{HOST}:{first.redis_port}"))
        consumer = Consumer(client, stack.enter_context(closing(Mirror())), "never")
        writer = stack.enter_context(second.client())
        with writing([writer]):
            consumer.take(100)
            added = region.join("new")
            arguments = ["ring", "apply", f"--add=new={HOST}:{added.peer_port}", f"--node={HOST}:{second.http_port}"]
            change = Background(arguments, tmp_path, "ring")
            stack.callback(change.end)
            consumer.until(lambda: change.process.poll() is not None, "the ring has changed")
            assert change.process.returncode == 0, change.output()
            consumer.take(500)
        consumer.converge(writer)


def test_a_write_without_a_majority_is_held_back(tmp_path):
    with (
        running_links() as links,
        running_region(tmp_path, 3, links=links) as region,
        region.nodes[0].client() as writer,
    ):
        alone, *others = region.nodes
        with everwrite.Client(f"{HOST}:{alone.redis_port}", learn_nodes=False) as client:
            feed = client.watch(retry_for=0)
            for other in others:
                links.cut_one_way(alone.name, other.name)
            writer.execute_command("EW.CONSISTENCY", "ONE")
            writer.set("alone", "here")
            with pytest.raises((everwrite.Unavailable, everwrite.DeadlineError)):
                feed.poll(60)
            links.heal()
            eventually(lambda: http_get(alone.http_port, "/readyz")[0] == 200)
            assert next(client.watch(cursor=feed.cursor)).value == b"here"


@pytest.mark.parametrize("timeout", [5, 1.5])  # above and below the nodes' request timeout
def test_five_replicas_go_on_when_a_node_dies_with_writes_that_only_one_other_has(tmp_path, timeout):
    options = ["--durability=os", "--partitions=16", "--replication-factor=5"]
    with running_links() as links, running_region(tmp_path, 6, *options, links=links) as region:
        author, holder, *others = region.nodes
        keys = [b"minority:%d" % number for number in range(4)]
        with (
            everwrite.Client(f"{HOST}:{holder.redis_port}", learn_nodes=False, timeout=timeout) as client,
            author.client() as doomed,
            holder.client() as reader,
            others[0].client() as writer,
            closing(Mirror()) as mirror,
        ):
            consumer = Consumer(client, mirror, "never")
            for other in others:
                links.cut_one_way(author.name, other.name)
            for each in (doomed, reader):
                each.execute_command("EW.CONSISTENCY", "ONE")
            for key in keys:
                with suppress(redis.RedisError):  # the author is no replica of this key
                    doomed.set(key, "")
            eventually(lambda: any(map(reader.exists, keys)))
            author.end()
            for other in others:
                links.cut(author.name, other.name)

            def wrote(key):
                with suppress(redis.RedisError):  # until leaders are elected
                    return writer.set(key, "")

            later = {b"later:%d" % number for number in range(32)}
            for key in later:
                eventually(lambda key=key: wrote(key))
            consumer.until(lambda: later <= mirror.content().keys(), "later writes show")


def test_tail_reconnects_and_names_its_cursor(tmp_path, node):
    address = f"--node={HOST}:{node.http_port}"
    with node.client() as writer:
        writer.set("tail:1", "before")
        tail = Background(["tail", "tail:", "--snapshot", address], tmp_path, "tail")
        try:
            eventually(lambda: "-- snapshot end" in tail.output())
            node.background.stop(signal.SIGTERM)
            node.start()
            writer.connection_pool.disconnect()
            writer.sadd("tail:\x1b[2J", "member")
            eventually(lambda: 'update  set  tail:\\x1b[2J  {"member": true}' in tail.output())
            assert tail.stop(signal.SIGINT) == 0
        finally:
            tail.end()
        assert tail.output().count('string  tail:1  "before"') == 1
        writer.delete("tail:1")
    cursor = tail.output().split()[-1]
    lines = run_command("tail", f"--cursor={cursor}", "--no-follow", "--output=json", address, cwd=tmp_path).stdout
    assert [each["op"] for each in map(json.loads, lines.splitlines())] == ["delete", "checkpoint"]
    refused = run_command("tail", "--cursor=x", address, cwd=tmp_path, check=False)
    assert (refused.returncode, "the cursor is invalid" in refused.stderr) == (1, True)


def test_a_consumer_of_one_node_makes_all_retain_their_log(tmp_path):
    with running_region(tmp_path, 3, "--durability=os") as region:
        markers = [node.folder / "data" / "wal" / "unread" for node in region.nodes]
        assert all(marker.exists() for marker in markers)
        with everwrite.Client(f"{HOST}:{region.nodes[0].redis_port}", learn_nodes=False) as client:
            client.watch()
        eventually(lambda: not any(marker.exists() for marker in markers))
