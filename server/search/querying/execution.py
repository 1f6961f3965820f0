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
from everwrite.server.search.aggregation.pipeline import Ordering, Stage, collector_of, feed
from everwrite.server.search.indexing.columns import Array, ids_in, slices_of
from everwrite.server.search.indexing.index import Index, Values
from everwrite.server.search.indexing.indexes import Entry, Indexes
from everwrite.server.search.indexing.source import Projection
from everwrite.server.search.messages import Hit, Partial
from everwrite.server.search.querying.highlighting import rewritten
from everwrite.server.search.querying.matching import Matcher, ranked
from everwrite.server.search.querying.options import KEY, SCORE, Options, Plan
from everwrite.server.search.querying.ranking import Ranking
from everwrite.server.search.steps import RESULTS_MAX, Allowance, Steps, batches, too_many_results
from everwrite.server.search.values import TIE_BREAK, Row, as_number, rows_from, size_of

__all__ = ["Execution", "Subset"]

# The arguments of `Index.subset`.
Subset = tuple[Hashable, Callable[[bytes], bool]]
_RANKED_BYTES: Final = 128
_MIRRORED_VALUES_PER_STEP: Final = 2048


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
            self._matcher = matcher = Matcher(index, docs, options.parameters, self._memory, options.language)
            if options.in_keys is not None:
                docs = docs & BitMap([doc for doc in map(index.ids.get, options.in_keys) if doc is not None])
            scored = options.with_scores or not (options.aggregates or options.sort_by or not options.count)
            docs = yield from matcher.match(query.filter, docs, float(scored))
            if subset is not None:
                docs = yield from index.subset(docs, *subset)
            if options.tag_field is not None:
                return Partial(self._entry.record, state=(yield from self._tags(options.tag_field, docs)))
            if query.knn is not None:
                hits, _ = yield from self._page(docs, query.knn.k, 0)
                return Partial(self._entry.record, len(hits), hits)
            if options.aggregates:
                return (yield from self._aggregate(docs))
            hits, gone = yield from self._page(docs, options.count and options.offset + options.count, skipped)
            return Partial(self._entry.record, len(docs) - gone, hits)
        finally:
            index.close_snapshot(snapshot)

    def _page(self, docs: BitMap, count: int, skipped: int) -> Steps[tuple[list[Hit], int]]:
        """The first `count` hits but for the `skipped` ones, and how many documents turned out not to match any more.

        The next documents take their places, since clients take a short page for the last one.
        """
        options, knn, keys = self._options, self._plan.query.knn, self._index.keys
        hits: list[Hit] = []
        wanted, tried = count - skipped, 0
        while len(hits) < wanted or knn:  # even KNN 0 checks its vector
            best = yield from (self._matcher.nearest(knn, docs, count) if knn else self._best(docs, count))
            ranks = dict(best[skipped:])
            if knn or options.sort_by or options.aggregates:
                scores = yield from self._scores(ranks)
            else:
                scores = {doc: -rank for doc, rank in ranks.items()}
            for batch in batches(ranks):
                while batch and len(hits) < wanted:
                    rows, taken = yield from self._load(batch[: wanted - len(hits)], scores)
                    batch, tried = batch[taken:], tried + taken
                    self._memory.add(size_of(rows))
                    sort_keys = yield from self._sort_keys([*rows])
                    hits += [
                        Hit(keys[doc], scores[doc], ranks[doc] if knn else 0.0, sort_key, row)
                        for (doc, row), sort_key in zip(rows.items(), sort_keys, strict=True)
                    ]
            if len(best) < count or len(hits) == wanted:
                break
            docs, count, skipped = docs - BitMap([doc for doc, _ in best]), min(4 * (tried - len(hits)), RESULTS_MAX), 0
        if hits and (options.highlight or options.summary):
            yield from self._rewrite_texts(hits)
        return hits, tried - len(hits)

    def _rewrite_texts(self, hits: list[Hit]) -> Steps[None]:
        options, projection = self._options, self._plan.projection
        ids = yield from self._matcher.term_ids(self._plan.query.filter)
        sources = dict(zip(projection.names, projection.identifiers, strict=True))
        # By the name in a result. One field of a hash may be indexed under several names.
        aliases: dict[bytes, set[bytes]] = {}
        terms: dict[bytes, set[bytes]] = {}
        for name, index in self._index.terms.items():
            identifier = index.field.identifier
            shown = [each for each in sources if sources[each] == identifier] + [identifier] * projection.whole
            for each in shown if index.field.type == "TEXT" else ():
                aliases.setdefault(each, {each}).update((name, identifier))
                terms.setdefault(each, set()).update(filter(None, index.terms.names_of(ids.get(name, ()))))
            yield None
        highlight, summary = options.highlight, options.summary
        for name, known_as in aliases.items():
            marks = highlight if highlight and (not highlight.fields or highlight.fields & known_as) else None
            cuts = summary if summary and (not summary.fields or summary.fields & known_as) else None
            for hit in hits if marks or cuts else ():
                if isinstance(text := hit.fields.get(name), bytes):
                    hit.fields[name] = yield from rewritten(text, terms[name], marks, cuts, self._memory)

    def _tags(self, name: bytes, docs: BitMap) -> Steps[list[bytes]]:
        tags, start = list[bytes](), 1
        while start:
            some, start = self._index.terms[name].terms.names_among(start, docs)
            tags += some
            self._memory.add(size_of(some))
            yield None
        return tags

    def _aggregate(self, docs: BitMap) -> Steps[Partial]:
        stage = self._plan.stages[0]
        if not (stage.expressions or stage.order) and stage.group_by is None:
            hits, gone = yield from self._page(docs, stage.offset + stage.count, 0)
            for hit in hits:
                hit.fields[TIE_BREAK] = hit.key
            return Partial(self._entry.record, len(docs) - gone, state=[hit.fields for hit in hits])
        collector = collector_of(stage, self._memory)
        if (sources := self._plan.mirrored) is not None:
            mirrors = {name: self._index.mirrors[source] for name, source in sources.items()}
            mirrored = docs.difference(BitMap(), *[each.unmirrored for each in mirrors.values()])
            docs = docs - mirrored
            for batch in batches(mirrored, _MIRRORED_VALUES_PER_STEP // (len(mirrors) + 4) + 1):
                rows = rows_from(batch, {name: each.values_of(batch) for name, each in mirrors.items()})
                scores = (yield from self._scores(batch)) if self._options.with_scores else {}
                yield from feed(collector, [*self._with_computed(rows, scores).values()], self._memory)
        for batch in batches(docs):
            scores = (yield from self._scores(batch)) if self._options.with_scores else {}
            while batch:
                rows, taken = yield from self._load(batch, scores)
                del batch[:taken]
                for doc, row in rows.items():
                    row[TIE_BREAK] = self._index.keys[doc]
                yield from feed(collector, [*rows.values()], self._memory)
        return Partial(self._entry.record, collector.total, state=(yield from collector.export()))

    # -- ranking

    def _scores(self, docs: Iterable[int]) -> Steps[dict[int, float]]:
        if not (self._matcher.has_scores or self._options.with_scores):
            return dict.fromkeys(docs, 0.0)
        scores: dict[int, float] = {}
        for some in slices_of(BitMap(docs), 4096):
            scores.update(
                zip(some, (yield from self._matcher.scores(some, self._options.scorer)).tolist(), strict=True)
            )
        return scores

    def _best(self, docs: BitMap, count: int) -> Steps[list[tuple[int, float]]]:
        options = self._options
        count, field = min(count, len(docs)), self._index.fields.get(options.sort_by or b"")
        if field is None or field.field.type == "NUMERIC":
            return (yield from self._ranked(docs, count))
        ordering = Ordering(Stage(order=[(b"value", options.descending)], count=count), self._memory)
        for batch in batches(docs):
            values = ordering.contenders(zip(batch, (yield from self._sort_keys(batch)), strict=True))
            yield from ordering.add(
                [{b"value": value, TIE_BREAK: self._index.keys[doc], b"id": doc} for doc, value in values]
            )
        return [(row[b"id"], 0.0) for row in (yield from ordering.rows())]

    def _ranked(self, docs: BitMap, count: int) -> Steps[list[tuple[int, float]]]:
        """The first documents by a number, by a distance, by their negated score, or in an aggregate by key."""
        if (count := min(count, len(docs))) > RESULTS_MAX:
            raise too_many_results()
        self._memory.add(_RANKED_BYTES * count)
        options, ranking = self._options, Ranking(self._index.keys, count)
        values: Array
        for some in slices_of(docs):
            ids = ids_in(some)
            if options.aggregates:
                values = np.zeros(len(ids))
            elif options.sort_by is None:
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

    def _load(self, docs: list[int], scores: dict[int, float]) -> Steps[tuple[dict[int, Row], int]]:
        """Load the first of `docs`. Returns the fields of those that still match, and how many it has tried."""
        yield None
        while self._indexes.read_changes():
            yield None
        indexer, index, plan = self._indexer, self._index, self._plan
        if self._entry.indexer is not indexer:
            raise CommandError(self._entry.error or "LOADING the index is being built again; try again")
        keys = list(map(index.keys.__getitem__, docs))
        loaded = indexer.source.load(keys, plan.projection)
        rows = {doc: row for doc, row in zip(docs, loaded, strict=False) if row is not None}
        if indexer.queued or indexer.is_scanning or not index.live.issuperset(BitMap(rows)):
            suspects = [doc for doc in rows if indexer.may_differ(index.keys[doc]) or doc not in index.live]
            for doc in (yield from self._mismatches(suspects)):
                del rows[doc]
        self.is_stale |= len(rows) < len(loaded)
        for name in plan.numeric:
            for row in rows.values():
                if (number := as_number(row.get(name))) is not None:
                    row[name] = number
        return self._with_computed(rows, scores), len(loaded)

    def _mismatches(self, docs: list[int]) -> Steps[list[int]]:
        """Those of the documents that were just loaded which do not match any more."""
        index, source = self._index, self._indexer.source
        versions = {doc: source.version_of(index.keys[doc]) for doc in docs}
        # Only large JSON documents take further steps, in which they and the others may change again.
        read = {}
        for doc in docs:
            read[doc] = yield from source.read(index.keys[doc])
        found = []
        for doc, current in read.items():
            is_as_loaded = current is not None and current[1][0] == versions[doc] and source is self._indexer.source
            if current is None or not is_as_loaded or not (yield from self._still_matches(doc, current[0])):
                found.append(doc)
        return found

    def _with_computed(self, rows: dict[int, Row], scores: dict[int, float]) -> dict[int, Row]:
        for source, name in reversed(self._plan.computed):
            values: Mapping[int, object] = scores if source == SCORE else self._matcher.distances.get(source, {})
            if source == KEY:
                values = {doc: self._index.keys[doc] for doc in rows}
            rows = {doc: {name: values[doc], **row} if doc in values else row for doc, row in rows.items()}
        return rows

    def _still_matches(self, doc: int, values: Values) -> Steps[bool]:
        if self._index.holds(doc, values):
            return True
        self.is_stale = True
        alone = Index(self._index.definition)
        alone.put(b"", values)
        if (knn := self._plan.query.knn) is not None and not alone.fields[knn.field].present:
            return False
        matcher = Matcher(alone, alone.live, self._options.parameters, Allowance(), self._options.language)
        return bool((yield from matcher.match(self._plan.query.filter, alone.live, 0.0)))
