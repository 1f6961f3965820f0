"""Commands of keys that other nodes of the region answer for; forwarding.pxd says how."""

from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memmove, memset, strlen

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE

from everwrite.server.reactor.batches cimport (
    BATCH_OPEN, BATCH_PARKED, BATCH_SENT, Batch, batch_add, batch_bytes, batch_find, batch_for, batch_free,
    batch_unlink,
)
from everwrite.server.reactor.caching cimport CACHED_BREAK, CACHED_HELD, CACHED_NOTHING, CACHED_REPLIED, Caching
from everwrite.server.reactor.connection cimport (
    Connection,
    ConnectionState,
    Slot,
    monotonic_ns,
    slots_leave,
)
from everwrite.server.reactor.quorums cimport LEVEL_ALL, PARTITION_ANY
from everwrite.server.reactor.routes cimport (
    TARGET_GONE,
    TARGET_HERE,
    TARGET_LATER,
    TARGET_SPLIT,
    route_of,
    route_of_key,
    routes_free,
    routes_set,
)
from everwrite.server.reactor.slots cimport SlottedConnections
from everwrite.server.redis.commands cimport Command, find_command
from everwrite.server.redis.resp cimport (
    REPLY_BYTES_MAX,
    Parsed,
    parser_free,
    parser_init,
    parser_next,
    parser_restart,
    reply_scan,
)
from everwrite.util.coding cimport Slice, put_bytes, slice_of

from everwrite.errors import ProtocolError

cdef enum:
    RUN_BYTES_MAX = 1 << 20
    RETRY_NS = 20_000_000               # until what nobody would run is tried again
    MEMBER_GONE = -1                    # of a batch whose member is none any more

cdef const char* GONE = (
    b"-UNAVAILABLE no node that answers for the key can be reached; nothing was done: try again "
    b"(required 1, alive 0)\r\n"
)
cdef const char* SCATTERED = (
    b"-UNAVAILABLE the command's keys are being moved to different nodes; nothing was done: try again "
    b"(required 1, alive 0)\r\n"
)
cdef const char* UNSERVED = (
    b"-UNAVAILABLE no node has taken on the key yet; nothing was done: try again (required 1, alive 0)\r\n"
)
cdef const char* READ_EXPIRED = (
    b"-READTIMEOUT the node that answers for the key didn't do so in time; nothing was done: try again "
    b"(received 0, required 1)\r\n"
)
cdef const char* READ_OVERTAKEN = (
    b"-READTIMEOUT the node that answers for the key was lost, and what follows in the pipeline may have changed the "
    b"key: try again (received 0, required 1)\r\n"
)
cdef const char* WRITE_EXPIRED = (
    b"-WRITETIMEOUT the node that answers for the key was sent this write and didn't answer in time: whether it was "
    b"done is unknown (received 0, required 1)\r\n"
)
cdef const char* WRITE_UNKNOWN = (
    b"-WRITETIMEOUT the node that answers for the key was lost after it was sent this write: whether it was done is "
    b"unknown (received 0, required 1)\r\n"
)
cdef const char* NO_MEMORY = b"-OOM out of memory; the command was not run\r\n"


cdef uint64_t _moved_mask(list moved, uint64_t members) except? 0:
    cdef uint64_t found = 0
    for before, after in enumerate(moved):
        if after >= 0 and members >> <int>before & 1:
            found |= <uint64_t>1 << <int>after
    return found


cdef class ForwardingConnections(SlottedConnections):
    """Connections whose commands run where their keys are.

    `forwarder(number, member, level, protocol, timeout_ns, count, text)` is called for each batch and sends it to
    the member of that number; later `forwarded` and at last `forwarded(..., more=False)`, or `forward_lost`, is
    called for it. Member 0 is this node, which then serves its own batch.
    """

    def __cinit__(self, *serving, **limits):
        parser_init(&self.rereader)
        self.caching = Caching()
        self.reachable = 0

    def __dealloc__(self):
        cdef Connection* c = self.first
        cdef Batch* batch
        while c != NULL:
            slots_leave(c)
            c = c.next
        while self.batches != NULL:
            batch = self.batches
            self.batches = batch.next
            self._free_batch(batch)
        parser_free(&self.rereader)
        routes_free(&self.routes)

    # -- what the shell calls

    def set_forwarding(self, forwarder, on_served):
        """Say who carries batches, and who is told what other nodes' batches were answered."""
        self.forwarder = forwarder
        self.on_served = on_served

    def set_routes(self, list coordinators not None, *, list moved=None):
        """Say who coordinates each partition: members' numbers in the order of preference; after `set_ring`.

        `moved`: members have other numbers than before: the new one of each by its old one, -1 of who is none any more.
        """
        routes_set(&self.routes, coordinators)
        if moved is not None:
            self._renumber(moved)
        with nogil:
            self._move_reads()
            self._retry_parked()
        self.woken()

    def set_reachable(self, uint64_t members):
        """Say to which members (a bit mask) commands can be sent now."""
        cdef uint64_t before = self.reachable
        self.reachable = members & ~<uint64_t>1
        if self.reachable != before:
            with nogil:
                self._move_reads()
                self._retry_parked()
            self.woken()

    def targets(self, list keys not None):
        """For each key the number of the member that its commands go to now: 0 this node, -1 when there is none."""
        cdef Slice key
        found = []
        for each in keys:
            key = slice_of(<const uint8_t*>PyBytes_AS_STRING(each), PyBytes_GET_SIZE(each))
            found.append(route_of_key(&self.routes, self.quorums, key, self.reachable))
        return found

    def forwarded(self, uint64_t number, bytes replies not None, *, bint more=False, str refused=""):
        """Replies to the batch `number` have come, in order; the last ones unless `more`.

        `refused`: why the target has not run those without a reply; they go elsewhere. A number that isn't under way is
        ignored. Raises `ProtocolError` when this isn't what a node answers; the batch is lost then.
        """
        cdef Batch* batch = batch_find(self.batches, number)
        cdef int status
        if batch == NULL:
            return
        status = put_bytes(&batch.replies, PyBytes_AS_STRING(replies), PyBytes_GET_SIZE(replies))
        if status == 0:
            with nogil:
                status = self._take_replies(batch)
        if status == 0 and not more and (batch.replies.size or (not refused and batch.answered < batch.count)):
            status = -1
        if status == 0 and more:
            self._account_batch(batch)
            self.woken()
            return
        self.forward_counters.refused += len(refused) > 0
        batch_unlink(&self.batches, batch)
        with nogil:
            # What it has not refused may have been run.
            self._again(batch, status != 0, status == 0)
        self.woken()
        if status != 0:
            raise ProtocolError("the replies to forwarded commands aren't whole replies, one for each command")

    def forward_lost(self, uint64_t number, *, bint sent):
        """The batch `number` gets no answer (any more). `sent`: its commands may have been run."""
        cdef Batch* batch = batch_find(self.batches, number)
        if batch == NULL:
            return
        batch_unlink(&self.batches, batch)
        with nogil:
            self._again(batch, sent, True)
        self.woken()

    def expire(self):
        """Give up what has waited for too long; to be called every few hundredths of a second."""
        cdef int64_t now = monotonic_ns()
        cdef Batch* batch = self.batches
        while batch != NULL:
            self._expire_batch(batch, now)
            batch = batch.next
        if self.retry_ns and self.retry_ns <= now:
            self._retry_parked()
        if self.caching.written.size:
            self.caching.tell()
        if self.slots_waiting:
            self.flush_waiting()
        SlottedConnections.expire(self)

    @property
    def waiting(self):
        """Number of connections whose commands wait for other replicas, and of commands that other nodes run."""
        return self.asking.size + self.held.size + self.slots_waiting

    def forward_statistics(self):
        """Counters and gauges of forwarding, by name."""
        cdef ForwardCounters* counters = &self.forward_counters
        return {
            "forwarded": counters.commands,
            "forward_batches": counters.batches,
            "forwards_retried": counters.retried,
            "forwards_refused": counters.refused,
            "forwards_unknown": counters.unknown,
            "forwards_unreachable": counters.unreachable,
            "forwards_expired": counters.expired,
            "forwards_waiting": self.slots_waiting,
            "forwards_served": self.batches_served,
            **self.caching.statistics(),
        }

    # -- where commands run

    cdef int detour(self, Connection* c, const uint8_t* data, size_t size) noexcept nogil:
        cdef const Command* command = find_command(c.parser.args[0])
        cdef Slice known
        cdef int partition = 0
        cdef int target = route_of(&self.routes, self.quorums, command, &c.parser, self.reachable, 0, &partition)
        if target == TARGET_HERE:
            return DETOUR_NONE
        if c.token and not c.roams and not self.caching.takes(command, &c.parser, self.level_of(c, command, &c.parser)):
            if command.first_key == 0:
                return DETOUR_NONE
            c.refused = True
            c.state = ConnectionState.CONNECTION_CLOSING
            return DETOUR_TAKEN
        if target == TARGET_SPLIT:
            return DETOUR_SPLIT
        if target == TARGET_GONE:
            known = self.caching.last_known(c, command, &c.parser, data, size, self.level_of(c, command, &c.parser))
            self.forward_counters.unreachable += known.size == 0
            self._reply_now(c, known if known.size else slice_of(<const uint8_t*>GONE, strlen(GONE)))
        elif self.buffer_bytes > self.buffer_bytes_max:
            self._refuse_now(c, b"-ERR the node's memory for requests is used up; try again later\r\n")
        else:
            self.gather(c, data, size)
        return DETOUR_TAKEN

    cdef void _refuse_now(self, Connection* c, const char* text) noexcept nogil:
        self._reply_now(c, slice_of(<const uint8_t*>text, strlen(text)))

    cdef void _reply_now(self, Connection* c, Slice reply) noexcept nogil:
        """Answer the command that the connection's parser holds."""
        c.limit_ns = 0
        c.commands += 1
        c.replies += 1
        if put_bytes(&c.output, reply.data, reply.size) < 0:
            self.drop(c)

    cdef void gather(self, Connection* c, const uint8_t* data, size_t size) noexcept nogil:
        """Enter the run of commands that begins at `data` and may go out at once, or refuse the first one."""
        cdef size_t at = 0, consumed = 0, first = 0
        cdef int64_t deadline_ns = c.deadline_ns if c.anew and c.deadline_ns else (
            monotonic_ns() + (c.limit_ns if c.limit_ns else self.patience(c))
        )
        cdef const Command* command
        cdef Slot* slot
        cdef int target, level, begun, partition = 0, commands = 0, elsewhere = 0
        cdef int commands_max = self.run_begins(c)
        self.caching.begin_run()
        while commands < commands_max and at < size:
            if parser_next(&self.scout, data + at, size - at, &consumed) != Parsed.PARSE_COMMAND:
                break
            if commands and at + consumed > RUN_BYTES_MAX:
                break
            command = find_command(self.scout.args[0])
            target = route_of(&self.routes, self.quorums, command, &self.scout, self.reachable, 0, &partition)
            # One of several keys may have another target, or level, than those that name one of them: it goes alone.
            if partition == PARTITION_ANY and commands:
                break
            if target == TARGET_HERE:
                target = 0
            level = self.level_of(c, command, &self.scout)
            if target < 0 or (commands and level > LEVEL_ALL):
                break
            level = min(level, LEVEL_ALL)   # the first one Python runs, at its own level, or it is refused
            begun = self.caching.begin_command(
                c, command, &self.scout, slice_of(data + at, consumed), level, self.reachable, &target
            )
            if begun == CACHED_BREAK:
                break
            if begun != CACHED_REPLIED:
                slot = self.new_slot(c, command, level, partition, deadline_ns)
                if slot == NULL or (begun != CACHED_HELD and not self._enter(slot, data + at, consumed, target)):
                    free(slot)
                    break
                slot.lease = self.caching.lease
                self.add_slot(c, slot)
                if begun == CACHED_HELD:
                    self.deliver(slot, self.caching.reply.data, self.caching.reply.size)
            c.last_command = command.index
            if commands == 0:
                first = consumed
            commands += 1
            elsewhere += begun == CACHED_NOTHING and target > 0
            at += consumed
            if partition == PARTITION_ANY:
                break
        # What is left of an incomplete command is none of the scout's.
        parser_restart(&self.scout)
        if commands == 0:
            self._refuse_now(c, NO_MEMORY)
            return
        if c.anew:
            c.anew = False
            c.deadline_ns = 0
        c.limit_ns = 0
        c.ahead = at - first
        c.commands += commands
        self.forward_counters.commands += elsewhere

    cdef bint _enter(self, Slot* slot, const uint8_t* text, size_t size, int member) noexcept nogil:
        """Put a command and its slot into the batch that is gathered for a member. False: out of memory."""
        cdef Batch* batch = batch_for(&self.batches, slot, member, size)
        if batch == NULL or not batch_add(batch, slot, text, size):
            return False
        if slot.writes and slot.connection != NULL and member >= 0:
            slot.connection.wrote_at |= <uint64_t>1 << member
        self._account_batch(batch)
        return True

    cdef void _account_batch(self, Batch* batch) noexcept nogil:
        cdef size_t now = batch_bytes(batch)
        self.buffer_bytes += now - batch.accounted
        batch.accounted = now

    cdef void _free_batch(self, Batch* batch) noexcept nogil:
        self.buffer_bytes -= batch.accounted
        batch_free(batch)

    # -- sending, and what comes back

    cdef int send_forwards(self) except -1:
        """Send what was gathered. What comes back at once (from a member that is gone) is sent elsewhere, too."""
        cdef Batch* batch = self.batches
        while batch != NULL:
            if batch.state == BATCH_OPEN:
                self._send(batch)
                batch = self.batches
            else:
                batch = batch.next
        return 0

    cdef int _send(self, Batch* batch) except -1:
        cdef int64_t left = batch.deadline_ns - monotonic_ns()
        batch.state = BATCH_SENT
        # The target gives up first: it can say more than that it hasn't answered.
        left = left - left // 10 if left > 1_000_000 else 1_000_000
        self.forward_counters.batches += 1
        if batch.member == 0:
            if not self.serve_text(batch.number, batch.level, batch.protocol, left, batch.text.data, batch.text.size,
                                   False, True, False):
                self._refuse_batch(batch, NO_MEMORY)
            return 0
        if batch.member == MEMBER_GONE:
            self.forward_lost(batch.number, sent=False)
            return 0
        text = PyBytes_FromStringAndSize(<const char*>batch.text.data, batch.text.size)
        self.forwarder(batch.number, batch.member, batch.level, batch.protocol, left, batch.count, text)
        return 0

    cdef void _refuse_batch(self, Batch* batch, const char* text) noexcept nogil:
        """Answer all of a batch that was sent to nobody."""
        cdef Slot* slot
        cdef size_t i
        batch_unlink(&self.batches, batch)
        for i in range(batch.count):
            slot = batch.slots[i]
            if slot != NULL:
                batch.slots[i] = NULL
                self.answer(slot, text)
        self._free_batch(batch)

    cdef int take_served(self, uint64_t number, bytes replies, bint more, str refused) except -1:
        self.forwarded(number, replies, more=more, refused=refused)
        return 0

    cdef int _take_replies(self, Batch* batch) noexcept nogil:
        """Give the whole replies that have come to their slots. Negative: these are no replies to the batch."""
        cdef size_t at = 0
        cdef int status
        cdef Slot* slot
        while at < batch.replies.size:
            status = reply_scan(&batch.scan, batch.replies.data + at, batch.replies.size - at)
            if status == Parsed.PARSE_MORE:
                break
            if status != Parsed.PARSE_COMMAND or batch.answered == batch.count:
                return -1
            slot = batch.slots[batch.answered]
            batch.slots[batch.answered] = NULL
            batch.answered += 1
            if slot != NULL:
                if slot.lease or (slot.writes and self.caching.active):
                    self.caching.answered(batch, slot, slice_of(batch.replies.data + at, batch.scan.at))
                self.deliver(slot, batch.replies.data + at, batch.scan.at)
            at += batch.scan.at
            memset(&batch.scan, 0, sizeof(batch.scan))
        if at:
            memmove(batch.replies.data, batch.replies.data + at, batch.replies.size - at)
            batch.replies.size -= at
        return -1 if batch.replies.size > REPLY_BYTES_MAX else 0

    cdef size_t _mark_writes(self, const Batch* batch, size_t first) noexcept nogil:
        """Mark the partitions that a connection's commands from slots[first] on still write. Returns where they end."""
        cdef const Connection* c = batch.slots[first].connection
        cdef const Slot* slot
        cdef size_t i = first
        self.routes.mark += 1
        while i < batch.count:
            slot = batch.slots[i]
            if slot != NULL:
                if slot.connection != c:
                    break
                if slot.writes and slot.partition >= 0:
                    self.routes.marks[slot.partition] = self.routes.mark
            i += 1
        return i

    cdef bint _is_marked(self, const Slot* slot) noexcept nogil:
        return slot.partition >= 0 and self.routes.marks[slot.partition] == self.routes.mark

    cdef void _note_overtaken(self, Batch* batch) noexcept nogil:
        """Mark the reads before a write that may have been run: they must not be run behind it."""
        cdef const Connection* c = NULL
        cdef Slot* slot
        cdef size_t i = batch.count
        while i:
            i -= 1
            slot = batch.slots[i]
            if slot == NULL:
                continue
            if slot.connection != c:
                c = slot.connection
                self.routes.mark += 1
            if not slot.writes:
                slot.overtaken = self._is_marked(slot)
            elif slot.partition >= 0:
                self.routes.marks[slot.partition] = self.routes.mark

    cdef void _again(self, Batch* batch, bint sent, bint elsewhere) noexcept nogil:
        """Find another place for the commands of a batch that have no reply, and free it.

        `sent`: they may have been run, so that writes aren't sent again. `elsewhere`: not to the same member.
        """
        cdef Slot* slot
        cdef size_t i
        if sent:
            self._note_overtaken(batch)
        for i in range(batch.count):
            slot = batch.slots[i]
            if slot == NULL:
                continue
            batch.slots[i] = NULL
            if sent and slot.writes:
                self.forward_counters.unknown += 1
                if self.caching.active:
                    self.caching.answered(batch, slot, slice_of(NULL, 0))
                self.answer(slot, WRITE_UNKNOWN)
                continue
            if slot.overtaken:
                self.answer(slot, READ_OVERTAKEN)
                continue
            if batch.member > 0 and elsewhere:
                slot.tried |= <uint64_t>1 << batch.member
            self._route_again(batch, slot)
        self._free_batch(batch)

    cdef void _route_again(self, Batch* batch, Slot* slot) noexcept nogil:
        cdef const uint8_t* text = batch.text.data + slot.start
        cdef size_t consumed = 0
        cdef int target, partition = 0
        if slot.connection == NULL:
            self.answer(slot, b"")
            return
        parser_next(&self.rereader, text, slot.size, &consumed)
        target = route_of(
            &self.routes, self.quorums, find_command(self.rereader.args[0]), &self.rereader, self.reachable, slot.tried,
            &partition,
        )
        parser_restart(&self.rereader)
        if target == TARGET_GONE or target == TARGET_SPLIT:
            self.forward_counters.unreachable += 1
            self.answer(slot, GONE if target == TARGET_GONE else SCATTERED)
            return
        if target == TARGET_LATER:
            slot.tried = 0
            if not self.retry_ns:
                self.retry_ns = monotonic_ns() + RETRY_NS
            target = -1
        else:
            self.forward_counters.retried += 1
            if target == TARGET_HERE:
                target = 0
        if not self._enter(slot, text, slot.size, target):
            self.answer(slot, NO_MEMORY)

    cdef void _move_reads(self) noexcept nogil:
        """Send what was to be read at a member that can't be reached any more to another one; it may be long silent.

        But not what is read before or after a write of the same connection there: that one may still be run.
        """
        cdef Batch* batch = self.batches
        cdef Slot* slot
        cdef size_t i, end
        while batch != NULL:
            if batch.state == BATCH_SENT and batch.member != 0 and (
                batch.member == MEMBER_GONE or not self.reachable >> batch.member & 1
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
                        self._route_again(batch, slot)
            batch = batch.next

    cdef void _retry_parked(self) noexcept nogil:
        cdef Batch* batch = self.batches
        self.retry_ns = 0
        while batch != NULL and batch.state != BATCH_PARKED:
            batch = batch.next
        if batch != NULL:
            batch_unlink(&self.batches, batch)
            self._again(batch, False, False)

    cdef int _renumber(self, list moved) except -1:
        """Let what is under way know the members by their new numbers."""
        cdef Connection* c = self.first
        cdef Batch* batch = self.batches
        cdef size_t i
        while c != NULL:
            c.wrote_at = _moved_mask(moved, c.wrote_at)
            c = c.next
        self.reachable = _moved_mask(moved, self.reachable)
        while batch != NULL:
            if batch.member > 0:
                batch.member = moved[batch.member] if batch.member < len(moved) else MEMBER_GONE
            for i in range(batch.count):
                if batch.slots[i] != NULL:
                    batch.slots[i].tried = _moved_mask(moved, batch.slots[i].tried)
            batch = batch.next
        return 0

    cdef void _expire_batch(self, Batch* batch, int64_t now) noexcept nogil:
        cdef size_t i
        cdef Slot* slot
        cdef const char* text
        for i in range(batch.count):
            slot = batch.slots[i]
            if slot != NULL and slot.deadline_ns <= now:
                batch.slots[i] = NULL
                if self.caching.active and slot.writes and batch.state == BATCH_SENT:
                    self.caching.answered(batch, slot, slice_of(NULL, 0))
                self.forward_counters.expired += 1
                if batch.state != BATCH_SENT:
                    text = UNSERVED
                else:
                    text = WRITE_EXPIRED if slot.writes else READ_EXPIRED
                self.answer(slot, text)

    # -- rounds

    cdef int send_questions(self) except -1:
        SlottedConnections.send_questions(self)
        self.hand_served()
        self.send_forwards()
        return 0

    cdef object woken(self):
        if self.caching.written.size:
            # Before a client that was told so can ask for what it has written.
            self.caching.tell()
        if not self.ticking:
            self.hand_served()
            self.send_forwards()
        SlottedConnections.woken(self)
