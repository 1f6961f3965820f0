"""What the request path knows of the cluster: its members, the ring, the leaders, and the routes to them."""

cimport cython
from libc.stdint cimport int64_t, uint64_t

from everwrite.server.requests.connections.connection cimport monotonic_ns
from everwrite.server.requests.reactor.executor cimport Executor
from everwrite.server.requests.reactor.tick_schedule cimport TickSchedule
from everwrite.server.requests.routing.held_replies cimport HeldReplies
from everwrite.server.requests.routing.leaders cimport Leaders
from everwrite.server.requests.routing.quorums cimport LEVEL_ALL, LEVEL_ONE, Quorums
from everwrite.server.requests.routing.routes cimport TARGET_GONE, TARGET_HERE, TARGET_NO_QUORUM, Routes
from everwrite.util.arguments cimport bytes_slice


cdef enum:
    # How long commands wait, instead of being refused, after a replica is lost: another may be about to connect.
    RECONNECT_NS = 500_000_000


@cython.final
cdef class ClusterView:
    """Applies changes of the cluster to the parts of the frontend, and releases or reroutes the commands that wait."""

    cdef TickSchedule schedule
    cdef Executor executor
    cdef Routes routes
    cdef Quorums quorums
    cdef Leaders leaders
    cdef HeldReplies replies

    def __cinit__(self, TickSchedule schedule not None, Routes routes not None):
        self.schedule, self.executor, self.routes = schedule, schedule.executor, routes
        self.quorums, self.leaders, self.replies = self.executor.quorums, self.executor.leaders, self.executor.replies

    def set_home_routes(self, list tables not None, obstacle):
        """Forward writes to their homes from now on; see `Routes.set_homes`.

        `obstacle(keys)` gives the error reply for a command that has waited in vain, and whether to wait longer.
        """
        self.routes.set_homes(tables)
        self.executor.forwarder.queue.home_obstacle = obstacle
        self._reroute()
        self.schedule.settle()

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
        self.schedule.settle()

    def set_acked(self, member, timestamp):
        """Another member durably holds this node's updates up to `timestamp`."""
        self.quorums.set_acked(member, timestamp)
        with nogil:
            self.replies.release()
        self.schedule.settle()

    def set_ring(self, epoch, bits, serving, read, writes, joint):
        """Say which quorums each partition's operations need; see `Quorums.set_ring`. `set_members` has to follow.

        What has asked under another ring asks anew.
        """
        if epoch != self.quorums.epoch:
            self.replies.end_grace()
        if self.quorums.set_ring(epoch, bits, serving, read, writes, joint):
            self.executor.reads.ask_anew()
        self.executor.evictions.evictor.review()

    def set_leaders(self, bint leased, masks, leaders, relays):
        """Say who leads each partition; see `Leaders.assign`. Call it after `set_ring` and `set_routes`."""
        # What is acknowledged by now still counts.
        self.replies.take_sync()
        self.replies.release()
        self.executor.events.note_commits()
        if self.leaders.assign(leased, masks, leaders, relays):
            self.leaders.last_led = max(self.replies.store.keyspace.last_timestamp(), 1)
            self.executor.reads.ask_anew()
            self.executor.events.depose()
        self.replies.depose()
        self.schedule.followers.weigh()
        self.executor.evictions.evictor.review()
        self.replies.release()
        self._reroute()
        self.schedule.rounds.wrote = True  # the syncer's wake-up may have been taken here
        self.schedule.connections.wake_up()
        self.schedule.settle()

    def set_tenures(self, dict tenures not None):
        """Give (origin, start) of each member's newest tenure, by member number. Call it before `set_leaders`."""
        if self.executor.reply_log is not None:
            self.schedule.exchange.tenures, self.leaders.tenure = tenures, tenures.get(0, (0, 0))[1]

    def renew_lease(self, int64_t until_ns, ceiling):
        """This node's lease ends at this time of `time.monotonic_ns`, and allows timestamps below `ceiling`."""
        cdef bint lapsed = self.leaders.until_ns <= monotonic_ns()
        self.leaders.renew(until_ns, ceiling)
        self.replies.release()
        if lapsed:
            self._reroute()
        self.schedule.settle()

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

    def set_routes(self, list coordinators not None, *, list moved=None):
        """Say who coordinates each partition: members' numbers in the order of preference; after `set_ring`.

        `moved`: members have other numbers than before: the new one of each by its old one, -1 of who is none any more.
        """
        self.routes.set_coordinators(coordinators)
        if moved is not None:
            self.leaders.renumber(moved)
            self.schedule.followers.forget()
            self.executor.forwarder.queue.renumber(moved)
            self.executor.blocking.renumber(moved)
        self._reroute()
        self.schedule.settle()

    def set_reachable(self, uint64_t members):
        """Say to which members (a bit mask) commands can be sent now."""
        members &= ~<uint64_t>1
        if members != self.routes.reachable:
            self.routes.reachable = members
            self._reroute()
            self.schedule.settle()

    cdef object _reroute(self):
        self.executor.forwarder.queue.reroute()
        self.executor.blocking.reroute()
