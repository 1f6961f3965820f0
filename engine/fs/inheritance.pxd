"""A registry of the engine's descriptors and mappings, which the child of a fork gives up. Thread-safe."""

cdef void track_descriptor(int handle) noexcept nogil
cdef void track_mapping(const void* data, size_t size) noexcept nogil
# Call these before close() and munmap(): afterwards the number or address may be another thread's.
cdef void untrack_descriptor(int handle) noexcept nogil
cdef void untrack_mapping(const void* data) noexcept nogil
