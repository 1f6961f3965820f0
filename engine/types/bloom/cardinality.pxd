"""The number of distinct items of a filter.

The head's tally counts a fingerprint twice if regions have added its item, or absorbed its run, concurrently.
A sample of the hash space tells which part of the tally is distinct. So the result is exact without such
duplicates, and for a filter that the sample covers. Thread safety: needs the keyspace's lock.
"""

from libc.stdint cimport int64_t

from everwrite.keys.keyspace cimport Keyspace


cdef int64_t filter_cardinality(Keyspace keys) noexcept nogil   # of the loaded filter; negative: a `Status`
