"""Starts the reads that a command will probably need after the one that it has missed, so that they overlap.

A probe is a lookup that is restricted to memory. It changes only the block cache, so a wrong guess costs time and
nothing else.
"""

cimport cython
from libc.stdint cimport uint8_t

from everwrite.crdt.state cimport Head
from everwrite.server.commands.resp.dispatch cimport Command
from everwrite.storage.lsm cimport Lsm, Pin
from everwrite.util.coding cimport Buffer, Slice


@cython.final
cdef class Readahead:
    # Thread safety: the caller holds the store's lock.
    cdef Lsm lsm
    cdef Buffer name                    # the LSM key that is probed
    cdef Head head
    cdef Pin pin
    cdef int started                    # reads that the current probe has found under way
    cdef int reads_max

    # Within an attempt on a cold cache, load the heads of a command's keys. False: the attempt has missed.
    cdef bint has_keys(self, const Command* command, const Slice* args, size_t count) noexcept nogil

    # The following calls start at most so many reads in all.
    cdef inline void begin(self, int reads_max) noexcept nogil:
        self.started, self.reads_max = 0, reads_max

    # For the keys of a command with several, or the fields or members that it names. `args` has stored keys.
    cdef void start_arguments(self, const Command* command, const Slice* args, size_t count) noexcept nogil
    # For the first argument of the next commands in `data`.
    cdef void start_pipeline(self, const uint8_t* data, size_t size) noexcept nogil

    cdef bint _probe(self, Slice* value) noexcept nogil
    cdef void _probe_elements(self, Slice key, const Slice* names, size_t count) noexcept nogil
