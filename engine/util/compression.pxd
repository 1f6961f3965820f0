"""zstd without the GIL, from the library inside the `zstandard` package."""

from libc.stdint cimport uint8_t

from everwrite.util.coding cimport Buffer, Slice


cdef class Zstd:
    # Thread safety: one thread at a time.
    cdef int level
    cdef void* compressing             # the library's contexts, made when first needed
    cdef void* decompressing

    # Appends one frame that holds `raw`. OK or ERR_MEMORY.
    cdef int compress(self, Slice raw, Buffer* into) noexcept nogil
    # Fills exactly `size` bytes. ERR_DECODE: the frame is damaged, or holds another number of bytes.
    cdef int decompress(self, Slice frame, uint8_t* into, size_t size) noexcept nogil
