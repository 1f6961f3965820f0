"""Under writes in two regions, no query fails through restarts, a healed partition, a resync or a failover."""

import itertools
import random
import signal
import subprocess
import threading
import time
from collections import Counter
from contextlib import ExitStack, suppress

import pytest
import redis

from tests.cluster.absence_soak import metric
from tests.cluster.consistency.test_search import send
from tests.cluster.leader_faults import leader_of
from tests.cluster.links import running_links
from tests.cluster.processes import Region, program, running_region
from tests.support import eventually
from tests.support.sampling import sized

DOCUMENTS = sized(10_000, 100_000)
WORDS = [f"w{number}" for number in range(5000)]
SECONDS = 600


def write(node, model, numbers, turn):
    """Write these documents, and note the group and the words of each in the `model`."""
    with node.client() as connection:
        for start in range(0, len(numbers), 500):
            pipeline = connection.pipeline(transaction=False)
            for number in numbers[start : start + 500]:
                group, words = (number + turn) % 100, random.Random(number + turn).choices(WORDS, k=30)
                pipeline.hset(key := b"d:%d" % number, mapping={"g": group, "t": " ".join(words)})
                model[key] = group, words
            pipeline.execute()


def expected_answers(model):
    tests = [
        lambda group, _: group == 7,
        lambda _, words: "w7" in words,
        lambda group, words: group < 2 and "w8" not in words,
    ]
    keys = [sorted(key for key, document in model.items() if test(*document)) for test in tests]
    return keys, Counter(group for group, words in model.values() if "w9" in words)


def own_answers(node):
    """As `expected_answers`, from the node's own index. None if it gives none, or a partial one."""
    with suppress(redis.RedisError), node.client() as connection:
        send(connection, "EW.CONSISTENCY ONE")
        replies = [
            connection.execute_command(b"FT.SEARCH", "i", query, "NOCONTENT", "LIMIT", 0, DOCUMENTS)
            for query in ("@g:{7}", "w7", "@g:{0|1} -w8")
        ]
        groups = send(connection, "FT.AGGREGATE i w9 GROUPBY 1 @g REDUCE COUNT 0 AS n")
        if not any(each[b"warning"] for each in (*replies, groups)):
            rows = [each[b"extra_attributes"] for each in groups[b"results"]]
            keys = [sorted(each[b"id"] for each in reply[b"results"]) for reply in replies]
            return keys, {int(row[b"g"]): int(row[b"n"]) for row in rows}
    return None


class Reader(threading.Thread):
    """Writes a document, and queries it and the others, at the node `node`."""

    def __init__(self, node):
        super().__init__(daemon=True)
        self.node, self.lock, self.problems, self.answers = node, threading.Lock(), [], 0

    def run(self):
        for turn in itertools.count():
            with self.lock:
                if self.node is None:
                    return
                try:
                    with self.node.client() as connection:
                        self.check(connection, f"{self.node.region}{turn}")
                except (AssertionError, redis.RedisError) as error:
                    self.problems.append(f"{time.strftime('%T')} {self.node.name}: {type(error).__name__}: {error}")
            time.sleep(0.05)

    def check(self, connection, tag):
        connection.hset(f"d:{self.node.region}", "g", tag)
        assert send(connection, f"FT.SEARCH i @g:{{{tag}}} TIMEOUT 5000")[b"total_results"] == 1
        reply = send(connection, "FT.SEARCH i @g:{7} RETURN 1 g TIMEOUT 5000")
        assert not reply[b"warning"]
        assert {each[b"extra_attributes"][b"g"] for each in reply[b"results"]} <= {b"7"}
        self.answers += 1

    def move_to(self, node):
        with self.lock:
            self.node = node


@pytest.mark.soak
def test_no_query_fails(tmp_path):
    with running_links() as links, ExitStack() as stack:
        options = "--durability=os", "--memtable-bytes=4MB"
        east = Region(tmp_path, 3, *options, name="east", links=links)
        west = Region(tmp_path, 3, *options, name="west", links=links, beside=[east])
        nodes = east.nodes + west.nodes
        for node in nodes:
            stack.callback(node.end)
            node.launch()
        for node in nodes:
            node.wait_ready()

        model = {}

        def settle():
            expected = expected_answers(model)
            for node in nodes:
                eventually(lambda n=node: own_answers(n) == expected, seconds=SECONDS, what=f"{node.name} has settled")

        def write_during_partition(numbers, turn):
            for one, other in itertools.product(east.nodes, west.nodes):
                links.cut(one.name, other.name)
            write(east.nodes[0], model, numbers, turn)

        def resyncs():
            return sum(metric(node, "replication_received_resyncs_total") for node in west.nodes)

        with east.nodes[0].client() as admin:
            eventually(lambda: admin.set("connected", "") and admin.wait(1, 1000))
            send(admin, "FT.CREATE i PREFIX 1 d: SCHEMA g TAG t TEXT")
        write(east.nodes[0], model, range(DOCUMENTS), 0)
        settle()
        readers = _, reader = Reader(east.nodes[0]), Reader(west.nodes[0])
        for each in readers:
            each.start()
            stack.callback(each.move_to, None)

        for node in west.nodes:
            reader.move_to(next(each for each in west.nodes if each is not node))
            node.background.stop(signal.SIGTERM)
            node.start().wait_ready()

        before = resyncs()
        write_during_partition(range(DOCUMENTS // 2), 1)
        links.heal()
        settle()
        assert resyncs() == before

        write_during_partition(range(DOCUMENTS // 2, DOCUMENTS), 2)
        for node in east.nodes:
            with node.client() as admin:
                send(admin, "EW.COMPACT TRUNCATE")
        links.heal()
        settle()
        assert resyncs() > before

        leader = leader_of(west, "d:0")
        with reader.lock:
            leader.background.stop(signal.SIGKILL)
            reader.node = next(each for each in west.nodes if each is not leader)
            with reader.node.client() as connection:
                eventually(lambda: _accepts_writes(connection), what="the election is over")
        answers = reader.answers
        leader.start().wait_ready()
        eventually(lambda: reader.problems or reader.answers > answers + 10)
        settle()
        problems = [problem for each in readers for problem in each.problems]
        assert not problems, "\n".join(problems)


@pytest.mark.soak
@pytest.mark.parametrize("through", ["leader", "follower"])
def test_no_query_fails_behind_a_bulk_load(tmp_path, through):
    with running_region(tmp_path, 3, "--durability=os") as region:
        with region.nodes[0].client() as admin:
            eventually(lambda: _accepts_writes(admin))
            send(admin, "FT.CREATE i PREFIX 1 d: SCHEMA g TAG t TEXT")
        leader = leader_of(region, "d:0")
        node = next(each for each in region.nodes if (each is leader) == (through == "leader"))
        text = " ".join(random.Random(0).choices(WORDS, k=1000))
        command = [program("redis-benchmark"), "-p", str(node.redis_port), "-c", "20", "-P", "100", "-n", "80000"]
        reader = Reader(leader)
        with subprocess.Popen([*command, "-r", "100000", "-q", "HSET", "d:__rand_int__", "t", text]) as load:
            reader.start()
        reader.move_to(None)
        assert (load.returncode, reader.problems) == (0, [])
        assert reader.answers > 1


def _accepts_writes(connection):
    with suppress(redis.RedisError):
        return connection.set("elected", "")
