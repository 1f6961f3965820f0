"""Operations on keys of any type. keyspace.pxd has the conventions of `op_*` functions."""

from libc.stdint cimport int64_t

from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Slice


cdef int op_type(Keyspace keys, Slice key) noexcept nogil  # a Kind
cdef int64_t op_count(Keyspace keys) noexcept nogil  # live keys (DBSIZE)
cdef int op_delete(Keyspace keys, Slice key) noexcept nogil  # 1 existed, 0 not
# As op_delete, but it never wins by the policy: for a command that replaces the key.
cdef int op_clear(Keyspace keys, Slice key) noexcept nogil
# After op_delete has found nothing: delete the writes of the key that other regions have not sent yet. 0, or an error.
cdef int op_delete_unseen(Keyspace keys, Slice key) noexcept nogil
# As op_delete, but every concurrent write survives it, whatever its timestamp. An expired key is removed, too.
cdef int op_evict(Keyspace keys, Slice key) noexcept nogil
# Unix ms; 1, or 0 no such key; a past deadline deletes. `bound`: the WriteCondition that the caller has checked.
cdef int op_expire_at(Keyspace keys, Slice key, int64_t deadline_ms) noexcept nogil
cdef int op_persist(Keyspace keys, Slice key) noexcept nogil  # 1 a deadline was removed, else 0
# Unix ms; -1 without deadline, -2 no such key; errors are < -100 (Status - 100)
cdef int64_t op_deadline(Keyspace keys, Slice key) noexcept nogil
