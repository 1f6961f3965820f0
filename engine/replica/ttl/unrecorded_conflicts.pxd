"""The rules of lifetime_conflicts.pxd for changes without a lifetime record, as release 0.5 writes them.

They depend on seeing the changes one by one, and guess from floors what a state includes. The repair of a TTL is newer
than the changes that are still in flight, so it is made again for each of them that sets the TTL.

Thread safety: needs the lock. The change's key is loaded, and its guards hold.
"""

from everwrite.crdt.change cimport Change
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.ttl.expiry_conflicts cimport ExpiryConflicts

cdef bint shows_unrecorded_end(Keyspace keys, const Change* state) noexcept nogil
cdef int merge_unrecorded(ExpiryConflicts conflicts, const Change* change) noexcept nogil
