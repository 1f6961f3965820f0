"""The number of distinct items of a filter.

The head's tally counts a fingerprint twice if regions have added its item, or absorbed its run, concurrently.
It misses one of which a delete has left only a repeat. A sample of the hash space corrects both. So the result is
exact without such races, and for a filter that the sample covers. Thread safety: needs the keyspace's lock.
"""

from libc.stdint cimport int64_t

from everwrite.keys.keyspace cimport Keyspace


cdef int64_t filter_cardinality(Keyspace keys) noexcept nogil   # of the loaded filter; negative: a `Status`
