"""Reads a store's change feed, a page at a time. All progress is in the caller's `Shard`, so consumers cost no memory.

Invariant: a shard gets a bookmark only after `locate` has found that this log lacks nothing behind its position.
"""

from libc.stdint cimport uint64_t

from msgspec.structs import replace

from everwrite.crdt.change cimport Change, Part, change_check, change_parse, part_next
from everwrite.crdt.clock cimport (
    Dot, Vector, vector_covers, vector_dict, vector_free, vector_init, vector_load, vector_raise,
)
from everwrite.crdt.state cimport KIND_NONE, SPACE_USER, Head, put_entry_key, head_decode, head_free, head_init
from everwrite.feed.mirror_page cimport MirrorPage
from everwrite.feed.page cimport Page
from everwrite.keys.changes.change_log cimport FRAME_CHANGES, FRAME_CLAIM, FRAME_GAP, FRAME_HOLDINGS, FRAME_PIECE
from everwrite.replica.log.frame_iterator cimport LogFrame, next_body, next_change, next_dot, open_frame
from everwrite.replica.sharding.holdings cimport FILLED
from everwrite.replica.log.log_reader cimport read_log
from everwrite.replica.store cimport Store
from everwrite.storage.walk cimport Walk, walk_free, walk_init, walk_next
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, get_slice, get_u8, get_u64, get_varint, put_slice,
    put_u8, put_u64, reader_left, reader_of, slice_of,
)
from everwrite.util.status cimport Status, check, fault_corrupt
from everwrite.wal.reader cimport WalReader

from everwrite.crdt.clock import covers, merge
from everwrite.crdt.database_keys import database_prefix
from everwrite.errors import ClosedError, CursorExpiredError, LogCutError
from everwrite.feed.cursor import ALL_KEYS, Bookmark

PAGE_BYTES = 256 << 10

cdef enum:
    # Of the first piece of a large state: enough for its header and key.
    STATE_START_BYTES = 1 << 17
    # What a key that a snapshot passes over counts for.
    PASSED_KEY_BYTES = 16


def _expired(reason="the log no longer reaches back to it (see log_keep_bytes)"):
    return CursorExpiredError(
        f"the cursor has expired: {reason}. Start again without a cursor, or with snapshot=when_needed"
    )


cdef class FeedReader:
    """The change feed of `store`. Thread safety: all methods may be called from any thread."""

    cdef Store store
    cdef uint64_t created_at

    def __init__(self, Store store not None):
        self.store = store
        self.created_at = store.log.wal.end

    cdef uint64_t _limit(self) noexcept nogil:
        return self.store.log.wal.durable if self.store.committer.sync_always else self.store.log.wal.written

    cdef int _lock(self) except -1:
        if self.store.errors.closed:
            raise ClosedError(f"{self.store.path}: the store is closed")
        with nogil:
            self.store.lock()
        if self.store.errors.failed:
            self.store.unlock()
            self.store._check(Status.ERR_FAILED)
        return 0

    @property
    def committed(self):
        """The position up to which the log is as durable as the store was opened for."""
        return self._limit()

    @property
    def end(self):
        """The position of the log's end."""
        return self.store.log.wal.end

    def begin(self, shard):
        """The shard, positioned at the log's end."""
        self._lock()
        try:
            end = self.store.log.wal.end
            return replace(
                shard,
                position=vector_dict(&self.store.keyspace.applied),
                floor=self.store.clock.last,
                bookmark=Bookmark(self.store.keyspace.own_origin, end, 0, end),
            )
        finally:
            self.store.unlock()

    def is_located(self, shard):
        """Whether `read` can use the shard's bookmark."""
        bookmark = shard.bookmark
        if bookmark is None or bookmark.origin != self.store.keyspace.own_origin or bookmark.offset > self.end:
            return False
        # A partition that has been away has a gap in this log. When that was is not remembered across a restart.
        return not self.store.keyspace.selective or (
            bookmark.checked >= max(self.store.keyspace.marked_at, self.created_at)
        )

    def locate(self, shard):
        """The shard with a bookmark in this log. Reads the log from about its position to the end, without the GIL.

        Raises `CursorExpiredError` if changes behind the position are missing here.
        """
        cdef Search search
        self._lock()
        index, end = list(self.store.log.index), self.store.log.wal.end
        self.store.unlock()
        start = _start_for(index, shard.position, self.store.clock.max_drift_ms)
        if start is None:
            raise _expired()
        self.store.commit_log()
        search = Search(shard)
        try:
            offset = search.run(WalReader(self.store.files, self.store._file("wal"), start), end)
        except CursorExpiredError:
            raise
        except LogCutError:
            raise _expired() from None
        return replace(
            shard,
            floor=max(shard.floor, search.floor),
            bookmark=Bookmark(self.store.keyspace.own_origin, offset, 0, end),
        )

    def read(self, shard, selection, dict regions, key_map=None):
        """The events that follow a located shard, the shard after them, and the logged changes that they include.

        The events have about PAGE_BYTES, or more for one large value or transaction. They may include changes
        that are not committed yet. `regions`: their names by origin. `key_map`: the region's `KeyMap`, if it may have
        regional prefixes. Raises `CursorExpiredError`.
        """
        if selection.mirror:
            # Each page waits for an fsync, so it has to hold more log than is written during a slow one.
            size_max = PAGE_BYTES * (4 if shard.scan is None else 1)
            return self._read_mirror(MirrorPage(self.store, shard, selection, regions, size_max, key_map), shard)
        cdef Page page = Page(self.store, shard, selection, regions, PAGE_BYTES, key_map)
        cdef Frames frames = None
        bookmark, scan = shard.bookmark, shard.scan
        if not shard.remainders and scan is None:
            frames = self._frames(bookmark.offset, self._limit(), page.size_max)
        self._lock()
        try:
            if frames is not None:
                bookmark = frames.describe(page, bookmark)
            elif shard.remainders:
                if page.selects(bytes_slice(shard.remainders[0].key)):
                    page.add_remainder(shard.remainders[0])
            else:
                scan = _scan(page, scan)
                page.previewed = {ALL_KEYS: max(self.store.clock.last, max(page.previewed.values(), default=0))}
            if frames is None:
                # Replaying the values of older changes would take the consumer back in time.
                page.floor = max(page.floor, self.store.clock.last)
            applied = vector_dict(&self.store.keyspace.applied)
        finally:
            self.store.unlock()
        return _outcome(page, replace(shard, scan=scan, remainders=shard.remainders[1:], bookmark=bookmark), applied)

    cdef Frames _frames(self, uint64_t offset, uint64_t limit, size_t size_max):
        cdef Frames frames = Frames()
        try:
            if offset < limit:
                frames.fetch(read_log(self.store.keyspace, offset), limit, size_max)
        except LogCutError:
            raise _expired() from None
        return frames

    cdef tuple _read_mirror(self, MirrorPage page, shard):
        """Reads beyond the durable log: the values include those changes, so under load it would never catch up."""
        cdef Frames frames = None
        cdef int status
        bookmark, scan, waiting = shard.bookmark, shard.scan, list(shard.remainders)
        self._lock()
        status = self.store.log.logged(self.store.log.wal.flush())
        self.store.unlock()
        self.store._check(status)
        if scan is None and not (waiting and waiting[0].kind):
            frames = self._frames(bookmark.offset, self.store.log.wal.written, page.size_max)
        self._lock()
        try:
            while waiting and not page.is_full():
                remainder = waiting.pop(0)
                if page.selects(bytes_slice(remainder.key)):
                    page.add_remainder(remainder)
            if frames is not None and not page.is_full():
                bookmark = frames.describe(page, bookmark)
            elif scan is not None:
                scan = _scan_stem(page, b"", scan)
            page.finish()
            applied = vector_dict(&self.store.keyspace.applied)
        finally:
            self.store.unlock()
        return _outcome(page, replace(shard, scan=scan, remainders=tuple(waiting), bookmark=bookmark), applied)

    def has_more(self, shard):
        """Whether `read` would make progress."""
        return shard.scan is not None or len(shard.remainders) > 0 or shard.bookmark.offset < self._limit()


cdef tuple _outcome(Page page, shard, dict applied):
    """The result of `FeedReader.read`."""
    included = vector_dict(&page.included)
    shard = replace(
        shard,
        position=vector_dict(&page.position),
        seen=merge(shard.seen, included),
        floor=page.floor,
        previewed=page.previewed,
        remainders=(*page.remainders, *shard.remainders),
    )
    # What came only as a state may never arrive in any log, so nobody can wait for it.
    logged = merge({origin: min(timestamp, applied.get(origin, 0)) for origin, timestamp in included.items()})
    return page.events, shard, logged


def _start_for(list index, dict position, drift_ms):
    """The last entry of the log's index that precedes all that `position` lacks; None if that was cut off.

    A state can be logged long before the changes in it, but not before they were made.
    """
    current = {origin >> 16: position[origin] for origin in sorted(position)}
    oldest = min(current.values(), default=0) - (drift_ms << 16)
    start = None
    for offset, applied in index:
        if not covers(position, applied) or (start is not None and max(applied.values(), default=0) > oldest):
            break
        start = offset
    return start


cdef object _scan(Page page, bytes start):
    """Add keys of a snapshot. Returns the stored key to go on from, or None at the end."""
    ids = page.key_map.listed_ids(page.database, page.prefix_bytes)
    stems = sorted([database_prefix(each) + page.prefix_bytes for each in ids])
    for at, stem in enumerate(stems):
        # The stored keys of database 0 enclose its instances.
        if not (at and stem.startswith(stems[0])) and start[: len(stem)] <= stem:
            following = _scan_stem(page, stem, max(start, stem))
            if following is not None:
                return following
    return None


cdef object _scan_stem(Page page, bytes stem, bytes start):
    """The same for the stored keys that begin with `stem`."""
    cdef Walk walk
    cdef Slice key, prefix = bytes_slice(stem)
    cdef int failed = walk_init(&walk, page.keys.lsm)
    try:
        failed |= put_entry_key(&walk.prefix, SPACE_USER, prefix)
        failed |= put_entry_key(&walk.edge, SPACE_USER, bytes_slice(start))
        check(Status.ERR_MEMORY if failed else Status.OK)
        # Expired keys are included: a replica may still extend them.
        walk.now_ms = 0
        while check(walk_next(&walk, page.keys.lsm, &key)):
            key = slice_of(key.data - prefix.size, key.size + prefix.size)
            if page.is_full():
                return slice_bytes(key)
            page.size += PASSED_KEY_BYTES
            if page.selects(key):
                page.add_state(key, True)
        return None
    finally:
        walk_free(&walk, page.keys.lsm)


cdef int _parse(Slice body, Change* change) noexcept nogil:
    if change_parse(body, change) < 0:
        return fault_corrupt(b"log", 0, b"a change in a log frame can't be decoded")
    return Status.OK


cdef int _state_is_covered(const Change* state, const Vector* position, Head* head, uint64_t* floor) noexcept nogil:
    """Whether `position` covers a logged state's context; 0 for a truncated one. Raises *floor to the context."""
    cdef Reader r = reader_of(state.parts)
    cdef Part part
    cdef bint covered = True
    cdef size_t i
    if part_next(&r, &part) != 1 or head_decode(head, part.value) < 0:
        return False
    for i in range(head.size):
        floor[0] = max(floor[0], head.rows[i].context)
        covered &= vector_covers(position, head.rows[i].origin, head.rows[i].context)
    if head.has_register:
        floor[0] = max(floor[0], head.dot.timestamp)
        covered &= vector_covers(position, head.dot.origin, head.dot.timestamp)
    return covered


cdef class Search:
    """Finds the first frame that a shard lacks, and checks that the log from there on has all that it lacks."""

    cdef Vector position
    cdef Vector gaps        # up to where changes of partitions that the store did not hold may be in no frame
    cdef Head head
    cdef bytes bitmap
    cdef Slice partitions
    cdef uint64_t floor
    cdef uint64_t first

    def __cinit__(self, shard):
        vector_init(&self.position)
        vector_init(&self.gaps)
        head_init(&self.head)
        vector_load(&self.position, shard.position)
        self.bitmap = shard.partitions
        self.partitions = bytes_slice(self.bitmap)

    def __dealloc__(self):
        vector_free(&self.position)
        vector_free(&self.gaps)
        head_free(&self.head)

    cdef object run(self, WalReader reader, uint64_t end):
        cdef Slice payload
        cdef uint64_t offset
        cdef int status = 1
        self.first = end
        with nogil:
            while status > 0:
                offset = reader.position
                status = reader.next(end, &payload)
                if status > 0:
                    status = self._check_frame(payload, offset)
        if status == Status.ERR_GUARD:
            raise _expired("this node got some of the changes behind it as a copy of the data, not in its log")
        check(status)
        return self.first

    cdef int _check_frame(self, Slice payload, uint64_t offset) noexcept nogil:
        """1, ERR_GUARD for a gap, or another error."""
        cdef LogFrame frame = open_frame(payload)
        cdef Reader r = frame.rest
        cdef Change change
        cdef Dot dot
        cdef bint covered
        cdef int kind = frame.kind, found
        if kind == FRAME_GAP or kind == FRAME_CLAIM:
            while next_dot(&frame, &dot) == 1:
                if vector_covers(&self.position, dot.origin, dot.timestamp):
                    continue
                if kind == FRAME_GAP:
                    if vector_raise(&self.gaps, dot.origin, dot.timestamp) < 0:
                        return Status.ERR_MEMORY
                elif not vector_covers(&self.gaps, dot.origin, dot.timestamp):
                    # The end of a resync, whose states lack the deletes that were collected.
                    return Status.ERR_GUARD
                self.first = min(self.first, offset)
        elif kind == FRAME_HOLDINGS:
            if self.gaps.size and get_u8(&r) == FILLED and self._overlaps(slice_of(r.at + 1, reader_left(&r) - 1)):
                return Status.ERR_GUARD
        elif kind == FRAME_PIECE:
            if frame.number == 0:
                self.first = min(self.first, offset)
        elif offset < self.first:
            while (found := next_change(&frame, &change)):
                if found < 0:
                    return fault_corrupt(b"log", 0, b"a change in a log frame can't be decoded")
                if change.dot.timestamp:
                    covered = vector_covers(&self.position, change.dot.origin, change.dot.timestamp)
                else:
                    covered = _state_is_covered(&change, &self.position, &self.head, &self.floor) > 0
                if not covered:
                    self.first = offset
        return 1

    cdef bint _overlaps(self, Slice bitmap) noexcept nogil:
        cdef size_t i
        if bitmap.size != self.partitions.size:
            return True
        for i in range(bitmap.size):
            if bitmap.data[i] & self.partitions.data[i]:
                return True
        return False


cdef class Frames:
    """A stretch of the log, copied so that the store's lock is not held while the disk is read."""

    cdef Buffer copied      # of each frame its offset, and its payload as a slice
    cdef Buffer start       # of a state that is logged in pieces, as a frame
    cdef Head head
    cdef uint64_t end

    def __cinit__(self):
        buffer_init(&self.copied)
        buffer_init(&self.start)
        head_init(&self.head)

    def __dealloc__(self):
        buffer_free(&self.copied)
        buffer_free(&self.start)
        head_free(&self.head)

    cdef int fetch(self, WalReader reader, uint64_t limit, size_t size_max) except -1:
        cdef Slice payload
        cdef uint64_t offset
        cdef uint64_t state_left = 0
        cdef int status = 1
        with nogil:
            while status > 0 and (self.copied.size < size_max or state_left):
                offset = reader.position
                status = reader.next(limit, &payload)
                if status <= 0:
                    break
                if payload.data[0] != FRAME_PIECE:
                    state_left = 0
                else:
                    status = self._state_start(&payload, &state_left)
                if status > 0 and payload.size and put_u64(&self.copied, offset) | put_slice(&self.copied, payload):
                    status = Status.ERR_MEMORY
        self.end = reader.position
        return check(status)

    cdef int _state_start(self, Slice* payload, uint64_t* state_left) noexcept nogil:
        """Replace a piece by the start of the state that begins in it, or by nothing."""
        cdef LogFrame piece = open_frame(payload[0])
        cdef Reader r = piece.rest
        payload.size = 0
        if piece.number == 0 or state_left[0] == 0:
            state_left[0] = get_varint(&r)
            self.start.size = 0
            if put_u8(&self.start, FRAME_CHANGES) | put_slice(
                &self.start, slice_of(r.at, min(reader_left(&r), <size_t>STATE_START_BYTES))
            ):
                return Status.ERR_MEMORY
            payload[0] = buffer_slice(&self.start)
        state_left[0] -= min(state_left[0], <uint64_t>reader_left(&r))
        return 1

    cdef object describe(self, Page page, bookmark):
        """Add the events of the frames until the page is full. Returns the bookmark behind them."""
        cdef Reader frames = reader_of(buffer_slice(&self.copied))
        cdef LogFrame frame
        cdef Slice payload
        cdef Slice body
        cdef Dot dot
        cdef uint64_t offset, entry
        cdef uint64_t skip = bookmark.skip
        cdef uint64_t checked = bookmark.checked
        cdef size_t size_max = page.size_max
        cdef int found
        while reader_left(&frames):
            offset = get_u64(&frames)
            payload = get_slice(&frames)
            if page.is_full():
                return replace(bookmark, offset=offset, skip=0)
            frame, entry = open_frame(payload), 0
            while frame.kind == FRAME_CLAIM and next_dot(&frame, &dot) == 1:
                check(vector_raise(&page.position, dot.origin, dot.timestamp))
            while (found := next_body(&frame, &body)):
                if found < 0:
                    check(fault_corrupt(b"log", offset, b"a change in a log frame can't be decoded"))
                # Each page reads a whole frame, so it is worth splitting only if its events are much larger.
                if page.is_full() and (page.remainders or page.size > size_max + 4 * payload.size):
                    return replace(bookmark, offset=offset, skip=entry)
                entry += 1
                if entry > skip:
                    self._describe_entry(page, body, offset < checked)
            skip = 0
        return replace(bookmark, offset=self.end, skip=0) if self.end else bookmark

    cdef int _describe_entry(self, Page page, Slice body, bint maybe_delivered) except -1:
        cdef Change change
        cdef Slice key
        cdef bint covered
        check(_parse(body, &change))
        key = slice_of(change.key.data + 1, change.key.size - 1)
        if change.dot.timestamp:
            if vector_covers(&page.position, change.dot.origin, change.dot.timestamp):
                return 0
            check(vector_raise(&page.position, change.dot.origin, change.dot.timestamp))
        if change.key.data[0] != SPACE_USER or not page.selects(key):
            return 0
        if change.dot.timestamp:
            if change.parts.size == 0:
                # A void write. An earlier event of an absent key may have left the delete to this one.
                gone = page._load(key) == KIND_NONE and (change.previous or page.keys.head.size > 1)
                return page.add_state(key, False) if gone else 0
            check(change_check(&change))
            return page.add_change(&change)
        covered = _state_is_covered(&change, &page.position, &self.head, &page.floor)
        # An earlier event of an absent key may have counted on this one.
        if covered and maybe_delivered and page._load(key) != KIND_NONE:
            return 0
        return page.add_state(key, False)
