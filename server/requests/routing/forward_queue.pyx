"""Batching, retries and deadlines of forwarded commands."""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.server.commands.resp.dispatch cimport Command, KeyWalk, keys_begin, keys_next
from everwrite.server.commands.resp.resp cimport Parsed, Parser, parser_free, parser_init, parser_next, parser_restart
from everwrite.server.requests.connections.buffer_budget cimport budget_charge
from everwrite.server.requests.connections.client cimport session_note_away, session_note_targets
from everwrite.server.requests.connections.connection cimport (
    AWAITS_ATTEMPT, FLAG_CALL, FLAG_CONTEXT, FLAG_FOLLOWS, Connection, Slot, input_prepend, monotonic_ns,
)
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.connections.context cimport carries_contexts, put_command, strip_context
from everwrite.server.requests.connections.databases cimport ALREADY_STORED, stored_command
from everwrite.server.requests.connections.pending cimport pending_retry
from everwrite.server.requests.connections.slots cimport answer, flush_waiting, slots_leave
from everwrite.server.requests.connections.tls cimport peer_closed
from everwrite.server.requests.routing.batches cimport (
    BATCH_OPEN, BATCH_PARKED, BATCH_SENT, Batch, batch_add, batch_bytes, batch_for, batch_free, batch_unlink,
)
from everwrite.server.requests.routing.blocking cimport attempt_deadline
from everwrite.server.requests.routing.caching cimport Caching
from everwrite.server.requests.routing.levels cimport Levels, is_data_command
from everwrite.server.requests.routing.peer_replies cimport GONE, UNSERVED
from everwrite.server.requests.routing.quorum_reads cimport REFUSAL_BYTES, REFUSAL_UNAVAILABLE, QuorumReads
from everwrite.server.requests.routing.quorums cimport LEVEL_ALL
from everwrite.server.requests.routing.routes cimport (
    FIRST_AWAY, TARGET_GONE, TARGET_HERE, TARGET_LATER, TARGET_NO_QUORUM, TARGET_SPLIT, Routes, member_bit,
)
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Slice, buffer_free, buffer_init, buffer_slice, slice_of

cdef enum:
    RETRY_NS = 20_000_000               # until what nobody would run is tried again
    HOME_PATIENCE = 6                   # request timeouts; by default they outlast a failover

cdef const char* SCATTERED = (
    b"-UNAVAILABLE the command's keys are being moved to different nodes; nothing was done: try again "
    b"(required 1, alive 0)\r\n"
)
cdef const char* READ_EXPIRED = (
    b"-READTIMEOUT the node that serves the key didn't do so in time; nothing was done: try again "
    b"(received 0, required 1)\r\n"
)
cdef const char* READ_OVERTAKEN = (
    b"-READTIMEOUT the node that serves the key was lost, and what follows in the pipeline may have changed the "
    b"key: try again (received 0, required 1)\r\n"
)
cdef const char* WRITE_EXPIRED = (
    b"-WRITETIMEOUT the node that serves the key was sent this write and didn't answer in time: whether it was "
    b"done is unknown (received 0, required 1)\r\n"
)
cdef const char* WRITE_UNKNOWN = (
    b"-WRITETIMEOUT the node that serves the key was lost after it was sent this write: whether it was done is "
    b"unknown (received 0, required 1)\r\n"
)
NO_MEMORY = b"-OOM out of memory; the command was not run\r\n"


cdef bint _has_outlasted_stall(Levels levels, const Batch* batch) noexcept nogil:
    """Whether a node of this region has had a batch for as long as a busy leader may stay."""
    if batch.state != BATCH_SENT or batch.member >= FIRST_AWAY or levels.watchdog.limit_ns == 0:
        return False
    return monotonic_ns() - batch.sent_ns >= max(levels.watchdog.limit_ns, levels.timeout_ns)


cdef uint64_t _moved_mask(list moved, uint64_t members) except? 0:
    cdef uint64_t found = 0
    for before, after in enumerate(moved):
        if after >= 0 and members >> <int>before & 1:
            found |= <uint64_t>1 << <int>after
    return found


# `__dealloc__` needs the connections.
@cython.no_gc_clear
@cython.final
cdef class ForwardQueue:
    """The batches of forwarded commands that have no reply yet."""

    def __cinit__(self, Connections connections, Levels levels, Routes routes, QuorumReads reads, Caching caching):
        self.connections = connections
        self.levels = levels
        self.leaders = routes.leaders
        self.routes = routes
        self.reads = reads
        self.caching = caching
        buffer_init(&self.unwrapped)
        parser_init(&self.rereader)

    def __dealloc__(self):
        cdef Connection* c = self.connections.first
        cdef Batch* batch
        while c != NULL:
            slots_leave(c)
            c = c.lists.next
        while self.batches != NULL:
            batch = self.batches
            self.batches = batch.next
            self._free_batch(batch)
        parser_free(&self.rereader)
        buffer_free(&self.unwrapped)

    cdef bint enter(self, Slot* slot, const uint8_t* text, size_t size, int member) noexcept nogil:
        """Put a command and its slot into the batch of a member; negative: park it. False: out of memory."""
        cdef Batch* batch = batch_for(&self.batches, slot, member, size)
        if batch == NULL or not batch_add(batch, slot, text, size):
            return False
        self.gathered_writes |= slot.writes
        if member < 0 and not self.retry_ns:
            self.retry_ns = monotonic_ns() + RETRY_NS
        if slot.writes and slot.connection != NULL and member >= FIRST_AWAY:
            session_note_away(slot.connection, member)
        elif slot.writes and slot.connection != NULL and member >= 0:
            session_note_targets(slot.connection, slot.connection.session.wrote_at | <uint64_t>1 << member)
        self.account(batch)
        return True

    cdef void account(self, Batch* batch) noexcept nogil:
        budget_charge(&self.connections.budget, &batch.share, batch_bytes(batch))

    cdef void _free_batch(self, Batch* batch) noexcept nogil:
        budget_charge(&self.connections.budget, &batch.share, 0)
        batch_free(batch)

    cdef void refuse(self, Batch* batch, const char* text) noexcept nogil:
        """Answer all of an unlinked batch that was sent to nobody, and free it."""
        cdef Slot* slot
        cdef size_t i
        for i in range(batch.count):
            slot = batch.slots[i]
            if slot != NULL:
                batch.slots[i] = NULL
                answer(self.connections, slot, text)
        self._free_batch(batch)

    cdef void note_home(self, Slot* slot, const Command* command, const Parser* p) noexcept nogil:
        cdef int64_t latest_ns = slot.deadline_ns + (HOME_PATIENCE - 1) * self.levels.timeout_ns
        if slot.homed or not self.routes.homed:
            return
        slot.homed = True
        if slot.connection.pending.awaits == AWAITS_ATTEMPT:
            latest_ns = attempt_deadline(slot.connection, command, p, latest_ns)
        slot.latest_ns = max(slot.deadline_ns, latest_ns if slot.patient else 0)

    cdef bint is_abandoned(self, const Slot* slot) noexcept nogil:
        cdef Connection* c = slot.connection
        if c == NULL or not slot.homed or c.socket.source.descriptor < 0:
            return c == NULL
        # A client may close right behind its write. One that closes after a request timeout has given up on it.
        cdef int64_t timeout_at_ns = slot.latest_ns - (HOME_PATIENCE - 1) * self.levels.timeout_ns
        if (c.pending.awaits == AWAITS_ATTEMPT or (slot.patient and monotonic_ns() > timeout_at_ns)) and peer_closed(c):
            self.connections.drop(c)
            return True
        return False

    cdef list keys_of(self, const Batch* batch, const Slot* slot):
        cdef size_t consumed = 0
        cdef const Command* command
        cdef KeyWalk walk
        cdef list keys = []
        try:
            parser_next(&self.rereader, batch.text.data + slot.start, slot.size, &consumed)
            command = stored_command(&self.rereader, slot.flags & FLAG_CONTEXT, ALREADY_STORED, self.levels.databases)
            if is_data_command(command, &self.rereader):
                walk = keys_begin(command, self.rereader.args, self.rereader.count)
                while keys_next(&walk):
                    keys.append(slice_bytes(walk.key))
        finally:
            parser_restart(&self.rereader)
        return keys

    cdef object partition_mask(self, const Batch* batch, const Slot* slot):
        cdef object mask = 0
        if slot.partition >= 0:
            return 1 << <object>slot.partition
        for key in self.keys_of(batch, slot):
            mask |= 1 << <object>self.routes.quorums.ring_partition(bytes_slice(key))
        return mask or 1

    cdef int expire(self, int64_t now) except -1:
        cdef Batch* batch = self.batches
        while batch != NULL:
            if self.expire_batch(batch, now) and batch.state == BATCH_OPEN:
                # Its text still has the expired commands, which were answered as not run.
                batch_unlink(&self.batches, batch)
                self.requeue(batch, False, False)
                batch = self.batches
            else:
                batch = batch.next
        if self.retry_ns and self.retry_ns <= now:
            self._retry_parked()
        if self.connections.slots_waiting:
            flush_waiting(self.connections)
        return 0

    cdef void reroute(self) noexcept nogil:
        self._move_reads()
        self._retry_parked()

    cdef size_t _mark_writes(self, const Batch* batch, size_t first) noexcept nogil:
        """Mark the partitions that a connection's commands from slots[first] on still write. Returns where they end."""
        cdef const Connection* c = batch.slots[first].connection
        cdef const Slot* slot
        cdef size_t i = first
        self._clear_marks()
        while i < batch.count:
            slot = batch.slots[i]
            if slot != NULL:
                if slot.connection != c:
                    break
                if slot.writes:
                    self._mark(slot)
            i += 1
        return i

    cdef void _clear_marks(self) noexcept nogil:
        self.routes.mark += 1
        self.marks_all = self.marks_some = False

    cdef void _mark(self, const Slot* slot) noexcept nogil:
        self.marks_some = True
        if slot.partition >= 0 and <size_t>slot.partition < self.routes.partitions:
            self.routes.marks[slot.partition] = self.routes.mark
        else:
            self.marks_all = True

    cdef bint _is_marked(self, const Slot* slot) noexcept nogil:
        if slot.partition < 0 or <size_t>slot.partition >= self.routes.partitions:
            return self.marks_some
        return self.marks_all or self.routes.marks[slot.partition] == self.routes.mark

    cdef void note_overtaken(self, Batch* batch, size_t attempted) noexcept nogil:
        """Mark the reads before a write among the first `attempted` commands: they must not be run behind it."""
        cdef const Connection* c = NULL
        cdef Slot* slot
        cdef size_t i = min(attempted, batch.count)
        while i:
            i -= 1
            slot = batch.slots[i]
            if slot == NULL:
                continue
            if slot.connection != c:
                c = slot.connection
                self._clear_marks()
            if not slot.writes:
                slot.overtaken |= self._is_marked(slot)
            else:
                self._mark(slot)

    cdef void requeue(self, Batch* batch, bint sent, bint elsewhere) noexcept nogil:
        """Find another place for the commands of a batch that have no reply, and free it.

        `sent`: they may have been run, so that writes aren't sent again. `elsewhere`: not to the same member.
        """
        cdef Slot* slot
        cdef size_t i
        if sent:
            self.note_overtaken(batch, batch.count)
        for i in range(batch.count):
            slot = batch.slots[i]
            if slot == NULL:
                continue
            batch.slots[i] = NULL
            if sent and self._can_repeat(slot):
                # The quorum read at ALL finds the record of the first attempt, wherever that was applied.
                slot.in_doubt = True
                slot.level = LEVEL_ALL
            elif sent and slot.writes:
                self.counters.unknown += 1
                if self.caching.active:
                    self.caching.answered(batch, slot, slice_of(NULL, 0))
                answer(self.connections, slot, WRITE_UNKNOWN)
                continue
            if slot.overtaken:
                answer(self.connections, slot, READ_OVERTAKEN)
                continue
            if elsewhere:
                slot.tried |= member_bit(batch.member)
            self.route_again(batch, slot)
        self._free_batch(batch)

    cdef bint _can_repeat(self, const Slot* slot) noexcept nogil:
        """Whether a write that may have been applied can be sent again: it has a request id, and is not pipelined."""
        return (
            slot.once and self.leaders.governs(slot.level, slot.flags) and slot.connection != NULL
            and slot.connection.run.first == slot == slot.connection.run.last and not slot.in_session
        )

    cdef void route_again(self, Batch* batch, Slot* slot) noexcept nogil:
        cdef const uint8_t* text = batch.text.data + slot.start
        cdef size_t consumed = 0
        cdef char refusal[REFUSAL_BYTES]
        cdef const Command* command
        cdef int target, flags = slot.flags | (FLAG_FOLLOWS if slot.homed else 0)
        if self.is_abandoned(slot):
            answer(self.connections, slot, b"")
            return
        if _has_outlasted_stall(self.levels, batch):
            # It may be the command that has stalled its leader, and would stall the successor too.
            self.counters.expired += 1
            answer(self.connections, slot, WRITE_EXPIRED if slot.writes else READ_EXPIRED)
            return
        parser_next(&self.rereader, text, slot.size, &consumed)
        command = stored_command(&self.rereader, slot.flags & FLAG_CONTEXT, ALREADY_STORED, self.levels.databases)
        self.leaders.check()
        target = self.routes.route(command, &self.rereader, slot.level, flags, slot.tried)
        self.note_home(slot, command, &self.rereader)
        if command.routed and slot.patient and self.reads.outwaits_resync(slot.connection):
            slot.deadline_ns = max(slot.deadline_ns, monotonic_ns() + self.levels.timeout_ns)
            slot.latest_ns = max(slot.latest_ns, slot.deadline_ns)
        if target == TARGET_SPLIT and not (
            command.divisible or self.routes.crosses_sets(command, &self.rereader)
        ):
            target = TARGET_LATER   # a replica set has one leader, except during a handover
        parser_restart(&self.rereader)
        if slot.in_doubt and target < TARGET_HERE:
            target = TARGET_LATER
        if slot.flags & FLAG_CALL and target == TARGET_HERE and batch.member == 0:
            target = TARGET_LATER   # this node has just refused it
        if target == TARGET_NO_QUORUM:
            self.reads.describe(REFUSAL_UNAVAILABLE, self.routes.lack, refusal)
            answer(self.connections, slot, refusal)
            return
        if target == TARGET_SPLIT and slot.connection.run.first == slot == slot.connection.run.last:
            # It is a run of its own, so it can begin again and be divided.
            self.take_back(slot, text, False)
            return
        if target == TARGET_GONE or target == TARGET_SPLIT:
            self.counters.unreachable += 1
            answer(self.connections, slot, GONE if target == TARGET_GONE else SCATTERED)
            return
        if target == TARGET_LATER:
            slot.tried = 0
        else:
            self.counters.retried += 1
            if target == TARGET_HERE:
                target = 0
        if not self.enter(slot, text, slot.size, target):
            answer(self.connections, slot, NO_MEMORY)

    cdef void take_back(self, Slot* slot, const uint8_t* text, bint behind) noexcept nogil:
        """Put the command of a connection's only slot back into its input. `behind`: see PendingCommand."""
        cdef Connection* c = slot.connection
        cdef Slice command = slice_of(text, slot.size)
        cdef size_t consumed = 0
        cdef int failed = 0
        if slot.flags & FLAG_CONTEXT and not carries_contexts(c):
            self.unwrapped.size = 0
            failed = parser_next(&self.rereader, text, slot.size, &consumed) != Parsed.PARSE_COMMAND
            if not failed:
                strip_context(&self.rereader)
                failed = put_command(&self.unwrapped, NULL, &self.rereader)
            parser_restart(&self.rereader)
            command = buffer_slice(&self.unwrapped)
        if failed or input_prepend(c, command) < 0:
            answer(self.connections, slot, NO_MEMORY)
            return
        pending_retry(c, max(slot.deadline_ns - monotonic_ns(), 1), behind)
        answer(self.connections, slot, b"")

    cdef void _move_reads(self) noexcept nogil:
        """Send what was to be read at a member that can't be reached any more to another one; it may be long silent.

        But not what is read before or after a write of the same connection there: that one may still be run.
        """
        cdef Batch* batch = self.batches
        cdef Slot* slot
        cdef size_t i, end
        while batch != NULL:
            if batch.state == BATCH_SENT and 0 != batch.member < FIRST_AWAY and (
                batch.member == MEMBER_GONE or not self.routes.reachable >> batch.member & 1
            ):
                end = 0
                for i in range(batch.count):
                    slot = batch.slots[i]
                    if slot == NULL:
                        continue
                    if i >= end:
                        end = self._mark_writes(batch, i)
                    if not slot.writes and not self._is_marked(slot):
                        batch.slots[i] = NULL
                        self.route_again(batch, slot)
            batch = batch.next

    cdef void _retry_parked(self) noexcept nogil:
        cdef Batch* batch = self.batches
        self.retry_ns = 0
        while batch != NULL and batch.state != BATCH_PARKED:
            batch = batch.next
        if batch != NULL:
            batch_unlink(&self.batches, batch)
            self.requeue(batch, False, False)

    def renumber(self, list moved not None):
        """Let what is under way know the members by their new numbers."""
        cdef Connection* c = self.connections.first
        cdef Batch* batch = self.batches
        cdef size_t i
        while c != NULL:
            session_note_targets(c, _moved_mask(moved, c.session.wrote_at))
            c = c.lists.next
        self.routes.reachable = _moved_mask(moved, self.routes.reachable)
        while batch != NULL:
            if 0 < batch.member < FIRST_AWAY:
                batch.member = moved[batch.member] if batch.member < len(moved) else MEMBER_GONE
            for i in range(batch.count):
                if batch.slots[i] != NULL:
                    batch.slots[i].tried = _moved_mask(moved, batch.slots[i].tried)
            batch = batch.next

    cdef bint expire_batch(self, Batch* batch, int64_t now) noexcept nogil:
        """Answer the commands whose deadline has passed. Returns whether there were any."""
        cdef uint64_t before = self.counters.expired
        cdef size_t i
        cdef Slot* slot
        cdef const char* text
        if batch.state == BATCH_SENT and batch.member >= FIRST_AWAY:
            return False
        for i in range(batch.count):
            slot = batch.slots[i]
            if slot != NULL and now < self.levels.watchdog.grace_until_ns():
                slot.deadline_ns = self.levels.watchdog.deferred(slot.deadline_ns, slot.latest_ns)
            if slot != NULL and slot.deadline_ns <= now and not self._expire_homed(batch, i, now):
                batch.slots[i] = NULL
                if self.caching.active and slot.writes and batch.state == BATCH_SENT:
                    self.caching.answered(batch, slot, slice_of(NULL, 0))
                self.counters.expired += 1
                if slot.in_doubt:
                    text = WRITE_UNKNOWN
                elif batch.state != BATCH_SENT:
                    text = UNSERVED
                else:
                    text = WRITE_EXPIRED if slot.writes else READ_EXPIRED
                answer(self.connections, slot, text)
        return self.counters.expired != before

    cdef bint _expire_homed(self, Batch* batch, size_t index, int64_t now) noexcept with gil:
        """Let a command that has not run wait longer for its home, or say why it cannot. False: it is none such."""
        cdef Slot* slot = batch.slots[index]
        if not slot.homed or slot.in_doubt:
            return False
        if batch.state == BATCH_SENT:
            # A leader of this region has it, and may yet answer.
            slot.deadline_ns = slot.latest_ns
            return now < slot.deadline_ns
        error, may_pass = self.home_obstacle(self.keys_of(batch, slot))
        if may_pass and now < slot.latest_ns:
            slot.deadline_ns = min(slot.latest_ns, now + self.levels.timeout_ns)
            return True
        batch.slots[index] = NULL
        self.counters.expired += 1
        answer(self.connections, slot, <bytes?>error)
        return True
