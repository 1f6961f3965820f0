"""The native request path of a node, assembled, as trio sees it.

One call of `Frontend.tick` runs a few rounds (rounds.pxd). Commands that need Python end a round; they are handed up
in order, and a connection whose command is up there waits with its later ones.

Thread safety: none; everything is called from the thread of the trio loop. Others may use the store meanwhile.
"""

cimport cython
from libc.errno cimport errno
from libc.stdint cimport int64_t, uint64_t
from libc.string cimport memset

from everwrite.crdt.clock cimport vector_dict, vector_load
from everwrite.crdt.databases cimport DATABASES, is_database_id
from everwrite.crdt.key_map cimport KeyMap
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.cursors cimport cursors_find
from everwrite.server.commands.resp.key_gate cimport KeyGate
from everwrite.server.commands.scripting.interpreter cimport Interpreter
from everwrite.server.common.util.alarm cimport Alarm
from everwrite.server.common.util.poller cimport Interest, poller_add
from everwrite.server.replication.protocol.reply_log cimport ReplyLog
from everwrite.server.replication.replicator.syncer cimport Syncer
from everwrite.server.replication.replicator.network.watchdog cimport Watchdog
from everwrite.server.requests.connections.client cimport session_adopt, session_raise, session_select
from everwrite.server.requests.connections.connection cimport (
    BYPASS_ALWAYS, BYPASS_NONE, FLAG_BLOCKING, FLAG_RELAY, PENDING_DEFERRED, Connection, Pausing, ServedBatch, Source,
    SourceKind, has_socket, input_waiting, is_dead, is_open, monotonic_ns, must_wait,
)
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.connections.latency cimport latency_shown, latency_sums_shown
from everwrite.server.requests.connections.sockets cimport forget_input_age
from everwrite.server.requests.connections.tls cimport tls_in_handshake
from everwrite.server.requests.eviction.evictor cimport Evictor
from everwrite.server.requests.reactor.admission cimport Admission
from everwrite.server.requests.reactor.busy_replies cimport BusyReplies
from everwrite.server.requests.reactor.command_stats cimport CommandStats
from everwrite.server.requests.reactor.events cimport Events
from everwrite.server.requests.reactor.executor cimport Executor
from everwrite.server.requests.reactor.forwarding cimport Forwarder
from everwrite.server.requests.reactor.python_commands cimport PythonCommands
from everwrite.server.requests.reactor.redirects cimport Redirects
from everwrite.server.requests.reactor.rounds cimport TICK_NS_MAX, Rounds
from everwrite.server.requests.reactor.shedding cimport Shedding
from everwrite.server.requests.routing.batch_exchange cimport BatchExchange
from everwrite.server.requests.routing.blocking cimport Blocking, Waiter, WaitQueue
from everwrite.server.requests.routing.call_frame cimport CallFrame
from everwrite.server.requests.routing.followers cimport Followers
from everwrite.server.requests.routing.held_replies cimport HeldReplies
from everwrite.server.requests.routing.leaders cimport Leaders
from everwrite.server.requests.routing.levels cimport Levels
from everwrite.server.requests.routing.order_classes cimport OrderClasses
from everwrite.server.requests.routing.quorum_reads cimport QuorumReads
from everwrite.server.requests.routing.quorums cimport LEVEL_ALL, LEVEL_ONE, Quorums, count_bits
from everwrite.server.requests.routing.routes cimport TARGET_GONE, TARGET_HERE, TARGET_NO_QUORUM, Routes
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport Slice

import os

from everwrite.server.commands.handlers.command_table import TABLE as _TABLE
from everwrite.server.commands.scripting.catalog import Catalog
from everwrite.server.common.util.stalls import Stalls

cdef enum:
    ROUNDS_MAX = 128
    # How long commands wait, instead of being refused, after a replica is lost: another may be about to connect.
    RECONNECT_NS = 500_000_000
    # How often deadlines are checked while commands wait.
    EXPIRE_INTERVAL_NS = 20_000_000
    # A check that is so late, or a tick that is so long, shows that the process has stalled.
    STALL_NS = 300_000_000
    WROTE = 1
    MORE = 2

TICK_WROTE = WROTE
TICK_MORE = MORE


cdef inline int64_t _earlier(int64_t a, int64_t b) noexcept:
    """The earlier of two times, where 0 is never."""
    return b if a == 0 or 0 < b < a else a


@cython.final
cdef class Frontend:
    """Serves Redis clients from a store.

    `handler(client, args)` answers the commands that need Python: it gets the command's
    arguments (a list of bytes, the name first) and returns the encoded reply, or `None`
    when `reply` will be called later. It must not block. An exception of it is logged and
    answered with an error.

    `clients_max` bounds the connections; `buffer_bytes_max` the memory of all their buffers together.

    `peers` is an `Outbound`, through which it reaches other nodes; None: there are none. It gets these calls:

    - `replicate(members)`: clients have changed the store. `members` is as `awaited_members`.
    - `ask(number, level, parts, seconds)`, once a tick and level for quorum reads. Each part (mask, answers, question)
      is for `answers` other members of the mask. `answered` has to follow within so many seconds.
      The mask 0 needs no quorum.
    - `send_batch(number, member, level, protocol, timeout_ns, count, text, flags, tenure=0, clients=b"")`. `forwarded`
      has to follow until `more` is False, or `forward_lost`. The last two are for the target's `serve_forward`.
    - `send_call(number, member, token)` in its place for a batch with the flag CALL. False: the call was cancelled.
    - `on_orphaned()`: the target of a batch with a tenure has failed, and the batch waits for `resolve`.
    - `on_served`: see `serve_forward`.

    Args:
        host: The node's services for command handlers, as `StoreCall.host`.
        syncer: Commits the log at the durability `always`; by default it starts its own. `close_all` closes it.
        reply_log: Records the replies to other nodes' writes.
        watchdog: Commands wait beyond the request timeout during its grace periods.
        answer_kills: A busy script calls it for the requests of other nodes; see `Monitors.answer_kills`.
        on_damage: Called when a command meets a damaged table. If it returns True, the command is retried.
        encode_token: Gives the text of a session's token for its positions, to answer EW.TOKEN within a round.
    """

    cdef readonly Quorums quorums
    cdef readonly Shedding shedding
    cdef readonly Events events
    cdef readonly Evictor evictor
    cdef readonly Redirects redirects
    cdef readonly CommandStats command_stats
    cdef readonly object reply_counts, key_samples, key_spread, stalls
    cdef readonly Interpreter scripts
    cdef readonly BatchExchange exchange
    cdef Connections connections
    cdef readonly Levels levels
    cdef Leaders leaders
    cdef Routes routes
    cdef QuorumReads reads
    cdef HeldReplies replies
    cdef Followers followers
    cdef Blocking blocking
    cdef Forwarder forwarder
    cdef PythonCommands python
    cdef Executor executor
    cdef Admission admission
    cdef Rounds rounds
    cdef CallFrame frame
    cdef object peers
    cdef uint64_t ticks
    cdef Alarm alarm
    cdef Source alarm_source
    cdef readonly int64_t alarm_ns      # monotonic; 0: not set
    cdef int64_t expire_ns
    cdef dict pauses                    # by holder: whether writes and reads are paused

    def __cinit__(
        self, Store store not None, handler, *, peers=None, host=None, Syncer syncer=None, ReplyLog reply_log=None,
        Watchdog watchdog=None, answer_kills=None, on_damage=None, encode_token=None, clients_max=10000,
        buffer_bytes_max=1 << 30,
    ):
        self.peers = peers
        self.pauses = {}
        self.stalls = Stalls()
        self.quorums = Quorums()
        self.quorums.keyspace = store.keyspace
        self.shedding = Shedding()
        self.connections = Connections(clients_max, buffer_bytes_max)
        self.leaders = Leaders(self.quorums, store.clock)
        self.levels = Levels(self.leaders, Watchdog() if watchdog is None else watchdog, OrderClasses(Catalog(store)))
        self.frame = CallFrame(self.levels, host)
        self.leaders.last_led = max(store.keyspace.last_timestamp(), 1)
        self.routes = Routes(self.levels)
        self.reads = QuorumReads(store, self.connections, self.levels, self.leaders, peers)
        self.replies = HeldReplies(store, self.connections, self.levels, self.leaders, syncer)
        self.followers = Followers(self.replies)
        self.blocking = Blocking(store, self.connections, self.levels, self.routes, self.frame, peers)
        self.python = PythonCommands(self.connections, handler)
        self.executor = Executor(
            self.replies, self.routes, self.reads, self.blocking, self.python, self.shedding, reply_log, on_damage,
            encode_token,
        )
        self.forwarder = self.executor.forwarder
        self.exchange = self.forwarder.exchange
        self.events = self.executor.events
        self.admission = self.executor.admission
        self.evictor = self.executor.evictions.evictor
        self.redirects = self.executor.redirects
        self.command_stats = self.executor.stats
        self.reply_counts, self.key_samples = self.connections.reply_counts, self.connections.key_samples
        self.key_spread = self.executor.script_scope.spread
        self.rounds = Rounds(self.executor)
        self.scripts = Interpreter(store)
        self.scripts.scope = self.executor.script_scope
        self.scripts.busy_handler = BusyReplies(self.executor, answer_kills)
        self.frame.call.scripts = <void*>self.scripts
        self.alarm = Alarm()
        self.alarm_source.kind = SourceKind.SOURCE_WAKE
        self.alarm_source.descriptor = self.alarm.descriptor
        if poller_add(self.connections.poller, self.alarm.descriptor, &self.alarm_source, Interest.WATCH_READ) < 0:
            raise OSError(errno, f"cannot watch a timer: {os.strerror(errno)}")

    # -- running

    def fileno(self):
        """The descriptor that is readable while `tick` has something to do."""
        return self.connections.poller

    def wake_up(self):
        """Make `fileno` readable, so that there is a tick."""
        self.connections.wake_up()

    def serve(self):
        """Tick, unless a tick is at work, then have its writes replicated, and announce what is left to do."""
        cdef int state = 0 if self.connections.ticking else self.tick()
        if state & WROTE and self.peers is not None:
            self.peers.replicate(self.followers.awaited())
        if state & MORE:
            self.connections.wake_up()

    cpdef int tick(self) except -1:
        """Serve what is ready. Returns a bit mask: TICK_WROTE, TICK_MORE (call again without waiting)."""
        cdef int left = ROUNDS_MAX
        cdef int64_t began
        cdef bint more = True, wrote
        if self.connections.closed:
            return 0
        if self.connections.ticking:
            raise RuntimeError("tick called from within a tick")
        self.connections.ticking = True
        self.ticks += 1
        try:
            began = monotonic_ns()
            if 0 < self.expire_ns <= began:
                self.expire()
            if 0 < self.connections.recheck_ns <= began:
                self.connections.recheck_full()
            while more and left > 0 and monotonic_ns() - began <= TICK_NS_MAX:
                self.blocking.poll()
                with nogil:
                    more = self.rounds.run(&left)
                if self.command_stats.reports.size:
                    self.command_stats.deliver()
                self.events.release()
                if self.connections.handed.size:
                    self.python.answer()
                    self.events.release()
                    more = True
                self._notice_stall(began)
                self.reads.send()
                self.exchange.send()
                self.blocking.poll()
                self.blocking.send()
            self._notice_stall(began)
        finally:
            self.connections.ticking = False
            self.connections.reap()
            self._set_alarm()
        self.events.release()
        wrote, self.rounds.wrote = self.rounds.wrote, False
        return (WROTE if wrote else 0) | (MORE if more or self.connections.ready.size else 0)

    cdef object _set_alarm(self):
        cdef int64_t now = monotonic_ns(), at
        if self.expire_ns == 0 and (self._waiting() or self.exchange.shared.parts):
            self.expire_ns = now + EXPIRE_INTERVAL_NS
        at = _earlier(self.expire_ns, _earlier(self.blocking.next_ns, self.exchange.due_ns))
        at = _earlier(at, _earlier(self.connections.recheck_ns, self.executor.disk_waits.due_ns))
        at = _earlier(at, self.evictor.retry_ns)
        # An alarm that comes too early costs less than setting it each time.
        if at and (at < self.alarm_ns or self.alarm_ns <= now):
            self.alarm_ns = at
            self.alarm.set(at)

    cdef int _notice_stall(self, int64_t due_ns) except -1:
        """Defer timeouts if `due_ns` (0: none) is long past. The watchdog's thread misses a suspended process."""
        cdef int64_t now = monotonic_ns() if due_ns else 0
        if now - due_ns > STALL_NS:
            self.levels.watchdog.note_stall(now)
        return 0

    def awaited_members(self):
        """The bit mask of other members whose acknowledgements would release all held replies; 0: none are held."""
        return self.followers.awaited()

    cpdef expire(self):
        """Time out the commands whose deadline has passed. Ticks call it every 20 ms while any are waiting."""
        cdef int64_t now = monotonic_ns()
        self._notice_stall(self.expire_ns)
        self.expire_ns = 0
        self.forwarder.queue.expire(now)
        self.reads.expire(now)
        if self.followers.note_slow(now):
            self.rounds.wrote = True    # for `replicate`, which sends to them
            self.connections.wake_up()
        self.replies.expire(now)
        self.replies.release()
        self.exchange.shared.split_waiting(now)
        self._settle()

    cdef object _reroute(self):
        self.forwarder.queue.reroute()
        self.blocking.reroute()

    cdef object _settle(self):
        """After an event outside a tick: send what it has led to, and have a tick for connections that can go on."""
        if self.forwarder.caching.written.size:
            # Before a client that was told so can ask for what it has written.
            self.forwarder.caching.tell()
        if not self.connections.ticking:
            self.connections.reap()
            # Before forwarded replies leave, so that their clients' next messages cannot overtake these.
            self.events.release()
            self._notice_stall(self.expire_ns)
            self.exchange.send()
            self.blocking.send()
            if self.connections.ready.size or self.connections.draining:
                self.connections.wake_up()
            self.connections.reap()
            self._set_alarm()

    @property
    def waiting(self):
        """Number of connections that wait for other replicas or the disk, and of commands that other nodes run."""
        return self._waiting()

    cdef size_t _waiting(self) except? 0:
        cdef size_t clients = self.connections.asking.size + self.connections.held.size
        return clients + self.connections.slots_waiting + len(self.events.pending)

    @property
    def watches_log(self):
        """Whether blocked clients have changes to look at."""
        return self.blocking.lags()

    def log_grew(self):
        """The store may have changed outside a tick, as by replication: blocked clients may be able to go on."""
        if self.blocking.lags():
            self.connections.wake_up()

    # -- clients

    def add_listener(self, sock, tls=None, clustered=False, sentinel=False):
        """Accept clients from a listening socket, which the frontend owns from now on.

        With `tls`, a callable that returns the `ssl.SSLContext` for a new connection, they must speak TLS.
        With `clustered` they are Redis Cluster clients, which `redirects` may answer with MOVED.
        With `sentinel` they can use only the commands of a Redis Sentinel.
        """
        self.connections.add_listener(sock, tls, clustered, sentinel)

    def refuse_sentinel_clients(self, bint refuse):
        """Start or stop closing new connections to the sentinel port."""
        self.connections.refuses_sentinel = refuse

    def dismiss(self, client):
        """Close a connection after the replies to its commands in flight. Blocked and later commands are not run."""
        self.connections.dismiss(client)
        self._settle()

    def level_of_client(self, client):
        """The consistency level of the command in which a client is blocked, or else of its connection."""
        cdef Waiter waiter = self.blocking.clients.get(client.id)
        return waiter.level if waiter is not None else client.across or client.level or self.levels.default_level

    def clients(self):
        """The connected clients, a list."""
        return self.connections.clients()

    def take_evicted(self):
        """The latest `EvictedClient`s that no call has returned yet, oldest first."""
        taken = list(self.connections.evicted)
        self.connections.evicted.clear()
        return taken

    @property
    def policy(self):
        """The access rules that commands are checked against."""
        return self.admission.policy

    def has_cursor(self, uint64_t cursor):
        """Whether a scan of this node's store can go on from `cursor`."""
        cdef Slice last
        return cursors_find(&self.admission.cursors, cursor, &last)

    def close_anonymous(self, double seconds, *, bint in_handshake=False):
        """Close the connections that have not logged in for so long; `in_handshake`: only those in a TLS handshake."""
        cdef int64_t before = monotonic_ns() - <int64_t>(seconds * 1e9)
        cdef Connection* c = self.connections.first
        overdue = []
        while c != NULL:
            if 0 < c.session.anonymous_ns <= before and not is_dead(c):
                if not in_handshake or tls_in_handshake(c):
                    overdue.append(self.connections.client_of(c).id)
            c = c.lists.next
        for client_id in overdue:
            self.close_client(client_id)

    def idle_clients(self, double seconds):
        """The clients that wait for nothing, and have neither sent nor got a byte for so long."""
        cdef int64_t before = monotonic_ns() - <int64_t>(seconds * 1e9)
        cdef Connection* c = self.connections.first
        found = []
        while c != NULL:
            if c.socket.active_ns <= before and not is_dead(c) and c.batch.token == 0 and not (
                must_wait(c) or c.session.subscribed or c.lists.ready or (c.input.size and self.connections.pause)
            ):
                found.append(self.connections.client_of(c))
            c = c.lists.next
        return found

    def limit_writes(self, double seconds):
        """End each tick once its commands have written for `seconds`, but for at least one command. 0: no limit."""
        self.executor.round.write_ns = <int64_t>(seconds * 1e9)

    def pause_clients(self, bint writes, bint reads, str holder=""):
        """Pause the writes of this node's clients, or with `reads` all their commands. The strictest holder decides."""
        cdef Connection* c = self.connections.first
        self.pauses[holder] = writes, reads
        writes, reads = map(any, zip(*self.pauses.values()))
        self.connections.pause = Pausing.PAUSE_ALL if reads else Pausing.PAUSE_WRITES if writes else Pausing.PAUSE_NONE
        while c != NULL and not self.connections.closed:
            if not (self.connections.pause or c.session.each_ns):
                # A pause is no overload. Only a deadline that the client has stated keeps counting.
                forget_input_age(c)
            self.connections.make_ready(c)
            c = c.lists.next
        self.connections.wake_up()

    def set_loading(self, bint loading, bint holds):
        """While `loading`, no command runs on this store. With `holds`, clients and forwarding nodes wait."""
        self.admission.loading, self.admission.loading_holds = loading, holds
        self.pause_clients(holds, holds, "loading")

    def set_partial(self, bint partial, bint shown_ahead):
        """Say which commands have to ask for whole transactions; see `QuorumReads`."""
        if partial != self.reads.partial:
            self.reads.ask_anew()
            self.connections.wake_up()
        self.reads.partial, self.reads.shown_ahead = partial, shown_ahead

    @property
    def loading(self):
        """Whether the store is bootstrapping; see `set_loading`."""
        return self.admission.loading

    @property
    def retired(self):
        """The retirement vector, by which sessions' tokens are shortened; see `everwrite.crdt.retirement`."""
        return vector_dict(&self.connections.retired)

    @retired.setter
    def retired(self, vector):
        vector_load(&self.connections.retired, vector)

    @property
    def connected_clients(self):
        """Number of open connections; 0 ends a drain."""
        return self.connections.connected

    def reply(self, uint64_t client_id, bytes data not None):
        """Give the answer that the handler owed to a client. False when the client is gone or is owed none."""
        owed = self.connections.reply(client_id, data)
        self._settle()
        return owed

    def push(self, client, bytes data not None):
        """Send an encoded out-of-band message to a `Client`, behind the replies that are under way.

        Returns the bytes that the client has yet to be sent, or -1 if the memory for client buffers is used up.
        """
        return self.connections.push(client, data)

    def charge_subscriptions(self, client, size):
        """Count `size` bytes more, or fewer, among a client's buffers. False: there is no room, and nothing changed."""
        return self.connections.charge_subscriptions(client, size)

    def close_client(self, uint64_t client_id):
        """Close a connection at once. False when there is none with this id."""
        return self.connections.close_client(client_id)

    def unblock(self, uint64_t client_id, *, bint error=False):
        """End a client's blocking command as if it had timed out, or with an error. False: it is not blocked."""
        blocked = self.blocking.unblock(client_id, error)
        self._settle()
        return blocked

    def drain(self):
        """Stop accepting. The following ticks answer what was received and close each connection that is quiet."""
        self.connections.drain()

    @property
    def is_draining(self):
        """Whether `drain` or `close_all` has been called."""
        return self.connections.draining

    def close_all(self):
        """Close every connection and listener at once. Idempotent; the descriptor of `fileno` goes with it."""
        self.connections.close_all()
        self.blocking.close()
        self.alarm.close()
        if self.replies.syncer is not None:
            self.replies.syncer.close()

    @property
    def resolves(self):
        """Whether reads of keys with several values go up to the handler."""
        return self.executor.resolves

    @resolves.setter
    def resolves(self, bint resolves):
        self.executor.resolves = resolves

    def use_undeclared(self, key, *, writes=False):
        """Whether the handler that is running may rely on a stored key that its command does not name.

        If not, it has to abort. The key is then fetched, and the command starts again.
        Raises `CommandError` if it `writes` a key whose home is another region.
        """
        return self.executor.script_scope.use_undeclared(key, writes)

    def use_listing(self):
        """As `use_undeclared` for all keys. The command starts again when the leader has caught up."""
        return self.executor.script_scope.use_listing()

    def note_undeclared_write(self, key):
        """After `use_undeclared`: the handler has changed the key. False: it has to abort."""
        return self.executor.script_scope.note_undeclared_write(key)

    @property
    def in_trial(self):
        """Whether the running command will be rolled back without a reply, because of its undeclared keys."""
        return self.executor.script_scope.is_trial()

    # -- levels and quorums

    def set_levels(self, *, consistency, double timeout_seconds, buckets=None):
        """Set the level of commands that name none, and how long a command may wait (seconds).

        `buckets`: the level of such commands by prefix of their keys.
        """
        self.levels.configure(consistency, buckets or {}, timeout_seconds)

    def bar_keys(self, barred, explain, explain_record):
        """Refuse or forward commands on the keys of a `KeyFilter`; None: there are no rules. See `KeyGate`."""
        self.admission.gate = None if barred is None else KeyGate(barred, explain, explain_record)
        self.frame.call.gate = NULL if barred is None else <void*>self.admission.gate
        if barred:
            self.blocking.wake_barred(barred)
            self.connections.wake_up()

    def set_homes(self, homes, orders=None):
        """Say which keys are written in which region; see `Levels.set_homes`."""
        self.levels.set_homes(homes, orders)

    def set_home_routes(self, list tables not None, obstacle):
        """Forward writes to their homes from now on; see `Routes.set_homes`.

        `obstacle(keys)` gives the error reply for a command that has waited in vain, and whether to wait longer.
        """
        self.routes.set_homes(tables)
        self.forwarder.queue.home_obstacle = obstacle
        self._reroute()
        self._settle()

    @property
    def databases(self):
        """The id that each of the 16 database numbers has in this region, a list; see crdt/databases.pxd."""
        return self.levels.key_map.ids

    @property
    def key_map(self):
        """The mapping from clients' keys to stored keys. Connections, transactions and waits follow a new one."""
        return self.levels.key_map

    @key_map.setter
    def key_map(self, KeyMap after not None):
        cdef KeyMap before = self.levels.key_map
        cdef Connection* c = self.connections.first
        if after == before:
            return
        self.levels.set_key_map(after)
        self.admission.policy.set_databases(after.ids)
        while c != NULL:
            if c.batch.token == 0:
                session_select(c, after.successor(before, c.session.database))
                self.admission.transactions.remap(c, before, after)
            c = c.lists.next
        self.blocking.remap()
        if self.events.listener is not None:
            self.events.listener.remapped()
        self.connections.wake_up()

    def counts_by_scan(self, int database):
        """Whether DBSIZE on the database with this id has to scan it in steps."""
        return self.admission.counts_by_scan(database)

    def level_of_keys(self, keys):
        """The level of a command on these keys that names none: the strongest that one of them asks for."""
        return self.levels.level_of_keys(keys)

    def set_members(self, uint64_t alive, acked, *, bint recovering=False):
        """Say who is alive, and how far each member durably holds this node's updates; see `Quorums.set_members`.

        `recovering`: this node may lack what it once acknowledged. Without other members every level is ONE.
        """
        if self.quorums.alive & ~alive:
            self.leaders.be_patient(RECONNECT_NS)
            # With three replicas, one that has lost its data fills from both others, so also from the leader.
            if self.quorums.sharded or self.quorums.members > 3:
                self.replies.end_grace()
        self.quorums.set_members(alive, acked)
        self.quorums.recovering = recovering
        with nogil:
            self.replies.release()
        self._settle()

    def set_acked(self, member, timestamp):
        """Another member durably holds this node's updates up to `timestamp`."""
        self.quorums.set_acked(member, timestamp)
        with nogil:
            self.replies.release()
        self._settle()

    def set_ring(self, epoch, bits, serving, read, writes, joint):
        """Say which quorums each partition's operations need; see `Quorums.set_ring`. `set_members` has to follow.

        What has asked under another ring asks anew.
        """
        if epoch != self.quorums.epoch:
            self.replies.end_grace()
        if self.quorums.set_ring(epoch, bits, serving, read, writes, joint):
            self.reads.ask_anew()
        self.evictor.review()

    def answered(self, uint64_t number, int received, int required):
        """The question `number` is over; see `QuorumReads.answered`.

        The next `tick` goes on with the commands that waited: call it soon, nothing else makes `fileno` readable.
        """
        self._notice_stall(self.expire_ns)
        self.reads.answered(number, received, required)
        self.connections.reap()

    # -- leaders

    def set_leaders(self, bint leased, masks, leaders, relays):
        """Say who leads each partition; see `Leaders.assign`. Call it after `set_ring` and `set_routes`."""
        # What is acknowledged by now still counts.
        self.replies.take_sync()
        self.replies.release()
        self.events.note_commits()
        if self.leaders.assign(leased, masks, leaders, relays):
            self.leaders.last_led = max(self.replies.store.keyspace.last_timestamp(), 1)
            self.reads.ask_anew()
            self.events.depose()
        self.replies.depose()
        self.followers.weigh()
        self.evictor.review()
        self.replies.release()
        self._reroute()
        self.rounds.wrote = True  # the syncer's wake-up may have been taken here
        self.connections.wake_up()
        self._settle()

    def set_tenures(self, dict tenures not None):
        """Give (origin, start) of each member's newest tenure, by member number. Call it before `set_leaders`."""
        if self.executor.reply_log is not None:
            self.exchange.tenures, self.leaders.tenure = tenures, tenures.get(0, (0, 0))[1]

    @property
    def syncer(self):
        """The `Syncer` whose commits release held replies; None unless the durability is `always`."""
        return self.replies.syncer

    def renew_lease(self, int64_t until_ns, ceiling):
        """This node's lease ends at this time of `time.monotonic_ns`, and allows timestamps below `ceiling`."""
        cdef bint lapsed = self.leaders.until_ns <= monotonic_ns()
        self.leaders.renew(until_ns, ceiling)
        self.replies.release()
        if lapsed:
            self._reroute()
        self._settle()

    def executes(self, bytes key not None, int level):
        """Whether this node answers a command on a key at this level now, if only to say that it has no quorum."""
        cdef int target
        self.leaders.check()
        target = self.routes.route_key(bytes_slice(key), min(level, LEVEL_ALL))
        if target == TARGET_GONE or target == TARGET_NO_QUORUM:
            return self.quorums.serves(key)
        return target == TARGET_HERE

    def targets(self, list keys not None, int level=LEVEL_ONE, *, bint writes=False):
        """For each key the number of the member that its reads or `writes` go to now: 0 this node, -1 none."""
        cdef int target
        self.leaders.check()
        found = []
        for key in keys:
            target = self.routes.route_home(bytes_slice(key), False) if writes else TARGET_HERE
            if target == TARGET_HERE:
                target = self.routes.route_key(bytes_slice(key), min(level, LEVEL_ALL))
            found.append(0 if target == TARGET_HERE else max(target, -1))
        return found

    # -- forwarding

    def set_routes(self, list coordinators not None, *, list moved=None):
        """Say who coordinates each partition: members' numbers in the order of preference; after `set_ring`.

        `moved`: members have other numbers than before: the new one of each by its old one, -1 of who is none any more.
        """
        self.routes.set_coordinators(coordinators)
        if moved is not None:
            self.leaders.renumber(moved)
            self.followers.forget()
            self.forwarder.queue.renumber(moved)
            self.blocking.renumber(moved)
        self._reroute()
        self._settle()

    def set_reachable(self, uint64_t members):
        """Say to which members (a bit mask) commands can be sent now."""
        members &= ~<uint64_t>1
        if members != self.routes.reachable:
            self.routes.reachable = members
            self._reroute()
            self._settle()

    def forwarded(self, uint64_t number, bytes replies not None, *, bint more=False, str refused=""):
        """Replies to the batch `number` have come, in order; the last ones unless `more`.

        `refused`: why the target has not run those without a reply; they go elsewhere. A number that isn't under way is
        ignored. Raises `ProtocolError` when this isn't what a node answers; the batch is lost then.
        """
        try:
            if not self.blocking.answered(number, replies):
                self.exchange.answered(number, replies, more, refused)
        finally:
            self._settle()

    def forward_lost(self, uint64_t number, *, bint sent):
        """The batch `number` gets no answer (any more). `sent`: its commands may have been run."""
        if not self.blocking.answered(number, b""):
            self.exchange.lost(number, sent)
        self._settle()

    def unanswered(self):
        """The recorded batches under way: (number, the target's origin, tenure, age in seconds, orphaned, commands).

        `commands`: (index, partition mask, whether it writes) of those that wait and may have run.
        """
        return self.exchange.unanswered()

    def resolve(self, uint64_t number, dict replies not None, *, bint complete):
        """End a batch with `replies`, by index. If `complete`, its other commands had no effect, and run again."""
        self.exchange.resolve(number, replies, complete)
        self._settle()

    def serve_forward(self, uint64_t token, int level, int protocol, int64_t timeout_ns, bytes text not None, *,
                      bint roams=False, bint bypass=False, int flags=0, bytes user not None=b"", bint expires=False,
                      uint64_t request_id=0, uint64_t tenure=0, trace=None, int view=0, selectable=(), gate=None,
                      after=None, bytes clients not None=b"", int region=0):
        """Run commands as a client's, at this level, each waiting at most `timeout_ns`; 0: the default of either.

        `on_served(token, replies, more, refused, wrote_at)` is called once or several times, not before this returns;
        the last time with `more` False. `refused` isn't empty when the commands without a reply were not run.
        `wrote_at` is the mask of the members that ran forwarded writes among them.

        With `roams` commands of keys elsewhere are forwarded; else they, and those after them, are refused. With
        `bypass` nothing is answered from the cache. `flags`: see wire/request_flags.py. Returns False when nothing
        can be taken on now. A `tick` does the work: call it soon. The rules of `user` apply to commands inside these.
        With `expires`, `timeout_ns` limits the batch as a whole: writes that have not started by then fail. With a
        `request_id`, replies are recorded, and commands are refused in tenures that began after `tenure`.

        `trace(key, writes)` is told of each undeclared key that a command uses. For a listing or flush it gets the
        database's id instead, or -1 for all databases. If it returns False, the command is rolled back and refused.
        `view` is the `KeyMap.view` that maps such keys.
        `selectable`: for a client of another region, the id of each database there. Raises ValueError for a bad one.
        `gate`: a `MessageGate` for the commands' messages and keyspace events.
        `after`: with a `trace`, the positions of a session, which scripts record in the keys that they change.
        `clients`: where each client's commands end, so that the batch can be split; see routing/shared_batches.pxd.
        `region`: a positive number for the region of its clients, if that is another one.
        """
        cdef ServedBatch batch
        cdef Connection* c
        if selectable and (len(selectable) != DATABASES or not all([is_database_id(each) for each in selectable])):
            raise ValueError(f"not the ids of {DATABASES} databases: {selectable[:20]}")
        if flags & FLAG_BLOCKING:
            self.blocking.serve(token, level, flags, text, region)
            return True
        memset(&batch, 0, sizeof(batch))
        batch.token, batch.flags, batch.timeout_ns, batch.region = token, flags, timeout_ns, region
        batch.roams, batch.traced = roams or flags & FLAG_RELAY, trace is not None
        if self.executor.reply_log is not None:
            batch.request_id, batch.tenure = request_id, tenure
        if selectable:
            batch.selects, batch.selectable = True, selectable
        if expires and timeout_ns:
            batch.expires_ns = monotonic_ns() + timeout_ns
        c = self.forwarder.serve(&batch, level, protocol, BYPASS_ALWAYS if bypass else BYPASS_NONE, bytes_slice(text))
        if c == NULL:
            return False
        self.forwarder.queue.counters.served += not roams
        if trace is not None or gate is not None:
            client = self.connections.client_of(c)
            client.trace, client.gate = trace, gate
        cdef bint intact = session_adopt(c, view if is_database_id(view) else 0, bytes_slice(user), False)
        if trace is not None and after:
            for origin, timestamp in after.items():
                intact &= session_raise(c, origin, timestamp)
        if not intact:
            self.connections.drop(c)
            raise MemoryError("out of memory")
        self.exchange.shared.add(c, text, clients)
        return True

    def cancel(self, uint64_t token):
        """Refuse a wait that `serve_forward` has begun with the flag BLOCKING, if it has not ended yet."""
        self.blocking.cancel(token)
        self._settle()

    @property
    def caching(self):
        """What this node remembers of other nodes' answers."""
        return self.forwarder.caching

    # -- figures

    @property
    def failed(self):
        """Whether a commit failed: from then on data commands are answered with MISCONF."""
        return self.replies.store_failed

    def statistics(self):
        """Counters and gauges: integers by name, and `commands`, calls by command name (those called only)."""
        cdef Connections connections = self.connections
        cdef Executor executor = self.executor
        cdef CommandStats stats = self.command_stats
        cdef Connection* c = connections.first
        blocked = len(self.blocking.clients)
        while c != NULL:
            paused = connections.pause and has_socket(c) and input_waiting(c).size and not must_wait(c)
            blocked += (c.pending.state == PENDING_DEFERRED or bool(paused)) and is_open(c)
            c = c.lists.next
        calls = [(info.name, stats.calls[index]) for index, info in enumerate(_TABLE)]
        return {
            "connected_clients": connections.connected,
            "blocked_clients": blocked,
            "blocking_keys": len(self.blocking.queues),
            "blocking_keys_of_groups": sum([
                any([(<WaitQueue>queue).kind == 0 for queue in queues]) for queues in self.blocking.queues.values()
            ]),
            "clients_max": connections.clients_max,
            "failed": int(self.replies.store_failed),
            "connections_received": connections.traffic.connections_received,
            "connections_rejected": connections.traffic.connections_rejected,
            "clients_evicted": connections.traffic.clients_evicted,
            "commands_processed": stats.processed,
            "commands_failed": stats.failed + self.replies.commit_failures,
            "commands_overdue": self.admission.overdue,
            "protocol_errors": stats.protocol_errors,
            "bytes_received": self.rounds.bytes_received,
            "bytes_sent": connections.traffic.bytes_sent,
            "buffer_bytes": connections.budget.used,
            "keyspace_hits": self.frame.call.hits,
            "keyspace_misses": self.frame.call.misses,
            "expired_keys": executor.store.keyspace.expired_keys,
            "scan_cursors": self.admission.cursors.used,
            "stalls": self.stalls.count,
            "ticks": self.ticks,
            "rounds": self.rounds.count,
            "commits": self.rounds.commits,
            "region_replicas": self.quorums.members,
            "region_alive": count_bits(self.quorums.alive),
            "clients_asking": connections.asking.size,
            "clients_held": connections.held.size,
            "disk_waits": executor.disk_waits.commands_parked,
            "disk_stalls": executor.store.keyspace.lsm.cache.stalls,
            "questions": self.reads.questions_sent,
            "commands_asked": self.reads.commands_asked,
            "replies_held": self.replies.replies_held,
            "unavailable": self.reads.unavailable,
            "read_timeouts": self.reads.read_timeouts + self.replies.read_timeouts,
            "write_timeouts": self.replies.write_timeouts,
            **self.forwarder.statistics(),
            "commands": {name: count for name, count in calls if count},
        }

    def latency(self):
        """Time from a command's readiness on the socket to its reply's send, by family of commands.

        Returns (bounds, counts): upper bounds of the buckets in seconds, and per family ("read", "write", "connection",
        "control") a list of counts, one more than bounds (the last is open). Forwarded commands count where they run.
        """
        return latency_shown(&self.connections.latencies)

    def latency_sums(self):
        """Total seconds by family of commands, to go with `latency`."""
        return latency_sums_shown(&self.connections.latencies)
