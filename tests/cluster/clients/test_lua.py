"""Scripts in a region of three nodes, with redis-py."""

from __future__ import annotations

from pathlib import Path

import pytest
import redis

from tests.cluster.processes import Node, Region, running_region
from tests.support import eventually

# Like a job queue, it builds a key that it does not declare.
ADD_JOB = """
local id = redis.call('incr', KEYS[1])
redis.call('hset', KEYS[1] .. ':' .. id, 'data', cjson.encode(ARGV))
return id
"""
LIBRARY = (
    "#!lua name=jobs\nredis.register_function('job', function(keys) return redis.call('hget', keys[1], 'data') end)"
)


def leader_of(region: Region) -> Node:
    name = next(node["name"] for node in region.leadership()[0]["nodes"] if node["partitions_led"])
    return next(node for node in region.nodes if node.name == name)


@pytest.mark.slow
def test_scripts_work_through_every_node_and_after_the_leader_is_killed(tmp_path: Path) -> None:
    with running_region(tmp_path, 3, "--script-time-limit-ms=100") as region:
        region.wait_leaders()
        clients = {node: node.client() for node in region.nodes}
        first = clients[region.nodes[0]]
        sha = first.script_load(ADD_JOB)
        first.function_load(LIBRARY)
        assert [client.evalsha(sha, 1, "jobs", "x") for client in clients.values()] == [1, 2, 3]
        with first.lock("lock", timeout=600) as lock:
            assert not any(client.lock("lock").acquire(blocking=False) for client in clients.values())
            lock.extend(1)
        with pytest.raises(redis.ResponseError, match="time limit of 100 ms"):
            first.eval("redis.call('del', KEYS[1]) while true do end", 1, "jobs")

        leader = leader_of(region)
        leader.process.kill()
        del clients[leader]
        for number, client in enumerate(clients.values(), 4):

            def serves(client: redis.Redis = client) -> bool:
                try:
                    return bool(client.exists("jobs"))
                except redis.ResponseError:
                    return False

            eventually(serves, what="a new leader serves")
            assert client.evalsha(sha, 1, "jobs", "y") == number
            assert client.fcall("job", 1, "jobs:3") == b'["x"]'
