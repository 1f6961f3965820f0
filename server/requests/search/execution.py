"""Runs FT.SEARCH or FT.AGGREGATE on one node's index: match, rank, and load the results from the store.

The store moves on while a long query is suspended. A document that has changed by the time it is loaded is tested
against the query again, so no result contradicts its filter.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Iterable, Mapping
from typing import Any, Final

import numpy as np
from pyroaring import BitMap

from everwrite.server.commands.resp.arguments import CommandError
from everwrite.server.requests.search.columns import Array, ids_in, slices_of
from everwrite.server.requests.search.index import Index, Values
from everwrite.server.requests.search.indexes import Entry, Indexes
from everwrite.server.requests.search.matching import Matcher, ranked
from everwrite.server.requests.search.messages import Hit, Partial
from everwrite.server.requests.search.options import KEY, SCORE, Options, Plan
from everwrite.server.requests.search.pipeline import Ordering, Stage, collector_of, feed
from everwrite.server.requests.search.ranking import Ranking
from everwrite.server.requests.search.source import Projection
from everwrite.server.requests.search.steps import RESULTS_MAX, Allowance, Steps, batches, too_many_results
from everwrite.server.requests.search.values import Row, as_number, size_of

__all__ = ["Execution", "Subset"]

# The arguments of `Index.subset`.
Subset = tuple[Hashable, Callable[[bytes], bool]]
_RANKED_BYTES: Final = 128


class Execution:
    """One attempt of a query on an index that has caught up. `is_stale` tells whether a result changed meanwhile."""

    def __init__(self, indexes: Indexes, entry: Entry, options: Options, plan: Plan, memory: Allowance) -> None:
        assert entry.indexer is not None
        self._indexes, self._entry, self._indexer, self._index = indexes, entry, entry.indexer, entry.indexer.index
        self._options, self._plan, self._memory = options, plan, memory
        self.is_stale = False

    def run(self, subset: Subset | None, skipped: int) -> Steps[Partial]:
        """Search a `subset` of the keys, or all. Without KNN, omit the first `skipped` hits. Raises `CommandError`."""
        options, query, index = self._options, self._plan.query, self._index
        snapshot, docs = index.open_snapshot()
        try:
            self._matcher = matcher = Matcher(index, docs, options.parameters, self._memory)
            if options.in_keys is not None:
                docs = docs & BitMap([doc for doc in map(index.ids.get, options.in_keys) if doc is not None])
            scored = options.with_scores or not (options.aggregates or options.sort_by or not options.count)
            docs = yield from matcher.match(query.filter, docs, float(scored))
            if subset is not None:
                docs = yield from index.subset(docs, *subset)
            if query.knn is not None:
                chosen = yield from matcher.nearest(query.knn, docs)
                total, scores = len(chosen), None
            elif options.aggregates:
                return (yield from self._aggregate(docs))
            else:
                best = (yield from self._best(docs))[skipped:]
                total, chosen = len(docs), [doc for doc, _ in best]
                scores = None if options.sort_by else {doc: -rank for doc, rank in best}
            if scores is None:
                scores = (yield from self._scores(BitMap(chosen))) if scored else {}
            hits, distances = [], matcher.distances[query.knn.alias] if query.knn else {}
            for batch in batches(chosen):
                while batch:
                    rows = yield from self._load(batch, scores)
                    self._memory.add(size_of(rows))
                    hits += [
                        Hit(index.keys[doc], scores.get(doc, 0.0), distances.get(doc, 0.0), sort_key, row)
                        for (doc, row), sort_key in zip(
                            rows.items(), (yield from self._sort_keys([*rows])), strict=True
                        )
                    ]
            return Partial(self._entry.record, total - len(chosen) + len(hits), hits)
        finally:
            index.close_snapshot(snapshot)

    def _aggregate(self, docs: BitMap) -> Steps[Partial]:
        stage, unread = self._plan.stages[0], 0
        chosen: Iterable[int] = docs
        if not (stage.expressions or stage.order) and stage.group_by is None:
            # Any rows will do, but the same ones at each node, so that pages do not overlap.
            first = yield from self._ranked(docs, stage.offset + stage.count)
            unread, chosen = len(docs) - len(first), [doc for doc, _ in first]
        collector = collector_of(stage, self._memory)
        for batch in batches(chosen):
            scores = (yield from self._scores(BitMap(batch))) if self._options.with_scores else {}
            while batch:
                yield from feed(collector, [*(yield from self._load(batch, scores)).values()])
        return Partial(self._entry.record, collector.total + unread, state=(yield from collector.export()))

    # -- ranking

    def _scores(self, docs: BitMap) -> Steps[dict[int, float]]:
        scores: dict[int, float] = {}
        for some in slices_of(docs, 4096):
            scores.update(
                zip(some, (yield from self._matcher.scores(some, self._options.scorer)).tolist(), strict=True)
            )
        return scores

    def _best(self, docs: BitMap) -> Steps[list[tuple[int, float]]]:
        options = self._options
        if not options.count or not docs:
            return []
        count, field = min(options.offset + options.count, len(docs)), self._index.fields.get(options.sort_by or b"")
        if field is None or field.field.type == "NUMERIC":
            return (yield from self._ranked(docs, count))
        ordering = Ordering(Stage(order=[(b"value", options.descending), (KEY, False)], count=count), self._memory)
        for batch in batches(docs):
            values = ordering.contenders(zip(batch, (yield from self._sort_keys(batch)), strict=True))
            yield from ordering.add(
                [{b"value": value, KEY: self._index.keys[doc], b"id": doc} for doc, value in values]
            )
        return [(row[b"id"], 0.0) for row in (yield from ordering.rows())]

    def _ranked(self, docs: BitMap, count: int) -> Steps[list[tuple[int, float]]]:
        """The first documents by a number, by a distance, or by their negated score."""
        if (count := min(count, len(docs))) > RESULTS_MAX:
            raise too_many_results()
        self._memory.add(_RANKED_BYTES * count)
        options, ranking = self._options, Ranking(self._index.keys, count)
        values: Array
        for some in slices_of(docs):
            ids = ids_in(some)
            if options.sort_by is None:
                values = yield from self._matcher.scores(some, options.scorer)
            elif options.sort_by in self._index.numbers:
                values = self._index.numbers[options.sort_by].first.values.take(ids)
            else:
                values = np.array([self._matcher.distances[options.sort_by].get(doc, math.nan) for doc in some])
            descending = options.descending or options.sort_by is None
            ranking.offer(ids.tobytes(), (-values if descending else values).tobytes())
            yield None
        return (yield from ranked(ranking))

    def _sort_keys(self, docs: list[int]) -> Steps[list[Any]]:
        name, index = self._options.sort_by, self._index
        if name is None:
            return [None] * len(docs)
        if name in self._matcher.distances:
            return list(map(self._matcher.distances[name].get, docs))
        if index.fields[name].field.type == "NUMERIC":
            return [None if math.isnan(each) else each for each in map(index.numbers[name].first.values.item, docs)]
        if name in index.terms and (kept := index.terms[name].sort_keys) is not None:
            return [kept[doc] for doc in docs]
        values: list[Any] = []
        projection = Projection(index.definition, [(name, name)], whole=False)
        while keys := [index.keys[doc] for doc in docs[len(values) :]]:
            values += [(row or {}).get(name) for row in self._indexer.source.load(keys, projection)]
            yield None
        return values

    # -- loading

    def _load(self, docs: list[int], scores: dict[int, float]) -> Steps[dict[int, Row]]:
        """Remove the first of `docs`, and return the fields of those that still match."""
        yield None
        while self._indexes.read_changes():
            yield None
        indexer, index, plan = self._indexer, self._index, self._plan
        if self._entry.indexer is not indexer:
            raise CommandError(self._entry.error or "LOADING the index is being built again; try again")
        keys = list(map(index.keys.__getitem__, docs))
        loaded = indexer.source.load(keys, plan.projection)
        rows = {doc: row for doc, row in zip(docs, loaded, strict=False) if row is not None}
        del docs[: len(loaded)]
        # They are all read in the step that has loaded them.
        changed = {
            doc: indexer.source.read(index.keys[doc])
            for doc in rows
            if indexer.is_scanning or index.keys[doc] in indexer.queued or doc not in index.live
        }
        for doc, found in changed.items():
            if found is None or not (yield from self._still_matches(doc, found[0])):
                del rows[doc]
        self.is_stale |= len(rows) < len(loaded)
        for name in plan.numeric:
            for row in rows.values():
                if (number := as_number(row.get(name))) is not None:
                    row[name] = number
        for source, name in reversed(plan.computed):
            values: Mapping[int, object] = scores if source == SCORE else self._matcher.distances.get(source, {})
            if source == KEY:
                values = {doc: index.keys[doc] for doc in rows}
            rows = {doc: {name: values[doc], **row} if doc in values else row for doc, row in rows.items()}
        return rows

    def _still_matches(self, doc: int, values: Values) -> Steps[bool]:
        if self._index.holds(doc, values):
            return True
        self.is_stale = True
        alone = Index(self._index.definition)
        alone.put(b"", values)
        matcher = Matcher(alone, alone.live, self._options.parameters, Allowance())
        return bool((yield from matcher.match(self._plan.query.filter, alone.live, 0.0)))
