"""Turns changes and states into events; see page.pxd."""

from libc.stdint cimport INT64_MAX, int64_t
from libc.string cimport memcmp, memset

from zlib import crc32

from everwrite.crdt.change cimport (
    CHANGE_FULL_STATE, ELEMENT_TOTAL, ELEMENT_WRITE, PART_CLEAR, PART_COUNTER, PART_DEADLINE_OVER, PART_EDIT,
    PART_ELEMENT, PART_EXPIRY, PART_FLOORS, PART_GUARD, PART_LIFETIME, PART_REGISTER, PART_REPLACEMENT, REGISTER_FOLD,
    REGISTER_TOMBSTONE, STAMP_YIELDS, Change, Part, is_edit, is_eviction, part_next,
)
from everwrite.crdt.clock cimport (
    Dot, Vector, dot_compare, vector_covers, vector_free, vector_init, vector_load, vector_raise,
)
from everwrite.crdt.databases cimport without_database
from everwrite.crdt.element_cursor cimport walk_element
from everwrite.crdt.key_map cimport KeyMap, lists_key
from everwrite.crdt.join cimport has_dot
from everwrite.crdt.kind_traits cimport DATA_TYPES, TRAITS, TYPE_KINDS
from everwrite.crdt.partitions cimport partition_set
from everwrite.crdt.scores cimport element_score
from everwrite.crdt.state cimport (
    KIND_LAST, KIND_MULTI, KIND_NONE, KIND_SET, KIND_STRING, ROLE_CLAIM, ROLE_TICK, SPACE_USER, Element, Head, TtlEntry,
    element_live, head_count, head_deadline, head_hides_writes, head_kind, head_live_kinds, head_string_live,
    head_ttl_dot, show_element,
)
from everwrite.crdt.ttl.field_expiry cimport field_deadline
from everwrite.crdt.ttl.entries cimport DROPS_HIDDEN
from everwrite.crdt.ttl.lifetimes cimport is_same_store, newest_added
from everwrite.crdt.visibility cimport live_elements_view
from everwrite.keys.data_type cimport DataType
from everwrite.keys.delete_wins cimport is_defeated
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.store cimport Store
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Reader, Slice, empty_slice, put_bytes, reader_of, slice_of
from everwrite.util.status cimport Status, check

from everwrite.feed import cursor, events
from everwrite.types.table import EVENT_NAMES

cdef object Event = events.Change
cdef tuple TYPES = EVENT_NAMES

cdef enum:
    FULL_STATE_BYTES_MAX = 1 << 20
    # A larger collection is sent anew rather than searched for elements that survived a delete.
    SURVIVOR_LOOKS_MAX = 1000


cdef class Page:
    """Collects about `size_max` bytes of events that follow a `Shard`. `regions`: their names by origin."""

    def __cinit__(self):
        vector_init(&self.position)
        vector_init(&self.included)

    def __init__(self, Store store not None, shard, selection, dict regions not None, size_t size_max, KeyMap key_map):
        self.store = store
        self.keys = store.keyspace
        bits = (8 * len(shard.partitions)).bit_length() - 1
        self.partitions = partition_set(shard.partitions or None, bits, self.keys.placement)
        self.key_map, self.database = key_map or KeyMap(), selection.database
        self.prefix_bytes = b"" + selection.prefix
        self.prefix = bytes_slice(self.prefix_bytes)
        self.full_state = selection.full_state
        self.regions = regions
        vector_load(&self.position, shard.position)
        self.floor = shard.floor
        self.previewed = dict(shard.previewed)
        self.size_max = size_max
        self.events = []
        self.remainders = []

    def __dealloc__(self):
        vector_free(&self.position)
        vector_free(&self.included)

    cdef bint selects(self, Slice key) noexcept nogil:
        cdef Slice name = without_database(key)
        return (
            name.size >= self.prefix.size
            and memcmp(name.data, self.prefix.data, self.prefix.size) == 0
            and lists_key(&self.key_map.table, self.database, key)
            and self.holds(key)
        )

    cdef bint holds(self, Slice key) noexcept nogil:
        return self.partitions is None or self.partitions.has(self.keys.placement.partition(key, self.partitions.bits))

    cdef bint is_full(self) noexcept:
        return self.size >= self.size_max or len(self.remainders) > 0

    cdef int add_change(self, const Change* change) except -1:
        cdef Effects does
        cdef Head* head = &self.keys.head
        cdef int kind = self._load(slice_of(change.key.data + 1, change.key.size - 1))
        cdef int named
        cdef uint64_t shown_upto = 0
        cdef bint is_update, is_restated, has_own_elements, gone = kind == KIND_NONE
        self.dot, self.part, self.snapshot = change.dot, "", False
        check(vector_raise(&self.included, change.dot.origin, change.dot.timestamp))
        self.previewed_upto = 0
        if self.previewed:
            checksum = crc32(self.key)
            shown_upto = self.previewed.get(checksum, 0)
            upto = max(shown_upto, self.previewed.get(cursor.ALL_KEYS, 0))
            if change.dot.timestamp <= upto:
                self.previewed_upto = upto
            if checksum in self.previewed and not _newest_ahead(head, &self.position):
                del self.previewed[checksum]
        if change.flags & CHANGE_FULL_STATE:
            self._note_preview()
            return self._emit_whole(kind)
        if is_defeated(head, change) and not (
            self._is_later(head.deleted) or (change.stamp & STAMP_YIELDS and self._is_later(head.dot))
        ):
            self._note_preview()
            return self._emit_whole(kind)
        # A consumer that lags may not have heard that removed writes were hidden. One restatement serves all steps.
        cdef bint drops = _read_effects(change, &does) == DROPS_HIDDEN
        if drops and ((head.lifetime.first_ended and head_hides_writes(head)) or change.dot.timestamp <= shown_upto):
            return 0
        if drops or _merges_lifetimes(head, change.dot, does.sets_ttl and not (gone or does.writes)):
            self._note_preview()
            return self._emit_whole(kind)
        named = _first_kind(does.written_kinds or does.named_kinds)
        is_restated = head.has_register and self._is_later(head.dot)  # by a later SET, delete or replacement
        has_own_elements = TRAITS[kind].listed and not self.full_state
        if is_restated and does.ends_replacement:
            return 0
        if does.resets and not (does.writes or does.counts or does.written_kinds):
            if is_restated and not (gone or kind == KIND_STRING or has_own_elements or _can_preview(self)):
                return 0  # like the writes after it, or the key would seem deleted all that time
            if gone or (
                not (self.previewed_upto or does.ends_replacement or _is_mixed(head)) and self._is_rebuilt_later(kind)
            ):
                return self._emit(
                    "expire" if does.expires else "delete", _first_kind(does.removed_kinds), None, None, 0, None
                )
        elif gone and not self._key_changes_later():
            return self._emit("expire" if does.expires else "delete", named, None, None, 0, None)
        elif does.writes:
            if gone or self._string_changes_later():
                if self.previewed_upto:
                    return 0
                return self._emit("set", KIND_STRING, slice_bytes(does.value), None, does.deadline, None)
        elif does.counts or (self.full_state and (does.named_kinds or does.sets_ttl)):
            pass
        elif does.named_kinds:
            is_update = kind == named and not _is_mixed(head)
            if is_update and does.resets:
                is_update = not self.previewed_upto and self._key_changes_later() and self._is_rebuilt_later(kind)
            if TRAITS[named].listed and (gone or is_update):
                return self._emit_named("set" if does.resets else "update", named, change)
            if is_update and (texts := (<DataType>DATA_TYPES[kind]).edited_values(self.keys, change)) is not None:
                self.size += sum([ELEMENT_BYTES + len(pointer) + len(text or b"") for pointer, text in texts.items()])
                return self._emit("update", kind, None, texts, head_deadline(head), None)
        elif not does.sets_ttl:
            return 0
        elif not TRAITS[kind].computed:  # these read as 0 while they are expired
            if not (gone or self._is_later(head_ttl_dot(head)) or self._string_changes_later()):
                does.deadline = head_deadline(head)
            elif self.previewed_upto:
                return 0
            return self._emit("ttl", kind, None, None, does.deadline, None)
        if is_restated:
            # The current value would overtake the writes in between.
            if is_edit(change):
                self._note_preview(_preview_limit(self, kind))  # the later write may be just another edit
            elif does.counts or gone or self.previewed_upto:
                return 0
            elif named != kind and (named or not has_own_elements):
                return 0
            elif _can_preview(self):
                self._note_preview()  # or a key that is replaced all the time would have no events
            elif not has_own_elements or _is_mixed(head):
                return 0
        if change.dot.timestamp <= max(self.floor, self.previewed_upto) and not does.counts:
            if self.previewed_upto and self._string_changes_later():
                return 0  # a later write or delete restates the whole key, of any type
            self._note_preview(_preview_limit(self, kind))
        elif has_own_elements and not _is_mixed(head):
            if not _can_preview(self):
                return self._emit_collection("set", kind, empty_slice(), True)
            self._note_preview()
        return self._emit_whole(kind)

    cdef int add_state(self, Slice key, bint snapshot) except -1:
        cdef int kind = self._load(key)
        self.dot, self.part, self.snapshot = _newest_dot(&self.keys.head), "-state", snapshot
        if not snapshot:
            self._note_preview()
        return 0 if snapshot and kind == KIND_NONE else self._emit_whole(kind)

    cdef int add_remainder(self, remainder) except -1:
        cdef int kind = self._load(bytes_slice(remainder.key))
        # If the type has changed, the event of that change restates the key.
        if kind != remainder.kind or not TRAITS[kind].listed:
            return 0
        self.dot.origin, self.dot.timestamp, self.snapshot = remainder.origin, remainder.timestamp, remainder.snapshot
        self.part = f"-{crc32(remainder.start):08x}"
        self._note_preview()
        return self._emit_collection("update", kind, bytes_slice(remainder.start))

    cdef int _load(self, Slice key) except -1:
        """Load a stored key, and return its kind."""
        cdef Head* head = &self.keys.head
        cdef size_t i
        self.store._check(self.keys.load(SPACE_USER, key))
        self.key = slice_bytes(without_database(key))
        if head.has_register:
            check(vector_raise(&self.included, head.dot.origin, head.dot.timestamp))
        for i in range(head.size):
            check(vector_raise(&self.included, head.rows[i].origin, head.rows[i].context))
        return head_kind(head)

    cdef bint _shows(self, int kind, Slice name) noexcept:
        return (<DataType>DATA_TYPES[kind]).is_item(name)

    cdef int _note_preview(self, uint64_t limit=INT64_MAX) except -1:
        """The loaded key is about to be shown with its changes up to the timestamp `limit`."""
        cdef uint64_t newest = min(_newest_ahead(&self.keys.head, &self.position), limit)
        if newest <= max(self.previewed.get(cursor.ALL_KEYS, 0), self.previewed.get(crc32(self.key), 0)):
            return 0
        self.previewed[crc32(self.key)] = newest
        if len(self.previewed) >= cursor.PREVIEWED_MAX:
            # The older half goes into the entry for all keys.
            median = sorted(self.previewed.values())[len(self.previewed) // 2]
            upto = max(median, self.previewed.get(cursor.ALL_KEYS, 0))
            self.previewed = {checksum: at for checksum, at in self.previewed.items() if at > upto}
            self.previewed[cursor.ALL_KEYS] = upto
        return 0

    # ---- what later events will restate ----

    cdef bint _is_later(self, Dot dot) noexcept:
        """Whether a change that the state includes is still ahead in the log."""
        if dot.timestamp <= max(self.floor, self.previewed_upto):
            return False
        # A tombstone can have the dot of a write that has not reached this store.
        return not vector_covers(&self.position, dot.origin, dot.timestamp) and (
            vector_covers(&self.keys.applied, dot.origin, dot.timestamp)
            or self.keys.includes(dot.origin, dot.timestamp)
        )

    cdef bint _key_changes_later(self) noexcept:
        cdef Head* head = &self.keys.head
        cdef size_t i
        for i in range(head.size):
            if self._is_later(Dot(head.rows[i].origin, head.rows[i].context)):
                return True
        return head.has_register and self._is_later(head.dot)

    cdef bint _string_changes_later(self) noexcept:
        cdef Head* head = &self.keys.head
        cdef size_t i
        for i in range(head.size):
            if self._is_later(Dot(head.rows[i].origin, head.rows[i].counter)):
                return True
        return head.has_register and self._is_later(head.dot)

    cdef bint _element_changes_later(self) noexcept:
        cdef Element* element = &self.keys.element
        cdef size_t i
        for i in range(element.row_count):
            if self._is_later(Dot(element.rows[i].origin, element.rows[i].counter)):
                return True
        return _is_overwritten_later(self)

    cdef bint _is_rebuilt_later(self, int kind) except -1:
        """Whether this change and later events restate all that the loaded key holds."""
        cdef Walk walk
        cdef Slice name
        cdef int _looks
        if kind == KIND_STRING:
            return self._string_changes_later()
        if TRAITS[kind].whole or head_count(&self.keys.head, kind) > SURVIVOR_LOOKS_MAX:
            return False
        try:
            _open_elements(self.keys, kind, empty_slice(), &walk)
            for _looks in range(SURVIVOR_LOOKS_MAX):
                if not _next_element(self.keys, &walk, &name):
                    return True
                if not (self._element_changes_later() or _has_update(&self.keys.element, self.dot)):
                    break
            return False
        finally:
            walk_free(&walk, self.keys.lsm)

    # ---- events ----

    cdef int _emit(self, str op, int kind, value, dict elements, int64_t deadline, dict ttls) except -1:
        origin = self.dot.origin
        self.size += EVENT_BYTES + len(self.key) + (len(<bytes>value) if type(value) is bytes else 0)
        self.events.append(
            Event(
                op, self.key, TYPES[kind], value, elements, <object>deadline if deadline else None, ttls or None,
                self.regions.get(origin, ""), origin, self.dot.timestamp, self.part, self.snapshot,
            )
        )
        return 0

    cdef int _emit_whole(self, int kind) except -1:
        """The merged state of the loaded key."""
        cdef Head* head = &self.keys.head
        cdef int64_t deadline = head_deadline(head)
        if kind == KIND_NONE:
            return self._emit("delete", kind, None, None, 0, None)
        if TRAITS[kind].listed:
            return self._emit_collection("set", kind, empty_slice())
        if kind == KIND_STRING and self.keys.has_policies and head_count(head, KIND_MULTI):
            kind = KIND_MULTI
        value = (<DataType>DATA_TYPES[kind]).value(self.keys, FULL_STATE_BYTES_MAX if self.full_state else INT64_MAX)
        if type(value) is list:
            self.size += sum(map(len, value))
        return self._emit("omitted" if value is None else "set", kind, value, None, deadline, None)

    cdef int _emit_collection(self, str op, int kind, Slice start, bint only_final=False) except -1:
        """The elements from `start` on. Those that do not fit into a page of their own become a remainder.

        `only_final` leaves out the elements that later events restate.
        """
        cdef Walk walk
        cdef Slice name
        cdef size_t size_max = self.size + (FULL_STATE_BYTES_MAX if self.full_state else self.size_max)
        cdef dict elements = {}
        cdef dict ttls = {}
        try:
            _open_elements(self.keys, kind, start, &walk)
            while _next_element(self.keys, &walk, &name):
                if self.size >= size_max:
                    if self.full_state:
                        return self._emit("omitted", kind, None, None, head_deadline(&self.keys.head), None)
                    self.remainders.append(
                        cursor.Remainder(
                            slice_bytes(self.keys.loaded_key()), kind, slice_bytes(name), self.dot.origin,
                            self.dot.timestamp, self.snapshot,
                        )
                    )
                    break
                self.size += ELEMENT_BYTES
                if self._shows(kind, name) and not (only_final and self._element_changes_later()):
                    self._put_current(kind, name, elements, ttls)
        finally:
            walk_free(&walk, self.keys.lsm)
        return self._emit(op, kind, None, elements, head_deadline(&self.keys.head), ttls)

    cdef int _emit_named(self, str op, int kind, const Change* change) except -1:
        """The elements that a change names."""
        cdef Reader r = reader_of(change.parts)
        cdef Part part
        cdef DataType data_type = <DataType>DATA_TYPES[kind]
        cdef dict elements = {}
        cdef dict ttls = {}
        # A stamped write may also be gone because an earlier delete, collected by now, has defeated it.
        cdef bint spares_own = False, is_history = change.dot.timestamp > self.floor and (
            not change.basis or self._is_later(self.keys.head.deleted) or (
                change.stamp & STAMP_YIELDS and change.dot.timestamp > max(self.keys.defeated_upto, self.keys.opened_at)
            )
        )
        if change.dot.timestamp <= self.floor:
            self._note_preview(self.floor)
        while part_next(&r, &part) == 1:
            spares_own |= part.tag == PART_GUARD and part.dot_count == 0    # removals of hidden writes follow
            if part.tag != PART_ELEMENT or TRAITS[part.kind].type_kind != kind or not self._shows(kind, part.name):
                continue
            if spares_own and not part.flags and data_type.shown_name(part.name) in elements:
                continue
            check(self.keys.load_element(kind, part.name))
            self.size += ELEMENT_BYTES + part.name.size
            if self.previewed_upto:
                if part.kind != kind or not self._element_changes_later():
                    self._put_current(kind, part.name, elements, ttls)
            elif part.kind == kind and part.flags == 0 and self._element_changes_later():
                elements[data_type.shown_name(part.name)] = None
            elif (
                part.kind == kind and part.flags == ELEMENT_WRITE
                and (is_history or self._element_changes_later())
                and not _has_update(&self.keys.element, change.dot)
            ):
                # Whatever removed this write had seen it, and so follows it in the log.
                elements[data_type.shown_name(part.name)] = data_type.shown_value(part.value)
                self.size += part.value.size
            elif not (part.flags & ELEMENT_TOTAL and _is_overwritten_later(self)):
                self._put_current(kind, part.name, elements, ttls)
        return self._emit(op, kind, None, elements, head_deadline(&self.keys.head), ttls)

    cdef int _put_current(self, int kind, Slice name, dict elements, dict ttls) except -1:
        """Add the loaded element, as it is now."""
        cdef Keyspace keys = self.keys
        cdef Slice value = empty_slice()
        cdef int64_t deadline
        shown = (<DataType>DATA_TYPES[kind]).shown_name(name)
        if not element_live(&keys.element):
            elements[shown] = None
        elif TRAITS[kind].scored:
            elements[shown] = element_score(&keys.element)
        else:
            check(show_element(&keys.element, keys.text, &value))
            elements[shown] = (<DataType>DATA_TYPES[kind]).shown_value(value)
        self.size += name.size + value.size
        if TRAITS[kind].expiring and keys.head.field_deadline:
            deadline = field_deadline(keys.lsm, keys.loaded_key(), name, &keys.element)
            if deadline < 0:
                check(<int>deadline)
            if deadline:
                ttls[shown] = deadline
        return 0


cdef bint _is_overwritten_later(Page page) noexcept:
    """Whether a write of the loaded element is still ahead in the log."""
    cdef Element* element = &page.keys.element
    cdef size_t i
    for i in range(element.size):
        if page._is_later(element.dots[i].dot):
            return True
    return False


cdef bint _can_preview(Page page) except -1:
    """Whether the loaded key gets an entry of its own. Half of them are kept for repairs, which have no alternative."""
    return len(page.previewed) < cursor.PREVIEWED_MAX // 2 or crc32(page.key) in page.previewed


cdef uint64_t _preview_limit(Page page, int kind) except? 0:
    """How far showing the loaded key may extend its preview. Previews must end although the consumer keeps lagging."""
    cdef bint has_own_values = kind == KIND_STRING or (TRAITS[kind].listed and not page.full_state)
    # Otherwise the entry for all keys could keep raising itself.
    cdef bint fits = (
        page.dot.timestamp <= page.floor
        or len(page.previewed) < cursor.PREVIEWED_MAX - 1
        or crc32(page.key) in page.previewed
    )
    if has_own_values and fits and not _is_mixed(&page.keys.head):
        return INT64_MAX
    return max(page.floor, page.previewed_upto)


cdef bint _merges_lifetimes(const Head* head, Dot dot, bint renews) noexcept:
    """Whether concurrent lifetimes have met in the key, so that a change may have hidden or revealed other writes."""
    cdef size_t i
    if head.has_register and not head.tombstone and newest_added(head).timestamp < head.dot.timestamp:
        return head_hides_writes(head)  # else a SET is all that has shown
    cdef const TtlEntry* entries = head.record.entries
    cdef bint has_ended = head.lifetime.first_ended or (renews and head.lifetime.next_end), is_concurrent = False
    for i in range(head.record.count):
        is_concurrent |= entries[i].role == ROLE_TICK or not is_same_store(entries[i].dot.origin, entries[0].dot.origin)
        has_ended |= entries[i].role == ROLE_CLAIM and entries[i].upto + 1 < entries[i].dot.timestamp
        if renews and entries[i].role == ROLE_TICK:     # the change's barrier and another origin's tick both count
            has_ended |= entries[i].since == (dot.timestamp if entries[i].dot.origin == dot.origin else 0)
    return (is_concurrent and has_ended) or 0 < head.lifetime.late <= newest_added(head).timestamp


cdef int _read_effects(const Change* change, Effects* does) except -1:
    """Returns DROPS_HIDDEN if the change only does that, and else 0."""
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    memset(does, 0, sizeof(Effects))
    while check(part_next(&r, &part)) == 1:
        if part.tag == PART_REGISTER and part.flags == REGISTER_FOLD:
            does.counts = True
        elif part.tag == PART_REGISTER and not part.flags & REGISTER_TOMBSTONE:
            does.writes, does.value = True, part.value
        elif part.tag == PART_REGISTER or part.tag == PART_FLOORS:
            does.resets = True
            does.removed_kinds |= 1 << KIND_STRING
        elif part.tag == PART_LIFETIME and part.flags & DROPS_HIDDEN:
            return DROPS_HIDDEN
        elif part.tag == PART_CLEAR:
            does.resets = True
            does.removed_kinds |= part.kind & TYPE_KINDS
        elif part.tag == PART_REPLACEMENT:
            does.ends_replacement = True
        elif part.tag == PART_DEADLINE_OVER:
            does.resets, does.expires = True, not is_eviction(change)
        elif part.tag == PART_COUNTER or part.tag == PART_EDIT:  # neither holds the resulting value
            does.counts = True
        elif part.tag == PART_EXPIRY:
            does.sets_ttl, does.deadline = True, part.deadline
        elif part.tag == PART_ELEMENT and TRAITS[part.kind].type_kind == KIND_STRING:
            does.counts |= not TRAITS[part.kind].hidden
        elif part.tag == PART_ELEMENT:
            does.named_kinds |= 1 << TRAITS[part.kind].type_kind
            if part.flags:
                does.written_kinds |= 1 << TRAITS[part.kind].type_kind
    return 0


cdef int _first_kind(int mask) noexcept:
    """A kind of a mask. The string comes last, because deleting a key of any type leaves a string's tombstone."""
    cdef int kind
    for kind in range(KIND_SET, KIND_LAST + 1):
        if mask >> kind & 1:
            return kind
    return KIND_STRING if mask else KIND_NONE


cdef bint _is_mixed(const Head* head) noexcept:
    """Whether the key was written as several types concurrently, of which any change may reveal another one."""
    cdef int alive = head_live_kinds(head) & TYPE_KINDS | head_string_live(head) << KIND_STRING
    return alive & (alive - 1) != 0


cdef uint64_t _newest_ahead(const Head* head, const Vector* position) noexcept:
    """The newest timestamp among a key's changes that `position` does not cover; 0 if there is none."""
    cdef uint64_t newest = 0
    cdef size_t i
    if head.has_register and not vector_covers(position, head.dot.origin, head.dot.timestamp):
        newest = head.dot.timestamp
    for i in range(head.size):
        if not vector_covers(position, head.rows[i].origin, head.rows[i].context):
            newest = max(newest, head.rows[i].context)
    return newest


cdef Dot _newest_dot(const Head* head) noexcept:
    cdef Dot newest = newest_added(head)
    return head.dot if head.has_register and dot_compare(head.dot, newest) >= 0 else newest


cdef bint _has_update(const Element* element, Dot dot) noexcept:
    cdef size_t i
    for i in range(element.row_count):
        if dot_compare(Dot(element.rows[i].origin, element.rows[i].counter), dot) == 0:
            return True
    return has_dot(element, dot)


cdef int _open_elements(Keyspace keys, int kind, Slice start, Walk* walk) except -1:
    """Begin a walk along the loaded key's elements; `walk_free` is due even after an error."""
    check(keys.walk_elements(kind, walk))
    walk.now_ms = live_elements_view(kind)
    return check(Status.ERR_MEMORY if start.size and put_bytes(&walk.edge, start.data, start.size) else Status.OK)


cdef bint _next_element(Keyspace keys, Walk* walk, Slice* name) except -1:
    """Load the next live element; False at the end."""
    while check(walk_next(walk, keys.lsm, name)):
        check(walk_element(walk, keys.lsm, &keys.element))
        if element_live(&keys.element):
            return True
    return False
