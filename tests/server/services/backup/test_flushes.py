"""Flushes as restore points: which count as one, and which databases each has emptied."""

import pytest

from everwrite.crdt.database_keys import instance_id
from everwrite.server.commands.handlers.flush_history import Flush
from everwrite.server.services.backup.flushes import join_shards, merge_flushes
from everwrite.server.services.backup.key_writer import Scope
from everwrite.server.services.backup.restoring import flushes_within, spared_by


@pytest.mark.parametrize(
    ("flushes", "kept"),
    [
        ([(1, None, 0), (2, None, 85), (3, None, 170)], [1]),
        ([(1, None, 0), (2, None, 85), (3, None, 0), (4, None, 85)], [1, 3]),
        ([(1, 0, 0), (2, 1, 85), (3, 0, 85), (4, 1, 0)], [1, 2]),
        ([(1, None, None), (2, None, 85), (3, None, None), (4, None, None)], [1, 2, 3, 4]),
        ([(1, None, 0), (302, None, 85)], [1, 302]),
    ],
    ids=["one", "repeated", "two databases", "whole region", "far apart"],
)
def test_a_series_of_shard_flushes_counts_from_its_first(flushes, kept):
    joined = join_shards(Flush(1000 * seconds, database, shard) for seconds, database, shard in flushes)
    assert [each.at_ms // 1000 for each in joined] == kept


def test_a_flush_counts_only_for_the_instances_that_it_has_emptied():
    in_a, unknown = Flush(1, databases=(0, instance_id(1, "a", 3), 2)), Flush(2)
    with_takeover = Flush(3, databases=(0, instance_id(1, "a"), instance_id(1, "b", 1)))
    flushes = [in_a, unknown, with_takeover, Flush(4, instance_id(1, "a"))]
    assert [*flushes_within(flushes, Scope([0, 1], region="a"), [1]).values()] == [(0, 1), (0,), (0, 1), (1,)]
    assert flushes_within(flushes, Scope([1], region="b"), [1]) == {with_takeover: (1,)}
    assert merge_flushes([in_a], [Flush(1)]) == [in_a]


@pytest.mark.parametrize(
    ("ids", "spared"),
    [((0,), [b"jobs:1"]), ((instance_id(0, "b"),), [b"login"]), ((0, instance_id(0, "b")), [])],
    ids=["own", "taken over", "both"],
)
def test_undoing_the_flush_of_another_region_leaves_what_that_has_left(ids, spared):
    spares = spared_by(Flush(1, databases=ids, region=instance_id(0, "a")), "b", [], (b"jobs:",))
    assert [key for key in (b"jobs:1", b"login") if spares(0, key)] == spared
