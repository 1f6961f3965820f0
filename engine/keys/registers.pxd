"""Types of one element with an empty name: multi-value register, flag, max register, min register.

Their dots are the writes that nothing has removed. A multi-value register shows the values of all of
them, a flag that there is one, a max or min register the largest or smallest of them.
"""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.crdt.clock cimport Vector
from everwrite.crdt.state cimport Element
from everwrite.keys.hyperloglog cimport HyperLogLogKeyspace
from everwrite.util.coding cimport Slice


cdef class RegisterKeyspace(HyperLogLogKeyspace):
    cdef uint64_t siblings_unseen     # writes to keys with many values that their writer hadn't seen

    # 1 and the writes in `element`, 0 when the key doesn't exist.
    cdef int op_register_load(self, Slice key, int kind) noexcept nogil
    cdef int op_register_write(self, Slice key, int kind, Slice value) noexcept nogil      # replaces what is observed
    cdef int op_flag_disable(self, Slice key) noexcept nogil                               # 1 it was enabled, 0 not
    # Writes `value` only when it beats what shows; *shown is what shows then. 1 it was written, 0 not.
    cdef int op_extreme_update(self, Slice key, int kind, int64_t value, int64_t* shown) noexcept nogil

    # Registers of buckets with siblings. All that are left of a key in `element`, oldest first; their number.
    cdef int op_siblings(self, Slice key) noexcept nogil
    cdef int _load_siblings(self, int kind) noexcept nogil                    # the same of the key that `begin` named
    cdef int _one_sibling(self, Slice key, Slice* value) noexcept nogil       # as op_get
    # Whether a context covers the plain value and all increments of the loaded key.
    cdef bint _covers_string(self, const Vector* seen) noexcept nogil
    # As op_set; replaces what `seen` covers, NULL: all that is here. ERR_GUARD: it names what this store lacks.
    cdef int op_sibling_write(
        self, Slice key, Slice value, int flags, int64_t deadline_ms, const Vector* seen, Slice* old, bint* found
    ) noexcept nogil


# What a max register's (KIND_MAX) or min register's element with at least one dot shows.
cdef int64_t extreme_shown(const Element* element, int kind) noexcept nogil
