"""Native services under trio; see native_loop.pyx."""


cdef enum Served:
    SERVED_LITTLE = 0                   # housekeeping, after which nothing is expected soon
    SERVED_REQUESTS = 1                 # more is likely to follow
    SERVED_PAUSED = 2                   # nothing: it has to be tried again later


cdef class Service:
    cdef readonly int descriptor        # readable while there is work; -1 once closed
    cdef bint paused

    # Do a bounded amount of work; the descriptor stays readable if more is left. Returns a `Served`.
    cdef int serve(self) except -1
