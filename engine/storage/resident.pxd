"""A copy in memory of a table's first entries, so that reading them neither waits for the disk nor meets damage."""

from libc.stdint cimport uint8_t, uint64_t

from everwrite.storage.block_cache cimport BlockCache
from everwrite.storage.table_format cimport Table


# Set `table.resident` to the entries whose keys begin with a byte below `stop`. `seed` is that of the map's memtables.
# After an error it stays NULL.
cdef int load_resident(Table* table, BlockCache cache, uint8_t stop, uint64_t seed) noexcept nogil
