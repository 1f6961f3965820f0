"""A received batch, decompressed and validated. That needs no store, so another thread can do it."""

cimport cython
from libc.stdint cimport uint8_t, uint64_t

from everwrite.crdt.batch cimport Batch
from everwrite.crdt.clock cimport Vector


@cython.final
cdef class DecodedBatch:
    cdef bytes data
    cdef Batch envelope                 # None until `decode` has succeeded
    cdef uint64_t newest                # timestamp in its body
    cdef bint has_parts
    cdef dict requires                  # of a record: its dependencies. The envelope keeps only the marker's span
    cdef Vector applied                 # of the store, at some earlier time; empty: unknown
    cdef bint is_independent            # it depends on no update beyond `applied`
    cdef bint is_loaded                 # a `BatchLoad` has read the blocks for its merges

    # Raises ProtocolError, TooLargeError and FormatError.
    cdef int decode(self) except -1


# Decode all of a batch's body without touching anything; *newest becomes its newest timestamp.
cdef int validate_batch(int states, const uint8_t* data, size_t size, uint64_t count, uint64_t* newest) noexcept nogil
cdef bint is_claim_batch(Batch envelope) noexcept
cdef bint is_record_batch(Batch envelope) noexcept
