"""Blocked clients; see blocking.pxd."""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.stdio cimport snprintf
from libc.stdlib cimport free, malloc

from everwrite.crdt.databases cimport DATABASES, is_database_id, is_instance
from everwrite.crdt.key_map cimport view_of
from everwrite.crdt.state cimport KIND_SEQUENCE, KIND_SORTED_SET, KIND_STREAM
from everwrite.keys.atomic cimport atomic_begin, atomic_rollback
from everwrite.keys.changes.change_cursor cimport ChangeCursor, user_key_hash
from everwrite.keys.preloading cimport PRELOAD_POLLS_MAX
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport (
    FAMILY_WRITE, KEY_BYTES_MAX, Call, Command, KeyWalk, arity_fits, command_of, keys_begin, keys_next, run_command,
    stored_arguments,
)
from everwrite.server.commands.resp.replies cimport is_word
from everwrite.server.commands.resp.resp cimport (
    REPLY_BYTES_MAX, Parsed, Parser, Reply, parser_free, parser_init, parser_next, parser_restart, reply_raw,
)
from everwrite.server.requests.connections.connection cimport (
    AWAITS_ATTEMPT, AWAITS_NOTHING, FLAG_BLOCKING, FLAG_RELAY, PENDING_BLOCKED, PENDING_NONE, Connection, buffer_reset,
    is_blocked, is_dead, is_open, monotonic_ns, unix_ns,
)
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.connections.pending cimport pending_await, pending_enter
from everwrite.server.requests.connections.sockets cimport forget_input_age
from everwrite.server.requests.connections.tls cimport peer_closed
from everwrite.server.requests.routing.batches cimport next_batch_number
from everwrite.server.requests.routing.call_frame cimport CallFrame
from everwrite.server.requests.routing.leaders cimport ROLE_CATCHING_UP
from everwrite.server.requests.routing.levels cimport Levels
from everwrite.server.requests.routing.peer_replies cimport (
    OUTCOME_BLOCKS, OUTCOME_NO_HOME, OUTCOME_UNROUTED, has_marker, outcome_of,
)
from everwrite.server.requests.routing.quorums cimport LEVEL_LOCAL_QUORUM, LEVEL_ONE
from everwrite.server.requests.routing.reservations cimport Reservations
from everwrite.server.requests.routing.routes cimport FIRST_AWAY, TARGET_HERE, Routes, member_bit
from everwrite.util.arguments cimport bytes_slice, bytes_slices, slice_bytes
from everwrite.util.coding cimport (
    Buffer, Slice, buffer_free, buffer_init, buffer_slice, empty_slice, load_u64, put_bytes, put_u64,
)
from everwrite.util.hashing cimport hash64

import heapq
import struct
from collections import deque

from everwrite.server.commands.handlers.command_table import TABLE

cdef enum:
    NOWHERE = -1
    HERE = 0
    REROUTE_NS = 100_000_000      # until a wait without a node is routed again
    IDLE_NS = 1_000_000_000     # for which the log stays open after the last wait
    REQUEST_NS = 1_000_000_000  # a request needs a timeout, though a wait ignores it
    CHANGES_PER_TICK = 32768
    TIMEOUT_SLACK_DIVISOR = 32  # a timeout is late by at most this part of it
    TIMEOUT_SLACK_NS_MAX = 1 << 25
    POP_TAG = 1                 # the turn tag of lists and sorted sets

cdef enum Trial:
    TRIAL_BLOCKS
    TRIAL_PROCEEDS
    TRIAL_WRONG_TYPE            # a reader outlasts a value of another type

# The step by which the intervals grow at which a queue asks for a key that is being read from the disk.
KEY_POLL_NS = 200_000
# How long a turn lasts without an attempt: the waiter that was woken has probably left.
TURN_NS = 250_000_000
# The same where the attempt has to cross regions.
AWAY_TURN_NS = 20_000_000
cdef int64_t TIMEOUT_MS_MAX = <int64_t>1 << 42  # longer ones do not fit in nanoseconds, and never end

cdef bytes READY = b"+READY\r\n"
cdef bytes UNBLOCKED = b"-UNBLOCKED client unblocked via CLIENT UNBLOCK\r\n"
cdef bytes MALFORMED = b"-ERR the request to wait for a blocking command is malformed\r\n"
# A request to wait: the ticket, the database and `Waiter.placed`, then the command. For an instance of a regional
# database, the database is DATABASES and the id precedes the command.
_HEADER = struct.Struct("<qB?")
_INSTANCE = struct.Struct("<I")


cdef bytes _timeout_reply(const Connection* c):
    return b"_\r\n" if c.session.protocol == 3 else b"*-1\r\n"


cdef int64_t _timeout_deadline(int64_t now_ns, int64_t timeout_ns) noexcept:
    """Rounded up, so that idle workers time out together and share rounds and messages to the leader."""
    cdef int64_t slack_ns = TIMEOUT_SLACK_NS_MAX
    while slack_ns > timeout_ns // TIMEOUT_SLACK_DIVISOR:
        slack_ns //= 2
    return (now_ns + timeout_ns) | (slack_ns - 1)


cdef Slice _read_option(const Slice* args, size_t count, const char* name) noexcept nogil:
    """The word after an option of XREADGROUP; empty without that option."""
    cdef Slice value = empty_slice()
    cdef size_t at = 1
    while at + 1 < count and not is_word(args[at], b"STREAMS"):
        if is_word(args[at], name):
            value = args[at + 1]
        at += 3 if is_word(args[at], b"GROUP") else 1 if is_word(args[at], b"NOACK") else 2
    return value


cdef int64_t attempt_deadline(
    const Connection* c, const Command* command, const Parser* parsed, int64_t latest_ns
) noexcept nogil:
    if c.blocking.ticket:
        return min(latest_ns, c.blocking.until_ns or latest_ns)
    if is_word(parsed.args[0], b"XREADGROUP") and _read_option(parsed.args, parsed.count, b"BLOCK").size == 0:
        return latest_ns
    return 0


cdef object _timeout_ms_of(list words):
    """The timeout of a blocking command that writes. Raises ValueError if it has none."""
    cdef bytes name = words[0].lower()
    cdef Slice* args
    if name != b"xreadgroup":
        return float(words[1 if name.endswith(b"mpop") else len(words) - 1]) * 1000
    args = bytes_slices(words)
    try:
        return int(slice_bytes(_read_option(args, len(words), b"BLOCK")))
    finally:
        free(args)


cdef inline uint64_t _group_tag(Slice group) noexcept nogil:
    return hash64(group, 0) | 2  # neither 0 nor POP_TAG


cdef dict _conditions(Waiter waiter, int kind):
    """`WaitQueue.condition` for each key of a waiter; None if it has no conditions."""
    cdef Slice* args
    cdef KeyWalk walk
    if kind and kind != KIND_STREAM:
        return None
    args = bytes_slices(waiter.words)
    try:
        if kind == 0:
            group = slice_bytes(_read_option(args, len(waiter.words), b"GROUP"))
            return dict.fromkeys(waiter.keys, (group, slice_bytes(_read_option(args, len(waiter.words), b"CLAIM"))))
        named = []
        walk = keys_begin(waiter.command, args, len(waiter.words))
        while keys_next(&walk):
            named.append(waiter.words[walk.position])
    finally:
        free(args)
    ids = {}
    for key, after in zip(named, waiter.words[len(waiter.words) - len(named) :]):
        ids.setdefault(key, []).append(after)
    return {key: tuple(ids[key]) for key in waiter.keys}


cdef inline bint _is_empty_queue(WaitQueue queue) noexcept:
    return queue.ring.next == &queue.ring


cdef inline bint _ranks_before(Waiter waiter, const WaitLink* link) noexcept:
    cdef int64_t ticket = (<Waiter>link.waiter).ticket
    return waiter.ticket < ticket if waiter.ticket != ticket else waiter.serial < (<Waiter>link.waiter).serial


cdef void _join_queue(Waiter waiter, WaitQueue queue) noexcept:
    """Search its place from both ends: a new waiter belongs near the back, and one that was woken near the front."""
    cdef WaitLink* link = &waiter.links[waiter.link_count]
    cdef WaitLink* front = queue.ring.next
    cdef WaitLink* back = queue.ring.previous
    while back.waiter != NULL and _ranks_before(waiter, back):
        back = front.previous if _ranks_before(waiter, front) else back.previous
        front = front.next
    link[0] = WaitLink(back, back.next, <void*>waiter, <void*>queue)
    back.next.previous = link
    back.next = link
    waiter.link_count += 1


@cython.final
cdef class Waiter:
    """A blocked command between two attempts."""

    def __dealloc__(self):
        free(self.links)


@cython.final
cdef class WaitQueue:
    """The waiters that need the same thing of one key."""


@cython.final
cdef class Blocking:
    """The blocked clients of this node, and the waits that it serves for itself and other nodes."""

    def __cinit__(self, Store store, Connections connections, Levels levels, Routes routes, CallFrame frame, peers):
        self.frame = frame
        self.peers = peers
        self.store = store
        self.connections = connections
        self.levels = levels
        self.routes = routes
        self.reservations = Reservations()
        self.clients, self.served, self.sent, self.unplaced, self.queues, self.turns = {}, {}, {}, {}, {}, {}
        self.timeouts = []
        self.outbox = deque()
        parser_init(&self.parser)
        for index, row in enumerate(TABLE):
            if "@list" in row.categories or "@sortedset" in row.categories:
                self.kinds[index] = KIND_SEQUENCE if "@list" in row.categories else KIND_SORTED_SET
            elif "@stream" in row.categories and not row.writes:
                self.kinds[index] = KIND_STREAM

    def __dealloc__(self):
        parser_free(&self.parser)
        buffer_free(&self.space)
        buffer_free(&self.signals)
        buffer_free(&self.woken)

    # -- attempts

    cdef void begin(self, Connection* c, Slice text) noexcept nogil:
        if c.pending.awaits == AWAITS_ATTEMPT:
            return
        pending_await(c, AWAITS_ATTEMPT)
        c.blocking.ticket = 0
        buffer_reset(&c.blocking.attempt)
        if put_bytes(&c.blocking.attempt, text.data, text.size) < 0:
            self.connections.drop(c)

    cdef void reply_blocks(self, Reply* reply, int64_t timeout_ms, Slice retry) noexcept nogil:
        cdef const char* digits = b"0123456789abcdef"
        cdef char text[64]
        cdef size_t i
        reply_raw(reply, text, snprintf(
            text, sizeof(text), b"-BLOCKS %lld %lld ", <long long>unix_ns(), <long long>timeout_ms
        ))
        for i in range(retry.size):
            text[0], text[1] = digits[retry.data[i] >> 4], digits[retry.data[i] & 15]
            reply_raw(reply, text, 2)
        reply_raw(reply, b"\r\n", 2)

    cdef void resume(self, Connection* c) noexcept nogil:
        cdef int outcome = outcome_of(buffer_slice(&c.captured))
        # A client that is already blocked outlasts an election.
        if outcome == OUTCOME_BLOCKS or (outcome in (OUTCOME_UNROUTED, OUTCOME_NO_HOME) and c.blocking.ticket):
            self._block_remotely(c)
            return
        if outcome == OUTCOME_NO_HOME and self._block_without_home(c):
            return
        pending_await(c, AWAITS_NOTHING)
        if put_bytes(&c.output, c.captured.data, c.captured.size) < 0:
            self.connections.drop(c)
        buffer_reset(&c.captured)
        buffer_reset(&c.blocking.attempt)

    cdef void _block_remotely(self, Connection* c) noexcept with gil:
        cdef bytes reply = slice_bytes(buffer_slice(&c.captured)), retry = b""
        cdef int64_t ticket = c.blocking.ticket, timeout_ms = 0
        buffer_reset(&c.captured)
        try:
            if ticket == 0:
                _, issued, timeout, command = reply.removesuffix(b"\r\n").split(b" ")
                ticket, timeout_ms, retry = int(issued), int(timeout), bytes.fromhex(command.decode())
        except (ValueError, OverflowError):
            self.connections.drop(c)
            return
        self.block(c, ticket, timeout_ms, bytes_slice(retry))

    cdef bint _block_without_home(self, Connection* c) noexcept with gil:
        """Block a client whose first attempt has not reached its home. False: its command does not block."""
        cdef bytes text = slice_bytes(buffer_slice(&c.blocking.attempt))
        try:
            timeout_ms = _timeout_ms_of(self._waiter(text, c.session.database, 0).words)
        except (ValueError, MemoryError):
            return False
        if not 0 <= timeout_ms < TIMEOUT_MS_MAX:
            return False
        buffer_reset(&c.captured)
        # The attempt has taken a request timeout.
        left_ms = timeout_ms and max(1, int(timeout_ms) - self.levels.timeout_ns // 1_000_000)
        self.block(c, unix_ns(), int(left_ms), empty_slice())
        return True

    cdef void block(self, Connection* c, int64_t ticket, int64_t timeout_ms, Slice retry) noexcept with gil:
        cdef Waiter waiter = None
        cdef int64_t now = monotonic_ns()
        if c.blocking.ticket == 0:
            c.blocking.ticket = ticket or unix_ns()
            c.blocking.until_ns = 0
            if 0 < timeout_ms < TIMEOUT_MS_MAX:
                c.blocking.until_ns = _timeout_deadline(now, timeout_ms * 1_000_000)
            if retry.size:
                c.blocking.attempt.size = 0
                put_bytes(&c.blocking.attempt, retry.data, retry.size)
        try:
            waiter = self._waiter(slice_bytes(buffer_slice(&c.blocking.attempt)), c.session.database, c.blocking.ticket)
        except MemoryError:
            pass
        if waiter is None:
            self.connections.drop(c)
            return
        waiter.connection = c
        waiter.level = min(c.session.level or self.levels.level_of_keys(waiter.keys), LEVEL_LOCAL_QUORUM)
        pending_enter(c, PENDING_BLOCKED)
        self.clients[c.id] = waiter
        if c.blocking.until_ns:
            if len(self.timeouts) > 2 * len(self.clients) + 64:
                self.timeouts = [entry for entry in self.timeouts if not (<Waiter>entry[3]).ended]
                heapq.heapify(self.timeouts)
            heapq.heappush(self.timeouts, (c.blocking.until_ns, waiter.ticket, waiter.serial, waiter))
            self._schedule(c.blocking.until_ns)
        self._place(waiter, ticket == 0)

    cdef Waiter _waiter(self, bytes text, int database, int64_t ticket):
        """A waiter for a command in client form. None if that is no blocking command."""
        cdef Waiter waiter = Waiter.__new__(Waiter)
        cdef Slice command = bytes_slice(text)
        cdef const Slice* args
        cdef size_t consumed = 0, count, i
        cdef KeyWalk walk
        parser_restart(&self.parser)
        if parser_next(&self.parser, command.data, command.size, &consumed) != Parsed.PARSE_COMMAND:
            return None
        count = self.parser.count
        waiter.command = command_of(self.parser.args, count)
        if waiter.command == NULL or not waiter.command.may_block or not arity_fits(waiter.command, count):
            return None
        args = stored_arguments(waiter.command, self.parser.args, count, self.levels.databases, database, &self.space)
        if args == NULL:
            raise MemoryError("out of memory")
        waiter.words = [slice_bytes(args[i]) for i in range(count)]
        keys = {}
        walk = keys_begin(waiter.command, args, count)
        # A second key specification is that of a destination.
        while keys_next(&walk) and walk.spec == 1 and walk.key.size <= KEY_BYTES_MAX:
            keys[waiter.words[walk.position]] = None
        buffer_reset(&self.space)
        self.serial += 1
        waiter.keys = list(keys)
        waiter.text = text
        waiter.database = database
        waiter.ticket, waiter.serial = ticket, self.serial
        waiter.place = NOWHERE
        return waiter if keys else None

    # -- where a wait runs

    cdef int _target(self, Waiter waiter) except? -9:
        """The member that runs a waiter's command, or NOWHERE."""
        self.routes.leaders.check()
        cdef int target = TARGET_HERE
        if waiter.command.family == FAMILY_WRITE and self.routes.homes != NULL:
            target = self.routes.route_home(bytes_slice(waiter.keys[0]), waiter.level != LEVEL_ONE)
        if target == TARGET_HERE:
            target = self.routes.route_key(bytes_slice(waiter.keys[0]), waiter.level)
        return HERE if target == TARGET_HERE else target if target > 0 else NOWHERE

    cdef bint _may_lack_writes(self, Waiter waiter) except -1:
        """Whether this node is a new leader that only an attempt's quorum read may bring a waiter's elements to."""
        return self.routes.quorums.sharded and any([
            self.routes.leaders.role(self.routes.quorums.ring_partition(bytes_slice(key))) == ROLE_CATCHING_UP
            for key in waiter.keys
        ])

    cdef int _place(self, Waiter waiter, bint fresh) except -1:
        """Start or move a wait. `fresh`: its attempt has just run here."""
        cdef int target = HERE if fresh else self._target(waiter), flags = FLAG_BLOCKING
        cdef int database = waiter.database
        self.unplaced.pop(waiter, None)
        if target == NOWHERE and waiter.region:
            return self._finish(waiter, b"", "this node does not serve the key")
        if target == NOWHERE:
            return self._retry_later(waiter)
        if target == waiter.place:
            return 0
        self._withdraw(waiter)
        if target == HERE and waiter.placed and self._may_lack_writes(waiter):
            return self._wake(waiter)
        if target == HERE:
            waiter.placed = True
            return self._enqueue(waiter, fresh)
        if waiter.connection == NULL and not waiter.relays:
            return self._finish(waiter, b"", "this node does not serve the key")
        if waiter.connection != NULL and self.routes.leaders.relays & member_bit(target):
            flags |= FLAG_RELAY
        if target >= FIRST_AWAY:
            database = view_of(self.levels.databases, database)
        waiter.place = target
        waiter.number = next_batch_number()
        self.sent[waiter.number] = waiter
        header = _HEADER.pack(waiter.ticket, min(database, <int>DATABASES), waiter.placed)
        text = header + (_INSTANCE.pack(database) if is_instance(database) else b"") + waiter.text
        waiter.placed = True
        batch = waiter.number, target, waiter.level, 2, REQUEST_NS, 1, text, flags
        self.outbox.append((self.peers.send_batch, batch))
        return 0

    cdef int _retry_later(self, Waiter waiter) except -1:
        if not self.unplaced:
            self.retry_ns = monotonic_ns() + REROUTE_NS
            self._schedule(self.retry_ns)
        self.unplaced[waiter] = None
        return 0

    cdef int _enqueue(self, Waiter waiter, bint fresh) except -1:
        cdef int kind = self.kinds[waiter.command.index]
        cdef dict conditions = _conditions(waiter, kind)
        cdef WaitQueue queue
        if self.changes is None:
            self.changes = ChangeCursor(self.store)
        waiter.links = <WaitLink*>malloc(len(waiter.keys) * sizeof(WaitLink))
        if waiter.links == NULL:
            raise MemoryError("out of memory")
        waiter.place = HERE
        for key in waiter.keys:
            queue = self._queue_for(key, kind, None if conditions is None else conditions[key])
            _join_queue(waiter, queue)
            # The key may have changed since the attempt.
            if not fresh and (put_u64(&self.signals, queue.key_hash) | put_u64(&self.signals, False)):
                raise MemoryError("out of memory")
        return 0

    cdef WaitQueue _queue_for(self, bytes key, int kind, condition):
        cdef uint64_t key_hash = user_key_hash(bytes_slice(key))
        cdef list queues = self.queues.get(key_hash)
        cdef WaitQueue queue
        if queues is None:
            queues = self.queues[key_hash] = []
        for queue in queues:
            if queue.kind == kind and queue.condition == condition and queue.key == key:
                return queue
        queue = WaitQueue.__new__(WaitQueue)
        queue.key, queue.key_hash, queue.kind, queue.condition = key, key_hash, kind, condition
        queue.ring.previous = queue.ring.next = &queue.ring
        queue.turn_tag = POP_TAG if kind else _group_tag(bytes_slice(condition[0]))
        if kind == 0 and condition[1]:
            self._serve_after(queue, 0)  # to learn when an entry can be claimed
        queues.append(queue)
        self.queue_count += 1
        self.filter[key_hash % FILTER_SLOTS] += 1
        return queue

    cdef int _withdraw(self, Waiter waiter) except -1:
        """Take a wait away from where it is."""
        cdef WaitLink* link
        cdef WaitQueue queue
        if waiter.place > HERE and self.sent.pop(waiter.number, None) is not None:
            batch = waiter.number, waiter.place, waiter.level, 2, REQUEST_NS, 0, b"", FLAG_BLOCKING
            self.outbox.append((self.peers.send_batch, batch))
        while waiter.link_count:
            waiter.link_count -= 1
            link = &waiter.links[waiter.link_count]
            link.previous.next, link.next.previous = link.next, link.previous
            queue = <WaitQueue>link.queue
            if _is_empty_queue(queue):
                queues = self.queues[queue.key_hash]
                queues.remove(queue)
                self.turns.pop(queue, None)
                self.queue_count -= 1
                self.filter[queue.key_hash % FILTER_SLOTS] -= 1
                self.needed_ns = monotonic_ns()
                if not queues:
                    del self.queues[queue.key_hash]
        free(waiter.links)
        waiter.links = NULL
        waiter.place = NOWHERE
        return 0

    def reroute(self):
        """Move the waits whose keys have another leader or coordinator now."""
        cdef Waiter waiter
        for waiter in [*self.clients.values(), *self.served.values()]:
            self._place(waiter, False)

    def remap(self):
        """Retry the commands whose stored keys a new `KeyMap` has changed."""
        cdef Waiter waiter
        for waiter in [*self.clients.values(), *self.served.values()]:
            database = waiter.database if waiter.connection == NULL else waiter.connection.session.database
            if self._waiter(waiter.text, database, 0).words != waiter.words:
                self._wake(waiter)

    def wake_barred(self, barred):
        """Retry the commands with a key in a `KeyFilter`, so that they are refused."""
        cdef Waiter waiter
        for waiter in [*self.clients.values(), *self.served.values()]:
            if any([key in barred for key in waiter.keys]):
                self._wake(waiter)

    def renumber(self, list moved not None):
        """Members have other numbers: the new one of each by its old one, -1 for one that is gone."""
        cdef Waiter waiter
        for waiter in list(self.sent.values()):
            if waiter.place >= FIRST_AWAY:
                continue
            waiter.place = moved[waiter.place] if waiter.place < len(moved) else NOWHERE
            if waiter.place <= HERE:
                waiter.place = NOWHERE
                del self.sent[waiter.number]

    # -- the end of a wait

    cdef int _end(self, Waiter waiter) except -1:
        cdef Connection* c = waiter.connection
        self._withdraw(waiter)
        self.unplaced.pop(waiter, None)
        waiter.ended = True
        if c == NULL:
            del self.served[waiter.token]
            return 0
        del self.clients[c.id]
        pending_enter(c, PENDING_NONE)
        # The commands behind it have not been waiting for an overloaded node.
        forget_input_age(c)
        return 0

    cdef int _finish(self, Waiter waiter, bytes reply, str refused) except -1:
        """End a wait with a reply to the client, or to the node that has asked."""
        cdef Connection* c = waiter.connection
        self._end(waiter)
        if c == NULL:
            self.outbox.append((self.peers.on_served, (waiter.token, reply, False, refused, 0)))
        elif put_bytes(&c.captured, <const char*>reply, len(reply)) < 0:
            self.connections.drop(c)
        else:
            self.connections.make_ready(c)
        return 0

    cdef bint _wake(self, Waiter waiter) except -1:
        """End a wait with another attempt. False: there will be none, because the client has left."""
        cdef Connection* c = waiter.connection
        if c == NULL:
            self._finish(waiter, READY, "")
            return True
        self._end(waiter)
        if (
            not is_open(c) or peer_closed(c)
            or put_bytes(&c.request, c.blocking.attempt.data, c.blocking.attempt.size) < 0
        ):
            self.connections.drop(c)
            return False
        put_bytes(&self.woken, &c, sizeof(c))
        self.connections.make_ready(c)
        return True

    def unblock(self, uint64_t client_id, bint error):
        """End a client's wait as if it had timed out, or with an error. Returns whether it was blocked."""
        cdef Waiter waiter = self.clients.get(client_id)
        if waiter is None or is_dead(waiter.connection):
            return False
        self._finish(waiter, UNBLOCKED if error else _timeout_reply(waiter.connection), "")
        return True

    # -- changed keys

    cdef void note_write(self, const Command* command, const Parser* parsed) noexcept nogil:
        # The log would tell, too, but only after its commit; a waiter at this node comes before the next command.
        cdef KeyWalk walk = keys_begin(command, parsed.args, parsed.count)
        cdef uint64_t signal[2]
        signal[1] = 0
        if command.may_block and command.family == FAMILY_WRITE:
            signal[1] = POP_TAG if self.kinds[command.index] else _group_tag(
                _read_option(parsed.args, parsed.count, b"GROUP")
            )
        while keys_next(&walk):
            signal[0] = user_key_hash(walk.key)
            if self.filter[signal[0] % FILTER_SLOTS]:
                put_bytes(&self.signals, signal, sizeof(signal))

    cdef void wake_ready(self) noexcept with gil:
        cdef bytes signals = slice_bytes(buffer_slice(&self.signals))
        cdef const uint8_t* data = signals
        cdef size_t at
        cdef uint64_t tag
        cdef WaitQueue queue
        buffer_reset(&self.signals)
        queues = {}
        for at in range(0, len(signals), 16):
            tag = load_u64(data + at + 8)
            for queue in self.queues.get(load_u64(data + at), ()):
                # One group's read brings nothing for other queues.
                if tag <= POP_TAG or tag == queue.turn_tag:
                    queues[queue] = None
                if queue.in_turn and tag == queue.turn_tag:
                    queue.in_turn = False
                    del self.turns[queue]
        for queue in queues:
            self._serve_queue(queue)

    cdef int _serve_queue(self, WaitQueue queue) except -1:
        """Wake the waiters that can go on, up to the first that consumes something."""
        cdef Slice key = bytes_slice(queue.key)
        cdef WaitLink* link
        cdef Waiter waiter
        cdef bint writes
        cdef int kind, trial
        if queue.in_turn:
            return 0
        with nogil:
            self.store.lock()
            self.store.keyspace.lsm.cache.begin_attempt(&self.store.log.wal.end)
            self.store.keyspace.lsm.cache.allow_misses(queue.polls < PRELOAD_POLLS_MAX)
            kind = self.store.keyspace.begin(key)
            queue.polls = queue.polls + 1 if self.store.keyspace.lsm.cache.end_attempt() else 0
            self.store.unlock()
        if queue.polls:
            return self._serve_after(queue, queue.polls * KEY_POLL_NS)
        if queue.kind and kind != queue.kind:
            return 0
        link = queue.ring.next
        while link.waiter != NULL:
            waiter, link = <Waiter>link.waiter, link.next
            writes = waiter.command.family == FAMILY_WRITE
            trial = TRIAL_PROCEEDS if queue.condition is None else self._try_command(waiter, queue)
            if trial == TRIAL_BLOCKS:
                break
            if trial != TRIAL_PROCEEDS or not (self._wake(waiter) and writes):
                continue
            if waiter.region:
                self.reservations.reserve_element(queue.key_hash, waiter.region)
            if not _is_empty_queue(queue):
                queue.in_turn = True
                return self._serve_after(queue, AWAY_TURN_NS if waiter.region or self.levels.is_away(key) else TURN_NS)
        return 0

    cdef int _serve_after(self, WaitQueue queue, int64_t delay_ns) except -1:
        cdef int64_t at_ns = monotonic_ns() + delay_ns
        self.turns[queue] = at_ns
        return self._schedule(at_ns)

    cdef int _try_command(self, Waiter waiter, WaitQueue queue) except -1:
        """Run a waiter's command and roll it back. Returns a `Trial`."""
        cdef Call call = self.frame.call
        cdef Buffer output, scratch, retry
        cdef Reply reply
        cdef bint writes = waiter.command.family == FAMILY_WRITE
        cdef int trial = TRIAL_PROCEEDS
        cdef Slice* args = bytes_slices(waiter.words)
        buffer_init(&output)
        buffer_init(&scratch)
        buffer_init(&retry)
        reply.out, reply.protocol, reply.failed, reply.limit = &output, 2, 0, REPLY_BYTES_MAX
        call.args, call.count, call.database = args, len(waiter.words), waiter.database
        call.reply, call.scratch, call.retry = &reply, &scratch, &retry
        call.user.size = call.depth = call.ready_in_ms = 0
        call.prepare = call.observe = NULL
        with nogil:
            self.store.lock()
            if not writes or atomic_begin(self.store.keyspace) >= 0:
                call.blocks = False
                call.restarts = True
                self.store.keyspace.lsm.cache.begin_attempt(&self.store.log.wal.end)
                run_command(self.store, waiter.command, &call)
                if self.store.keyspace.lsm.cache.end_attempt():
                    trial = TRIAL_PROCEEDS      # its own attempt waits for the disk, and may block again
                elif call.blocks:
                    trial = TRIAL_BLOCKS
                elif not writes and has_marker(buffer_slice(&output), b"-WRONGTYPE"):
                    trial = TRIAL_WRONG_TYPE
                if writes:
                    atomic_rollback(self.store.keyspace)
            self.store.unlock()
        free(args)
        buffer_free(&output)
        buffer_free(&scratch)
        buffer_free(&retry)
        if trial == TRIAL_BLOCKS and 0 < call.ready_in_ms < TIMEOUT_MS_MAX:
            self._serve_after(queue, call.ready_in_ms * 1_000_000)
        return trial

    cdef bint lags(self) noexcept:
        """Whether there are key changes that have not been looked at."""
        return self.changes is not None and not self.store.errors.closed and self.changes.lags()

    cdef int _read_changes(self) except -1:
        cdef bytes hashes = self.changes.next_hashes(CHANGES_PER_TICK)
        cdef uint64_t signal[2]
        cdef size_t at
        signal[1] = False
        if hashes is None:
            hashes = struct.pack(f"<{len(self.queues)}Q", *self.queues)
        for at in range(0, len(hashes), 8):
            signal[0] = load_u64(<const uint8_t*>hashes + at)
            if self.filter[signal[0] % FILTER_SLOTS] and put_bytes(&self.signals, signal, sizeof(signal)) < 0:
                raise MemoryError("out of memory")
        if self.changes.lags():
            self.connections.wake_up()
        return 0

    # -- between rounds

    cdef int poll(self) except -1:
        cdef int64_t now
        self.woken.size = 0
        if self.changes is None and self.next_ns == 0:
            return 0
        now = monotonic_ns()
        if self.changes is not None and self.queue_count == 0 and now - self.needed_ns > IDLE_NS:
            self.close()
        if self.lags():
            self._read_changes()
        if self.next_ns and self.next_ns <= now:
            self._fire_timers(now)
        return 0

    cdef int _fire_timers(self, int64_t now) except -1:
        cdef Waiter waiter
        cdef WaitQueue queue
        while self.timeouts and (self.timeouts[0][0] <= now or (<Waiter>self.timeouts[0][3]).ended):
            waiter = heapq.heappop(self.timeouts)[3]
            if not waiter.ended:
                self._finish(waiter, _timeout_reply(waiter.connection), "")
        for queue in [queue for queue, ends_ns in self.turns.items() if ends_ns <= now]:
            queue.in_turn = False
            self.turns.pop(queue, None)
            self._serve_queue(queue)
        if self.unplaced and self.retry_ns <= now:
            waiters, self.unplaced = self.unplaced, {}
            for waiter in waiters:
                self._place(waiter, False)
        due = [entry[0] for entry in self.timeouts[:1]]
        due.extend(self.turns.values())
        self.next_ns = min(due + [self.retry_ns] if self.unplaced else due, default=0)
        return 0

    cdef int _schedule(self, int64_t at_ns) except -1:
        if self.next_ns == 0 or at_ns < self.next_ns:
            self.next_ns = at_ns
            self.connections.wake_up()
        return 0

    cdef int send(self) except -1:
        cdef size_t i
        for i in range(self.connections.dead.size):
            if is_blocked(self.connections.dead.items[i]):
                self._end(self.clients[self.connections.dead.items[i].id])
        if self.signals.size:
            self.wake_ready()
        # They are on the list of ready connections, too.
        self.woken.size = 0
        while self.outbox:
            function, arguments = self.outbox.popleft()
            function(*arguments)
        return 0

    def close(self):
        """Stop following key changes."""
        if self.changes is not None:
            self.changes.close()
            self.changes = None

    # -- other nodes

    def serve(self, uint64_t token, int level, int flags, bytes text not None, int region):
        """Start another node's wait. `on_served` is called once, when it ends."""
        cdef Waiter waiter = None
        cdef bint placed = False
        if len(text) > _HEADER.size:
            ticket, database, placed = _HEADER.unpack_from(text)
            start = _HEADER.size
            if database == DATABASES and len(text) > start + _INSTANCE.size:
                database, start = _INSTANCE.unpack_from(text, start)[0], start + _INSTANCE.size
            elif database >= DATABASES:
                database = -1
            waiter = self._waiter(text[start:], database, ticket) if is_database_id(database) else None
        if waiter is None:
            self.outbox.append((self.peers.on_served, (token, MALFORMED, False, "", 0)))
            return
        waiter.token, waiter.region = token, region
        waiter.placed = placed
        waiter.level = min(level, LEVEL_LOCAL_QUORUM)
        waiter.relays = flags & FLAG_RELAY
        self.served[token] = waiter
        self._place(waiter, False)

    def cancel(self, uint64_t token):
        """End another node's wait, if it has not ended yet."""
        if token in self.served:
            self._finish(self.served[token], b"", "the wait was cancelled")

    def answered(self, uint64_t number, bytes reply not None):
        """Take the answer to a wait; empty if it was refused or lost. Returns whether `number` is that of a wait."""
        cdef Waiter waiter = self.sent.pop(number, None)
        if waiter is None:
            return False
        waiter.place = NOWHERE
        if reply == READY:
            self._wake(waiter)
        elif reply == MALFORMED:
            self._finish(waiter, reply, "")
        else:
            self._retry_later(waiter)
        return True
