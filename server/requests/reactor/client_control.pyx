"""Administration of a node's client connections: pausing, unblocking and closing them."""

cimport cython
from libc.stdint cimport int64_t, uint64_t

from everwrite.server.requests.connections.connection cimport Connection, Pausing, is_dead, monotonic_ns, must_wait
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.connections.sockets cimport forget_input_age
from everwrite.server.requests.connections.tls cimport tls_in_handshake
from everwrite.server.requests.reactor.executor cimport Executor
from everwrite.server.requests.reactor.tick_schedule cimport TickSchedule
from everwrite.server.requests.routing.blocking cimport Waiter
from everwrite.server.requests.routing.quorum_reads cimport QuorumReads


@cython.final
cdef class ClientControl:
    """Acts on the frontend's clients for operators' commands and the node's housekeeping."""

    cdef TickSchedule schedule
    cdef Executor executor
    cdef Connections connections
    cdef dict pauses                    # by holder: whether writes and reads are paused

    def __cinit__(self, TickSchedule schedule not None):
        self.schedule, self.executor, self.connections = schedule, schedule.executor, schedule.connections
        self.pauses = {}

    def skip_ids(self, uint64_t count):
        """Leave the next `count` ids of connections unused."""
        self.connections.newest_id += count

    def refuse_sentinel_clients(self, bint refuse):
        """Start or stop closing new connections to the sentinel port."""
        self.connections.refuses_sentinel = refuse

    def dismiss(self, client):
        """Close a connection after the replies to its commands in flight. Blocked and later commands are not run."""
        self.connections.dismiss(client)
        self.schedule.settle()

    def level_of_client(self, client):
        """The consistency level of the command in which a client is blocked, or else of its connection."""
        cdef Waiter waiter = self.executor.blocking.clients.get(client.id)
        if waiter is not None:
            return waiter.level
        return client.across or client.level or self.executor.levels.default_level

    def take_evicted(self):
        """The latest `EvictedClient`s that no call has returned yet, oldest first."""
        taken = list(self.connections.evicted)
        self.connections.evicted.clear()
        return taken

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
            self.connections.close_client(client_id)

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
        self.executor.admission.loading, self.executor.admission.loading_holds = loading, holds
        self.pause_clients(holds, holds, "loading")

    def set_partial(self, bint partial, bint shown_ahead, bint any_ahead):
        """Say which commands have to ask for whole transactions; see `QuorumReads`."""
        cdef QuorumReads reads = self.executor.reads
        if partial != reads.partial:
            reads.ask_anew()
            self.connections.wake_up()
        reads.partial, reads.shown_ahead, reads.any_ahead = partial, shown_ahead, any_ahead
        self.executor.admission.partial = partial
        self.executor.admission.was_partial |= partial

    def unblock(self, uint64_t client_id, *, bint error=False):
        """End a client's blocking command as if it had timed out, or with an error. False: it is not blocked."""
        blocked = self.executor.blocking.unblock(client_id, error)
        self.schedule.settle()
        return blocked
