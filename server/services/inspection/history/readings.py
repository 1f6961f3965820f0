"""Turns successive readings of a node's counters into samples. Sans-I/O."""

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from everwrite.server.services.inspection.cluster_status import Link
from everwrite.server.services.inspection.history.timeline import FINE, Timeline
from everwrite.server.services.inspection.node_checks import EXPECTED_CODES

__all__ = ["Reading", "quantile", "record_between", "unexpected", "worst_lag"]

# Readings that are further apart leave a gap.
GAP_MS: Final = 90_000


class Reading(NamedTuple):
    """A node's figures at a Unix time. `reads` and `writes` are its cumulative latency histograms."""

    at_ms: int
    uptime_seconds: float
    reads: Sequence[int]
    writes: Sequence[int]
    errors_per_second: float
    lag_seconds: float | None
    memory_bytes: int | None
    disk_bytes: int | None
    disk_headroom_bytes: int | None


def unexpected(errors: Mapping[str, int]) -> int:
    """The number of errors, without those that clients provoke on purpose."""
    return sum(count for code, count in errors.items() if code not in EXPECTED_CODES)


def worst_lag(links: Iterable[Link]) -> float | None:
    """The highest known lag, in seconds."""
    return max((link.lag_seconds for link in links if link.lag_seconds is not None), default=None)


def quantile(fraction: float, counts: Sequence[int], bounds: Sequence[float]) -> float:
    """The quantile of a histogram, interpolated within its bucket; NaN if it is empty. The last bucket is open."""
    rank = fraction * sum(counts)
    for count, low, high in zip(counts, (0.0, *bounds), (*bounds, bounds[-1]), strict=False):
        if count > 0 and rank <= count:
            return low + (high - low) * rank / count
        rank -= count
    return math.nan


def record_between(timeline: Timeline, before: Reading, after: Reading, bounds: Sequence[float]) -> None:
    """Record the time between two readings, unless the node has restarted or its clock has jumped in it."""
    seconds, elapsed_ms = after.uptime_seconds - before.uptime_seconds, after.at_ms - before.at_ms
    if seconds <= 0 or not 0 < elapsed_ms <= GAP_MS or abs(elapsed_ms - 1000 * seconds) > FINE.step_ms:
        return
    reads = [now - then for now, then in zip(after.reads, before.reads, strict=False)]
    writes = [now - then for now, then in zip(after.writes, before.writes, strict=False)]
    if min((*reads, *writes), default=0) < 0:  # CONFIG RESETSTAT
        reads, writes = [*after.reads], [*after.writes]
    gauges = after.lag_seconds, after.memory_bytes, after.disk_bytes, after.disk_headroom_bytes
    sample = [
        (sum(reads) + sum(writes)) / seconds,
        after.errors_per_second,
        *(quantile(fraction, counts, bounds) for counts in (reads, writes) for fraction in (0.5, 0.99)),
        *(math.nan if gauge is None else gauge for gauge in gauges),
    ]
    timeline.record(range(round(before.at_ms / FINE.step_ms), round(after.at_ms / FINE.step_ms)), sample)
