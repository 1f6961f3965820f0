"""Merging sorted sources into one table file."""

from libc.stdint cimport uint64_t

from everwrite.fs.files cimport Files
from everwrite.storage.block_cache cimport BlockCache
from everwrite.storage.merge_iterator cimport Merge
from everwrite.util.coding cimport Buffer


cdef enum Collected:
    KEPT = 0
    DROPPED = 1
    SLIMMED = 2


cdef class CompactionFilter:
    cdef Merge elements                 # a second merge of the same tables, for lookups
    cdef Buffer slimmed                 # the replacement value after `looks` returned SLIMMED

    # The verdict on the current entry of `m`: a `Collected`, or a negative error.
    cdef int looks(self, const Merge* m, BlockCache cache) noexcept nogil


# Writes what `m` shows to the file `path`, synced, and returns its manifest.TableInfo; None, and
# no file, when nothing is left. Remove markers are left out when nothing older remains below. `flushes`: the
# numbers of the oldest and the newest flush whose entries these are. `collector`: of a merge of all tables.
cdef object merge_to_table(
    Files files, BlockCache cache, str path, uint64_t number, tuple flushes, Merge* m, bint drop_removed,
    CompactionFilter collector=*,
)
