"""Whether a store serves requests, and which exception a status becomes.

Writes are refused for good after a failure, and on a full disk until there is space. Reads continue in both cases:
nothing is merged before the log has room for it, so memory and tables are consistent.
"""

cdef enum Shortage:
    NO_SPACE_TO_FLUSH = 1
    NO_SPACE_TO_COMPACT = 2
    NO_SPACE_FOR_IDENTITY = 4


cdef class ErrorState:
    cdef object path
    cdef int failed                     # sticky Status of a failure after which nothing is served
    cdef int refused                    # Status with which writes are refused while reads go on; 0: they aren't
    cdef bint closed
    cdef bint forked                    # this is the child of a fork, whose parent has the store open
    cdef bint snapshot                  # the store is a read-only view of another one
    cdef object failure                 # the exception after which no write is accepted any more
    cdef int lacking                    # Shortage bits: which work waits for space on the disk
    cdef object shortage                # the newest exception behind those
    cdef double retry_at                # when to try that work again; time.monotonic
    cdef bint log_full                  # the log had no room for the newest write

    cdef int fail(self, int status) noexcept nogil        # stop serving; returns the status
    cdef void remember(self, int status) noexcept nogil   # stop writing, unless the status means a full disk
    # stop_writing, for native callers.
    cdef void stop_for(self, int status) noexcept with gil
    cdef int check(self, int status) except? -1           # the status, or its exception if it is negative
    cdef int check_usable(self) except -1                 # raises after a failure or a close
    cdef int _check_snapshot(self, int status) except? -1
