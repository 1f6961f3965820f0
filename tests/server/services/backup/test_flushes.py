"""A cluster client's flushes of the shards are one restore point."""

import pytest

from everwrite.server.commands.handlers.flush_history import Flush
from everwrite.server.services.backup.flushes import join_shards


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
