"""Remembers which large maps, sorted sets and documents have no increments, so that a delete need not read them.

A hint is tagged with the checksum of the key's live elements, so a wrong one cannot match. It is made when the key
reaches DEFERRED_ELEMENTS_MIN elements, and follows its changes. A restart, a rollback or a hash collision loses it.

Thread safety: needs the keyspace's lock. Every function is about the loaded key.
"""

from libc.stdint cimport uint64_t

from everwrite.crdt.change cimport Change
from everwrite.crdt.state cimport KIND_JSON, KIND_MAP, KIND_SORTED_SET, Sum, head_count
from everwrite.keys.keyspace cimport Keyspace


cdef inline uint64_t hinted_elements(Keyspace keys) noexcept nogil:
    """How many live elements could have increments; 0 in a store that keeps no hints."""
    if not (keys.defers_clears and keys.head.collection_count):
        return 0
    return (
        head_count(&keys.head, KIND_MAP) + head_count(&keys.head, KIND_SORTED_SET) + head_count(&keys.head, KIND_JSON)
    )


# Whether no element has a live increment. False if that is unknown.
cdef bint lacks_increments(Keyspace keys) noexcept nogil
# After a change has been joined, with the checksum and `hinted_elements` from before it.
cdef int update_hint(Keyspace keys, const Change* change, Sum sum_before, uint64_t count_before) noexcept nogil
