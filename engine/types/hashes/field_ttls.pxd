"""Updates of a map's field TTLs; crdt/ttl/field_expiry.pxd has the state, keyspace.pxd the `op_*` conventions."""

from libc.stdint cimport int64_t, uint64_t

from everwrite.keys.deltas cimport Total
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice


# 1 and *deadline_ms (Unix ms; 0: none), or 0 when there is no such field.
cdef int op_field_deadline(Keyspace keys, Slice key, Slice field, int64_t* deadline_ms) noexcept nogil
# Set the expiry time (0: remove the TTL). 1, or 0 when there is no such field. `bound`: as of `op_expire_at`.
cdef int op_field_expire_at(Keyspace keys, Slice key, Slice field, int64_t deadline_ms, int bound=*) noexcept nogil

# As `Keyspace.load_as`, but 0 also for a field that is not live or has expired.
cdef int load_field(Keyspace keys, Slice key, Slice field) noexcept nogil
cdef int load_live_field(Keyspace keys, Slice field) noexcept nogil  # the same, of the loaded key
cdef int64_t loaded_field_deadline(Keyspace keys, Slice field) noexcept nogil  # of `keys.element`; 0: none
# As `Keyspace.begin_as`, before an update of the fields names[0], names[step]...: first removes the expired ones,
# with their TTLs. With `creates`, an increment starts absent ones anew, without an old or concurrent TTL.
cdef int begin_fields(
    Keyspace keys, Slice key, const Slice* names, size_t count, size_t step, bint creates
) noexcept nogil
# The part that replaces a field's TTL (0: removes it, if there is one). Overwrites `keys.element`.
cdef int put_field_ttl(Keyspace keys, Slice field, int64_t deadline_ms, int bound=*) noexcept nogil
# The part that gives a field's TTL to the value that this delta writes. Overwrites `keys.element`.
cdef int put_kept_field_ttl(Keyspace keys, Slice field, int64_t deadline_ms) noexcept nogil
# The parts that remove a TTL that has run out, and the field if the TTL applies to it. Overwrites `keys.element`.
# `is_stable`: no other replica can have concurrent updates of the field.
cdef int put_field_end(Keyspace keys, Slice field, bint is_stable) noexcept nogil
# The parts that delete the loaded field. The TTL of a number stays until the delete is stable.
cdef int put_field_removal(Keyspace keys, Slice field) noexcept nogil
# The whole update that gives this origin's row of the loaded field a new total; see `put_element_total`.
cdef int increment_field(Keyspace keys, Slice field, Total total) noexcept nogil
