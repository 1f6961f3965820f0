"""Which stored states no read shows."""

from libc.stdint cimport int64_t

from everwrite.crdt.ttl.field_tallies cimport FieldTallies
from everwrite.crdt.state cimport (
    PLAIN_BYTES, PLAIN_COUNTER, PLAIN_COUNTER_BYTES, PLAIN_TOMBSTONE, SPACE_ELEMENT, SPACE_SYSTEM, SPACE_USER,
    element_decode, element_free, element_init, element_live, head_decode, head_expired, head_free, head_init,
    head_is_plain, head_kind,
)
from everwrite.storage.dead_ranges cimport EntryFilter
from everwrite.util.coding cimport Slice, load_u64


cdef enum:
    REGISTER_WITH_TTL = 5              # head flags; the register's dot, the expiry's dot and the expiry time follow
    EXPIRY_TIME_AT = 33


cdef inline bint _is_plainly_live(Slice head, int64_t now_ms) noexcept nogil:
    """Recognise the common live heads, which the reader is about to decode anyway."""
    if head.data[0] == REGISTER_WITH_TTL and head.size >= EXPIRY_TIME_AT + 8:
        return <int64_t>load_u64(head.data + EXPIRY_TIME_AT) > now_ms
    return head_is_plain(head) or (head.data[0] == PLAIN_COUNTER and head.size == PLAIN_COUNTER_BYTES)


cdef class Visibility(EntryFilter):
    """Hides deleted, emptied and expired keys, empty system registers, and elements that hold only counter floors.

    An entry that cannot be decoded stays visible, so that the reader reports the corruption.
    """

    def __cinit__(self, size_t range_bytes):
        self.tallies = FieldTallies(range_bytes)
        head_init(&self.head)
        element_init(&self.element)

    def __dealloc__(self):
        head_free(&self.head)
        element_free(&self.element)

    cdef bint hides(self, Slice key, Slice value, int64_t now_ms) noexcept nogil:
        if key.size == 0 or value.size == 0:
            return False
        if key.data[0] == SPACE_USER:
            if _is_plainly_live(value, now_ms):
                return False
            if value.size == PLAIN_BYTES and value.data[0] == PLAIN_TOMBSTONE:
                return True
            if head_decode(&self.head, value) < 0:
                return False
            return not head_kind(&self.head) or head_expired(&self.head, now_ms)
        if key.data[0] == SPACE_SYSTEM:
            return head_decode(&self.head, value) >= 0 and self.head.value.size == 0
        # An element begins with its number of dots, and one that has a dot is live.
        if key.data[0] == SPACE_ELEMENT and value.data[0] == 0:
            return element_decode(&self.element, value) >= 0 and not element_live(&self.element)
        return False
