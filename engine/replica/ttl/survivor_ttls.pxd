"""The TTL of a key in which updates have survived a delete or a restart, and the repair that writes it.

Invariant: the wanted TTL is a function of the joined state and the time. It ignores earlier repairs, and does not
depend on the store that computes it. Each store with unstable updates of the key corrects a head that shows another
one, so the last repair is the same whatever order the changes have arrived in.

Thread safety: needs the lock. The key is loaded.
"""

from everwrite.crdt.clock cimport Dot
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.ttl.expiry_repairs cimport Repair


cdef class SurvivorsTtl(Repair):
    # The search for survivors reads one page of a large key in each step.
    cdef Dot searched            # the reset whose survivors it looks for
    cdef dict positions          # by kind, the next name; None: that collection has been read
    cdef bint shows_restarter    # it has found a write of the store that has made the newest restart


# False if the head shows the wanted TTL whoever has written the key's content.
cdef bint may_need_other_ttl(Keyspace keys) noexcept nogil
# Whether the writer of a repair may have had updates that this store lacks. They would overrule each other forever.
cdef bint lags_repair(Keyspace keys) noexcept nogil
