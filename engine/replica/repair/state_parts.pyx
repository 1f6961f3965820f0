"""A key's state on its way to another store, in parts.

A large state is never in memory as a whole. It is read twice from a snapshot: once for the hash and the number of
parts, which each part carries, and once to send it.
"""

cimport cython
from libc.stdint cimport uint64_t

from everwrite.crdt.change cimport CHANGE_FULL_STATE, CHANGE_PART, Change, change_parse, put_change
from everwrite.crdt.clock cimport Dot
from everwrite.keys.elements cimport encode_elements, encode_head, encode_state
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.lsm_view cimport view_of_present
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport (
    Buffer, Slice, buffer_free, buffer_init, buffer_slice, put_bytes, slice_of,
)
from everwrite.util.hashing cimport hash64
from everwrite.util.status cimport check

from everwrite.crdt import parts as part_format
from everwrite.errors import PeerError

__all__ = ["StateParts", "parts_of"]

SMALL_STATE_BYTES = 8 << 20
"""A state with more bytes of elements is read from a snapshot."""

cdef enum:
    PREPARED_PARTS = 2  # in one step


cdef size_t _small_state_bytes() noexcept with gil:
    return SMALL_STATE_BYTES


cdef int encode_small_state(Keyspace keys, Buffer* into) noexcept nogil:
    cdef Buffer place
    cdef int status = encode_head(keys, into, Dot(0, 0))
    if status < 0 or keys.head.collection_count == 0 or (keys.head.collection_count == 1 and keys.head.pack.kind):
        return status if status < 0 else encode_elements(keys, into, NULL, <size_t>-1)
    buffer_init(&place)
    status = encode_elements(keys, into, &place, into.size + _small_state_bytes())
    buffer_free(&place)
    return status


cdef object current_state(Keyspace keys, bytes key, bint in_parts, bint skips_absent):
    cdef Slice name = bytes_slice(key)
    cdef Buffer state
    cdef bint skips
    cdef int status
    buffer_init(&state)
    try:
        with nogil:
            keys.lock()
            status = keys.errors.failed or keys.load(name.data[0], slice_of(name.data + 1, name.size - 1))
            skips = skips_absent and status == 0 and keys.background().size == 0
            if status >= 0 and not skips:
                status = encode_small_state(keys, &state) if in_parts else encode_state(keys, &state, Dot(0, 0))
            keys.unlock()
        keys.errors.check(status)
        if skips:
            return None
        return snapshot_parts(keys, key) if status == 1 else slice_bytes(buffer_slice(&state))
    finally:
        buffer_free(&state)


def parts_of(state not None):
    """`state` as `StateParts`, if it is bytes."""
    cdef StateParts made
    if isinstance(state, StateParts):
        return state
    made = StateParts.__new__(StateParts)
    made.split = part_format.split_state(state)
    made.is_prepared, made.size = True, len(state)
    made.name = part_format.position_of(made.split[0]).name if len(made.split) > 1 else 0
    return made


cdef object snapshot_parts(Keyspace keys, bytes key):
    cdef StateParts made = StateParts.__new__(StateParts)
    cdef Slice name = bytes_slice(key)
    cdef Change change
    cdef Buffer head
    cdef size_t noted
    made.key, made.places, made.part_bytes, made.owner = key, [b""], part_format.PART_BYTES, keys
    while made.owner.mutex_owner is not None:
        made.owner = made.owner.mutex_owner
    buffer_init(&head)
    keys.lock()
    try:
        keys.errors.check_usable()
        noted = keys.exported.size
        keys.errors.check(keys.load(name.data[0], slice_of(name.data + 1, name.size - 1)))
        keys.errors.check(encode_head(keys, &head, Dot(0, 0)))
        change_parse(buffer_slice(&head), &change)
        made.head, made.rolled_back = slice_bytes(change.parts), keys.rolled_back
        made.uncommitted = keys.exported.data[noted : keys.exported.size] if keys.exported.size > noted else b""
        made.frozen = Keyspace(keys.clock, keys.log)
        made.frozen.lsm = view_of_present(keys.lsm)
    finally:
        keys.unlock()
        buffer_free(&head)
    return made


# __dealloc__ needs `owner`.
@cython.no_gc_clear
cdef class StateParts:
    """The sequence of a state's parts, once `prepare` has returned True. A single part is the state itself.

    Methods raise ClosedError, StorageError, and PeerError if a write in the state may have been rolled back.

    Attributes:
        name: The hash that all parts carry.
        size: The bytes of the state.
        key: Its entry key, if it is read from a snapshot.
    """

    cdef readonly uint64_t name, size
    cdef readonly bint is_prepared
    cdef list split                     # the parts of a small state; None: they are read from `frozen`
    cdef Keyspace owner, frozen
    cdef readonly bytes key
    cdef bytes head
    cdef list places                    # of the first element of each part; see `encode_elements`
    cdef size_t part_bytes
    cdef bytes uncommitted              # as in `Keyspace.exported`
    cdef object rolled_back

    def __dealloc__(self):
        if self.frozen is not None:
            self.frozen = None
            # An erasure may be waiting for the tables that only this snapshot has kept.
            with nogil:
                self.owner.lsm.versions.bury()

    def prepare(self):
        """Do a bounded step. Returns whether the parts can be read now."""
        for _ in range(PREPARED_PARTS):
            if self.is_prepared:
                break
            content, following = self._read(len(self.places) - 1)
            self.name, self.size = hash64(bytes_slice(content), self.name), self.size + len(content)
            if following is None:
                self.is_prepared = True
            else:
                self.places.append(following)
        return self.is_prepared

    def __len__(self):
        assert self.is_prepared, "the parts are not counted yet"
        return len(self.places if self.split is None else self.split)

    def __getitem__(self, size_t index):
        cdef uint64_t count = len(self)
        cdef Buffer header
        if index >= count:
            raise IndexError(f"the state has {count} parts")
        if self.split is not None:
            return self.split[index]
        content, _ = self._read(index)
        buffer_init(&header)
        try:
            if count == 1:
                check(put_change(&header, CHANGE_FULL_STATE, Dot(0, 0), 0, bytes_slice(self.key)))
            else:
                check(put_change(
                    &header, CHANGE_FULL_STATE | CHANGE_PART, Dot(self.name, 0), count << 32 | index,
                    bytes_slice(self.key),
                ))
            return slice_bytes(buffer_slice(&header)) + content
        finally:
            buffer_free(&header)

    cdef tuple _read(self, size_t index):
        """The content of a part, and the place of the next one or None."""
        cdef Slice start = bytes_slice(self.places[index]), key = bytes_slice(self.key)
        cdef Slice head = bytes_slice(self.head), noted = bytes_slice(self.uncommitted)
        cdef Buffer content, place
        cdef int status
        buffer_init(&content)
        buffer_init(&place)
        self.owner.lock()
        try:
            self.owner.errors.check_usable()
            if noted.size and self.owner.rolled_back is not self.rolled_back:
                raise PeerError("a key state under way has writes that were not committed", cause="uncommitted")
            # Each part waits for their commit, also on a later connection.
            check(put_bytes(&self.owner.exported, noted.data, noted.size))
            check(put_bytes(&content, head.data, 0 if index else head.size))
            check(put_bytes(&place, start.data, start.size))
            with nogil:
                status = self.frozen.load(key.data[0], slice_of(key.data + 1, key.size - 1))
                if status >= 0:
                    status = encode_elements(self.frozen, &content, &place, self.part_bytes)
            self.owner.errors.check(status)
            return slice_bytes(buffer_slice(&content)), slice_bytes(buffer_slice(&place)) if status else None
        finally:
            self.owner.unlock()
            buffer_free(&content)
            buffer_free(&place)
