"""Finds the real client of a command, also on a virtual connection. common/util/callers.py has the text of one.

The callers of a batch are runs, one for each stretch of one client's commands: the number of bytes from the start of
the stretch to the end of the batch (varint), and the caller (slice). A *tail* is such a distance from the end; 0 is an
unknown one. Counting from the end, a position survives the dropping of executed input.
"""

cimport cython
from libc.stdint cimport uint8_t, uint64_t

from everwrite.server.requests.connections.connection cimport Connection, Slot
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.routing.forward_queue cimport ForwardQueue
from everwrite.util.coding cimport Buffer, Reader, Slice


cdef inline size_t tail_at(const Connection* c, const uint8_t* at) noexcept nogil:
    """The tail of a place in a connection's input."""
    if not c.input.data <= at < c.input.data + c.input.size:
        return 0
    return c.input.data + c.input.size - at + c.batch.behind


# Append what `Callers.take_note` needs to find a command's caller after the round. Nonzero: out of memory.
cdef int put_caller_note(Buffer* out, const Connection* c, size_t tail) noexcept nogil


@cython.final
cdef class CallerRuns:
    cdef bytes runs
    cdef Reader reader                  # behind the run of `found`
    cdef Slice found
    cdef uint64_t found_start           # 0: none was read
    # For `Callers.of_batch`: the last command that it has relayed from this batch.
    cdef const Slot* slot
    cdef size_t slot_tail

    cdef Slice find(self, uint64_t tail) noexcept
    cdef size_t tail_of(self, const Slot* slot) noexcept


@cython.final
cdef class Callers:
    cdef Connections connections
    cdef ForwardQueue queue
    cdef readonly dict served           # by token, the runs of the batches that virtual connections run

    # Read a note, and return the `CallerRuns` and the tail. `known` keeps the runs for the notes that follow.
    cdef tuple take_note(self, Reader* reader, dict known)
    cdef bytes _current(self, const Connection* c)
    cdef CallerRuns _runs_of(self, uint64_t token, bint loops, dict known)
    cdef int _put_caller(self, Buffer* out, const Connection* c, size_t tail, dict known) except -1
    cpdef bytes of_batch(self, uint64_t number, bytes node)
