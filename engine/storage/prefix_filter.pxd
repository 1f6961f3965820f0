"""Finds out, mostly without a read, that a table has no key with a prefix.

A collection lies in few runs, but a seek would read a block in each of them: the one between whose keys the prefix
falls. So that block gets a *prefix filter* when a search in it first finds nothing: a length, and a Bloom filter of its
keys' first so many bytes. The filters are a cache in memory, 4 bytes for each block, which outlasts the block.

Thread safety: as the table's slots.
"""

from libc.stdint cimport uint64_t

from everwrite.storage.block_cache cimport BlockCache
from everwrite.storage.table_format cimport Table
from everwrite.storage.table_set cimport TableRun
from everwrite.util.coding cimport Slice
from everwrite.util.pins cimport Counted

# 0: no key of the run begins with `prefix`; 1: one may; or the error of a read.
cdef int run_may_have_prefix(const TableRun* run, BlockCache cache, Slice prefix) noexcept nogil
# As `table_get`, for a key whose index page is not cached. It goes by the directory, which costs one read in place of
# two. That stops while the table's absent keys have cost more such reads than its whole index would.
cdef int table_search(
    Table* table, BlockCache cache, Slice key, uint64_t key_hash, Counted** holder, Slice* value
) noexcept nogil
