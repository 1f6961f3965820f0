"""Which fields of a map have expired, and the local index that finds them.

A field's TTL is an element of kind KIND_FIELD_TTL with the field's name. Each of its writes has an expiry time, and
a *basis*: the timestamp of the field's value that it was meant for. Of those for the newest value the longest applies,
unless the field has a newer value. docs/internals/formats/state.md has the bytes.

Invariants: every TTL element has exactly one index entry, under its `ttl_deadline`, whether or not that applies;
`Head.field_deadline` is the earliest of these times.
Thread safety: needs the keyspace's lock. Times are Unix ms, and negative results are a `Status`.
"""

from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.state cimport Element, Head
from everwrite.storage.lsm cimport Lsm
from everwrite.storage.walk cimport Walk
from everwrite.util.coding cimport Buffer, Slice

cdef enum FieldTtlFormat:
    # Of a write with a basis: the expiry time, a byte of flags, and the basis. Any other has its own timestamp as that.
    FIELD_TTL_BYTES = 17
    FIELD_PERSISTS = 1      # the field has no TTL. The time is that of the TTL before, when the element can go.
    FIELD_CONTINUES = 2     # it is for no new value, so it competes in length with those that have a lower basis


cdef struct FieldTtl:
    # What the writes of a TTL element amount to.
    int64_t deadline
    uint64_t basis
    int flags
    uint64_t origin         # breaks a tie with the value's timestamp, for a write without a basis


cdef inline bint fields_due(const Head* head, int64_t now_ms) noexcept nogil:
    """Whether any field may have expired. If not, reads need no further lookup."""
    return 0 < head.field_deadline <= now_ms


cdef FieldTtl resolve_field_ttl(const Element* ttl) noexcept nogil
cdef int64_t ttl_deadline(const Element* ttl) noexcept nogil  # of a TTL element; 0: it has no write
# The expiry time that applies to `field`, the element `name` of the map `key`; 0: none, or the field is not live.
cdef int64_t field_deadline(Lsm lsm, Slice key, Slice name, const Element* field) noexcept nogil
# The same, but INT64_MAX for a live field without a TTL.
cdef int64_t visible_until(Lsm lsm, Slice key, Slice name, const Element* field) noexcept nogil
# Looks up the field, too.
cdef int64_t field_visible_until(Lsm lsm, Slice key, Head* head, Slice name) noexcept nogil

cdef int put_field_index_key(Buffer* into, Slice key, int64_t deadline, Slice name) noexcept nogil
# Walk a key's index by time. `walk_free` is due even after an error. `next_indexed` returns 0 at the end.
cdef int walk_field_index(Lsm lsm, Slice key, int64_t from_ms, Walk* walk) noexcept nogil
cdef int64_t next_indexed(Lsm lsm, Walk* walk, Slice* name) noexcept nogil
cdef int64_t first_indexed(Lsm lsm, Slice key, int64_t from_ms) noexcept nogil
