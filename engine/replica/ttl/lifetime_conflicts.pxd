"""Conflicts between this store's updates and other replicas' resets of a key, found in its lifetime record.

The rules read only the key's state before a backlog and after it, so a state has the effect of the changes that it
includes:

- This store has extended the TTL in time. Then the lifetime did not end, and its content returns (extensions.pxd).
- Its updates belong to a lifetime that has ended. Then they are removed, too (lapses.pxd).
- Updates survive a reset that had not seen their TTL. Then they get that one back (survivor_ttls.pxd).

Thread safety: needs the lock. The change's key is loaded, and its guards hold.
"""

from everwrite.crdt.change cimport Change
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.ttl.expiry_conflicts cimport ExpiryConflicts

# False for a change that a replica has made before the cluster version was 0.6.
cdef bint is_recorded(ExpiryConflicts conflicts, const Change* change) noexcept nogil
cdef bint has_lifetime_ends(Keyspace keys, const Change* change) noexcept nogil     # the key need not be loaded
cdef int merge_recorded(ExpiryConflicts conflicts, const Change* change) noexcept nogil
