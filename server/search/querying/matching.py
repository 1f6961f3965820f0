"""Evaluates a query's tree on a snapshot of an index, and scores the matches."""

from __future__ import annotations

import math
from array import array
from collections.abc import Mapping
from itertools import product
from typing import Final, NamedTuple

import numpy as np
from pyroaring import BitMap

from everwrite.server.commands.resp.arguments import CommandError, shown
from everwrite.server.search.indexing.columns import Array, bitmap_of, ids_in, slices_of
from everwrite.server.search.indexing.fields import TermField, meters_between, stemmer_of
from everwrite.server.search.indexing.index import Index
from everwrite.server.search.indexing.vectors import parse_vector
from everwrite.server.search.querying import query as q
from everwrite.server.search.querying.proximity import are_near
from everwrite.server.search.querying.query_parser import parameter_of
from everwrite.server.search.querying.ranking import Ranking
from everwrite.server.search.steps import Allowance, Steps

__all__ = ["Matcher", "ranked"]

BM25_K1: Final = 1.2
BM25_B: Final = 0.75
# Within an intersection, filters that visit each candidate run last.
_COSTS: Final[dict[type, int]] = {q.Tags: 0, q.Text: 0, q.Missing: 0, q.Range: 2, q.Circle: 3, q.VectorRange: 4}
_POSTINGS_PER_STEP: Final = 256
_DISTANCE_BYTES: Final = 100
_TERM_ID_BYTES: Final = 100


class _Occurrences(NamedTuple):
    """The term ids that a word has in a field, and the documents with one of them."""

    field: TermField
    terms: list[int]
    docs: BitMap


def ranked(ranking: Ranking) -> Steps[list[tuple[int, float]]]:
    """Empty a ranking into a list of (document, rank), best first."""
    found: list[tuple[int, float]] = []
    while some := ranking.pop(2048):
        found += some
        yield None
    return found[::-1]


class Matcher:
    """Runs one query on the documents `live`. `distances` gets those of vectors, by alias and document.

    The query's words are stemmed in `language`; by default in that of the index.
    """

    def __init__(
        self, index: Index, live: BitMap, parameters: Mapping[bytes, bytes], memory: Allowance, language: str = ""
    ) -> None:
        self._stem = stemmer_of(language or index.definition.language)
        self._index, self._live, self._parameters, self._memory = index, live, parameters, memory
        self._mean_length = max(index.total_length, 1e-9) / max(len(live), 1)
        # Of each word that counts: its weight, in how many documents it is, and where.
        self._scored: list[tuple[float, int, list[_Occurrences]]] = []
        self.distances: dict[bytes, dict[int, float]] = {}

    @property
    def has_scores(self) -> bool:
        """Whether the scores of matches can differ."""
        return bool(self._scored)

    def match(self, node: q.Node, docs: BitMap, weight: float = 1.0) -> Steps[BitMap]:
        """Those of `docs` that match; perhaps the same object. `weight` multiplies scores. Raises `CommandError`."""
        index = self._index
        match node:
            case q.And(children):
                for child in sorted(children, key=lambda each: _COSTS.get(type(each), 1)):
                    docs = yield from self.match(child, docs, weight)
                return docs
            case q.Tags(name, terms):
                return docs & (yield from self._occurrences(index.terms[name], terms)).docs
            case q.Text(names, term, stemmed):
                places = []
                for name in names:
                    places += [(yield from self._occurrences(index.terms[name], (term,), stemmed=stemmed))]
                return self._note_word(places, docs, weight)
            case q.Range(name) | q.Circle(name) if b"NOINDEX" in index.fields[name].field.flags:
                return BitMap()
            case q.Range(name, low, high):
                return (yield from index.numbers[name].select(docs, lambda values: (values >= low) & (values <= high)))
            case q.Or(children):
                found = BitMap()
                for child in children:
                    found |= yield from self.match(child, docs, weight)
                return found
            case q.Near():
                return (yield from self._near(node, docs, weight))
            case q.Phrase():
                return (yield from self._phrase(node, docs, weight))
            case q.Not(child):
                return docs - (yield from self.match(child, docs, 0.0))
            case q.Optional(child):
                yield from self.match(child, docs, weight)
                return docs
            case q.Weighted(child, factor):
                return (yield from self.match(child, docs, min(weight * factor, 1e100)))
            case q.Circle(name, x, y, meters):
                return (yield from index.numbers[name].select(docs, lambda each: meters_between(each, x, y) <= meters))
            case q.VectorRange():
                return (yield from self._within_radius(node, docs))
            case q.Missing(name):
                return docs - index.fields[name].present

    # -- text

    def _occurrences(
        self, field: TermField, terms: tuple[q.Term, ...], *, stemmed: bool = False
    ) -> Steps[_Occurrences]:
        ids: list[int] = []
        docs = BitMap()
        for text, glob, distance in terms:
            ids, start = (
                ([], 1) if glob or distance else (field.terms.find(text, self._stem(text) if stemmed else None), 0)
            )
            while start:
                more, start = field.terms.expand(text, distance, start)
                ids += more
                yield None
            for at in range(0, len(ids), _POSTINGS_PER_STEP):
                field.terms.unite(ids[at : at + _POSTINGS_PER_STEP], docs)
                yield None
        yield None
        return _Occurrences(field, ids, docs)

    def _note_word(self, places: list[_Occurrences], docs: BitMap, weight: float) -> BitMap:
        """Those of `docs` that have a word, which from now on adds to their scores."""
        anywhere = BitMap().union(*[each.docs for each in places]) if len(places) != 1 else places[0].docs
        if (found := docs & anywhere) and weight:
            places = [_Occurrences(field, terms, found & own) for field, terms, own in places if own]
            self._scored.append((weight, anywhere.intersection_cardinality(self._live), places))
            self._memory.add(sum(each.docs.__sizeof__() + 40 * len(each.terms) for each in places))
        return found

    def _phrase(self, node: q.Phrase, docs: BitMap, weight: float) -> Steps[BitMap]:
        found, fields = BitMap(), [self._index.terms[name] for name in node.fields]
        for field in fields:
            candidates, ids = docs, []
            for word in node.words:
                place = yield from self._occurrences(field, (q.Term(word),))
                candidates = candidates & place.docs
                ids += place.terms
            if len(ids) == 1:
                found |= candidates
                continue
            for some in slices_of(candidates):
                left = some.to_array().tobytes()
                while left := left[4 * field.terms.with_phrase(left, ids, found) :]:
                    yield None
                yield None
        for word in node.words if found and weight else ():
            yield from self.match(q.Text(node.fields, q.Term(word)), found, weight)
        return found

    def _near(self, node: q.Near, docs: BitMap, weight: float) -> Steps[BitMap]:
        candidates, found = (yield from self.match(q.And(node.children), docs, weight)), BitMap()
        words = []
        for child in filter(q.is_word, node.children):
            words += [(yield from self.term_ids(child))]
        for name in set(words[0]).intersection(*words[1:]):
            sequences = self._index.terms[name].terms.sequences
            ids = [np.array([*each[name]], np.uint32) for each in words]
            for doc in (candidates & self._index.terms[name].present) - found:
                text, positions = np.frombuffer(sequences[doc] or b"", np.uint32), []
                # The values of an array are separated by the id 0, and far apart.
                places = np.arange(len(text)) + (np.cumsum(text == 0) << 32)
                for own in ids:
                    positions.append(places[text == own[0] if len(own) == 1 else np.isin(text, own)].tolist())
                    yield None
                if (yield from are_near(positions, node.slop, node.in_order)):
                    found.add(doc)
        return found

    def term_ids(self, node: q.Node) -> Steps[dict[bytes, set[int]]]:
        """By TEXT field, the ids of the terms that a tree looks for. Those under a negation do not count."""
        found: dict[bytes, set[int]] = {}
        if isinstance(node, q.Optional | q.Weighted):
            return (yield from self.term_ids(node.child))
        if isinstance(node, q.And | q.Near | q.Or):
            for child in node.children:
                for name, ids in (yield from self.term_ids(child)).items():
                    found.setdefault(name, set()).update(ids)
        elif isinstance(node, q.Text | q.Phrase):
            terms = [node.term] if isinstance(node, q.Text) else map(q.Term, node.words)
            for term, name in product(terms, node.fields):
                stemmed = isinstance(node, q.Text) and node.stemmed
                place = yield from self._occurrences(self._index.terms[name], (term,), stemmed=stemmed)
                found.setdefault(name, set()).update(place.terms)
                self._memory.add(_TERM_ID_BYTES * len(place.terms))
        return found

    def scores(self, docs: BitMap, scorer: str) -> Steps[Array]:
        """The scores of one slice of the matches, in the order of their ids."""
        if scorer == "DOCSCORE":
            return np.full(len(docs), self._index.definition.score)
        ids, total = ids_in(docs), np.zeros(len(docs))
        if not self._scored:
            return total
        lengths, count, among = self._index.lengths.values.take(ids), len(self._live), ids.tobytes()
        norms = BM25_K1 * (1 - BM25_B) + lengths * (BM25_K1 * BM25_B / self._mean_length)
        for weight, containing, places in self._scored:
            sums = bytearray(8 * len(ids))
            for field, terms, own in places:
                left, packed = (docs & own).to_array().tobytes(), array("I", terms).tobytes()
                while left:
                    left = left[4 * field.terms.count(left, packed, field.field.weight, among, sums) :]
                    yield None
            frequencies = np.frombuffer(sums)
            yield None
            if scorer.startswith("BM25"):
                idf = math.log(1 + (count - containing + 0.5) / (containing + 0.5))
                total += frequencies / (frequencies + norms) * (weight * idf * (BM25_K1 + 1))
            else:
                total += frequencies / np.maximum(lengths, 1e-9) * (weight * math.log2(1 + count / containing))
        return total * self._index.definition.score

    # -- vectors

    def _vector(self, node: q.Knn | q.VectorRange) -> Array:
        try:
            return parse_vector(self._index.vectors[node.field].field, parameter_of(self._parameters, node.parameter))
        except ValueError as error:
            raise CommandError(f"ERR bad parameter '{shown(node.parameter)}': {error}") from None

    def _within_radius(self, node: q.VectorRange, docs: BitMap) -> Steps[BitMap]:
        found, distances = BitMap(), self.distances.setdefault(node.alias, {}) if node.alias else None

        def take(ids: Array, values: Array) -> None:
            near = values <= min(node.radius, 3e38)
            found.update(some := bitmap_of(ids[near]))
            if distances is not None:
                self._memory.add(_DISTANCE_BYTES * len(some))
                distances.update(zip(ids[near].tolist(), values[near].tolist(), strict=True))

        yield from self._index.vectors[node.field].vectors.distances(self._vector(node), docs, take)
        return found

    def nearest(self, knn: q.Knn, docs: BitMap, count: int) -> Steps[list[tuple[int, float]]]:
        """The nearest of `docs`, in that order and with their distances. Raises `CommandError`."""
        vector, count = self._vector(knn), min(count, len(docs))
        self._memory.add(_DISTANCE_BYTES * count)
        ranking = Ranking(self._index.keys, count)

        def take(ids: Array, values: Array) -> None:
            ranking.offer(ids.tobytes(), values.astype(np.float64).tobytes())

        if count:
            vectors = self._index.vectors[knn.field].vectors
            yield from vectors.distances(vector, docs, take, count, 0 if knn.exact else knn.ef_runtime)
        found = yield from ranked(ranking)
        self.distances[knn.alias] = dict(found)
        return found
