"""A thread that decompresses and validates large batches, so that the event loop only has to apply them.

While batches need blocks from the disk, it takes those of any size, and also waits for their blocks.

Thread safety: the methods are for the event loop.
"""

cimport cython

from everwrite.replica.receiving.decoded_batch cimport DecodedBatch
from everwrite.replica.store cimport Store


@cython.final
cdef class Decoding:
    cdef object connection, message     # a number, and its `Batch`
    cdef DecodedBatch batch
    cdef bint loads_blocks
    cdef bint is_done                   # also after an error, which the store then finds again


@cython.final
cdef class BatchDecoder:
    cdef Store store
    cdef int descriptor
    cdef object thread, waiting
    cdef list finished
    cdef int loads_left                 # batches whose blocks it will load, unless one of them needs the disk again

    cdef bint expects_disk_reads(self) noexcept
    cdef Decoding submit(self, connection, message)
    cdef list take_finished(self)       # the connections of the decodings that have ended since the last call
    cdef void offer(self, Decoding decoding) noexcept   # to the store, for its next batch; None withdraws it
    cdef close(self)
