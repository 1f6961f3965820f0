"""The quick way of plain keys: those that were only ever written as a register, or counted up, by one store.
They may have a TTL, and a counter its run.

Most keys of most stores are such. Their change and their state are put together directly, where
the general way makes a delta, parses it, joins it and encodes the outcome. Both ways give the same
bytes (tests/engine/keys/test_fast_path.py); whatever else a key holds takes the general way.
Thread safety: needs the lock. Nothing here reads a file, so that the GIL may be held meanwhile.
"""

from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.change cimport Change
from everwrite.crdt.clock cimport Dot
from everwrite.crdt.digest cimport DigestKey
from everwrite.crdt.state cimport TtlEntry
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.memtable cimport Entry
from everwrite.util.coding cimport Slice


cdef struct Plain:
    # A key whose state is in memory: a register or its tombstone, or a counter; nothing else, or nothing at all.
    Slice name                   # of its entry
    uint64_t key_hash
    DigestKey place
    size_t leaf
    Entry* entry                 # in the active memory table, or NULL
    int form                     # a PlainHead; 0: nothing
    Dot dot                      # of the register, tombstone, or last increment; 0, 0: there is none
    int64_t total                # of the increments
    uint64_t anew                # the timestamp under which they began anew with a floor of 0; 0: they didn't
    uint64_t basis               # of its stamp, and then of the new one; 0: none
    uint64_t context             # its origin's last update, which may have set the TTL
    Slice record                 # its lifetime record as stored, or nothing
    TtlEntry ttl                 # that record's entries; with the timestamp 0, it has no such one
    TtlEntry run
    int64_t deadline             # 0: none


# `key_hash` is what `prefetch` answered; 0: unknown. All of them answer WOULD_BLOCK for keys that
# aren't plain or can't be told without reading a file: take the operation of the same name then.
cdef int get_quick(Keyspace keys, Slice key, uint64_t key_hash, Slice* value) noexcept nogil  # as op_get
cdef int set_quick(Keyspace keys, Slice key, uint64_t key_hash, Slice value) noexcept nogil  # 1
cdef int delete_quick(Keyspace keys, Slice key, uint64_t key_hash) noexcept nogil  # 1, or 0 no such key
# An increment that would overflow is left to op_increment, too.
cdef int increment_quick(Keyspace keys, Slice key, int64_t amount, int64_t* result) noexcept nogil
# Merge and log another store's valid change that is not applied yet, if it only overwrites that store's last write: 1.
cdef int join_quick(Keyspace keys, const Change* change, uint64_t key_hash) noexcept nogil
# As `get_quick`; unless `cached_only`, it may read a file.
cdef int get_short(Keyspace keys, Slice key, uint64_t key_hash, bint cached_only, Slice* value) noexcept nogil
# As `set_quick`, with a TTL unless `deadline_ms` is 0. `if_absent`: only of a key that has no entry.
cdef int set_plain(
    Keyspace keys, Slice key, uint64_t key_hash, Slice value, int64_t deadline_ms, bint if_absent
) noexcept nogil
