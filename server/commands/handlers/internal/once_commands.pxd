"""EW.ONCE: a write with an id, applied once however often it is sent.

What it answered is kept in a register of its own, written in one atomic group with what the command changes:
both are in the log or neither, and they reach other stores together. docs/reference/redis.md has its format.
"""

from libc.string cimport memcmp

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.util.coding cimport Buffer, Slice

cdef enum:
    ID_BYTES = 16
    SLOT_BYTES = 10         # the part of an id that names its record; the rest is a number that grows
    MARK_BYTES = 9

cdef enum:
    # How long an answer is kept after it was given.
    RECORD_MS = 600000


cdef inline const char* record_mark() noexcept nogil:
    """What the keys of all records begin with; nobody else's do."""
    return b"\0ew.once\0"


cdef inline const char* record_end() noexcept nogil:
    """The first key, of MARK_BYTES, that comes behind those of all records."""
    return b"\0ew.once\1"


cdef inline bint is_record(Slice key) noexcept nogil:
    return key.size >= MARK_BYTES and memcmp(key.data, record_mark(), MARK_BYTES) == 0


# Append the key of the record of a command on `key` with this id; 0 or ERR_MEMORY. Of the names that differ in their
# salt it is the first one in the key's own partition, of 2**bits: so whoever holds a key holds its records.
# The salt is always that of the whole-key rule, so records survive a migration; the hash-tag rule places a record by
# the key at its end (crdt/placement.pyx).
cdef int put_record_key(Buffer* out, Slice id, Slice key, int bits) noexcept nogil
cdef void run_once(Store store, Call* call) noexcept nogil
