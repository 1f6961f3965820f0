"""The loaded key's elements; see elements.pxd for the invariants."""

from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memcmp

from everwrite.crdt.change cimport CHANGE_FULL_STATE, PART_ELEMENT_STATE, PART_HEAD, Part, part_next, put_change
from everwrite.crdt.clock cimport Dot, vector_free, vector_get, vector_init
from everwrite.crdt.digest cimport digest_key, element_item, leaf_of, no_sum, sum_add, sum_subtract
from everwrite.crdt.join cimport CHANGED, CONFLICT, Seen, join_element
from everwrite.crdt.partitions cimport leaf_set_free, leaf_set_has
from everwrite.crdt.scores cimport SCORE_SIZE, element_score, store_score
from everwrite.crdt.state cimport (
    CREATION_NAME,
    ELEMENT_KIND_COUNT,
    KIND_BOUNDED,
    KIND_SORTED_SET,
    MAX_STATE,
    SPACE_USER,
    Collection,
    Kind,
    Row,
    Sum,
    element_clear,
    element_counts,
    element_decode,
    element_encode,
    element_free,
    element_init,
    element_key,
    element_live,
    head_collection,
    head_context,
    head_encode,
    head_find,
    head_free,
    head_init,
    head_row,
    show_element,
)
from everwrite.storage.lsm cimport LsmIterator, Pin, pin_init, pin_release
from everwrite.storage.walk cimport Walk, walk_free, walk_init, walk_next
from everwrite.util.coding cimport (
    Buffer,
    Reader,
    Slice,
    buffer_free,
    buffer_init,
    buffer_slice,
    put_bytes,
    put_slice,
    put_u8,
    reader_of,
    slice_compare,
    slice_of,
)
from everwrite.util.status cimport Status, fault_corrupt, fault_key


cdef class ElementStore:
    """The key that is loaded, and its elements; `Keyspace` loads keys and merges changes into them."""

    def __cinit__(self):
        head_init(&self.head)
        head_init(&self.theirs)
        vector_init(&self.horizon)
        vector_init(&self.nothing)
        element_init(&self.element)
        element_init(&self.their_element)
        pin_init(&self.element_pin)
        buffer_init(&self.key)
        buffer_init(&self.element_key)
        buffer_init(&self.creation_key)
        buffer_init(&self.encoded)

    def __dealloc__(self):
        pin_release(&self.element_pin)
        head_free(&self.head)
        vector_free(&self.horizon)
        leaf_set_free(&self.unfilled)
        head_free(&self.theirs)
        element_free(&self.element)
        element_free(&self.their_element)
        buffer_free(&self.key)
        buffer_free(&self.element_key)
        buffer_free(&self.creation_key)
        buffer_free(&self.encoded)

    cdef Slice loaded_key(self) noexcept nogil:
        return slice_of(self.key.data + 1, self.key.size - 1)

    cdef int load_element(self, int kind, Slice name) noexcept nogil:
        cdef Slice stored
        cdef int found
        pin_release(&self.element_pin)
        if element_key(&self.element_key, self.loaded_key(), kind, name) != 0:
            return Status.ERR_MEMORY
        found = self.lsm.get(buffer_slice(&self.element_key), &self.element_pin, &stored)
        if found <= 0:
            element_clear(&self.element)
            return found
        if element_decode(&self.element, stored) != Status.OK:
            return fault_corrupt(b"key state", 0, b"an element can't be decoded")
        return 1

    cdef Slice element_name(self) noexcept nogil:
        # Space, length of the key and kind stand around the key.
        cdef size_t start = 5 + self.key.size
        return slice_of(self.element_key.data + start, self.element_key.size - start)

    cdef int walk_elements(self, int kind, Walk* walk) noexcept nogil:
        cdef int failed = walk_init(walk, self.lsm)
        failed |= element_key(&walk.prefix, self.loaded_key(), kind, slice_of(NULL, 0))
        failed |= put_bytes(&walk.edge, walk.prefix.data, walk.prefix.size)
        return Status.ERR_MEMORY if failed else Status.OK

    cdef const Vector* background(self) noexcept nogil:
        if (
            self.unfilled.words != NULL
            and self.key.data[0] == SPACE_USER
            and leaf_set_has(&self.unfilled, leaf_of(digest_key(buffer_slice(&self.key))))
        ):
            return &self.nothing
        return &self.horizon

    cdef uint64_t key_context(self, uint64_t origin) noexcept nogil:
        return max(head_context(&self.head, origin), vector_get(self.background(), origin))

    cdef int spell_out_context(self) noexcept nogil:
        cdef const Vector* behind = self.background()
        cdef size_t i
        for i in range(behind.size):
            if self._cover(behind.dots[i].origin, behind.dots[i].timestamp) < 0:
                return Status.ERR_MEMORY
        return self.cover_elements()

    cdef int _cover(self, uint64_t origin, uint64_t timestamp) noexcept nogil:
        cdef Row* row = head_row(&self.head, origin)
        if row == NULL:
            return Status.ERR_MEMORY
        if row.context < timestamp:
            row.context = timestamp
        return Status.OK

    cdef int cover_elements(self) noexcept nogil:
        cdef Walk walk
        cdef Slice name
        cdef int status = Status.OK
        cdef int i
        if self.horizon.size == 0 or self.background() == &self.horizon:
            return Status.OK
        for i in range(self.head.collection_count):
            status = self.walk_elements(self.head.collections[i].kind, &walk)
            while status >= 0:
                status = walk_next(&walk, self.lsm, &name)
                if status <= 0:
                    break
                if element_decode(&self.their_element, self.lsm.value(walk.it)) < 0:
                    status = fault_corrupt(b"key state", 0, b"an element can't be decoded")
                elif self._cover_element(&self.their_element) < 0:
                    status = Status.ERR_MEMORY
            walk_free(&walk, self.lsm)
            if status < 0:
                break
        element_clear(&self.their_element)
        return status

    cdef int _cover_element(self, const Element* element) noexcept nogil:
        cdef int failed = 0
        cdef size_t i
        for i in range(element.size):
            failed |= self._cover(element.dots[i].dot.origin, element.dots[i].dot.timestamp)
        for i in range(element.row_count):
            failed |= self._cover(element.rows[i].origin, max(element.rows[i].counter, element.rows[i].floor))
        return failed

    cdef int content(self, int kind, size_t limit, Buffer* into) noexcept nogil:
        cdef Walk walk
        cdef Slice name
        cdef int status
        into.size = 0
        if kind == KIND_BOUNDED:
            return 1
        status = self.walk_elements(kind, &walk)
        while status >= 0 and into.size <= limit:
            status = walk_next(&walk, self.lsm, &name)
            if status <= 0:
                break
            if element_decode(&self.their_element, self.lsm.value(walk.it)) < 0:
                status = fault_corrupt(b"key state", 0, b"an element can't be decoded")
            else:
                status = put_written(kind, name, &self.their_element, into)
        walk_free(&walk, self.lsm)
        if status >= 0 and into.size <= limit:
            return 1
        into.size = 0
        return min(status, 0)

    cdef int encode_state(self, Buffer* into, Dot dot) noexcept nogil:
        """The loaded key as a full-state change named by `dot` (0, 0: none). Lasts: appended to `into`."""
        cdef Walk walk
        cdef Slice name
        cdef int failed
        cdef int status
        cdef int kind
        cdef int i
        # Whoever joins it knows another horizon, or none.
        status = self.spell_out_context()
        if status < 0:
            return status
        failed = put_change(into, CHANGE_FULL_STATE, dot, 0, buffer_slice(&self.key))
        failed |= self._encode_shared_head()
        failed |= put_u8(into, PART_HEAD) | put_slice(into, buffer_slice(&self.encoded))
        if failed:
            return Status.ERR_MEMORY
        for i in range(self.head.collection_count):
            kind = self.head.collections[i].kind
            status = self.walk_elements(kind, &walk)
            while status >= 0:
                status = walk_next(&walk, self.lsm, &name)
                if status <= 0:
                    break
                failed = put_u8(into, PART_ELEMENT_STATE) | put_u8(into, <uint8_t>kind)
                failed |= put_slice(into, name) | put_slice(into, self.lsm.value(walk.it))
                if failed:
                    status = Status.ERR_MEMORY
                elif into.size > MAX_STATE:
                    status = fault_key(Status.ERR_STATE_TOO_LARGE, self.loaded_key())
            walk_free(&walk, self.lsm)
            if status < 0:
                return status
        return Status.OK

    cdef int _encode_shared_head(self) noexcept nogil:
        """The head for other stores, into `encoded`: without what it says of local indexes."""
        cdef int levels[ELEMENT_KIND_COUNT]
        cdef int failed
        cdef int i
        for i in range(self.head.collection_count):
            levels[i] = self.head.collections[i].levels
            self.head.collections[i].levels = 0
        self.encoded.size = 0
        failed = head_encode(&self.head, &self.encoded)
        for i in range(self.head.collection_count):
            self.head.collections[i].levels = levels[i]
        return failed

    # ---- joining ----

    cdef int merge_element(self, int kind, bint present, const Seen* seen) noexcept nogil:
        """Join `their_element` into `element`, which stands under `element_key`, and store it."""
        cdef bint live_before = present and element_live(&self.element)
        cdef bint live
        cdef Collection* held
        cdef Slice name = self.element_name()
        cdef int ended
        cdef Sum item = element_item(&self.element, kind, name) if live_before else no_sum()
        cdef int status = self.element_before(kind, live_before)
        if status < 0:
            return status
        status = join_element(&self.element, self.head.rows, self.head.size, &self.their_element, seen)
        if status < 0:
            return status
        if status & CONFLICT:
            self.conflicts_add_remove += 1
        ended = self._is_ended(kind) if self.element.size else 0
        if ended < 0:
            return ended
        if ended:
            # The delete that ended its generation, and whoever has seen both, speak for it: a creation is written once.
            self.element.size = 0
        if not (status & CHANGED or ended):
            return Status.OK
        if self.element.size == 0 and self.element.row_count == 0:
            # Nothing to keep: the context of the key tells that the element was removed.
            status = self.lsm.remove(buffer_slice(&self.element_key)) if present else Status.OK
        else:
            self.encoded.size = 0
            if element_encode(&self.element, &self.encoded) < 0:
                return Status.ERR_MEMORY
            status = self.lsm.put(buffer_slice(&self.element_key), buffer_slice(&self.encoded))
        if status < 0:
            return status
        live = element_live(&self.element)
        sum_subtract(&self.head.sum, item)
        sum_add(&self.head.sum, element_item(&self.element, kind, name))
        # Also for an element of floors alone: the head must tell that the kind has entries.
        held = head_collection(&self.head, kind)
        if held == NULL:
            return Status.ERR_MEMORY
        if element_counts(kind, self.element_name()):
            if live and not live_before:
                held.count += 1
            elif live_before and not live:
                held.count -= 1
        return self.element_after(kind, live)

    cdef int _is_ended(self, int kind) noexcept nogil:
        cdef size_t prefix = 6 + self.loaded_key().size
        cdef Slice found
        cdef Pin pin
        cdef int status
        if kind != Kind.KIND_BOUNDED or self.element_key.size <= prefix + CREATION_NAME:
            return 0
        self.creation_key.size = 0
        if put_bytes(&self.creation_key, self.element_key.data, prefix + CREATION_NAME) != 0:
            return Status.ERR_MEMORY
        pin_init(&pin)
        status = self.lsm.get(buffer_slice(&self.creation_key), &pin, &found)
        pin_release(&pin)
        return status if status < 0 else status == 0

    cdef int element_before(self, int kind, bint live) noexcept nogil:
        return Status.OK

    cdef int element_after(self, int kind, bint live) noexcept nogil:
        return Status.OK

    cdef int sweep_kinds(self, int mask, const Seen* seen, const Slice* parts) noexcept nogil:
        """`_sweep` for every kind in the mask that this side or, with `parts`, the other has elements of."""
        cdef int status
        cdef int kind
        for kind in range(Kind.KIND_SET, Kind.KIND_SEQUENCE + 1):
            if mask >> kind & 1 and (
                head_find(&self.head, kind) != NULL or (parts != NULL and head_find(&self.theirs, kind) != NULL)
            ):
                status = self._sweep(kind, seen, parts)
                if status < 0:
                    return status
        return Status.OK

    cdef int _sweep(self, int kind, const Seen* seen, const Slice* parts) noexcept nogil:
        """Join every element of one kind with what the other side has of it.

        `parts` NULL: the other side has no element (a clear). Else they are a full state's
        encoded parts, in the order of the iteration, and both sequences are walked together.
        """
        cdef LsmIterator* it = self.lsm.iterator()
        cdef Reader r
        cdef Part part
        cdef Buffer prefix
        cdef Slice stored_key
        cdef Slice name
        cdef int status
        cdef int more_theirs = 0
        cdef int at_mine
        cdef int order
        if it == NULL:
            return Status.ERR_MEMORY
        buffer_init(&prefix)
        status = element_key(&prefix, self.loaded_key(), kind, slice_of(NULL, 0))
        if parts != NULL:
            r = reader_of(parts[0])
            more_theirs = self._next_of_kind(&r, kind, &part)
        at_mine = self.lsm.seek(it, buffer_slice(&prefix)) if status == 0 else status
        while at_mine >= 0 and more_theirs >= 0:
            if at_mine:
                stored_key = self.lsm.key(it)
                if stored_key.size < prefix.size or memcmp(stored_key.data, prefix.data, prefix.size) != 0:
                    at_mine = 0
            if not at_mine and not more_theirs:
                break
            if at_mine:
                name = slice_of(stored_key.data + prefix.size, stored_key.size - prefix.size)
            order = -1 if not more_theirs else (1 if not at_mine else slice_compare(name, part.name))
            element_clear(&self.element)
            element_clear(&self.their_element)
            if order <= 0:
                self.element_key.size = 0
                status = put_bytes(&self.element_key, stored_key.data, stored_key.size)
                if status == 0:
                    status = element_decode(&self.element, self.lsm.value(it))
            else:
                status = element_key(&self.element_key, self.loaded_key(), kind, part.name)
            if status == 0 and order >= 0:
                status = element_decode(&self.their_element, part.value)
            if status == 0:
                status = self.merge_element(kind, order <= 0, seen)
            if status < 0:
                break
            if order >= 0:
                more_theirs = self._next_of_kind(&r, kind, &part)
            if order <= 0:
                at_mine = self.lsm.next(it)
        self.lsm.iterator_free(it)
        buffer_free(&prefix)
        if status < 0:
            return status
        return at_mine if at_mine < 0 else (more_theirs if more_theirs < 0 else Status.OK)

    cdef int _next_of_kind(self, Reader* r, int kind, Part* part) noexcept nogil:
        cdef int status
        while True:
            status = part_next(r, part)
            if status <= 0:
                return status
            if part.tag == PART_ELEMENT_STATE and part.kind == kind:
                return 1


cdef int put_written(int kind, Slice name, const Element* element, Buffer* into) noexcept nogil:
    cdef uint8_t text[24]
    cdef Slice value
    cdef size_t i
    cdef int failed = 0
    if not element_live(element):
        return Status.OK
    if 1 << kind & JOINED_KINDS:
        for i in range(element.size):
            failed |= put_slice(into, name) | put_slice(into, element.dots[i].value)
        return Status.ERR_MEMORY if failed else Status.OK
    if kind == KIND_SORTED_SET:
        store_score(text, element_score(element))
        value = slice_of(text, SCORE_SIZE)
    elif show_element(element, <char*>text, &value) < 0:
        return Status.ERR_MEMORY
    return Status.ERR_MEMORY if (put_slice(into, name) | put_slice(into, value)) != 0 else Status.OK
