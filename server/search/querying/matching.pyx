"""Evaluates a query's tree on a snapshot of an index."""

cimport cython

from array import array
from itertools import product

import numpy as np
from pyroaring import BitMap

from everwrite.server.commands.resp.arguments import CommandError, shown
from everwrite.server.search.indexing.columns import bitmap_of, slices_of
from everwrite.server.search.indexing.fields import meters_between, stemmer_of
from everwrite.server.search.indexing.vectors import parse_vector
from everwrite.server.search.querying import query as q
from everwrite.server.search.querying.proximity import are_near
from everwrite.server.search.querying.ranking import Ranking
from everwrite.server.search.querying.scoring import Scorer
from everwrite.server.search.schema.words import parameter_of

__all__ = ["Matcher", "ranked"]

# Within an intersection, filters that visit each candidate run last.
cdef dict _COSTS = {q.Tags: 0, q.Text: 0, q.Missing: 0, q.Range: 2, q.Circle: 3, q.VectorRange: 4}

cdef enum:
    POSTINGS_PER_STEP = 256
    DISTANCE_BYTES = 100
    TERM_ID_BYTES = 100


@cython.final
cdef class Occurrences:
    """The ascending ids that a word has in a field, and the documents with one of them."""

    cdef object field, docs
    cdef list terms


cdef Occurrences _occurrences_of(field, list terms):
    cdef Occurrences found = Occurrences.__new__(Occurrences)
    found.field, found.terms, found.docs = field, terms, BitMap()
    if terms:
        field.terms.unite(terms, found.docs)
    return found


def _test_of(node):
    """The vectorized test of a `Range` or a `Circle`."""
    if type(node) is q.Range:
        return lambda values: (values >= node.low) & (values <= node.high)
    return lambda points: meters_between(points, node.longitude, node.latitude) <= node.meters


def _cost_of(node):
    return _COSTS.get(type(node), 1)


def ranked(ranking):
    """Empty a ranking into a list of (document, rank), best first."""
    found = []
    while True:
        some = ranking.pop(2048)
        found += some
        if len(some) < 2048:
            found.reverse()
            return found
        yield None


@cython.final
cdef class Matcher:
    """Runs one query on the documents `live`. `distances` gets those of vectors, by alias and document.

    `scorer` gets the words that count. Methods that yield are `Steps`.
    """

    cdef object _index, _live, _parameters, _memory, _stem
    cdef readonly object scorer
    cdef readonly dict distances

    def __init__(self, index, live, options, memory):
        self._stem = stemmer_of(options.language or index.definition.language)
        self._index, self._live, self._parameters, self._memory = index, live, options.parameters, memory
        self.scorer, self.distances = Scorer(index, len(live), options.scorer), {}

    def match(self, node, docs, double weight=1.0):
        """Those of `docs` that match; perhaps the same object. `weight` multiplies scores. Raises `CommandError`."""
        cdef Occurrences place
        index, kind = self._index, type(node)
        if kind is q.Text:
            places = []
            for name in node.fields:
                if (place := self._exact(index.terms[name], node.term, node.stemmed)) is None:
                    place = yield from self._expanded(index.terms[name], node.term)
                places.append(place)
                yield None
            return self._note_word(places, docs, weight)
        if kind is q.And:
            for child in sorted(node.children, key=_cost_of):
                docs = yield from self.match(child, docs, weight)
            return docs
        if kind is q.Tags:
            found, field = None, index.terms[node.field]
            for term in node.terms:
                if (place := self._exact(field, term, False)) is None:
                    place = yield from self._expanded(field, term)
                if found is None:
                    found = place.docs
                else:
                    found |= place.docs
                yield None
            return docs & found
        if kind is q.Or:
            found, branches = BitMap(), []
            for child in node.children:
                branches.append(self.scorer.mark())
                found |= yield from self.match(child, docs, weight)
            self.scorer.unite(branches)
            return found
        if kind is q.Range or kind is q.Circle:
            if b"NOINDEX" in index.fields[node.field].field.flags:
                return BitMap()
            return (yield from index.numbers[node.field].select(docs, _test_of(node)))
        if kind is q.Phrase:
            return (yield from self._phrase(node, docs, weight))
        if kind is q.Near:
            return (yield from self._near(node, docs, weight))
        if kind is q.Not:
            return docs - (yield from self.match(node.child, docs, 0.0))
        if kind is q.Optional:
            yield from self.match(node.child, docs, weight)
            return docs
        if kind is q.Weighted:
            return (yield from self.match(node.child, docs, min(weight * node.weight, 1e100)))
        if kind is q.VectorRange:
            return (yield from self._within_radius(node, docs))
        return docs - index.fields[node.field].present

    # -- text

    cdef Occurrences _exact(self, field, term, bint stemmed):
        """None if the term is a pattern, or fuzzy."""
        text, glob, distance = term
        if glob or distance:
            return None
        return _occurrences_of(field, field.terms.find(text, self._stem(text) if stemmed else None))

    def _expanded(self, field, term):
        cdef Occurrences place = _occurrences_of(field, [])
        start = 1
        while start:
            more, start = field.terms.expand(term.text, term.distance, start)
            place.terms += more
            yield None
        for at in range(0, len(place.terms), POSTINGS_PER_STEP):
            field.terms.unite(place.terms[at : at + POSTINGS_PER_STEP], place.docs)
            yield None
        return place

    cdef _note_word(self, list places, docs, double weight):
        """Those of `docs` that have a word, which from now on adds to their scores."""
        cdef Occurrences place
        bitmaps = [(<Occurrences>each).docs for each in places]
        anywhere = bitmaps[0] if len(bitmaps) == 1 else BitMap().union(*bitmaps)
        found = docs & anywhere
        if found and weight:
            counted = []
            for place in places:
                if own := found if len(places) == 1 else found & place.docs:
                    counted.append((place.field, array("I", place.terms).tobytes(), own))
                    self._memory.add(own.__sizeof__() + 40 * len(place.terms))
            containing = len(found) if docs is self._live else anywhere.intersection_cardinality(self._live)
            self.scorer.add_word(weight, containing, counted)
        return found

    def _phrase(self, node, docs, double weight):
        cdef Occurrences place
        found, fields = BitMap(), [self._index.terms[name] for name in node.fields]
        for field in fields:
            candidates, ids = docs, []
            for word in node.words:
                place = _occurrences_of(field, field.terms.find(word, None))
                candidates = candidates & place.docs
                ids += place.terms
                yield None
            if len(ids) == 1:
                found |= candidates
                continue
            for some in slices_of(candidates):
                left = some.to_array().tobytes()
                while left:
                    left = left[4 * field.terms.with_phrase(left, ids, found) :]
                    yield None
        for word in node.words if found and weight else ():
            places = []
            for field in fields:
                places.append(_occurrences_of(field, field.terms.find(word, None)))
                yield None
            self._note_word(places, found, weight)
        return found

    def _near(self, node, docs, weight):
        candidates = yield from self.match(q.And(node.children), docs, weight)
        found, words = BitMap(), []
        for child in filter(q.is_word, node.children):
            own = yield from self.term_ids(child)
            words.append(own)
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

    def term_ids(self, node):
        """By TEXT field, the ids of the terms that a tree looks for. Those under a negation do not count."""
        cdef Occurrences place
        found = {}
        if isinstance(node, (q.Optional, q.Weighted)):
            return (yield from self.term_ids(node.child))
        if isinstance(node, (q.And, q.Near, q.Or)):
            for child in node.children:
                own = yield from self.term_ids(child)
                for name, ids in own.items():
                    found.setdefault(name, set()).update(ids)
        elif isinstance(node, (q.Text, q.Phrase)):
            terms = [node.term] if isinstance(node, q.Text) else map(q.Term, node.words)
            for term, name in product(terms, node.fields):
                field = self._index.terms[name]
                if (place := self._exact(field, term, isinstance(node, q.Text) and node.stemmed)) is None:
                    place = yield from self._expanded(field, term)
                found.setdefault(name, set()).update(place.terms)
                self._memory.add(TERM_ID_BYTES * len(place.terms))
                yield None
        return found

    # -- vectors

    def _vector(self, node):
        try:
            return parse_vector(self._index.vectors[node.field].field, parameter_of(self._parameters, node.parameter))
        except ValueError as error:
            raise CommandError(f"ERR bad parameter '{shown(node.parameter)}': {error}") from None

    def _within_radius(self, node, docs):
        found, distances = BitMap(), self.distances.setdefault(node.alias, {}) if node.alias else None

        def take(ids, values):
            near = values <= min(node.radius, 3e38)
            some = bitmap_of(ids[near])
            found.update(some)
            if distances is not None:
                self._memory.add(DISTANCE_BYTES * len(some))
                distances.update(zip(ids[near].tolist(), values[near].tolist(), strict=True))

        yield from self._index.vectors[node.field].vectors.distances(self._vector(node), docs, take)
        return found

    def nearest(self, knn, docs, count):
        """The nearest of `docs`, in that order and with their distances. Raises `CommandError`."""
        vector, count = self._vector(knn), min(count, len(docs))
        self._memory.add(DISTANCE_BYTES * count)
        ranking = Ranking(self._index.keys, count)

        if count:
            vectors = self._index.vectors[knn.field].vectors
            yield from vectors.distances(vector, docs, ranking.offer, count, 0 if knn.exact else knn.ef_runtime)
        found = yield from ranked(ranking)
        self.distances[knn.alias] = dict(found)
        return found
