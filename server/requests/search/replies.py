"""Merges the outcomes of shards into the reply to FT.SEARCH or FT.AGGREGATE."""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter

from everwrite.server.commands.resp.resp import Simple, encode, format_float
from everwrite.server.requests.search.messages import Hit, Partial
from everwrite.server.requests.search.options import Options, Plan
from everwrite.server.requests.search.pipeline import collector_of, feed
from everwrite.server.requests.search.steps import Allowance, Steps, sorted_in_steps
from everwrite.server.requests.search.values import Row, as_text, order_of

__all__ = ["reply_of"]


def reply_of(
    options: Options, plan: Plan, partials: Sequence[Partial], protocol: int, memory: Allowance, *, whole: bool
) -> Steps[bytes]:
    """The encoded reply. `whole`: the only partial is of all partitions, and without KNN it begins at the offset."""
    hits, total = [hit for each in partials for hit in each.hits], sum(each.total for each in partials)
    if (knn := plan.query.knn) is not None and not whole:
        hits = yield from sorted_in_steps(hits, attrgetter("distance", "key"), knn.k)
        total = len(hits)
    chunks, width = [], 1
    if options.aggregates:
        total, rows = yield from _aggregated(plan, partials, hits, memory)
        for row in rows:
            fields = _encode_fields(row, protocol)
            chunks.append(fields if protocol == 2 else b"%%2\r\n+extra_attributes\r\n%s+values\r\n*0\r\n" % fields)
            yield None
    else:
        if knn is not None or not whole:
            hits = yield from _page(options, hits)
        width += options.with_scores + options.with_sort_keys + options.content
        for hit in hits:
            chunks.append(_encode_hit(options, hit, protocol))
            yield None
    if protocol == 2:
        return b"".join([b"*%d\r\n:%d\r\n" % (1 + width * len(chunks), total), *chunks])
    head = b"%%5\r\n+attributes\r\n*0\r\n+total_results\r\n:%d\r\n+format\r\n+STRING\r\n+results\r\n*%d\r\n"
    warnings = encode([Simple(each) for each in partials[0].warnings])
    return b"".join([head % (total, len(chunks)), *chunks, b"+warning\r\n", warnings])


def _page(options: Options, hits: list[Hit]) -> Steps[list[Hit]]:
    def order(hit: Hit) -> tuple[object, float, bytes]:
        first = -hit.score if options.sort_by is None else order_of(hit.sort_key, options.descending)
        return first, hit.distance, hit.key

    return (yield from sorted_in_steps(hits, order, min(options.offset + options.count, len(hits))))[options.offset :]


def _aggregated(
    plan: Plan, partials: Sequence[Partial], hits: list[Hit], memory: Allowance
) -> Steps[tuple[int, list[Row]]]:
    total, rows = 0, [hit.fields for hit in hits]
    for stage in plan.stages:
        collector = collector_of(stage, memory)
        for each in partials if stage is plan.stages[0] and plan.query.knn is None else ():
            yield from collector.merge(each.state, each.total)
        for row in rows:
            yield from feed(collector, row)
            yield None
        # A LIMIT does not lower the total.
        if stage is plan.stages[0] or stage.group_by is not None or collector.total < len(rows):
            total = collector.total
        rows = yield from collector.rows()
    return total, rows


def _encode_fields(fields: Row, protocol: int) -> bytes:
    return encode({name: value if type(value) is bytes else as_text(value) for name, value in fields.items()}, protocol)


def _encode_hit(options: Options, hit: Hit, protocol: int) -> bytes:
    parts = {b"id": encode(hit.key)}
    if options.with_scores:
        parts[b"score"] = encode(hit.score, protocol)
    if options.with_sort_keys:
        key = hit.sort_key
        key = None if key is None else b"$" + key if isinstance(key, bytes) else b"#" + format_float(key)
        parts[b"sortkey"] = encode(key, protocol)
    if options.content:
        parts[b"extra_attributes"] = _encode_fields(hit.fields, protocol)
    if protocol == 2:
        return b"".join(parts.values())
    return b"".join(
        [b"%%%d\r\n" % (len(parts) + 1), *[b"+%s\r\n%s" % each for each in parts.items()], b"+values\r\n*0\r\n"]
    )
