"""One page of a change feed, while it is being filled.

The log says which keys and elements have changed, and the current state says what they merged to. A change is shown
with its own value instead only if a later event is certain to restate the same key or element. So the last event of
each always carries the merged result. The clock is ignored: a key counts until it is removed.

A whole state can show changes that are still ahead in the log. Their own values would then take the key back in time,
so they are shown with the current value, or left to the later event that restates it.

Thread safety: every method needs the store's lock and the GIL.
"""

from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.change cimport Change
from everwrite.crdt.clock cimport Dot, Vector
from everwrite.crdt.key_map cimport KeyMap
from everwrite.crdt.partitions cimport PartitionSet
from everwrite.crdt.state cimport Head
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.store cimport Store
from everwrite.storage.walk cimport Walk
from everwrite.util.coding cimport Slice

cdef enum:
    # What an event and an element count for, beside their bytes.
    EVENT_BYTES = 64
    ELEMENT_BYTES = 16


cdef struct Effects:
    # What the parts of one change do.
    bint writes             # a string, which is `value`
    Slice value
    bint counts
    int removed_kinds       # masks, in which bit k stands for kind k
    int named_kinds
    int written_kinds
    bint resets
    bint ends_replacement
    bint expires
    bint sets_ttl
    int64_t deadline


cdef class Page:
    cdef Store store
    cdef Keyspace keys
    cdef PartitionSet partitions        # None: all
    cdef KeyMap key_map
    cdef int database
    cdef Slice prefix                   # of the keys as clients name them; borrowed from `prefix_bytes`
    cdef bytes prefix_bytes
    cdef bint full_state                # see `Selection`
    cdef dict regions
    cdef Vector position
    cdef Vector included                # the changes that this page's values include
    cdef uint64_t floor
    cdef dict previewed                 # see `Shard`
    cdef size_t size
    cdef size_t size_max
    cdef readonly list events
    cdef readonly list remainders
    # Of the event that is being made.
    cdef Dot dot
    cdef bytes key
    cdef str part
    cdef bint snapshot
    cdef uint64_t previewed_upto        # of its key, if that covers its change; else 0

    cdef bint selects(self, Slice key) noexcept nogil       # a stored key
    cdef bint holds(self, Slice key) noexcept nogil         # whether it is in `partitions`
    cdef bint is_full(self) noexcept
    cdef int add_change(self, const Change* change) except -1   # one that `position` has just been raised to
    cdef int add_state(self, Slice key, bint snapshot) except -1
    cdef int add_remainder(self, remainder) except -1

    cdef int _load(self, Slice key) except -1
    cdef bint _shows(self, int kind, Slice name) noexcept
    cdef int _note_preview(self, uint64_t limit=*) except -1
    cdef bint _is_later(self, Dot dot) noexcept
    cdef bint _key_changes_later(self) noexcept
    cdef bint _string_changes_later(self) noexcept
    cdef bint _element_changes_later(self) noexcept
    cdef bint _is_rebuilt_later(self, int kind) except -1
    cdef int _emit(self, str op, int kind, value, dict elements, int64_t deadline, dict ttls) except -1
    cdef int _emit_whole(self, int kind) except -1
    cdef int _emit_collection(self, str op, int kind, Slice start, bint only_final=*) except -1
    cdef int _emit_named(self, str op, int kind, const Change* change) except -1
    cdef int _put_current(self, int kind, Slice name, dict elements, dict ttls) except -1


cdef int _read_effects(const Change* change, Effects* does) except -1
cdef bint _is_mixed(const Head* head) noexcept
cdef int _open_elements(Keyspace keys, int kind, Slice start, Walk* walk) except -1
cdef bint _next_element(Keyspace keys, Walk* walk, Slice* name) except -1
