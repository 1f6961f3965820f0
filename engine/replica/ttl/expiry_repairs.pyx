"""The updates that repair expiry conflicts; see expiry_repairs.pxd."""

cimport cython
from libc.stdint cimport uint8_t, uint64_t

from everwrite.crdt.change cimport PART_HEAD, Change, Part, part_next
from everwrite.crdt.clock cimport dot_compare, vector_covers
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.state cimport KIND_MAP, Element, Row, element_encode, element_live, head_decode
from everwrite.keys.deltas cimport delta_begin, delta_end, put_element
from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport Reader, Slice, buffer_slice, empty_slice, put_bytes, reader_of
from everwrite.util.status cimport Status

from everwrite.storage.scratch_map import ScratchMap

cdef enum:
    ENTRY_PAGE_BYTES = 256 << 10


@cython.auto_pickle(True)
cdef class Repair:
    """An update of one key that is owed after an expiry conflict."""

    def __init__(self):
        self.writers = {}

    cdef int run(self, Keyspace keys) except -1:
        raise NotImplementedError

    cdef size_t content_bytes(self) except? 0:
        return 0


@cython.auto_pickle(True)
cdef class Leftovers(Repair):
    """Removes this store's updates of fields that have expired."""

    cdef size_t content_bytes(self) except? 0:
        return 0 if self.parts is None else self.parts.memory_bytes

    cdef bint is_defeated(self, Keyspace keys) noexcept:
        """The plan ends a TTL that the delete has removed. A log would bring that back, and a state would not."""
        return dot_compare(keys.head.deleted, self.deleted) > 0

    cdef int plan(self, Keyspace keys, changes) except -1:
        self.parts, self.deleted = ScratchMap(keys.lsm), keys.head.deleted
        for parts in changes:
            self.parts.put(b"%012d" % len(self.parts), parts)
        return len(self.parts)

    cdef int run(self, Keyspace keys) except -1:
        if self.is_defeated(keys):
            return 0
        page = self.parts.page()
        for number, parts in page:
            checked(keys, keys.begin(bytes_slice(self.key)))
            checked(keys, delta_begin(keys))
            checked(keys, put_bytes(&keys.delta, <const uint8_t*><bytes>parts, len(parts)))
            checked(keys, delta_end(keys))
            self.parts.discard(number)
        self.is_unfinished = len(self.parts) != 0
        return len(page)


# ---- questions about the loaded key ----


cdef bint load_their_head(Keyspace keys, const Change* change) noexcept nogil:
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    return part_next(&r, &part) == 1 and part.tag == PART_HEAD and head_decode(&keys.theirs, part.value) == Status.OK


cdef uint64_t last_own_update(Keyspace keys) noexcept nogil:
    cdef uint64_t timestamp = 0
    cdef size_t i
    for i in range(keys.head.size):
        if is_own(keys, keys.head.rows[i].origin):
            timestamp = max(timestamp, keys.head.rows[i].context)
    return timestamp


cdef bint has_unstable_updates(Keyspace keys) noexcept nogil:
    cdef size_t i
    for i in range(keys.head.size):
        if is_own(keys, keys.head.rows[i].origin):
            if not vector_covers(keys.key_horizon(), keys.head.rows[i].origin, keys.head.rows[i].context):
                return True
    return False


# ---- its entries ----


def entries_of(Keyspace keys, int kind):
    """Yield (name, stored bytes) of the loaded key's elements of one kind."""
    start = b""
    while start is not None:
        entries, start = page_of_entries(keys, kind, start)
        yield from entries


cdef tuple page_of_entries(Keyspace keys, int kind, bytes start):
    cdef Walk walk
    cdef Slice name
    cdef size_t size = 0
    entries = []
    try:
        checked(keys, keys.walk_elements(kind, &walk))
        checked(keys, put_bytes(&walk.edge, <const uint8_t*>start, len(start)))
        while checked(keys, walk_next(&walk, keys.lsm, &name)):
            if size > ENTRY_PAGE_BYTES:
                return entries, copied(name)
            keys.encoded.size = 0
            checked(keys, walk_element(&walk, keys.lsm, &keys.their_element))
            checked(keys, element_encode(&keys.their_element, &keys.encoded))
            entries.append((copied(name), copied(buffer_slice(&keys.encoded))))
            size += name.size + keys.encoded.size
    finally:
        walk_free(&walk, keys.lsm)
    return entries, None


# ---- what is left of this store's updates ----


cdef size_t _keep_own_rows(Keyspace keys, Row* rows, size_t size) noexcept nogil:
    cdef size_t kept = 0
    cdef size_t i
    for i in range(size):
        if is_own(keys, rows[i].origin):
            rows[kept] = rows[i]
            kept += 1
    return kept


cdef list own_increment_removals(Keyspace keys, list names):
    """The parts of changes that remove this store's increments of the named fields."""
    cdef Element* element = &keys.element
    changes = []
    for name in names:
        checked(keys, keys.load_element(KIND_MAP, bytes_slice(name)))
        element.size = 0
        element.row_count = _keep_own_rows(keys, element.rows, element.row_count)
        if element_live(element):
            keys.delta.size = 0
            checked(keys, put_element(keys, KIND_MAP, bytes_slice(name), 0, empty_slice(), 0, True))
            changes.append(copied(buffer_slice(&keys.delta)))
    return changes
