"""Counting and skipping the fields of a map that have expired, but are not removed yet.

They pile up while a member is away. With the map's tally (field_tallies.pxd), reads visit each of them once.

Thread safety: needs the keyspace's lock. Times are Unix ms, and negative results are a `Status`.
"""

from libc.stdint cimport int64_t

from everwrite.crdt.ttl.field_tallies cimport FieldTally
from everwrite.crdt.state cimport Element, Head
from everwrite.storage.lsm cimport Lsm
from everwrite.storage.walk cimport Walk
from everwrite.util.coding cimport Slice


cdef struct FieldUpdate:
    FieldTally* tally       # NULL: the map has none
    int64_t visible_until   # before the update


cdef int64_t count_expired_fields(Lsm lsm, Slice key, Head* head, int64_t now_ms) noexcept nogil
# As `head_kind`, but a map whose fields have all expired does not count. The key's own TTL is not looked at.
cdef int visible_kind(Lsm lsm, Slice key, Head* head, int64_t now_ms) noexcept nogil
# Move a forward walk along a map's fields to the next visible one. Returns its expiry time, INT64_MAX if it has none,
# or 0 at the end. The map must not have changed since the walk began.
cdef int64_t next_visible_field(
    Lsm lsm, Slice key, Walk* walk, int64_t now_ms, Slice* name, Element* field
) noexcept nogil

# Call around a change of the field `name` or its TTL; the second only if `update.tally` is set.
cdef FieldUpdate before_field_update(Lsm lsm, Slice key, Head* head, Slice name, int64_t now_ms) noexcept nogil
cdef void after_field_update(Lsm lsm, Slice key, Head* head, Slice name, FieldUpdate update) noexcept nogil
