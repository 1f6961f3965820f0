"""What brings the readable parts of a damaged store together again; `doctor` has the order of events."""

from libc.stdint cimport uint8_t, uint64_t

import os

from everwrite.bindings.mapping cimport StoreMapping
from everwrite.crdt.change cimport Change, change_check, change_parse
from everwrite.crdt.clock cimport Dot, dot_compare
from everwrite.crdt.digest cimport LEAF_BITS, LEAVES
from everwrite.crdt.partitions cimport PartitionSet
from everwrite.crdt.state cimport (
    SPACE_ELEMENT,
    SPACE_USER,
    Collection,
    Element,
    Row,
    element_decode,
    element_free,
    element_init,
    head_collection,
    head_context,
    head_context_dict,
    head_encode,
    head_row,
)
from everwrite.crdt.ttl.field_ends cimport is_field_end
from everwrite.fs.files cimport Files
from everwrite.keys.changes.change_log cimport FRAME_HOLDINGS, FRAME_PIECE, FRAME_PURGE
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.merge cimport DUPLICATE, check_guards, lacks_base, merge_change
from everwrite.keys.packing cimport spill_pack
from everwrite.replica.log.frame_iterator cimport (
    LogFrame, Pieces, assemble_frame, next_body, open_frame, pieces_free, pieces_init,
)
from everwrite.replica.log.frames cimport join_begin, log_pieces
from everwrite.replica.sharding.holdings cimport FILLED, forget_key, next_purged_key
from everwrite.storage.table_writer cimport TableWriter
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.checksum cimport crc32c
from everwrite.util.coding cimport Reader, Slice, buffer_slice, get_u8, load_u64, reader_left, reader_of, slice_of
from everwrite.util.status cimport Status, check
from everwrite.wal.format cimport WAL_FRAME_BYTES, WAL_HEADER_BYTES, WAL_PAYLOAD_LIMIT, FrameHeader, wal_load_frame

from everwrite.replica.locking import Locked
from everwrite.replica.receiving.inbound import FRAME_STATES_BYTES
from everwrite.storage.manifest import TableInfo


cdef bint _is_whole(const uint8_t* data, size_t size, size_t at, uint64_t start, FrameHeader* frame) noexcept nogil:
    if at + WAL_FRAME_BYTES > size or load_u64(data + at + 8) != start + at:
        return False
    frame[0] = wal_load_frame(data + at)
    if frame.length > WAL_PAYLOAD_LIMIT or WAL_FRAME_BYTES + <uint64_t>frame.length > size - at:
        return False
    return crc32c(0, data + at + 4, WAL_FRAME_BYTES - 4 + <size_t>frame.length) == frame.crc


def whole_frames(bytes data not None, uint64_t start):
    """Yield (offset, payload) of all whole frames in `data`, the bytes of the log segment that begins at `start`.

    What lies between them is passed over: who compares the offsets sees where something is missing.
    """
    cdef const uint8_t* at = <const uint8_t*>data
    cdef size_t size = len(data)
    cdef size_t i = WAL_HEADER_BYTES
    cdef FrameHeader frame
    cdef bint found
    while True:
        with nogil:
            found = False
            while i + WAL_FRAME_BYTES <= size:
                found = _is_whole(at, size, i, start, &frame)
                if found:
                    break
                i += 1
        if not found:
            return
        yield i, data[i + WAL_FRAME_BYTES : i + WAL_FRAME_BYTES + frame.length]
        i += WAL_FRAME_BYTES + frame.length


def write_table(Files files not None, str path, uint64_t number, tuple flushes, entries):
    """Write `entries`, (key, value or None for a remove marker) in key order, to a table file.

    `flushes`: numbers of the oldest and the newest flush whose entries these are. Returns its
    `manifest.TableInfo`, or None, and no file, when there are no entries.
    """
    cdef TableWriter writer = TableWriter(files, os.fsencode(path), *flushes)
    cdef bytes name
    cdef bytes text
    for key, value in entries:
        name = key
        text = b"" if value is None else value
        check(writer.add(bytes_slice(name), bytes_slice(text), value is None))
    if writer.entries == 0:
        files.remove(path)
        return None
    check(writer.finish())
    return TableInfo(number, writer.size, writer.entries, writer.removed, writer.smallest_key(), writer.largest_key())


class Absences:
    """What a log says of keys that the store let go of, and of partitions of which it may lack some.

    `unfilled`: a bitmap of leaves, at first that of the checkpoint at `position` in the log. To be fed with the log in
    order.
    """

    def __init__(self, position, bytes unfilled not None):
        self.position = position
        self.unfilled = bytearray(unfilled or bytes(LEAVES // 8))
        self.purged = {}                # key: where in the log it was purged last

    def feed(self, position, bytes payload not None):
        """Take in the frame at this position of the log; one that is about something else says nothing."""
        cdef Reader r = reader_of(bytes_slice(payload))
        cdef Slice key
        cdef int kind = get_u8(&r)
        if kind == FRAME_PURGE:
            while next_purged_key(&r, &key) == 1:
                self.purged[key.data[: key.size]] = position
        elif kind == FRAME_HOLDINGS and position >= self.position and reader_left(&r) > 2:
            try:
                partitions = PartitionSet(payload[3:], payload[2])
            except ValueError:
                return
            for leaf in partitions.leaves():
                if payload[1] == FILLED:
                    self.unfilled[leaf >> 3] &= ~(1 << (leaf & 7))
                else:
                    self.unfilled[leaf >> 3] |= 1 << (leaf & 7)

    def mark(self, store):
        """Note in a store that is to get what is left of the old one what that one may lack."""
        if any(self.unfilled):
            store.mark_unfilled(bytes(self.unfilled), LEAF_BITS)


cdef class SalvageStore(StoreMapping):
    """A store that takes changes from a log with holes, and elements without heads."""

    cdef dict contexts               # key -> origin -> timestamp: what `distrust` took away
    cdef dict purged                 # key -> where in the log it was purged last
    cdef Pieces pieces               # those that were fed last

    cdef bint _feed_one(self, Slice body, uint64_t position, list incomplete) except -1
    cdef object _note(self, dict found, bytes key, int kind, uint64_t origin, uint64_t timestamp)

    def __cinit__(self, *args, **kwargs):
        self.contexts = {}
        self.purged = {}
        # A part of an index may be lost, and whoever takes the states over makes his own.
        self.keyspace.order.ranks_off = True
        # `applied` may cover what is lost: only a key's own context counts.
        self.keyspace.selective = True
        pieces_init(&self.pieces)

    def __dealloc__(self):
        pieces_free(&self.pieces)

    def unpack(self):
        """Spill all packs. Where a newer head is lost, an older one's pack would hide the entries that are left."""
        cdef Keyspace keys = self.keyspace
        keys.pack_bytes = 0
        for _ in self._collections():
            if keys.head.pack.kind:
                check(spill_pack(keys, True))
                self._put_head()
                if keys.lsm.wants_freeze():
                    self._checkpoint()

    def let_go(self, absences):
        """Have nothing of what was purged, neither of the tables nor of the log that follows in `feed`."""
        cdef bytes key
        self.purged = absences.purged
        with Locked(self.keyspace):
            for key, position in self.purged.items():
                # Of what was purged before, the tables have what came later.
                if position >= absences.position:
                    check(forget_key(self.keyspace, bytes_slice(key)))

    def feed(self, bytes payload not None, uint64_t position):
        """Apply the frame of a log whose payload this is, and which stands at `position`, as far as it can be.

        What the store has already changes nothing. A change that builds on one that is missing is merged all
        the same: its own part is right, but the key may lack others. Returns the keys of such changes, and
        None when the frame can't be decoded.
        """
        cdef LogFrame frame = open_frame(bytes_slice(payload))
        cdef Slice body
        cdef int status = assemble_frame(&frame, &self.pieces, self.keyspace.lsm)
        cdef bint whole = status == Status.OK
        incomplete = []
        if status == Status.ERR_MEMORY:
            raise MemoryError("out of memory for states in the log")
        if frame.kind == FRAME_PIECE:
            # One that doesn't follow the one before it lies behind a hole, which the offsets of the frames show.
            return incomplete
        with Locked(self.keyspace):
            # Version vectors are ignored: what they say of completeness doesn't hold here.
            while (status := next_body(&frame, &body)) == 1:
                whole &= self._feed_one(body, position, incomplete)
        self.committer.checked_commit(0)
        return incomplete if whole and status == 0 else None

    cdef bint _feed_one(self, Slice body, uint64_t position, list incomplete) except -1:
        """Merge a change or state; whether it can be decoded. Needs the lock."""
        cdef Change change
        cdef uint64_t pieces = 0
        cdef int status
        if change_parse(body, &change) < 0 or change_check(&change) < 0:
            return False
        if self.purged and change.key.data[0] == SPACE_USER:
            if self.purged.get(change.key.data[1 : change.key.size], 0) > position:
                return True
        if body.size > FRAME_STATES_BYTES:
            pieces = log_pieces(self.keyspace, [body.data[: body.size]], 0)
        with nogil:
            status = self.keyspace.load(change.key.data[0], slice_of(change.key.data + 1, change.key.size - 1))
            if status >= 0:
                status = check_guards(self.keyspace, &change)
        if status == Status.ERR_GUARD:
            incomplete.append(change.key.data[1 : change.key.size])
            if lacks_base(self.keyspace, &change):
                # The key's context must not claim a write whose value is unknown.
                status = DUPLICATE
        if status == Status.OK or status == Status.ERR_GUARD:
            with nogil:
                status = merge_change(self.keyspace, &change)
                if status >= 0 and pieces:
                    status = join_begin(self.keyspace, pieces)
                    status = self.log.append_group() if status >= 0 else status
                elif status >= 0:
                    status = self.log.add_change(change.body, False)
        if change.dot.timestamp > self.clock.last:
            self.clock.last = change.dot.timestamp
        self._check(status)
        return True

    def distrust(self, may_lack):
        """Forget the contexts of keys some of whose elements may be lost, so that the log's changes count again.

        A context says of a lost element that it was removed. `may_lack` is asked for each key with elements.
        `adopt_elements` brings the contexts back.
        """
        cdef Keyspace keys = self.keyspace
        cdef size_t i
        self.contexts = {}
        with Locked(keys):
            for key in self._collections():
                if may_lack(key):
                    self.contexts[key] = head_context_dict(&keys.head)
                    for i in range(keys.head.size):
                        keys.head.rows[i].context = 0
                    self._put_head()

    def _collections(self):
        """Yield the user keys that have collections, each while it is loaded."""
        for entry, _ in self.keyspace.lsm.items(bytes([SPACE_USER])):
            if entry[0] != SPACE_USER:
                break
            key = entry[1:]
            if check(self.keyspace.load(SPACE_USER, bytes_slice(key))) and self.keyspace.head.collection_count:
                yield key

    cdef int _put_head(self) except -1:
        self.keyspace.encoded.size = 0
        check(head_encode(&self.keyspace.head, &self.keyspace.encoded))
        return check(self.keyspace.lsm.put(buffer_slice(&self.keyspace.key), buffer_slice(&self.keyspace.encoded)))

    def adopt_elements(self):
        """Give a head to the elements whose key's head is lost, and contexts to those that were distrusted.

        Such a head knows of no more than the elements that are left. Returns the keys that got one. The horizon
        has spoken for rows of other heads, too, and is left behind: they get what their elements tell.
        """
        cdef Element element
        cdef Slice stored
        cdef Dot dot
        cdef size_t size
        cdef size_t i
        cdef uint64_t stamp
        cdef Row* row
        cdef int kind
        found = {}
        absent = set()
        present = {}
        element_init(&element)
        self.lock()
        try:
            for entry, value in self.keyspace.lsm.items(bytes([SPACE_ELEMENT])):
                stored = bytes_slice(entry)
                if stored.data[0] != SPACE_ELEMENT:
                    break
                size = int.from_bytes(stored.data[1:5], "big") if stored.size > 5 else stored.size
                if size + 6 <= stored.size and element_decode(&element, bytes_slice(value)) == Status.OK:
                    key = stored.data[5 : 5 + size]
                    kind = stored.data[5 + size]
                    if key not in present:
                        present = {key: check(self.keyspace.load(SPACE_USER, slice_of(stored.data + 5, size)))}
                        absent.update(() if present[key] else (key,))
                    for i in range(element.size):
                        self._note(found, key, kind, element.dots[i].dot.origin, element.dots[i].dot.timestamp)
                    for i in range(element.row_count):
                        stamp = max(element.rows[i].counter, element.rows[i].floor)
                        if not is_field_end(element.rows[i].origin):
                            self._note(found, key, kind, element.rows[i].origin, stamp)
            for key, kinds in found.items():
                name = key
                check(self.keyspace.load(SPACE_USER, bytes_slice(name)))
                for each, dots in kinds.items():
                    for origin, timestamp in dots.items():
                        dot.origin = origin
                        dot.timestamp = timestamp
                        if self._adopt(each, dot, key in absent or key in self.contexts) < 0:
                            raise MemoryError("out of memory for a head")
                self._put_head()
            for key, held in self.contexts.items():
                name = key
                check(self.keyspace.load(SPACE_USER, bytes_slice(name)))
                for origin, timestamp in held.items():
                    row = head_row(&self.keyspace.head, origin)
                    if row == NULL:
                        raise MemoryError("out of memory for a head")
                    if row.context < <uint64_t>timestamp:
                        row.context = timestamp
                self._put_head()
        finally:
            self.unlock()
            element_free(&element)
        return [key for key in found if key in absent]

    cdef object _note(self, dict found, bytes key, int kind, uint64_t origin, uint64_t timestamp):
        """That an element of the loaded key tells of this update, unless the key's context does."""
        if head_context(&self.keyspace.head, origin) < timestamp:
            dots = found.setdefault(key, {}).setdefault(kind, {})
            dots[origin] = max(dots.get(origin, 0), timestamp)

    cdef int _adopt(self, int kind, Dot dot, bint lacks) noexcept nogil:
        cdef Collection* held = head_collection(&self.keyspace.head, kind)
        cdef Row* row = head_row(&self.keyspace.head, dot.origin)
        if held == NULL or row == NULL:
            return Status.ERR_MEMORY
        if row.context < dot.timestamp:
            row.context = dot.timestamp
        if lacks:
            if dot_compare(dot, held.newest) > 0:
                held.newest = dot
            # What it is doesn't matter: whoever takes the state over counts for itself. But there are some.
            held.count = 1
        return Status.OK
