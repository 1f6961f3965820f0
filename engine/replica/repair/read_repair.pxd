"""Questions for what other replicas have of keys and this store hasn't; see read_repair.pyx.

docs/internals/protocols/replication.md shows the bytes of a question.
"""

from everwrite.crdt.clock cimport Vector
from everwrite.replica.store cimport Store
from everwrite.util.coding cimport Buffer, Slice


# Append the item of a user's key to a question; without the horizon, if only `answer` of members gets it. Needs the
# store's lock. 0, or a negative Status: `out` is as before.
cdef int put_question(Store store, Slice key, bint of_members, Buffer* out) noexcept nogil
# `write_after` for one key; unless `creates`, only if the key exists. Needs the store's lock. A Status.
cdef int put_dependencies(Store store, Slice key, const Vector* wanted, bint creates) noexcept nogil
