"""The response of `GET /v1/cluster/history`: the timelines of many nodes, on one time axis."""

import heapq
import math
from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any, Final

import trio

from everwrite.server.services.inspection.history.timeline import COARSE, DAY_MS, FIGURES, FINE, Event, Ring, Timeline

__all__ = ["chart"]

# A young cluster's axis begins with its first sample, but is no shorter than this.
SPAN_MS_MIN: Final = 120_000
# All nodes have taken a sample this long after its end.
SETTLED_MS: Final = 500
# Nodes that note the same event within this time have seen the same thing.
SAME_EVENT_MS: Final = 15_000
EVENTS_MAX: Final = 1000
_EVENTS_PER_STEP: Final = 1000

_Columns = list[list[float | None]]


async def chart(
    timelines: Mapping[str, Timeline], now_ms: int, span_ms: int, until_ms: int | None, region: str | None
) -> dict[str, Any]:
    """The `span_ms` before `until_ms` or now, with a series for each region, or for each node of one `region`."""
    settled_ms = (now_ms - SETTLED_MS) // FINE.step_ms * FINE.step_ms
    end_ms = max(min(settled_ms if until_ms is None else until_ms, settled_ms), settled_ms - DAY_MS + FINE.step_ms)
    start_ms = max(end_ms - span_ms, settled_ms - DAY_MS)
    if until_ms is None and span_ms > SPAN_MS_MIN:
        firsts = [end_ms - SPAN_MS_MIN]
        for timeline in timelines.values():
            await trio.lowlevel.checkpoint()
            first = next(timeline.samples(COARSE, start_ms, end_ms - 1), None)
            firsts += [] if first is None else [first[0] * COARSE.step_ms]
        start_ms = max(start_ms, min(firsts))
    ring = FINE if start_ms >= settled_ms - FINE.slots * FINE.step_ms else COARSE
    numbers = range(-(-start_ms // ring.step_ms), -(-end_ms // ring.step_ms)) or range(
        start_ms // ring.step_ms, start_ms // ring.step_ms + 1
    )
    groups: dict[str, _Columns] = {}
    for name, timeline in sorted(timelines.items()):
        own_region, _, node = name.partition("/")
        if region in (None, own_region):
            await trio.lowlevel.checkpoint()
            columns = groups.setdefault(node if region else own_region, [[None] * len(numbers) for _ in FIGURES])
            _add(columns, timeline, ring, numbers)
    series = {}
    for name, columns in groups.items():
        await trio.lowlevel.checkpoint()
        series[name] = {figure: [*map(_rounded, column)] for figure, column in zip(FIGURES, columns, strict=True)}
    events = await _events(timelines, numbers.start * ring.step_ms, now_ms if until_ms is None else end_ms)
    return {
        "start_ms": numbers.start * ring.step_ms,
        "step_ms": ring.step_ms,
        "points": len(numbers),
        "series": series,
        "events": events,
        "latest": dict(_latest(timelines, settled_ms)),
    }


def _add(columns: _Columns, timeline: Timeline, ring: Ring, numbers: range) -> None:
    combines = [figure.over_nodes for figure in FIGURES.values()]
    for index, number in enumerate(numbers):
        for column, value, combine in zip(columns, timeline.sample(ring, number) or (), combines, strict=False):
            if math.isfinite(value):
                other = column[index]
                column[index] = value if other is None else combine([other, value])


def _rounded(value: float | None) -> float | None:
    return None if value is None or not math.isfinite(value) else float(f"{value:.4g}")


def _latest(timelines: Mapping[str, Timeline], settled_ms: int) -> Iterator[tuple[str, dict[str, float | None]]]:
    """The newest sample of each node that is still taking them."""
    for name, timeline in sorted(timelines.items()):
        if recent := [*timeline.samples(FINE, settled_ms - 2 * FINE.step_ms, settled_ms - 1)]:
            yield name, dict(zip(FIGURES, map(_rounded, recent[-1][1]), strict=True))


async def _events(timelines: Mapping[str, Timeline], start_ms: int, end_ms: int) -> list[dict[str, Any]]:
    """The newest `EVENTS_MAX`, oldest first, each with the `nodes` that have noted it."""
    by_node = []
    for name, timeline in timelines.items():
        await trio.lowlevel.checkpoint()
        by_node.append(sorted((event, name) for event in timeline.events() if start_ms <= event.at_ms <= end_ms))
    shown: deque[tuple[Event, set[str]]] = deque(maxlen=EVENTS_MAX)
    by_title: dict[str, tuple[Event, set[str]]] = {}
    for count, (event, name) in enumerate(heapq.merge(*by_node), 1):
        first, nodes = by_title.get(event.title, (event, set()))
        if not nodes or name in nodes or event.at_ms - first.at_ms > SAME_EVENT_MS:
            nodes = set()
            by_title[event.title] = event, nodes
            shown.append((event, nodes))
        nodes.add(name)
        if count % _EVENTS_PER_STEP == 0:
            await trio.lowlevel.checkpoint()
    return [{**event._asdict(), "nodes": sorted(nodes)} for event, nodes in shown]
