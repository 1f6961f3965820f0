"""The verdict on a command; see admission.pxd."""

cimport cython
from libc.stdint cimport int64_t
from libc.string cimport memcpy, strcmp

from everwrite.crdt.databases cimport REGION_TAG_MASK, is_instance
from everwrite.crdt.key_map cimport KeyTable
from everwrite.server.commands.auth.policy cimport ALLOWED, Policy
from everwrite.server.commands.handlers.flush_commands cimport run_flushall
from everwrite.server.commands.handlers.key_listing cimport ALL_DATABASES, count_takes_long, keys_in, run_dbsize
from everwrite.server.commands.handlers.scan_commands cimport run_keys, run_scan
from everwrite.server.commands.resp.cursors cimport cursors_find, cursors_free, cursors_init
from everwrite.server.commands.resp.dispatch cimport Command, Family, arity_fits
from everwrite.server.commands.resp.resp cimport Parser
from everwrite.server.requests.connections.access cimport judge_command
from everwrite.server.requests.connections.connection cimport (
    AWAITS_ATTEMPT, Connection, Pausing, is_bound, monotonic_ns,
)
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.connections.context cimport carries_contexts
from everwrite.server.requests.connections.databases cimport store_keys
from everwrite.server.requests.reactor.disk_waits cimport repair_refusal
from everwrite.server.requests.reactor.shedding cimport Shedding
from everwrite.server.requests.reactor.store_round cimport StoreRound
from everwrite.server.requests.routing.key_admission cimport (
    KEYS_ADMITTED, KEYS_AWAY, KEYS_CROSS_HOMES, KEYS_CROSS_SETS, KeyAdmission,
)
from everwrite.server.requests.routing.leaders cimport ROLE_CATCHING_UP, ROLE_LEADER
from everwrite.server.requests.routing.levels cimport Levels, is_data_command
from everwrite.server.requests.routing.peer_replies cimport TOO_LATE
from everwrite.server.requests.routing.quorums cimport LEVEL_ONE
from everwrite.server.requests.routing.routes cimport Routes
from everwrite.server.requests.routing.transactions cimport VERB_EFFECT, VERB_EXEC, Transactions
from everwrite.util.coding cimport Slice, buffer_slice
from everwrite.util.decimals cimport parse_integer

import secrets

cdef enum:
    UNSWEPT_KEYS_MAX = 10000            # above it KEYS, DBSIZE and flushes run in steps

cdef const char* NOW_REGIONAL = b"ERR the database has become regional; nothing was done: select it again"
cdef const char* CROSSES_SETS = (
    b"CROSSSLOT Keys in request don't hash to the same slot: they are in different replica sets; nothing was done: "
    b"give them the same {hash tag}, or pin their bucket or database to one replica set"
)
cdef const char* CROSSES_HOMES = (
    b"CROSSSLOT Keys in request have different home regions; nothing was done: give their buckets the same home"
)
cdef const char* LOADING = (
    b"LOADING the node is bootstrapping and lacks keys; nothing was done: use another node or region, or try again"
)


cdef inline bint _may_change_muting(const Connection* c, const Command* command) noexcept nogil:
    """Whether a command has to wait for held replies, since they are sent or dropped by the mode at their release."""
    if command == NULL or command.family != Family.FAMILY_CONTROL or c.transaction.results.size:
        return False
    return c.session.muted or strcmp(command.text, b"client|reply") == 0


cdef bint _uses_store_unrouted(const Command* command) noexcept nogil:
    """Whether a command uses keys without being routed by them: a listing, a flush, or one that Python runs."""
    if command == NULL or not (command.read_only or may_write(command)):
        return False
    return command.sweeps or command.run == NULL or not command.keyed


@cython.final
cdef class Admission:
    """Judges the commands of a frontend's connections."""

    def __cinit__(
        self, StoreRound store_round, Connections connections, Routes routes, Levels levels, Shedding shedding
    ):
        self.round = store_round
        self.connections = connections
        self.levels = levels
        self.quorums = routes.quorums
        self.leaders = routes.leaders
        self.policy = Policy()
        self.keys = KeyAdmission(routes, levels)
        self.transactions = Transactions(connections, levels)
        self.shedding = shedding
        # No two nodes may issue the same cursor; see scatter/scan_cursors.py.
        if cursors_init(&self.cursors, secrets.randbits(64)) < 0:
            raise MemoryError("out of memory")

    def __dealloc__(self):
        cursors_free(&self.cursors)

    def counts_by_scan(self, int database):
        """Whether DBSIZE on the database with this id has to scan it in steps."""
        cdef bint slow = is_instance(database)
        with nogil:
            self.round.store.lock()
            slow = slow or count_takes_long(self.round.store, self.levels.databases, database, UNSWEPT_KEYS_MAX)
            self.round.store.unlock()
        return slow

    cdef bint _holds_back(self, const Connection* c, const Command* command, bint sent) noexcept nogil:
        if c.held.spans.size and c.session.causal and not carries_contexts(c):
            # It may need the token, which is not final before the held replies are released.
            if self.quorums.sharded or not is_data_command(command, &c.parser):
                return True
        if c.held.spans.size and _may_change_muting(c, command):
            return True
        return self.connections.pause and sent and self._is_paused(c, command)

    cdef bint _is_paused(self, const Connection* c, const Command* command) noexcept nogil:
        """Whether CLIENT PAUSE holds a command back."""
        cdef int verb = self.transactions.verb_of(command)
        if c.batch.token or command == NULL or self.connections.draining or command.no_pause:
            return False
        return self.connections.pause == Pausing.PAUSE_ALL or may_write(command) or (
            verb == VERB_EFFECT or (verb == VERB_EXEC and c.transaction.open and c.transaction.writes)
        )

    cdef int _refuse(self, const char* error) noexcept nogil:
        self.error = error
        return ADMIT_REFUSE

    cdef int resolve_keys(self, const Connection* c, Parser* p, int database, const Command** command) noexcept nogil:
        cdef const KeyTable* table = self.levels.databases
        cdef KeyTable senders
        cdef int selected = c.session.database
        if c.batch.selects and command[0] != NULL and command[0].atomic:
            # MOVE and COPY name their target as the client's region does.
            senders, table = table[0], &senders
            memcpy(senders.ids, c.batch.selectable, sizeof(senders.ids))
        cdef const char* refusal = store_keys(p, database, table, command)
        if selected and command[0] != NULL and (command[0].keyed or command[0].family == Family.FAMILY_READ):
            if not is_instance(selected) and self.levels.databases.ids[selected] & REGION_TAG_MASK:
                refusal = NOW_REGIONAL  # the client's node has yet to hear of it
        if self.gate is not None and refusal == NULL and command[0] != NULL:
            refusal = self._residency_refusal(c, command[0], p)
        if c.disk.met_damage and refusal == NULL:
            refusal = repair_refusal(c)
        if refusal == NULL:
            return ADMIT_RUN
        return self._refuse(refusal) if refusal[0] else ADMIT_DEFER

    cdef bint authorizes(self, Connection* c, const Command* command, const Parser* p) noexcept nogil:
        return judge_command(self.policy, c, command, p).verdict == ALLOWED

    cdef bint admits_following(
        self, const Connection* c, Parser* p, int database, const Command** command
    ) noexcept nogil:
        if command[0] == NULL or command[0].sweeps or self.resolve_keys(c, p, database, command) != ADMIT_RUN:
            return False
        if is_health_check(c, command[0], p):
            return False    # it asks about this node
        cdef int keys = self.keys.judge_declared(c, command[0], p)
        return keys == KEYS_ADMITTED or (keys == KEYS_AWAY and self.keys.routes.homes != NULL)

    cdef const char* _residency_refusal(
        self, const Connection* c, const Command* command, const Parser* p
    ) noexcept nogil:
        """As `KeyGate.check_command`."""
        if (command.sweeps and command.run != run_flushall) or command.run == run_scan or command.run == run_dbsize:
            return NULL if c.batch.token else self.gate.check_database(c.session.database)
        cdef bint uses_data = is_data_command(command, p) or (may_write(command) and arity_fits(command, p.count))
        return self.gate.check_command(
            command, p.args, p.count, uses_data and not c.pending.awaits and not c.session.tracking
        )

    cdef int decide(self, const Connection* c, const Command* command, int level) noexcept nogil:
        cdef const char* shed
        cdef int keys
        if self.loading and _uses_store_unrouted(command):
            return self.refuse_loading(c, level)
        if c.batch.expires_ns and not (c.read.refusal and level) and self._is_late_write(c, command):
            # After a stall its client may still be waiting. The sender knows, and then sends it again.
            # Another region's client waits much longer than one batch may take.
            if c.batch.region or (not c.batch.roams and monotonic_ns() < self.levels.watchdog.grace_until_ns()):
                return ADMIT_RETURN
            return self._refuse(TOO_LATE)
        if c.socket.stamped and c.read.credit == 0:
            shed = self.shedding.refusal(c)
            if shed != NULL:
                self.overdue += 1
                return self._refuse(shed)
        if c.batch.region and c.session.user.size and self.policy._find(buffer_slice(&c.session.user)) == NULL:
            return ADMIT_RETURN     # it has overtaken its new user, whose rules a script or transaction needs
        keys = self.keys.judge_declared(c, command, &c.parser)
        if keys == KEYS_CROSS_SETS or keys == KEYS_CROSS_HOMES:
            return self._refuse(CROSSES_SETS if keys == KEYS_CROSS_SETS else CROSSES_HOMES)
        if command != NULL and (command.sweeps or command.run == run_dbsize) and self._needs_steps(c, command):
            return ADMIT_DEFER
        if keys == KEYS_AWAY and self.keys.routes.homes != NULL and not c.pending.behind:
            return ADMIT_RETURN if is_bound(c) else ADMIT_ROUTE
        if keys != KEYS_ADMITTED or (c.pending.behind and is_data_command(command, &c.parser)):
            return ADMIT_DEFER
        if c.pending.awaits > AWAITS_ATTEMPT:
            return ADMIT_FORWARD
        if self.was_partial and self._may_list_elsewhere(c, command):
            return ADMIT_DEFER
        return ADMIT_RUN if self.quorums.alone else self._place(c, command, level)

    cdef int refuse_loading(self, const Connection* c, int level) noexcept nogil:
        # A forwarded command returns to its sender if a retry can succeed.
        if is_bound(c) and (self.loading_holds or (self.quorums.sharded and level == 0)):
            return ADMIT_RETURN
        return self._refuse(LOADING)

    cdef bint _is_late_write(self, const Connection* c, const Command* command) noexcept nogil:
        """Whether a write has missed its batch's deadline, so that it could overwrite its client's later writes."""
        if not may_write(command):
            return False
        self.round.lock()   # first, because it may block
        return monotonic_ns() >= c.batch.expires_ns

    cdef bint _needs_steps(self, const Connection* c, const Command* command) noexcept nogil:
        """Whether DBSIZE, KEYS or a flush is too large for one command at one node; see scatter/sweeps.py."""
        cdef int database = ALL_DATABASES if command.run == run_flushall else c.session.database
        if command.run == run_dbsize:
            if c.batch.token or c.parser.count != 1:
                return False
            self.round.lock()
            return count_takes_long(self.round.store, self.levels.databases, database, UNSWEPT_KEYS_MAX)
        if not is_data_command(command, &c.parser):
            return False
        if self.leaders.least_role == ROLE_CATCHING_UP:
            # The leader may lack keys, which a sweep fetches first.
            if self.leaders.governs(self.levels.level_of(c, command, &c.parser), c.batch.flags):
                return True
        if c.batch.token:
            return False
        if self.quorums.sharded or (self.levels.home_count and command.run != run_keys):
            return True
        self.round.lock()
        return keys_in(self.round.store.keyspace, database) > UNSWEPT_KEYS_MAX

    cdef bint _may_list_elsewhere(self, const Connection* c, const Command* command) noexcept nogil:
        """Whether another region may have to run a client's listing; see `FreshListings.list_elsewhere`."""
        if command == NULL or is_bound(c) or self.quorums.sharded or not arity_fits(command, c.parser.count):
            return False
        if self.partial and (command.listing or command.run == run_keys):
            return self.levels.level_of(c, command, &c.parser) != LEVEL_ONE or self._scans_from_elsewhere(c, command)
        return self._scans_from_elsewhere(c, command)

    cdef int _place(self, const Connection* c, const Command* command, int level) noexcept nogil:
        """The verdict in a region of several nodes."""
        cdef bint is_foreign, leased = self.leaders.governs(level, c.batch.flags)
        if c.batch.request_id and level and (c.batch.tenure < self.leaders.tenure or not leased):
            # Its sender takes the seal of that tenure as proof that the command will not run any more.
            return ADMIT_RETURN
        if leased and c.read.refusal == 0:
            self.round.lock()
            if self.quorums.sharded or self.leaders.least_role < ROLE_LEADER or self.quorums.short_of[level]:
                return ADMIT_ROUTE
            return ADMIT_RUN if self.leaders.may_run() else ADMIT_ROUTE
        if self.quorums.sharded and c.read.credit == 0:
            return ADMIT_ROUTE
        is_foreign = level == 0 and self._scans_from_elsewhere(c, command)
        if level == 0 and self._is_listing(c, command) and (is_foreign or not self._leads_all()):
            return ADMIT_DEFER_BRIEFLY
        return ADMIT_DEFER if is_foreign else ADMIT_RUN

    cdef bint lists_at_leader(self, const Connection* c, const Command* command) noexcept nogil:
        return self._is_listing(c, command) and self._leads_all()

    cdef bint _is_listing(self, const Connection* c, const Command* command) noexcept nogil:
        """Whether a client's command lists keys above the level ONE, at a node that holds every key."""
        if command == NULL or command.keyed or is_bound(c):
            return False
        return self.keys.routes.lists_at_quorum(command, &c.parser, self.levels.level_of(c, command, &c.parser))

    cdef bint _leads_all(self) noexcept nogil:
        return self.leaders.least_role == ROLE_LEADER and self.leaders.live

    cdef bint _scans_from_elsewhere(self, const Connection* c, const Command* command) noexcept nogil:
        """Whether a client's command is a SCAN with a cursor that this store has not issued."""
        cdef int64_t cursor = 0
        cdef Slice last
        if command == NULL or command.run != run_scan or is_bound(c) or c.parser.count < 2:
            return False
        if not parse_integer(c.parser.args[1], &cursor):
            return False
        return cursor > 0 and not cursors_find(&self.cursors, cursor, &last)
