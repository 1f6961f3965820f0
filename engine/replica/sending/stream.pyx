"""Streams: what leaves a store is its log, in log order, from a cursor (Bayou's prefix property).

Memory per receiver is constant: a position, a version vector and one batch.
"""

from libc.stdint cimport UINT64_MAX, uint64_t
from libc.stdlib cimport free, malloc

from everwrite.crdt.batch cimport (
    BATCH_CHANGES, BATCH_CLAIM_RECORD, BATCH_RECORD, BATCH_SELECTED, PACKING_FAST, PACKING_RAW, PACKING_SMALL, Bounds,
    Packing, pack_batch,
)
from everwrite.crdt.change cimport Change, Part, change_parse, dot_at, is_edit, part_builds_on, part_next
from everwrite.crdt.clock cimport (
    Dot, vector_covers, vector_dict, vector_free, vector_get, vector_init, vector_load, vector_raise,
)
from everwrite.crdt.partitions cimport partition_set
from everwrite.keys.changes.change_log cimport FRAME_CLAIM, FRAME_GAP, FRAME_RECORD
from everwrite.replica.log.foreign_ranges cimport ForeignRange, foreign_after
from everwrite.replica.log.frame_iterator cimport LogFrame, changes_in, next_body, next_change, next_dot, open_frame
from everwrite.replica.log.log_reader cimport LogReader
from everwrite.replica.receiving.dependencies cimport positions_of_transactions
from everwrite.replica.receiving.staging cimport context_of
from everwrite.replica.repair.state_parts cimport current_state
from everwrite.replica.sending.recent_batches cimport RecentBatch
from everwrite.replica.store cimport Store
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_slice, get_slice, put_bytes, put_slice, reader_left, reader_of, slice_of,
)
from everwrite.util.status cimport Status, check, fault_corrupt

from everwrite.crdt.clock import covers
from everwrite.crdt.parts import as_body, split_state
from everwrite.errors import ClosedError, LogCutError, ProtocolError, StorageError
from everwrite.replica.log.record_header import RecordHeader


# Keys whose states went ahead of a change, remembered per stream: beyond, one may be sent once more.
SHOWN_MAX = 256

cdef enum StreamTuning:
    # Changes that the receiver doesn't want, until it is told to move on.
    SKIPPED_MAX = 4096
    # Log that an idle stream leaves unread: far less than a segment, so that it is not cut meanwhile.
    UNREAD_BYTES_MAX = 256 << 10
    GROUP_KEPT_BYTES = 64 << 10
    # Of the states that were pulled for a group, as far as a replica is sent them. It pulls larger ones itself.
    OFFERED_BYTES_MAX = 1 << 20


cdef enum RecordVerdict:
    TAKE_FRAME = 1      # as any other
    SEND_RECORD = 2
    AWAIT_CLAIM = 3


cdef list _guards(const Change* change):
    """What a delta builds on: (origin, timestamp) pairs."""
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    cdef Dot dot
    cdef size_t i
    dots = [(change.dot.origin, change.dot.timestamp if is_edit(change) else change.previous)]
    while part_next(&r, &part) == 1:
        if part_builds_on(&part):
            for i in range(part.dot_count):
                dot = dot_at(part.dots, i)
                dots.append((dot.origin, dot.timestamp))
    return dots


cdef void _skip(Stream stream, uint64_t limit) noexcept nogil:
    """Move a stream whose receiver lacks nothing to `limit` without reading, within its segment. Needs the lock."""
    # Only a gap could matter, which may name updates that are not applied yet.
    if not stream.store.keyspace.selective and stream.reader._start == stream.store.log.wal._current.start:
        stream.reader.position = limit


cdef uint64_t _pass_foreign(Stream stream, uint64_t limit) noexcept nogil:
    """Move a stream past the foreign ranges that it stands in and does not want. Returns where to call this again."""
    cdef ForeignRange found
    stream.store.lock()
    while True:
        found = foreign_after(&stream.store.receiver.foreign, stream.reader.position)
        if not found.start <= stream.reader.position < limit or stream._wants(found.store_id << 16):
            break
        stream.reader.position = min(found.end, limit)
    stream.store.unlock()
    return found.start if stream.reader.position < found.start else found.end


cdef bint _must_wait(Stream stream, Slice frame) noexcept nogil:
    """Whether a frame has an uncommitted write that the stream would hand out."""
    cdef LogFrame entries = open_frame(frame)
    cdef Change change
    while next_change(&entries, &change) == 1:
        if (
            stream.store.keyspace.uncommitted.has(stream.store.keyspace.placement, change.dot, change.key)
            and stream._wants(change.dot.origin)
            and not vector_covers(&stream.handed_out, change.dot.origin, change.dot.timestamp)
            and (stream.partitions is None or stream.partitions.has_entry(change.key))
        ):
            return True
    return False


cdef bint _may_offer(Stream stream, Slice state, LogFrame rest) noexcept with gil:
    """Whether the receiver has the transactions in a pulled state, apart from those of the group that follows it.

    A group has one origin. For the others, the receiver has to pull the state and look ahead itself.
    """
    cdef Change change
    while next_change(&rest, &change) == 1 and change.dot.timestamp == 0:
        pass
    try:
        positions = positions_of_transactions(stream.store.keyspace, [slice_bytes(state)])
    except (MemoryError, ProtocolError):
        return False
    positions.pop(change.dot.origin, None)
    return covers(stream.acked, positions)


cdef class Stream:
    """A cursor over a store's log for a receiver whose applied vector is `since`.

    `partitions` (a bitmap, see `partitions.PartitionSet`) of 2 ** `bits`: of users' keys, only those in these; None:
    all. Positions pass over what is skipped, also by batches without changes.

    Made by `Store.open_stream`. Not thread-safe.
    """

    def __cinit__(self):
        vector_init(&self.since)
        vector_init(&self.handed_out)
        vector_init(&self.told)
        self.shown = {}
        self.waiting = []

    def __init__(self, Store store not None, LogReader reader not None, since, store_ids, partitions=None, int bits=0):
        self.store = store
        self.reader = reader
        vector_load(&self.since, since)
        vector_load(&self.handed_out, since)
        vector_load(&self.told, since)
        self.everything = store_ids is None
        self.partitions = partition_set(partitions, bits, store.keyspace.placement)
        if store_ids is not None:
            ids = sorted(set(store_ids))
            self.wanted = <uint64_t*>malloc((len(ids) or 1) * sizeof(uint64_t))
            if self.wanted == NULL:
                raise MemoryError("out of memory for a stream")
            for each in ids:
                self.wanted[self.wanted_count] = each
                self.wanted_count += 1

    def __dealloc__(self):
        vector_free(&self.since)
        vector_free(&self.handed_out)
        vector_free(&self.told)
        buffer_free(&self.body)
        buffer_free(&self.spans)
        buffer_free(&self.group)
        free(self.wanted)

    cdef bint _wants(self, uint64_t origin) noexcept nogil:
        cdef size_t i
        if self.everything:
            return True
        for i in range(self.wanted_count):
            if self.wanted[i] == origin >> 16:
                return True
        return False

    cdef uint64_t _limit(self) noexcept nogil:
        if not self.store.committer.sync_always:
            return self.store.log.wal.written
        if not self.eager:
            # Nothing leaves that a crash of this node could take back.
            return self.store.log.wal.durable
        # The store remembers a failure, and its commit reports it.
        self.store.keyspace.write_log(False)
        return self.store.log.wal.written

    cdef uint64_t _limit_with_gil(self) noexcept:
        """As `_limit`. It lets go of the GIL only if it has to take the store's lock."""
        if self.eager and self.store.log.wal.written != self.store.log.wal.end:
            with nogil:
                return self._limit()
        return self.store.log.wal.written if self.eager else self._limit()

    cdef int _take(self, Slice payload, size_t* taken) noexcept nogil:
        """Append what the receiver lacks of one log frame to the body, as one group."""
        cdef LogFrame frame = open_frame(payload)
        cdef Change change
        cdef Slice body
        cdef Buffer* group = &self.group
        cdef Dot dot
        cdef size_t offered = 0
        cdef bint offers = self.acked is not None and self.store.receiver.records and frame.kind != FRAME_RECORD
        cdef int found, status = Status.OK
        taken[0] = 0
        # This store learned these updates as states, or not at all, they were never in its log; or it may have
        # forgotten them.
        while next_dot(&frame, &dot) == 1:
            # What a gap swallowed may lie before changes that were handed out already.
            if self._wants(dot.origin) and not vector_covers(
                &self.since if frame.kind == FRAME_GAP else &self.handed_out, dot.origin, dot.timestamp
            ):
                return Status.ERR_GUARD
        if changes_in(payload).size == 0:
            return Status.OK    # logged states are for this store's own recovery
        group.size = 0
        while status == Status.OK and (found := next_body(&frame, &body)):
            if found < 0 or change_parse(body, &change) < 0:
                status = fault_corrupt(b"log", self.reader.position, b"a change in a log frame can't be decoded")
            elif change.dot.timestamp == 0:
                if frame.kind == FRAME_RECORD:
                    break
                if offers and group.size + body.size <= OFFERED_BYTES_MAX and _may_offer(self, body, frame):
                    offered, status = offered + 1, Status.ERR_MEMORY if put_slice(group, body) else Status.OK
            elif self._wants(change.dot.origin) and not vector_covers(
                &self.handed_out, change.dot.origin, change.dot.timestamp
            ):
                if self.partitions is not None and not self.partitions.has_entry(change.key):
                    self.skipped += 1
                    self.last_timestamp = change.dot.timestamp
                    if vector_raise(&self.handed_out, change.dot.origin, change.dot.timestamp) < 0:
                        status = Status.ERR_MEMORY
                    continue
                if taken[0] == 0:
                    self.frame_origin = change.dot.origin
                    self.frame_after = vector_get(&self.handed_out, change.dot.origin)
                if self.everything and self._builds_on_more(&change):
                    status = self._push_late(&change, group, taken)
                    if status < 0:
                        break
                taken[0] += 1
                self.last_timestamp = change.dot.timestamp
                if put_slice(group, body) != 0 or vector_raise(
                    &self.handed_out, change.dot.origin, change.dot.timestamp
                ) < 0:
                    status = Status.ERR_MEMORY
        if status == Status.OK and taken[0]:
            taken[0] += offered
            if self.holding:
                status = self._hold_back(group, taken)
            elif put_slice(&self.body, slice_of(group.data, group.size)) != 0:
                status = Status.ERR_MEMORY
        if group.capacity > GROUP_KEPT_BYTES:
            buffer_free(group)
        return status

    cdef int _meet_record(self, Slice payload) noexcept nogil:
        """The `RecordVerdict` on a frame, for a receiver that replays records; or an error."""
        cdef LogFrame frame
        cdef Change marker
        if payload.data[0] == FRAME_CLAIM:
            return self._pass_claim(payload)
        if payload.data[0] != FRAME_RECORD:
            return TAKE_FRAME
        frame = open_frame(payload)
        if next_change(&frame, &marker) != 1:
            return fault_corrupt(b"log", self.reader.position, b"the marker of a state record can't be decoded")
        if not reader_left(&frame.rest):
            self.claim_record = marker.dot
        if self._wants(marker.dot.origin) and not vector_covers(
            &self.handed_out, marker.dot.origin, marker.dot.timestamp
        ):
            return SEND_RECORD
        return TAKE_FRAME

    cdef int _pass_claim(self, Slice payload) noexcept with gil:
        """Move past a claim once the receiver has acknowledged it. If it has refused it, `_take` ends the stream."""
        cdef LogFrame frame = open_frame(payload)
        cdef Dot dot
        while next_dot(&frame, &dot) == 1:
            if not self._wants(dot.origin) or vector_covers(&self.handed_out, dot.origin, dot.timestamp):
                continue
            if self.acked.get(dot.origin, 0) < dot.timestamp:
                is_refused = self.acked.get(self.claim_record.origin, 0) >= self.claim_record.timestamp
                return TAKE_FRAME if is_refused else AWAIT_CLAIM
            if vector_raise(&self.handed_out, dot.origin, dot.timestamp) | vector_raise(
                &self.told, dot.origin, dot.timestamp
            ):
                return Status.ERR_MEMORY
        return TAKE_FRAME

    cdef bytes _record_batch(self, Slice payload, size_t raw_bytes):
        """A state record as a batch of its own."""
        cdef LogFrame frame = open_frame(payload)
        cdef Change marker
        cdef Bounds span
        cdef uint64_t count = 0
        next_change(&frame, &marker)
        header = RecordHeader.decode(slice_bytes(frame.header))
        cdef Slice body = slice_of(frame.rest.at, reader_left(&frame.rest))
        if header.claim:
            body = bytes_slice(header.claim)
        while reader_left(&frame.rest) and not frame.rest.failed:
            get_slice(&frame.rest)
            count += 1
        check(vector_raise(&self.handed_out, marker.dot.origin, marker.dot.timestamp))
        self._tell()
        for span.origin, span.upto in header.requires.items():
            span.after = span.upto
            check(put_bytes(&self.spans, &span, sizeof(span)))
        self.changes, self.body_bytes = self.changes + 1, self.body_bytes + body.size
        self.last_timestamp = marker.dot.timestamp
        return pack_batch(
            BATCH_CLAIM_RECORD if header.claim else BATCH_RECORD, &self.spans, count, body,
            PACKING_RAW if body.size < raw_bytes else PACKING_FAST, header.resync, header.batch,
        )

    # Of their own, because a native function that has a Python variable takes the GIL whichever way it goes.
    cdef int _push_late(self, const Change* change, Buffer* group, size_t* taken) noexcept with gil:
        cdef int pushed
        try:
            pushed = self._push_state(change, group)
            taken[0] += pushed
        except BaseException as error:
            # Raised again where the native walk has come back to Python.
            self.failure = error
            return Status.ERR_FAILED
        return Status.OK

    cdef int _hold_back(self, const Buffer* group, size_t* taken) noexcept with gil:
        try:
            self.waiting.append((group.data[: group.size], taken[0]))
        except BaseException as error:
            # As above.
            self.failure = error
            return Status.ERR_FAILED
        taken[0] = 0
        return Status.OK

    cdef bint _builds_on_more(self, const Change* change) noexcept nogil:
        """Whether a delta's guard names an update that the receiver isn't known to hold.

        This store may have it from a state that it pulled or reconciled, outside of the log's order. An edit also
        fails its guard if the receiver has overwritten the value, which no position tells.
        """
        cdef Reader r = reader_of(change.parts)
        cdef Part part
        cdef Dot dot
        cdef size_t i
        if is_edit(change):
            return True
        if change.previous and not vector_covers(&self.handed_out, change.dot.origin, change.previous):
            return True
        while part_next(&r, &part) == 1:
            if part_builds_on(&part):
                for i in range(part.dot_count):
                    dot = dot_at(part.dots, i)
                    if not vector_covers(&self.handed_out, dot.origin, dot.timestamp):
                        return True
        return False

    cdef int _push_state(self, const Change* change, Buffer* group) except -1:
        """Put the key's state in front of a change whose receiver can't be asked whether it lacks it.

        Returns how many states that were: none when one that went before reaches far enough.
        """
        cdef Change whole
        key = change.key.data[: change.key.size]
        shown = self.shown.get(key)
        if shown is not None and all(shown.get(origin, 0) >= stamp for origin, stamp in _guards(change)):
            return 0
        state = current_state(self.store.keyspace, key, False, False)
        check(change_parse(bytes_slice(state), &whole))
        if len(parts := split_state(state)) == 1:
            check(put_slice(group, bytes_slice(state)))
        self.pushed = True
        if len(parts) > 1:
            # Each is a group, in as many batches as it takes: the receiver keeps the state for the group that follows.
            self.waiting += [(as_body([part]), 1) for part in parts]
            self.holding = True
        self.shown.pop(key, None)
        self.shown[key] = context_of(&whole)
        if len(self.shown) > SHOWN_MAX:
            del self.shown[next(iter(self.shown))]
        return len(parts) == 1

    def next_batch(
        self, size_t max_changes=100, size_t max_bytes=1 << 20, bint empty=True, uint64_t log_bytes=0,
        size_t raw_bytes=0,
    ):
        """The next batch for the receiver, or None when it has all that may leave this store.

        A batch ends with the first atomic group that reaches `max_changes` changes or `max_bytes`
        bytes before compression. Of a stream of some partitions it may hold no change: it tells the receiver
        to move on, at the log's end or behind many changes that were skipped; unless `empty`, only for many.
        `log_bytes`: stop after about so much of the log (0: at its end), so that others get their turn. When there was
        nothing for the receiver in it, None comes though `caught_up` is false. `raw_bytes` is for cheap links: a
        body below it is not compressed, and a larger one at a faster zstd level. Such streams reuse each other's larger
        batches, and stop where one of these begins as they do after `log_bytes`.
        Raises LogCutError when the log no longer holds what comes next, ClosedError after `close`.
        """
        cdef Slice payload
        cdef size_t taken
        cdef size_t count = 0
        cdef uint64_t limit, foreign_at = UINT64_MAX if self.everything else 0
        cdef uint64_t end = self.reader.position + log_bytes if log_bytes else UINT64_MAX
        cdef uint64_t start = self.reader.position, read_to = start
        cdef bint shares = raw_bytes and not (self.everything or self.committed_only) and self.partitions is None
        cdef RecentBatch recent
        cdef Packing packing = PACKING_SMALL
        cdef int status = 1, verdict = TAKE_FRAME
        if self.closed or self.store.errors.closed:
            raise ClosedError("the stream or its store is closed")
        self.reusing = self.blocked = self.awaits_claim = False
        if shares and (recent := self.store.recent_batches.first_from(start)) is not None:
            if recent.start > start:
                self.reusing, end = recent.start < end, min(end, recent.start)
            elif self._reuse(recent, max_changes, max_bytes):
                return recent.data
        self.body.size = 0
        while status == 1:
            while self.waiting and count < max_changes and self.body.size < max_bytes:
                group, taken = self.waiting.pop(0)
                if put_slice(&self.body, slice_of(<const unsigned char*><bytes>group, len(group))) != 0:
                    raise MemoryError("out of memory for a stream")
                count += taken
            self.holding = len(self.waiting) != 0
            if (
                self.holding or count >= max_changes or self.body.size >= max_bytes or self.skipped >= SKIPPED_MAX
                or self.reader.position >= end
            ):
                break
            with nogil:
                limit = self._limit()
                while (
                    status == 1 and count < max_changes and self.body.size < max_bytes and not self.holding
                    and self.skipped < SKIPPED_MAX and self.reader.position < end
                ):
                    if self.reader.position >= foreign_at:
                        foreign_at = _pass_foreign(self, limit)
                        shares &= self.reader.position == read_to
                    status = self.reader.next(min(limit, foreign_at), &payload)
                    if status == 1 and self.committed_only and _must_wait(self, payload):
                        self.reader.position, self.blocked, status = self.reader.frame_start, True, 0
                    if status == 1 and self.acked is not None and (verdict := self._meet_record(payload)) != TAKE_FRAME:
                        status = min(verdict, 0)
                        if count or verdict != SEND_RECORD:
                            self.reader.position = self.reader.frame_start
                    if status == 1:
                        status = self._take(payload, &taken)
                        count += taken
                        # Another receiver may want what this one has skipped.
                        shares &= taken > 0 and self.group.size + 1 == payload.size
                        read_to = self.reader.position
                        if status == Status.OK:
                            status = 1
        if status == Status.ERR_GUARD:
            raise LogCutError(
                "the receiver lacks updates that this store learned by a resync, not from a log, that it skipped, or "
                "that it may have collected"
            )
        if self.failure is not None:
            raise self.failure
        try:
            check(status)
        except (LogCutError, StorageError) as error:
            # A peer repeats its request, and would meet the damage every time.
            if not self.everything:
                # An idle reader may stand at the end of a deleted segment, where the retained log starts.
                self.store.maintenance.bypass_log_damage(
                    self.reader._start if status == Status.ERR_CUT else self.reader.position, error
                )
            raise
        self.reusing &= self.reader.position >= end
        self.awaits_claim = verdict == AWAIT_CLAIM
        if verdict == SEND_RECORD and count == 0:
            return self._record_batch(payload, raw_bytes)
        if count == 0 and (self.skipped == 0 or (not empty and self.skipped < SKIPPED_MAX)):
            return None
        if self.pushed:
            # States may carry what was written since: it must be durable before it leaves.
            with nogil:
                status = self.store.keyspace.write_log(True)
            check(status)
            self.pushed = False
        self.changes += count
        self._tell()
        kind = BATCH_SELECTED if self.skipped else BATCH_CHANGES
        self.skipped = 0
        self.body_bytes += self.body.size
        if raw_bytes:
            packing = PACKING_RAW if self.body.size < raw_bytes else PACKING_FAST
        data = pack_batch(kind, &self.spans, count, buffer_slice(&self.body), packing, 0, 0)
        # A reader can only be moved within its segment.
        if shares and packing == PACKING_FAST and self.spans.size == sizeof(Bounds) and start > self.reader._start:
            self._share(data, start, (<Bounds*>self.spans.data)[0], count)
        return data

    cdef _share(self, bytes data, uint64_t start, Bounds span, size_t count):
        cdef RecentBatch batch = RecentBatch()
        batch.start, batch.end, batch.count, batch.body_bytes = start, self.reader.position, count, self.body.size
        batch.origin, batch.after, batch.upto = span.origin, span.after, span.upto
        batch.data = data
        self.store.recent_batches.add(batch)

    cdef bint _reuse(self, RecentBatch batch, size_t max_changes, size_t max_bytes) except -1:
        """Move past a batch that begins at the cursor, if it is what this stream would hand out."""
        if (
            batch.end > self._limit_with_gil() or batch.count > max_changes or batch.body_bytes > max_bytes
            or not self._wants(batch.origin) or vector_get(&self.handed_out, batch.origin) != batch.after
        ):
            return False
        if vector_raise(&self.handed_out, batch.origin, batch.upto) < 0:
            raise MemoryError("out of memory for a stream")
        self._tell()
        self.reader.position, self.last_timestamp, self.reusing = batch.end, batch.upto, True
        self.changes += batch.count
        self.body_bytes += batch.body_bytes
        return True

    @property
    def sent(self):
        """Version vector (dict of origin to timestamp) of what the receiver holds after all batches so far."""
        return vector_dict(&self.told)

    @property
    def passed(self):
        """Whether changes were skipped that the spans of no batch cover yet."""
        return self.skipped != 0

    cdef _tell(self):
        """Raise `told` to what the receiver holds when it has all that was read, and put the difference in `spans`."""
        cdef Bounds span
        cdef Dot dot
        self.spans.size = 0
        for dot in self.handed_out.dots[: self.handed_out.size]:
            span = Bounds(dot.origin, vector_get(&self.told, dot.origin), dot.timestamp)
            if dot.origin == self.frame_origin and self.waiting:
                span.upto = self.frame_after
            # Unfiltered, also what the batch builds on: a receiver that lacks any of it sees the gap at once.
            if (self.everything or span.after != span.upto) and (
                put_bytes(&self.spans, &span, sizeof(span)) < 0 or vector_raise(&self.told, span.origin, span.upto) < 0
            ):
                raise MemoryError("out of memory for a stream")

    @property
    def unread_bytes(self):
        """The bytes between the cursor and the end of the log, whether or not they may leave yet."""
        return max(self.store.log.wal.end, self.reader.position) - self.reader.position

    def caught_up(self):
        """Whether nothing is waiting to be handed out."""
        return not self.waiting and self.reader.position >= self._limit_with_gil()

    def pending(self):
        """About how many changes lie between the cursor and the log's end; 0 exactly when caught up."""
        cdef uint64_t limit = self._limit_with_gil()
        if self.reader.position >= limit:
            return len(self.waiting)
        return max(1, (limit - self.reader.position) // self.store.average_change_bytes())

    def idle(self):
        """Whether reading can wait: the stream has caught up, or the little that is unread is not for the receiver.

        It compares version vectors and reads no log. Where it can, it moves the cursor past what is unread.
        """
        cdef uint64_t unread_max = min(<uint64_t>UNREAD_BYTES_MAX, self.store.log.wal._segment_bytes // 4)
        cdef uint64_t limit
        cdef bint idle
        if self.waiting or self.skipped:
            return False
        limit = self._limit_with_gil()
        if self.reader.position >= limit:
            return True
        self.store.lock()
        if idle := self._has_all():
            _skip(self, limit)
        self.store.unlock()
        return idle and limit - self.reader.position <= unread_max

    cdef bint _has_all(self) noexcept nogil:
        """Whether the receiver has every wanted update that the store has applied. Needs the lock."""
        cdef const Vector* applied = &self.store.keyspace.applied
        cdef const Vector* held
        cdef Dot dot
        cdef size_t i
        for i in range(applied.size):
            dot = applied.dots[i]
            # Of another store's updates, the log may note a gap below what was handed out.
            held = &self.handed_out if dot.origin >> 16 == self.store.store_id else &self.since
            if self._wants(dot.origin) and not vector_covers(held, dot.origin, dot.timestamp):
                return False
        return True

    def set_eager(self, bint eager):
        """Choose whether changes may leave before they are durable here, which only matters with durability `always`.

        A power loss can then take back changes that the receiver holds, as it can with the other durabilities.
        """
        self.eager = eager

    def replay_records(self, dict acked not None):
        """Send whole state records, to a replica of the same region. It has no effect on a stream of some partitions.

        `acked` is the vector that the receiver has acknowledged, which the caller keeps current. The stream stops at
        a recorded claim until that covers it, and `awaits_claim` is true meanwhile.
        """
        if self.partitions is None and not self.everything:
            self.acked = acked

    def close(self):
        """Let go of the log. Idempotent."""
        self.closed = True
