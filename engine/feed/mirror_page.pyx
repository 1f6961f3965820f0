"""Turns changes into the current values of what they name; see mirror_page.pxd."""

cimport cython
from libc.stdint cimport int64_t, uint8_t

from everwrite.crdt.change cimport (
    CHANGE_FULL_STATE, PART_COUNTER, PART_EDIT, PART_ELEMENT, PART_REGISTER, REGISTER_FOLD, Change, Part, Patch,
    part_next, patch_next,
)
from everwrite.crdt.clock cimport vector_raise
from everwrite.crdt.key_map cimport lists_key, selecting_number
from everwrite.crdt.kind_traits cimport DATA_TYPES, TRAITS, is_summary
from everwrite.crdt.state cimport (
    BITS_WORD, KIND_MULTI, KIND_NONE, KIND_STRING, Head, element_live, head_count, head_deadline,
)
from everwrite.feed.page cimport ELEMENT_BYTES, Effects, Page, _is_mixed, _read_effects
from everwrite.keys.data_type cimport DataType
from everwrite.keys.delete_wins cimport is_defeated
from everwrite.types.strings.bit_writes cimport op_bits_begin, read_bits, size_with_bits
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Reader, Slice, empty_slice, load_u32_big, reader_of, slice_of
from everwrite.util.status cimport check

cdef enum:
    # Without `ranges`, a collection up to this size comes whole with a new TTL.
    RESTATED_ELEMENTS_MAX = 32
    RESTATED_STRING_BYTES_MAX = 128


@cython.final
cdef class MirrorPage(Page):
    """A `Page` for a live export. An event's key has the number of its database as the first byte."""

    def __cinit__(self):
        self.whole, self.updates, self.streams = set(), {}, {}

    def __init__(self, store, shard, selection, regions, size_max, key_map):
        Page.__init__(self, store, shard, selection, regions, size_max, key_map)
        self.ranges = selection.ranges

    cdef bint selects(self, Slice key) noexcept nogil:
        cdef int number = selecting_number(&self.key_map.table, key)
        return number >= 0 and lists_key(&self.key_map.table, self.key_map.table.ids[number], key) and self.holds(key)

    cdef int add_change(self, const Change* change) except -1:
        cdef Effects does
        cdef Head* head = &self.keys.head
        cdef Slice key = slice_of(change.key.data + 1, change.key.size - 1)
        cdef bytes stored = slice_bytes(key)
        check(vector_raise(&self.included, change.dot.origin, change.dot.timestamp))
        if stored in self.whole:
            return 0
        cdef int kind = self._load(key)
        if (
            not (TRAITS[kind].listed or TRAITS[kind].nested or (kind == KIND_STRING and self.ranges))
            or change.flags & CHANGE_FULL_STATE or _is_mixed(head) or is_defeated(head, change)
        ):
            return self._emit_whole(kind)
        _read_effects(change, &does)
        if kind == KIND_STRING:
            if does.resets or does.ends_replacement or does.named_kinds or not self._add_ranges(change, stored):
                return self._emit_whole(kind)
            return 0
        if (
            does.resets or does.writes or does.counts or does.ends_replacement or does.named_kinds & ~(1 << kind)
            or (does.sets_ttl and not self.ranges and head_count(head, kind) <= RESTATED_ELEMENTS_MAX)
        ):
            return self._emit_whole(kind)
        if stored not in self.updates:
            self._emit("update", kind, None, {}, head_deadline(head), None)
            self.updates[stored] = event = self.events.pop()
            event.fields_expire_at_ms = {}
        return self._add_named(kind, change, self.updates[stored])

    cdef int add_state(self, Slice key, bint snapshot) except -1:
        cdef int kind = self._load(key)
        self.snapshot = snapshot
        return 0 if (snapshot and kind == KIND_NONE) or slice_bytes(key) in self.whole else self._emit_whole(kind)

    cdef int add_remainder(self, remainder) except -1:
        """One without a kind asks for the whole key."""
        cdef int kind = self._load(bytes_slice(remainder.key))
        self.snapshot = remainder.snapshot
        if remainder.key in self.whole:
            return 0
        if kind != remainder.kind or not (TRAITS[kind].listed or (TRAITS[kind].raw and TRAITS[kind].large)):
            return self._emit_whole(kind)
        self.part = "-rest"
        return self._emit_collection("update", kind, bytes_slice(remainder.start))

    cdef int finish(self) except -1:
        """Add the updates. One that names all elements becomes a "set", which needs no earlier copy of the key."""
        cdef int kind
        for stored, event in list(self.updates.items()):
            kind = self._load(bytes_slice(stored))
            if kind == KIND_STRING:
                self.events.append(event)
                continue
            count = head_count(&self.keys.head, kind)
            live = [name for name, value in event.elements.items() if value is not None]
            if TRAITS[kind].summary:
                items = sum([(<DataType>DATA_TYPES[kind]).is_item(bytes_slice(name)) for name in live])
                if items + 1 == count and not self.remainders:
                    self._emit_whole(kind)
                    continue
                self.streams[stored] = event
            elif TRAITS[kind].listed and len(live) == count:
                event.op = "set"
            self.events.append(event)
        for stored, event in self.streams.items():
            kind, self.floor = self._load(bytes_slice(stored)), 0
            # None while the log has more of the key, since the summary must not precede its elements.
            if not self._key_changes_later():
                event.value = (<DataType>DATA_TYPES[kind]).mirrored_summary(self.keys)
        return 0

    cdef bint _add_ranges(self, const Change* change, bytes stored) except -1:
        """Add the current bytes of the ranges that a change of the loaded string names. False: it has to come whole."""
        cdef Reader r = reader_of(change.parts), patches
        cdef Part part
        cdef Patch patch
        cdef Slice base
        cdef int64_t size
        cdef bytearray data
        cdef bint is_fold = False
        spans = []
        while part_next(&r, &part) == 1:
            # A fold moves bit writes into the register. It changes the value only if it outlasts an eviction.
            if part.tag == PART_REGISTER and part.flags == REGISTER_FOLD:
                is_fold = not self.keys.is_shared_in(self.keys.evicting_databases, bytes_slice(stored))
        r = reader_of(change.parts)
        while not is_fold and part_next(&r, &part) == 1:
            if part.tag == PART_REGISTER or part.tag == PART_COUNTER or (part.tag == PART_ELEMENT and not part.flags):
                return False
            if part.tag == PART_ELEMENT and not TRAITS[part.kind].hidden:
                spans.append((<int64_t>load_u32_big(part.name.data) * BITS_WORD, <int>BITS_WORD))
            elif part.tag == PART_EDIT:
                patches = reader_of(part.value)
                while patch_next(&patches, &patch):
                    spans.append((patch.offset, patch.bytes.size))
        if head_count(&self.keys.head, KIND_MULTI):
            return False
        if not self.store._check(op_bits_begin(self.keys, bytes_slice(stored), &base)):
            return False
        size = size_with_bits(self.keys, base)
        self.store._check(<int>min(size, 0))
        if size <= RESTATED_STRING_BYTES_MAX:
            return False
        if stored not in self.updates:
            self._emit("update", KIND_STRING, None, {}, head_deadline(&self.keys.head), None)
            self.updates[stored] = self.events.pop()
        for offset, length in spans:
            # Beyond the end, a later change restates the string.
            if (length := min(length, size - offset)) > 0:
                data = bytearray(length)
                self.store._check(read_bits(self.keys, base, offset, length, <uint8_t*>data))
                self.updates[stored].elements[offset.to_bytes(4, "big") + length.to_bytes(4, "big")] = bytes(data)
                self.size += ELEMENT_BYTES + length
        return True

    cdef int _add_named(self, int kind, const Change* change, event) except -1:
        cdef Reader r = reader_of(change.parts)
        cdef Part part
        if TRAITS[kind].nested:
            texts = (<DataType>DATA_TYPES[kind]).edited_values(self.keys, change)
            if texts is None:
                return self._emit_whole(kind)
            self.size += sum([ELEMENT_BYTES + len(pointer) + len(text or b"") for pointer, text in texts.items()])
            event.elements.update(texts)
            return 0
        while part_next(&r, &part) == 1:
            if part.tag != PART_ELEMENT or TRAITS[part.kind].hidden or not self._shows(kind, part.name):
                continue
            self._put_named(kind, part.name, event)
            if (other := (<DataType>DATA_TYPES[kind]).mirrored_with(part.name)) is not None:
                self._put_named(kind, bytes_slice(other), event)
        return 0

    cdef int _put_named(self, int kind, Slice name, event) except -1:
        check(self.keys.load_element(kind, name))
        self.size += ELEMENT_BYTES
        return self._put_current(kind, name, event.elements, event.fields_expire_at_ms)

    cdef int _load(self, Slice key) except -1:
        cdef int kind = Page._load(self, key)
        cdef char number = <char>selecting_number(&self.key_map.table, key)
        self.key, self.part, self.snapshot = (&number)[:1] + self.key, "", False
        return kind

    cdef bint _shows(self, int kind, Slice name) noexcept:
        return not (TRAITS[kind].listed and is_summary(kind, name))    # `finish` adds it

    cdef int _emit_whole(self, int kind) except -1:
        stored = slice_bytes(self.keys.loaded_key())
        self.whole.add(stored)
        self.updates.pop(stored, None)
        if TRAITS[kind].raw:
            return self._emit_collection("set", kind, empty_slice())
        return Page._emit_whole(self, kind)

    cdef int _emit_collection(self, str op, int kind, Slice start, bint only_final=False) except -1:
        before = len(self.remainders)
        Page._emit_collection(self, op, kind, start)
        if TRAITS[kind].summary and len(self.remainders) == before:
            self.streams[slice_bytes(self.keys.loaded_key())] = self.events[len(self.events) - 1]
        return 0

    cdef int _put_current(self, int kind, Slice name, dict elements, dict ttls) except -1:
        cdef size_t i
        if not TRAITS[kind].raw:
            return Page._put_current(self, kind, name, elements, ttls)
        if not element_live(&self.keys.element):
            values = None
        elif TRAITS[kind].listed and (<DataType>DATA_TYPES[kind]).is_item(name):
            values = (<DataType>DATA_TYPES[kind]).shown_value(self.keys.element.dots[0].value)
        else:
            values = [slice_bytes(self.keys.element.dots[i].value) for i in range(self.keys.element.size)]
        elements[slice_bytes(name)] = values
        self.size += name.size + sum(map(len, values or ()))
        return 0
