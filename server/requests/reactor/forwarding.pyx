"""Commands of keys that other nodes answer for; forwarding.pxd says how."""

cimport cython
from libc.stdint cimport int64_t, uint8_t
from libc.stdlib cimport free
from libc.string cimport strlen

from everwrite.server.commands.resp.dispatch cimport FAMILY_WRITE, Command, command_at, command_of, maps_keys
from everwrite.server.commands.resp.resp cimport (
    REPLY_BYTES_MAX, Parsed, Reply, parser_free, parser_init, parser_next, parser_restart,
)
from everwrite.server.requests.connections.buffer_budget cimport budget_exceeded
from everwrite.server.requests.connections.connection cimport (
    BATCH_NOT_SERVED, FLAG_CONTEXT, FLAG_FOLLOWS, Connection, ServedBatch, Slot, buffer_reset, is_bound, is_dead,
    monotonic_ns,
)
from everwrite.server.requests.connections.context cimport carries_contexts, has_context, put_command, strip_context
from everwrite.server.requests.connections.counts cimport count_commands, note_command
from everwrite.server.requests.connections.databases cimport database_in, key_database, store_keys
from everwrite.server.requests.connections.pending cimport pending_end
from everwrite.server.requests.connections.slots cimport add_slot, deliver, new_slot, run_begins
from everwrite.server.requests.connections.virtual_connections cimport open_virtual, return_batch
from everwrite.server.requests.reactor.admission cimport Admission
from everwrite.server.requests.routing.batch_exchange cimport BatchExchange
from everwrite.server.requests.routing.blocking cimport Blocking
from everwrite.server.requests.routing.caching cimport (
    CACHED_BREAK, CACHED_HELD, CACHED_NOTHING, CACHED_REPLIED, Caching,
)
from everwrite.server.requests.routing.forward_queue cimport NO_MEMORY, ForwardCounters, ForwardQueue
from everwrite.server.requests.routing.held_replies cimport HeldReplies
from everwrite.server.requests.routing.levels cimport is_data_command
from everwrite.server.requests.routing.peer_replies cimport GONE
from everwrite.server.requests.routing.quorum_reads cimport (
    REFUSAL_BYTES, REFUSAL_UNAVAILABLE, QuorumReads, cancel_repeat, repeat_question,
)
from everwrite.server.requests.routing.quorums cimport LEVEL_ALL, LEVEL_LOCAL_QUORUM, PARTITION_ANY
from everwrite.server.requests.routing.routes cimport (
    TARGET_GONE, TARGET_HERE, TARGET_LATER, TARGET_NO_QUORUM, TARGET_SPLIT,
)
from everwrite.server.requests.routing.shared_batches cimport SharedBatches
from everwrite.util.coding cimport Slice, buffer_free, buffer_slice, put_bytes, slice_of

cdef enum:
    RUN_BYTES_MAX = 1 << 20


cdef inline bint _names_instance(Forwarder forwarder, const Command* command) noexcept nogil:
    """Whether the scout's command, of database 0, has a key that is stored under another name."""
    return command != NULL and not command.stored_keys and maps_keys(
        command, forwarder.scout.args, forwarder.scout.count, forwarder.levels.databases, 0
    )


@cython.final
cdef class Forwarder:
    """Sends commands to the nodes that run them, and serves other nodes' batches through `peers`; see `Frontend`."""

    def __cinit__(self, Admission admission, QuorumReads reads, HeldReplies replies, Blocking blocking):
        self.admission = admission
        self.connections = admission.connections
        self.levels = admission.levels
        self.leaders = admission.leaders
        self.routes = admission.keys.routes
        self.transactions = admission.transactions
        self.reads = reads
        self.blocking = blocking
        parser_init(&self.scout)
        self.caching = Caching()
        self.caching.databases = self.levels.databases
        self.queue = ForwardQueue(self.connections, self.levels, self.routes, reads, self.caching)
        self.exchange = BatchExchange(self.queue, SharedBatches(replies), blocking.peers)

    def __dealloc__(self):
        parser_free(&self.scout)
        buffer_free(&self.built)
        buffer_free(&self.queued)
        buffer_free(&self.wrapped)

    # -- for the frontend

    cdef Connection* serve(self, const ServedBatch* batch, int level, int protocol, int bypass, Slice text) noexcept:
        if self.connections.closed or not self.connections.has_room(NULL):
            return NULL
        return open_virtual(self.connections, batch, level, protocol, bypass, text)

    def statistics(self):
        """Counters and gauges of forwarding, by name."""
        cdef ForwardCounters* counters = &self.queue.counters
        return {
            "forwarded": counters.commands,
            "forward_batches": counters.batches,
            "forwards_retried": counters.retried,
            "forwards_refused": counters.refused,
            "forwards_unknown": counters.unknown,
            "forwards_recovered": counters.recovered,
            "forwards_unreachable": counters.unreachable,
            "forwards_expired": counters.expired,
            "forwards_paced": self.exchange.pacing.paced,
            "forwards_waiting": self.connections.slots_waiting,
            "forwards_served": counters.served,
            **self.caching.statistics(),
        }

    # -- where commands run

    cdef int detour(self, Connection* c, const Command* command, const uint8_t* data, size_t size) noexcept nogil:
        cdef char text[REFUSAL_BYTES]
        cdef Slice known
        cdef int level = self.levels.level_of(c, command, &c.parser)
        cdef int target = self.routes.route(command, &c.parser, level, c.batch.flags, 0)
        if target == TARGET_HERE:
            if not self._joins_wave(c, command, level):
                return DETOUR_NONE
            self.gather(c, data, size)
            return DETOUR_TAKEN
        if is_bound(c) and not command.keyed:
            return DETOUR_NONE
        if c.read.credit:
            # The lease has lapsed since the quorum read.
            repeat_question(c)
        if target == TARGET_NO_QUORUM:
            self.reads.describe(REFUSAL_UNAVAILABLE, self.routes.lack, text)
            self._refuse_now(c, text)
        elif is_bound(c) and not self.caching.takes(command, &c.parser, level):
            return_batch(c, BATCH_NOT_SERVED)
        elif target == TARGET_SPLIT and command.divisible:
            return DETOUR_SPLIT
        elif target == TARGET_GONE:
            known = self.caching.last_known(c, command, &c.parser, data, size, level)
            self.queue.counters.unreachable += known.size == 0
            self._reply_now(c, known if known.size else slice_of(<const uint8_t*>GONE, strlen(GONE)))
        elif not self.connections.has_room(c):
            self._refuse_now(c, b"-ERR the node's memory for requests is used up; try again later\r\n")
        else:
            self.gather(c, data, size)
        return DETOUR_TAKEN

    cdef bint _joins_wave(self, const Connection* c, const Command* command, int level) noexcept nogil:
        """Whether a client's write to a key of this node goes with the next wave, to share its commit."""
        return (
            self.connections.now_ns < self.exchange.waves.until_ns and command != NULL
            and command.family == FAMILY_WRITE and self.routes.key_count == 1
            and level == LEVEL_LOCAL_QUORUM and self.leaders.governs(level, c.batch.flags)
            and not (c.batch.token or c.read.credit or c.session.causal or self._goes_alone(c, command, level))
            and not budget_exceeded(&self.connections.budget)
        )

    cdef void _refuse_now(self, Connection* c, const char* text) noexcept nogil:
        self._reply_now(c, slice_of(<const uint8_t*>text, strlen(text)))

    cdef void _reply_now(self, Connection* c, Slice reply) noexcept nogil:
        """Answer the command that the connection's parser holds."""
        pending_end(c)
        cancel_repeat(c)
        count_commands(c, 1)
        if put_bytes(&c.output, reply.data, reply.size) < 0:
            self.connections.drop(c)

    cdef void gather(self, Connection* c, const uint8_t* data, size_t size) noexcept nogil:
        """Enter the run of commands that begins at `data` and may go out at once, or refuse the first one."""
        cdef size_t at = 0, consumed = 0, first = 0
        cdef int64_t deadline_ns = c.read.deadline_ns if c.read.anew and c.read.deadline_ns else (
            monotonic_ns() + (c.pending.limit_ns or self.levels.patience(c))
        )
        # A sender that has set a timeout of its own may report the commands as failed after it.
        cdef bint firm = c.batch.expires_ns or 0 < c.batch.timeout_ns < self.levels.timeout_ns
        cdef int64_t latest_ns = deadline_ns if firm else self.levels.latest_deadline(c)
        cdef const Command* command
        cdef Slot* slot
        cdef int target, level, flags, begun, partition, commands = 0, elsewhere = 0, first_target = 0, first_level = 0
        cdef int database, commands_max = run_begins(c), first_home = 0
        cdef bint wraps = has_context(c) and not carries_contexts(c), executes, alone, homed = False
        cdef Slice text
        if not self.admission.may_read_ahead(c):
            commands_max = 1
        self.caching.begin_run()
        while commands < commands_max and at < size:
            if parser_next(&self.scout, data + at, size - at, &consumed) != Parsed.PARSE_COMMAND:
                break
            if commands and at + consumed > RUN_BYTES_MAX:
                break
            database = database_in(strip_context(&self.scout)) if carries_contexts(c) else key_database(c)
            command = command_of(self.scout.args, self.scout.count)
            text = slice_of(data + at, consumed)
            if commands and not self.admission.authorizes(c, command, &self.scout):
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
            if database == 0 and self.levels.databases.count and _names_instance(self, command):
                # Global keys of database 0 travel without a context, in another batch, which this one could overtake.
                if not (wraps or carries_contexts(c)):
                    if commands:
                        break
                    wraps = True
                self.caching.run_writes = True  # bypasses the cache, which drops contexts
            self.wrapped.size = 0
            # A command with a context has its keys as the client names them.
            if wraps and put_command(&self.wrapped, c, &self.scout):
                break
            if commands == 0:
                if store_keys(&self.scout, database, self.levels.databases, &command) != NULL:
                    break
            elif not self.admission.admits_following(c, &self.scout, database, &command):
                break
            level = self.levels.level_of(c, command, &self.scout)
            flags = c.batch.flags | (FLAG_FOLLOWS if homed and first_target >= 0 else 0)
            target = self.routes.route(command, &self.scout, level, flags, 0)
            partition = self.routes.partition
            alone = self._goes_alone(c, command, level)
            if alone and commands:
                break
            if target == TARGET_HERE:
                target = 0
            if commands == 0:
                first_target, first_level, first_home = target, level, self.routes.home
                if target < 0:
                    target = TARGET_LATER   # also if the route has changed since `detour`
            elif (target < 0 and target != TARGET_LATER) or level > LEVEL_ALL:
                break
            elif homed and not self.routes.homed:
                break   # it would overtake the earlier commands if those have to wait for their home
            elif first_home or self.routes.home:
                # A home sees all that this region has run before, and this region what the home has.
                if self.routes.home != first_home or level != first_level:
                    break
            elif not self.routes.quorums.sharded and (target != first_target or level != first_level):
                # Where every node holds every key, a pipeline runs in its order.
                break
            homed = self.routes.homed
            level = min(level, LEVEL_ALL)   # the first one Python runs, at its own level, or it is refused
            self._answer_queued(c)
            if is_dead(c):
                break
            begun = self.caching.begin_command(c, command, &self.scout, text, level, self.routes.reachable, &target)
            if begun == CACHED_BREAK:
                break
            if begun != CACHED_REPLIED:
                slot = new_slot(self.connections, c, command, level, partition, deadline_ns)
                if slot != NULL:
                    slot.latest_ns = latest_ns
                    self.queue.note_home(slot, command, &self.scout)
                if slot != NULL and wraps and not self.caching.lease:
                    slot.flags |= FLAG_CONTEXT
                    slot.in_session = c.session.causal and is_data_command(command, &self.scout)
                    text = buffer_slice(&self.wrapped)
                if slot == NULL or (begun != CACHED_HELD and not self.queue.enter(slot, text.data, text.size, target)):
                    free(slot)
                    break
                slot.lease = self.caching.lease
                add_slot(self.connections, c, slot)
                if begun == CACHED_HELD:
                    deliver(self.connections, slot, self.caching.reply.data, self.caching.reply.size)
            note_command(c, command.index)
            if executes:
                self.transactions.end(c)
            if commands == 0:
                first = consumed
            commands += 1
            elsewhere += begun == CACHED_NOTHING and target > 0
            at += consumed
            # A session's next command carries what this one has seen.
            if alone or (wraps and c.session.causal):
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
        pending_end(c)
        cancel_repeat(c)
        count_commands(c, commands)
        self.ahead = at - first
        self.exchange.waves.gathered += c.run.last != NULL and c.run.last.writes
        self.queue.counters.commands += elsewhere

    cdef bint _goes_alone(self, const Connection* c, const Command* command, int level) noexcept nogil:
        """Whether the command that was routed last has to be a run of its own."""
        if self.routes.key_count == 0 or command.run == NULL or c.pending.awaits:
            return True
        if command.may_block and c.batch.token == 0:
            return True
        if self.routes.home:
            return command.divisible and self.routes.key_count > 1 and not self.routes.has_one_leader(self.routes.home)
        # It may have another target, or level, than a command that names only one of its keys.
        if self.routes.partition != PARTITION_ANY:
            return self.routes.key_count > 1 and self.levels.bucket_count > 0
        return self.routes.quorums.sharded or command.divisible or level > LEVEL_ALL

    cdef bint _queue(self, Connection* c, const Command* command, Slice text) noexcept nogil:
        """Answer a command of a transaction within a run, so that its EXEC can join that. False: it ends the run."""
        cdef Reply writer
        if c.run.first == NULL or not self.transactions.answers_at_once(command):
            return False
        writer.out, writer.protocol, writer.failed, writer.limit = &self.queued, c.session.protocol, 0, REPLY_BYTES_MAX
        self.transactions.take(c, command, &self.scout, text, &writer)
        if writer.failed:
            self.connections.drop(c)
        return not writer.failed

    cdef void _answer_queued(self, Connection* c) noexcept nogil:
        """Give the replies of `_queue` their place in the run."""
        cdef Slot* slot
        if self.queued.size and not is_dead(c):
            slot = new_slot(self.connections, c, command_at(0), 0, PARTITION_ANY, 0)
            if slot == NULL:
                self.connections.drop(c)
            else:
                add_slot(self.connections, c, slot)
                deliver(self.connections, slot, self.queued.data, self.queued.size)
        buffer_reset(&self.queued)
