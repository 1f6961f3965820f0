"""The native request path of a node, assembled, as trio sees it.

One call of `Frontend.tick` runs a few rounds (rounds.pxd). Commands that need Python end a round; they are handed up
in order, and a connection whose command is up there waits with its later ones.

Thread safety: none; everything is called from the thread of the trio loop. Others may use the store meanwhile.
"""

cimport cython
from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.clock cimport vector_dict, vector_load
from everwrite.crdt.key_map cimport KeyMap
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.cursors cimport cursors_find
from everwrite.server.commands.resp.key_gate cimport KeyGate
from everwrite.server.commands.scripting.interpreter cimport Interpreter
from everwrite.server.replication.protocol.reply_log cimport ReplyLog
from everwrite.server.replication.replicator.syncer cimport Syncer
from everwrite.server.replication.replicator.network.watchdog cimport Watchdog
from everwrite.server.requests.connections.client cimport session_select
from everwrite.server.requests.connections.connection cimport (
    PENDING_DEFERRED, Connection, has_socket, input_waiting, is_open, monotonic_ns, must_wait,
)
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.connections.latency cimport latency_shown, latency_sums_shown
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
from everwrite.server.requests.reactor.tick_schedule cimport TickSchedule
from everwrite.server.requests.routing.batch_exchange cimport BatchExchange
from everwrite.server.requests.routing.blocking cimport Blocking, WaitQueue
from everwrite.server.requests.routing.call_frame cimport CallFrame
from everwrite.server.requests.routing.followers cimport Followers
from everwrite.server.requests.routing.held_replies cimport HeldReplies
from everwrite.server.requests.routing.leaders cimport Leaders
from everwrite.server.requests.routing.levels cimport Levels
from everwrite.server.requests.routing.order_classes cimport OrderClasses
from everwrite.server.requests.routing.quorum_reads cimport QuorumReads
from everwrite.server.requests.routing.quorums cimport Quorums, count_bits
from everwrite.server.requests.routing.routes cimport Routes
from everwrite.util.coding cimport Slice

from everwrite.server.commands.handlers.command_table import TABLE as _TABLE
from everwrite.server.commands.scripting.catalog import Catalog
from everwrite.server.common.util.stalls import Stalls
from everwrite.server.requests.reactor.client_control import ClientControl
from everwrite.server.requests.reactor.cluster_view import ClusterView
from everwrite.server.requests.reactor.forwarded_batches import ForwardedBatches

cdef enum:
    ROUNDS_MAX = 128
    WROTE = 1
    MORE = 2

TICK_WROTE = WROTE
TICK_MORE = MORE


@cython.final
cdef class Frontend:
    """Serves Redis clients from a store.

    `handler(client, args)` answers the commands that need Python: it gets the command's
    arguments (a list of bytes, the name first) and returns the encoded reply, or `None`
    when `reply` will be called later. It must not block. An exception of it is logged and
    answered with an error.

    `cluster` takes the changes of the cluster, `batches` the commands and replies of other nodes, and `client_control`
    administers the clients.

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
    - `on_served`: see `ForwardedBatches.serve_forward`.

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
    cdef readonly object cluster, batches, client_control
    cdef readonly TickSchedule schedule
    cdef readonly Interpreter scripts
    cdef readonly BatchExchange exchange
    cdef Connections connections
    cdef readonly Levels levels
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

    def __cinit__(
        self, Store store not None, handler, *, peers=None, host=None, Syncer syncer=None, ReplyLog reply_log=None,
        Watchdog watchdog=None, answer_kills=None, on_damage=None, encode_token=None, clients_max=10000,
        buffer_bytes_max=1 << 30,
    ):
        self.peers = peers
        self.stalls = Stalls()
        self.quorums = Quorums()
        self.quorums.keyspace = store.keyspace
        self.shedding = Shedding()
        self.connections = Connections(clients_max, buffer_bytes_max)
        cdef Leaders leaders = Leaders(self.quorums, store.clock)
        self.levels = Levels(leaders, Watchdog() if watchdog is None else watchdog, OrderClasses(Catalog(store)))
        self.frame = CallFrame(self.levels, host)
        leaders.last_led = max(store.keyspace.last_timestamp(), 1)
        routes = Routes(self.levels)
        self.reads = QuorumReads(store, self.connections, self.levels, leaders, peers)
        self.replies = HeldReplies(store, self.connections, self.levels, leaders, syncer)
        self.followers = Followers(self.replies)
        self.blocking = Blocking(store, self.connections, self.levels, routes, self.frame, peers)
        self.python = PythonCommands(self.connections, handler)
        self.executor = Executor(
            self.replies, routes, self.reads, self.blocking, self.python, self.shedding, reply_log, on_damage,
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
        self.schedule = TickSchedule(self.rounds, self.followers)
        self.cluster = ClusterView(self.schedule, routes)
        self.batches = ForwardedBatches(self.schedule)
        self.client_control = ClientControl(self.schedule)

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
            if 0 < self.schedule.expire_ns <= began:
                self.schedule.expire()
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
                self.schedule.notice_stall(began)
                self.reads.send()
                self.exchange.send()
                self.blocking.poll()
                self.blocking.send()
            self.schedule.notice_stall(began)
        finally:
            self.connections.ticking = False
            self.connections.reap()
            self.schedule.set_alarm()
        self.events.release()
        wrote, self.rounds.wrote = self.rounds.wrote, False
        return (WROTE if wrote else 0) | (MORE if more or self.connections.ready.size else 0)

    def awaited_members(self):
        """The bit mask of other members whose acknowledgements would release all held replies; 0: none are held."""
        return self.followers.awaited()

    def expire(self):
        """Time out the commands whose deadline has passed. Ticks call it every 20 ms while any are waiting."""
        self.schedule.expire()

    @property
    def waiting(self):
        """Number of connections that wait for other replicas or the disk, and of commands that other nodes run."""
        return self.schedule.waiting()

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

    def clients(self):
        """The connected clients, a list."""
        return self.connections.clients()

    @property
    def policy(self):
        """The access rules that commands are checked against."""
        return self.admission.policy

    def has_cursor(self, uint64_t cursor):
        """Whether a scan of this node's store can go on from `cursor`."""
        cdef Slice last
        return cursors_find(&self.admission.cursors, cursor, &last)

    def limit_writes(self, double seconds):
        """End each tick once its commands have written for `seconds`, but for at least one command. 0: no limit."""
        self.executor.round.write_ns = <int64_t>(seconds * 1e9)

    @property
    def loading(self):
        """Whether the store is bootstrapping; see `ClientControl.set_loading`."""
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
        self.schedule.settle()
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
        self.schedule.alarm.close()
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

    def use_listing(self, bint reads):
        """As `use_undeclared` for all keys, which a flush does not read. The command waits for the node to catch up."""
        return self.executor.script_scope.use_listing(reads)

    def note_undeclared_write(self, key):
        """After `use_undeclared`: the handler has changed the key. False: it has to abort."""
        return self.executor.script_scope.note_undeclared_write(key)

    @property
    def in_trial(self):
        """Whether the running command will be rolled back without a reply, because of its undeclared keys."""
        return self.executor.script_scope.is_trial()

    # -- levels and keys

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

    def answered(self, uint64_t number, int received, int required):
        """The question `number` is over; see `QuorumReads.answered`.

        The next `tick` goes on with the commands that waited: call it soon, nothing else makes `fileno` readable.
        """
        self.schedule.notice_stall(self.schedule.expire_ns)
        self.reads.answered(number, received, required)
        self.connections.reap()

    @property
    def syncer(self):
        """The `Syncer` whose commits release held replies; None unless the durability is `always`."""
        return self.replies.syncer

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
        cdef Py_ssize_t at, blocked = len(self.blocking.clients)
        cdef bint paused
        while c != NULL:
            paused = connections.pause and has_socket(c) and input_waiting(c).size and not must_wait(c)
            if (paused or c.pending.state == PENDING_DEFERRED) and is_open(c):
                blocked += 1
            c = c.lists.next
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
            "commands": {_TABLE[at].name: stats.calls[at] for at in range(len(_TABLE)) if stats.calls[at]},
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
