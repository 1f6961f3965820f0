"""Replaces a store's future timestamps by earlier ones, in its keys, version vectors and clock.

The replacement keeps the order of timestamps, so every join gives the result that it gave before.
`everwrite.tools.clock_repair` chooses the replacement and says when it is safe.
`everwrite.tools.origin_renaming` replaces origins in the same way.

Thread safety: none. The store must have no background threads and no other user.
Invariant: nothing is logged. The files stay as they were until `commit` writes a checkpoint, which is atomic.
"""

from libc.stdint cimport INT64_MAX, uint8_t, uint64_t

import msgpack

from everwrite.crdt.change cimport (
    CHANGE_FULL_STATE, PART_ELEMENT_STATE, PART_HEAD, Change, Part, change_parse, change_validate, part_next,
    put_change,
)
from everwrite.crdt.clock cimport Dot, Vector, vector_dict, vector_load
from everwrite.crdt.horizons cimport Horizon
from everwrite.crdt.kind_traits cimport DATA_TYPES
from everwrite.crdt.positions cimport Segment, segment_next
from everwrite.crdt.state cimport (
    KIND_ENDED, SPACE_SYSTEM, SPACE_USER, YIELD_MARK, Element, ElementDot, Head, Row, TtlEntry, TtlWrite,
    element_decode, element_encode, element_free, element_init, head_decode, head_encode, head_free, head_init,
)
from everwrite.crdt.ttl.field_ends cimport is_field_end
from everwrite.crdt.ttl.lifetimes cimport reveal_string
from everwrite.keys.data_type cimport DataType
from everwrite.keys.elements cimport encode_state
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.merge cimport apply_change
from everwrite.replica.sharding.holdings cimport forget_key
from everwrite.replica.store cimport Store
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, put_slice, put_u8, reader_of, slice_of,
)
from everwrite.util.status cimport check

from everwrite.errors import ClosedError, CorruptionError, shown_key


cdef class Restamper:
    """Finds the timestamps above `cutoff` in a store. `rewrite` and `commit` then replace them.

    Attributes: `timestamps` (those found), `origins` (their origins), `user_keys` (how many keys of users hold one).
    Raises CorruptionError, or TooLargeError for an affected key whose state exceeds 1 GiB.
    """

    cdef Store store
    cdef Keyspace keys
    cdef uint64_t cutoff
    cdef uint64_t newest                # the clock before the repair: no timestamp is above it
    cdef list affected                  # entry keys
    cdef set known_origins
    cdef dict replacements              # None while timestamps are being collected
    cdef object new_deadline
    cdef readonly int64_t ended_by
    cdef dict new_origins
    cdef Head head
    cdef Element element
    cdef Buffer before
    cdef Buffer after
    cdef Buffer encoded
    cdef readonly set timestamps
    cdef readonly set origins
    cdef readonly size_t user_keys

    def __cinit__(self, *args):
        head_init(&self.head)
        element_init(&self.element)
        buffer_init(&self.before)
        buffer_init(&self.after)
        buffer_init(&self.encoded)

    def __dealloc__(self):
        head_free(&self.head)
        element_free(&self.element)
        buffer_free(&self.before)
        buffer_free(&self.after)
        buffer_free(&self.encoded)

    def __init__(self, Store store not None, uint64_t cutoff):
        store.errors.check_usable()
        self.store = store
        self.keys = store.keyspace
        self.cutoff, self.ended_by = cutoff, INT64_MAX
        self.newest = store.clock.last
        self.timestamps = set()
        self.origins = set()
        self.new_origins = {}
        self.known_origins = set(vector_dict(&self.keys.applied))
        self._vector(&self.keys.applied)
        self.keys.horizon.map(self._dots)
        self.affected = self._find_affected()
        for key in self.affected:
            self.user_keys += key[0] == SPACE_USER
            self._state(key)

    def rewrite(self, dict replacements not None, new_deadline, int64_t now_ms=INT64_MAX):
        """Replace the timestamps in memory. After this call the store can only be committed or closed.

        `replacements`: the new value of each of `timestamps`, in the same order. `new_deadline(timestamp, deadline_ms)`
        returns the expiry time for one that was set at a future timestamp. Hidden writes end before `now_ms`.
        """
        cdef bytes key
        self.replacements = replacements
        self.new_deadline, self.ended_by = new_deadline, now_ms - 1
        # Closing must neither flush a partial result nor record a clean stop: the next start is a new incarnation.
        self.store.stop_writing(ClosedError(f"{self.store.path}: its timestamps were repaired; open it again"))
        for key in self.affected:
            self._state(key)
            self._replace(key)
        vector_load(&self.keys.applied, self._vector(&self.keys.applied))
        self.keys.horizon = self.keys.horizon.map(self._dots)
        self.keys.held_by = {}
        self.store.clock.last = max(replacements.values(), default=min(self.newest, self.cutoff))
        self.keys.policies_since = min(self.keys.policies_since, self.store.clock.last)

    def rename(self, dict new_origins not None):
        """As `rewrite`, for origins that have no timestamp up to `cutoff`. `new_origins` must keep their order."""
        self.new_origins = new_origins
        self.rewrite({timestamp: timestamp for timestamp in self.timestamps}, lambda _, deadline_ms: deadline_ms)

    def commit(self):
        """Make the rewritten state durable. Raises StorageError."""
        if self.timestamps:
            # The log has the old timestamps. No stream may start in it, so peers that are behind get a resync.
            self.keys.log.index = []
        self.store.maintenance.freeze()
        self.store.maintenance.flush_frozen(True)
        self.store.identity_file.limit = 0
        self.store.identity_file.extend_bound()

    def discard_old(self):
        """After `commit`: delete the log and the table entries that have the old timestamps. Raises StorageError."""
        if self.timestamps:
            self.store.maintenance.compact_all(False)

    # ---- finding and replacing keys ----

    cdef list _find_affected(self):
        cdef bytes key
        # Garbage collection drops the rows that the horizon covers, so a head may not show what its elements hold.
        cdef bint future_horizon = max(self.keys.horizon.highest.values(), default=0) > self.cutoff
        found = []
        for key, _ in self.keys.lsm.items():
            if key[0] > SPACE_USER:
                break
            check(self.keys.load(key[0], slice_of(<const uint8_t*>key + 1, len(key) - 1)))
            if _newest_in(&self.keys.head) > self.cutoff or (future_horizon and self.keys.head.collection_count):
                found.append(key)
        return found

    cdef int _replace(self, bytes key) except -1:
        """Replace a key by the state in `after`. The join rebuilds its indexes and its part of the digest."""
        cdef Horizon horizon = self.keys.horizon
        cdef uint64_t newest = 0
        cdef int status
        status = change_validate(buffer_slice(&self.after), True, &newest)
        if status < 0:
            raise CorruptionError(
                f"{self.store.path}: the repaired state of key {shown_key(key[1:])} is invalid; nothing was changed",
                path=self.store.path,
            )
        if key[0] == SPACE_USER:
            check(forget_key(self.keys, slice_of(<const uint8_t*>key + 1, len(key) - 1)))
        else:
            check(self.keys.lsm.remove(bytes_slice(key)))
        # With the horizon, the join would take the missing key for a deleted one.
        self.keys.horizon = Horizon()
        status = apply_change(self.keys, buffer_slice(&self.after))
        self.keys.horizon = horizon
        return check(status)

    # ---- every place that holds a timestamp ----

    cpdef uint64_t timestamp(self, uint64_t origin, uint64_t timestamp) except? 0:
        """The replacement of a timestamp; the timestamp itself while they are being collected. `origin` 0: unknown."""
        if timestamp <= self.cutoff:
            return timestamp
        if self.replacements is not None:
            return self.replacements[timestamp]
        self.timestamps.add(timestamp)
        if origin:
            self.origins.add(origin)
        return timestamp

    cdef uint64_t _origin(self, uint64_t origin) except? 0:
        return self.new_origins.get(origin, origin)

    def origin_field(self, bytes field):
        """The replacement of a big-endian origin."""
        return (<object>self._origin(int.from_bytes(field, "big"))).to_bytes(8, "big")

    cdef int _dot(self, Dot* dot) except -1:
        dot.timestamp = self.timestamp(dot.origin, dot.timestamp)
        dot.origin = self._origin(dot.origin)
        return 0

    cdef dict _vector(self, const Vector* vector):
        return self._dots(vector_dict(vector))

    def _dots(self, dict vector):
        return {self._origin(origin): self.timestamp(origin, timestamp) for origin, timestamp in vector.items()}

    cdef int _rows(self, Row* rows, size_t count, bint of_head) except -1:
        cdef size_t i
        for i in range(count):
            rows[i].counter = self.timestamp(rows[i].origin, rows[i].counter)
            rows[i].floor = self.timestamp(rows[i].origin, rows[i].floor)
            if of_head:
                rows[i].context = self.timestamp(rows[i].origin, rows[i].context)
                rows[i].seen = self.timestamp(rows[i].origin, rows[i].seen)
                rows[i].basis = self.timestamp(0, rows[i].basis & ~YIELD_MARK) | rows[i].basis & YIELD_MARK
            rows[i].origin = self._origin(rows[i].origin)
        return 0

    cdef int _state(self, bytes key) except -1:
        """Encode the full state of an entry key into `after`, with its timestamps replaced."""
        cdef Dot none = Dot(0, 0)
        cdef Change change
        cdef Reader parts
        cdef Part part
        self.before.size = self.after.size = 0
        check(self.keys.load(key[0], slice_of(<const uint8_t*>key + 1, len(key) - 1)))
        check(encode_state(self.keys, &self.before, none))
        check(change_parse(buffer_slice(&self.before), &change))
        cdef bytes new_key = change.key.data[: change.key.size]
        if key[0] == SPACE_SYSTEM:
            for old, new in self.new_origins.items():
                new_key = new_key.replace(b"%016x" % old, b"%016x" % new)
        check(put_change(&self.after, CHANGE_FULL_STATE, none, 0, bytes_slice(new_key)))
        parts = reader_of(change.parts)
        while check(part_next(&parts, &part)):
            self.encoded.size = 0
            if part.tag == PART_HEAD:
                self._head(part.value, key[0] == SPACE_SYSTEM)
                check(put_u8(&self.after, PART_HEAD))
            elif part.kind == KIND_ENDED:
                continue
            else:
                self._element((<DataType>DATA_TYPES[part.kind]).format_of(part.name), part.value)
                name = (<DataType>DATA_TYPES[part.kind]).restamped_name(part.name.data[: part.name.size], self)
                check(put_u8(&self.after, PART_ELEMENT_STATE) | put_u8(&self.after, <uint8_t>part.kind))
                check(put_slice(&self.after, bytes_slice(name)))
            check(put_slice(&self.after, buffer_slice(&self.encoded)))
        return 0

    cdef int _head(self, Slice stored, bint system) except -1:
        cdef Head* head = &self.head
        cdef bytes value
        cdef int i
        check(head_decode(head, stored))
        reveal_string(head)
        if head.has_register:
            self._dot(&head.dot)
            head.rank, head.overwritten = self.timestamp(0, head.rank), self.timestamp(0, head.overwritten)
            if system and not head.tombstone:
                value = self._system_value(head.value.data[: head.value.size])
                head.value = bytes_slice(value)
        if head.has_expiry:
            if head.deadline:
                head.deadline = self.deadline(head.expiry_dot.timestamp, head.deadline)
            self._dot(&head.expiry_dot)
        for i in range(head.ttl_count):
            self._ttl_write(&head.ttls[i])
        if head.has_lost:
            self._dot(&head.lost)
        head.replacement.after = self.timestamp(head.replacement.dot.origin, head.replacement.after)
        self._dot(&head.replacement.dot)
        self._dot(&head.deleted)
        for i in range(<int>head.record.count):
            self._ttl_entry(&head.record.entries[i])
        for i in range(head.collection_count):
            self._dot(&head.collections[i].newest)
        self._rows(head.rows, head.size, True)
        return check(head_encode(head, &self.encoded))

    cdef int _ttl_write(self, TtlWrite* write) except -1:
        if write.deadline:
            write.deadline = self.deadline(write.dot.timestamp, write.deadline)
        return self._dot(&write.dot)

    cdef int _ttl_entry(self, TtlEntry* entry) except -1:
        if entry.until <= self.head.lifetime.hidden_upto and entry.dot.timestamp > self.cutoff:
            entry.until = min(entry.until, self.ended_by)
        elif 0 < entry.until < INT64_MAX:
            entry.until = self.deadline(entry.dot.timestamp, entry.until)
        entry.since, entry.upto = self.timestamp(0, entry.since), self.timestamp(0, entry.upto)
        self._dot(&entry.life)
        return self._dot(&entry.dot)

    cdef int _element(self, int kind, Slice stored) except -1:
        cdef ElementDot* write
        cdef size_t i
        values = []     # keeps the new ones alive
        check(element_decode(&self.element, stored))
        _drop_field_ends(&self.element)
        for i in range(self.element.size):
            write = &self.element.dots[i]
            if (value := (<DataType>DATA_TYPES[kind]).restamped_value(write, self)) is not None:
                values.append(value)
                write.value = bytes_slice(value)
            self._dot(&write.dot)
        self._rows(self.element.rows, self.element.row_count, False)
        return check(element_encode(&self.element, &self.encoded))

    def deadline(self, uint64_t timestamp, deadline_ms):
        """The replacement of an expiry time that was set at `timestamp`."""
        is_replaced = timestamp > self.cutoff and self.replacements is not None
        return self.new_deadline(timestamp, deadline_ms) if is_replaced else deadline_ms

    def position(self, bytes name):
        """The replacement of a position in a sequence; positions.pxd has the bytes."""
        cdef Segment segment
        cdef size_t at = 0
        pieces = []
        while check(segment_next(bytes_slice(name), at, &segment)):
            opened = <object>self.timestamp(segment.origin, segment.opened)
            since = <object>self.timestamp(segment.origin, segment.timestamp) - opened
            pieces += [
                name[at : at + 1],
                _oriented(opened.to_bytes(8, "big"), segment.on_left),
                self.origin_field(name[at + 9 : segment.item]),
                _oriented(_counted(since) + _counted(segment.index), segment.on_left),
            ]
            at = segment.end
        return b"".join(pieces) + name[at:]

    cdef bytes _system_value(self, bytes value):
        """Reports and home moves hold timestamps and origins, in msgpack. Announced horizons hold binary dots."""
        for old, new in self.new_origins.items():
            value = value.replace(old.to_bytes(8, "little"), new.to_bytes(8, "little"))
        try:
            decoded = msgpack.unpackb(value, strict_map_key=False)
        except (ValueError, TypeError, msgpack.UnpackException):
            return value
        replaced = self._nested(decoded)
        return value if replaced == decoded else msgpack.packb(replaced)

    cdef object _nested(self, item):
        if isinstance(item, dict):
            return {self.new_origins.get(name, name): self._nested(each) for name, each in item.items()}
        if isinstance(item, list):
            return [self._nested(each) for each in item]
        if isinstance(item, int) and item in self.new_origins:
            return self.new_origins[item]
        if isinstance(item, int) and self.cutoff < item <= self.newest and item not in self.known_origins:
            return self.timestamp(0, item)
        return item


cdef void _drop_field_ends(Element* element) noexcept:
    """The marks have no origin to restamp. The totals that they hide go with them."""
    cdef size_t i, kept = 0
    for i in range(element.row_count):
        if not (is_field_end(element.rows[i].origin) or element.rows[i].is_hidden):
            element.rows[kept] = element.rows[i]
            kept += 1
    element.row_count = kept


cdef uint64_t _newest_in(const Head* head) noexcept nogil:
    cdef uint64_t newest = head.lost.timestamp if head.has_lost else 0
    cdef size_t i
    if head.has_register:
        newest = max(newest, head.dot.timestamp)
    if head.has_expiry:
        newest = max(newest, head.expiry_dot.timestamp)
    for i in range(head.size):
        newest = max(newest, head.rows[i].context, head.rows[i].seen, head.rows[i].counter, head.rows[i].floor)
    for i in range(<size_t>head.collection_count):
        newest = max(newest, head.collections[i].newest.timestamp)
    return newest


cdef bytes _counted(number):
    size = (number.bit_length() + 7) // 8
    return bytes([size]) + number.to_bytes(size, "big")


cdef bytes _oriented(bytes data, bint on_left):
    return bytes([byte ^ 0xFF for byte in data]) if on_left else data
