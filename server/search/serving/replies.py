"""Merges the outcomes of shards into the reply to FT.SEARCH or FT.AGGREGATE."""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter
from typing import Any

from everwrite.server.commands.resp.resp import Simple, encode
from everwrite.server.search.aggregation.pipeline import collector_of, feed, numbered
from everwrite.server.search.messages import Hit, Partial
from everwrite.server.search.querying.options import Options, Plan
from everwrite.server.search.serving.encoding import encode_results
from everwrite.server.search.steps import Allowance, Steps, batches, sorted_in_steps
from everwrite.server.search.values import Row, order_of

__all__ = ["reply_of"]


def reply_of(
    options: Options, plan: Plan, partials: Sequence[Partial], protocol: int, memory: Allowance, *, whole: bool
) -> Steps[bytes]:
    """The encoded reply. `whole`: the only partial is of all partitions, and without KNN it begins at the offset."""
    hits, total = [hit for each in partials for hit in each.hits], sum(each.total for each in partials)
    if (knn := plan.query.knn) is not None and not whole:
        hits = yield from sorted_in_steps(hits, attrgetter("distance", "key"), knn.k)
        total = len(hits)
    results: list[Any] = hits
    width, chunks = 1, []
    if options.aggregates:
        total, results = yield from _aggregated(plan, partials, hits, memory)
    else:
        if knn is not None or not whole:
            results = yield from _page(options, hits)
        width += options.with_scores + options.with_sort_keys + options.content
    for some in batches(results):
        chunks.append(encode_results(some, options, protocol))
        yield None
    if protocol == 2:
        return b"".join([b"*%d\r\n:%d\r\n" % (1 + width * len(results), total), *chunks])
    head = b"%%5\r\n+attributes\r\n*0\r\n+total_results\r\n:%d\r\n+format\r\n+STRING\r\n+results\r\n*%d\r\n"
    warnings = encode([Simple(each) for each in dict.fromkeys(text for part in partials for text in part.warnings)])
    return b"".join([head % (total, len(results)), *chunks, b"+warning\r\n", warnings])


def _page(options: Options, hits: list[Hit]) -> Steps[list[Hit]]:
    def order(hit: Hit) -> tuple[object, float, bytes]:
        first = -hit.score if options.sort_by is None else order_of(hit.sort_key, options.descending)
        return first, hit.distance, hit.key

    return (yield from sorted_in_steps(hits, order, min(options.offset + options.count, len(hits))))[options.offset :]


def _aggregated(
    plan: Plan, partials: Sequence[Partial], hits: list[Hit], memory: Allowance
) -> Steps[tuple[int, list[Row]]]:
    memory.add(-memory.used)  # the first stage counts the same rows again
    total, rows = 0, numbered([hit.fields for hit in hits])
    for stage in plan.stages:
        collector = collector_of(stage, memory)
        for each in partials if stage is plan.stages[0] and plan.query.knn is None else ():
            yield from collector.merge(each.state, each.total)
        for some in batches(rows):
            # Copies, or `rows` would keep all that APPLY computes.
            yield from feed(collector, list(map(dict.copy, some)), memory)
        # A LIMIT does not lower the total.
        if stage is plan.stages[0] or stage.group_by is not None or collector.total < len(rows):
            total = collector.total
        rows = yield from collector.rows()
    return total, rows
