"""The large batches that a store's streams have just made, so that a stream behind them need not make them again.

A cache in memory. Thread safety: needs the GIL.
"""

cimport cython
from libc.stdint cimport uint64_t


@cython.final
cdef class RecentBatch:
    # The log from `start` to `end` holds exactly this batch: the changes of `origin` in (`after`, `upto`].
    cdef uint64_t start, end
    cdef uint64_t origin, after, upto
    cdef size_t count, body_bytes
    cdef bytes data


@cython.final
cdef class RecentBatches:
    cdef list batches                   # in log order, without overlap
    cdef size_t size                    # of their data

    cdef add(self, RecentBatch batch)
    # The first batch that starts at or after `position`; None if there is none.
    cdef RecentBatch first_from(self, uint64_t position)
