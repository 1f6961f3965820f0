"""Finding and repairing expiry conflicts; see expiry_conflicts.pxd."""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.crdt.change cimport (
    CHANGE_FULL_STATE, ELEMENT_WRITE, PART_DEADLINE_OVER, PART_HEAD, REGISTER_EXPIRED, REGISTER_TOMBSTONE, Change, Part,
    change_parse, part_next, put_deadline_over, put_expiry, put_floors, put_register,
)
from everwrite.crdt.clock cimport Dot, dot_compare, vector_covers, vector_get
from everwrite.crdt.state cimport (
    KIND_BOUNDED, KIND_MULTI, KIND_STRING, SPACE_USER, Element, Head, Row, element_counts,
    element_decode, element_live, head_context, head_deadline, head_decode, head_kind, row_live, rows_find,
    show,
)
from everwrite.keys.deltas cimport delta_begin, delta_end, put_element
from everwrite.keys.elements cimport JOINED_KINDS, put_written
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.merge cimport check_guards, merge_change
from everwrite.storage.lsm cimport pin_release
from everwrite.storage.walk cimport Walk, walk_free, walk_next
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport (
    Reader, Slice, buffer_slice, empty_slice, get_slice, put_bytes, reader_left, reader_of, slice_of,
)
from everwrite.util.decimals cimport parse_integer
from everwrite.util.status cimport Status

from everwrite.errors import TooLargeError

cdef enum:
    CHANGE_BYTES = 1 << 20       # a larger repair is split into several changes
    QUIET_MS = 1000              # an origin that has sent nothing for so long has no backlog


cdef class _Repair:
    cdef bytes key

    cdef int run(self, Keyspace keys) except -1:
        """Update the key, which is loaded; the number of changes made."""
        raise NotImplementedError


cdef class _Leftovers(_Repair):
    """Removes this store's updates that belong to an ended lifetime."""

    cdef list parts              # the encoded parts of each change

    cdef int run(self, Keyspace keys) except -1:
        for parts in self.parts:
            _check(keys, keys.begin(bytes_slice(self.key)))
            _check(keys, delta_begin(keys))
            _check(keys, put_bytes(&keys.delta, <const uint8_t*><bytes>parts, len(parts)))
            _check(keys, delta_end(keys))
        return len(self.parts)


cdef class _Extension(_Repair):
    """Writes back the content and the TTL that a replica removed without knowing this store's extension."""

    cdef int kind
    cdef list content            # (name, value) of what was removed; a string has one, without a name
    cdef int64_t deadline        # the extension's; 0: PERSIST
    cdef Dot register            # the key's register and expiry dots right after the merge
    cdef Dot expiry
    cdef uint64_t writer         # the origin that ended the lifetime
    cdef int64_t found_ms

    cdef int run(self, Keyspace keys) except -1:
        cdef int64_t deadline = head_deadline(&keys.head)
        cdef int shown = head_kind(&keys.head)
        cdef int made = 0
        cdef bint replaced = keys.head.has_register and dot_compare(keys.head.dot, self.register) > 0
        if replaced or keys.expired or 0 < self.deadline <= keys.clock.now_ms() or shown not in (0, self.kind):
            return 0
        if deadline == 0 and dot_compare(keys.head.expiry_dot, self.expiry) == 0:
            deadline = self.deadline
        if self.kind == KIND_STRING:
            made = self._restore_string(keys, deadline)
        elif self.kind != KIND_MULTI or not shown:
            made = self._restore_elements(keys)
        if _check(keys, keys.begin(bytes_slice(self.key))) and head_deadline(&keys.head) != deadline:
            _check(keys, delta_begin(keys))
            _check(keys, put_expiry(&keys.delta, deadline))
            made += 1 + _check(keys, delta_end(keys))
        return made

    cdef int _restore_string(self, Keyspace keys, int64_t deadline) except -1:
        cdef int64_t number
        if not self.content or (keys.head.has_register and not keys.head.tombstone):
            return 0
        cdef Slice value = bytes_slice(self.content[0][1])
        if not keys.absent and not parse_integer(value, &number):
            return 0
        # As the base of the counter: newer increments add to it, and two concurrent repairs do not add up.
        _check(keys, delta_begin(keys))
        _check(keys, put_register(&keys.delta, 0, keys.head.dot, value))
        if deadline:
            _check(keys, put_expiry(&keys.delta, deadline))
        return 1 + _check(keys, delta_end(keys))

    cdef int _restore_elements(self, Keyspace keys) except -1:
        cdef bint joined = (1 << self.kind & JOINED_KINDS) != 0
        cdef bint begun = False
        cdef int made = 0
        previous = None
        for name, value in self.content:
            # A change adds one write to an element.
            if begun and (name == previous or keys.delta.size > CHANGE_BYTES):
                made += 1 + _check(keys, delta_end(keys))
                _check(keys, keys.begin(bytes_slice(self.key)))
                begun = False
            _check(keys, keys.load_element(self.kind, bytes_slice(name)))
            if keys.element.size and not joined:
                continue
            if not begun:
                _check(keys, delta_begin(keys))
                begun = True
            _check(keys, put_element(keys, self.kind, bytes_slice(name), ELEMENT_WRITE, bytes_slice(value), 0, False))
            previous = name
        return made + 1 + _check(keys, delta_end(keys)) if begun else made


cdef class ExpiryConflicts:
    """The queue of repairs; `len` is their number."""

    def __cinit__(self, Keyspace keys not None):
        self.keys = keys
        self.enabled = True
        self.pending = []
        self.progress = {}

    def __len__(self):
        return len(self.pending)

    cdef int apply(self, Slice body) noexcept nogil:
        cdef Change change
        cdef Dot ended
        cdef int64_t deadline
        cdef int status = change_parse(body, &change)
        if status >= 0:
            status = self.keys.load(change.key.data[0], slice_of(change.key.data + 1, change.key.size - 1))
        if status >= 0:
            status = check_guards(self.keys, &change)
        if status != Status.OK:
            return status
        if (
            not self.keys.head.has_expiry
            or not self.enabled
            or not head_kind(&self.keys.head)
            or _is_own(self.keys, change.dot.origin)
        ):
            return merge_change(self.keys, &change)
        deadline = head_deadline(&self.keys.head)
        if deadline and deadline <= max(self.keys.clock.now_ms(), <int64_t>(change.dot.timestamp >> 16)):
            if _ends_expired(self.keys, &change, &ended):
                status = merge_change(self.keys, &change)
                return status if status < 0 or not head_kind(&self.keys.head) else self._queue_leftovers(ended)
        elif _has_own_ttl(self.keys):
            if change.flags & CHANGE_FULL_STATE:
                if _state_missed_ttl(self.keys, &change, &ended):
                    return self._merge_extended(&change, ended)
            elif _ended_by(&change, &ended) and dot_compare(ended, self.keys.head.expiry_dot) < 0:
                return self._merge_extended(&change, ended)
        return merge_change(self.keys, &change)

    cdef int _merge_extended(self, const Change* change, Dot ended) noexcept with gil:
        """Merge a change that ends a lifetime although this store has set a newer TTL.

        `ended`: of a delta, the update that set the ended TTL; of a state, the floor that marks the end.
        """
        cdef Keyspace keys = self.keys
        cdef _Extension repair
        cdef bint state = change.flags & CHANGE_FULL_STATE
        # If the lifetime has ended here, too, only the TTL is at stake.
        cdef bint restores = state or not _has_ended(&keys.head, ended)
        # The floor of an earlier lifetime looks new once it has been collected here. No content is as old as that.
        cdef bint doubtful = state and vector_covers(&keys.horizon, ended.origin, ended.timestamp)
        cdef int status
        try:
            repair = _Extension()
            repair.key = _copy(keys.loaded_key())
            repair.kind = head_kind(&keys.head)
            repair.deadline = head_deadline(&keys.head)
            repair.content = []
            before = _entries(keys, repair.kind) if restores and repair.kind != KIND_BOUNDED else []
            status = merge_change(keys, change)
            if status < 0 or (doubtful and repair.kind != KIND_STRING and not _began_by(keys, before, ended.timestamp)):
                return status
            _check(keys, keys.load(SPACE_USER, bytes_slice(repair.key)))
            for name, stored in before:
                repair.content += _removed(keys, repair.kind, name, stored)
            if repair.kind == KIND_MULTI and keys.keeps_siblings(keys.loaded_key()) and head_kind(&keys.head):
                return status    # a SET, which replaces value and TTL
            if repair.content or (not doubtful and head_deadline(&keys.head) != repair.deadline):
                repair.register = keys.head.dot
                repair.expiry = keys.head.expiry_dot
                repair.writer = change.dot.origin or keys.head.expiry_dot.origin
                repair.found_ms = keys.clock.now_ms()
                self.pending.append(repair)
            return status
        except BaseException as error:
            # Native callers take no exception; the store keeps it.
            keys.errors.stop_writing(error)
            return Status.ERR_FAILED

    cdef int _queue_leftovers(self, Dot ended) noexcept with gil:
        """Queue the removal of what is left of this store's updates in the loaded key, whose lifetime has ended."""
        cdef _Leftovers repair
        try:
            repair = _Leftovers()
            repair.key = _copy(self.keys.loaded_key())
            _check(self.keys, self.keys.load(SPACE_USER, bytes_slice(repair.key)))
            repair.parts = _own_removals(self.keys, ended)
            if repair.parts:
                self.pending.append(repair)
            return Status.OK
        except BaseException as error:
            # Native callers take no exception; the store keeps it.
            self.keys.errors.stop_writing(error)
            return Status.ERR_FAILED

    cdef int repair(self, bint wait, int limit) except -1:
        cdef Keyspace keys = self.keys
        cdef _Repair repair
        cdef int made = 0
        cdef Py_ssize_t at = 0
        with nogil:
            keys.lock()
        try:
            waiting = []
            while at < len(self.pending) and made < limit:
                repair = self.pending[at]
                if wait and type(repair) is _Extension and not self._caught_up(
                    (<_Extension>repair).writer, (<_Extension>repair).found_ms
                ):
                    waiting.append(repair)
                else:
                    _check(keys, keys.begin(bytes_slice(repair.key)))
                    # Without a head the key's partition has moved away.
                    if keys.head.size:
                        try:
                            made += repair.run(keys)
                        except TooLargeError:
                            pass    # it can never be logged, and must not block the queue
                at += 1
        finally:
            self.pending[:at] = waiting
            if not self.pending:
                self.progress.clear()
            keys.unlock()
        return made

    cdef bint _caught_up(self, origin, int64_t since_ms) except -1:
        """Whether the updates that `origin` had made by `since_ms` have arrived, or it has stopped sending."""
        cdef uint64_t applied = vector_get(&self.keys.applied, origin)
        cdef int64_t now = self.keys.clock.now_ms()
        if <int64_t>(applied >> 16) > since_ms:
            return True
        if self.progress.get(origin, (None,))[0] != applied:
            self.progress[origin] = applied, now
        return abs(now - self.progress[origin][1]) >= QUIET_MS


cdef int _check(Keyspace keys, int status) except -1:
    if status < 0:
        keys.errors.check(status)
    return status


cdef bytes _copy(Slice data):
    return data.data[: data.size] if data.size else b""


# ---- detection ----


cdef inline bint _is_own(Keyspace keys, uint64_t origin) noexcept nogil:
    return origin >> 16 == keys.own_origin >> 16


cdef bint _has_own_ttl(Keyspace keys) noexcept nogil:
    """Whether this store has made the loaded key's newest EXPIRE or PERSIST, and no SET has replaced it."""
    return _is_own(keys, keys.head.expiry_dot.origin) and not (
        keys.head.has_register and dot_compare(keys.head.expiry_dot, keys.head.dot) < 0
    )


cdef bint _ended_by(const Change* change, Dot* ended) noexcept nogil:
    """Whether a delta ends a lifetime; *ended is the update that had set its TTL."""
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    while part_next(&r, &part) == 1:
        if part.tag == PART_DEADLINE_OVER:
            ended[0] = part.over
            return True
    return False


cdef bint _has_ended(const Head* head, Dot ttl) noexcept nogil:
    """Whether a state includes the end of the lifetime whose TTL the update `ttl` set, or a later SET or DEL."""
    cdef const Row* row = rows_find(head.rows, head.size, ttl.origin)
    return (row != NULL and row.floor >= ttl.timestamp) or (head.has_register and dot_compare(head.dot, ttl) > 0)


cdef bint _load_theirs(Keyspace keys, const Change* change) noexcept nogil:
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    return part_next(&r, &part) == 1 and part.tag == PART_HEAD and head_decode(&keys.theirs, part.value) == Status.OK


cdef bint _ends_expired(Keyspace keys, const Change* change, Dot* ended) noexcept nogil:
    """Whether a change ends the lifetime of the loaded key, which has expired here, too."""
    cdef const Row* row
    if not change.flags & CHANGE_FULL_STATE:
        return _ended_by(change, ended)
    ended[0] = keys.head.expiry_dot
    if not _load_theirs(keys, change):
        return False
    row = rows_find(keys.theirs.rows, keys.theirs.size, ended.origin)
    return row != NULL and row.floor >= ended.timestamp and _is_reset(&keys.head, row)


cdef bint _is_reset(const Head* mine, const Row* theirs) noexcept nogil:
    """Whether a row of another state has a new floor that is more than the start of its origin's first increment."""
    cdef const Row* row = rows_find(mine.rows, mine.size, theirs.origin)
    if theirs.floor <= (0 if row == NULL else row.floor):
        return False
    return not row_live(theirs) or (row != NULL and row_live(row))


cdef bint _state_missed_ttl(Keyspace keys, const Change* change, Dot* floor) noexcept nogil:
    """Whether a full state shows that a replica ended the key's lifetime without seeing this store's TTL.

    A state does not say why content is missing, but only SET, DEL and the end of a lifetime raise a floor. *floor is
    the newest floor that is new here.
    """
    cdef const Head* theirs = &keys.theirs
    cdef Dot ttl = keys.head.expiry_dot
    cdef size_t i
    if not _load_theirs(keys, change) or not theirs.has_expiry:
        return False
    if theirs.has_register and keys.key_context(theirs.dot.origin) < theirs.dot.timestamp:
        return False
    floor.origin = floor.timestamp = 0
    for i in range(theirs.size):
        if theirs.rows[i].floor > floor.timestamp and _is_reset(&keys.head, &theirs.rows[i]):
            floor.origin, floor.timestamp = theirs.rows[i].origin, theirs.rows[i].floor
    # The sender may have merged the TTL after the end.
    return floor.timestamp != 0 and min(floor.timestamp, head_context(theirs, ttl.origin)) < ttl.timestamp


cdef bint _began_by(Keyspace keys, list entries, uint64_t timestamp) except -1:
    """Whether one of the elements in `entries` was written by `timestamp`."""
    cdef const Element* element = &keys.their_element
    cdef const Row* row
    cdef size_t i
    for _, stored in entries:
        _check(keys, element_decode(&keys.their_element, bytes_slice(stored)))
        if element.size and element.dots[0].dot.timestamp <= timestamp:
            return True
        for i in range(element.row_count):
            row = &element.rows[i]
            if row_live(row) and row.counter <= timestamp:
                return True
    return False


# ---- what a merge has removed ----


cdef list _entries(Keyspace keys, int kind):
    """(name, stored bytes) of the loaded key's elements of one kind; for a string, of its head."""
    cdef Walk walk
    cdef Slice name
    cdef Slice stored
    if kind == KIND_STRING:
        pin_release(&keys.element_pin)
        _check(keys, keys.lsm.get(buffer_slice(&keys.key), &keys.element_pin, &stored))
        return [(b"", _copy(stored))]
    entries = []
    try:
        _check(keys, keys.walk_elements(kind, &walk))
        while _check(keys, walk_next(&walk, keys.lsm, &name)):
            entries.append((_copy(name), _copy(keys.lsm.value(walk.it))))
    finally:
        walk_free(&walk, keys.lsm)
    return entries


cdef bint _has_dot(const Element* element, Dot dot) noexcept nogil:
    cdef size_t i
    for i in range(element.size):
        if dot_compare(element.dots[i].dot, dot) == 0:
            return True
    return False


cdef void _keep_removed_amounts(Row* before, size_t size, const Row* after, size_t after_size) noexcept nogil:
    """Reduce the counter rows `before` to the increments that the rows `after` no longer count."""
    cdef const Row* now
    cdef size_t i
    for i in range(size):
        now = rows_find(after, after_size, before[i].origin)
        if now == NULL or now.counter == 0 or now.floor >= before[i].counter:
            continue
        if now.floor > before[i].floor:
            before[i].total = now.floor_total
        else:
            before[i].counter = 0


cdef list _removed(Keyspace keys, int kind, bytes name, bytes stored):
    """(name, value) of what the loaded key has lost of an entry of `_entries`."""
    cdef Head* head = &keys.theirs
    cdef Element* element = &keys.their_element
    cdef Slice value
    cdef Reader r
    cdef bint base
    cdef size_t kept = 0
    cdef size_t i
    if kind == KIND_STRING:
        _check(keys, head_decode(head, bytes_slice(stored)))
        _keep_removed_amounts(head.rows, head.size, keys.head.rows, keys.head.size)
        base = head.has_register and not head.tombstone and keys.head.tombstone
        if not show(base, head.dot, head.value, head.rows, head.size, keys.text, &value):
            return []
        return [(name, _copy(value))]
    _check(keys, element_decode(element, bytes_slice(stored)))
    _check(keys, keys.load_element(kind, bytes_slice(name)))
    _keep_removed_amounts(element.rows, element.row_count, keys.element.rows, keys.element.row_count)
    for i in range(element.size):
        if not _has_dot(&keys.element, element.dots[i].dot):
            element.dots[kept] = element.dots[i]
            kept += 1
    element.size = kept
    keys.encoded.size = 0
    _check(keys, put_written(kind, bytes_slice(name), element, &keys.encoded))
    removed = []
    r = reader_of(buffer_slice(&keys.encoded))
    while reader_left(&r):
        get_slice(&r)
        removed.append((name, _copy(get_slice(&r))))
    return removed


# ---- what is left of this store's updates ----


cdef size_t _keep_own_rows(Keyspace keys, Row* rows, size_t size) noexcept nogil:
    cdef size_t kept = 0
    cdef size_t i
    for i in range(size):
        if _is_own(keys, rows[i].origin):
            rows[kept] = rows[i]
            kept += 1
    return kept


cdef list _own_removals(Keyspace keys, Dot ended):
    """The parts of changes that remove this store's live updates from the loaded key; empty when there are none."""
    cdef Head* head = &keys.head
    cdef Element* element = &keys.element
    cdef size_t start
    cdef size_t kept
    cdef size_t i
    cdef int kind
    cdef int number
    changes = []
    keys.delta.size = 0
    # Tells a replica that has extended the TTL why this is removed.
    _check(keys, put_deadline_over(&keys.delta, ended))
    start = keys.delta.size
    for number in range(head.collection_count):
        kind = head.collections[number].kind
        for name, stored in _entries(keys, kind) if head.collections[number].count else ():
            # The amounts of a bounded counter go with its creation.
            if not element_counts(kind, bytes_slice(name)):
                continue
            _check(keys, element_decode(element, bytes_slice(stored)))
            kept = 0
            for i in range(element.size):
                if _is_own(keys, element.dots[i].dot.origin):
                    element.dots[kept] = element.dots[i]
                    kept += 1
            element.size = kept
            element.row_count = _keep_own_rows(keys, element.rows, element.row_count)
            if element_live(element):
                _check(keys, put_element(keys, kind, bytes_slice(name), 0, empty_slice(), 0, True))
            if keys.delta.size > CHANGE_BYTES:
                changes.append(_copy(buffer_slice(&keys.delta)))
                keys.delta.size = start
    if head.has_register and not head.tombstone and _is_own(keys, head.dot.origin):
        _check(keys, put_register(&keys.delta, REGISTER_TOMBSTONE | REGISTER_EXPIRED, head.dot, empty_slice()))
    # This spoils the loaded head, which the merge has already stored.
    head.size = _keep_own_rows(keys, head.rows, head.size)
    _check(keys, put_floors(&keys.delta, head.rows, head.size))
    if keys.delta.size > start:
        changes.append(_copy(buffer_slice(&keys.delta)))
    return changes
