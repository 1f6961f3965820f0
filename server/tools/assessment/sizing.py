"""The machines for measured volumes and load. docs/reference/assess.md explains the model."""

import math
from typing import Final, NamedTuple

from everwrite.server.common.process.memory_shares import memory_shares
from everwrite.server.tools.assessment.trial import Volumes
from everwrite.server.tools.assessment.usage import Load

__all__ = ["Machines", "Sizes", "batch_changes", "size_cluster"]

MIB: Final = 1 << 20
GIB: Final = 1 << 30
REPLICAS: Final = 3
_IDLE_BYTES: Final = 105 * MIB
_MEMTABLE_BYTES: Final = 256 * MIB
# One that is being flushed, and most of the next.
_MEMTABLES_OF_IMPORT: Final = 1.75
_LOG_KEPT_BYTES: Final = GIB
_DISK_RESERVE_BYTES: Final = GIB
# A node's replacement is filled in about 9 hours at the default `fill_bytes_per_second`.
_NODE_BYTES_MAX: Final = 500 * GIB
_BLOCK_CACHE_BYTES_MAX: Final = 16 * GIB
_BLOCK_CACHE_SHARE_MAX: Final = 0.5
_MEMORY_BYTES_MIN: Final = 4 * GIB
# Times the size of the search indexes at the source: for another layout, and room to double.
_INDEX_ROOM: Final = 3
# The leader's CPU for one command without a pipeline, beyond twice the time of Redis's handler.
_READ_SECONDS: Final = 14e-6
_WRITE_SECONDS: Final = 32e-6
_IDLE_CORES: Final = 0.03
# Of a commit and of a batch to another region. Writes share them as the load grows, so they never shard a region.
_COMMIT_SECONDS: Final = 150e-6
_COMMITS_PER_SECOND: Final = 1000
_BATCH_SECONDS: Final = 900e-6
# Commands run on one core, which needs room for peaks.
_LOOP_CORES_MAX: Final = 0.6
_BATCHES_PER_SECOND: Final = 100
_BATCH_FRAME_BYTES: Final = 30


class Sizes(NamedTuple):
    """Estimates for one copy of the data on one node, after an import. None: the load is unknown."""

    live_bytes: int
    table_bytes: int
    log_bytes: int
    memory_bytes: int
    import_traffic_bytes: int
    traffic_bytes_per_second: int | None
    cpu_cores: float | None
    index_bytes: int = 0


class Machines(NamedTuple):
    """The nodes of each region, and what each of them should get."""

    nodes: int
    cpu_cores: int
    memory_bytes: int
    disk_bytes: int
    block_cache_bytes: int
    index_bytes: int = 0


def batch_changes(load: Load | None) -> int:
    """How many writes would share a batch to another region."""
    return min(max(round((load.writes if load else 0) / _BATCHES_PER_SECOND), 1), 100)


def size_cluster(data: Volumes, load: Load | None, index_bytes: int = 0) -> tuple[Sizes, Machines]:
    """Size each region for all data and the whole load, which it gets when the others have failed."""
    cores, traffic, command_cores = None, None, 0.0
    if load:
        batches, commits = min(load.writes, _BATCHES_PER_SECOND), min(load.writes, _COMMITS_PER_SECOND)
        command_cores = load.reads * _READ_SECONDS + load.writes * _WRITE_SECONDS + 2 * load.command_seconds
        cores = _IDLE_CORES + command_cores + commits * _COMMIT_SECONDS + batches * _BATCH_SECONDS
        written = load.writes * data.requests / (data.commands or 1) if load.write_bytes is None else load.write_bytes
        frames = batches * _BATCH_FRAME_BYTES
        traffic = round(written * (data.trickled / data.requests if data.requests else 1) + frames)
    sizes = Sizes(
        round(data.live),
        round(data.tables),
        round(min(data.log, _LOG_KEPT_BYTES)),
        round(_IDLE_BYTES + min(data.memtables, _MEMTABLES_OF_IMPORT * _MEMTABLE_BYTES)),
        round(data.replicated),
        traffic,
        cores and round(cores, 2),
        index_bytes,
    )
    # Three nodes have one leader. In a larger region each node leads a share.
    leaders = math.ceil(command_cores / _LOOP_CORES_MAX)
    groups = max(math.ceil(data.tables / _NODE_BYTES_MAX), 1 if leaders <= 1 else max(math.ceil(leaders / 2), 2))
    # With room to double, as far as the cache can hold the data at all.
    cache = _round_up(min(2 * max(data.live, data.tables) / groups, _BLOCK_CACHE_BYTES_MAX), 256 * MIB)
    disk = _round_up(3 * data.tables / groups + _LOG_KEPT_BYTES + _DISK_RESERVE_BYTES, 10 * GIB)
    indexes = _round_up(_INDEX_ROOM * index_bytes / groups, GIB) if index_bytes else 0
    return sizes, Machines(REPLICAS * groups, 2, _memory_for(cache) + indexes, disk, cache, indexes)


def _memory_for(block_cache: int) -> int:
    """The least memory in which a node's other shares fit too, and a full cache causes no memory pressure."""
    memory = max(_round_up(block_cache / _BLOCK_CACHE_SHARE_MAX, GIB), _MEMORY_BYTES_MIN)
    while memory_shares(memory)._replace(block_cache=block_cache).total > memory:
        memory += GIB
    return memory


def _round_up(size: float, step: int) -> int:
    return max(math.ceil(size / step), 1) * step
