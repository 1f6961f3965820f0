"""XXH3 (Yann Collet, 2019) with 64 bits, seed 0 and the default secret: the digest of DIGEST and DELEX."""

from libc.stdint cimport uint64_t

from everwrite.util.coding cimport Slice


cdef uint64_t xxh3(Slice data) noexcept nogil
