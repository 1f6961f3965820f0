"""The operations of a data type. `types/NAME/kind.pyx` overrides those whose defaults do not suit it.

All elements have the same join (crdt/join.pxd). A type gives them their meaning, and keeps its indexes.
Callers use `(<DataType>DATA_TYPES[kind])`, and `TRAITS[kind]` for what needs no code; see crdt/kind_traits.pxd.

Thread safety: a method that takes `keys` needs the lock, and is about the loaded key. A negative result is a `Status`.
"""

from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.change cimport Change
from everwrite.crdt.join cimport Seen
from everwrite.crdt.kind_traits cimport KindFormat
from everwrite.crdt.state cimport Element, ElementDot, Replacement
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Buffer, Reader, Slice


cdef class DataType(KindFormat):
    # ---- joining `keys.their_element` into `keys.element`, in the order of the calls ----

    cdef int before_join(self, Keyspace keys, bint live, const Seen* seen) noexcept nogil   # if `indexed`
    # 1 if the writes that the join has left depend on something that is gone. They are then dropped.
    cdef int has_ended(self, Keyspace keys) noexcept nogil
    # The element has several writes. To get `note_losers` after the change, a type fills `keys.notes.losers`.
    cdef int mark_losers(self, Keyspace keys) noexcept nogil
    # If `indexed`: the element has changed, and is stored unpacked. Only `keys.encoded` has its values, if it is live.
    cdef int reindex(self, Keyspace keys, bint live) noexcept nogil
    cdef int after_removal(self, Keyspace keys, Slice name) noexcept nogil      # a delta has left it without a write
    cdef int note_losers(self, Keyspace keys, const Change* change) noexcept nogil

    # ---- footprint: the bytes that `maxmemory` counts, which are about those that Redis would need ----

    cdef int64_t footprint(self, const Element* element, Slice name) noexcept nogil     # of a live one; at least 1
    cdef int64_t value_footprint(self, Slice value) noexcept nogil
    cdef int64_t table_footprint(self, uint64_t count) noexcept nogil   # in addition, beyond Redis's compact encoding

    # ---- content: pairs of a name and a value that write the key anew, each with its length before it ----

    cdef int put_value(self, const Element* element, Buffer* into) noexcept nogil   # unless the kind is `joined`
    cdef bint is_trace(self, Slice value) noexcept nogil    # whether a write only accompanies that of another element
    cdef tuple decoded(self, Slice name, Slice value)       # a pair as `KeyContent` has it
    cdef tuple encoded(self, bytes name, bytes value)       # the reverse; raises ValueError or ArithmeticError
    # Of `whole` kinds. These two read and write any key, and return 1, or 0 if there is nothing. `read_whole` may
    # return ERR_TOO_LARGE beyond `limit` bytes.
    cdef int read_whole(self, Keyspace keys, Slice key, size_t limit, Buffer* into) noexcept nogil
    cdef int write_whole(self, Keyspace keys, Slice key, Reader* pairs) noexcept nogil
    # For the conflict journal: what the key holds, or `only` of those writes; and what a joined delta has written.
    # 1, or 0 and nothing if it is too large.
    cdef int put_held(self, Keyspace keys, const Replacement* only, size_t limit, Buffer* into) noexcept nogil
    cdef int put_edits(self, Keyspace keys, const Change* change, Buffer* into) noexcept nogil

    # ---- `why` and the feed ----

    # Required, unless the kind is `listed`. None: it has more than `bytes_max`. It may load the key again.
    cdef object value(self, Keyspace keys, int64_t bytes_max)
    cdef bytes shown_name(self, Slice name)                 # of a `listed` element
    cdef object shown_value(self, Slice value)
    # Of a `nested` kind: the texts that a change has edited, by pointer, with None for a removed one. None: all of it.
    cdef dict edited_values(self, Keyspace keys, const Change* change)
    # For a live export: the value of an event of a `listed` kind with a summary, and the other element whose current
    # state must come with this one, or None.
    cdef object mirrored_summary(self, Keyspace keys)
    cdef bytes mirrored_with(self, Slice name)

    # ---- names and values that hold timestamps or positions ----

    # With the timestamps that a `Restamper` (replica/restamp.pyx) gives. None: the value has none.
    cdef bytes restamped_name(self, bytes name, restamper)
    cdef bytes restamped_value(self, const ElementDot* write, restamper)
    # The name of a `positional` element as steps from the root, of which a position follows b"[".
    cdef tuple path_of(self, bytes name)
    cdef bytes name_of(self, tuple path)


cdef int64_t integer_footprint(int64_t number) noexcept nogil
cdef int64_t text_footprint(Slice text) noexcept nogil
cdef int64_t writes_footprint(const Element* element) noexcept nogil    # if all of its writes show
