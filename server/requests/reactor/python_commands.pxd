"""Commands that Python answers. They are copied during a round, and handed to the handler in order after it."""

cimport cython

from everwrite.server.requests.connections.connection cimport Connection
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.util.coding cimport Buffer


@cython.final
cdef class PythonCommands:
    cdef Connections connections
    cdef object handler
    cdef object log
    cdef Buffer handed_args

    # Keep a copy of the command that the connection's parser holds. `unresolved`: begin it with a NUL argument.
    cdef void hand_up(self, Connection* c, size_t bytes_max, bint unresolved) noexcept nogil
    # Let the handler answer the commands that were handed up, and send the answers.
    cdef int answer(self) except -1
