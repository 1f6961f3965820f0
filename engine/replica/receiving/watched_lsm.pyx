"""Noting the writes to a key's entries; see watched_lsm.pxd."""

cimport cython

from everwrite.crdt.state cimport SPACE_ELEMENT, SPACE_EXPIRY, SPACE_FIELD_EXPIRY
from everwrite.storage.lsm cimport Lsm
from everwrite.util.coding cimport Slice, buffer_free, buffer_init, put_slice, slice_equal, slice_of

cdef enum:
    WRITTEN_KEYS_BYTES_MAX = 4 << 20
    OWNER_OFFSET = 5    # in the key of an element's entry: behind the space and the length


# As its base class.
@cython.no_gc_clear
cdef class WatchedLsm(Lsm):
    """An `Lsm` with a list of watches."""

    cdef void add_watch(self, KeyWatch* watch, Slice head_key) noexcept nogil:
        buffer_init(&watch.written)
        watch.head_key, watch.head_written, watch.lost = head_key, False, False
        watch.following = self.watches
        self.watches = watch

    cdef void remove_watch(self, KeyWatch* watch) noexcept nogil:
        cdef KeyWatch** link = &self.watches
        while link[0] != NULL and link[0] != watch:
            link = &link[0].following
        if link[0] != NULL:
            link[0] = watch.following
            buffer_free(&watch.written)

    cdef int put(self, Slice key, Slice value) noexcept nogil:
        if self.watches != NULL:
            _note_write(self.watches, key, False)
        return Lsm.put(self, key, value)

    cdef int put_parts(self, Slice key, Slice head, Slice tail) noexcept nogil:
        if self.watches != NULL:
            _note_write(self.watches, key, False)
        return Lsm.put_parts(self, key, head, tail)

    cdef int remove(self, Slice key) noexcept nogil:
        if self.watches != NULL:
            _note_write(self.watches, key, True)
        return Lsm.remove(self, key)

    def discard_memory(self):
        """As `Lsm.discard_memory`; all watches are lost."""
        cdef KeyWatch* watch = self.watches
        while watch != NULL:
            watch.lost = True
            watch = watch.following
        Lsm.discard_memory(self)


cdef void _note_write(KeyWatch* watch, Slice entry, bint removes) noexcept nogil:
    cdef Slice owner = slice_of(entry.data, 0)
    cdef bint has_owner = entry.size >= OWNER_OFFSET and SPACE_ELEMENT <= entry.data[0] <= SPACE_FIELD_EXPIRY
    if has_owner:
        owner = slice_of(entry.data + OWNER_OFFSET, entry.data[2] << 16 | entry.data[3] << 8 | entry.data[4])
        has_owner = entry.data[0] != SPACE_EXPIRY and OWNER_OFFSET + owner.size <= entry.size
    while watch != NULL:
        if slice_equal(entry, watch.head_key):
            watch.head_written = True
            watch.lost |= removes
        elif has_owner and not watch.lost and slice_equal(
            owner, slice_of(watch.head_key.data + 1, watch.head_key.size - 1)
        ):
            watch.lost = watch.written.size > WRITTEN_KEYS_BYTES_MAX or put_slice(&watch.written, entry) != 0
        watch = watch.following
