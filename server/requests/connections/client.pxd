"""A connected client as Python sees it."""

cimport cython
from libc.stdint cimport uint64_t

from everwrite.server.requests.connections.connection cimport Connection


@cython.final
cdef class Client:
    cdef Connection* connection         # NULL once it is closed and reaped
    cdef readonly uint64_t id
    cdef readonly str address
    cdef readonly str local_address
    cdef readonly double created
    cdef public bytes credential        # of its login; see auth/logins.py
    cdef public str name
    cdef public str lib_name
    cdef public str lib_version
    cdef int regions
    cdef int selectable[16]
    cdef object trace                   # see `Frontend.serve_forward`
    cdef object gate                    # likewise
