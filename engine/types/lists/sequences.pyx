"""Sequences; see sequences.pxd."""

from libc.stdint cimport int64_t, uint64_t
from libc.stdlib cimport free

from everwrite.crdt.change cimport ELEMENT_WRITE
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.positions cimport PLACE_SUFFIX_MAX, place_between, place_name, position_valid
from everwrite.crdt.state cimport KIND_SEQUENCE, MAX_KEY, MAX_VALUE, SPACE_USER, element_free, element_init, head_count
from everwrite.keys.collections cimport op_remove_elements
from everwrite.keys.deltas cimport delta_begin, delta_end, put_element, put_removals
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.ranks cimport rank_find, rank_of
from everwrite.storage.walk cimport walk_free, walk_next
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Buffer, Slice, buffer_free, buffer_slice, malloc_zeroed, put_bytes, put_u8, slice_of
from everwrite.util.status cimport Status, fault_corrupt, fault_key

from everwrite.crdt.positions import renumbering


cdef class Sequences:
    """Sequence operations on a keyspace."""

    def __cinit__(self, Keyspace keys not None):
        self.keys = keys

    def __dealloc__(self):
        buffer_free(&self.left_name)
        buffer_free(&self.right_name)
        buffer_free(&self.item_name)
        buffer_free(&self.popped)

    # ---- walking ----

    cdef int items_open(self, Slice key, bint reverse, const Slice* edge, bint beyond, Items** it) noexcept nogil:
        cdef int status = self.keys.begin_as(key, KIND_SEQUENCE)
        it[0] = NULL
        if status <= 0:
            return status
        status = self._items_start(reverse, edge, beyond, it)
        return status if status < 0 else 1

    cdef int _items_start(self, bint reverse, const Slice* edge, bint beyond, Items** it) noexcept nogil:
        """A walk along the loaded key's items."""
        cdef int failed
        it[0] = <Items*>malloc_zeroed(sizeof(Items))
        if it[0] == NULL:
            return Status.ERR_MEMORY
        element_init(&it[0].element)
        failed = self.keys.walk_elements(KIND_SEQUENCE, &it[0].walk)
        it[0].walk.reverse = reverse
        it[0].walk.beyond_edge = beyond
        if edge != NULL:
            failed |= put_bytes(&it[0].walk.edge, edge.data, edge.size)
        elif reverse:
            # Above all positions, which begin with 0x40 or 0x80.
            failed |= put_u8(&it[0].walk.edge, 0xFF)
        if failed:
            self.items_close(it[0])
            it[0] = NULL
            return Status.ERR_MEMORY
        return Status.OK

    cdef int items_next(self, Items* it, Slice* position, Slice* value) noexcept nogil:
        cdef int status = walk_next(&it.walk, self.keys.lsm, position)
        if status <= 0:
            return status
        if walk_element(&it.walk, self.keys.lsm, &it.element) < 0 or it.element.size == 0:
            return fault_corrupt(b"key state", 0, b"an item of a sequence can't be decoded")
        value[0] = it.element.dots[it.element.size - 1].value
        return 1

    cdef void items_close(self, Items* it) noexcept nogil:
        if it != NULL:
            walk_free(&it.walk, self.keys.lsm)
            element_free(&it.element)
            free(it)

    cdef int _open_at(
        self, uint64_t index, bint from_end, Items** it, Slice* position, Slice* value
    ) noexcept nogil:
        """A walk that stands on the item of the loaded key with the index: 1, or 0 beyond the ends."""
        cdef uint64_t size = head_count(&self.keys.head, KIND_SEQUENCE)
        cdef Slice place
        cdef int status
        it[0] = NULL
        if index >= size:
            return 0
        index = size - 1 - index if from_end else index
        if index and (status := rank_find(self.keys, KIND_SEQUENCE, index)) <= 0:
            return status
        place = buffer_slice(&self.keys.order.place_found)
        status = self._items_start(False, &place if index else NULL, False, it)
        return status if status < 0 else self.items_next(it[0], position, value)

    cdef int items_open_at(
        self, Slice key, uint64_t index, bint from_end, Items** it, Slice* position, Slice* value
    ) noexcept nogil:
        cdef int status = self.keys.begin_as(key, KIND_SEQUENCE)
        it[0] = NULL
        return status if status <= 0 else self._open_at(index, from_end, it, position, value)

    # ---- operations ----

    cdef int _nearest(self, bint reverse, const Slice* edge, bint beyond, Buffer* into) noexcept nogil:
        """The name of the first item of a walk; empty when there is none."""
        cdef Items* it
        cdef Slice name
        cdef Slice value
        cdef int status = self._items_start(reverse, edge, beyond, &it)
        into.size = 0
        if status == Status.OK:
            status = self.items_next(it, &name, &value)
            if status > 0 and put_bytes(into, name.data, name.size) != 0:
                status = Status.ERR_MEMORY
        self.items_close(it)
        return status if status < 0 else Status.OK

    cdef int _find_gap(self, int where, Slice position, uint64_t index) noexcept nogil:
        """The names on both sides of a place in the loaded key, into left_name and right_name; empty at an end."""
        cdef Slice name
        cdef int status = Status.OK
        self.left_name.size = 0
        self.right_name.size = 0
        if where == Where.AT_INDEX:
            if index >= head_count(&self.keys.head, KIND_SEQUENCE):
                return self._nearest(True, NULL, False, &self.left_name)
            status = rank_find(self.keys, KIND_SEQUENCE, index)
            if (
                status > 0
                and put_bytes(&self.right_name, self.keys.order.place_found.data, self.keys.order.place_found.size) != 0
            ):
                status = Status.ERR_MEMORY
            if status > 0:
                name = buffer_slice(&self.right_name)
                status = self._nearest(True, &name, True, &self.left_name)
            return status if status < 0 else Status.OK
        # The item at the position, where it is still there, lies on the left of AFTER and on the right of BEFORE.
        status = self._nearest(True, &position, where == Where.BEFORE_POSITION, &self.left_name)
        status = status or self._nearest(False, &position, where == Where.AFTER_POSITION, &self.right_name)
        return status

    cdef int insert(
        self, Slice key, int where, Slice position, uint64_t index, const Slice* values, size_t count
    ) noexcept nogil:
        cdef size_t i
        cdef int kind = self.keys.begin_as(key, KIND_SEQUENCE)
        cdef int status = Status.OK
        if kind < 0:
            return kind
        for i in range(count):
            if values[i].size > <size_t>MAX_VALUE:
                return fault_key(Status.ERR_TOO_LARGE, key)
        if where != Where.AT_INDEX and not position_valid(position):
            return fault_key(Status.ERR_NOT_A_POSITION, key)
        self.left_name.size = 0
        self.right_name.size = 0
        if kind == KIND_SEQUENCE:
            status = self._find_gap(where, position, index)
        status = status or _begin_insert(self)
        while status == Status.OK and self.place.path.size + PLACE_SUFFIX_MAX > <size_t>MAX_KEY:
            if (status := _renumber_items(self)) <= 0:
                break
            status = min(self.keys.load(SPACE_USER, key), 0) or _begin_insert(self)
        if status == Status.ERR_DECODE:
            return fault_corrupt(b"key state", 0, b"a position can't be decoded")
        if status < 0:
            return status
        for i in range(count):
            if place_name(&self.place, i, count, &self.item_name) != 0:
                return Status.ERR_MEMORY
            if self.item_name.size > <size_t>MAX_KEY:
                return fault_key(Status.ERR_TOO_LARGE, key)
            if put_element(
                self.keys, KIND_SEQUENCE, buffer_slice(&self.item_name), ELEMENT_WRITE, values[i], 0, False
            ) != 0:
                return Status.ERR_MEMORY
        return delta_end(self.keys)

    cdef int _load_item(self, Slice key, Slice position) noexcept nogil:
        """Load the item at a position: 1, or 0 when it isn't there."""
        return self.keys.load_as(key, KIND_SEQUENCE, position) if position_valid(position) else fault_key(
            Status.ERR_NOT_A_POSITION, key
        )

    cdef int _write_item(self, Slice position, Slice value) noexcept nogil:
        cdef int status = delta_begin(self.keys)
        status = status or put_removals(self.keys, KIND_SEQUENCE)
        status = status or self.keys.load_element(KIND_SEQUENCE, position)
        if status >= 0:
            status = put_element(self.keys, KIND_SEQUENCE, position, ELEMENT_WRITE, value, 0, True)
        status = status or delta_end(self.keys)
        return status if status < 0 else 1

    cdef int set(self, Slice key, Slice position, Slice value) noexcept nogil:
        cdef int status
        if value.size > <size_t>MAX_VALUE:
            return fault_key(Status.ERR_TOO_LARGE, key)
        status = self._load_item(key, position)
        return status if status <= 0 else self._write_item(position, value)

    cdef int _name_at(self, Slice key, uint64_t index, bint from_end, Buffer* text) noexcept nogil:
        """The item with the index: its position into item_name, and, unless NULL, its value into `text`."""
        cdef Items* it
        cdef Slice name
        cdef Slice value
        cdef int status = self.items_open_at(key, index, from_end, &it, &name, &value)
        self.item_name.size = 0
        if status == 1 and put_bytes(&self.item_name, name.data, name.size) != 0:
            status = Status.ERR_MEMORY
        if status == 1 and text != NULL:
            text.size = 0
            if put_bytes(text, value.data, value.size) != 0:
                status = Status.ERR_MEMORY
        self.items_close(it)
        return status

    cdef int set_at(self, Slice key, uint64_t index, bint from_end, Slice value) noexcept nogil:
        cdef int status
        if value.size > <size_t>MAX_VALUE:
            return fault_key(Status.ERR_TOO_LARGE, key)
        status = self._name_at(key, index, from_end, NULL)
        return status if status <= 0 else self._write_item(buffer_slice(&self.item_name), value)

    cdef int pop(self, Slice key, uint64_t index, bint from_end, Slice* value) noexcept nogil:
        cdef int64_t removed
        cdef Slice name
        cdef int status = self._name_at(key, index, from_end, &self.popped)
        if status <= 0:
            return status
        value[0] = buffer_slice(&self.popped)
        name = buffer_slice(&self.item_name)
        status = op_remove_elements(self.keys, key, KIND_SEQUENCE, &name, 1, &removed)
        return status if status < 0 else 1

    cdef int get(self, Slice key, Slice position, Slice* value) noexcept nogil:
        cdef int status = self._load_item(key, position)
        if status == 1:
            value[0] = self.keys.element.dots[self.keys.element.size - 1].value
        return status

    cdef int index(self, Slice key, Slice position, uint64_t* index) noexcept nogil:
        cdef int status
        index[0] = 0
        if not position_valid(position):
            return fault_key(Status.ERR_NOT_A_POSITION, key)
        status = self.keys.begin_as(key, KIND_SEQUENCE)
        return status if status <= 0 else rank_of(self.keys, KIND_SEQUENCE, position, index)


cdef int _begin_insert(Sequences self) noexcept nogil:
    """Begin a change, and choose its place between `left_name` and `right_name`."""
    return delta_begin(self.keys) or put_removals(self.keys, KIND_SEQUENCE) or place_between(
        buffer_slice(&self.left_name), buffer_slice(&self.right_name), self.keys.own_origin, self.keys.clock.last,
        &self.place,
    )


cdef int _renumber_items(Sequences self) noexcept with gil:
    """Use the begun change to shorten the positions around the place. 1, 0 if it is left unused, or an error."""
    cdef Keyspace keys = self.keys
    cdef int failure = 0

    def items_under(bytes prefix):
        nonlocal failure
        cdef Items* it = NULL
        cdef Slice name, value, edge = bytes_slice(prefix)
        cdef int status = self._items_start(False, &edge, False, &it)
        try:
            while status >= 0:
                status = self.items_next(it, &name, &value)
                if status <= 0 or not slice_bytes(name).startswith(prefix):
                    break
                yield slice_bytes(name), name.size + len(prefix) + value.size
            failure = min(status, failure)
        finally:
            self.items_close(it)

    try:
        moves = renumbering(slice_bytes(self.place.path), slice_bytes(buffer_slice(&self.left_name)), items_under)
        for old, new in moves.items():
            failure = failure or _put_move(keys, bytes_slice(old), bytes_slice(new))
        failure = failure or _follow_move(&self.left_name, moves) or _follow_move(&self.right_name, moves)
    except (MemoryError, ValueError) as error:
        return Status.ERR_MEMORY if isinstance(error, MemoryError) else Status.ERR_DECODE
    return failure if failure or not moves else min(delta_end(keys), 0) or 1


cdef int _put_move(Keyspace keys, Slice source, Slice target) noexcept nogil:
    cdef int status = keys.load_element(KIND_SEQUENCE, source)
    if status < 0:
        return status
    status = put_element(
        keys, KIND_SEQUENCE, target, ELEMENT_WRITE, keys.element.dots[keys.element.size - 1].value, 0, False
    )
    status |= put_element(keys, KIND_SEQUENCE, source, 0, slice_of(NULL, 0), 0, True)
    return Status.ERR_MEMORY if status else Status.OK


cdef int _follow_move(Buffer* name, dict moves) except? -1:
    cdef bytes moved = moves.get(slice_bytes(buffer_slice(name)))
    if moved is None:
        return Status.OK
    name.size = 0
    return Status.ERR_MEMORY if put_bytes(name, <const char*>moved, len(moved)) else Status.OK
