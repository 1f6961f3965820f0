"""What commands announce; see events.pxd."""

cimport cython
from libc.stdint cimport int64_t, uint64_t
from libc.stdio cimport snprintf
from libc.string cimport strcmp

from everwrite.crdt.clock cimport Dot
from everwrite.crdt.state cimport SPACE_USER, head_context, head_deadline, head_evicted, head_kind, put_expiry_key
from everwrite.keys.changes.change_cursor cimport ChangeCursor
from everwrite.keys.ttl.expiry cimport expiry_iterator, indexed_expiry, indexed_key, reap_due
from everwrite.keys.changes.key_changes cimport KEY_EXPIRED, KEY_OWN, KeyChange, changed_key
from everwrite.keys.keyspace cimport Keyspace
from everwrite.keys.preloading cimport PRELOAD_READS_MAX
from everwrite.replica.store cimport Store
from everwrite.server.commands.handlers.internal.once_commands cimport is_record
from everwrite.server.commands.resp.dispatch cimport (
    COMMANDS_MAX, FAMILY_CONNECTION, FAMILY_READ, KEY_BYTES_MAX, Call, Command, KeyWalk, arity_fits, keys_begin,
    keys_next,
)
from everwrite.server.commands.resp.resp cimport Reply, reply_array, reply_bulk, reply_error
from everwrite.server.requests.connections.client cimport Client
from everwrite.server.requests.connections.connection cimport (
    AWAITS_ATTEMPT, KEPT_BUFFER_BYTES, Connection, is_open, monotonic_ns,
)
from everwrite.server.requests.routing.call_frame cimport CallFrame
from everwrite.server.requests.routing.held_replies cimport HeldReplies
from everwrite.server.requests.routing.leaders cimport ROLE_HOLDER, ROLE_NONE
from everwrite.server.requests.routing.quorums cimport LEVEL_ALL, LEVEL_LOCAL_QUORUM, LEVEL_ONE, PARTITION_ANY
from everwrite.storage.lsm cimport LsmIterator
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport (
    Buffer, Slice, buffer_free, buffer_slice, empty_slice, put_bytes, put_u8, slice_equal, slice_of,
)
from everwrite.util.status cimport Status

import logging
from collections import deque

from everwrite.server.commands.handlers.command_table import TABLE

cdef enum:
    EXPIRED_KEYS_MAX = 1000     # per call
    DECLARED_KEYS_MAX = 64      # of a script, that a read is compared with; later ones count as undeclared
    PRELOAD_LEAD_MS = 1000      # before a key's expiry
    PRELOAD_KEYS_MAX = 250      # per call

cdef const char* UNTRACKED = (
    b"ERR the script has run, but its reply is withheld: the keys that it read could not be reported to client "
    b"tracking; see the node's log"
)

cdef object logger = logging.getLogger("everwrite.frontend")


cdef bint _declares(const Call* script, Slice key) noexcept nogil:
    cdef KeyWalk walk = keys_begin(script.command, script.args, script.count)
    while walk.found < DECLARED_KEYS_MAX and keys_next(&walk) and walk.position:
        if slice_equal(walk.key, key):
            return True
    return False


cdef void _prepare(void* events, Store _store, Call* call, size_t _start, bint _changed) noexcept nogil:
    (<Events>events).before_command(call)


cdef void _observe(void* events, Store _store, Call* call, size_t start, bint changed) noexcept nogil:
    (<Events>events).after_command(call, start, changed)


@cython.final
cdef class MessageGate:
    """Holds the messages of a command that this region has committed, until other regions have acknowledged it."""

    cdef Events events
    cdef list held
    cdef bint decided
    cdef bint acknowledged

    def __cinit__(self, Events events not None):
        self.events = events
        self.held = []

    def decide(self, *, bint acknowledged):
        """Deliver the messages, or drop them. That includes those still queued behind other commands' messages."""
        self.decided, self.acknowledged = True, acknowledged
        if self.held:
            held, self.held = self.held, []
            self.take(held)
            self.events.release()

    cdef int take(self, list messages) except -1:
        if not self.decided:
            self.held += messages
        elif self.acknowledged:
            self.events.ready += messages
        else:
            self.events.dropped += len(messages)
        return 0


@cython.final
cdef class _Pending:
    """The messages of one command, which wait for this node's writes up to `timestamp`."""

    cdef list messages
    cdef MessageGate gate
    cdef uint64_t client
    cdef uint64_t timestamp
    cdef int level
    cdef set partitions
    cdef bint changed
    cdef bint leased
    cdef bint committed
    cdef int64_t deadline_ns

    cdef bint is_deposed(self, HeldReplies replies) noexcept:
        cdef int partition
        if self.leased and not self.committed:
            for partition in self.partitions:
                if replies.leaders.role(partition) == ROLE_NONE:
                    return True
        return False

    cdef bint is_committed(self, HeldReplies replies, int64_t now) noexcept:
        """As for a reply, acknowledgements count only under the lease: replicas also acknowledge void writes."""
        cdef int partition
        if self.committed:
            return True
        if self.timestamp > replies.synced:
            return False
        for partition in self.partitions:
            if self.leased and (now >= replies.leaders.until_ns or replies.leaders.role(partition) < ROLE_HOLDER):
                return False
            if self.level > LEVEL_ONE and not replies.quorums.reached(partition, self.level, self.timestamp):
                return False
        return True


@cython.final
cdef class Events:
    """Passes what the commands of a frontend announce to a `pubsub.service.PubSub`."""

    def __cinit__(self, HeldReplies replies not None, CallFrame frame not None):
        self.frame = frame
        self.store = replies.store
        self.connections = replies.connections
        self.replies = replies
        self.staged = []
        self.ready = []
        self.pending = deque()
        self.pending_by_client = {}
        self.undeclared = set()

    def __dealloc__(self):
        buffer_free(&self.existed)
        buffer_free(&self.expiry_cursor)
        buffer_free(&self.preload_cursor)

    # -- for the listener

    def listen(self, listener):
        """Set the object that is called with messages, observed commands, expired keys and tracked commands."""
        self.listener = listener

    def stage(self, message):
        """From a handler or an observer: announce a message if the outermost command stands."""
        self.staged.append(message)
        self.has_staged = True

    def request_delivery(self):
        """Have `listener.deliver` called soon, also without messages."""
        if not self.requested:
            self.requested = True
            if not (self.connections.ticking or self.releasing):
                self.connections.wake_up()

    def watch_commands(self, indexes, scripts):
        """Report these rows of the command table to `listener.observed` when they write or miss a key.

        The keys that the rows `scripts` read without declaring them go to `listener.script_read`.
        """
        cdef int index
        for index in range(COMMANDS_MAX):
            self.watched[index] = index in indexes
            self.scripts[index] = index in scripts
        for index in indexes:
            self.sources[index] = sum(("RO" in spec.flags.split()) << at for at, spec in enumerate(TABLE[index].keys))
        self.frame.call.observer = <void*>self
        self.frame.call.prepare = self.frame.call.observe = NULL
        if indexes or scripts:
            self.frame.call.prepare = _prepare
            self.frame.call.observe = _observe

    def watch_expiry(self, bint on):
        """Report the keys that expire from now on to `listener.expired`, or stop to."""
        if on and not self.watches_expiry:
            self.expired_until_ms = self.store.clock.now_ms()
            self.expiry_cursor.size = 0
            self.ttl_changes = ChangeCursor(self.store, durable=False)
        elif self.watches_expiry and not on:
            self.ttl_changes.stop()
        self.watches_expiry = on

    def replay_expiry(self, int64_t since_ms, partitions):
        """Report the keys of these partitions, a bit mask, that have expired since then and are still stored."""
        if since_ms < self.expired_until_ms:
            self.replayed = partitions | (self.replayed if self.expired_until_ms < self.replay_until_ms else 0)
            self.replay_until_ms = max(self.replay_until_ms, self.expired_until_ms)
            self.expired_until_ms, self.expiry_cursor.size = since_ms, 0

    def poll_expiry(self):
        """Look for expired keys now. Returns whether more are due."""
        cdef int64_t now = self.store.clock.now_ms()
        if not self.watches_expiry or self.store.errors.closed:
            return False
        with nogil:
            self.store.lock()
            self.report_expired()
            self.store.unlock()
        self.release()
        return self.expired_until_ms < now and self.expiry_cursor.size > 0

    def preload_expiring(self):
        """Start reading the keys that expire soon, since `report_expired` cannot wait. Returns whether any are left."""
        cdef bint unfinished
        if not self.watches_expiry or self.store.errors.closed:
            return False
        with nogil:
            self.store.lock()
            unfinished = self._preload_expiring()
            self.store.unlock()
        return unfinished

    def leads(self, bytes key not None):
        """Whether this node is the one in its region that announces what happens to a stored key."""
        return self._leads(bytes_slice(key))

    @property
    def waiting(self):
        """The number of commands whose messages wait for acknowledgements."""
        return len(self.pending)

    cdef bint _leads(self, Slice key) noexcept nogil:
        if self.replies.quorums.members == 1:
            return True
        return self.replies.leaders.leased and (
            self.replies.leaders.roles[self.replies.quorums.ring_partition(key)] != ROLE_NONE
        )

    cdef bint _is_replayed(self, Slice key) noexcept with gil:
        return self.replayed >> self.replies.quorums.ring_partition(key) & 1

    # -- messages

    cdef void settle(self, Connection* c, const Call* call, int level, size_t start, bint changed) noexcept with gil:
        cdef KeyWalk walk = keys_begin(call.command, call.args, call.count)
        cdef set partitions
        cdef list messages = self.staged
        self.staged = []
        self.has_staged = False
        self.settled += 1
        if not changed and (call.aborted or start >= c.output.size or c.output.data[start] == c'-'):
            return
        if call.command.family != FAMILY_CONNECTION:
            if c.batch.request_id and messages:
                self.listener.staged_for(
                    c.batch.request_id, c.counts.commands - 1, self.store.keyspace.last_timestamp(), messages
                )
            partitions = set()
            while keys_next(&walk):
                partitions.add(self.replies.leaders.partition_of(walk.key))
            self._enqueue(messages, c.id, self.store.keyspace.last_timestamp(), level, partitions, changed)
            return
        if self.pending:
            # A message must not overtake those of a command that has been answered.
            self._take_pending()
        if self.pending_by_client and c.id in self.pending_by_client:
            self._enqueue(messages, c.id, 0, 0, None, True)
        else:
            self.ready += messages

    cdef int _enqueue(self, list messages, uint64_t client, uint64_t timestamp, int level, set partitions,
                      bint changed) except -1:
        cdef _Pending entry = _Pending.__new__(_Pending)
        cdef Client sender = self.connections.clients_by_id.get(client)
        entry.messages = messages
        entry.gate = None if sender is None else sender.gate
        entry.client = client
        entry.timestamp = timestamp
        entry.level = min(level, LEVEL_ALL)
        entry.partitions = partitions or {PARTITION_ANY}
        entry.changed = changed
        entry.leased = self.replies.leaders.governs(level, 0)
        entry.deadline_ns = monotonic_ns() + self.replies.levels.timeout_ns
        self.pending.append(entry)
        self.pending_by_client[client] = self.pending_by_client.get(client, 0) + 1
        return 0

    cdef int _take_pending(self) except -1:
        cdef _Pending entry
        cdef int64_t now = monotonic_ns()
        cdef bint failed = self.replies.store_failed or self.store.errors.refused != 0, synced
        while self.pending:
            entry = self.pending[0]
            synced = entry.timestamp <= self.replies.synced
            if (failed and entry.changed and entry.timestamp) or entry.is_deposed(self.replies):
                self.dropped += len(entry.messages)
            elif not entry.messages or entry.is_committed(self.replies, now):
                if entry.gate is None:
                    self.ready += entry.messages
                else:
                    entry.gate.take(entry.messages)
            elif synced and now >= self.replies.levels.watchdog.deferred(
                entry.deadline_ns, entry.deadline_ns + self.replies.levels.watchdog.limit_ns
            ):
                self.dropped += len(entry.messages)
            else:
                break
            self.pending.popleft()
            left = self.pending_by_client.pop(entry.client) - 1
            if left:
                self.pending_by_client[entry.client] = left
        return 0

    cdef bint lags(self) noexcept nogil:
        return self.changes is not None and not self.store.errors.closed and self.changes.lags()

    cdef int release(self) except -1:
        cdef bint lags = self.lags()
        if self.releasing or self.listener is None:
            return 0
        self.releasing = True
        try:
            while True:
                if self.pending_by_client:
                    self._take_pending()
                    self.note_commits()
                if not (self.ready or self.requested or self.connections.departed):
                    if not lags:
                        return 0
                    lags = False
                    self.listener.log_grew()
                    continue
                messages, self.ready = self.ready, []
                departed, self.connections.departed = self.connections.departed, []
                self.requested = False
                self.listener.deliver(messages, departed)
        finally:
            self.releasing = False

    def note_commits(self):
        """Mark the waiting messages of committed commands, which the end of a lease or tenure must not drop."""
        cdef _Pending entry
        cdef int64_t now = monotonic_ns()
        for entry in self.pending:
            if entry.timestamp > self.replies.synced:
                break
            entry.committed = entry.is_committed(self.replies, now)

    cdef int depose(self) except -1:
        cdef _Pending entry
        for entry in self.pending:
            if entry.is_deposed(self.replies):
                self.dropped += len(entry.messages)
                entry.messages = []
        return 0

    # -- subscribers and tracking

    cdef bint answer_subscriber(self, Connection* c, const Command* command) noexcept nogil:
        cdef char text[200]
        cdef Reply* reply
        cdef bint ping
        if command == NULL or not arity_fits(command, c.parser.count) or command.subscription or command.unsubscribes:
            return False
        ping = strcmp(command.text, b"ping") == 0
        if ping and c.parser.count > 2:
            return False
        reply = self.connections.begin_reply(c)
        if ping:
            reply_array(reply, 2)
            reply_bulk(reply, slice_of(b"pong", 4))
            reply_bulk(reply, c.parser.args[1] if c.parser.count == 2 else empty_slice())
        else:
            snprintf(
                text, sizeof(text), b"ERR Can't execute '%s': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / "
                b"RESET are allowed in this context", command.text,
            )
            reply_error(reply, text)
        if reply.failed:
            self.connections.drop(c)
        return True

    cdef void track(self, Connection* c, Slice commands) noexcept with gil:
        try:
            self.listener.tracked(
                self.connections.client_of(c), slice_bytes(commands), c.pending.awaits == AWAITS_ATTEMPT
            )
        except Exception:
            logger.exception("tracking the keys of a client failed")
            # Its cache would go stale.
            self.connections.drop(c)

    cdef void track_blocked(self, Connection* c, bint retried) noexcept with gil:
        try:
            if is_open(c):
                self.listener.attempted(self.connections.client_of(c), retried, c.pending.awaits == AWAITS_ATTEMPT)
        except Exception:
            logger.exception("tracking the keys of a blocked client failed")
            self.connections.drop(c)

    # -- observation

    cdef bint _exists(self, Slice key) noexcept nogil:
        return key.size <= KEY_BYTES_MAX and self.store.keyspace.begin(key) > 0

    cdef void before_command(self, Call* call) noexcept nogil:
        cdef KeyWalk walk
        if self.scripts[call.command.index]:
            self.script = call
        if not self.watched[call.command.index] or call.internal:
            return
        self.timestamp_before = self.store.keyspace.last_timestamp()
        self.misses_before = call.misses
        self.existed.size = 0
        walk = keys_begin(call.command, call.args, call.count)
        while keys_next(&walk) and walk.position:
            put_u8(&self.existed, self._exists(walk.key))

    cdef void after_command(self, Call* call, size_t start, bint changed) noexcept nogil:
        if self.script != NULL:
            self._after_script_command(call, start)
        if not self.watched[call.command.index] or call.internal or call.reply.failed:
            return
        if (changed or call.misses != self.misses_before) and start < call.reply.out.size:
            if call.reply.out.data[start] != c'-':
                self._tell_command(call, start)
        if self.existed.capacity > KEPT_BUFFER_BYTES:
            buffer_free(&self.existed)

    cdef void _tell_command(self, Call* call, size_t start) noexcept with gil:
        cdef KeyWalk walk = keys_begin(call.command, call.args, call.count)
        cdef bint existed, is_source
        cdef size_t i
        try:
            keys = []
            while keys_next(&walk) and walk.position and walk.found <= self.existed.size:
                existed = self.existed.data[walk.found - 1] != 0
                # A second lookup can need another block, and the command can no longer be restarted.
                is_source = self.sources[call.command.index] >> (walk.spec - 1) & 1
                keys.append((slice_bytes(walk.key), existed, existed if is_source else self._exists(walk.key)))
            words = []
            for i in range(call.count):
                words.append(slice_bytes(call.args[i]))
            reply = slice_bytes(slice_of(call.reply.out.data + start, call.reply.out.size - start))
            self.listener.observed(
                call.command.index, words, keys, reply, self.timestamp_before, self.store.keyspace.last_timestamp()
            )
        except Exception:
            logger.exception("announcing the events of a command failed")

    cdef void _after_script_command(self, const Call* call, size_t start) noexcept nogil:
        cdef KeyWalk walk
        if call == self.script:
            self.script = NULL
            if self.has_undeclared and not self._tell_undeclared(call):
                # Its client, which may be at another node, would cache a result that nothing invalidates.
                call.reply.out.size = start
                reply_error(call.reply, UNTRACKED)
        elif call.command.family == FAMILY_READ and not call.internal:
            walk = keys_begin(call.command, call.args, call.count)
            while keys_next(&walk) and walk.position:
                if not _declares(self.script, walk.key):
                    self._note_undeclared(walk.key)

    cdef void _note_undeclared(self, Slice key) noexcept with gil:
        self.has_undeclared = True
        try:
            self.undeclared.add(slice_bytes(key))
        except MemoryError:
            self.lacks_undeclared = True

    cdef bint _tell_undeclared(self, const Call* script) noexcept with gil:
        """Returns whether all of the keys were reported."""
        cdef bint complete = not self.lacks_undeclared
        self.has_undeclared = self.lacks_undeclared = False
        try:
            keys, self.undeclared = self.undeclared, set()
            self.listener.script_read([slice_bytes(script.args[0]), slice_bytes(script.args[1])], keys)
        except Exception:
            logger.exception("reporting the keys that a script has read failed")
            return False
        return complete

    # -- eviction and expiry

    cdef void tell_evicted(self, Slice key) noexcept with gil:
        cdef int level = LEVEL_LOCAL_QUORUM if self.replies.quorums.members > 1 else 0
        try:
            messages, timestamp = self.listener.evicted(slice_bytes(key)), self.store.keyspace.last_timestamp()
            self._enqueue(messages, 0, timestamp, level, {self.replies.leaders.partition_of(key)}, True)
        except Exception:
            logger.exception("announcing an evicted key failed")

    cdef void report_expired(self) noexcept nogil:
        cdef int64_t now = self.store.clock.now_ms(), deadline = 0
        cdef LsmIterator* it
        cdef Slice stored, key
        cdef int status = 0, looked = 0
        if self.store.errors.failed:
            return
        self._report_late_ttls()
        if now <= self.expired_until_ms:
            return
        if not reap_due(self.store.keyspace):
            self.expired_until_ms = now
            self.expiry_cursor.size = 0
            return
        if self.expiry_cursor.size == 0:
            status = put_expiry_key(&self.expiry_cursor, self.expired_until_ms + 1, empty_slice())
        it = expiry_iterator(self.store.keyspace) if status == 0 else NULL
        if it == NULL:
            return
        status = self.store.keyspace.lsm.seek(it, buffer_slice(&self.expiry_cursor))
        self.expiry_cursor.size = 0
        while status > 0:
            stored = self.store.keyspace.lsm.key(it)
            deadline = indexed_expiry(stored)
            if deadline == 0 or deadline > now:
                break
            if looked == EXPIRED_KEYS_MAX:
                put_bytes(&self.expiry_cursor, stored.data, stored.size)
                now = deadline - 1
                break
            looked += 1
            key = indexed_key(stored)
            if not is_record(key) and self._leads(key) and _expires_at(self.store.keyspace, key, deadline):
                if deadline > self.replay_until_ms or self._is_replayed(key):
                    self._tell_expired(key)
            status = self.store.keyspace.lsm.next(it)
        self.store.keyspace.lsm.iterator_free(it)
        self.expired_until_ms = now

    cdef bint _preload_expiring(self) noexcept nogil:
        cdef int64_t until = self.store.clock.now_ms() + <int64_t>PRELOAD_LEAD_MS
        cdef Buffer* cursor = &self.preload_cursor
        cdef LsmIterator* it
        cdef Slice stored, key
        cdef int status = 0, looked = 0, reads = 0
        if self.store.errors.failed or self.store.keyspace.next_deadline > until:
            return False
        if cursor.size == 0 or indexed_expiry(buffer_slice(cursor)) <= self.expired_until_ms:
            cursor.size = 0
            status = put_expiry_key(cursor, self.expired_until_ms + 1, empty_slice())
        it = expiry_iterator(self.store.keyspace) if status == 0 else NULL
        if it == NULL:
            return False
        self.store.keyspace.lsm.cache.begin_attempt(&self.store.log.wal.end)
        self.store.keyspace.lsm.cache.allow_misses(True)
        status = self.store.keyspace.lsm.seek(it, buffer_slice(cursor))
        while status > 0 and looked < PRELOAD_KEYS_MAX and reads < PRELOAD_READS_MAX:
            stored = self.store.keyspace.lsm.key(it)
            if not 0 < indexed_expiry(stored) <= until:
                break
            # A key can need several reads in turn, so the cursor stays at the first one that has missed.
            if reads == 0:
                cursor.size = 0
                put_bytes(cursor, stored.data, stored.size)
            key = indexed_key(stored)
            if self._leads(key):
                reads += self.store.keyspace.load(SPACE_USER, key) == Status.ERR_MISSED
            looked += 1
            status = self.store.keyspace.lsm.next(it)
        self.store.keyspace.lsm.iterator_free(it)
        return self.store.keyspace.lsm.cache.end_attempt() or looked == PRELOAD_KEYS_MAX

    cdef void _report_late_ttls(self) noexcept nogil:
        cdef const KeyChange* change
        if self.ttl_changes.was_reset():
            self.ttl_changes.restart()
        while (change := self.ttl_changes.take()) != NULL:
            if (
                change.flags & (KEY_EXPIRED | KEY_OWN) == KEY_EXPIRED and change.deadline <= self.expired_until_ms
                and self._leads(changed_key(change))
                and _expires_at(self.store.keyspace, changed_key(change), change.deadline)
            ):
                self._tell_expired(changed_key(change))

    cdef void _tell_expired(self, Slice key) noexcept with gil:
        """Announce the loaded key when a read of it could be answered: under the lease, once its TTL is committed."""
        cdef Keyspace keys = self.store.keyspace
        cdef Dot written = Dot(keys.own_origin, head_context(&keys.head, keys.own_origin))
        cdef int level = LEVEL_LOCAL_QUORUM if self.replies.quorums.members > 1 else 0
        if not keys.uncommitted.has(keys.placement, written, buffer_slice(&keys.key)):
            written.timestamp = 0
        try:
            partitions = {self.replies.leaders.partition_of(key)}
            events, invalidations = self.listener.expired(slice_bytes(key), head_deadline(&keys.head))
            if events:
                self._enqueue(events, 0, written.timestamp, level, partitions, False)
            if invalidations:
                self._enqueue(invalidations, 0, 0, 0, None, True)
        except Exception:
            logger.exception("announcing an expired key failed")


cdef bint _expires_at(Keyspace keys, Slice key, int64_t deadline) noexcept nogil:
    """Whether a key holds a value with this expiry time. The index also has entries of deleted keys and older TTLs."""
    if keys.load(SPACE_USER, key) <= 0 or head_evicted(&keys.head):
        return False
    return head_deadline(&keys.head) == deadline and head_kind(&keys.head) != 0
