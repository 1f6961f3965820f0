"""The commands that wait behind one that Python answers, so that they can go to a home region together with it."""

cimport cython

from everwrite.server.connections.connection cimport Connection
from everwrite.server.reactor.executor cimport Executor
from everwrite.server.redis.resp cimport Parser


@cython.final
cdef class Pipelined:
    cdef Executor executor
    cdef Parser parser

    cdef bint _may_join(self, Connection* c) noexcept
