"""The inverted and the forward index of one TEXT or TAG field.

The forward index has each document's term ids in order. It gives phrases and term frequencies, and tells which
postings to remove, so a term is gone with its last document.
"""

cimport cython
from cpython.bytes cimport PyBytes_FromStringAndSize
from cpython.list cimport PyList_GET_ITEM
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.string cimport memcmp

from everwrite.server.search.indexing.containers cimport SplitDict, untracked_list
from everwrite.util.prefetch cimport prefetch_line

from array import array

from everwrite.errors import TooLargeError
from everwrite.server.common.util.lazy_module import LazyModule

__all__ = ["FUZZY_LENGTH_MAX", "Terms"]

cdef object _roaring = LazyModule("pyroaring")

cdef enum:
    GAP = 0                     # the id between the values of an array, so that no phrase spans two
    FUZZY_CHARACTERS = 64
    PREFETCHED = 8              # documents
    WORK_PER_STEP = 200_000     # comparisons
    WORK_PER_TERM_MAX = 1 << 24
    # Estimates of what the objects take beside their content.
    TERM_BYTES = 150
    BITMAP_BYTES = 220
    SEQUENCE_BYTES = 48
    OCCURRENCE_BYTES = 7
    SLOT_BYTES = 9              # of an item of a list
    EXPORTED_TERMS = 512
    EXPORTED_BYTES = 1 << 20

FUZZY_LENGTH_MAX = FUZZY_CHARACTERS


cdef bint _within_distance(str word, str term, int most) except -1:
    """Whether the Levenshtein distance is at most `most`."""
    cdef int row[FUZZY_CHARACTERS + 1]
    cdef int j, diagonal, least, size = len(word)
    cdef Py_UCS4 character
    if size > FUZZY_CHARACTERS or not -most <= len(term) - size <= most:
        return False
    for j in range(size + 1):
        row[j] = j
    for character in term:
        diagonal = row[0]
        row[0] = least = diagonal + 1
        for j in range(size):
            diagonal, row[j + 1] = row[j + 1], min(row[j] + 1, row[j + 1] + 1, diagonal + (word[j] != character))
            least = min(least, row[j + 1])
        if least > most:
            return False
    return row[size] <= most


cdef Py_ssize_t _match_wildcards(
    const uint8_t* pattern, Py_ssize_t pattern_size, const uint8_t* term, Py_ssize_t size, bint* matches
) noexcept nogil:
    """Returns the work done, and gives up beyond `WORK_PER_TERM_MAX`. Unlike in a key pattern, `?` is a character."""
    cdef Py_ssize_t p = 0, t = 0, star = 0, resume = 0, work = 0, escaped
    while t < size and not (star and star == pattern_size) and work <= WORK_PER_TERM_MAX:
        work += 1
        escaped = p + 1 < pattern_size and pattern[p] == c'\\'
        if p < pattern_size and pattern[p] == c'*':
            p += 1
            star, resume = p, t
        elif p < pattern_size and pattern[p] == c'?':
            p, t = p + 1, t + 1
            while t < size and term[t] & 0xC0 == 0x80:
                t, work = t + 1, work + 1
        elif p < pattern_size and pattern[p + escaped] == term[t]:
            p, t = p + 1 + escaped, t + 1
        elif star:
            resume += 1
            p, t = star, resume
        else:
            break
    while t == size and p < pattern_size and pattern[p] == c'*':
        p += 1
    matches[0] = p == pattern_size and (t == size or (star and star == pattern_size))
    return work


cdef inline const uint32_t* _ids_in(bytes packed) noexcept:
    return <const uint32_t*><const char*>packed


cdef inline bint _is_among(uint32_t term, const uint32_t* ascending, Py_ssize_t count) noexcept nogil:
    while count > 1:
        ascending += count // 2 if ascending[count // 2] <= term else 0
        count -= count // 2
    return ascending[0] == term


cdef inline uint32_t _count_of(uint32_t term, const uint32_t* sequence, Py_ssize_t size) noexcept nogil:
    # Four sums, which the compiler keeps in one vector register.
    cdef uint32_t sums[4]
    cdef Py_ssize_t lane
    for lane in range(4):
        sums[lane] = 0
    while size >= 4:
        for lane in range(4):
            sums[lane] += sequence[lane] == term
        sequence, size = sequence + 4, size - 4
    cdef uint32_t count = sums[0] + sums[1] + sums[2] + sums[3]
    for lane in range(size):
        count += sequence[lane] == term
    return count


cdef inline void _prefetch_sequence(list sequences, uint32_t doc) noexcept:
    cdef int line
    for line in range(4):
        prefetch_line(<const char*>PyList_GET_ITEM(sequences, doc) + 64 * line)


cdef Py_ssize_t _count(
    list sequences, const uint32_t* docs, Py_ssize_t doc_count, const uint32_t* terms, Py_ssize_t term_count,
    double weight, const uint32_t* among, Py_ssize_t among_count, double* sums,
) except -1:
    cdef Py_ssize_t i, size, done = 0, work = 0, at = 0
    cdef const uint32_t* sequence
    cdef uint32_t count, first = terms[0]
    cdef bytes packed
    while done < doc_count and work < WORK_PER_STEP:
        if done + PREFETCHED < doc_count:
            _prefetch_sequence(sequences, docs[done + PREFETCHED])
        packed, count = sequences[docs[done]], 0
        sequence, size = _ids_in(packed), len(packed) // 4
        if term_count == 1:
            count = _count_of(first, sequence, size)
        else:
            for i in range(size):
                count += _is_among(sequence[i], terms, term_count)
        while at + 1 < among_count and among[at] < docs[done]:
            at += 1
        sums[at] += weight * count
        work += 16 + size
        done += 1
    return done


@cython.final
@cython.no_gc
cdef class Terms:
    """One field's index. `stem(word)` groups the forms of a word; None: no stemming. `size_bytes` is an estimate.

    Methods that take `docs` expect the ids of documents that have terms, as packed uint32. They stop after a bounded
    amount of work, and return how many documents they have handled.
    """

    cdef SplitDict ids      # by term
    cdef list names         # by id; None: the id is free
    cdef list postings      # by id: a document, or a bitmap of them
    cdef list free_ids
    cdef readonly list sequences    # by document: packed ids, or None
    cdef SplitDict forms    # by stem: the packed ids of the terms that differ from it
    cdef object stem, bitmap
    cdef readonly Py_ssize_t size_bytes, occurrences

    def __cinit__(self, stem=None):
        self.ids, self.forms, self.stem, self.bitmap = SplitDict(), SplitDict(), stem, _roaring.BitMap
        self.names, self.postings, self.free_ids, self.sequences = [untracked_list() for _ in range(4)]
        self.names.append(None)
        self.postings.append(None)

    def __len__(self):
        return len(self.ids)

    @property
    def slot_bytes(self):
        """The memory of its lists, which removals do not free."""
        return SLOT_BYTES * (len(self.sequences) + 2 * len(self.names)) + 40 * len(self.free_ids)

    def containers(self):
        """The lists and dicts that grow with it. Once they are changed, it must not be used."""
        return [self.names, self.postings, self.free_ids, self.sequences, *self.ids.parts, *self.forms.parts]

    def add(self, doc, list terms not None):
        """Index the terms of a document that has none. None among them separates two values."""
        cdef bytes packed = PyBytes_FromStringAndSize(NULL, 4 * len(terms))
        cdef uint32_t* sequence = <uint32_t*>_ids_in(packed)
        cdef Py_ssize_t i
        for i, term in enumerate(terms):
            if term is None:
                sequence[i] = GAP
            elif (known := self.ids.get(term)) is None:
                sequence[i] = self._define(term, doc)
            else:
                sequence[i] = known
                posting = self.postings[sequence[i]]
                if type(posting) is not int:
                    posting.add(doc)
                elif posting != doc:
                    self.postings[sequence[i]] = self.bitmap((posting, doc))
                    self.size_bytes += BITMAP_BYTES
        while len(self.sequences) <= doc:
            self.sequences.append(None)
        self.sequences[doc] = packed
        self.occurrences += len(terms)
        self.size_bytes += SEQUENCE_BYTES + OCCURRENCE_BYTES * len(terms)

    def remove(self, doc):
        """Remove the terms of a document, if it has any."""
        cdef bytes packed = self.sequences[doc] if doc < len(self.sequences) else None
        cdef uint32_t term
        if packed is None:
            return
        self.sequences[doc] = None
        self.occurrences -= len(packed) // 4
        self.size_bytes -= SEQUENCE_BYTES + OCCURRENCE_BYTES * (len(packed) // 4)
        for term in _ids_in(packed)[: len(packed) // 4]:
            posting = self.postings[term]
            if posting is None:
                continue
            if type(posting) is not int:
                posting.discard(doc)
                if posting:
                    continue
                self.size_bytes -= BITMAP_BYTES
            self._forget(term)

    cdef uint32_t _define(self, bytes name, doc) except 0:
        term = self.free_ids.pop() if self.free_ids else len(self.names)
        if term == len(self.names):
            self.names.append(None)
            self.postings.append(None)
        self._name(term, name, doc)
        return term

    cdef _name(self, term, bytes name, posting):
        self.ids[name], self.names[term], self.postings[term] = term, name, posting
        self.size_bytes += TERM_BYTES + len(name)
        if self.stem is not None and (stem := self.stem(name)) != name:
            self.forms[stem] = (self.forms.get(stem) or b"") + array("I", [term]).tobytes()
            self.size_bytes += TERM_BYTES

    cdef _forget(self, uint32_t term):
        name = self.names[term]
        self.free_ids.append(self.ids.pop(name))
        self.names[term] = self.postings[term] = None
        self.size_bytes -= TERM_BYTES + len(name)
        if self.stem is not None and (stem := self.stem(name)) != name:
            self.size_bytes -= TERM_BYTES
            if others := [each for each in array("I", self.forms.pop(stem)) if each != term]:
                self.forms[stem] = array("I", others).tobytes()

    def export_terms(self, Py_ssize_t start, docs):
        """For some ids from `start` on: the name and the posting among `docs`, or None. Empty at the end."""
        cdef list found = []
        cdef Py_ssize_t term, size = 0
        for term in range(start, min(start + EXPORTED_TERMS, len(self.names))):
            posting = self.postings[term]
            if posting is None or type(posting) is int:
                posting = posting if posting is not None and posting in docs else None
            else:
                posting = posting & docs
                size += 2 * len(posting)
                posting = posting.serialize() if posting else None
            found.append(None if posting is None else (self.names[term], posting))
            if (size := size + len(self.names[term] or b"")) > EXPORTED_BYTES:
                break
        return found

    def restore_terms(self, list exported not None):
        """Append the results of `export_terms`, in order from the id 1."""
        for item in exported:
            term = len(self.names)
            self.names.append(None)
            self.postings.append(None)
            if item is None:
                self.free_ids.append(term)
                continue
            name, posting = item
            if type(posting) is not int:
                posting = self.bitmap.deserialize(posting)
                self.size_bytes += BITMAP_BYTES
            self._name(term, name, posting)

    def restore_sequences(self, list exported not None):
        """Append items of another instance's `sequences`, whose terms it has restored."""
        cdef bytes packed
        for packed in exported:
            if packed is not None:
                self.occurrences += len(packed) // 4
                self.size_bytes += SEQUENCE_BYTES + OCCURRENCE_BYTES * (len(packed) // 4)
        self.sequences += exported

    def find(self, bytes word not None, bytes stem):
        """The ids of a word and, unless its `stem` is None or the field has no stemming, of the words with that."""
        cdef set found = {self.ids.get(word)}
        cdef bytes forms
        if stem is not None and self.stem is not None:
            found.add(self.ids.get(stem))
            forms = self.forms.get(stem) or b""
            for at in range(len(forms) // 4):
                found.add(_ids_in(forms)[at])
        found.discard(None)
        return sorted(found)

    def names_of(self, terms):
        """The terms with these ids; None for a free one."""
        return [self.names[term] for term in terms]

    def names_among(self, Py_ssize_t start, docs):
        """Some terms of `docs` from the id `start` on; and the next start, or 0 at the end."""
        cdef list found = []
        cdef Py_ssize_t term, end = min(start + EXPORTED_TERMS, len(self.names))
        for term in range(start, end):
            posting = self.postings[term]
            if posting is not None and (posting in docs if type(posting) is int else posting.intersect(docs)):
                found.append(self.names[term])
        return found, end if end < len(self.names) else 0

    def first_terms(self, bytes docs not None):
        """The first term of each of these documents, or None."""
        cdef list found = []
        cdef bytes packed
        cdef Py_ssize_t at, doc, count = len(docs) // 4
        for at in range(count):
            if at + PREFETCHED < count and _ids_in(docs)[at + PREFETCHED] < len(self.sequences):
                prefetch_line(<const char*>PyList_GET_ITEM(self.sequences, _ids_in(docs)[at + PREFETCHED]))
            doc = _ids_in(docs)[at]
            packed = self.sequences[doc] if doc < len(self.sequences) else None
            found.append(self.names[_ids_in(packed)[0]] if packed else None)
        return found

    def expand(self, bytes text not None, int distance, Py_ssize_t start):
        """The ids from `start` on of terms within a Levenshtein `distance` of a word or, with 0, that match a glob.

        Also returns the next start, or 0 at the end. Raises `TooLargeError`.
        """
        cdef str word = text.decode("utf-8", "replace")
        cdef uint64_t work = 0
        cdef list found = []
        cdef bytes name
        cdef bint matches = False
        cdef Py_ssize_t spent
        while start < len(self.names) and work < WORK_PER_STEP:
            name = self.names[start]
            work += 64 if distance else 8
            if name is None or (distance and len(name) > 8 * FUZZY_CHARACTERS):
                matches = False
            elif distance:
                matches = _within_distance(word, name.decode("utf-8", "replace"), distance)
            elif (spent := _match_wildcards(text, len(text), name, len(name), &matches)) > WORK_PER_TERM_MAX:
                raise TooLargeError(f"a wildcard pattern takes too long on a term of {len(name)} bytes: shorten it")
            else:
                work += spent
            if matches:
                found.append(start)
            start += 1
        return found, start if start < len(self.names) else 0

    def unite(self, list terms not None, into):
        """Add the documents that have any of these term ids to a bitmap."""
        for term in terms:
            posting = self.postings[term]
            if type(posting) is int:
                into.add(posting)
            elif posting is not None:
                into |= posting

    def with_phrase(self, bytes docs not None, list terms not None, into):
        """Add those of `docs` to a bitmap that have these term ids in a row."""
        cdef bytes packed, phrase = array("I", terms).tobytes()
        cdef Py_ssize_t at, done = 0, work = 0
        cdef const uint32_t* sequence
        cdef uint32_t first = terms[0]
        while done < len(docs) // 4 and work < WORK_PER_STEP:
            if done + PREFETCHED < len(docs) // 4:
                _prefetch_sequence(self.sequences, _ids_in(docs)[done + PREFETCHED])
            packed = self.sequences[_ids_in(docs)[done]]
            sequence = _ids_in(packed)
            work += 32 + len(packed) // 4
            for at in range(len(packed) // 4 - len(terms) + 1):
                if sequence[at] == first and memcmp(sequence + at, _ids_in(phrase), len(phrase)) == 0:
                    into.add(_ids_in(docs)[done])
                    break
            done += 1
        return done

    def count(self, bytes docs not None, bytes terms not None, double weight, bytes among not None, bytearray sums):
        """Add `weight` to a document's sum for each time that it has one of the packed, ascending term ids.

        `sums` has a double for each of the documents `among`, which include `docs`; both are ascending.
        """
        if not terms or len(sums) != 2 * len(among):
            raise ValueError("there must be a term, and one sum for each document")
        return _count(
            self.sequences, _ids_in(docs), len(docs) // 4, _ids_in(terms), len(terms) // 4, weight,
            _ids_in(among), len(among) // 4, <double*><char*>sums,
        )
