"""What a store knows of the lifetime of its own updates of a key, and of its extension of that lifetime.

A repair that leaves the TTL as it was changes nothing of this, so the number of repairs does not matter.

Thread safety: needs the lock. The key is loaded.
"""

from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.clock cimport Dot
from everwrite.crdt.state cimport TtlWrite
from everwrite.keys.keyspace cimport Keyspace


cdef struct Standing:
    # A dot with timestamp 0 stands for none.
    TtlWrite ttl            # the TTL, and the write that gave it
    bint holds              # that write has set it; otherwise its condition failed
    bint is_repaired        # the key has it only through a repair
    int64_t at_ms           # when the key last had it (Unix ms)
    Dot written             # the newest explicit write of the TTL
    Dot reset               # the newest delete or restart
    Dot removal             # the newest delete or replacement
    Dot ended               # the newest write of a TTL whose lifetime has ended
    uint64_t updated        # the timestamp of this store's newest update
    TtlWrite extension      # the TTL apart from other stores' resets, if this store has set it
    Dot value               # the newest SET, delete or replacement
    Dot begun               # that, or a newer end of a lifetime
    Dot refill_saw          # if this store has made `reset`, the newest write that it had seen; else `reset`


cdef Standing standing_of(Keyspace keys) noexcept nogil
