"""Requests that other nodes answer; see forwards.pyx."""

cimport cython
from libc.stdint cimport uint64_t

from everwrite.server.replication.protocol.session cimport Session


@cython.final
cdef class Forwards:
    cdef readonly uint64_t sent, lost
    cdef object _region, _peers, _emit
    cdef dict _links, _under_way, _blocked, _sessions, _retiring, _served_until

    cpdef list send(self, double now, node, forward)
    cpdef list answer(self, connection, number, bytes replies, bint more=*, refused=*)
    cdef received(self, double now, Session session, forward)
    cdef answered(self, Session session, message)
