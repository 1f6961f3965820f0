"""Runs FT.SEARCH or FT.AGGREGATE on one node's index: match, rank, and load the results from the store.

The store moves on while a long query is suspended. A document that has changed by the time it is loaded is tested
against the query again, so no result contradicts its filter.
"""

cimport cython
from libc.math cimport NAN, isnan

from array import array

from pyroaring import BitMap

from everwrite.server.commands.resp.arguments import CommandError
from everwrite.server.search.aggregation.pipeline import Ordering, Stage, collector_of, feed
from everwrite.server.search.indexing.columns import slices_of
from everwrite.server.search.indexing.index import Index
from everwrite.server.search.indexing.source import Projection
from everwrite.server.search.messages import Hit, Partial
from everwrite.server.search.querying import query as q
from everwrite.server.search.querying.highlighting import rewritten
from everwrite.server.search.querying.matching import Matcher, ranked
from everwrite.server.search.querying.ranking import Ranking
from everwrite.server.search.steps import RESULTS_MAX, Allowance, batches, too_many_results
from everwrite.server.search.values import TIE_BREAK, as_number, rows_from, size_of

__all__ = ["Execution"]

cdef enum:
    RANKED_BYTES = 128
    MIRRORED_VALUES_PER_STEP = 2048
    HITS_PER_STEP = 128
    # Each chunk of a cursor ranks all matches, so their number is bounded.
    CHUNKS = 64
    CHUNK_ROWS_MIN = 1000


@cython.final
cdef class Execution:
    """One attempt of a query on an index that has caught up. `is_stale` tells whether a result changed meanwhile.

    Methods that yield are `Steps`.
    """

    cdef object _indexes, _entry, _indexer, _index, _options, _plan, _memory, _matcher
    cdef object _live       # the documents of the snapshot
    cdef object _after      # only for a chunk of a cursor
    cdef bint _is_page_full
    cdef readonly bint is_stale

    def __init__(self, indexes, entry, options, plan, memory):
        self._indexes, self._entry, self._indexer, self._index = indexes, entry, entry.indexer, entry.indexer.index
        self._options, self._plan, self._memory = options, plan, memory
        self._after = options.after if options.after is not None and plan.is_streamed else None

    def run(self, subset, skipped):
        """Search a `subset` of the keys, or all. Without KNN, omit the first `skipped` hits. Raises `CommandError`."""
        options, query, index = self._options, self._plan.query, self._index
        snapshot, docs = index.open_snapshot()
        self._live = docs
        try:
            self._matcher = matcher = Matcher(index, docs, options, self._memory)
            if options.in_keys is not None:
                docs = docs & BitMap([doc for doc in map(index.ids.get, options.in_keys) if doc is not None])
            scored = options.with_scores or not (options.aggregates or options.sort_by or not options.count)
            docs = yield from matcher.match(query.filter, docs, 1.0 if scored else 0.0)
            if subset is not None:
                docs = yield from index.subset(docs, *subset)
            if options.tag_field is not None:
                tags = yield from self._tags(options.tag_field, docs)
                return Partial(self._entry.record, state=tags)
            if query.knn is not None:
                hits, _ = yield from self._page(docs, query.knn.k, 0)
                return Partial(self._entry.record, len(hits), hits)
            if options.aggregates:
                return (yield from self._aggregate(docs))
            hits, gone = yield from self._page(docs, options.count and options.offset + options.count, skipped)
            return Partial(self._entry.record, len(docs) - gone, hits)
        finally:
            index.close_snapshot(snapshot)

    def _page(self, docs, count, skipped):
        """The first `count` hits but for the `skipped` ones, and how many documents turned out not to match any more.

        The next documents take their places, since clients take a short page for the last one.
        """
        cdef list best, ids, loaded, sort_keys, keys = self._index.keys, hits = []
        cdef dict ranks, scores, rows
        cdef Py_ssize_t at, taken, size, tried = 0, loaded_bytes = 0
        options, knn, wanted = self._options, self._plan.query.knn, count - skipped
        while len(hits) < wanted or knn is not None:  # even KNN 0 checks its vector
            used = self._memory.used
            best = yield from (self._best(docs, count) if knn is None else self._matcher.nearest(knn, docs, count))
            ranking_bytes = self._memory.used - used
            ranks = {doc: rank for doc, rank in best[min(skipped, len(best)) :]}
            if knn is not None or options.sort_by or options.aggregates:
                scores = yield from self._scores(ranks)
            else:
                scores = {doc: -rank for doc, rank in ranks.items()}
            ids, at = list(ranks), 0
            while at < len(ids) and len(hits) < wanted:
                taken = min(wanted - len(hits), HITS_PER_STEP)
                rows, taken = yield from self._load(ids[at : at + taken], scores)
                at, tried, loaded = at + taken, tried + taken, list(rows)
                self._memory.add(size := size_of(rows))
                if (sort_keys := self._indexed_sort_keys(loaded)) is None:
                    sort_keys = yield from self._sort_keys(loaded)
                for doc, sort_key in zip(loaded, sort_keys):
                    hits.append(Hit(keys[doc], scores[doc], 0.0 if knn is None else ranks[doc], sort_key, rows[doc]))
                loaded_bytes += size
                if self._after is not None and hits and loaded_bytes > options.chunk_bytes:
                    wanted = len(hits)
            if len(best) < count or len(hits) == wanted:
                break
            self._memory.add(-ranking_bytes)
            docs, count, skipped = docs - BitMap([doc for doc, _ in best]), min(4 * (tried - len(hits)), RESULTS_MAX), 0
        self._is_page_full = len(hits) == wanted
        if hits and (options.highlight or options.summary):
            yield from self._rewrite_texts(hits)
        return hits, tried - len(hits)

    def _rewrite_texts(self, hits):
        options, projection = self._options, self._plan.projection
        ids = yield from self._matcher.term_ids(self._plan.query.filter)
        sources = dict(zip(projection.names, projection.identifiers, strict=True))
        # By the name in a result. One field of a hash may be indexed under several names.
        aliases = {}
        terms = {}
        for name, index in self._index.terms.items():
            identifier = index.field.identifier
            names = [each for each in sources if sources[each] == identifier] + [identifier] * projection.whole
            for each in names if index.field.type == "TEXT" else ():
                aliases.setdefault(each, {each}).update((name, identifier))
                terms.setdefault(each, set()).update(filter(None, index.terms.names_of(ids.get(name, ()))))
            yield None
        highlight, summary, language = options.highlight, options.summary, self._index.definition.language
        for name, known_as in aliases.items():
            marks = highlight if highlight and (not highlight.fields or highlight.fields & known_as) else None
            cuts = summary if summary and (not summary.fields or summary.fields & known_as) else None
            for hit in hits if marks or cuts else ():
                if isinstance(text := hit.fields.get(name), bytes):
                    hit.fields[name] = yield from rewritten(text, language, terms[name], marks, cuts, self._memory)

    def _tags(self, name, docs):
        tags, start = [], 1
        while start:
            some, start = self._index.terms[name].terms.names_among(start, docs)
            tags += some
            self._memory.add(size_of(some))
            yield None
        return tags

    def _aggregate(self, docs):
        stage, is_chunk = self._plan.stages[0], self._after is not None
        # The cursor's node applies the limit, and the expressions unless the order may need them.
        if is_chunk and stage.order:
            stage = Stage(stage.expressions, order=stage.order, count=min(stage.offset + stage.count + 1, RESULTS_MAX))
        elif is_chunk:
            stage = Stage(count=min(max(len(docs) // CHUNKS, CHUNK_ROWS_MIN), RESULTS_MAX))
        if not (stage.expressions or stage.order) and stage.group_by is None:
            hits, gone = yield from self._page(docs, stage.offset + stage.count, 0)
            for hit in hits:
                hit.fields[TIE_BREAK] = hit.key
            state = [hit.fields for hit in hits]
            return Partial(self._entry.record, len(docs) - gone, state=state, is_cut=is_chunk and self._is_page_full)
        collector = collector_of(stage, self._memory)
        if is_chunk:
            collector.restrict(self._after, self._options.chunk_bytes)
        if (sources := self._plan.mirrored) is not None:
            mirrors = {name: self._index.mirrors[source] for name, source in sources.items()}
            mirrored = docs.difference(BitMap(), *[each.unmirrored for each in mirrors.values()])
            docs = docs - mirrored
            takes_columns = collector.takes_columns and not self._plan.computed
            size = MIRRORED_VALUES_PER_STEP // (len(mirrors) + len(stage.reducers) + 4) + 1
            for some in slices_of(mirrored, size):
                ids = some.to_array()
                columns = {name: each.values_of(ids) for name, each in mirrors.items()}
                if takes_columns:
                    collector.add_columns(columns, len(ids))
                    yield None
                    continue
                scores = (yield from self._scores(some)) if self._options.with_scores else {}
                rows = self._with_computed(rows_from(ids.tolist(), columns), scores)
                yield from feed(collector, [*rows.values()], self._memory)
        for batch in batches(docs):
            scores = (yield from self._scores(batch)) if self._options.with_scores else {}
            while batch:
                rows, taken = yield from self._load(batch, scores)
                del batch[:taken]
                for doc, row in rows.items():
                    row[TIE_BREAK] = self._index.keys[doc]
                yield from feed(collector, [*rows.values()], self._memory)
        state = yield from collector.export()
        is_cut = is_chunk and collector.total > len(state)
        return Partial(self._entry.record, collector.total, state=state, is_cut=is_cut)

    # -- ranking

    def _scores(self, docs):
        scorer = self._matcher.scorer
        if not (scorer.has_words or self._options.with_scores):
            return {doc: 0.0 for doc in docs}
        scores = {}
        for some in slices_of(BitMap(docs), 4096):
            values = yield from scorer.scores(some, some.to_array())
            scores.update(zip(some, values))
        return scores

    cdef _best(self, docs, count):
        """`Steps` to the first documents of the order, with their ranks."""
        count, field = min(count, len(docs)), self._index.fields.get(self._options.sort_by or b"")
        is_number = field is None or field.field.type == "NUMERIC"
        return self._ranked(docs, count) if is_number else self._ordered(docs, count)

    def _ordered(self, docs, count):
        ordering = Ordering(Stage(order=[(b"value", self._options.descending)], count=count), self._memory)
        for batch in batches(docs):
            sort_keys = yield from self._sort_keys(batch)
            values = ordering.contenders(zip(batch, sort_keys))
            rows = [{b"value": value, TIE_BREAK: self._index.keys[doc], b"id": doc} for doc, value in values]
            yield from ordering.add(rows)
        rows = yield from ordering.rows()
        return [(row[b"id"], 0.0) for row in rows]

    def _ranked(self, docs, count):
        """The first documents by a number, by a distance, by their negated score, or in an aggregate by key."""
        if count > RESULTS_MAX:
            raise too_many_results()
        self._memory.add(RANKED_BYTES * count)
        options, ranking = self._options, Ranking(self._index.keys, count, (self._after or {}).get(TIE_BREAK))
        for some in slices_of(docs):
            ids = some.to_array()
            if options.aggregates:
                ranking.offer(ids, array("d", bytes(8 * len(ids))))
            elif options.sort_by is None:
                scores = yield from self._matcher.scorer.scores(some, ids)
                ranking.offer(ids, scores, True)
            elif options.sort_by in self._index.numbers:
                ranking.offer(ids, self._index.numbers[options.sort_by].first.values, options.descending, True)
            else:
                distances = self._matcher.distances[options.sort_by]
                ranking.offer(ids, array("d", [distances.get(doc, NAN) for doc in ids]), options.descending)
            yield None
        return (yield from ranked(ranking))

    cdef list _indexed_sort_keys(self, list docs):
        """None if they have to be loaded."""
        name, index = self._options.sort_by, self._index
        if name is None:
            return [None] * len(docs)
        if (distances := self._matcher.distances.get(name)) is not None:
            return [distances.get(doc) for doc in docs]
        if index.fields[name].field.type == "NUMERIC":
            return [None if isnan(<double>each) else each for each in map(index.numbers[name].first.values.item, docs)]
        kept = index.terms[name].sort_keys if name in index.terms else None
        return None if kept is None else [kept[doc] for doc in docs]

    def _sort_keys(self, list docs):
        if (values := self._indexed_sort_keys(docs)) is not None:
            return values
        name, index, values = self._options.sort_by, self._index, []
        projection = Projection(index.definition, [(name, name)], whole=False)
        while len(values) < len(docs):
            keys = [index.keys[doc] for doc in docs[len(values) :]]
            rows = yield from self._indexer.source.load(keys, projection, self._memory, self._pause)
            values += [(row or {}).get(name) for row in rows]
            yield None
        return values

    # -- loading

    def _pause(self):
        """End a step. When the next one begins, the indexer knows of every key that has changed."""
        yield None
        while self._indexes.read_changes():
            yield None
        if self._entry.indexer is not self._indexer:
            raise CommandError(self._entry.error or "LOADING the index is being built again; try again")

    def _load(self, list docs, dict scores):
        """Load the first of `docs`. Returns the fields of those that still match, and how many it has tried."""
        yield from self._pause()
        indexer, index, plan = self._indexer, self._index, self._plan
        cdef list keys = index.keys, loaded
        loaded = yield from indexer.source.load([keys[doc] for doc in docs], plan.projection, self._memory, self._pause)
        cdef dict rows = {docs[at]: loaded[at] for at in range(len(loaded)) if loaded[at] is not None}
        if indexer.queued or indexer.is_scanning or not index.is_current(self._live):
            suspects = [doc for doc in rows if indexer.may_differ(keys[doc]) or doc not in index.live]
            mismatches = yield from self._mismatches(suspects)
            for doc in mismatches:
                del rows[doc]
        self.is_stale |= len(rows) < len(loaded)
        for name in plan.numeric:
            for row in rows.values():
                if (number := as_number(row.get(name))) is not None:
                    row[name] = number
        return self._with_computed(rows, scores), len(loaded)

    def _mismatches(self, docs):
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
            if not is_as_loaded or not (yield from self._still_matches(doc, current[0])):
                found.append(doc)
        return found

    cdef dict _with_computed(self, dict rows, dict scores):
        cdef dict values
        for source, name in reversed(self._plan.computed):
            values = scores if source == q.SCORE else self._matcher.distances.get(source, {})
            if source == q.KEY:
                values = {doc: self._index.keys[doc] for doc in rows}
            rows = {doc: {name: values[doc], **row} if doc in values else row for doc, row in rows.items()}
        return rows

    def _still_matches(self, doc, values):
        if self._index.holds(doc, values):
            return True
        self.is_stale = True
        alone = Index(self._index.definition)
        alone.put(b"", values)
        if (knn := self._plan.query.knn) is not None and not alone.fields[knn.field].present:
            return False
        matcher = Matcher(alone, alone.live, self._options, Allowance())
        found = yield from matcher.match(self._plan.query.filter, alone.live, 0.0)
        return bool(found)
