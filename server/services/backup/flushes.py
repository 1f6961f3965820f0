"""Flushes as restore points: announcing one that runs in steps, and collecting their records."""

from collections.abc import Callable, Iterable
from itertools import chain
from typing import TYPE_CHECKING, Final

import trio

from everwrite.server.commands.handlers.flush_history import Flush, record_flush

if TYPE_CHECKING:
    from everwrite.replica.store import Store
    from everwrite.server.requests.quorum.coordinator import Coordination

__all__ = ["announce_flush", "join_shards", "merge_flushes"]

_POLL_SECONDS: Final = 0.002
_KEPT: Final = 100
# The longest that a cluster client is assumed to take from one shard's flush to the next.
_SHARD_GAP_MS: Final = 300_000


async def announce_flush(
    store: Store,
    coordination: Coordination,
    replicate: Callable[[], object],
    drift_ms: int,
    databases: list[int],
    shard: int | None,
    view: int = 0,
) -> None:
    """Record a flush whose deletes other nodes will run, and wait until their clocks have passed its time.

    That is so once they have the record, and at the latest after the maximum clock drift.
    """
    record_flush(store, databases, shard, view)
    recorded = store.newest_timestamp
    replicate()
    with trio.move_on_after(drift_ms / 1000):
        while True:
            region = coordination.region
            if all(acked >= recorded for acked, alive in zip(region.acked, region.alive, strict=True) if alive):
                return
            await trio.sleep(_POLL_SECONDS)


def merge_flushes(*lists: Iterable[Flush]) -> list[Flush]:
    """The union, oldest first, with at most the newest 100 of each database."""
    by_database: dict[int | None, list[Flush]] = {}
    # An archive from before release 0.4 can have the same record without its `databases`.
    known = sorted(chain(*lists), key=lambda each: (each.at_ms, each.databases))
    for flush in {(each.at_ms, each.database, each.shard): each for each in known}.values():
        by_database.setdefault(flush.database, []).append(flush)
    return sorted((flush for each in by_database.values() for flush in each[-_KEPT:]), key=lambda each: each.at_ms)


def join_shards(flushes: Iterable[Flush]) -> list[Flush]:
    """Of `flushes`, oldest first, keep only the first of each series in which a cluster client flushed the shards."""
    joined = []
    series: dict[tuple[int | None, tuple[int, ...]], list[Flush]] = {}
    for flush in flushes:
        earlier = series.get((flush.database, flush.databases), [])
        shards = [each.shard for each in (*earlier, flush)]
        distinct = None not in shards and len(set(shards)) == len(shards)
        if earlier and distinct and flush.at_ms - earlier[-1].at_ms <= _SHARD_GAP_MS:
            earlier.append(flush)
        else:
            series[flush.database, flush.databases] = [flush]
            joined.append(flush)
    return joined
