"""The commands that wait behind one that Python answers, so that they can go to a home region together with it."""

cimport cython

from everwrite.server.commands.resp.resp cimport Parser
from everwrite.server.requests.connections.connection cimport Connection
from everwrite.server.requests.reactor.executor cimport Executor


@cython.final
cdef class Pipelined:
    cdef Executor executor
    cdef Parser parser

    cdef bint _may_join(self, Connection* c) noexcept
