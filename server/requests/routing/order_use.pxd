"""Counts the ordered commands that a node runs, by their clients' region. A home follows these counts."""

cimport cython
from libc.stdint cimport uint64_t

from everwrite.crdt.databases cimport DATABASES
from everwrite.server.commands.resp.dispatch cimport Command
from everwrite.server.commands.resp.resp cimport Parser

cdef enum:
    USING_REGIONS = 64
    SAMPLES = 256
    SAMPLE_BYTES = 48


cdef struct Sample:
    char key[SAMPLE_BYTES]
    size_t size


@cython.final
cdef class OrderUse:
    cdef uint64_t counts[USING_REGIONS][DATABASES]
    cdef Sample samples[SAMPLES]        # a uniform sample of the first keys of other regions' commands
    cdef uint64_t remote

    # `region`: as in `Connection.batch`.
    cdef void note(self, int region, const Command* command, const Parser* parsed) noexcept nogil
