"""Commands of keys that other nodes of the region answer for; forwarding.pxd says how."""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memcmp, memmove, memset, strlen

from cpython.bytes cimport PyBytes_FromStringAndSize

from everwrite.server.commands.auth.policy cimport ALLOWED, Policy
from everwrite.server.commands.handlers.keyspace_commands cimport is_sweep
from everwrite.server.commands.resp.dispatch cimport (
    FAMILY_WRITE, Command, KeyWalk, command_at, command_of, keys_begin, keys_next,
)
from everwrite.server.commands.resp.resp cimport (
    REPLY_BYTES_MAX, Parsed, Reply, ReplyScan, parser_free, parser_init, parser_next, parser_restart, reply_scan,
)
from everwrite.server.requests.connections.access cimport judge_command
from everwrite.server.requests.connections.connection cimport (
    BYPASS_ALWAYS, FLAG_CONTEXT, FLAG_RECORD_READS, FLAG_RELAY, Connection, ConnectionState, Muting, Slot, buffer_reset,
    input_prepend, monotonic_ns, slots_leave,
)
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.connections.context cimport (
    carries_contexts, has_context, put_command, raise_to, strip_context,
)
from everwrite.server.requests.connections.databases cimport (
    ALREADY_STORED, database_in, key_database, store_keys, stored_command,
)
from everwrite.server.requests.connections.slots cimport (
    add_slot, answer, deliver, flush_waiting, new_slot, prefetch_slot, run_begins,
)
from everwrite.server.requests.connections.virtual_connections cimport next_replies, open_virtual
from everwrite.server.requests.routing.batches cimport (
    BATCH_OPEN, BATCH_PARKED, BATCH_SENT, Batch, batch_add, batch_bytes, batch_find, batch_for, batch_free,
    batch_unlink,
)
from everwrite.server.requests.routing.blocking cimport Blocking
from everwrite.server.requests.routing.caching cimport (
    CACHED_BREAK, CACHED_HELD, CACHED_NOTHING, CACHED_REPLIED, Caching,
)
from everwrite.server.requests.routing.levels cimport Levels, is_data_command
from everwrite.server.requests.routing.quorum_reads cimport REFUSAL_BYTES, REFUSAL_UNAVAILABLE, QuorumReads
from everwrite.server.requests.routing.quorums cimport LEVEL_ALL, LEVEL_LOCAL_QUORUM, PARTITION_ANY
from everwrite.server.requests.routing.routes cimport (
    TARGET_GONE, TARGET_HERE, TARGET_LATER, TARGET_NO_QUORUM, TARGET_SPLIT, Routes,
)
from everwrite.server.requests.routing.transactions cimport Transactions
from everwrite.server.requests.routing.waves cimport GATHER_NS, Waves
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport Slice, buffer_free, buffer_init, buffer_slice, put_bytes, slice_of

from everwrite.errors import ProtocolError

cdef enum:
    RUN_BYTES_MAX = 1 << 20
    RETRY_NS = 20_000_000               # until what nobody would run is tried again
    PAIR_BYTES = 4                      # of the header of an array of two
    GATHER_COMMANDS = 256               # a batch of this many writes is not held back
    SLOTS_AHEAD = 4                     # prefetch distance
    MEMBER_GONE = -1                    # of a batch whose member is none any more

cdef const char* GONE = (
    b"-UNAVAILABLE no node that serves the key can be reached; nothing was done: try again "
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
cdef const char* NO_MEMORY = b"-OOM out of memory; the command was not run\r\n"


cdef bint _was_not_run(const uint8_t* reply, size_t size) noexcept nogil:
    """Whether a reply says that the command lacked its quorum, which tells nothing of an earlier attempt."""
    return size > 12 and (memcmp(reply, b"-UNAVAILABLE", 12) == 0 or memcmp(reply, b"-READTIMEOUT", 12) == 0)


cdef inline bint _was_deposed(Slice reply, bint follows) noexcept nogil:
    """Whether a reply is the error of a deposed leader for a write, or for a read that `follows` such a write."""
    return reply.data[0] == b"-" and reply.size > 29 and (
        memcmp(reply.data, b"-WRITETIMEOUT the leader lost", 29) == 0
        or (follows and memcmp(reply.data, b"-READTIMEOUT", 12) == 0)
    )


cdef inline bint _may_grow(const Batch* batch) noexcept nogil:
    """Whether a batch is worth holding back for more commands. Reads never wait."""
    return not batch.reads and batch.member >= 0 and batch.count < GATHER_COMMANDS


cdef inline int64_t _held_until(const Batch* batch) noexcept nogil:
    """When a batch leaves at the latest: it must keep most of its commands' time."""
    return batch.opened_ns + min(<int64_t>GATHER_NS, (batch.deadline_ns - batch.opened_ns) // 4)


cdef uint64_t _moved_mask(list moved, uint64_t members) except? 0:
    cdef uint64_t found = 0
    for before, after in enumerate(moved):
        if after >= 0 and members >> <int>before & 1:
            found |= <uint64_t>1 << <int>after
    return found


# `__dealloc__` needs the connections.
@cython.no_gc_clear
@cython.final
cdef class Forwarder:
    """Sends commands to the nodes that run them, and serves other nodes' batches; see `Frontend.set_forwarding`."""

    def __cinit__(self, Connections connections, Levels levels, Routes routes, QuorumReads reads, Blocking blocking):
        self.connections = connections
        self.levels = levels
        self.leaders = routes.leaders
        self.routes = routes
        self.reads = reads
        self.blocking = blocking
        self.transactions = Transactions(connections)
        self.policy = Policy()
        buffer_init(&self.built)
        buffer_init(&self.queued)
        parser_init(&self.scout)
        buffer_init(&self.wrapped)
        parser_init(&self.rereader)
        self.caching = Caching()
        self.caching.databases = levels.databases
        self.waves = Waves()
        self.tenures = {}

    def __dealloc__(self):
        cdef Connection* c = self.connections.first
        cdef Batch* batch
        while c != NULL:
            slots_leave(c)
            c = c.next
        while self.batches != NULL:
            batch = self.batches
            self.batches = batch.next
            self._free_batch(batch)
        parser_free(&self.rereader)
        parser_free(&self.scout)
        buffer_free(&self.built)
        buffer_free(&self.queued)
        buffer_free(&self.wrapped)

    # -- for the frontend

    def serve(self, uint64_t token, int level, int protocol, int flags, int64_t timeout_ns, bytes text, bint roams,
              bint bypass):
        """Run commands on a connection without a socket; see `Frontend.serve_forward`."""
        cdef Connection* c
        if self.connections.closed or self.connections.buffer_bytes > self.connections.buffer_bytes_max:
            return False
        c = open_virtual(self.connections, token, level, protocol, flags, timeout_ns, bytes_slice(text))
        if c == NULL:
            return False
        c.roams = roams or flags & FLAG_RELAY
        if bypass:
            c.bypass = BYPASS_ALWAYS
        self.counters.served += not roams
        return True

    def answered(self, uint64_t number, bytes replies not None, bint more, str refused):
        """Take replies to a batch; see `Frontend.forwarded`."""
        cdef Batch* batch = batch_find(self.batches, number)
        cdef Slice received = bytes_slice(replies)
        cdef int status
        if batch == NULL:
            return
        with nogil:
            status = self._take_replies(batch, received)
        if status == 0 and not more and (batch.replies.size or (not refused and batch.answered < batch.count)):
            status = -1
        if status == 0 and more:
            self._account_batch(batch)
            return
        self.counters.refused += len(refused) > 0
        if status == 0 and batch.orphaned:
            batch.refused = True
            self.on_orphaned()
            return
        batch_unlink(&self.batches, batch)
        with nogil:
            # What it has not refused may have been run.
            self._again(batch, status != 0, status == 0)
        if status != 0:
            raise ProtocolError("the replies to forwarded commands aren't whole replies, one for each command")

    def lost(self, uint64_t number, bint sent):
        """The batch `number` gets no answer (any more). `sent`: its commands may have been run."""
        cdef Batch* batch = batch_find(self.batches, number)
        if batch == NULL:
            return
        if sent and batch.tenure:
            batch.orphaned = True
            self.on_orphaned()
            return
        batch_unlink(&self.batches, batch)
        with nogil:
            self._again(batch, sent, True)

    def unanswered(self):
        """The recorded batches that are under way; see `Frontend.unanswered`."""
        cdef Batch* batch = self.batches
        cdef size_t i
        found = []
        while batch != NULL:
            if batch.state == BATCH_SENT and batch.tenure:
                commands = [
                    (i, self._first_partition(batch, batch.slots[i]), batch.slots[i].writes)
                    for i in range(batch.answered if batch.refused else batch.count) if batch.slots[i] != NULL
                ]
                age = (monotonic_ns() - batch.sent_ns) / 1e9
                found.append((batch.number, batch.origin, batch.tenure, age, batch.orphaned, commands))
            batch = batch.next
        return found

    def resolve(self, uint64_t number, dict replies not None, bint complete):
        """End a batch without its target; see `Frontend.resolve`."""
        cdef Batch* batch = batch_find(self.batches, number)
        cdef ReplyScan scan
        cdef Slice reply
        if batch == NULL:
            return
        for index in sorted(replies):
            reply = bytes_slice(replies[index])
            memset(&scan, 0, sizeof(scan))
            if (
                0 <= index < batch.count and reply_scan(&scan, reply.data, reply.size) == Parsed.PARSE_COMMAND
                and scan.at == reply.size and self._take_reply(batch, index, reply)
            ):
                self.counters.recovered += 1
            else:
                complete = False
        batch_unlink(&self.batches, batch)
        self._again(batch, not complete, False)

    cdef int _first_partition(self, const Batch* batch, const Slot* slot) noexcept nogil:
        cdef size_t consumed = 0
        cdef const Command* command
        cdef KeyWalk walk
        cdef int partition = slot.partition
        if partition < 0:
            parser_next(&self.rereader, batch.text.data + slot.start, slot.size, &consumed)
            command = stored_command(&self.rereader, slot.flags & FLAG_CONTEXT, ALREADY_STORED, self.levels.databases)
            if is_data_command(command, &self.rereader):
                walk = keys_begin(command, self.rereader.args, self.rereader.count)
                if keys_next(&walk):
                    partition = self.routes.quorums.ring_partition(walk.key)
            parser_restart(&self.rereader)
        return max(partition, 0)

    cdef int expire(self, int64_t now) except -1:
        cdef Batch* batch = self.batches
        while batch != NULL:
            if self._expire_batch(batch, now) and batch.state == BATCH_OPEN:
                # Its text still has the expired commands, which were answered as not run.
                batch_unlink(&self.batches, batch)
                self._again(batch, False, False)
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

    def statistics(self):
        """Counters and gauges of forwarding, by name."""
        cdef ForwardCounters* counters = &self.counters
        return {
            "forwarded": counters.commands,
            "forward_batches": counters.batches,
            "forwards_retried": counters.retried,
            "forwards_refused": counters.refused,
            "forwards_unknown": counters.unknown,
            "forwards_recovered": counters.recovered,
            "forwards_unreachable": counters.unreachable,
            "forwards_expired": counters.expired,
            "forwards_waiting": self.connections.slots_waiting,
            "forwards_served": counters.served,
            **self.caching.statistics(),
        }

    # -- where commands run

    cdef int detour(self, Connection* c, const Command* command, const uint8_t* data, size_t size) noexcept nogil:
        cdef char text[REFUSAL_BYTES]
        cdef Slice known
        cdef int level = self.levels.level_of(c, command, &c.parser)
        cdef int target = self.routes.route(command, &c.parser, level, c.flags, 0)
        if target == TARGET_HERE:
            if not self._joins_wave(c, command, level):
                return DETOUR_NONE
            self.gather(c, data, size)
            return DETOUR_TAKEN
        if c.token and not c.roams and not command.keyed:
            return DETOUR_NONE
        if c.credit:
            # The lease has lapsed since the quorum read.
            c.credit = 0
            c.anew = True
        if target == TARGET_NO_QUORUM:
            self.reads.describe(REFUSAL_UNAVAILABLE, self.routes.lack, text)
            self._refuse_now(c, text)
        elif c.token and not c.roams and not self.caching.takes(command, &c.parser, level):
            c.refused = True
            c.state = ConnectionState.CONNECTION_CLOSING
        elif (target == TARGET_SPLIT and self.routes.divisible[command.index]) or (
            c.in_session and not self.leaders.leased
        ):
            # Without leases the target may be of a release that knows no contexts.
            return DETOUR_SPLIT
        elif target == TARGET_GONE:
            known = self.caching.last_known(c, command, &c.parser, data, size, level)
            self.counters.unreachable += known.size == 0
            self._reply_now(c, known if known.size else slice_of(<const uint8_t*>GONE, strlen(GONE)))
        elif self.connections.buffer_bytes > self.connections.buffer_bytes_max:
            self._refuse_now(c, b"-ERR the node's memory for requests is used up; try again later\r\n")
        else:
            self.gather(c, data, size)
        return DETOUR_TAKEN

    cdef bint _joins_wave(self, const Connection* c, const Command* command, int level) noexcept nogil:
        """Whether a client's write to a key of this node goes with the next wave, to share its commit."""
        return (
            self.connections.now_ns < self.waves.until_ns and command != NULL and command.family == FAMILY_WRITE
            and self.routes.key_count == 1 and level == LEVEL_LOCAL_QUORUM and self.leaders.governs(level, c.flags)
            and not (c.token or c.credit or c.in_session or self._goes_alone(c, command, level))
            and self.connections.buffer_bytes <= self.connections.buffer_bytes_max
        )

    cdef void _refuse_now(self, Connection* c, const char* text) noexcept nogil:
        self._reply_now(c, slice_of(<const uint8_t*>text, strlen(text)))

    cdef void _reply_now(self, Connection* c, Slice reply) noexcept nogil:
        """Answer the command that the connection's parser holds."""
        c.limit_ns = 0
        c.anew = False
        c.commands += 1
        c.replies += 1
        if put_bytes(&c.output, reply.data, reply.size) < 0:
            self.connections.drop(c)

    cdef void gather(self, Connection* c, const uint8_t* data, size_t size) noexcept nogil:
        """Enter the run of commands that begins at `data` and may go out at once, or refuse the first one."""
        cdef size_t at = 0, consumed = 0, first = 0
        cdef int64_t deadline_ns = c.deadline_ns if c.anew and c.deadline_ns else (
            monotonic_ns() + (c.limit_ns if c.limit_ns else self.levels.patience(c))
        )
        # A sender that has set a timeout of its own may report the commands as failed after it.
        cdef bint firm = c.expires_ns or 0 < c.timeout_ns < self.levels.timeout_ns
        cdef int64_t latest_ns = deadline_ns if firm else self.levels.latest_deadline(c)
        cdef const Command* command
        cdef Slot* slot
        cdef int target, level, begun, partition, commands = 0, elsewhere = 0, first_target = 0, first_level = 0
        cdef int database, commands_max = run_begins(c)
        cdef bint wraps = has_context(c) and not carries_contexts(c), executes, alone
        cdef Slice text
        if c.muted > Muting.MUTE_ALL or self.connections.pause:
            commands_max = 1    # the executor has to see the next one
        self.caching.begin_run()
        while commands < commands_max and at < size:
            if parser_next(&self.scout, data + at, size - at, &consumed) != Parsed.PARSE_COMMAND:
                break
            if commands and at + consumed > RUN_BYTES_MAX:
                break
            database = database_in(strip_context(&self.scout)) if carries_contexts(c) else key_database(c)
            command = command_of(self.scout.args, self.scout.count)
            text = slice_of(data + at, consumed)
            if commands and judge_command(self.policy, c, command, &self.scout).verdict != ALLOWED:
                break
            executes = commands > 0 and self.transactions.concerns(c, command)
            if executes and not self.transactions.is_plain_exec(c, command, &self.scout):
                if not self._queue(c, command, text):
                    break
                commands += 1
                at += consumed
                continue
            if executes:
                self.built.size = 0
                if self.transactions.put_exec(c, &self.built):
                    break
                text = buffer_slice(&self.built)
                if parser_next(&self.scout, text.data, text.size, &text.size) != Parsed.PARSE_COMMAND:
                    break
                command = command_of(self.scout.args, self.scout.count)
            self.wrapped.size = 0
            # A command with a context has its keys as the client names them.
            if wraps and put_command(&self.wrapped, c, &self.scout):
                break
            if store_keys(&self.scout, database, self.levels.databases, &command) != NULL or (
                commands and is_sweep(command)
            ):
                break
            # At the leader each would take a round trip to its home, all within the deadline of this run.
            if commands and self.levels.home_count and self.levels.writes_away(command, &self.scout):
                break
            level = self.levels.level_of(c, command, &self.scout)
            target = self.routes.route(command, &self.scout, level, c.flags, 0)
            partition = self.routes.partition
            alone = self._goes_alone(c, command, level)
            if alone and commands:
                break
            if target == TARGET_HERE:
                target = 0
            if commands == 0:
                first_target, first_level = target, level
                if target < 0:
                    target = TARGET_LATER   # also if the route has changed since `detour`
            elif (target < 0 and target != TARGET_LATER) or level > LEVEL_ALL:
                break
            elif not self.routes.quorums.sharded and (target != first_target or level != first_level):
                # Where every node holds every key, a pipeline runs in its order.
                break
            level = min(level, LEVEL_ALL)   # the first one Python runs, at its own level, or it is refused
            self._answer_queued(c)
            if c.state == ConnectionState.CONNECTION_DEAD:
                break
            begun = self.caching.begin_command(c, command, &self.scout, text, level, self.routes.reachable, &target)
            if begun == CACHED_BREAK:
                break
            if begun != CACHED_REPLIED:
                slot = new_slot(self.connections, c, command, level, partition, deadline_ns)
                if slot != NULL and wraps and not self.caching.lease:
                    slot.flags |= FLAG_CONTEXT
                    slot.in_session = c.in_session and is_data_command(command, &self.scout)
                    text = buffer_slice(&self.wrapped)
                if slot == NULL or (begun != CACHED_HELD and not self._enter(slot, text.data, text.size, target)):
                    free(slot)
                    break
                slot.lease, slot.latest_ns = self.caching.lease, latest_ns
                add_slot(self.connections, c, slot)
                if begun == CACHED_HELD:
                    deliver(self.connections, slot, self.caching.reply.data, self.caching.reply.size)
            c.last_command = command.index
            if executes:
                self.transactions.end(c)
            if commands == 0:
                first = consumed
            commands += 1
            elsewhere += begun == CACHED_NOTHING and target > 0
            at += consumed
            # A session's next command carries what this one has seen.
            if alone or (wraps and c.in_session):
                break
            if data == c.request.data:
                data, size, at, first = self.following.data, self.following.size, 0, 0
        self._answer_queued(c)
        buffer_reset(&self.wrapped)
        buffer_reset(&self.built)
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
        self.waves.gathered += c.last_slot != NULL and c.last_slot.writes
        self.counters.commands += elsewhere

    cdef bint _goes_alone(self, const Connection* c, const Command* command, int level) noexcept nogil:
        """Whether the command that was routed last has to be a run of its own."""
        if self.routes.key_count == 0 or command.run == NULL or c.awaits:
            return True
        if self.blocking.may_block[command.index] and c.token == 0:
            return True
        # It may have another target, or level, than a command that names only one of its keys.
        if self.routes.partition != PARTITION_ANY:
            return self.routes.key_count > 1 and self.levels.bucket_count > 0
        return self.routes.quorums.sharded or self.routes.divisible[command.index] or level > LEVEL_ALL

    cdef bint _queue(self, Connection* c, const Command* command, Slice text) noexcept nogil:
        """Answer a command of a transaction within a run, so that its EXEC can join that. False: it ends the run."""
        cdef Reply writer
        if c.first_slot == NULL or not self.transactions.answers_at_once(command):
            return False
        writer.out, writer.protocol, writer.failed, writer.limit = &self.queued, c.protocol, 0, REPLY_BYTES_MAX
        self.transactions.take(c, command, &self.scout, text, &writer)
        if writer.failed:
            self.connections.drop(c)
        return not writer.failed

    cdef void _answer_queued(self, Connection* c) noexcept nogil:
        """Give the replies of `_queue` their place in the run."""
        cdef Slot* slot
        if self.queued.size and c.state != ConnectionState.CONNECTION_DEAD:
            slot = new_slot(self.connections, c, command_at(0), 0, PARTITION_ANY, 0)
            if slot == NULL:
                self.connections.drop(c)
            else:
                add_slot(self.connections, c, slot)
                deliver(self.connections, slot, self.queued.data, self.queued.size)
        buffer_reset(&self.queued)

    cdef bint _enter(self, Slot* slot, const uint8_t* text, size_t size, int member) noexcept nogil:
        """Put a command and its slot into the batch of a member; negative: park it. False: out of memory."""
        cdef Batch* batch = batch_for(&self.batches, slot, member, size)
        if batch == NULL or not batch_add(batch, slot, text, size):
            return False
        self.gathered_writes |= slot.writes
        if member < 0 and not self.retry_ns:
            self.retry_ns = monotonic_ns() + RETRY_NS
        if slot.writes and slot.connection != NULL and member >= 0:
            slot.connection.wrote_at |= <uint64_t>1 << member
        self._account_batch(batch)
        return True

    cdef void _account_batch(self, Batch* batch) noexcept nogil:
        cdef size_t now = batch_bytes(batch)
        self.connections.buffer_bytes += now - batch.accounted
        batch.accounted = now

    cdef void _free_batch(self, Batch* batch) noexcept nogil:
        self.connections.buffer_bytes -= batch.accounted
        batch_free(batch)

    # -- sending, and what comes back

    cdef int send(self) except -1:
        cdef Batch* batch
        cdef size_t departed = 0
        cdef int64_t now, due
        cdef bint held, remote = False
        while (found := next_replies(self.connections)) is not None:
            loops, token, replies, more, refused, wrote_at = found
            if loops:
                self.answered(token, replies, more, refused)
            else:
                self.on_served(token, replies, more, refused, wrote_at)
        self.gathered_writes = False
        now, self.due_ns = monotonic_ns(), 0
        held = self._wave_holds(now)
        # What comes back at once, from a member that is gone, is sent elsewhere too.
        batch = self.batches
        while batch != NULL:
            if batch.state != BATCH_OPEN:
                batch = batch.next
            elif _may_grow(batch) and now < _held_until(batch) and (held or self._follows_writes(batch, now)):
                due = min(_held_until(batch), self.waves.until_ns) if held else _held_until(batch)
                self.due_ns = min(self.due_ns, due) if self.due_ns else due
                batch = batch.next
            else:
                departed += _may_grow(batch)
                remote |= _may_grow(batch) and batch.member > 0
                self._send(batch, now)
                batch = self.batches
        if departed and not held and self.routes.quorums.sharded:
            self.waves.depart(now, departed, self.connections.slots_waiting if remote else 0)
        return 0

    cdef bint _wave_holds(self, int64_t now) noexcept:
        cdef const Batch* batch = self.batches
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
        cdef const Batch* before = self.batches
        while before != NULL and batch.member:
            if (
                before.state == BATCH_SENT and before.member == batch.member and before.writes
                and before.level == batch.level and 0 < now - before.sent_ns < GATHER_NS
            ):
                return True
            before = before.next
        return False

    cdef int _send(self, Batch* batch, int64_t now) except -1:
        cdef int64_t left = batch.deadline_ns - monotonic_ns()
        cdef int flags = batch.flags & ~FLAG_RELAY
        cdef Connection* c
        if left <= 0:
            self._expire_batch(batch, monotonic_ns())
            self.connections.wake_up()  # to hand out the replies of virtual connections
            batch_unlink(&self.batches, batch)
            self._again(batch, False, False)
            return 0
        batch.state = BATCH_SENT
        batch.sent_ns = now
        # The target gives up first: it can say more than that it hasn't answered.
        left = left - left // 10 if left > 1_000_000 else 1_000_000
        self.counters.batches += 1
        if batch.member == 0:
            c = open_virtual(
                self.connections, batch.number, batch.level, batch.protocol, flags, left, buffer_slice(&batch.text)
            )
            if c != NULL:
                c.loops = True
                c.expires_ns = monotonic_ns() + left
            else:
                self._refuse_batch(batch, NO_MEMORY)
            return 0
        if batch.member == MEMBER_GONE:
            self.lost(batch.number, False)
            return 0
        text = PyBytes_FromStringAndSize(<const char*>batch.text.data, batch.text.size)
        # What was relayed to this node is not relayed again.
        if self.leaders.relays >> batch.member & 1 and self.leaders.governs(batch.level, flags):
            flags |= FLAG_RELAY & ~batch.flags
        if (
            batch.writes and batch.level == LEVEL_LOCAL_QUORUM and self.leaders.governs(batch.level, flags)
            and not flags & FLAG_RELAY
        ):
            batch.origin, batch.tenure = self.tenures.get(batch.member, (0, 0))
        if batch.tenure == 0:
            self.send_batch(batch.number, batch.member, batch.level, batch.protocol, left, batch.count, text, flags)
            return 0
        self.send_batch(
            batch.number, batch.member, batch.level, batch.protocol, left, batch.count, text,
            flags | (FLAG_RECORD_READS if batch.overtakes else 0), batch.tenure,
        )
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
                answer(self.connections, slot, text)
        self._free_batch(batch)

    cdef int _take_replies(self, Batch* batch, Slice replies) noexcept nogil:
        """Give the whole replies that have come to their slots. Negative: these are no replies to the batch."""
        cdef size_t at = 0
        cdef int status
        cdef Slice reply
        if batch.replies.size:
            if put_bytes(&batch.replies, replies.data, replies.size) < 0:
                return -1
            replies = buffer_slice(&batch.replies)
        while at < replies.size:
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

    cdef bint _take_reply(self, Batch* batch, size_t index, Slice reply) noexcept nogil:
        """Give a whole reply to its slot. False: it is malformed."""
        cdef Slot* slot = batch.slots[index]
        batch.slots[index] = NULL
        if slot != NULL and slot.in_doubt and _was_not_run(reply.data, reply.size):
            slot.tried |= <uint64_t>1 << batch.member
            self._route_again(batch, slot)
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
            slot.connection.behind = True
            self._take_back(slot, batch.text.data + slot.start)
            return True
        memset(&scan, 0, sizeof(scan))
        if reply.size < PAIR_BYTES or memcmp(reply.data, b"*2\r\n", PAIR_BYTES) != 0:
            return False
        reply_scan(&scan, reply.data + PAIR_BYTES, reply.size - PAIR_BYTES)
        vector = PAIR_BYTES + scan.at
        while reply.data[vector] != b"\n":
            vector += 1
        if vector + 3 > reply.size or not raise_to(
            &slot.connection.seen, reply.data + vector + 1, reply.size - vector - 3
        ):
            return False
        deliver(self.connections, slot, reply.data + PAIR_BYTES, scan.at)
        return True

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
                self._clear_marks()
            if not slot.writes:
                slot.overtaken = self._is_marked(slot)
            else:
                self._mark(slot)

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
            if batch.member > 0 and elsewhere:
                slot.tried |= <uint64_t>1 << batch.member
            self._route_again(batch, slot)
        self._free_batch(batch)

    cdef bint _can_repeat(self, const Slot* slot) noexcept nogil:
        """Whether a write that may have been applied can be sent again: it has a request id, and is not pipelined."""
        return (
            slot.once and self.leaders.governs(slot.level, slot.flags) and slot.connection != NULL
            and slot.connection.first_slot == slot == slot.connection.last_slot and not slot.in_session
        )

    cdef void _route_again(self, Batch* batch, Slot* slot) noexcept nogil:
        cdef const uint8_t* text = batch.text.data + slot.start
        cdef size_t consumed = 0
        cdef char refusal[REFUSAL_BYTES]
        cdef const Command* command
        cdef int target
        if slot.connection == NULL:
            answer(self.connections, slot, b"")
            return
        parser_next(&self.rereader, text, slot.size, &consumed)
        command = stored_command(&self.rereader, slot.flags & FLAG_CONTEXT, ALREADY_STORED, self.levels.databases)
        self.leaders.check()
        target = self.routes.route(command, &self.rereader, slot.level, slot.flags, slot.tried)
        if target == TARGET_SPLIT and not (
            self.routes.divisible[command.index] or self.routes.crosses_sets(command, &self.rereader)
        ):
            target = TARGET_LATER   # a replica set has one leader, except during a handover
        parser_restart(&self.rereader)
        if slot.in_doubt and target < TARGET_HERE:
            target = TARGET_LATER
        if target == TARGET_NO_QUORUM:
            self.reads.describe(REFUSAL_UNAVAILABLE, self.routes.lack, refusal)
            answer(self.connections, slot, refusal)
            return
        if target == TARGET_SPLIT and slot.connection.first_slot == slot == slot.connection.last_slot:
            # It is a run of its own, so it can begin again and be divided.
            self._take_back(slot, text)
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
        if not self._enter(slot, text, slot.size, target):
            answer(self.connections, slot, NO_MEMORY)

    cdef void _take_back(self, Slot* slot, const uint8_t* text) noexcept nogil:
        """Put the command of a connection's only slot back into its input."""
        cdef Connection* c = slot.connection
        cdef Slice command = slice_of(text, slot.size)
        cdef size_t consumed = 0
        cdef int failed = 0
        if slot.flags & FLAG_CONTEXT and not carries_contexts(c):
            self.wrapped.size = 0
            failed = parser_next(&self.rereader, text, slot.size, &consumed) != Parsed.PARSE_COMMAND
            if not failed:
                strip_context(&self.rereader)
                failed = put_command(&self.wrapped, NULL, &self.rereader)
            parser_restart(&self.rereader)
            command = buffer_slice(&self.wrapped)
        if failed or input_prepend(c, command) < 0:
            c.behind = False
            answer(self.connections, slot, NO_MEMORY)
            return
        c.limit_ns = max(slot.deadline_ns - monotonic_ns(), 1)
        answer(self.connections, slot, b"")

    cdef void _move_reads(self) noexcept nogil:
        """Send what was to be read at a member that can't be reached any more to another one; it may be long silent.

        But not what is read before or after a write of the same connection there: that one may still be run.
        """
        cdef Batch* batch = self.batches
        cdef Slot* slot
        cdef size_t i, end
        while batch != NULL:
            if batch.state == BATCH_SENT and batch.member != 0 and (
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

    def renumber(self, list moved not None):
        """Let what is under way know the members by their new numbers."""
        cdef Connection* c = self.connections.first
        cdef Batch* batch = self.batches
        cdef size_t i
        while c != NULL:
            c.wrote_at = _moved_mask(moved, c.wrote_at)
            c = c.next
        self.routes.reachable = _moved_mask(moved, self.routes.reachable)
        while batch != NULL:
            if batch.member > 0:
                batch.member = moved[batch.member] if batch.member < len(moved) else MEMBER_GONE
            for i in range(batch.count):
                if batch.slots[i] != NULL:
                    batch.slots[i].tried = _moved_mask(moved, batch.slots[i].tried)
            batch = batch.next

    cdef bint _expire_batch(self, Batch* batch, int64_t now) noexcept nogil:
        """Answer the commands whose deadline has passed. Returns whether there were any."""
        cdef uint64_t before = self.counters.expired
        cdef size_t i
        cdef Slot* slot
        cdef const char* text
        for i in range(batch.count):
            slot = batch.slots[i]
            if slot != NULL and now < self.levels.watchdog.grace_until_ns():
                slot.deadline_ns = self.levels.watchdog.deferred(slot.deadline_ns, slot.latest_ns)
            if slot != NULL and slot.deadline_ns <= now:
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
