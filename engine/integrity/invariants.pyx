"""What must hold between the entries of a store, and within the frames of its log.

Nothing here changes anything. Faults that can be named are returned as words, not raised.
"""

from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.string cimport memcmp

from everwrite.bindings.frozen cimport FrozenStore
from everwrite.crdt.change cimport Change, change_check
from everwrite.crdt.clock cimport Dot
from everwrite.crdt.digest cimport LEAF_BITS
from everwrite.crdt.kind_traits cimport TRAITS, element_counts, element_tally, tally_replace
from everwrite.crdt.packs cimport pack_decode, pack_may_have_rows
from everwrite.crdt.scores cimport element_score, sortable
from everwrite.crdt.state cimport (
    CREATION_NAME, KIND_BOUNDED, KIND_FIELD_TTL, KIND_JSON, KIND_SORTED_SET, KIND_STREAM, PACK_HEADER, SPACE_ELEMENT,
    SPACE_EXPIRY, SPACE_FIELD_EXPIRY, SPACE_FREEING, SPACE_ORDER, SPACE_RANK, SPACE_SYSTEM, SPACE_USER, Collection,
    Element, Head, Tally, collection_key, element_decode, element_free, element_init, element_key, element_live,
    encoded_element_live, head_count, head_deadline, head_decode, head_find, head_free, head_init, head_is_cleared,
    head_kind, head_partial_deadline, is_element_kind,
)
from everwrite.crdt.ttl.field_expiry cimport first_indexed, ttl_deadline
from everwrite.keys.changes.change_log cimport FRAME_CHANGES, FRAME_HOLDINGS, FRAME_LAST, FRAME_PURGE
from everwrite.keys.ranks cimport SPAN_MAX
from everwrite.replica.log.frame_iterator cimport LogFrame, next_change, next_dot, open_frame
from everwrite.storage.lsm cimport LsmIterator
from everwrite.storage.sorted_run cimport RunRecord, run_read
from everwrite.types.streams.pending_index cimport pending_index_check
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_slice, get_slice, get_u8, load_u32_big, load_u64, load_u64_big,
    put_bytes, put_u8, reader_left, slice_compare, slice_equal, slice_of,
)
from everwrite.util.status cimport Status, check
from everwrite.wal.format cimport WAL_FRAME_BYTES
from everwrite.wal.reader cimport WalReader

from everwrite.errors import shown_key
from everwrite.replica.locking import Locked

cdef enum:
    ENTRIES_AT_ONCE = 1000       # before others get the lock
    FAULTS_MAX = 100             # that are listed one by one

cdef enum Fault:
    NO_FAULT = 0
    BAD_HEAD = 1
    BAD_ELEMENT = 2
    BAD_KEY = 3
    NO_HEAD = 4
    NO_COLLECTION = 5
    WRONG_COUNT = 6
    STRAY_DEADLINE = 7
    UNKNOWN_SPACE = 8
    STRAY_ORDER = 9
    WRONG_RANKS = 10
    ENDED_AMOUNT = 11
    STRAY_FIELD_TTL = 12
    WRONG_FIELD_DEADLINE = 13
    WRONG_PENDING_INDEX = 14
    BESIDE_PACK = 15

_FAULTS = {
    STRAY_FIELD_TTL: "the index of its field TTLs names one that it doesn't have",
    WRONG_FIELD_DEADLINE: "its head has another earliest field TTL than the index",
    ENDED_AMOUNT: "it has an amount of a bounded counter whose creation is gone",
    WRONG_RANKS: "the index of its ranks counts other elements than there are",
    WRONG_PENDING_INDEX: "the index of its pending entries names other ones than there are",
    BESIDE_PACK: "it has elements outside of its packed collection",
    BAD_HEAD: "its head can't be decoded",
    BAD_ELEMENT: "an element of it can't be decoded",
    BAD_KEY: "an entry's key is malformed",
    NO_HEAD: "it has elements, but no head",
    NO_COLLECTION: "it has elements of a kind that its head doesn't list",
    WRONG_COUNT: "its head counts other live elements than there are",
    STRAY_DEADLINE: "the index of deadlines names one that it doesn't have",
    UNKNOWN_SPACE: "an entry of an unknown kind",
    STRAY_ORDER: "the order of its members names one that it doesn't have, or another score",
}


cdef inline bint _tells_of_pending_index(const Head* head) noexcept nogil:
    cdef const Collection* held = head_find(head, KIND_STREAM)
    return held != NULL and held.levels != 0 and not head_is_cleared(head, KIND_STREAM)


cdef inline size_t _owner_size(Slice entry) noexcept nogil:
    """The size of the user key in an entry of a collection. The caller checks that it fits."""
    return load_u32_big(entry.data + 1) if entry.size >= 5 else entry.size


cdef inline bint _tally_fits(Tally declared, Tally found) noexcept nogil:
    return declared.items == found.items and declared.size == found.size and not found.marks & ~declared.marks


cdef class _Level:
    """A level of an index of ranks beside the level below it (below the first, the elements), span by span."""

    cdef FrozenStore store
    cdef LsmIterator* it              # on the next step of the level below
    cdef int standing
    cdef Buffer prefix                # of the level's entries; empty: of none
    cdef Buffer below                 # ... and of those of the level below
    cdef size_t key_size
    cdef int number
    cdef int highest                  # as the head says
    cdef uint64_t spans
    cdef uint64_t count               # that the span says it has which is being checked
    cdef bint wrong

    def __cinit__(self, FrozenStore store not None):
        self.store = store

    def __dealloc__(self):
        buffer_free(&self.prefix)
        buffer_free(&self.below)

    cdef bint holds(self, Slice key) noexcept nogil:
        return (
            self.prefix.size != 0
            and key.size >= self.prefix.size
            and memcmp(key.data, self.prefix.data, self.prefix.size) == 0
        )

    cdef int begin(self, Slice entry, size_t key_size) noexcept nogil:
        cdef Slice key = slice_of(entry.data + 5, key_size)
        cdef int kind = entry.data[key_size + 5]
        cdef const Collection* held
        cdef int failed
        cdef int status = self.store.keyspace.load(SPACE_USER, key)
        if status < 0:
            return status
        held = head_find(&self.store.keyspace.head, kind) if status == 1 else NULL
        self.key_size = key_size
        self.number = entry.data[key_size + 6]
        self.highest = 0 if held == NULL else held.levels
        self.spans = 0
        self.wrong = self.number > self.highest
        self.prefix.size = 0
        failed = put_bytes(&self.prefix, entry.data, key_size + 7)
        if self.number > 1:
            self.below.size = 0
            failed |= put_bytes(&self.below, entry.data, key_size + 6) | put_u8(&self.below, <uint8_t>(self.number - 1))
        elif TRAITS[kind].scored:
            failed |= collection_key(&self.below, SPACE_ORDER, key)
        else:
            failed |= element_key(&self.below, key, kind, slice_of(NULL, 0))
        if self.it == NULL:
            self.it = self.store.keyspace.lsm.iterator()
        if failed or self.it == NULL:
            return Status.ERR_MEMORY
        self.standing = self.store.keyspace.lsm.seek(self.it, buffer_slice(&self.below))
        return self.standing if self.standing < 0 else Status.OK

    cdef bint step(self, Slice* place) noexcept nogil:
        """Where the next step of the level below lies; False when there are no more."""
        cdef Slice key
        if self.standing != 1:
            return False
        key = self.store.keyspace.lsm.key(self.it)
        if key.size < self.below.size or memcmp(key.data, self.below.data, self.below.size) != 0:
            return False
        place[0] = slice_of(key.data + self.below.size, key.size - self.below.size)
        return True

    cdef int measure(self, const Slice* end) noexcept nogil:
        """Pass the steps of the span that is being checked: `end` is where the next one begins, NULL: nowhere."""
        cdef uint64_t steps = 0
        cdef uint64_t count = 0
        cdef Slice place
        cdef Slice value
        while self.step(&place) and (end == NULL or slice_compare(place, end[0]) < 0):
            value = self.store.keyspace.lsm.value(self.it)
            if self.number > 1 or self.prefix.data[self.key_size + 5] != KIND_JSON or encoded_element_live(value):
                steps += 1
                # Damaged counts are blamed where their own level is checked.
                count += 1 if self.number == 1 else (load_u64(value.data) if value.size == 8 else 0)
            self.standing = self.store.keyspace.lsm.next(self.it)
        if self.standing < 0:
            return self.standing
        if count != self.count or steps > SPAN_MAX:
            self.wrong = True
        if self.number > 1 and end != NULL and not (self.step(&place) and slice_equal(place, end[0])):
            self.wrong = True
        return Status.OK

    cdef int go_on(self, Slice place, uint64_t count) noexcept nogil:
        """To the next span, which begins at the place and says that it has so many elements."""
        cdef int status = Status.OK
        if self.spans:
            status = self.measure(&place)
        elif place.size:
            self.wrong = True
        self.spans += 1
        self.count = count
        return status

    cdef int end(self) noexcept nogil:
        cdef int status
        if self.prefix.size == 0:
            return Status.OK
        status = self.measure(NULL)
        if self.number == self.highest and self.spans > SPAN_MAX:
            self.wrong = True
        # The key is still named when it is blamed.
        self.prefix.size = 0
        return status

    cdef void close(self) noexcept nogil:
        if self.it != NULL:
            self.store.keyspace.lsm.iterator_free(self.it)
        self.it = NULL


cdef class _Census:
    """One walk over all entries: what was counted, and what was found wrong."""

    cdef FrozenStore store
    cdef list faults
    cdef LsmIterator* it
    cdef Head head
    cdef Element element
    cdef Buffer group                 # prefix of the elements that are being counted; empty: of none
    cdef size_t group_key             # bytes of the key in it
    cdef uint64_t group_live
    cdef Tally group_tally
    cdef Buffer creation              # of a bounded counter: the newest in the group
    cdef uint64_t entries
    cdef uint64_t keys
    cdef uint64_t deadlines           # that heads have
    cdef uint64_t indexed_deadlines
    cdef uint64_t declared            # live elements by the heads' counts
    cdef uint64_t live                # ... and by the elements
    cdef uint64_t members             # of sorted sets
    cdef uint64_t ordered             # ... and by the index of their order
    cdef uint64_t field_ttls          # by the heads' counts
    cdef uint64_t indexed_field_ttls
    cdef uint64_t declared_levels     # of indexes of ranks, by the heads
    cdef uint64_t levels              # ... and by the entries
    cdef uint64_t cleared             # collections, by the heads
    cdef uint64_t queued              # ... and by the entries that have them freed
    cdef _Level level                 # the one that is being checked

    def __cinit__(self, FrozenStore store not None):
        self.store = store
        self.faults = []
        self.level = _Level(store)
        head_init(&self.head)
        element_init(&self.element)

    def __dealloc__(self):
        head_free(&self.head)
        element_free(&self.element)
        buffer_free(&self.group)
        buffer_free(&self.creation)

    cdef void blame(self, Slice key, int fault) noexcept with gil:
        if len(self.faults) < FAULTS_MAX:
            name = key.data[: key.size] if key.size else b""
            self.faults.append(f"key {shown_key(name)}: {_FAULTS[fault]}")

    cdef int check_head(self, Slice key, Slice value) noexcept nogil:
        cdef Slice name = slice_of(key.data + 1, key.size - 1)
        cdef int i
        if head_decode(&self.head, value) < 0:
            self.blame(name, Fault.BAD_HEAD)
            return Status.OK
        for i in range(self.head.collection_count):
            self.declared += self.head.collections[i].count
            if head_is_cleared(&self.head, self.head.collections[i].kind):
                self.cleared += 1
            elif self.head.collections[i].kind != KIND_STREAM:
                self.declared_levels += self.head.collections[i].levels
        if self.head.pack.kind:
            self.check_pack(name)
        if key.data[0] == SPACE_USER and head_kind(&self.head):
            self.keys += 1
            self.deadlines += head_deadline(&self.head) != 0
        self.deadlines += key.data[0] == SPACE_USER and head_partial_deadline(&self.head) != 0
        if key.data[0] == SPACE_USER and head_find(&self.head, KIND_FIELD_TTL) != NULL:
            self.field_ttls += head_count(&self.head, KIND_FIELD_TTL)
            if self.head.field_deadline != (
                0 if head_is_cleared(&self.head, KIND_FIELD_TTL) else first_indexed(self.store.keyspace.lsm, name, 0)
            ):
                self.blame(name, Fault.WRONG_FIELD_DEADLINE)
        return self.check_pending_index(name, True) if _tells_of_pending_index(&self.head) else Status.OK

    cdef void check_pack(self, Slice key) noexcept nogil:
        """Are the head's packed elements well-formed, in order, and as many as it counts?"""
        cdef Slice pack = self.head.pack.bytes, previous = slice_of(NULL, 0)
        cdef RunRecord record
        cdef uint64_t live = 0
        cdef int status
        record.end = PACK_HEADER
        while (status := run_read(pack, record.end, &record)) > 0:
            if (
                pack_decode(pack.data, record.value, &self.element) < 0
                or (record.start > PACK_HEADER and slice_compare(previous, record.name) >= 0)
                or (self.element.row_count and not pack_may_have_rows(pack))
            ):
                break
            live += element_live(&self.element)
            previous = record.name
        self.live += live
        if status or live != head_count(&self.head, self.head.pack.kind):
            self.blame(key, Fault.BAD_ELEMENT if status else Fault.WRONG_COUNT)

    cdef int check_pending_index(self, Slice name, bint whole) noexcept nogil:
        """Does the stream's head tell of an index of pending entries, and with `whole`, does that fit them?"""
        cdef int status = self.store.keyspace.load(SPACE_USER, name)
        if status > 0:
            status = _tells_of_pending_index(&self.store.keyspace.head)
        if status > 0 and whole:
            status = pending_index_check(self.store.keyspace)
        if status == 0:
            self.blame(name, Fault.WRONG_PENDING_INDEX)
        return min(status, 0)

    cdef int end_group(self) noexcept nogil:
        """All elements of one kind of one key were seen: does its head know them?"""
        cdef Slice key = slice_of(self.group.data + 5, self.group_key)
        cdef int kind
        cdef int status
        if self.group.size == 0:
            return Status.OK
        kind = self.group.data[self.group.size - 1]
        status = self.store.keyspace.load(SPACE_USER, key)
        self.group.size = 0
        if status == 0:
            self.blame(key, Fault.NO_HEAD)
        elif status == 1 and head_find(&self.store.keyspace.head, kind) == NULL:
            self.blame(key, Fault.NO_COLLECTION)
        elif status == 1 and self.store.keyspace.head.pack.kind == kind:
            self.blame(key, Fault.BESIDE_PACK)
        elif status == 1 and head_is_cleared(&self.store.keyspace.head, kind):
            self.live -= self.group_live
            self.members -= self.group_live if TRAITS[kind].scored else 0
        elif status == 1 and head_count(&self.store.keyspace.head, kind) != self.group_live:
            self.blame(key, Fault.WRONG_COUNT)
        elif status == 1 and not _tally_fits(head_find(&self.store.keyspace.head, kind).tally, self.group_tally):
            self.blame(key, Fault.WRONG_COUNT)
        return status if status < 0 else Status.OK

    cdef int check_element(self, Slice key, Slice value) noexcept nogil:
        cdef size_t size = _owner_size(key)
        cdef size_t prefix = size + 6
        cdef int status
        if prefix > key.size or not is_element_kind(key.data[prefix - 1]):
            self.blame(key, Fault.BAD_KEY)
            return Status.OK
        if self.group.size != prefix or memcmp(self.group.data, key.data, prefix) != 0:
            status = self.end_group()
            if status < 0:
                return status
            if put_bytes(&self.group, key.data, prefix) < 0:
                return Status.ERR_MEMORY
            self.group_live, self.group_tally = 0, Tally(0, 0, 0)
            self.creation.size = 0
            self.group_key = size
        if element_decode(&self.element, value) < 0:
            self.blame(slice_of(key.data + 5, size), Fault.BAD_ELEMENT)
        elif element_live(&self.element):
            if element_counts(key.data[prefix - 1], slice_of(key.data + prefix, key.size - prefix)):
                self.group_live += 1
                self.live += 1
            self.members += TRAITS[key.data[prefix - 1]].scored
            tally_replace(
                &self.group_tally, Tally(0, 0, 0),
                element_tally(key.data[prefix - 1], slice_of(key.data + prefix, key.size - prefix), &self.element),
            )
        if key.data[prefix - 1] == KIND_BOUNDED:
            return self.check_amount(slice_of(key.data + 5, size), slice_of(key.data + prefix, key.size - prefix))
        return Status.OK

    cdef int check_amount(self, Slice key, Slice name) noexcept nogil:
        """An element of a bounded counter: amounts come behind the creation that they belong to."""
        if name.size <= CREATION_NAME:
            self.creation.size = 0
            return Status.ERR_MEMORY if put_bytes(&self.creation, name.data, name.size) < 0 else Status.OK
        if not slice_equal(buffer_slice(&self.creation), slice_of(name.data, CREATION_NAME)):
            self.blame(key, Fault.ENDED_AMOUNT)
        return Status.OK

    cdef int check_indexed(self, Slice key, int kind, uint64_t* count, int fault) noexcept nogil:
        """An entry of the order of a sorted set, or of the index of field TTLs: has its element this score or time?"""
        cdef size_t size = _owner_size(key)
        cdef Slice name = slice_of(key.data + 5, size)
        cdef const Element* element = &self.store.keyspace.element
        cdef uint64_t place
        if size + 13 > key.size:
            self.blame(key, Fault.BAD_KEY)
            return Status.OK
        cdef int status = self.store.keyspace.load(SPACE_USER, name)
        if status == 1 and head_is_cleared(&self.store.keyspace.head, kind):
            return Status.OK
        count[0] += 1
        if status == 1:
            status = self.store.keyspace.load_element(kind, slice_of(key.data + 13 + size, key.size - 13 - size))
        if status == 1:
            place = <uint64_t>ttl_deadline(element) if kind == KIND_FIELD_TTL else sortable(element_score(element))
            status = element_live(element) and place == load_u64_big(key.data + 5 + size)
        if status == 0:
            self.blame(name, fault)
        return min(status, 0)

    cdef int check_span(self, Slice key, Slice value) noexcept nogil:
        """An entry of an index of ranks: does the span before it hold what it says?"""
        cdef size_t size = _owner_size(key)
        cdef int status
        if size + 7 <= key.size:
            status = self.store.keyspace.load(SPACE_USER, slice_of(key.data + 5, size))
            if status < 0 or head_is_cleared(&self.store.keyspace.head, key.data[size + 5]):
                return min(status, 0)
            if key.data[size + 5] == KIND_STREAM:
                return self.check_pending_index(slice_of(key.data + 5, size), False)
        if size + 7 > key.size or key.data[size + 6] == 0 or value.size != 8:
            self.blame(key, Fault.BAD_KEY)
            return Status.OK
        if not self.level.holds(key):
            status = self.end_level()
            if status == Status.OK:
                status = self.level.begin(key, size)
            if status < 0:
                return status
            self.levels += 1
        return self.level.go_on(slice_of(key.data + size + 7, key.size - size - 7), load_u64(value.data))

    cdef int end_level(self) noexcept nogil:
        cdef int status = self.level.end()
        if self.level.wrong:
            self.blame(slice_of(self.level.prefix.data + 5, self.level.key_size), Fault.WRONG_RANKS)
            self.level.wrong = False
        return status

    cdef int check_deadline(self, Slice key) noexcept nogil:
        cdef int64_t deadline
        cdef Slice name
        cdef int status
        if key.size < 9:
            self.blame(key, Fault.BAD_KEY)
            return Status.OK
        deadline = <int64_t>load_u64_big(key.data + 1)
        name = slice_of(key.data + 9, key.size - 9)
        status = self.store.keyspace.load(SPACE_USER, name)
        if status == 1 and deadline and head_partial_deadline(&self.store.keyspace.head) == deadline:
            # The key's own TTL may share the entry.
            self.indexed_deadlines += 1
            if head_deadline(&self.store.keyspace.head) != deadline:
                return Status.OK
        if status == 0 or (status == 1 and head_deadline(&self.store.keyspace.head) != deadline):
            self.blame(name, Fault.STRAY_DEADLINE)
        # An empty key need not be indexed.
        self.indexed_deadlines += status != 1 or head_kind(&self.store.keyspace.head) != 0
        return status if status < 0 else Status.OK

    cdef int check_entry(self) noexcept nogil:
        cdef Slice key = self.store.keyspace.lsm.key(self.it)
        cdef Slice value = self.store.keyspace.lsm.value(self.it)
        cdef int status
        self.entries += 1
        if key.size == 0:
            self.blame(key, Fault.BAD_KEY)
            return Status.OK
        if key.data[0] == SPACE_ELEMENT:
            return self.check_element(key, value)
        status = self.end_group()
        if status < 0:
            return status
        if key.data[0] == SPACE_SYSTEM or key.data[0] == SPACE_USER:
            return self.check_head(key, value)
        if key.data[0] == SPACE_EXPIRY:
            return self.check_deadline(key)
        if key.data[0] == SPACE_ORDER:
            return self.check_indexed(key, KIND_SORTED_SET, &self.ordered, Fault.STRAY_ORDER)
        if key.data[0] == SPACE_RANK:
            return self.check_span(key, value)
        if key.data[0] == SPACE_FIELD_EXPIRY:
            return self.check_indexed(key, KIND_FIELD_TTL, &self.indexed_field_ttls, Fault.STRAY_FIELD_TTL)
        if key.data[0] == SPACE_FREEING and key.size >= 2:
            status = self.store.keyspace.load(SPACE_USER, slice_of(key.data + 2, key.size - 2))
            self.queued += status == 1 and head_is_cleared(&self.store.keyspace.head, key.data[1])
            return min(status, 0)
        self.blame(key, Fault.UNKNOWN_SPACE)
        return Status.OK

    cdef int some(self, int status) noexcept nogil:
        """Go on from where the iterator stands, if `status` says so: 1 there is more, 0 the end, negative error."""
        cdef size_t left = ENTRIES_AT_ONCE
        cdef int checked
        while status == 1 and left:
            left -= 1
            checked = self.check_entry()
            if checked < 0:
                return checked
            status = self.store.keyspace.lsm.next(self.it)
        if status == 0:
            checked = self.end_group()
            if checked >= 0:
                checked = self.end_level()
            if checked < 0:
                return checked
        return status

    cdef int walk(self) except -1:
        cdef int status
        cdef Slice first = slice_of(<const uint8_t*>b"", 0)
        try:
            with Locked(self.store.keyspace), nogil:
                self.it = self.store.keyspace.lsm.iterator()
                status = Status.ERR_MEMORY if self.it == NULL else self.store.keyspace.lsm.seek(self.it, first)
            while self.store._check(status) == 1:
                with nogil:    # unlocks before it waits for the GIL, so that writers get their turn
                    self.store.lock()
                    status = Status.ERR_CLOSED if self.store.errors.failed else self.some(status)
                    self.store.unlock()
        finally:
            with Locked(self.store.keyspace), nogil:
                if self.it != NULL:
                    self.store.keyspace.lsm.iterator_free(self.it)
                self.level.close()
        return 0


def check_entries(FrozenStore store not None):
    """Walk all entries: (faults as a list of words, entries seen, live keys seen).

    Checked: every entry can be decoded; elements belong to a head that lists their kind and counts them; the index
    of deadlines, the order of sorted sets and the indexes of ranks and of pending entries are exactly what heads and
    elements say; the number of live keys is what the store counts. Raises CorruptionError when a table can't be read.
    """
    cdef _Census census = _Census(store)
    census.walk()
    if not census.faults:
        for what, found, counted in (
            ("live keys", census.keys, store.keyspace.live_keys),
            ("entries of the index of deadlines", census.indexed_deadlines, census.deadlines),
            ("entries of the index of field TTLs", census.indexed_field_ttls, census.field_ttls),
            ("live elements", census.live, census.declared),
            ("entries of the order of sorted sets", census.ordered, census.members),
            ("levels of indexes of ranks", census.levels, census.declared_levels),
            ("cleared collections that are queued for freeing", census.queued, census.cleared),
        ):
            if found != counted:
                census.faults.append(f"{what}: there are {found}, but {counted} are counted")
    return census.faults, census.entries, census.keys


cdef int _check_frame(Slice payload) noexcept nogil:
    """OK, or ERR_DECODE."""
    cdef LogFrame frame = open_frame(payload)
    cdef Reader* r = &frame.rest
    cdef Change change
    cdef Dot dot
    cdef int found, bits
    while (found := next_change(&frame, &change)):
        if found < 0 or change_check(&change) < 0:
            return Status.ERR_DECODE
    while next_dot(&frame, &dot) == 1:
        pass
    if frame.kind == FRAME_HOLDINGS:
        get_u8(r)
        bits = get_u8(r)
        if bits > LEAF_BITS or reader_left(r) != (<size_t>1 << bits) + 7 >> 3:
            return Status.ERR_DECODE
    elif frame.kind == FRAME_PURGE:
        while reader_left(r) and not r.failed:
            get_slice(r)
    return Status.ERR_DECODE if r.failed or not FRAME_CHANGES <= frame.kind <= FRAME_LAST else Status.OK


def check_frames(WalReader reader not None, uint64_t limit):
    """Read the frames from where `reader` stands to `limit`, or to the first that is damaged.

    Returns (frames seen, positions of those that are whole, but hold what isn't a frame's content).
    Raises as `WalReader.read`; `reader.position` then stays at the damage.
    """
    cdef Slice payload
    cdef uint64_t frames = 0
    cdef int status = 1
    malformed = []
    while status == 1:
        with nogil:
            while True:
                status = reader.next(limit, &payload)
                if status != 1:
                    break
                frames += 1
                if _check_frame(payload) < 0:
                    status = 2
                    break
        if status == 2:
            malformed.append(reader.position - payload.size - WAL_FRAME_BYTES)
            status = 1
    check(status)
    return frames, malformed


def skip_frames(WalReader reader not None, uint64_t limit, uint64_t size):
    """Verify the checksums of about `size` bytes of frames below `limit`. Returns the position after them."""
    cdef uint64_t end = reader.position + size
    cdef Slice payload
    cdef int status = 1
    with nogil:
        while status == 1 and reader.position < end:
            status = reader.next(limit, &payload)
    check(status)
    return reader.position
