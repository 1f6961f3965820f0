"""Merges a change that ends lifetimes, and collects what it removes for an `Extension` of this store.

A log brings each end as a change of its own. A state brings them at once, so what the key held before each of them is
merged first. Which ends count depends only on the end and on the store's standing before the backlog.

Thread safety: needs the lock and the GIL. The change's key is loaded, and its guards hold.
"""

from everwrite.crdt.change cimport Change
from everwrite.crdt.state cimport Lifetimes
from everwrite.replica.ttl.expiry_conflicts cimport ExpiryConflicts
from everwrite.replica.ttl.standing cimport Standing

# `record`: that of the change.
cdef int merge_extended_ends(
    ExpiryConflicts conflicts, const Change* change, const Lifetimes* record, const Standing* first
) except -1
