"""The updates that repair expiry conflicts; see expiry_repairs.pxd."""

cimport cython
from libc.stdint cimport uint8_t, uint64_t

from everwrite.crdt.change cimport (
    PART_HEAD, Change, Part, part_next, put_deadline_over, put_expiry, put_floors, put_register_end, put_seen,
)
from everwrite.crdt.clock cimport Dot, dot_compare, vector_covers
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.kind_traits cimport element_counts
from everwrite.crdt.state cimport (
    KIND_BOUNDED, KIND_MAP, KIND_STRING, Element, Head, Row, element_decode, element_encode, element_live,
    head_deadline, head_decode, head_kind, head_write_dot, row_live,
)
from everwrite.crdt.ttl.ttl_writes cimport ttl_setter
from everwrite.keys.deltas cimport delta_begin, delta_end, put_element
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.ttl.lifetime_writes cimport record_leftovers
from everwrite.storage.lsm cimport pin_release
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
    """Removes this store's updates that belong to an ended lifetime."""

    def __init__(self):
        self.writers, self.state = {}, b""

    cdef size_t content_bytes(self) except? 0:
        return len(self.state) + (0 if self.parts is None else self.parts.memory_bytes)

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
            if self.is_recorded:
                checked(keys, record_leftovers(keys, self.ttl, self.previous, bytes_slice(self.state), bool(parts)))
            checked(keys, delta_end(keys))
            self.parts.discard(number)
            self.state = b""
        self.is_unfinished = len(self.parts) != 0
        return len(page)


@cython.auto_pickle(True)
cdef class LostTtl(Repair):
    """Gives this store's updates that have survived a delete without a lifetime record their TTL back."""

    cdef int run(self, Keyspace keys) except -1:
        if head_deadline(&keys.head) == self.deadline:
            return 0
        if dot_compare(head_write_dot(&keys.head), self.deleted) > 0:
            # The delete's transaction has gone on. A replacement brings its own TTL.
            if is_own(keys, keys.head.dot.origin) or dot_compare(keys.head.dot, keys.head.replacement.dot) == 0:
                return 0
            if not shows_survivors(keys, self.deleted):
                return 0
            checked(keys, keys.begin(bytes_slice(self.key)))
        checked(keys, delta_begin(keys))
        # The mark keeps two stores from repeating each other's repairs.
        checked(keys, put_expiry(&keys.delta, self.deadline) or put_seen(&keys.delta, NULL, 0))
        return 1 + checked(keys, delta_end(keys))


# ---- questions about the loaded key ----


cdef bint has_own_ttl(Keyspace keys) noexcept nogil:
    """Whether this store has made the loaded key's newest EXPIRE or PERSIST, and no SET has replaced it."""
    return is_own(keys, ttl_setter(&keys.head).origin) and not (
        keys.head.has_register and dot_compare(keys.head.expiry_dot, head_write_dot(&keys.head)) < 0
    )


cdef bint outlives(const Head* head, Dot ended) noexcept nogil:
    """Whether the TTL is newer than the one that has ended, or has made its condition fail."""
    cdef int order = dot_compare(ended, head.expiry_dot)
    return order < 0 or (order == 0 and dot_compare(ttl_setter(head), ended) != 0)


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
    """Yield (name, stored bytes) of the loaded key's elements of one kind; for a string, of its head."""
    cdef Slice stored
    if kind == KIND_STRING:
        pin_release(&keys.element_pin)
        checked(keys, keys.lsm.get(buffer_slice(&keys.key), &keys.element_pin, &stored))
        yield b"", copied(stored)
    else:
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


cdef bint has_write(const Element* element, Dot dot) noexcept nogil:
    cdef size_t i
    for i in range(element.size):
        if dot_compare(element.dots[i].dot, dot) == 0:
            return True
    return False


# ---- what is left of this store's updates ----


cdef size_t _keep_own_rows(Keyspace keys, Row* rows, size_t size) noexcept nogil:
    cdef size_t kept = 0
    cdef size_t i
    for i in range(size):
        if is_own(keys, rows[i].origin):
            rows[kept] = rows[i]
            kept += 1
    return kept


cdef bint shows_survivors(Keyspace keys, Dot deleted) except -1:
    cdef const Head* head = &keys.head
    cdef bint adds = False
    cdef size_t i
    if head_kind(head) == KIND_STRING and head.has_register and not head.tombstone:
        # A string hides surviving elements; only increments add to it.
        for i in range(head.size):
            adds |= is_own(keys, head.rows[i].origin) and row_live(&head.rows[i])
        if not adds:
            return False
    return any(own_removals(keys, deleted))


def own_removals(Keyspace keys, Dot ended):
    """Yield the parts of changes that remove this store's live updates from the loaded key."""
    cdef Head* head = &keys.head
    cdef Element* element = &keys.element
    cdef size_t start
    cdef size_t kept
    cdef size_t i
    cdef int kind
    cdef int number
    keys.delta.size = 0
    # Tells a replica that has extended the TTL why this is removed.
    checked(keys, put_deadline_over(&keys.delta, ended))
    start = keys.delta.size
    for number in range(head.collection_count):
        kind = head.collections[number].kind
        for name, stored in entries_of(keys, kind) if head.collections[number].count else ():
            # The amounts of a bounded counter go with its creation.
            if kind == KIND_BOUNDED and not element_counts(kind, bytes_slice(name)):
                continue
            checked(keys, element_decode(element, bytes_slice(stored)))
            kept = 0
            for i in range(element.size):
                if is_own(keys, element.dots[i].dot.origin):
                    element.dots[kept] = element.dots[i]
                    kept += 1
            element.size = kept
            element.row_count = _keep_own_rows(keys, element.rows, element.row_count)
            if element_live(element):
                checked(keys, put_element(keys, kind, bytes_slice(name), 0, empty_slice(), 0, True))
            if keys.delta.size > CHANGE_BYTES:
                yield copied(buffer_slice(&keys.delta))
                keys.delta.size = start
    if head.has_register and not head.tombstone and is_own(keys, head.dot.origin):
        checked(keys, put_register_end(&keys.delta, head))
    # This spoils the loaded head, which the merge has already stored.
    head.size = _keep_own_rows(keys, head.rows, head.size)
    checked(keys, put_floors(&keys.delta, head.rows, head.size))
    if keys.delta.size > start:
        yield copied(buffer_slice(&keys.delta))


cdef list own_increment_removals(Keyspace keys, list names):
    """As `own_removals`, for this store's increments of the named fields."""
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
