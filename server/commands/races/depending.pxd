"""Records the dependencies of write commands (keys/races/order_checks.pxd), by their rows' `depends`.

Thread safety: needs the store's lock. The store must have assumptions.
"""

from libc.stdint cimport uint64_t

from everwrite.keys.keyspace cimport Keyspace
from everwrite.server.commands.resp.dispatch cimport Call

cdef enum:
    DEPENDING_KEYS_MAX = 4      # further keys of a command have dependencies only in a transaction


cdef struct Preceding:
    # The store before a command.
    uint64_t written[DEPENDING_KEYS_MAX]    # of each key, the time of its last write here; 0: every node has that
    size_t key_count
    uint64_t changes
    uint64_t live_keys
    bint in_script      # whose reads have assumptions of their own


cdef void note_preceding(Keyspace keys, const Call* call, Preceding* before) noexcept nogil
# After the command.
cdef void note_dependencies(Keyspace keys, const Call* call, const Preceding* before) noexcept nogil
