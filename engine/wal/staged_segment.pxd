"""A segment whose frames are written ahead in steps, and then appended to the log at once, whatever their size.

Frame headers depend on the position, so only `splice` writes them. Until then the rest of their sectors stays zero too,
which lets recovery take a crash during the splice for a torn tail.

Thread safety: `splice` is serialised with appending. Methods raise StorageError, after which the object is of no use.
"""

from libc.stdint cimport uint64_t

from everwrite.util.coding cimport Slice
from everwrite.wal.appender cimport WalAppender
from everwrite.wal.segment cimport Segment


cdef class StagedSegment:
    cdef WalAppender wal
    cdef Segment file                   # a spare; its handle is negative once the log has it
    cdef unsigned int number
    cdef uint64_t used                  # bytes of the file
    cdef list frames

    cdef int begin_frame(self) except -1
    cdef int extend(self, Slice data) except -1         # the payload of the newest frame
    cdef int sync(self) except -1
    cdef int splice(self) except -1
