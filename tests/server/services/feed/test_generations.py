"""Resuming a cursor after a failover or a takeover has copied its database to a new generation."""

from contextlib import closing
from types import SimpleNamespace

import pytest
import trio
from msgspec.structs import replace

from everwrite.crdt.database_keys import ALL_REGIONS, database_prefix, instance_id
from everwrite.feed.cursor import Selection, decode_cursor, encode_cursor
from everwrite.feed.events import CONTROL
from everwrite.feed.reader import FeedReader
from everwrite.server.common.placement.ring import RingNode, initial_ring
from everwrite.server.replication.protocol.residency import Residency
from everwrite.server.services.feed.messages import ShardPage
from everwrite.server.services.feed.region_feed import RegionFeed
from tests.support.mirror import Mirror
from tests.support.stores import open_store

NOW_MS = 1_800_000_000_000


class Consumer:
    """Reads a store through the `RegionFeed` of a single node."""

    def __init__(self, db, mirror):
        self.db, self.mirror, self.shards = db, mirror, []
        self._reader = FeedReader(db)
        ring = initial_ring("eu", [RingNode("a")], 64, 1)
        identity = SimpleNamespace(region="eu", node="a")
        membership = SimpleNamespace(ring=ring, identity=identity, residency=Residency.without_rules("eu"))
        self._feed = RegionFeed(self, membership, list, None, 1)

    async def read(self, request):
        if request.shard.position is None:
            events, shard = [], self._reader.begin(request.shard)
        else:
            events, shard, _ = self._reader.read(request.shard, request.selection, {})
        return ShardPage(events, shard, self._reader.has_more(shard))

    def drain(self, database, snapshot):
        """Returns the control events."""
        markers, caught_up = [], False
        while not caught_up:
            events, shards, caught_up = trio.run(
                self._feed.next_page, self.shards, Selection(b"", database), snapshot, 0
            )
            self.shards = decode_cursor(encode_cursor(shards))
            self.mirror.apply(events, None)
            markers += [each.op for each in events if each.op in CONTROL]
        return markers

    def write(self, database, key, seconds):
        self.db[database_prefix(database) + key] = b"value"
        self.db.expire(database_prefix(database) + key, seconds)

    def ttls(self):
        return {key: (at_ms - NOW_MS) // 1000 for key, (_, _, at_ms) in self.mirror.content().items()}


@pytest.fixture
def consumer():
    with closing(open_store(1, now_ms=NOW_MS)) as db, closing(Mirror()) as mirror:
        yield Consumer(db, mirror)


@pytest.mark.parametrize("region", [ALL_REGIONS, "eu"])
@pytest.mark.parametrize(
    ("snapshot", "markers", "ttls"),
    [
        ("when_needed", ["snapshot_begin", "snapshot_end"], {b"key": 300, b"early": 50}),
        ("initial", ["snapshot_begin", "snapshot_end"], {b"key": 300, b"early": 50}),
        ("after_loss", ["snapshot_begin", "snapshot_end"], {b"key": 300, b"early": 50}),
        ("never", ["rewind"], {b"key": 100, b"late": 60}),
    ],
)
def test_a_cursor_that_has_passed_over_the_copy(consumer, region, snapshot, markers, ttls):
    old, new = instance_id(3, region), instance_id(3, region, 1)
    consumer.drain(old, snapshot)
    # The former home gets the copy after its own late writes, and before its clients select the new generation.
    for write in [(old, b"key", 300), (old, b"key", 100), (old, b"late", 60), (new, b"key", 300), (new, b"early", 50)]:
        consumer.write(*write)
    assert (consumer.drain(old, snapshot), consumer.ttls()) == ([], {b"key": 100, b"late": 60})
    assert (consumer.drain(new, snapshot), consumer.ttls()) == (markers, ttls)
    consumer.write(new, b"next", 70)
    assert (consumer.drain(new, snapshot), consumer.ttls()) == ([], ttls | {b"next": 70})


@pytest.mark.parametrize(("generation", "snapshot"), [(0, "when_needed"), (1, "initial"), (1, "never")])
def test_a_cursor_that_names_no_database_resumes(consumer, generation, snapshot):
    database = instance_id(3, ALL_REGIONS, generation)
    consumer.drain(database, snapshot)
    consumer.shards = [replace(shard, database=None) for shard in consumer.shards]
    consumer.write(database, b"key", 100)
    assert (consumer.drain(database, snapshot), consumer.ttls()) == ([], {b"key": 100})


@pytest.mark.parametrize("region", [ALL_REGIONS, "eu"])
def test_one_snapshot_removes_the_sealed_writes_that_release_0_3_delivered(consumer, region):
    old, new = instance_id(3, region), instance_id(3, region, 1)
    for write in [(old, b"key", 100), (old, b"late", 60), (new, b"key", 300)]:
        consumer.write(*write)
    consumer.drain(old, "when_needed")
    consumer.shards = [replace(shard, database=None) for shard in consumer.shards]
    assert (consumer.drain(new, "when_needed"), consumer.ttls()) == (["snapshot_begin", "snapshot_end"], {b"key": 300})
    assert consumer.drain(new, "when_needed") == []
