"""Merges the outcomes of shards into the reply to FT.SEARCH or FT.AGGREGATE."""

from collections.abc import Sequence
from operator import attrgetter
from typing import Any, Final, NamedTuple

from everwrite.server.commands.resp.arguments import CommandError
from everwrite.server.commands.resp.resp import Simple, encode
from everwrite.server.search.aggregation.pipeline import Grouping, collector_of, feed, numbered
from everwrite.server.search.messages import Hit, Partial
from everwrite.server.search.querying.options import Options
from everwrite.server.search.querying.plans import Plan
from everwrite.server.search.serving.encoding import encode_results
from everwrite.server.search.steps import Allowance, Steps, batches, sorted_in_steps
from everwrite.server.search.values import Row, order_of

__all__ = ["PARTLY_ELSEWHERE", "Results", "encoded", "results_of"]

PARTLY_ELSEWHERE: Final = "residency rules keep some of the index's keys out of this region"


class Results(NamedTuple):
    """The content of a reply. The `items` are hits, rows, or for FT.TAGVALS tags."""

    total: int
    items: list[Any]
    warnings: list[str]


def results_of(
    options: Options, plan: Plan, partials: Sequence[Partial], memory: Allowance, *, whole: bool
) -> Steps[Results]:
    """`whole`: the only partial is of all partitions, and without KNN it begins at the offset."""
    hits, total = [hit for each in partials for hit in each.hits], sum(each.total for each in partials)
    if (knn := plan.query.knn) is not None and not whole:
        hits = yield from sorted_in_steps(hits, attrgetter("distance", "key"), knn.k)
        total = len(hits)
    results: list[Any] = hits
    if options.aggregates:
        total, results = yield from _aggregated(plan, partials, hits, memory, whole=whole)
    elif options.tag_field is not None:
        results = yield from _distinct_tags(partials)
    elif knn is not None or not whole:
        results = yield from _page(options, hits)
    return Results(total, results, [*{text: None for each in partials for text in each.warnings}])


def encoded(results: Results, options: Options, protocol: int) -> Steps[bytes]:
    """The reply. Raises `CommandError` if it lacks results, and has no place for the warning."""
    total, items, warnings = results
    if warnings and (protocol == 2 or options.tag_field is not None):
        # The other warning is that of release 0.6 during a first build.
        raise CommandError(f"{'RESIDENCY' if warnings[0] == PARTLY_ELSEWHERE else 'LOADING'} {warnings[0]}")
    chunks: list[bytes] = []
    for some in batches(items):
        is_tag = options.tag_field is not None
        chunks.append(b"".join(map(encode, some)) if is_tag else encode_results(some, options, protocol))
        yield None
    if options.tag_field is not None:
        return b"".join([b"%s%d\r\n" % (b"*" if protocol == 2 else b"~", len(items)), *chunks])
    if protocol == 2:
        width = 1 if options.aggregates else 1 + options.with_scores + options.with_sort_keys + options.content
        return b"".join([b"*%d\r\n:%d\r\n" % (1 + width * len(items), total), *chunks])
    head = b"%%5\r\n+attributes\r\n*0\r\n+total_results\r\n:%d\r\n+format\r\n+STRING\r\n+results\r\n*%d\r\n"
    return b"".join([head % (total, len(items)), *chunks, b"+warning\r\n", encode([*map(Simple, warnings)])])


def _distinct_tags(partials: Sequence[Partial]) -> Steps[list[bytes]]:
    tags = set[bytes]()
    for each in partials:
        for some in batches(each.state, 4096):
            tags.update(some)
            yield None
    return (yield from sorted_in_steps([*tags], bytes, len(tags)))


def _page(options: Options, hits: list[Hit]) -> Steps[list[Hit]]:
    def order(hit: Hit) -> tuple[object, float, bytes]:
        first = -hit.score if options.sort_by is None else order_of(hit.sort_key, options.descending)
        return first, hit.distance, hit.key

    return (yield from sorted_in_steps(hits, order, min(options.offset + options.count, len(hits))))[options.offset :]


def _aggregated(
    plan: Plan, partials: Sequence[Partial], hits: list[Hit], memory: Allowance, *, whole: bool
) -> Steps[tuple[int, list[Row]]]:
    is_grouped = whole and plan.query.knn is None and plan.stages[0].group_by is not None
    if not is_grouped:
        memory.add(-memory.used)  # the first stage counts the same rows again
    total, rows = 0, numbered([hit.fields for hit in hits])
    for stage in plan.stages:
        collector = collector_of(stage, memory)
        for each in partials if stage is plan.stages[0] and plan.query.knn is None else ():
            if is_grouped and isinstance(collector, Grouping):
                yield from collector.adopt(each.state)
            else:
                yield from collector.merge(each.state, each.total)
        for some in batches(rows):
            # Copies, or `rows` would keep all that APPLY computes.
            yield from feed(collector, list(map(dict.copy, some)), memory)
        # A LIMIT does not lower the total.
        if stage is plan.stages[0] or stage.group_by is not None or collector.total < len(rows):
            total = collector.total
        rows = yield from collector.rows()
    return total, rows
