"""A transaction that a failover commits also delivers its messages, for which Celery's producers wait."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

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
@pytest.mark.parametrize("size", [3, 4], ids=["whole", "sharded"])
def test_keys_that_expire_during_an_election_are_announced(tmp_path, size):
    with ExitStack() as stack:
        region = Region(tmp_path, size, "--notify-keyspace-events=Ex", "--spread=true")
        stack.callback(region.end)
        region.start().wait_leaders()
        leader = leader_of(region, "key:0")
        client = stack.enter_context(next(node for node in region.nodes if node is not leader).client())
        subscriber = stack.enter_context(client.pubsub(ignore_subscribe_messages=True))
        subscriber.subscribe("__keyevent@0__:expired")
        keys = [b"key:%d" % number for number in range(60)]
        for number, key in enumerate(keys):
            client.set(key, 1, px=1000 + 50 * number)
        leader.end()
        heard = []
        while len(set(heard)) < len(keys):
            heard.append(eventually(lambda: subscriber.get_message(timeout=0.1))["data"])
        assert set(heard) == set(keys)
        assert len(heard) < len(keys) + 10, "only keys from since the last heartbeat may be announced twice"
