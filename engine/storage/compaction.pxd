"""Merging sorted sources into one table file."""

from libc.stdint cimport uint8_t, uint64_t

from everwrite.fs.files cimport Files
from everwrite.storage.block_cache cimport BlockCache
from everwrite.storage.merge_iterator cimport Merge
from everwrite.storage.pacing cimport Pace
from everwrite.util.coding cimport Buffer, Slice


cdef enum Collected:
    KEPT = 0
    DROPPED = 1
    SLIMMED = 2
    MARKED = 3                          # a deletion marker takes its place


cdef struct Cut:
    # Where a table ends before its merge does.
    uint64_t size                       # at so many bytes; 0: nowhere
    uint64_t blocks                     # after reading so many blocks
    uint8_t whole_below                 # neither applies to keys whose first byte is below this
    const Slice* until                  # before this key, or NULL


cdef class CompactionFilter:
    cdef Merge elements                 # all tables, for lookups
    cdef Buffer slimmed                 # the replacement value after `looks` returned SLIMMED
    cdef readonly bint deferred         # it kept an entry that can go once another one has gone

    # The verdict on the current entry of `m`: a `Collected`, or a negative error.
    cdef int looks(self, const Merge* m, BlockCache cache) noexcept nogil


# Writes what `m` shows to the file `path`, synced, and returns its manifest.TableInfo; None, and
# no file, when nothing is left. Remove markers are left out when nothing older remains below. `flushes`: the
# numbers of the oldest and the newest flush whose entries these are. `collector` judges markers too.
# A merge that stands on an entry continues there. After a `cut`, it stands on the first entry that is left.
# Without a `pace` it runs at full speed.
cdef object merge_to_table(
    Files files, BlockCache cache, str path, uint64_t number, tuple flushes, Merge* m, bint drop_removed,
    CompactionFilter collector=*, const Cut* cut=*, Pace* pace=*,
)
