"""The transitions of a feed that the embedded store and the server share: starting, rewinding, and their events."""

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from everwrite.crdt.clock import merge
from everwrite.feed.cursor import Shard, SnapshotMode
from everwrite.feed.events import Change

__all__ = ["in_snapshot", "lost_origins", "rewound", "starting_shard", "starts_with_snapshot", "with_markers"]


def starting_shard(*, snapshot: bool) -> Shard:
    """The shard of a consumer without a cursor."""
    return Shard(scan=b"" if snapshot else None)


def starts_with_snapshot(mode: SnapshotMode) -> bool:
    """Whether a consumer without a cursor gets a snapshot."""
    return mode in ("initial", "when_needed")


def in_snapshot(shards: Sequence[Shard]) -> bool:
    """Whether events of a snapshot are still to come."""
    return any(shard.scan is not None or any(each.snapshot for each in shard.remainders) for shard in shards)


def lost_origins(shard: Shard, applied: Mapping[int, int]) -> list[int]:
    """The origins of which the consumer has seen changes that a store with the vector `applied` lacks."""
    return [origin for origin, timestamp in shard.seen.items() if timestamp > applied.get(origin, 0)]


def rewound(shard: Shard, applied: Mapping[int, int]) -> Shard:
    """The shard, set back so that changes of its `lost_origins` are delivered again if they arrive."""
    lost = lost_origins(shard, applied)

    def lowered(vector: Mapping[int, int]) -> dict[int, int]:
        return merge({**vector, **{origin: min(vector.get(origin, 0), applied.get(origin, 0)) for origin in lost}})

    floor = max([shard.floor, *(shard.seen[origin] for origin in lost)])
    return replace(shard, position=lowered(shard.position or {}), seen=lowered(shard.seen), floor=floor)


def with_markers(
    before: Sequence[Shard], after: Sequence[Shard], events: list[Change], *, rewind: bool
) -> list[Change]:
    """The events of a page, and those that announce a rewind or the start or end of a snapshot."""
    if rewind:
        events.insert(0, Change("rewind"))
    if in_snapshot(before):
        if before[0].position is None:
            events.insert(0, Change("snapshot_begin"))
        if not in_snapshot(after):
            events.append(Change("snapshot_end"))
    return events
