"""A uniform sample of the keys that commands use, for finding hot keys (reservoir sampling; Vitter, 1985)."""

cimport cython
from libc.stdint cimport uint64_t

from everwrite.server.commands.resp.dispatch cimport Command
from everwrite.server.commands.resp.resp cimport Parser
from everwrite.util.coding cimport Buffer


cdef enum:
    KEY_SAMPLES_MAX = 512


@cython.final
cdef class KeySamples:
    cdef Buffer keys[KEY_SAMPLES_MAX]
    cdef uint64_t accesses
    cdef uint64_t random
    cdef Buffer drawn       # the keys of the last command that have entered the sample, as slices

    # Offer the keys of a command, in stored form.
    cdef void offer(self, const Command* command, const Parser* parsed) noexcept nogil
