"""Batches that streams share; see recent_batches.pxd."""

cimport cython
from libc.stdint cimport uint64_t

cdef enum:
    BATCHES_MAX = 64
    BYTES_MAX = 2 << 20


@cython.final
cdef class RecentBatch:
    """An encoded batch and its place in the log."""


@cython.final
cdef class RecentBatches:
    """The newest batches of one log."""

    def __cinit__(self):
        self.batches = []

    cdef add(self, RecentBatch batch):
        if self.batches and batch.start < (<RecentBatch>self.batches[len(self.batches) - 1]).end:
            return
        self.batches.append(batch)
        self.size += len(batch.data)
        while len(self.batches) > BATCHES_MAX or self.size > BYTES_MAX:
            self.size -= len((<RecentBatch>self.batches.pop(0)).data)

    cdef RecentBatch first_from(self, uint64_t position):
        cdef RecentBatch batch, found = None
        for batch in reversed(self.batches):
            if batch.start < position:
                break
            found = batch
        return found
