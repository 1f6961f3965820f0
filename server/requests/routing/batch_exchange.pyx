"""Sending batches of forwarded commands, and matching replies to them."""

cimport cython
from libc.stdint cimport int64_t, uint64_t
from libc.string cimport memcmp, memmove, memset

from cpython.bytes cimport PyBytes_FromStringAndSize

from everwrite.server.commands.resp.resp cimport REPLY_BYTES_MAX, Parsed, ReplyScan, reply_scan
from everwrite.server.requests.connections.client cimport session_retire
from everwrite.server.requests.connections.connection cimport (
    BATCH_ACCEPTED, BATCH_NOT_SERVED, BATCH_REPLIES_FULL, BATCH_REPLY_WITHHELD, BATCH_WOULD_DEFER, BYPASS_NONE,
    FLAG_BOUNDED, FLAG_CALL, FLAG_PACED, FLAG_RECORD_READS, FLAG_RELAY, Connection, ServedBatch, Slot, monotonic_ns,
)
from everwrite.server.requests.connections.context cimport raise_token
from everwrite.server.requests.connections.slots cimport answer, deliver, prefetch_slot
from everwrite.server.requests.connections.virtual_connections cimport next_replies, open_virtual
from everwrite.server.requests.routing.batches cimport (
    BATCH_OPEN, BATCH_SENT, LANE_PACED, LANE_UNRECORDED, Batch, batch_find, batch_unlink,
)
from everwrite.server.requests.routing.forward_queue cimport MEMBER_GONE, NO_MEMORY, ForwardQueue
from everwrite.server.requests.routing.levels cimport FLAG_UNORDERED
from everwrite.server.requests.routing.pacing cimport Pacing
from everwrite.server.requests.routing.peer_replies cimport (
    OUTCOME_DEPOSED, OUTCOME_NOT_RUN, OUTCOME_READ_TIMEOUT, OUTCOME_UNROUTED, has_marker, outcome_of,
)
from everwrite.server.requests.routing.quorums cimport LEVEL_LOCAL_QUORUM
from everwrite.server.requests.routing.routes cimport FIRST_AWAY, member_bit
from everwrite.server.requests.routing.shared_batches cimport MARK, MARK_BYTES, SharedBatches, list_clients
from everwrite.server.requests.routing.waves cimport GATHER_NS, Waves
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport Slice, buffer_slice, load_u32, put_bytes, slice_of

from everwrite.errors import ProtocolError
from everwrite.server.replication.protocol.wire.request_flags import REPLIES_FULL, REPLY_WITHHELD, WOULD_DEFER

cdef enum:
    PAIR_BYTES = 4                      # of the header of an array of two
    GATHER_COMMANDS = 256               # a batch of this many writes is not held back
    SLOTS_AHEAD = 4                     # prefetch distance
    # Between two batches to a node of another region: the least time, what each command in flight adds, the most.
    AWAY_GAP_NS = 2_000_000
    AWAY_COMMAND_NS = 8000
    AWAY_GAP_NS_MAX = 10_000_000

cdef dict _REFUSALS = {
    BATCH_ACCEPTED: "",
    BATCH_NOT_SERVED: "this node does not serve the key",
    BATCH_WOULD_DEFER: WOULD_DEFER,
    BATCH_REPLIES_FULL: REPLIES_FULL,
    BATCH_REPLY_WITHHELD: REPLY_WITHHELD,
}
cdef dict _REFUSAL_CODES = {text: code for code, text in _REFUSALS.items()}


cdef inline bint _was_not_run(Slice reply) noexcept nogil:
    """Whether a reply says that the command did not start, which tells nothing of an earlier attempt."""
    return outcome_of(reply) in (OUTCOME_UNROUTED, OUTCOME_READ_TIMEOUT, OUTCOME_NOT_RUN)


cdef inline bint _belongs_to_sender(const Slot* slot, Slice reply) noexcept nogil:
    """Whether a home has stopped a script at a regional key (traces.py), and no later command would overtake it."""
    if reply.data[0] != b"-" or slot.next != NULL or slot.flags & FLAG_UNORDERED:
        return False
    return has_marker(reply, b"-CROSSSLOT a script at its home")


cdef inline bint _was_deposed(Slice reply, bint follows) noexcept nogil:
    """Whether a reply is the error of a deposed leader for a write, or for a read that `follows` such a write."""
    cdef int outcome = outcome_of(reply)
    return outcome == OUTCOME_DEPOSED or (follows and outcome == OUTCOME_READ_TIMEOUT)


cdef inline bint _may_grow(const Batch* batch) noexcept nogil:
    """Whether a batch is worth holding back for more commands. Reads, calls and returned commands never wait."""
    return not (batch.reads or batch.lane or batch.flags & FLAG_CALL) and 0 <= batch.member < FIRST_AWAY and (
        batch.count < GATHER_COMMANDS
    )


cdef bint _has_unanswered(const Batch* batch) noexcept nogil:
    cdef size_t i
    for i in range(batch.count):
        if batch.slots[i] != NULL:
            return True
    return False


cdef inline int64_t _held_until(const Batch* batch) noexcept nogil:
    """When a batch leaves at the latest: it must keep most of its commands' time."""
    return batch.opened_ns + min(<int64_t>GATHER_NS, (batch.deadline_ns - batch.opened_ns) // 4)


cdef bint _renew_deadlines(Batch* batch, int64_t now, int64_t timeout_ns) noexcept nogil:
    """Give commands that have waited for their home the time to commit. False: the batch has others."""
    cdef size_t i
    for i in range(batch.count):
        if batch.slots[i] == NULL or not (batch.slots[i].homed and batch.slots[i].patient):
            return False
        if batch.slots[i].latest_ns <= now:
            return False
    batch.deadline_ns = now + timeout_ns
    for i in range(batch.count):
        batch.slots[i].deadline_ns = batch.deadline_ns
    return True


@cython.final
cdef class BatchExchange:
    """Sends the batches of a `ForwardQueue`, and delivers their replies."""

    def __cinit__(self, ForwardQueue queue, SharedBatches shared, peers):
        self.shared = shared
        self.peers = peers
        self.queue = queue
        self.connections = queue.connections
        self.leaders = queue.leaders
        self.routes = queue.routes
        self.caching = queue.caching
        self.pacing = Pacing(queue)
        self.waves = Waves()
        self.tenures = {}

    cdef int send(self) except -1:
        cdef Batch* batch
        cdef size_t departed = 0
        cdef int64_t now, due
        cdef bint held, remote = False
        self._hand_out()
        now, self.due_ns = monotonic_ns(), 0
        self.pacing.release(now)
        self.queue.gathered_writes = False
        held = self._wave_holds(now)
        # What comes back at once, from a member that is gone, is sent elsewhere too.
        batch = self.queue.batches
        while batch != NULL:
            if batch.state != BATCH_OPEN:
                batch = batch.next
            elif batch.member >= FIRST_AWAY and now < (due := self._next_departure(batch)):
                self.due_ns = min(self.due_ns, due) if self.due_ns else due
                batch = batch.next
            elif _may_grow(batch) and now < _held_until(batch) and (held or self._follows_writes(batch, now)):
                due = min(_held_until(batch), self.waves.until_ns) if held else _held_until(batch)
                self.due_ns = min(self.due_ns, due) if self.due_ns else due
                batch = batch.next
            else:
                departed += _may_grow(batch)
                remote |= _may_grow(batch) and batch.member > 0
                self._send(batch, now)
                batch = self.queue.batches
        if self.connections.served.size:
            self.connections.wake_up()  # a batch has ended at once, and a virtual connection has its replies
        if departed and not held and self.routes.quorums.sharded:
            self.waves.depart(now, departed, self.connections.slots_waiting if remote else 0)
        return 0

    cdef int _hand_out(self) except -1:
        """Pass the replies of virtual connections to the senders of their batches."""
        while True:
            if (found := next_replies(self.connections)) is not None:
                connection_id, loops, token, replies, more, refusal, wrote_at = found
                if self.shared.take(connection_id, replies, more, refusal):
                    continue
            elif (found := self.shared.next_answer()) is not None:
                (loops, token, replies, more), refusal, wrote_at = found, BATCH_ACCEPTED, 0
            else:
                return 0
            if loops:
                self.answered(token, replies, more, _REFUSALS[refusal])
            else:
                self.peers.on_served(token, replies, more, _REFUSALS[refusal], wrote_at)

    cdef bint _wave_holds(self, int64_t now) noexcept:
        cdef const Batch* batch = self.queue.batches
        cdef size_t unanswered = 0
        if self.waves.until_ns == 0:
            return False
        while batch != NULL:
            unanswered += batch.state == BATCH_SENT and batch.sent_ns == self.waves.began_ns and _may_grow(batch)
            batch = batch.next
        return self.waves.holds(now, unanswered)

    cdef bint _follows_writes(self, const Batch* batch, int64_t now) noexcept nogil:
        """Whether the target has yet to answer earlier writes.

        It replicates one batch at a time, so it would make these wait anyway.
        """
        cdef const Batch* before = self.queue.batches
        while before != NULL and batch.member:
            if (
                before.state == BATCH_SENT and before.member == batch.member and before.writes
                and before.level == batch.level and 0 < now - before.sent_ns < GATHER_NS
                and not before.flags & FLAG_CALL and before.lane != LANE_UNRECORDED
            ):
                return True
            before = before.next
        return False

    cdef int64_t _next_departure(self, const Batch* batch) noexcept nogil:
        """When a batch may leave for another region. Each costs both regions some requests, whatever its size."""
        cdef const Batch* before = self.queue.batches
        cdef int64_t sent_ns = 0, gap_ns = AWAY_GAP_NS
        while before != NULL:
            if before.state == BATCH_SENT and before.member == batch.member and before.sent_ns <= batch.opened_ns:
                sent_ns = max(sent_ns, before.sent_ns)
                gap_ns += before.count * AWAY_COMMAND_NS
            before = before.next
        return sent_ns + min(gap_ns, <int64_t>AWAY_GAP_NS_MAX) if sent_ns else 0

    cdef int _send(self, Batch* batch, int64_t now) except -1:
        cdef int64_t left = batch.deadline_ns - monotonic_ns()
        cdef int flags = batch.flags & ~FLAG_RELAY | (FLAG_PACED if batch.lane == LANE_PACED else 0)
        cdef Connection* c
        cdef ServedBatch served
        if left <= 0:
            self.queue.expire_batch(batch, monotonic_ns())
            batch_unlink(&self.queue.batches, batch)
            self.queue.requeue(batch, False, False)
            return 0
        batch.state = BATCH_SENT
        batch.sent_ns = now
        if batch.member >= FIRST_AWAY:
            return self._send_away(batch, flags)
        if left < self.queue.levels.timeout_ns // 2 and _renew_deadlines(batch, now, self.queue.levels.timeout_ns):
            left = batch.deadline_ns - now
        # The target gives up first: it can say more than that it hasn't answered.
        left = left - left // 10 if left > 1_000_000 else 1_000_000
        self.queue.counters.batches += 1
        if flags & FLAG_CALL and batch.member != MEMBER_GONE:
            c = batch.slots[0].connection
            if not self.peers.send_call(batch.number, batch.member, c.batch.token if c != NULL else 0):
                self.answered(batch.number, b"-ERR the call was cancelled\r\n", False, "")
            return 0
        text = PyBytes_FromStringAndSize(<const char*>batch.text.data, batch.text.size)
        if batch.member == 0:
            memset(&served, 0, sizeof(served))
            served.token, served.flags, served.loops = batch.number, flags | FLAG_BOUNDED, True
            served.timeout_ns, served.expires_ns = left, monotonic_ns() + left
            c = open_virtual(
                self.connections, &served, batch.level, batch.protocol, BYPASS_NONE, buffer_slice(&batch.text)
            )
            if c == NULL:
                batch_unlink(&self.queue.batches, batch)
                self.queue.refuse(batch, NO_MEMORY)
            else:
                self.shared.add(c, text, list_clients(batch))
            return 0
        if batch.member == MEMBER_GONE:
            self.lost(batch.number, False)
            return 0
        # What was relayed to this node is not relayed again.
        if self.leaders.relays >> batch.member & 1 and self.leaders.governs(batch.level, flags):
            flags |= FLAG_RELAY & ~batch.flags
        if (
            batch.writes and batch.level == LEVEL_LOCAL_QUORUM and self.leaders.governs(batch.level, flags)
            and not (flags & FLAG_RELAY or batch.lane == LANE_UNRECORDED)
        ):
            batch.origin, batch.tenure = self.tenures.get(batch.member, (0, 0))
        if batch.tenure and batch.overtakes:
            flags |= FLAG_RECORD_READS
        self.peers.send_batch(
            batch.number, batch.member, batch.level, batch.protocol, left, batch.count, text, flags, batch.tenure,
            list_clients(batch),
        )
        return 0

    cdef int _send_away(self, Batch* batch, int flags) except -1:
        cdef int64_t latest_ns = batch.slots[0].latest_ns
        cdef size_t i
        for i in range(batch.count):
            latest_ns = min(latest_ns, batch.slots[i].latest_ns)
        self.queue.counters.batches += 1
        self.peers.send_batch(
            batch.number, batch.member, batch.level, batch.protocol, latest_ns - batch.sent_ns, batch.count,
            PyBytes_FromStringAndSize(<const char*>batch.text.data, batch.text.size), flags | FLAG_RECORD_READS,
            batch.lane != LANE_UNRECORDED,
        )
        return 0

    def commands_of(self, uint64_t number):
        """(index, keys, whether it writes) of the commands of a batch that was sent, which lack their replies."""
        cdef Batch* batch = batch_find(self.queue.batches, number)
        cdef size_t i
        found = []
        for i in range(batch.count if batch != NULL else 0):
            if batch.slots[i] != NULL:
                found.append((i, self.queue.keys_of(batch, batch.slots[i]), batch.slots[i].writes))
        return found

    def abandoned_in(self, uint64_t number):
        """The indexes of the commands of a batch that was sent, whose clients have left."""
        cdef Batch* batch = batch_find(self.queue.batches, number)
        cdef size_t i
        if batch == NULL:
            return {0}
        return {i for i in range(batch.count) if batch.slots[i] == NULL or self.queue.is_abandoned(batch.slots[i])}

    def answered(self, uint64_t number, bytes replies not None, bint more, str refused):
        """Take replies to a batch; see `ForwardedBatches.forwarded`."""
        cdef Batch* batch = batch_find(self.queue.batches, number)
        cdef Slice received = bytes_slice(replies)
        cdef int status
        if batch == NULL:
            return
        with nogil:
            status = self._take_replies(batch, received)
        if status == 0 and more:
            self.queue.account(batch)
            if batch.orphaned:
                self.peers.on_orphaned()
            return
        if batch.lane == LANE_PACED:
            self.pacing.scan_ns = 0
        if batch.replies.size:
            status = -1
        if status == 0 and refused:
            self._take_returned(batch, batch.count, _REFUSAL_CODES.get(refused, BATCH_NOT_SERVED))
        if status == 0 and batch.orphaned:
            self.peers.on_orphaned()
            return
        if _has_unanswered(batch):
            status = -1
        batch_unlink(&self.queue.batches, batch)
        with nogil:
            # What it has not refused may have been run.
            self.queue.requeue(batch, status != 0, False)
        if status != 0:
            raise ProtocolError("the replies to forwarded commands aren't whole replies, one for each command")

    def lost(self, uint64_t number, bint sent):
        """The batch `number` gets no answer (any more). `sent`: its commands may have been run."""
        cdef Batch* batch = batch_find(self.queue.batches, number)
        if batch == NULL:
            return
        if sent and batch.tenure:
            batch.orphaned = True
            self.peers.on_orphaned()
            return
        batch_unlink(&self.queue.batches, batch)
        with nogil:
            self.queue.requeue(batch, sent, True)

    def unanswered(self):
        """The recorded batches that are under way; see `ForwardedBatches.unanswered`."""
        cdef Batch* batch = self.queue.batches
        cdef size_t i
        found = []
        while batch != NULL:
            if batch.state == BATCH_SENT and batch.tenure:
                commands = [
                    (i, self.queue.partition_mask(batch, batch.slots[i]), batch.slots[i].writes)
                    for i in range(batch.count) if batch.slots[i] != NULL and not batch.slots[i].returned
                ]
                age = (monotonic_ns() - batch.sent_ns) / 1e9
                found.append((batch.number, batch.origin, batch.tenure, age, batch.orphaned, commands))
            batch = batch.next
        return found

    def resolve(self, uint64_t number, dict replies not None, bint complete):
        """End a batch without its target; see `ForwardedBatches.resolve`."""
        cdef Batch* batch = batch_find(self.queue.batches, number)
        cdef ReplyScan scan
        cdef Slice reply
        if batch == NULL:
            return
        # A read that failed or went to a resolver has no record.
        self.queue.note_overtaken(batch, max(replies, default=-1) + 1)
        for index in sorted(replies):
            reply = bytes_slice(replies[index])
            memset(&scan, 0, sizeof(scan))
            if (
                0 <= index < batch.count and reply_scan(&scan, reply.data, reply.size) == Parsed.PARSE_COMMAND
                and scan.at == reply.size and self._take_reply(batch, index, reply)
            ):
                self.queue.counters.recovered += 1
            else:
                complete = False
        batch_unlink(&self.queue.batches, batch)
        self.queue.requeue(batch, not complete, False)

    cdef int _take_replies(self, Batch* batch, Slice replies) noexcept nogil:
        """Give the whole replies that have come to their slots. Negative: these are no replies to the batch."""
        cdef size_t at = 0, index
        cdef int status, refusal
        cdef Slice reply
        if batch.replies.size:
            if put_bytes(&batch.replies, replies.data, replies.size) < 0:
                return -1
            replies = buffer_slice(&batch.replies)
        while at < replies.size:
            if replies.data[at] == MARK:
                if replies.size - at < MARK_BYTES:
                    break
                index, refusal = load_u32(replies.data + at + 1), replies.data[at + MARK_BYTES - 1]
                if index > batch.count or (refusal and index < batch.answered):
                    return -1
                if refusal:
                    self._take_returned(batch, index, refusal)
                batch.answered = index
                at += MARK_BYTES
                continue
            if batch.answered + SLOTS_AHEAD < batch.count:
                prefetch_slot(batch.slots[batch.answered + SLOTS_AHEAD])
            status = reply_scan(&batch.scan, replies.data + at, replies.size - at)
            if status == Parsed.PARSE_MORE:
                break
            if status != Parsed.PARSE_COMMAND or batch.answered == batch.count:
                return -1
            reply = slice_of(replies.data + at, batch.scan.at)
            if batch.tenure and _was_deposed(reply, batch.orphaned):
                batch.orphaned = True
            elif not self._take_reply(batch, batch.answered, reply):
                return -1
            batch.answered += 1
            at += batch.scan.at
            memset(&batch.scan, 0, sizeof(batch.scan))
        if batch.replies.size == 0:
            return put_bytes(&batch.replies, replies.data + at, replies.size - at)
        if at:
            memmove(batch.replies.data, batch.replies.data + at, batch.replies.size - at)
            batch.replies.size -= at
        return -1 if batch.replies.size > REPLY_BYTES_MAX else 0

    cdef void _take_returned(self, Batch* batch, size_t end, int refusal) noexcept nogil:
        """Send the commands slots[answered:end] again, which the target has not run. `refusal`: a BatchRefusal."""
        cdef Slot* slot
        cdef size_t i
        self.queue.counters.refused += refusal not in (BATCH_REPLIES_FULL, BATCH_REPLY_WITHHELD)
        if not batch.orphaned and refusal in (BATCH_REPLIES_FULL, BATCH_REPLY_WITHHELD, BATCH_WOULD_DEFER):
            self.pacing.resume(batch, end, refusal)
            return
        for i in range(batch.answered, end):
            slot = batch.slots[i]
            if slot != NULL and batch.orphaned:
                slot.returned = True    # it must not overtake its client's writes whose outcome is unknown
            elif slot != NULL:
                batch.slots[i] = NULL
                slot.tried |= member_bit(batch.member)
                self.queue.route_again(batch, slot)

    cdef bint _take_reply(self, Batch* batch, size_t index, Slice reply) noexcept nogil:
        """Give a whole reply to its slot. False: it is malformed."""
        cdef Slot* slot = batch.slots[index]
        batch.slots[index] = NULL
        if slot != NULL and slot.in_doubt and _was_not_run(reply):
            slot.tried |= member_bit(batch.member)
            self.queue.route_again(batch, slot)
        elif slot != NULL and batch.member >= FIRST_AWAY and _belongs_to_sender(slot, reply):
            slot.flags, slot.homed = slot.flags | FLAG_UNORDERED, False
            slot.deadline_ns = max(slot.deadline_ns, min(slot.latest_ns, monotonic_ns() + self.queue.levels.timeout_ns))
            self.queue.route_again(batch, slot)
        elif slot != NULL:
            if slot.lease or (slot.writes and self.caching.active):
                self.caching.answered(batch, slot, reply)
            if not slot.in_session or reply.data[0] == b"-":
                deliver(self.connections, slot, reply.data, reply.size)
            elif not self._take_session_reply(batch, slot, reply):
                batch.slots[index] = slot
                return False
        return True

    cdef bint _take_session_reply(self, Batch* batch, Slot* slot, Slice reply) noexcept nogil:
        """Deliver the reply to a command of a session, as context.pxd describes it. False: it is malformed."""
        cdef ReplyScan scan
        cdef size_t vector
        if slot.connection == NULL:
            answer(self.connections, slot, b"")
            return True
        if reply.data[0] == b":":
            self.queue.take_back(slot, batch.text.data + slot.start, True)
            return True
        memset(&scan, 0, sizeof(scan))
        if reply.size < PAIR_BYTES or memcmp(reply.data, b"*2\r\n", PAIR_BYTES) != 0:
            return False
        reply_scan(&scan, reply.data + PAIR_BYTES, reply.size - PAIR_BYTES)
        vector = PAIR_BYTES + scan.at
        while reply.data[vector] != b"\n":
            vector += 1
        if vector + 3 > reply.size or not raise_token(
            slot.connection, reply.data + vector + 1, reply.size - vector - 3
        ):
            return False
        session_retire(&slot.connection.session.seen, &self.connections.retired)
        deliver(self.connections, slot, reply.data + PAIR_BYTES, scan.at)
        return True
