"""Scores the matches of a query by the words that they contain."""

cimport cython
from cpython.buffer cimport PyBUF_ND, PyBuffer_Release, PyObject_GetBuffer
from libc.math cimport fmax, log, log2
from libc.stdint cimport uint32_t

__all__ = ["Scorer"]

cdef double BM25_K1 = 1.2, BM25_B = 0.75

cdef enum Formula:
    FORMULA_BM25
    FORMULA_TFIDF
    FORMULA_DISMAX
    FORMULA_DOCSCORE

cdef dict _FORMULAS = {
    "BM25STD": FORMULA_BM25, "BM25": FORMULA_BM25, "TFIDF": FORMULA_TFIDF, "TFIDF.DOCNORM": FORMULA_TFIDF,
    "DISMAX": FORMULA_DISMAX, "DOCSCORE": FORMULA_DOCSCORE,
}


cdef inline double* _doubles_in(bytearray packed) noexcept:
    return <double*><char*>packed


cdef void _add_best(double* totals, double* best, Py_ssize_t count) noexcept nogil:
    cdef Py_ssize_t i
    for i in range(count):
        totals[i] += best[i]


cdef void _keep_best(double* best, const double* scores, Py_ssize_t count) noexcept nogil:
    cdef Py_ssize_t i
    for i in range(count):
        best[i] = fmax(best[i], scores[i])


@cython.final
cdef class Scorer:
    """Scores by the formula `name`, in an index with `count` live documents."""

    cdef object index
    cdef Formula formula
    cdef double count, mean_length, factor
    # Their scores add up. A tuple is a word: its factor and its places. A list is a union, of such lists.
    cdef list parts

    def __init__(self, index, Py_ssize_t count, str name not None):
        self.index, self.count, self.formula, self.parts = index, count, _FORMULAS[name], []
        self.mean_length = fmax(index.total_length, 1e-9) / max(count, 1)
        self.factor = 1 if self.formula == FORMULA_DISMAX else index.definition.score

    @property
    def has_words(self):
        """Whether the scores of matches can differ."""
        return len(self.parts) != 0

    def add_word(self, double weight, double containing, list places not None):
        """Count a word that is in so many documents. Each place is a field, packed term ids, and their documents."""
        if self.formula == FORMULA_BM25:
            weight *= log(1 + (self.count - containing + 0.5) / (containing + 0.5)) * (BM25_K1 + 1)
        elif self.formula == FORMULA_TFIDF:
            weight *= log2(1 + self.count / containing)
        self.parts.append((weight, places))

    def mark(self):
        """Where the words of the next branch of a union begin."""
        return len(self.parts)

    def unite(self, list marks not None):
        """End a union with these marks. DISMAX counts only its best branch."""
        if self.formula == FORMULA_DISMAX and marks and len(self.parts) > marks[0]:
            branches = [self.parts[start:end] for start, end in zip(marks, [*marks[1:], len(self.parts)])]
            self.parts[marks[0] :] = [[each for each in branches if each]]

    def scores(self, docs, ids):
        """`Steps` to the scores of one slice of the matches, as doubles in the order of the array of its `ids`."""
        cdef bytes among = ids.tobytes()
        cdef bytearray totals = bytearray(2 * len(among))
        if self.formula != FORMULA_DOCSCORE and self.parts:
            yield from self._add_parts(self.parts, docs, among, totals)
        self._scale(_doubles_in(totals), len(among) // 4)
        return memoryview(totals).cast("d")

    cdef void _scale(self, double* totals, Py_ssize_t count) noexcept:
        cdef Py_ssize_t i
        for i in range(count):
            totals[i] = self.factor if self.formula == FORMULA_DOCSCORE else totals[i] * self.factor

    def _add_parts(self, list parts, docs, bytes among, bytearray totals):
        cdef bytearray own, sums = bytearray(len(totals))
        for part in parts:
            if type(part) is list:
                best = bytearray(len(totals))
                for branch in part:
                    own = bytearray(len(totals))
                    yield from self._add_parts(branch, docs, among, own)
                    _keep_best(_doubles_in(best), _doubles_in(own), len(among) // 4)
                _add_best(_doubles_in(totals), _doubles_in(best), len(among) // 4)
                continue
            for field, terms, containing in part[1]:
                left = (docs & containing).to_array().tobytes()
                while left:
                    left = left[4 * field.terms.count(left, terms, field.field.weight, among, sums) :]
                    yield None
            self._add_word(part[0], among, _doubles_in(sums), _doubles_in(totals))
            yield None

    cdef int _add_word(self, double factor, bytes among, double* frequencies, double* totals) except -1:
        """Also resets the `frequencies`."""
        cdef const uint32_t* ids = <const uint32_t*><const char*>among
        cdef double length, base = BM25_K1 * (1 - BM25_B), slope = BM25_K1 * BM25_B / self.mean_length
        cdef Py_buffer lengths
        cdef Py_ssize_t i
        PyObject_GetBuffer(self.index.lengths.values, &lengths, PyBUF_ND)
        for i in range(len(among) // 4):
            if frequencies[i] == 0:
                continue
            length = (<double*>lengths.buf)[ids[i]]
            if self.formula == FORMULA_BM25:
                totals[i] += factor * frequencies[i] / (frequencies[i] + base + slope * length)
            elif self.formula == FORMULA_TFIDF:
                totals[i] += factor * frequencies[i] / fmax(length, 1e-9)
            else:
                totals[i] += factor * frequencies[i]
            frequencies[i] = 0
        PyBuffer_Release(&lengths)
        return 0
