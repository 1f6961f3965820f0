"""What comes from other stores: batches of changes, states and claims, checked, applied and logged.

An atomic group becomes visible at once, and is one frame of the log, with the states that had to be
pulled for it: all guards are checked before anything of it is merged.
"""

from libc.stdint cimport uint8_t, uint64_t

from everwrite.crdt.batch cimport (
    BATCH_CHANGES, BATCH_SELECTED, BATCH_SELECTED_CLAIM, BATCH_STATES, Batch, Bounds, decode_batch,
)
from everwrite.crdt.change cimport (
    PART_EDIT, PART_REGISTER, Change, Part, change_parse, dot_at, edit_base, is_edit, is_part,
    is_state, part_builds_on, part_next,
)
from everwrite.crdt.clock cimport Dot, dot_compare, vector_covers, vector_dict, vector_get, vector_raise
from everwrite.crdt.state cimport Head, Row, head_row
from everwrite.keys.changes.change_log cimport CHANGE_HEAD_BYTES, FRAME_CLAIM
from everwrite.keys.fast_path cimport join_quick
from everwrite.keys.growth_guard cimport adds_data
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.merge cimport DUPLICATE, check_guards
from everwrite.replica.receiving.batch_prefetch cimport PREFETCHED_GROUPS, prefetch_groups
from everwrite.replica.receiving.decoded_batch cimport DecodedBatch, is_claim_batch, is_record_batch, validate_batch
from everwrite.replica.receiving.dependencies cimport cut_at_dependency
from everwrite.replica.log.foreign_ranges cimport ForeignRange, foreign_add
from everwrite.replica.log.frames cimport join_begin, log_horizon, log_vector, note_gap
from everwrite.replica.space.horizon cimport Settler
from everwrite.replica.receiving.large_join cimport LargeJoins
from everwrite.replica.receiving.large_targets cimport awaits_freeing, freeing_steps, set_aside_sweeps
from everwrite.replica.space.stable_guards cimport StableGuards
from everwrite.replica.receiving.staging cimport Staging, context_of
from everwrite.replica.receiving.state_records cimport (
    DEFERRED_BY_AUTHOR, apply_record, deferred_joins, record_resync_batch,
)
from everwrite.storage.spool cimport Spool, spooled_slice
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport (
    Buffer, Reader, Slice, buffer_free, buffer_init, buffer_slice, get_slice, put_slice, reader_left, reader_of,
    slice_equal, slice_of,
)
from everwrite.util.status cimport Status
from everwrite.wal.format cimport WAL_HEADER_BYTES

from everwrite.crdt.batch import decode_scope, is_claim
from everwrite.crdt.clock import merge
from everwrite.crdt.horizons import decode_horizon
from everwrite.crdt.need import LaterTransactions, Need
from everwrite.crdt.parts import as_body
from everwrite.errors import ClockDriftError, ClosedError, GapError, ProtocolError, StorageError
from everwrite.replica.locking import Locked
from everwrite.replica.log.frames import log_basis_floor
from everwrite.replica.receiving.whole_writes import edits_as_writes

FRAME_STATES_BYTES = 32 << 20
"""States, and the changes that need them, that go into one frame of the log; more go in pieces before it."""

cdef enum:
    SEARCHED_CHANGES_MAX = 128


cdef int admit_group(Keyspace keys, Slice body) noexcept nogil:
    cdef Reader group = reader_of(body)
    while reader_left(&group):
        if adds_data(get_slice(&group)):
            return keys.log.guard.admit_growth(body.size, True)
    return Status.OK


cdef class BatchApplier:
    """Applies the batches of other stores to a keyspace."""

    def __cinit__(self, Keyspace keys not None):
        self.keys = keys
        self.staging = Staging(keys)
        self.settler = Settler(keys)
        self.stable_guards = StableGuards(keys)
        self.joins = LargeJoins(keys)

    # ---- batches in ----

    cdef object apply_batch(self, bytes batch, waived, bint recorded=False):
        cdef Slice ready
        cdef uint64_t start, own
        cdef Bounds span
        cdef int status
        cdef DecodedBatch decoded = self.decoded
        self.decoded = None
        if self.keys.errors.closed:
            raise ClosedError(f"{self.keys.errors.path}: the store is closed")
        if decoded is None or decoded.data is not batch or decoded.envelope is None:
            decoded = DecodedBatch(batch)
            decoded.decode()
        cdef Batch envelope = decoded.envelope
        cdef const uint8_t* data = envelope.content.data
        cdef size_t size = envelope.content.size
        cdef bint states = envelope.kind == BATCH_STATES, complete = envelope.kind != BATCH_SELECTED
        self.keys.lock()
        try:
            self.keys.errors.check_usable()
            self._admit(envelope, decoded.newest)
            if not self.joins.joins:    # a state waits for its join, however long that takes
                self.staging.forget_idle()
            if is_record_batch(envelope):
                return apply_record(self, decoded, waived)
            if is_claim_batch(envelope) and self.staging.deferred:
                return deferred_joins(self)
            if recorded and (states or is_claim_batch(envelope)):
                return record_resync_batch(self, decoded)
            if is_claim_batch(envelope):
                return self.end_resync(envelope)
            whole, sweeps = [], []
            if states and (others := set_aside_sweeps(self.joins, envelope.content, sweeps)) is not None:
                if len(self.staging.deferred) >= DEFERRED_BY_AUTHOR:
                    return deferred_joins(self)
                data, size = <bytes>others, len(others)
            if states and self.staging.parts.waiting:
                self.staging.drop_abandoned(envelope.resync, envelope.index, envelope.body)
            waiting = dict(self.staging.parts.waiting) if states else None
            if decoded.has_parts or (states and envelope.index not in self.staging.resync.get(envelope.resync, ())):
                whole = self.staging.take_parts(envelope.resync if states else None, data, size, not states)
            if not states:
                for key, state in whole:
                    # Sent ahead of a change: kept for its group, as if it had been asked for.
                    self.staging.keep(key, state)
                start, own = self.keys.log.wal.end, self.keys.last_timestamp()
                if not complete and (skipped := self._beyond(envelope)):
                    # In front of the changes: the gaps may lie between them.
                    note_gap(self.keys, skipped)
                blanked = _blank_void(self.keys, envelope)
                ready = envelope.content if blanked is None else bytes_slice(blanked)
                if (fences := self.keys.fences) is not None and fences.concerns(envelope.spans):
                    blanked = fences.screen(slice_bytes(ready))
                    ready = bytes_slice(blanked)
                dependency = None
                if waived is not None and not decoded.is_independent:
                    dependency = cut_at_dependency(self.keys, &ready, waived)
                need = self._apply_groups(ready.data, ready.size)
                if self.staging.deferred and self.staging.defers(need or dependency):
                    return deferred_joins(self)
                if need is not None:
                    self.pulls += isinstance(need, Need)
                    return need
                if dependency is not None:
                    return dependency
                if not complete and (skipped := self._beyond(envelope)):
                    log_vector(self.keys, FRAME_CLAIM, &self.keys.applied, skipped)
                # Unless it has caused writes of this store, such as expiry repairs.
                if envelope.span_count == 1 and self.keys.last_timestamp() == own:
                    self._note_foreign(start, envelope.bounds[0].origin >> 16)
            else:
                try:
                    if (joining := self.joins.unready([state for _, state in whole])) is not None:
                        # The batch is repeated, and its last part must then complete the state again.
                        self.staging.parts.waiting = waiting
                        return joining
                    status = self.join_states(data, size, whole)
                except StorageError:
                    self.staging.parts.waiting = waiting    # likewise, after a table repair or once there is space
                    raise
                self.staging.deferred += [(envelope.resync, key, state) for key, state in sweeps]
                self.staging.note_joined(envelope.resync, envelope.index, status)
            for span in envelope.bounds[: envelope.span_count]:
                if vector_raise(&self.keys.applied, span.origin, span.upto) < 0:
                    raise MemoryError("out of memory for a version vector")
        finally:
            self.keys.unlock()
        return None

    cdef void _note_foreign(self, uint64_t start, uint64_t store_id) noexcept:
        if self.keys.log.wal._current.start + WAL_HEADER_BYTES < start < self.keys.log.wal.end:
            foreign_add(&self.foreign, ForeignRange(start, self.keys.log.wal.end, store_id))

    cdef object needs(self, bytes batch, size_t limit, set passed):
        cdef Reader r
        cdef Slice body
        cdef uint64_t newest = 0
        cdef int status
        cdef Batch envelope = decode_batch(batch)
        if envelope.kind not in (BATCH_CHANGES, BATCH_SELECTED):
            return []
        with nogil:
            status = validate_batch(False, envelope.content.data, envelope.content.size, envelope.count, &newest)
        if status < 0:
            raise ProtocolError("malformed batch: a change in it can't be decoded")
        found = []
        r = reader_of(envelope.content)
        with Locked(self.keys):
            self.keys.errors.check_usable()
            while reader_left(&r) and len(found) < limit:
                body = get_slice(&r)
                if (lowered := self.stable_guards.lowered(body)) is not None:
                    body = bytes_slice(lowered)
                for need in self._group_needs(body, passed, set()):
                    found.append(need)
        return found[:limit]

    cdef _admit(self, Batch envelope, uint64_t newest):
        """Refuse what must not be merged at all. `newest`: the newest timestamp in its body. Needs the lock."""
        cdef Bounds span
        cdef uint64_t held
        for span in envelope.bounds[: envelope.span_count]:
            newest = max(newest, span.upto)
            held = vector_get(&self.keys.applied, span.origin)
            if span.origin == self.keys.own_origin and span.upto > held:
                raise ProtocolError(
                    f"the batch has updates of this store's own origin {span.origin:#018x} up to {span.upto}, which it "
                    "never made: two stores share an origin (was the directory copied while open?)"
                )
            if span.after > held:
                raise GapError(span.origin, held, span.after)
        if is_claim_batch(envelope) and _lacks_states(self.staging, envelope):
            for span in envelope.bounds[: envelope.span_count]:
                held = vector_get(&self.keys.applied, span.origin)
                if span.upto > held:
                    # Resuming it would only repeat the claim.
                    if envelope.count == len(self.staging.resync.get(envelope.resync, ())):
                        self.staging.resync.pop(envelope.resync, None)
                    raise GapError(span.origin, held, span.upto)
        status = self.keys.clock.observe(newest)
        if status < 0:
            raise ClockDriftError(
                f"the batch has a timestamp {(newest >> 16) - self.keys.clock.now_ms()} ms ahead of this node's clock; "
                f"max_clock_drift is {self.keys.clock.max_drift_ms} ms: set the sender's clock right"
            )

    cdef end_resync(self, Batch claim):
        states_came = self.staging.resync.pop(claim.resync, None) is not None
        # One that brings nothing must not cost this store its position index.
        if self._beyond(claim):
            self._accept_claim(claim)
            states_came = True
        self.resyncs += states_came

    cdef dict _beyond(self, Batch envelope):
        """The ends of those spans that go beyond what is applied."""
        cdef Bounds span
        cdef dict ends = {}
        for span in envelope.bounds[: envelope.span_count]:
            if vector_get(&self.keys.applied, span.origin) < span.upto:
                ends[span.origin] = span.upto
        return ends

    cdef object settle(self, bytes batch):
        if not is_claim(batch):
            return False
        envelope = decode_batch(batch)
        with Locked(self.keys):
            self.keys.errors.check_usable()
            self._admit(envelope, 0)
            if not self._beyond(envelope):
                return False
            if (joining := deferred_joins(self)) is not None:
                joining.step()
                return True
            horizon, scope = _settled_by(envelope)
            return bool(self.settler.settle_portion(envelope.resync, horizon, scope))

    def _accept_claim(self, envelope):
        horizon, scope = _settled_by(envelope)
        # What the sender has no key for any more, it has seen and collected.
        while self.settler.settle_portion(envelope.resync, horizon, scope):
            pass
        self.settler.end_settling(envelope.resync)
        if horizon:
            self.joins.restart()
        if scope is not None and horizon:
            log_basis_floor(self.keys, horizon)
        self.keys.log.transactions.assume(self._beyond(envelope))
        log_vector(self.keys, FRAME_CLAIM, &self.keys.applied, {span.origin: span.upto for span in envelope.spans})
        if scope is not None:
            # Of other partitions the sender says nothing: its horizon can't be this store's. Streams find the claim.
            return
        if horizon:
            # All that this store has yet to see was made by stores that had this behind them, as for the sender.
            log_horizon(self.keys, horizon)
        # The log before this point lacks what was claimed, of which a stream takes note where it is for these origins.
        self.keys.log.index.append((self.keys.log.wal.end, vector_dict(&self.keys.applied)))

    cdef object claim(self, vector):
        with Locked(self.keys):
            self.keys.errors.check_usable()
            raised = (
                {origin: stamp for origin, stamp in vector.items() if vector_get(&self.keys.applied, origin) < stamp}
            )
            if raised:
                self.joins.restart()
                self.keys.log.transactions.assume(raised)
                log_vector(self.keys, FRAME_CLAIM, &self.keys.applied, raised)

    # ---- groups ----

    cdef bint _group_applied(self, Slice body) noexcept nogil:
        """Whether all changes of a group are in already: states that were sent ahead of them, too, then."""
        cdef Reader group = reader_of(body)
        cdef Change change
        while reader_left(&group):
            change_parse(get_slice(&group), &change)
            if change.dot.timestamp and not vector_covers(&self.keys.applied, change.dot.origin, change.dot.timestamp):
                return False
        return True

    cdef int _group_fits(self, Slice body) noexcept nogil:
        """Whether every guard of a group holds on the store and its earlier changes: 1; 0: it takes a closer look."""
        cdef Row* row
        cdef Reader group = reader_of(body)
        cdef Change change
        cdef int status
        while reader_left(&group):
            change_parse(get_slice(&group), &change)
            if is_state(&change):
                return 0
            if vector_covers(&self.keys.applied, change.dot.origin, change.dot.timestamp):
                continue
            status = self.keys.load(change.key.data[0], slice_of(change.key.data + 1, change.key.size - 1))
            if status < 0:
                return status
            status = check_guards(self.keys, &change)
            if status == Status.ERR_GUARD and _follows_in_group(self.keys, body, &change):
                # Only in the decoded head, which is loaded again for the merge.
                if (row := head_row(&self.keys.head, change.dot.origin)) == NULL:
                    return Status.ERR_MEMORY
                row.context = max(row.context, change.previous)
                status = check_guards(self.keys, &change)
            if status < 0:
                return 0 if status == Status.ERR_GUARD else status
        return 1

    cdef list _group_needs(self, Slice body, set passed, set used):
        """The needs of a group: changes that fit neither on the store nor on what comes before them.

        That is earlier changes of the group (they share an origin), states that were sent ahead of a
        change, and states that `supply_state` keeps. Keys in `passed` belong to earlier groups and aren't looked
        at; the group's are added. Keys whose kept states are needed are added to `used`. Needs the lock.
        """
        cdef Reader group = reader_of(body)
        cdef Change change
        needs = []
        reached = {}
        # For edits: by key, the register's write after the changes so far, and the keys where a state may change it.
        registers = {}
        restated = set()
        while reader_left(&group):
            change_parse(get_slice(&group), &change)
            key = change.key.data[: change.key.size]
            if key in passed:
                continue
            if is_state(&change):
                reached[key] = merge(reached.get(key, {}), context_of(&change))
                restated.add(key)
                continue
            if vector_covers(&self.keys.applied, change.dot.origin, change.dot.timestamp):
                continue
            self.keys.errors.check(
                self.keys.load(change.key.data[0], slice_of(change.key.data + 1, change.key.size - 1))
            )
            guarded = check_guards(self.keys, &change)
            if guarded != Status.ERR_GUARD:
                self.keys.errors.check(guarded)
            kept, baseless = self.staging.kept_context(key, change.dot.origin), False
            if guarded != DUPLICATE:
                register = registers.get(key, _live_write(&self.keys.head))
                baseless = is_edit(&change) and (key in used or key in restated or register != edit_base(&change))
                registers[key] = _write_after(&change, &self.keys.head, register)
            if (baseless or guarded == Status.ERR_GUARD) and not self._reaches(&change, reached.get(key, {}), baseless):
                if self._reaches(&change, merge(reached.get(key, {}), kept), baseless):
                    used.add(key)
                else:
                    needs.append(Need(key, change.dot.origin, change.dot.timestamp))
                    # Whatever else the group does to the key, one state brings all of it.
                    passed.add(key)
            reached.setdefault(key, {})[change.dot.origin] = change.dot.timestamp
        passed.update(reached)
        return needs

    cdef bint _reaches(self, const Change* change, dict context, bint itself) except -1:
        """Whether the loaded key's context together with `context` has all that the change builds on.

        With `itself`, only a `context` that includes the change will do.
        """
        cdef Reader r = reader_of(change.parts)
        cdef Part part
        cdef Dot dot
        cdef size_t i
        if context.get(change.dot.origin, 0) >= change.dot.timestamp:
            return True
        if itself:
            return False
        if context.get(change.dot.origin, 0) < change.previous and not self.keys.includes(
            change.dot.origin, change.previous
        ):
            return False
        while part_next(&r, &part) == 1:
            if not part_builds_on(&part):
                continue
            for i in range(part.dot_count):
                dot = dot_at(part.dots, i)
                if context.get(dot.origin, 0) < dot.timestamp and not self.keys.includes(dot.origin, dot.timestamp):
                    return False
        return True

    cdef object _apply_groups(self, const uint8_t* data, size_t size):
        """Apply groups in order; None, or the `Need`, `LaterTransactions` or `Joining` of one that has to wait."""
        cdef Reader r = reader_of(slice_of(data, size))
        cdef Slice body
        cdef int status
        edited = {}
        while True:
            with nogil:
                status = self._apply_fitting(&r, &body)
            if status == Status.WOULD_BLOCK:
                return freeing_steps(self.keys, body)
            if status != Status.ERR_GUARD:
                self.keys.errors.check(status)
                return None
            if self.records:
                changes = _keep_offered_states(self.staging, body)
                body = bytes_slice(changes)
            if (lowered := self.stable_guards.lowered(body)) is not None:
                body = bytes_slice(lowered)
            origins = _origins_by_key(body)
            states = {}
            for key, origin in origins.items():
                if (state := self.staging.kept_for(key, origin)) is not None:
                    states[key] = state
            if states or edited:
                group = edits_as_writes(slice_bytes(body), states, edited)
                body = bytes_slice(group)
            used = set()
            needs = self._group_needs(body, set(), used)
            if used and not needs:
                # These states are joined first, and may replace the base of an edit that seemed to fit.
                needs = self._group_needs(body, set(), used)
            if needs:
                return needs[0]
            # A node pulls most keys that change while it bootstraps them, and would never get to their transactions.
            positions = [states[key][3] for key in used if states[key][3] and _is_filled(self.keys, key)]
            if later := _transactions_beyond(self.keys, body, positions):
                return LaterTransactions(later)
            for key in used if (fences := self.keys.fences) is not None else ():
                if fences.refusal(states[key][0], origin := origins[key]):
                    # The link starts again, and pulls the key once its sender is repaired.
                    self.staging.drop_kept(key, list(self.staging.kept[key]))
                    raise GapError(origin, vector_get(&self.keys.applied, origin), states[key][2])
            kept = [states[key][0] for key in states if key in used]
            if (joining := self.joins.unready(kept)) is not None:
                return joining
            try:
                self.joins.prepare(kept)
            except ProtocolError:
                for key in used:
                    self.staging.drop_kept(key, list(self.staging.kept[key]))
                raise
            in_pieces = len(kept) > 0 and _needs_pieces(kept, body.size)
            self.keys.errors.check(self._apply_with_states(body, kept, in_pieces))
            for key in states:
                self.staging.drop_kept(key, (0, origins[key]))

    cdef int _apply_fitting(self, Reader* r, Slice* body) noexcept nogil:
        """Apply groups whose guards hold on what is stored. ERR_GUARD: *body, the last one, needs a closer look.

        WOULD_BLOCK: it `awaits_freeing`.
        """
        cdef Reader group
        cdef Reader ahead = r[0]
        cdef uint64_t hashes[PREFETCHED_GROUPS]
        cdef Change change
        cdef int status, taken = 0
        while reader_left(r):
            if r.at == ahead.at:
                self.met_disk |= prefetch_groups(self.keys, &ahead, hashes)
                taken = 0
            body[0] = get_slice(r)
            taken += 1
            if self.keys.log.wal.end + body.size >= self.keys.log.guard.replicated_until:
                if not self._group_applied(body[0]) and (status := admit_group(self.keys, body[0])):
                    return status
            group = reader_of(body[0])
            change_parse(get_slice(&group), &change)
            if not (
                reader_left(&group) or self.settler.noting
                or vector_covers(&self.keys.applied, change.dot.origin, change.dot.timestamp)
            ):
                status = join_quick(self.keys, &change, hashes[taken - 1])
                if status == 1:
                    status = self.settler.repair_queue.after_frame(Status.OK)
                    if status >= 0:
                        continue
                if status != Status.WOULD_BLOCK:
                    return status
            if self._group_applied(body[0]):
                continue
            if self.joins.in_steps and not self.keys.all_freed and (status := awaits_freeing(self.keys, body[0])):
                return Status.WOULD_BLOCK if status > 0 else status
            if reader_left(&group):
                # One change finds out by itself whether it fits; of several none may be in before all do.
                status = self._group_fits(body[0])
                if status != 1:
                    return Status.ERR_GUARD if status == 0 else status
            # With room in the log for all of it, or none is applied.
            status = self.keys.log.reserve(body[0].size)
            if status < 0:
                return status
            self.keys.log.batch_begin()
            self.keys.log.values_stay = True
            status = self._apply_group(body[0], reader_left(&group) == 0)
            if status < 0:
                return status
        return Status.OK

    cdef int _apply_with_states(self, Slice body, list states, bint in_pieces) except? -1:
        """One frame for all of it: neither a reader nor a crash gets between the states and the changes.

        The states have been through `LargeJoins.prepare`.
        """
        cdef uint64_t pieces = self.joins.log_in_pieces(states) if in_pieces else 0
        cdef uint64_t size = 0 if in_pieces else sum(len(each) + CHANGE_HEAD_BYTES for each in states)
        cdef int status = self.keys.log.reserve(body.size + size + CHANGE_HEAD_BYTES)
        if status >= 0 and in_pieces:
            status = join_begin(self.keys, pieces)
        if status < 0:
            return status
        self.keys.log.batch_begin()
        self.keys.log.values_stay = True
        for each in states:
            status = self.joins.merge(self.settler, each, False)
            if status >= 0 and not in_pieces:
                status = self.keys.log.add_change(spooled_slice(each), False)
            if status < 0:
                self.keys.log.grouping = False
                self.keys.log.drop_group()
                return self.keys.errors.fail(status)
        with nogil:
            status = self._apply_group(body, False)
        return status

    cdef int _apply_group(self, Slice body, bint unchecked) noexcept nogil:
        """Merge and log a group as the rest of a frame that has begun.

        Its guards are known to hold in this order, or it is one change `unchecked`: then ERR_GUARD says that
        it doesn't fit, and nothing happened.
        """
        cdef Reader group = reader_of(body)
        cdef Change change
        cdef bint counts
        cdef int status = Status.OK
        while reader_left(&group):
            change_parse(get_slice(&group), &change)
            counts = not is_state(&change)
            if counts and vector_covers(&self.keys.applied, change.dot.origin, change.dot.timestamp):
                continue
            status = self.settler.apply(change.body)
            if status >= 0:
                self.keys.duplicate_changes += counts and status == DUPLICATE
                self.keys.applied_changes += counts
                # Logged even if the state has it already: the log is where others recover it from.
                status = self.keys.log.add_change(change.body, False)
            if status >= 0 and counts:
                status = vector_raise(&self.keys.applied, change.dot.origin, change.dot.timestamp)
            if status < 0:
                self.keys.log.grouping = False
                if unchecked and self.keys.log.group.size == 0:
                    return status
                # Half a group must be neither served nor logged.
                self.keys.log.drop_group()
                return self.keys.errors.fail(status)
        return self.settler.repair_queue.after_frame(self.keys.log.batch_end())

    cdef int join_states(self, const uint8_t* data, size_t size, list whole) except -1:
        """Join the states of a body, and those that its parts have completed. Needs the lock.

        Returns their highest `Fences.refusal`.
        """
        cdef int status, refusal = 0
        if (fences := self.keys.fences) is not None:
            admitted, whole, refusal = fences.screen_states(data[:size] if size else b"", whole)
            data, size = <bytes>admitted, len(admitted)
        with nogil:
            status = self._apply_states(data, size)
        self.keys.errors.check(status)
        for _, each in whole:
            self.joins.prepare([each])
            if _needs_pieces([each], 0):
                status = self._apply_with_states(slice_of(NULL, 0), [each], True)
            else:
                status = self.joins.merge(self.settler, each, True)
            self.keys.errors.check(status)
        return refusal

    cdef int _apply_states(self, const uint8_t* data, size_t size) noexcept nogil:
        cdef Reader r = reader_of(slice_of(data, size))
        cdef Slice body
        cdef Change change
        cdef int status = Status.OK
        while reader_left(&r) and status >= 0:
            body = get_slice(&r)
            change_parse(body, &change)
            if not is_part(&change):
                status = self.settler.join_state(body)
        return status


cdef bint _needs_pieces(list states, size_t more_bytes) except -1:
    """Whether these states are logged in pieces. A frame is built in memory."""
    return sum(map(len, states)) + more_bytes > FRAME_STATES_BYTES or Spool in map(type, states)


cdef bytes _blank_void(Keyspace keys, Batch envelope):
    """The valid body of a batch with its void writes blank; None if its spans have none."""
    cdef Reader r = reader_of(envelope.content)
    cdef Buffer body, group
    cdef Bounds span
    for span in envelope.bounds[: envelope.span_count]:
        if keys.void_writes.overlaps(span.origin, span.after, span.upto):
            break
    else:
        return None
    buffer_init(&body)
    buffer_init(&group)
    try:
        while reader_left(&r):
            group.size = 0
            if keys.void_writes.put_blanked(keys.placement, get_slice(&r), &group) or put_slice(
                &body, buffer_slice(&group)
            ):
                raise MemoryError("out of memory for a batch")
        return slice_bytes(buffer_slice(&body))
    finally:
        buffer_free(&body)
        buffer_free(&group)


cdef bint _follows_in_group(Keyspace keys, Slice body, const Change* change) noexcept nogil:
    """Whether the key's previous change is among the first of the group, and will be merged before this one."""
    cdef Reader group = reader_of(body)
    cdef Change earlier
    cdef int _i
    if is_edit(change) or vector_covers(&keys.applied, change.dot.origin, change.previous):
        return False
    for _i in range(SEARCHED_CHANGES_MAX):
        change_parse(get_slice(&group), &earlier)
        if earlier.body.data == change.body.data:
            break
        if earlier.dot.timestamp == change.previous:
            return slice_equal(earlier.key, change.key)
    return False


cdef object _live_write(const Head* head):
    """The dot of the register's value; None if it has none."""
    return <object>head.dot if head.has_register and not head.tombstone else None


cdef object _write_after(const Change* change, const Head* stored, before):
    """`_live_write` after a change of a group, from the one `before` it. None also if a stored write may win."""
    cdef Reader r = reader_of(change.parts)
    cdef Part part
    while part_next(&r, &part) == 1:
        if part.tag == PART_EDIT or part.tag == PART_REGISTER:
            no_base = part.tag == PART_REGISTER and part.flags  # a tombstone, or a fold, which may lose
            before = None if no_base or dot_compare(stored.dot, change.dot) > 0 else <object>change.dot
    return before


cdef bint _is_filled(Keyspace keys, bytes entry_key) except -1:
    cdef Slice key = bytes_slice(entry_key)
    keys.errors.check(keys.load(key.data[0], slice_of(key.data + 1, key.size - 1)))
    return keys.background() != &keys.nothing


cdef dict _transactions_beyond(Keyspace keys, Slice body, list vectors):
    """The positions of these vectors that the store lacks even after it has applied a group."""
    cdef Reader group = reader_of(body)
    cdef Change change
    if not vectors:
        return {}
    wanted = {}
    for each in vectors:
        wanted = merge(wanted, each)
    reached = vector_dict(&keys.applied)
    while reader_left(&group):
        change_parse(get_slice(&group), &change)
        reached[change.dot.origin] = max(reached.get(change.dot.origin, 0), change.dot.timestamp)
    return {origin: timestamp for origin, timestamp in wanted.items() if reached.get(origin, 0) < timestamp}


cdef dict _origins_by_key(Slice body):
    """The keys of a group, in order, each with the origin of its changes."""
    cdef Reader group = reader_of(body)
    cdef Change change
    keys = {}
    while reader_left(&group):
        change_parse(get_slice(&group), &change)
        if not is_state(&change):
            keys[slice_bytes(change.key)] = change.dot.origin
    return keys


cdef bytes _keep_offered_states(Staging staging, Slice body):
    """A group without the states that a replica has pulled for it. They are kept, as if this store had pulled them."""
    cdef Reader group = reader_of(body)
    cdef Change change
    origins, changes = _origins_by_key(body), []
    while reader_left(&group):
        change_parse(get_slice(&group), &change)
        if not is_state(&change):
            changes.append(slice_bytes(change.body))
        elif (key := slice_bytes(change.key)) in origins and staging.kept_for(key, origins[key]) is None:
            staging.keep(key, slice_bytes(change.body))
    return as_body(changes)


def _settled_by(envelope):
    """The horizon that a claim settles keys by, and in which partitions; None: in all."""
    if envelope.kind == BATCH_SELECTED_CLAIM:
        scope, horizon = decode_scope(envelope.body)
        return horizon, scope
    return decode_horizon(envelope.body), None


def _lacks_states(Staging staging, Batch claim):
    """Whether a claim rests on states that have not been joined."""
    resync, count = claim.resync, claim.count
    received = staging.resync.get(resync, ())
    # Negative entries are refusals of a fence. Under a horizon, a key without its state would count as deleted.
    if -2 in received or (-1 in received and _settled_by(claim)[0]):
        return True
    return staging.parts.waits(resync) or count > len(received) or not all(index in received for index in range(count))
