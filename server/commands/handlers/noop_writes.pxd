"""Writes that change nothing visible in a watched key, so that EXEC can disregard them.

An SADD of an existing member is still a write, because it has to win over a concurrent removal. So it changes the key's
version. For keys that were watched at this node, a table holds the latest unbroken run of such writes.

The table is a cache in memory. Without an entry, as after a failover or a collision, EXEC fails as for any other write.
Thread safety: needs the store's lock.
"""

from libc.stdint cimport uint64_t

from everwrite.crdt.state cimport Sum
from everwrite.keys.keyspace cimport Keyspace
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.util.coding cimport Slice


cdef enum:
    NOOP_RUNS = 1 << 14         # entries of `Call.noop_runs`, which the key's hash indexes


cdef struct KeyMark:
    Sum digest                  # of the key's live state, which is the same at every replica
    uint64_t written            # the timestamp of this node's last write to the key; 0: none


cdef struct NoopRun:
    uint64_t key_hash
    KeyMark before
    KeyMark after
    uint64_t first              # the timestamp of its first write; 0: there is no run


cdef struct NoopProbe:
    NoopRun* run                # NULL: the key is not watched
    Slice key
    KeyMark before


cdef inline bint same_digest(Sum one, Sum other) noexcept nogil:
    return one.low == other.low and one.high == other.high


# Load a key, as `Keyspace.begin` does, and describe its state.
cdef int load_mark(Keyspace keys, Slice key, KeyMark* mark) noexcept nogil
# Record the no-op writes to a key from now on.
cdef void noop_watch(Call* call, Slice key) noexcept nogil
# The run that has led to a key's `current` state, or NULL.
cdef const NoopRun* noop_run_ending_at(Call* call, Slice key, const KeyMark* current) noexcept nogil

# Before a write to a key.
cdef NoopProbe noop_probe(Keyspace keys, Call* call, Slice key) noexcept nogil
# After it, if it has changed nothing visible.
cdef void noop_record(Keyspace keys, const NoopProbe* probe) noexcept nogil
