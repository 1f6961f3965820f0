"""The updates that repair expiry conflicts; see expiry_repairs.pxd."""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.crdt.change cimport (
    ELEMENT_WRITE, PART_HEAD, REGISTER_EXPIRED, REGISTER_TOMBSTONE, Change, Part, part_next, put_deadline_over,
    put_expiry, put_floors, put_register, put_seen,
)
from everwrite.crdt.clock cimport Dot, dot_compare, vector_covers
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.kind_traits cimport TRAITS, element_counts
from everwrite.crdt.state cimport (
    BITS_WORD, DECIMAL_ROW, KIND_BITS, KIND_BOUNDED, KIND_JSON, KIND_MAP, KIND_MULTI, KIND_STRING, SHOWN_BYTES, Element,
    Head, Row, TtlWrite, UnseenTtls, element_add_dot, element_decode, element_encode, element_live, head_count,
    head_deadline, head_decode, head_kind, head_write_dot, row_live, rows_find, rows_sum, show, wide_t,
)
from everwrite.crdt.ttl.field_expiry cimport field_deadline
from everwrite.crdt.ttl.lifetimes cimport (
    explicit_ttl, has_passed, is_repaired, is_unlisted_ttl, is_unseen_ttl, newest_reset, no_ttl_write, ttl_after_resets,
    ttl_of_survivors,
)
from everwrite.crdt.ttl.ttl_writes cimport deadline_of_unseen, ttl_setter
from everwrite.keys.deltas cimport delta_begin, delta_end, put_element
from everwrite.keys.elements cimport put_written
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.races.assumptions cimport ASSUMED_TTL
from everwrite.keys.races.order_checks cimport note_ttl_repair
from everwrite.keys.ttl.lifetime_writes cimport record_leftovers, record_ttl_repair
from everwrite.storage.lsm cimport pin_release
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.types.hashes.field_ttls cimport put_field_ttl
from everwrite.types.json.json_format cimport json_is_trace
from everwrite.types.json.json_runs cimport json_implied_write
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport (
    Reader, Slice, buffer_slice, empty_slice, get_slice, put_bytes, reader_left, reader_of,
)
from everwrite.util.fixed_point cimport fixed_saturate, fixed_t, parse_fixed, write_fixed
from everwrite.util.status cimport Status

import msgpack

from everwrite.replica.document_walks import shown_entries
from everwrite.storage.scratch_map import ScratchMap

cdef enum:
    ENTRY_PAGE_BYTES = 256 << 10
    CHANGE_BYTES = 1 << 20       # a larger repair is split into several changes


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

    cdef int plan(self, Keyspace keys, changes) except -1:
        self.parts = ScratchMap(keys.lsm)
        for parts in changes:
            self.parts.put(b"%012d" % len(self.parts), parts)
        return len(self.parts)

    cdef int run(self, Keyspace keys) except -1:
        page = self.parts.page()
        for number, parts in page:
            checked(keys, keys.begin(bytes_slice(self.key)))
            checked(keys, delta_begin(keys))
            checked(keys, put_bytes(&keys.delta, <const uint8_t*><bytes>parts, len(parts)))
            if self.is_recorded:
                checked(keys, record_leftovers(keys, self.ttl, self.previous, bytes_slice(self.state)))
            checked(keys, delta_end(keys))
            self.parts.discard(number)
            self.state = b""
        self.is_unfinished = len(self.parts) != 0
        return len(page)


@cython.auto_pickle(True)
cdef class SurvivorsTtl(Repair):
    """Gives this store's updates that have survived a reset their TTL back, or corrects an earlier such repair."""

    cdef int run(self, Keyspace keys) except -1:
        cdef TtlWrite wanted = wanted_ttl(keys, self.held)
        cdef bint corrects = is_repaired(&keys.head) and is_own(keys, keys.head.expiry_dot.origin)
        if wanted.deadline != (head_deadline(&keys.head) if corrects else self.held.deadline):
            _report_overwritten_ttl(keys, self.key, self.held.dot)
        if corrects and ttl_after_resets(&keys.head).deadline == 0 and not _has_survivors(keys, self.key, wanted.dot):
            wanted.deadline = 0     # a later delete has removed the updates that the repair was made for
        if wanted.deadline == head_deadline(&keys.head) or not (corrects or _has_survivors(keys, self.key, wanted.dot)):
            return 0
        note_ttl_repair(keys)
        checked(keys, delta_begin(keys) or put_expiry(&keys.delta, wanted.deadline))
        checked(keys, record_ttl_repair(keys, self.held if is_unlisted_ttl(&keys.head, self.held) else no_ttl_write()))
        return 1 + checked(keys, delta_end(keys))


@cython.auto_pickle(True)
cdef class LostTtl(Repair):
    """As `SurvivorsTtl`, after a delete without a lifetime record."""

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


@cython.auto_pickle(True)
cdef class Extension(Repair):
    """Writes back the content and the TTL that replicas removed without knowing this store's extension."""

    cdef size_t content_bytes(self) except? 0:
        return self.content.memory_bytes + self.field_deadlines.memory_bytes

    cdef int cancel(self) except -1:
        self.content.clear()
        self.deadline = 1       # which has passed
        return 0

    cdef bint is_replaced(self, Keyspace keys) noexcept:
        return keys.head.has_register and dot_compare(head_write_dot(&keys.head), self.register) > 0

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

    cdef int keep_removed(self, Keyspace keys, before) except -1:
        pack = msgpack.Packer().pack
        for name, stored in before.items():
            is_word = self.kind == KIND_STRING and name
            if values := _removed_values(keys, KIND_BITS if is_word else self.kind, name, stored, self.restarts):
                earlier = self.content.get(name)
                self.content.put(name, pack(msgpack.unpackb(earlier) + values if earlier else values))
        return 0

    cdef int run(self, Keyspace keys) except -1:
        cdef int64_t deadline = head_deadline(&keys.head)
        cdef int shown = head_kind(&keys.head)
        cdef int made = 0
        cdef bint over = keys.expired or 0 < self.deadline <= keys.clock.now_ms()
        over |= _has_failed_since(&keys.head, self.ttl)
        self.is_unfinished = False
        if not over and not self.is_replaced(keys) and shown in (0, self.kind):
            # Garbage collection may have dropped the writer's TTL reset meanwhile.
            if deadline == 0 and (
                dot_compare(keys.head.expiry_dot, self.expiry) <= 0
                or (keys.head.has_lifetimes and dot_compare(explicit_ttl(&keys.head).dot, self.ttl) <= 0)
            ):
                deadline = self.deadline
            if self.kind == KIND_STRING:
                made = self._restore_string(keys, deadline)
            elif self.kind == KIND_JSON and self.content.get(b"\0") and _has_written_root(keys):
                pass    # like SET, a new document replaces the old one
            elif self.kind != KIND_MULTI or not shown:
                made = self._restore_elements(keys)
            if checked(keys, keys.begin(bytes_slice(self.key))):
                made += _set_deadline(keys, deadline)
        return made

    cdef int _restore_string(self, Keyspace keys, int64_t deadline) except -1:
        cdef fixed_t number = 0
        cdef wide_t increments
        cdef Dot newest
        cdef bint written = keys.head.has_register and not keys.head.tombstone
        if not self.content or (written and not self.restored):
            return 0
        values = [copied(keys.head.value)] if written else []
        if removed := self.content.get(b""):
            values += msgpack.unpackb(removed)
        value = _with_bit_writes(_sum_of_strings(values), self.content)
        if rows_sum(keys.head.rows, keys.head.size, &increments, &newest) and not head_count(&keys.head, KIND_BITS):
            if not parse_fixed(bytes_slice(value), &number):
                return 0    # it would hide the new lifetime's counter
        # As the base of the counter: newer increments add to it, and two concurrent repairs do not add up.
        checked(keys, delta_begin(keys))
        checked(keys, put_register(&keys.delta, 0, keys.head.dot, bytes_slice(value)))
        if deadline:
            checked(keys, put_expiry(&keys.delta, deadline))
        checked(keys, delta_end(keys))
        self.register, self.restored = keys.head.dot, True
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
        for name, value in [(name, value) for name, values in page for value in msgpack.unpackb(values)]:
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


cdef bint _has_failed_since(const Head* head, Dot ttl) noexcept nogil:
    """Whether the condition of this write fails against a TTL that has arrived after the end of the lifetime."""
    if not head.has_lifetimes:
        return False
    cdef UnseenTtls earlier = head.lifetimes.unseen
    while earlier.count and dot_compare(earlier.writes[earlier.count - 1].dot, ttl) > 0:
        earlier.count -= 1
    if earlier.count == 0 or dot_compare(earlier.writes[earlier.count - 1].dot, ttl) != 0:
        return False
    return deadline_of_unseen(&earlier, head.lifetimes.dropped.dot) != earlier.writes[earlier.count - 1].deadline


cdef bint _has_survivors(Keyspace keys, bytes key, Dot ttl) except -1:
    """As `shows_survivors`, but this store's own SET counts, and the key stays loaded."""
    if keys.head.has_register and not keys.head.tombstone and is_own(keys, keys.head.dot.origin):
        return True
    cdef bint found = shows_survivors(keys, ttl)
    checked(keys, keys.begin(bytes_slice(key)))
    return found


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


cdef bytes _with_bit_writes(bytes base, content):
    """Apply the bit writes among an extension's content, in the order of their dots."""
    value = bytearray(base)
    for name, packed in content.items():
        for _, _, write in sorted(msgpack.unpackb(packed)) if name else ():
            start, masks = int.from_bytes(name, "big") * BITS_WORD, write[:BITS_WORD].rstrip(b"\0")
            value += bytes(max(start + len(masks) - len(value), 0))
            for at, mask in enumerate(masks):
                value[start + at] = value[start + at] & ~mask | write[BITS_WORD + at] & mask
    return bytes(value)


cdef int _report_overwritten_ttl(Keyspace keys, bytes key, Dot held) except -1:
    """Increments that survive a SET get its TTL, which is a race. The delete before the SET hides that from a merge."""
    cdef Dot written = keys.head.dot
    if keys.assumptions is None or not keys.head.has_register or keys.head.tombstone:
        return 0
    if dot_compare(written, held) > 0 and not is_own(keys, written.origin):
        if shows_survivors(keys, held):
            keys.assumptions.report(ASSUMED_TTL, bytes_slice(key), written.origin)
        checked(keys, keys.begin(bytes_slice(key)))
    return 0


cdef bint _has_written_root(Keyspace keys) except -1:
    cdef size_t i
    checked(keys, keys.load_element(KIND_JSON, bytes_slice(b"\0")))
    for i in range(keys.element.size):
        if not json_is_trace(keys.element.dots[i].value):
            return True
    return False


cdef int _set_deadline(Keyspace keys, int64_t deadline) except -1:
    """Give the loaded key this expiry time (0: none); the number of changes that took."""
    if head_deadline(&keys.head) == deadline:
        return 0
    checked(keys, delta_begin(keys))
    checked(keys, put_expiry(&keys.delta, deadline))
    return 1 + checked(keys, delta_end(keys))


# ---- questions about the loaded key ----


cdef Extension begin_extension(Keyspace keys):
    cdef Extension repair = Extension()
    repair.key = copied(keys.loaded_key())
    repair.kind = head_kind(&keys.head)
    repair.ttl, repair.restarts = keys.head.expiry_dot, {}
    repair.content, repair.field_deadlines = ScratchMap(keys.lsm), ScratchMap(keys.lsm)
    return repair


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


cdef TtlWrite wanted_ttl(Keyspace keys, TtlWrite held) noexcept nogil:
    cdef const Head* head = &keys.head
    cdef TtlWrite kept = ttl_of_survivors(head, held, keys.key_horizon()), wanted = kept
    cdef Dot restart = head.lifetimes.restart if head.has_lifetimes else Dot(0, 0)
    cdef bint is_followed, has_expired = has_passed(kept, keys.clock.now_ms())
    # The updates that follow this store's own reset are no survivors, and expired ones are removed instead.
    if is_own(keys, newest_reset(head).origin):
        wanted = ttl_after_resets(head)
    elif dot_compare(restart, kept.dot) > 0 and dot_compare(restart, newest_reset(head)) <= 0 and (
        is_own(keys, restart.origin) or (has_expired and dot_compare(restart, head.lifetimes.reset_saw) > 0)
    ):
        is_followed = dot_compare(explicit_ttl(head).dot, restart) > 0
        wanted = ttl_after_resets(head) if is_followed else TtlWrite(restart, 0, 0)
    elif has_expired:
        wanted = ttl_after_resets(head)
    if not is_repaired(head) or is_own(keys, head.expiry_dot.origin):
        return wanted
    # Another store's repair is corrected by its writer, except for a SET that the record lacks.
    if dot_compare(kept.dot, held.dot) == 0 and is_unlisted_ttl(head, held):
        return wanted
    # Nor does it end a lifetime that has started without a TTL, whichever of the two repairs comes first.
    if has_expired and dot_compare(wanted.dot, restart) == 0:
        return wanted
    # If only that store's survivors have no TTL, they get this one.
    if wanted.deadline and head_deadline(head) == 0 and dot_compare(wanted.dot, newest_reset(head)) < 0:
        if is_unseen_ttl(head, wanted.dot):
            return wanted
    return TtlWrite(head.expiry_dot, head_deadline(head), 0)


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


# ---- what a merge has removed ----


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
            entries, start = _page_of_entries(keys, kind, start)
            yield from entries


cdef tuple _page_of_entries(Keyspace keys, int kind, bytes start):
    """Some entries from the name `start` on, and the name of the next one or None."""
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


cdef inline bint _follows_restart(Dot write, dict restarts) except -1:
    return write.origin in restarts and write.timestamp >= restarts[write.origin]


cdef int _keep_removed_amounts(Row* before, size_t size, const Row* after, size_t after_size, dict restarts) except -1:
    """Reduce the counter rows `before` to the increments that the rows `after` no longer count."""
    cdef const Row* now
    cdef size_t i
    for i in range(size):
        if _follows_restart(Dot(before[i].origin, before[i].counter), restarts):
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


cdef list _removed_values(Keyspace keys, int kind, bytes name, bytes stored, dict restarts):
    """The values that the loaded key has lost of an entry of `entries_of`; of bit writes, with their dots first."""
    cdef Head* head = &keys.theirs
    cdef Element* element = &keys.their_element
    cdef Slice value
    cdef Reader r
    cdef Dot run
    cdef bint base
    cdef size_t kept = 0
    cdef size_t i
    if kind == KIND_STRING:
        checked(keys, head_decode(head, bytes_slice(stored)))
        _keep_removed_amounts(head.rows, head.size, keys.head.rows, keys.head.size, restarts)
        base = head.has_register and not head.tombstone and (keys.head.tombstone or not keys.head.has_register)
        base = base and not _follows_restart(head.dot, restarts)
        if not show(base, head.dot, head.value, head.rows, head.size, keys.text, &value):
            return []
        return [copied(value)]
    checked(keys, element_decode(element, bytes_slice(stored)))
    checked(keys, keys.load_element(kind, bytes_slice(name)))
    if kind == KIND_JSON and checked(keys, json_implied_write(keys, bytes_slice(name), &run, NULL)):
        checked(keys, element_add_dot(&keys.element, run, empty_slice()))
    _keep_removed_amounts(element.rows, element.row_count, keys.element.rows, keys.element.row_count, restarts)
    for i in range(element.size):
        if not (has_write(&keys.element, element.dots[i].dot) or _follows_restart(element.dots[i].dot, restarts)):
            element.dots[kept] = element.dots[i]
            kept += 1
    element.size = kept
    if kind == KIND_BITS:
        return [
            (element.dots[i].dot.timestamp, element.dots[i].dot.origin, copied(element.dots[i].value))
            for i in range(kept)
        ]
    keys.encoded.size = 0
    checked(keys, put_written(kind, bytes_slice(name), element, &keys.encoded))
    removed = []
    r = reader_of(buffer_slice(&keys.encoded))
    while reader_left(&r):
        get_slice(&r)
        removed.append(copied(get_slice(&r)))
    return removed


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
        checked(keys, put_register(&keys.delta, REGISTER_TOMBSTONE | REGISTER_EXPIRED, head.dot, empty_slice()))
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
