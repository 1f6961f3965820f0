"""The repair that writes back what other replicas removed as expired, because they had missed this store's TTL.

The removed content is collected while their changes are merged. Whether it returns is decided once their backlog has
arrived, from the lifetime record, so the order of those changes does not matter.

Thread safety: everything needs the lock and the GIL, and works on the loaded key.
"""

from libc.stdint cimport int64_t

from everwrite.crdt.change cimport Part
from everwrite.crdt.clock cimport Dot
from everwrite.crdt.state cimport Head, TtlWrite, UnseenTtls
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.ttl.expiry_repairs cimport Repair


cdef class Extension(Repair):
    cdef int kind
    cdef Dot ttl                 # the extension
    cdef int64_t deadline        # its expiry time; 0: none
    # Two `ScratchMap`s, by element name: the removed writes as an element, and the expiry times of a map's fields.
    cdef object content          # a string has the name b"", and its bit writes those of their words
    cdef object field_deadlines
    cdef Dot register            # a newer SET or DEL wins
    cdef Dot restored            # this repair's own write of the register
    cdef bint is_watched         # later ends of the same lifetime add to it
    cdef bint is_recorded        # it was found in a lifetime record
    cdef Dot expiry              # if not: `deadline` is set again while this is the newest write of the TTL
    cdef Dot begun               # if so: ends of older TTLs are those of an earlier lifetime
    # The record drops these two: the newest ended TTL once it is stable, and the writes that had led to it at once.
    cdef Dot ended
    cdef UnseenTtls rivals
    # By origin, the timestamp of its first end since the last run. What it writes from then on was not extended.
    cdef dict restarts

    cdef bint is_replaced(self, Keyspace keys) noexcept
    # A `ScratchMap` with the entries of the loaded key, before a merge.
    cdef object copy_entries(self, Keyspace keys)
    # After the merge: add what the loaded key has lost of those to `content`.
    # `seen`: by origin, or 0 for all, up to which timestamp the ends have removed its writes; None: any.
    cdef int keep_removed(self, Keyspace keys, before, dict seen) except -1
    # The writes that an element part removes; see `ExpiryConflicts.forget_removed`.
    cdef int forget(self, Keyspace keys, const Part* part, bint only_ended) except -1

    cdef int _forget_writes(self, Keyspace keys, const Part* part) except -1
    cdef bint _is_overruled(self, const Head* head) noexcept
    cdef TtlWrite _deciding_ttl(self, const Head* head) noexcept
    cdef int _restore_string(self, Keyspace keys, int64_t deadline) except -1
    cdef int _restore_elements(self, Keyspace keys) except -1
    cdef int _restore_page(self, Keyspace keys, list page) except -1


cdef Extension begin_extension(Keyspace keys)
