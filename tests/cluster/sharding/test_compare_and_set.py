"""EW.CAS at the nodes of a sharded region, while its leaders change."""

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

from tests.cluster.leader_faults import leader_of
from tests.cluster.processes import running_region
from tests.support import eventually

pytestmark = [pytest.mark.slow, pytest.mark.soak]


def test_an_uncontended_compare_and_set_never_reports_a_mismatch(tmp_path):
    over, replies = threading.Event(), []

    def write(thread, node):
        with node.client(single_connection_client=True) as client:
            client.execute_command("EW.CONSISTENCY", "SERIAL")
            for number in itertools.takewhile(lambda _: not over.is_set(), itertools.count()):
                key = f"{thread}:{number}"
                try:
                    client.set(key, 0)
                    replies.extend(client.execute_command("EW.CAS", key, old, old + 1) for old in range(5))
                except redis.RedisError:
                    over.wait(0.05)

    def advance():
        goal = len(replies) + 200
        eventually(lambda: len(replies) > goal)

    with running_region(tmp_path, 5) as region, ThreadPoolExecutor(16) as pool:
        victim = leader_of(region, "k")
        survivors = [node for node in region.nodes if node is not victim]
        writers = [pool.submit(write, *each) for each in enumerate(survivors * 4)]
        try:
            advance()
            victim.end()
            advance()
            victim.start()
            region.wait_whole()
            advance()
        finally:
            over.set()
        for writer in writers:
            writer.result()
    assert set(replies) == {b"OK"}
