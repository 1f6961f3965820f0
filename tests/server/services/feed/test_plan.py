"""Dividing a cursor among the replicas of a ring."""

import pytest
from msgspec.structs import replace

from everwrite.errors import CursorError
from everwrite.feed.cursor import Bookmark, Shard
from everwrite.server.common.placement.ring import RingNode, initial_ring
from everwrite.server.services.feed.plan import Planner, mask_of

NODES = ["a", "b", "c", "d", "e"]
WHOLE = Planner(initial_ring("eu", [RingNode(name) for name in NODES[:3]], 64, 3))
SHARDED = Planner(initial_ring("us", [RingNode(name) for name in NODES], 64, 2))


def read_everywhere():
    """A sharded cursor in which every node has come a different way."""
    plan = SHARDED.plan([Shard(position={1: 5})], NODES)
    return [
        replace(shard, position={1: 10 + number}, seen={1: 10 + number}, bookmark=Bookmark(number, 64, 0, 64))
        for number, shard in enumerate(plan.values())
    ]


def test_a_shard_stays_with_its_node_and_bookmark():
    shard = Shard(position={1: 5}, node="eu/b", bookmark=Bookmark(1, 64, 0, 64))
    assert WHOLE.plan([shard], ["a", "b"]) == {"b": shard}
    assert WHOLE.plan([shard], ["a", "c"]) == {"a": Shard(position={1: 5}, node="eu/a")}
    shards = read_everywhere()
    assert list(SHARDED.plan(shards, NODES[::-1]).values()) == shards


@pytest.mark.parametrize("dead", NODES)
def test_every_partition_goes_on_at_one_replica_from_no_later_than_it_was(dead):
    ring, before = SHARDED.ring, read_everywhere()
    plan = SHARDED.plan(before, [node for node in NODES if node != dead])
    for partition in range(ring.partitions):
        [old] = [shard for shard in before if mask_of(shard, ring) >> partition & 1]
        [(node, new)] = [(node, shard) for node, shard in plan.items() if mask_of(shard, ring) >> partition & 1]
        assert node in {*ring.read_set(partition)} - {dead}
        assert new.position[1] <= old.position[1] <= new.seen[1]
        assert new.bookmark is None or new == old


def test_shards_join_in_a_region_that_is_not_sharded():
    shards = read_everywhere()
    assert WHOLE.plan(shards, ["c"]) == {"c": Shard(position={1: 10}, seen=shards[-1].seen, node="eu/c")}


def test_what_cannot_be_planned():
    assert SHARDED.plan(read_everywhere(), NODES[:1]) is None
    for shards in (read_everywhere()[1:], [Shard(b"\xff\xff", {})]):
        with pytest.raises(CursorError, match="another cluster"):
            SHARDED.plan(shards, NODES)
