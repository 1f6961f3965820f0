"""Restoring the content of an extended lifetime; see extensions.pxd."""

cimport cython
from libc.stdint cimport int64_t, uint8_t

from everwrite.crdt.change cimport ELEMENT_TOTAL, ELEMENT_WRITE, Part, dot_at, put_expiry, put_register
from everwrite.crdt.clock cimport Dot, dot_compare
from everwrite.crdt.kind_traits cimport TRAITS
from everwrite.crdt.state cimport (
    BITS_WORD, DECIMAL_ROW, KIND_BITS, KIND_JSON, KIND_MAP, KIND_MULTI, KIND_STRING, SHOWN_BYTES, Element, ElementDot,
    Head, Row, TtlWrite, UnseenTtls, element_add_dot, element_clear, element_decode, element_encode, element_free,
    element_init, element_live, head_count, head_deadline, head_decode, head_kind, head_write_dot, row_live, rows_find,
    rows_insert, rows_sum, show, wide_t,
)
from everwrite.crdt.ttl.field_expiry cimport field_deadline
from everwrite.crdt.ttl.lifetimes cimport (
    LifetimeEnd, explicit_ttl, has_passed, is_unseen_ttl, next_lifetime_end, rests_on_repair,
)
from everwrite.crdt.ttl.ttl_writes cimport add_unseen_ttl, add_unseen_ttls, deciding_write, has_unseen_ttl
from everwrite.keys.delete_wins cimport has_yielding_rows, stamp_yielding
from everwrite.keys.deltas cimport delta_begin, delta_end, put_element
from everwrite.keys.elements cimport put_written
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.ttl.expiry_repairs cimport CHANGE_BYTES, Repair, checked, copied, has_write
from everwrite.types.hashes.field_ttls cimport put_field_ttl
from everwrite.types.json.json_format cimport json_is_run, json_is_trace
from everwrite.types.json.json_runs cimport json_implied_write, json_run_item_names
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport Reader, Slice, buffer_slice, empty_slice, get_slice, reader_left, reader_of
from everwrite.util.fixed_point cimport fixed_saturate, fixed_t, parse_fixed, write_fixed

from everwrite.replica.document_walks import shown_entries
from everwrite.replica.ttl.expiry_repairs import entries_of
from everwrite.storage.scratch_map import ScratchMap


cdef Extension begin_extension(Keyspace keys):
    cdef Extension repair = Extension()
    repair.key = copied(keys.loaded_key())
    repair.kind = head_kind(&keys.head)
    repair.ttl, repair.restarts = keys.head.expiry_dot, {}
    repair.content, repair.field_deadlines = ScratchMap(keys.lsm), ScratchMap(keys.lsm)
    return repair


@cython.auto_pickle(True)
cdef class Extension(Repair):
    """Writes back the content and the TTL that replicas removed without knowing this store's extension."""

    cdef size_t content_bytes(self) except? 0:
        return self.content.memory_bytes + self.field_deadlines.memory_bytes

    cdef bint is_replaced(self, Keyspace keys) noexcept:
        cdef const Head* head = &keys.head
        if head.has_lifetimes and dot_compare(head.lifetimes.deletion, self.register) > 0:
            return True
        cdef bint is_restored = dot_compare(head.dot, self.restored) == 0
        return head.has_register and not is_restored and dot_compare(head_write_dot(head), self.register) > 0

    cdef object copy_entries(self, Keyspace keys):
        cdef int64_t deadline
        copy = ScratchMap(keys.lsm)
        for name, stored in shown_entries(keys) if self.kind == KIND_JSON else entries_of(keys, self.kind):
            copy.put(name, stored)
            if self.kind != KIND_MAP or not keys.head.field_deadline:
                continue
            checked(keys, element_decode(&keys.their_element, bytes_slice(stored)))
            deadline = field_deadline(keys.lsm, keys.loaded_key(), bytes_slice(name), &keys.their_element)
            checked(keys, <int>min(deadline, 0))
            if deadline:
                self.field_deadlines.put(name, b"%d" % deadline)
        for name, stored in entries_of(keys, KIND_BITS) if self.kind == KIND_STRING else ():
            copy.put(name, stored)
        return copy

    cdef int keep_removed(self, Keyspace keys, before, dict seen) except -1:
        for name, stored in before.items():
            is_word = self.kind == KIND_STRING and name
            if _find_removed(keys, KIND_BITS if is_word else self.kind, name, stored, self.restarts, seen):
                self.content.put(name, _with_removed(keys, self.content.get(name)))
        return 0

    cdef int forget(self, Keyspace keys, const Part* part, bint only_ended) except -1:
        if part.flags & ELEMENT_TOTAL:
            return 0
        if TRAITS[part.kind].joined and (not part.dot_count or (part.flags and not self.is_recorded)):
            return 0    # a new write does not supersede the others of such an element
        if only_ended and not _names_missing_write(keys, part):
            return 0
        self._forget_writes(keys, part)
        if part.kind == KIND_JSON and not part.flags and json_is_run(part.name):
            for name in json_run_item_names(copied(part.name)):
                self.content.discard(name)
        if part.kind == KIND_JSON and part.name.size == 1 and part.flags and not json_is_trace(part.value):
            self.content.clear()    # a new document
        return 0

    cdef int _forget_writes(self, Keyspace keys, const Part* part) except -1:
        cdef Element* element = &keys.their_element
        cdef size_t i, j, kept = 0
        name = copied(part.name)
        if (removed := self.content.get(name)) is None:
            return 0
        checked(keys, element_decode(element, bytes_slice(removed)))
        for i in range(element.size):
            if not any([dot_compare(dot_at(part.dots, j), element.dots[i].dot) == 0 for j in range(part.dot_count)]):
                element.dots[kept] = element.dots[i]
                kept += 1
        element.size, element.row_count = kept, 0
        if kept and self.is_recorded and self.kind != KIND_JSON:
            self.content.put(name, _with_removed(keys, None))
        else:
            self.content.discard(name)
        return 0

    cdef int run(self, Keyspace keys) except -1:
        cdef int64_t deadline = head_deadline(&keys.head), now_ms = keys.clock.now_ms()
        cdef int shown = head_kind(&keys.head)
        cdef int made = 0
        cdef bint has_expired = keys.expired
        cdef TtlWrite last
        self.is_unfinished = False
        if self.is_recorded and not (self.content or TRAITS[self.kind].rights):
            return 0
        if self.is_recorded and keys.head.has_lifetimes:
            last = self._deciding_ttl(&keys.head)
            deadline, has_expired = last.deadline, has_passed(last, now_ms)
        # Garbage collection may have dropped the writer's TTL reset meanwhile.
        elif deadline == 0 and (
            dot_compare(keys.head.expiry_dot, self.expiry) <= 0
            or (keys.head.has_lifetimes and dot_compare(explicit_ttl(&keys.head).dot, self.ttl) <= 0)
        ):
            deadline = self.deadline
        if has_expired or 0 < self.deadline <= now_ms or self._is_overruled(&keys.head):
            return 0
        if self.is_replaced(keys) or shown not in (0, self.kind):
            return 0
        if keys.expired:
            made = _set_deadline(keys, deadline, False)
            checked(keys, keys.begin(bytes_slice(self.key)))
        if self.kind == KIND_STRING:
            made += self._restore_string(keys, deadline)
        elif self.kind == KIND_JSON and self.content.get(b"\0") and _has_written_root(keys):
            pass    # like SET, a new document replaces the old one
        elif self.kind != KIND_MULTI or not shown:
            made += self._restore_elements(keys)
        if checked(keys, keys.begin(bytes_slice(self.key))):
            # Without restored writes, a repair that gives the same TTL may be taken back.
            made += _set_deadline(keys, deadline, made == 0 and rests_on_repair(&keys.head))
        return made

    cdef bint _is_overruled(self, const Head* head) noexcept:
        """Whether the record shows that another TTL has decided: a newer one has ended, or a condition has failed."""
        cdef UnseenTtls writes = self.rivals
        cdef LifetimeEnd end
        cdef Dot ended = self.ended
        cdef Reader ends
        if not (self.is_recorded or head.has_lifetimes):
            return False
        if not is_unseen_ttl(head, self.ttl):
            return True
        if head.has_lifetimes:
            ended = head.lifetimes.ended if dot_compare(head.lifetimes.ended, ended) > 0 else ended
            ends = reader_of(buffer_slice(&head.lifetimes.ends))
            while next_lifetime_end(&ends, &end):
                ended = end.ttl if dot_compare(end.ttl, ended) > 0 else ended
            add_unseen_ttls(&writes, &head.lifetimes.unseen, ended if dot_compare(ended, self.ttl) > 0 else self.ttl)
        if not has_unseen_ttl(&writes, self.ttl):
            add_unseen_ttl(&writes, TtlWrite(self.ttl, self.deadline, 0))
        if not has_unseen_ttl(&writes, ended):
            add_unseen_ttl(&writes, TtlWrite(ended, 1, 0))      # any time that has passed
        return dot_compare(deciding_write(&writes, Dot(0, 0)).dot, self.ttl) != 0

    cdef TtlWrite _deciding_ttl(self, const Head* head) noexcept:
        """The result of the extension and of the other writes of the TTL that no reset has seen."""
        cdef UnseenTtls writes = head.lifetimes.unseen
        if not has_unseen_ttl(&writes, self.ttl):
            add_unseen_ttl(&writes, TtlWrite(self.ttl, self.deadline, 0))
        return deciding_write(&writes, self.ttl)

    cdef int _restore_string(self, Keyspace keys, int64_t deadline) except -1:
        cdef fixed_t number = 0
        cdef wide_t increments
        cdef Dot newest
        cdef bint written = keys.head.has_register and not keys.head.tombstone
        if not self.content or (written and dot_compare(keys.head.dot, self.restored) != 0):
            return 0
        values = [copied(keys.head.value)] if written else []
        if removed := self.content.get(b""):
            values += _values_of(keys, KIND_STRING, b"", removed)
        value = _with_bit_writes(keys, _sum_of_strings(values), self.content)
        if rows_sum(keys.head.rows, keys.head.size, &increments, &newest) and not head_count(&keys.head, KIND_BITS):
            if not parse_fixed(bytes_slice(value), &number):
                return 0    # it would hide the new lifetime's counter
        # As the base of the counter: newer increments add to it, and two concurrent repairs do not add up.
        checked(keys, delta_begin(keys))
        checked(keys, put_register(&keys.delta, 0, keys.head.dot, bytes_slice(value)))
        if deadline:
            checked(keys, put_expiry(&keys.delta, deadline))
        if keys.head.yields or has_yielding_rows(&keys.head):
            checked(keys, stamp_yielding(keys, True))   # as a plain SET, it would defeat the home's updates
        checked(keys, delta_end(keys))
        self.restored = keys.head.dot
        return 1

    cdef int _restore_elements(self, Keyspace keys) except -1:
        cdef int made = 0
        while True:
            page = self.content.page()
            made += self._restore_page(keys, page)
            for name, _ in page:
                self.content.discard(name)
            self.is_unfinished = len(self.content) != 0
            # Between steps, a client could replace a container whose children are still to come.
            if not self.is_unfinished or self.kind != KIND_JSON:
                return made
            checked(keys, keys.write_log(False))    # or the log would buffer all pages
            checked(keys, keys.begin(bytes_slice(self.key)))

    cdef int _restore_page(self, Keyspace keys, list page) except -1:
        cdef bint joined = TRAITS[self.kind].joined
        cdef bint begun = False
        cdef int made = 0
        previous = None
        for name, value in [(name, value) for name, lost in page for value in _values_of(keys, self.kind, name, lost)]:
            # A change adds one write to an element.
            if begun and (name == previous or keys.delta.size > CHANGE_BYTES):
                made += 1 + checked(keys, delta_end(keys))
                checked(keys, keys.begin(bytes_slice(self.key)))
                begun = False
            checked(keys, keys.load_element(self.kind, bytes_slice(name)))
            if keys.element.size and not joined:
                continue
            if not begun:
                checked(keys, delta_begin(keys))
                begun = True
            checked(keys, put_element(keys, self.kind, bytes_slice(name), ELEMENT_WRITE, bytes_slice(value), 0, False))
            if deadline := self.field_deadlines.get(name):
                checked(keys, put_field_ttl(keys, bytes_slice(name), int(deadline)))
            previous = name
        return made + 1 + checked(keys, delta_end(keys)) if begun else made


cdef bint _names_missing_write(Keyspace keys, const Part* part) except -1:
    cdef size_t i
    checked(keys, keys.load_element(part.kind, part.name))
    for i in range(part.dot_count):
        if not has_write(&keys.element, dot_at(part.dots, i)):
            return True
    return False


cdef bytes _sum_of_strings(list values):
    """The sum of several numbers, or else the first value."""
    cdef fixed_t number = 0
    cdef fixed_t total = 0
    cdef uint8_t text[SHOWN_BYTES]
    if len(values) < 2:
        return b"".join(values)
    for each in values:
        if not parse_fixed(bytes_slice(each), &number):
            return values[0]
        total = total + number
    return text[: write_fixed(text, fixed_saturate(total))]


cdef bytes _with_bit_writes(Keyspace keys, bytes base, content):
    """Apply the bit writes among an extension's content, in the order of their dots."""
    value = bytearray(base)
    for name, packed in content.items():
        for write in _values_of(keys, KIND_BITS, name, packed) if name else ():
            start, masks = int.from_bytes(name, "big") * BITS_WORD, write[:BITS_WORD].rstrip(b"\0")
            value += bytes(max(start + len(masks) - len(value), 0))
            for at, mask in enumerate(masks):
                value[start + at] = value[start + at] & ~mask | write[BITS_WORD + at] & mask
    return bytes(value)


cdef bint _has_written_root(Keyspace keys) except -1:
    cdef size_t i
    checked(keys, keys.load_element(KIND_JSON, bytes_slice(b"\0")))
    for i in range(keys.element.size):
        if not json_is_trace(keys.element.dots[i].value):
            return True
    return False


cdef int _set_deadline(Keyspace keys, int64_t deadline, bint always) except -1:
    """Give the loaded key this expiry time (0: none); the number of changes that took."""
    if head_deadline(&keys.head) == deadline and not always:
        return 0
    checked(keys, delta_begin(keys))
    checked(keys, put_expiry(&keys.delta, deadline))
    return 1 + checked(keys, delta_end(keys))


# ---- what a merge has removed ----


cdef inline bint _follows_restart(Dot write, dict restarts) except -1:
    return write.origin in restarts and write.timestamp >= restarts[write.origin]


cdef inline bint _is_spared(Dot write, dict seen) except -1:
    return seen is not None and write.timestamp > max(seen[0], seen.get(write.origin, 0))


cdef int _keep_removed_amounts(
    Row* before, size_t size, const Row* after, size_t after_size, dict restarts, dict seen
) except -1:
    """Reduce the counter rows `before` to the increments that the rows `after` no longer count."""
    cdef const Row* now
    cdef size_t i
    for i in range(size):
        if _follows_restart(Dot(before[i].origin, before[i].counter), restarts):
            before[i].counter = 0
        if _is_spared(Dot(before[i].origin, before[i].floor + 1), seen):
            before[i].counter = 0
        now = rows_find(after, after_size, before[i].origin)
        if now == NULL or now.counter == 0 or now.floor >= before[i].counter:
            continue
        if now.floor > before[i].floor:
            before[i].total = now.floor_total
            if before[i].fraction:
                before[i].fraction = now.floor_fraction | DECIMAL_ROW
        else:
            before[i].counter = 0
    return 0


cdef bint _find_removed(Keyspace keys, int kind, bytes name, bytes stored, dict restarts, dict seen) except -1:
    """Give `keys.their_element` what the loaded key has lost of an entry of `entries_of`. False if that is nothing."""
    cdef Head* head = &keys.theirs
    cdef Element* element = &keys.their_element
    cdef Dot run, write
    cdef size_t kept = 0
    cdef size_t i
    if kind == KIND_STRING:
        checked(keys, head_decode(head, bytes_slice(stored)))
        _keep_removed_amounts(head.rows, head.size, keys.head.rows, keys.head.size, restarts, seen)
        element_clear(element)
        _add_amounts(element, head.rows, head.size)
        if head.has_register and not head.tombstone and (keys.head.tombstone or not keys.head.has_register):
            if not (_follows_restart(head.dot, restarts) or _is_spared(head.dot, seen)):
                checked(keys, element_add_dot(element, head.dot, head.value))
        return element_live(element)
    checked(keys, element_decode(element, bytes_slice(stored)))
    checked(keys, keys.load_element(kind, bytes_slice(name)))
    if kind == KIND_JSON and checked(keys, json_implied_write(keys, bytes_slice(name), &run, NULL)):
        checked(keys, element_add_dot(&keys.element, run, empty_slice()))
    _keep_removed_amounts(element.rows, element.row_count, keys.element.rows, keys.element.row_count, restarts, seen)
    for i in range(element.size):
        write = element.dots[i].dot
        if not (has_write(&keys.element, write) or _follows_restart(write, restarts) or _is_spared(write, seen)):
            element.dots[kept] = element.dots[i]
            kept += 1
    element.size = kept
    return element_live(element)


cdef int _add_amounts(Element* element, const Row* rows, size_t size) except -1:
    """Add each live row as that of a new origin: one origin's increments can be removed in several portions."""
    cdef Row* added
    cdef size_t i
    for i in range(size):
        if row_live(&rows[i]):
            added = rows_insert(&element.rows, &element.row_count, &element.row_capacity, element.row_count + 1)
            if added == NULL:
                raise MemoryError
            added[0] = rows[i]
            added.origin = element.row_count
    return 0


cdef bytes _with_removed(Keyspace keys, bytes earlier):
    """The encoded union of `keys.their_element` and of an earlier result, or None."""
    cdef const Element* removed = &keys.their_element
    cdef Element both
    cdef size_t i
    element_init(&both)
    try:
        if earlier is not None:
            checked(keys, element_decode(&both, bytes_slice(earlier)))
        for i in range(removed.size):
            checked(keys, element_add_dot(&both, removed.dots[i].dot, removed.dots[i].value, removed.dots[i].yields))
        _add_amounts(&both, removed.rows, removed.row_count)
        keys.encoded.size = 0
        checked(keys, element_encode(&both, &keys.encoded))
    finally:
        element_free(&both)
    return copied(buffer_slice(&keys.encoded))


cdef list _values_of(Keyspace keys, int kind, bytes name, bytes removed):
    """The values to write back for a result of `_with_removed`."""
    cdef Element* element = &keys.their_element
    cdef ElementDot base = ElementDot(Dot(0, 0), empty_slice(), False)
    cdef Slice value
    cdef size_t i
    checked(keys, element_decode(element, bytes_slice(removed)))
    if kind == KIND_BITS:
        return [copied(element.dots[i].value) for i in range(element.size)]
    if kind == KIND_STRING:
        if element.size:
            base = element.dots[element.size - 1]
        show(element.size != 0, base.dot, base.value, element.rows, element.row_count, keys.text, &value)
        return [copied(value)]
    keys.encoded.size = 0
    checked(keys, put_written(kind, bytes_slice(name), element, &keys.encoded))
    values = []
    cdef Reader r = reader_of(buffer_slice(&keys.encoded))
    while reader_left(&r):
        get_slice(&r)
        values.append(copied(get_slice(&r)))
    return values
