"""The typed operations on keys: each reads, makes a guarded delta, and merges it.

All `op_*` methods need the lock and no GIL. Slices that an operation returns are valid until
the next operation or `unlock`. A negative result is a `Status`. One operation is one change
with one dot, however many elements it names.
"""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.crdt.buckets cimport Buckets
from everwrite.crdt.state cimport KIND_MAP, KIND_NONE, KIND_SET, KIND_STRING, MAX_KEY, Element, Head, Kind, Row
from everwrite.keys.atomic cimport AtomicKeyspace
from everwrite.util.coding cimport Buffer, Slice
from everwrite.util.status cimport Status, fault_key


cdef enum SetFlag:
    SET_NX = 1
    SET_XX = 2
    SET_KEEPTTL = 4
    SET_WANT_OLD = 8     # fill *old; WRONG_TYPE when the key holds a set or map


cdef enum Policy:
    # What becomes of registers that are written concurrently, by the prefixes of keys.
    POLICY_LWW = 1         # the newest write shows, alone
    POLICY_SIBLINGS = 2    # all of them do
    POLICY_CUSTOM = 3      # so they do, and whoever reads them makes one value of them


cdef class TypedKeyspace(AtomicKeyspace):
    # Registers of the buckets with siblings are written as multi-value registers, and read as what both kinds hold, so
    # that a policy may change at any time. None: this store's user knows of no policies, and the kinds are apart.
    cdef Buckets policies
    cdef bint has_policies
    cdef Buffer encoded_old          # the value that SET ... GET replaced
    cdef bint expired                # the key that `begin` named is past its deadline
    cdef bint absent                 # ... or holds nothing alive

    cdef inline bint keeps_siblings(self, Slice key) noexcept nogil:
        return self.has_policies and self.policies.level(key) >= Policy.POLICY_SIBLINGS

    cdef int begin(self, Slice key) noexcept nogil                         # its Kind, expiry applied

    cdef inline int begin_as(self, Slice key, int kind) noexcept nogil:
        """As `begin`, but ERR_WRONG_TYPE when the key holds something else than a `kind`."""
        cdef int held = self.begin(key)
        return held if held <= 0 or held == kind else fault_key(Status.ERR_WRONG_TYPE, key)

    cdef inline int load_as(self, Slice key, int kind, Slice name) noexcept nogil:
        """Load an element of a key: 1, or 0 when it isn't there; ERR_WRONG_TYPE as `begin_as`."""
        cdef int status = self.begin_as(key, kind)
        if status <= 0:
            return status
        return self.load_element(kind, name) if name.size <= <size_t>MAX_KEY else 0

    cdef int _put_removals(self, int keep) noexcept nogil
    cdef int _put_resets(self) noexcept nogil
    cdef int _put_clears(self, int mask) noexcept nogil
    cdef int _put_element_floors(self, int kind) noexcept nogil
    cdef int _put_element(
        self, int kind, Slice name, uint8_t flags, Slice value, int64_t total, bint removes
    ) noexcept nogil
    cdef int _put_elements(
        self, int kind, const Slice* items, size_t count, bint with_values, int64_t* added
    ) noexcept nogil
    cdef int _shown_element(self, Slice* value) noexcept nogil

    # Whether this store's next increment of the loaded key, or element, begins its running total anew, where nothing
    # of the old one is left, or may be left anywhere: `row` is its own. The change then carries a floor of `zero` under
    # the timestamp just below its own, so that it doesn't matter who still has the old total and its floor.
    cdef bint begins_anew(self, const Row* row) noexcept nogil
    cdef bint begins_anew_in(self, size_t leaf) noexcept nogil            # the same, where there is no total of its own
    cdef int delta_begin_total(self, bint anew) noexcept nogil
    cdef int put_floor_anew(self, int64_t zero) noexcept nogil
    cdef int put_element_total(self, int kind, Slice name, int64_t total, bint anew, int64_t zero) noexcept nogil

    cdef int op_type(self, Slice key) noexcept nogil                       # a Kind
    cdef int64_t op_count(self) noexcept nogil                             # live keys (DBSIZE)
    cdef int op_delete(self, Slice key) noexcept nogil                     # 1 existed, 0 not
    # Write a tombstone to the key that `begin` named, whether or not anything is there; 1.
    cdef int put_tombstone(self) noexcept nogil
    # Unix ms; 1, or 0 no such key; a past deadline deletes
    cdef int op_expire_at(self, Slice key, int64_t deadline_ms) noexcept nogil
    cdef int op_persist(self, Slice key) noexcept nogil                    # 1 a deadline was removed, else 0
    # Unix ms; -1 without deadline, -2 no such key; errors are < -100 (Status - 100)
    cdef int64_t op_deadline(self, Slice key) noexcept nogil

    cdef int op_get(self, Slice key, Slice* value) noexcept nogil          # 1, 0, ERR_WRONG_TYPE
    # As op_get, of a decoded head that hasn't expired.
    cdef int show_string(self, const Head* head, Slice* value) noexcept nogil
    # 1 written, 0 not (NX/XX). deadline_ms 0: none. With SET_WANT_OLD, *found tells whether *old is set.
    cdef int op_set(
        self, Slice key, Slice value, int flags, int64_t deadline_ms, Slice* old, bint* found
    ) noexcept nogil
    cdef int op_increment(self, Slice key, int64_t amount, int64_t* result) noexcept nogil

    cdef int op_set_add(self, Slice key, const Slice* elements, size_t count, int64_t* added) noexcept nogil
    cdef int op_set_contains(self, Slice key, Slice element) noexcept nogil      # 1, 0
    # Take out elements of a set, fields of a map, ...; *removed: how many were there
    cdef int op_remove_elements(
        self, Slice key, int kind, const Slice* names, size_t count, int64_t* removed
    ) noexcept nogil
    # How many elements are alive of a set, fields of a map, ...
    cdef int op_cardinality(self, Slice key, int kind, int64_t* count) noexcept nogil

    # pairs: field, value, field, value ...; count is the number of pairs
    cdef int op_map_set(self, Slice key, const Slice* pairs, size_t count, int64_t* added) noexcept nogil
    cdef int op_map_get(self, Slice key, Slice field, Slice* value) noexcept nogil      # 1, 0
    cdef int op_map_increment(self, Slice key, Slice field, int64_t amount, int64_t* result) noexcept nogil
