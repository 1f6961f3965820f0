"""Selects the first documents of an order with a bounded heap."""

cimport cython
from cpython.buffer cimport PyBUF_ND, PyBuffer_Release, PyObject_GetBuffer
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
    It ignores the documents whose key is not above `after`.
    """

    cdef Ranked* heap       # the last of the order is at the root
    cdef Py_ssize_t size, capacity
    cdef list keys
    cdef bytes after

    def __cinit__(self, list keys not None, size_t count, bytes after=None):
        self.keys, self.capacity, self.after = keys, count, after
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

    cdef int _offer(
        self, const uint32_t* docs, Py_ssize_t count, const Py_buffer* values, bint by_document, double sign
    ) except -1:
        cdef double rank, bound = self.heap[0].rank if 0 < self.capacity == self.size else INFINITY
        cdef Ranked item
        cdef Py_ssize_t i, at, length = values.len // values.itemsize
        for i in range(count if self.capacity else 0):
            at = docs[i] if by_document else i
            if at >= length:
                raise IndexError("each document needs a value")
            rank = sign * ((<float*>values.buf)[at] if values.itemsize == 4 else (<double*>values.buf)[at])
            if rank > bound:
                continue
            if self.after is not None and slice_compare(bytes_slice(self.keys[docs[i]]), bytes_slice(self.after)) <= 0:
                continue
            item = Ranked(rank, docs[i])
            if self.size < self.capacity:
                self._push(item)
                continue
            if self._follows(self.heap[0], item):
                self._replace_root(item)
            bound = self.heap[0].rank
        return 0

    def offer(self, docs, values, bint descending=False, bint by_document=False):
        """Consider an array of uint32 ids. Their ranks are `values`, negated if `descending`.

        That is an array of floats or doubles: one for each id, or with `by_document` a column.
        """
        cdef Py_buffer ids, numbers
        PyObject_GetBuffer(docs, &ids, PyBUF_ND)
        try:
            PyObject_GetBuffer(values, &numbers, PyBUF_ND)
            try:
                if ids.itemsize != 4 or numbers.itemsize not in (4, 8):
                    raise TypeError("the ids must be uint32, and the values floats or doubles")
                self._offer(<const uint32_t*>ids.buf, ids.len // 4, &numbers, by_document, -1 if descending else 1)
            finally:
                PyBuffer_Release(&numbers)
        finally:
            PyBuffer_Release(&ids)

    def pop(self, Py_ssize_t count):
        """Remove up to `count` documents from the end of the order. Returns (document, rank) of each, last first."""
        cdef list found = []
        while self.size and len(found) < count:
            found.append((self.heap[0].doc, self.heap[0].rank))
            self.size -= 1
            self._replace_root(self.heap[self.size])
        return found
