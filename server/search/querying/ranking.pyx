"""Selects the first documents of an order with a bounded heap."""

cimport cython
from cpython.mem cimport PyMem_Free, PyMem_Malloc
from libc.math cimport INFINITY, isnan
from libc.stdint cimport uint32_t

from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport slice_compare

__all__ = ["Ranking"]


cdef struct Ranked:
    double rank
    uint32_t doc


@cython.final
cdef class Ranking:
    """Keeps the `count` documents with the lowest ranks; NaN comes last.

    Ties go by `keys[doc]`, since ids differ between nodes and a client may page across a failover.
    """

    cdef Ranked* heap       # the last of the order is at the root
    cdef Py_ssize_t size, capacity
    cdef list keys

    def __cinit__(self, list keys not None, size_t count):
        self.keys, self.capacity = keys, count
        self.heap = <Ranked*>PyMem_Malloc((count + 1) * sizeof(Ranked))
        if self.heap == NULL:
            raise MemoryError("out of memory")

    def __dealloc__(self):
        PyMem_Free(self.heap)

    cdef inline bint _follows(self, Ranked one, Ranked other) except -1:
        if isnan(one.rank) != isnan(other.rank):
            return isnan(one.rank) != 0
        if one.rank != other.rank and not isnan(one.rank):
            return one.rank > other.rank
        return slice_compare(bytes_slice(self.keys[one.doc]), bytes_slice(self.keys[other.doc])) > 0

    cdef int _push(self, Ranked item) except -1:
        cdef Py_ssize_t at = self.size
        self.size += 1
        while at and self._follows(item, self.heap[(at - 1) // 2]):
            self.heap[at] = self.heap[(at - 1) // 2]
            at = (at - 1) // 2
        self.heap[at] = item
        return 0

    cdef int _replace_root(self, Ranked item) except -1:
        cdef Py_ssize_t at = 0, child
        while (child := 2 * at + 1) < self.size:
            if child + 1 < self.size and self._follows(self.heap[child + 1], self.heap[child]):
                child += 1
            if not self._follows(self.heap[child], item):
                break
            self.heap[at] = self.heap[child]
            at = child
        self.heap[at] = item
        return 0

    cdef int _offer(self, const uint32_t* docs, const double* ranks, Py_ssize_t count) except -1:
        cdef double bound = INFINITY
        cdef Ranked item
        cdef Py_ssize_t i
        for i in range(count if self.capacity else 0):
            if ranks[i] > bound:
                continue
            item = Ranked(ranks[i], docs[i])
            if self.size < self.capacity:
                self._push(item)
                continue
            if self._follows(self.heap[0], item):
                self._replace_root(item)
            bound = self.heap[0].rank
        return 0

    def offer(self, bytes docs not None, bytes ranks not None):
        """Consider documents (packed uint32) with their ranks (packed doubles)."""
        if len(ranks) != 2 * len(docs):
            raise ValueError("each document needs one rank")
        self._offer(<const uint32_t*><const char*>docs, <const double*><const char*>ranks, len(docs) // 4)

    def pop(self, Py_ssize_t count):
        """Remove up to `count` documents from the end of the order. Returns (document, rank) of each, last first."""
        cdef list found = []
        while self.size and len(found) < count:
            found.append((self.heap[0].doc, self.heap[0].rank))
            self.size -= 1
            self._replace_root(self.heap[self.size])
        return found
