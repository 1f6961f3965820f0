"""Deleting a large collection at once, and freeing its entries later.

A clear that leaves nothing of a collection only marks it as *cleared* in the head. The replicated state is that of a
completed clear; the mark and the entries that remain are local.

Thread safety: everything needs the keyspace's lock.
Invariants: the entries of a cleared collection are void, and nothing reads them; it has no index of ranks, and it has
an entry in SPACE_FREEING. No element is stored into it before all of them are freed.
"""

from everwrite.crdt.join cimport Seen
from everwrite.keys.keyspace cimport Keyspace

cdef enum:
    DEFERRED_ELEMENTS_MIN = 1000


# Mark the loaded key's collection as cleared, if it is large and the clear `seen` removes all of it: 1, 0, or an error.
cdef int defer_clear(Keyspace keys, int kind, const Seen* seen) noexcept nogil
# Free all that is left of the loaded key's cleared collection. The caller stores the head.
cdef int finish_clear(Keyspace keys, int kind) noexcept nogil
# Free about `limit` entries of cleared collections. Returns how many; fewer than `limit` when none are left.
cdef int op_free(Keyspace keys, int limit) noexcept nogil
