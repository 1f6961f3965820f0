"""A run: sorted fingerprints of one width, in Elias-Fano coding. docs/internals/formats/bloom.md has the bytes.

Vigna, Quasi-succinct indices (2013). A run whose size fits is safe to read, whatever its bits are.
"""

from libc.stdint cimport uint64_t

from everwrite.util.coding cimport Buffer, Slice


cdef enum:
    WIDTH_MIN = 10
    WIDTH_MAX = 63
    RUN_COUNT_MAX = 1 << 22
    RUN_REPEATS = 128       # a flag beside the width


cdef struct FingerprintRun:
    int width               # bits of a fingerprint
    int low_width           # of which so many are stored as they are
    bint repeats            # the filter had these fingerprints already; see filters.pxd
    size_t count
    size_t high_bits        # the length of the unary code of the others, with which `bits` begins
    Slice bits


cdef bint fingerprints_open(Slice value, FingerprintRun* run) noexcept nogil    # False: it is no run
cdef bint fingerprints_have(const FingerprintRun* run, uint64_t fingerprint) noexcept nogil
# Write them in order, and return how many: at most `run.count`.
cdef size_t fingerprints_decode(const FingerprintRun* run, uint64_t* into) noexcept nogil
# Append a run of at least one, which are sorted and distinct. OK or ERR_MEMORY.
cdef int fingerprints_encode(
    const uint64_t* fingerprints, size_t count, int width, bint repeats, Buffer* into
) noexcept nogil
