"""Descriptors and mappings that the child of a fork gives up. Thread-safe; each call sets errno as the system does."""

ctypedef void* (*Mapper)(int handle, size_t size, bint for_writing) noexcept nogil

cdef int tracked_open(const char* path, int flags) noexcept nogil
cdef int tracked_close(int handle) noexcept nogil
# What `mapper` returns: a mapping of `size` bytes, or NULL.
cdef void* tracked_map(Mapper mapper, int handle, size_t size, bint for_writing) noexcept nogil
cdef void tracked_unmap(void* data, size_t size) noexcept nogil
