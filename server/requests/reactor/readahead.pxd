"""Finds out whether a command would wait for the disk, and starts its reads in the background.

A probe is the command's own lookup, restricted to memory. It changes only the block cache, so a wrong guess costs time
and nothing else.
"""

cimport cython
from libc.stdint cimport uint8_t

from everwrite.crdt.state cimport Head
from everwrite.server.commands.resp.dispatch cimport Command
from everwrite.storage.lsm cimport Lsm, Pin
from everwrite.util.coding cimport Buffer, Slice
from everwrite.util.pins cimport ew_load


@cython.final
cdef class Readahead:
    # Thread safety: the caller holds the store's lock.
    cdef Lsm lsm
    cdef Buffer name                    # the LSM key that is probed
    cdef Buffer end                     # of a range from `name`
    cdef Head head
    cdef Pin pin
    cdef int started                    # reads that the current probe has found under way
    cdef int reads_max
    cdef bint damaged                   # the current probe has met a damaged block

    cdef inline bint has_files(self) noexcept nogil:
        """False if the store is known to be all in its active memtable."""
        return self.lsm.empty_epoch != ew_load(&self.lsm.versions.epoch)

    # Whether the disk is reading blocks that the command needs. `args` has its keys in stored form. It stops at
    # `reads_max` reads; a later call gets further.
    cdef bint start(self, const Command* command, const Slice* args, size_t count, int reads_max) noexcept nogil
    # After `start`, and within its limit, start the reads for the first argument of the next commands in `data`.
    cdef void start_pipeline(self, const uint8_t* data, size_t size) noexcept nogil

    cdef bint _probe(self, Slice* value) noexcept nogil
    cdef void _probe_elements(self, Slice key, const Slice* names, size_t count) noexcept nogil
    cdef void _probe_collection(self, int space, Slice key) noexcept nogil
