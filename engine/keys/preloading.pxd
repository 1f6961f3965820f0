"""Starts the reads that the merge of a change will need, so that they overlap.

Thread safety: needs the keyspace's lock.
"""

from everwrite.crdt.change cimport Change
from everwrite.keys.keyspace cimport Keyspace

cdef enum:
    PRELOAD_READS_MAX = 32      # that one attempt starts
    # Background steps in a row that only miss. A failed read looks like a slow one, so the next waits for the device.
    PRELOAD_POLLS_MAX = 64


# For a change of the loaded key, within an `Attempt`. OK, ERR_MISSED or a read error.
cdef int preload_merge(Keyspace keys, const Change* change) noexcept nogil
# The same for the loaded key's collections of the kinds in `mask`, if a clear removes them element by element.
cdef int preload_cleared(Keyspace keys, int mask) noexcept nogil
# As `preload_merge`, by merging the change and taking it back. That also finds the reads of indexes and large clears,
# but only the first one that misses. Not within an atomic group. The loaded key is void afterwards.
cdef int rehearse_merge(Keyspace keys, const Change* change) noexcept nogil
