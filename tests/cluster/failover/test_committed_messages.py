"""A transaction that a failover commits also delivers its messages, for which Celery's producers wait."""

import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest
import redis

from tests.cluster.failover.test_discarded_writes import at_one
from tests.cluster.leader_faults import leader_of
from tests.cluster.links import running_links
from tests.cluster.processes import Region
from tests.support import eventually


@pytest.mark.slow
def test_subscribers_get_it_once_although_the_leader_died_before_the_acknowledgement(tmp_path):
    with running_links() as links, ExitStack() as stack:
        region = Region(tmp_path, 3, "--request-timeout-ms=6000", links=links)
        stack.callback(region.end)
        region.start().wait_leaders()
        leader = leader_of(region, "result")
        near, far = (node for node in region.nodes if node is not leader)
        clients = [stack.enter_context(node.client()) for node in (near, far)]
        subscribers = [stack.enter_context(client.pubsub()) for client in clients]
        for subscriber in subscribers:
            subscriber.subscribe("news")
            assert subscriber.get_message(timeout=30)["type"] == "subscribe"
        with leader.client() as client:
            eventually(lambda: not client.info("replication")["partitions_catching_up"])

        # Only `far` gets the write, and the leader does not hear its acknowledgement.
        links.cut_one_way(leader.name, near.name)
        links.cut_one_way(far.name, leader.name)
        transaction = clients[0].pipeline().set("result", "ready").publish("news", "ready")
        running = stack.enter_context(ThreadPoolExecutor(1)).submit(transaction.execute)
        eventually(lambda: running.done() or at_one(far, "GET", "result") == b"ready")
        leader.end()

        assert running.result() == [True, 2]
        clients[0].publish("news", "last")
        for subscriber in subscribers:
            assert [subscriber.get_message(timeout=30)["data"] for _ in range(2)] == [b"ready", b"last"]


@pytest.mark.soak
@pytest.mark.parametrize(
    ("size", "outage"), [(3, 0), (4, 0), (3, 12)], ids=["whole", "sharded", "long election"]
)  # fmt: skip
def test_keys_that_expire_around_an_election_are_announced_once(tmp_path, size, outage):
    with ExitStack() as stack:
        region = Region(tmp_path, size, "--notify-keyspace-events=Ex", "--spread=true")
        stack.callback(region.end)
        region.start().wait_leaders()
        leader = leader_of(region, "key:0")
        listener, other, *_ = (node for node in region.nodes if node is not leader)
        client = stack.enter_context(listener.client())
        subscriber = stack.enter_context(client.pubsub(ignore_subscribe_messages=True))
        subscriber.subscribe("__keyevent@0__:expired")
        keys, pipeline = [b"key:%d" % number for number in range(600)], client.pipeline(transaction=False)
        for number, key in enumerate(keys):
            pipeline.set(key, 1, px=1000 + 5 * number)
        pipeline.execute()
        heard = [eventually(lambda: subscriber.get_message(timeout=0.1))["data"] for _ in range(100)]
        leader.end()
        if outage:
            other.background.process.send_signal(signal.SIGSTOP)
            # A node without a majority disconnects its subscribers once.
            with suppress(redis.ConnectionError):
                while True:
                    heard.append(eventually(lambda: subscriber.get_message(timeout=0.1))["data"])
            client = stack.enter_context(listener.client())
            subscriber = stack.enter_context(client.pubsub(ignore_subscribe_messages=True))
            subscriber.subscribe("__keyevent@0__:expired")
            time.sleep(outage)
            other.background.process.send_signal(signal.SIGCONT)
        while len(set(heard)) < len(keys):
            heard.append(eventually(lambda: subscriber.get_message(timeout=0.1))["data"])
        assert sorted(heard) == sorted(keys)
