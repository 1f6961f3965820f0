"""Huge pages for memtables and the block cache, mapped one by one.

The allocator rarely reuses an aligned block of this size, and keeps it when it is freed. The first write to a huge page
takes 0.1 ms on hardware and milliseconds in some virtual machines, so a node has a thread touch a few in advance.

Thread safety: any thread may call these.
"""

cdef enum:
    HUGE_PAGE = 2 << 20


cdef void* huge_page_new() noexcept nogil               # aligned to its size; NULL when out of memory
cdef void huge_page_free(void* page) noexcept nogil
# Whether that thread has fallen behind, so that optional growth should wait.
cdef bint huge_pages_are_scarce() noexcept nogil
# `free` for scratch memory of `size` bytes, which the allocator would keep for the thread that is done with it.
cdef void free_to_system(void* memory, size_t size) noexcept nogil
