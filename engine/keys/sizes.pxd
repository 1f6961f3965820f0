"""The sizes of keys, as the stream of key changes reports them.

A change's `growth` covers the elements that the head counts, and is measured only while `Keyspace.sizes.wanted`.

Thread safety: needs the lock.
"""

from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.state cimport Element, Head
from everwrite.keys.changes.key_changes cimport KeyChange
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice


cdef inline int64_t element_bytes(const Element* element, Slice name) noexcept nogil:
    """The bytes of a live element's name and values."""
    cdef int64_t total = name.size
    cdef size_t i
    for i in range(element.size):
        total += element.dots[i].value.size
    return total


# The timestamp of the newest write that a head shows.
cdef uint64_t head_written_at(const Head* head) noexcept nogil
# Fill in `deadline`, `elements`, `value_bytes` and KEY_LIVE.
cdef void describe_head(const Head* head, KeyChange* record) noexcept nogil
# Whether the consumer has yet to measure the loaded element. Its changes are then no part of `growth`.
cdef bint awaits_measuring(Keyspace keys, int kind) noexcept nogil
# The kind and name of the loaded key's element at which the consumer has paused; 0 if it has not.
cdef int first_unmeasured(Keyspace keys, Slice* name) noexcept nogil
cdef int mark_unmeasured(Keyspace keys, int kind, Slice name) noexcept nogil  # OK or ERR_MEMORY
