"""Under writes in two regions, no query fails through restarts, a healed partition, a resync or a failover."""

import itertools
import random
import signal
import threading
import time
from contextlib import ExitStack, suppress

import pytest
import redis

from tests.cluster.consistency.test_search import send
from tests.cluster.leader_faults import leader_of
from tests.cluster.links import running_links
from tests.cluster.processes import Region
from tests.support import eventually
from tests.support.sampling import brief

DOCUMENTS = brief(10_000, 100_000)
WORDS = [f"w{number}" for number in range(5000)]
SECONDS = 600


def write(node, numbers, turn):
    with node.client() as connection:
        for start in range(0, len(numbers), 500):
            pipeline = connection.pipeline(transaction=False)
            for number in numbers[start : start + 500]:
                text = " ".join(random.Random(number + turn).choices(WORDS, k=30))
                pipeline.hset(f"d:{number}", mapping={"g": (number + turn) % 100, "t": text})
            pipeline.execute()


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
                    self.problems.append(f"{self.node.name}: {error!r}")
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
        options = "--durability=os", "--log-keep-bytes=4MB", "--memtable-bytes=4MB"
        east = Region(tmp_path, 3, *options, name="east", links=links)
        west = Region(tmp_path, 3, *options, name="west", links=links, beside=[east])
        nodes = east.nodes + west.nodes
        for node in nodes:
            stack.callback(node.end)
            node.launch()
        for node in nodes:
            node.wait_ready()

        def settle(turn):
            expected = sorted(b"d:%d" % number for number in range(DOCUMENTS) if (number + turn) % 100 == 7)

            def agrees(node):
                with suppress(redis.RedisError), node.client() as connection:
                    send(connection, "EW.CONSISTENCY ONE")
                    reply = send(connection, f"FT.SEARCH i @g:{{7}} NOCONTENT LIMIT 0 {DOCUMENTS}")
                    return not reply[b"warning"] and sorted(each[b"id"] for each in reply[b"results"]) == expected

            for node in nodes:
                eventually(lambda node=node: agrees(node), seconds=SECONDS, what=f"{node.name} has settled")

        with east.nodes[0].client() as admin:
            eventually(lambda: admin.set("connected", "") and admin.wait(1, 1000))
            send(admin, "FT.CREATE i PREFIX 1 d: SCHEMA g TAG t TEXT")
        write(east.nodes[0], range(DOCUMENTS), 0)
        settle(0)
        readers = _, reader = Reader(east.nodes[0]), Reader(west.nodes[0])
        for each in readers:
            each.start()
            stack.callback(each.move_to, None)

        for node in west.nodes:
            reader.move_to(next(each for each in west.nodes if each is not node))
            node.background.stop(signal.SIGTERM)
            node.start().wait_ready()

        # At full size, the backlog exceeds the retained log, and becomes a resync.
        for one, other in itertools.product(east.nodes, west.nodes):
            links.cut(one.name, other.name)
        write(east.nodes[0], range(DOCUMENTS), 1)
        links.heal()
        settle(1)

        leader = leader_of(west, "d:0")
        with reader.lock:
            leader.background.stop(signal.SIGKILL)
            reader.node = next(each for each in west.nodes if each is not leader)
            with reader.node.client() as connection:
                eventually(lambda: _accepts_writes(connection), what="the election is over")
        answers = reader.answers
        leader.start().wait_ready()
        eventually(lambda: reader.problems or reader.answers > answers + 10)
        settle(1)
        assert [problem for each in readers for problem in each.problems] == []


def _accepts_writes(connection):
    with suppress(redis.RedisError):
        return connection.set("elected", "")
