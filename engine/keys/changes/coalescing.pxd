"""Coalescing a script's updates of one key into one change.

An update joins the key's previous change in the open group, and takes its dot, if both only write or both only remove
distinct elements of a set, hash or sorted set, or if both only add stream entries. The result is an ordinary delta with
every written value. A coalesced update advances neither `last_timestamp` nor `local_changes`, which describe the log.

Thread safety: needs the lock.
"""

from everwrite.crdt.change cimport Change
from everwrite.keys.keyspace cimport Keyspace


cdef inline void coalescing_begin(Keyspace keys) noexcept nogil:
    """Until `coalescing_end`, a coalesced update cannot be rewound to a savepoint that is later than this call."""
    keys.coalesces_from = max(keys.log.group.size, <size_t>1) if keys.atomic else 0


cdef inline void coalescing_end(Keyspace keys) noexcept nogil:
    keys.coalesces_from = 0


# Merge and log the parsed `keys.delta` as a part of the previous change. 1, 0 if nothing was done, or an error.
cdef int coalesce_delta(Keyspace keys, Change* change) noexcept nogil
