"""The session of a connection; see client.pxd."""

cimport cython
from libc.stdint cimport int64_t, uint64_t
from libc.string cimport memmove

from everwrite.crdt.clock cimport Dot, Vector, vector_covers, vector_dict, vector_load, vector_merge, vector_position
from everwrite.crdt.databases cimport is_database_id
from everwrite.server.requests.connections.connection cimport (
    Connection, Muting, capped_wait, has_socket, is_blocked, is_dead, is_deferred, monotonic_ns,
)
from everwrite.server.requests.connections.pending cimport pending_limit
from everwrite.server.requests.connections.sockets cimport close_after_output
from everwrite.util.arguments cimport bytes_slice

from everwrite.server.commands.handlers.command_table import TABLE as _TABLE

cdef enum:
    INCARNATION_BITS = 16


cdef bint session_learn(Connection* c, const Vector* seen, const Vector* retired) noexcept nogil:
    if vector_merge(&c.session.seen, seen) < 0:
        return False
    session_retire(&c.session.seen, retired)
    return True


cdef void session_retire(Vector* token, const Vector* retired) noexcept nogil:
    # Backwards, since each store's anchor comes last. The kept entries gather at the end.
    cdef size_t i = token.size, first_kept = token.size, at
    cdef uint64_t anchor = 0
    cdef Dot dot
    while i and retired.size:
        i -= 1
        dot = token.dots[i]
        if _is_same_store(dot.origin, anchor):
            if vector_covers(retired, dot.origin, dot.timestamp):
                continue
        else:
            at = vector_position(retired, dot.origin)
            if (
                at < retired.size and retired.dots[at].origin == dot.origin
                and retired.dots[at].timestamp <= dot.timestamp
                and not (at + 1 < retired.size and _is_same_store(retired.dots[at + 1].origin, dot.origin))
            ):
                anchor = dot.origin
        first_kept -= 1
        token.dots[first_kept] = dot
    if first_kept != i:
        token.size -= first_kept
        memmove(token.dots, token.dots + first_kept, token.size * sizeof(Dot))


cdef inline bint _is_same_store(uint64_t origin, uint64_t other) noexcept nogil:
    return other != 0 and origin >> INCARNATION_BITS == other >> INCARNATION_BITS


@cython.final
cdef class Client:
    """A connected Redis client, as Python sees it; made when a command of it first goes up to Python.

    Attributes: `id`; `name`, `lib_name`, `lib_version` (set by CLIENT SETNAME and SETINFO, "" until
    then); `address` and `local_address` ("host:port"); `created` (Unix seconds).
    """

    def __cinit__(self):
        self.credential = b""

    def __init__(self):
        raise TypeError("clients are made by a Frontend")

    @property
    def closed(self):
        """Whether the connection is gone; its other properties keep their last sense or are zero."""
        return self.connection == NULL or is_dead(self.connection)

    @property
    def protocol(self):
        """The RESP version that replies are written in: 2 or 3."""
        return self.connection.session.protocol if self.connection != NULL else 2

    @protocol.setter
    def protocol(self, int version):
        if version not in (2, 3):
            raise ValueError(f"RESP version {version}: 2 and 3 are known")
        if self.connection != NULL:
            self.connection.session.protocol = version

    @property
    def last_write_timestamp(self):
        """The store's timestamp after this connection's newest write, 0 before the first."""
        return self.connection.session.last_write_timestamp if self.connection != NULL else 0

    @property
    def wrote_at(self):
        """A bit mask of the members (0: this node) that ran writes of this connection which were forwarded."""
        return self.connection.session.wrote_at if self.connection != NULL else 0

    @wrote_at.setter
    def wrote_at(self, uint64_t members):
        if self.connection != NULL:
            self.connection.session.wrote_at = members

    @property
    def wrote_away(self):
        """As `wrote_at`, for the nodes of home regions; see `HomeLeaders.regions_in`."""
        return self.connection.session.wrote_away if self.connection != NULL else 0

    @wrote_away.setter
    def wrote_away(self, uint64_t members):
        if self.connection != NULL:
            self.connection.session.wrote_away = members

    @property
    def positions(self):
        """What the connection's session has seen: timestamp by origin. None: it has no session."""
        if self.connection == NULL or not self.connection.session.causal:
            return None
        return vector_dict(&self.connection.session.seen)

    @positions.setter
    def positions(self, dict positions):
        if self.connection != NULL:
            vector_load(&self.connection.session.seen, positions or {})
            self.connection.session.causal = positions is not None

    @property
    def database(self):
        """The id of the selected database. It goes along with forwarded commands."""
        return self.connection.session.database if self.connection != NULL else 0

    @database.setter
    def database(self, int database):
        if not is_database_id(database):
            raise ValueError(f"{database} is neither a database number from 0 to 15 nor the id of an instance")
        if self.connection != NULL:
            self.connection.session.database = database

    @property
    def user(self):
        """The name of the connection's user, empty for the default one. It goes along with forwarded commands."""
        if self.connection == NULL or self.connection.session.user.size == 0:
            return b""
        return self.connection.session.user.data[: self.connection.session.user.size]

    @user.setter
    def user(self, bytes user not None):
        if self.connection != NULL and not session_set_user(self.connection, bytes_slice(user)):
            raise MemoryError("out of memory")

    @property
    def anonymous(self):
        """Whether it has not logged in. Where no password is required, its first command logs it in."""
        return self.connection == NULL or self.connection.session.anonymous_ns != 0

    @anonymous.setter
    def anonymous(self, bint anonymous):
        if self.connection != NULL:
            self.connection.session.anonymous_ns = monotonic_ns() if anonymous else 0

    @property
    def clustered(self):
        """Whether it has connected to the cluster port, and so knows the region's shards."""
        return self.connection != NULL and self.connection.socket.clustered

    @property
    def sentinel(self):
        """Whether it has connected to the sentinel port."""
        return self.connection != NULL and self.connection.socket.sentinel

    @property
    def unserved(self):
        """Whether it has been sent UNAVAILABLE, READTIMEOUT or WRITETIMEOUT since this was last cleared."""
        return self.connection != NULL and self.connection.session.unserved

    @unserved.setter
    def unserved(self, bint unserved):
        if self.connection != NULL:
            self.connection.session.unserved = unserved

    @property
    def no_evict(self):
        """Whether CLIENT NO-EVICT is on, so that it is not closed for other clients when the buffers are full."""
        return self.connection != NULL and self.connection.session.no_evict

    @no_evict.setter
    def no_evict(self, bint no_evict):
        if self.connection != NULL:
            self.connection.session.no_evict = no_evict

    @property
    def checks_health(self):
        """Whether its PING is a health check, which Python answers."""
        return self.connection != NULL and self.connection.session.checks_health

    @checks_health.setter
    def checks_health(self, bint checks_health):
        if self.connection != NULL:
            self.connection.session.checks_health = checks_health

    @property
    def reads_replicas(self):
        """Whether it has sent READONLY, so that a replica does not redirect its reads."""
        return self.connection != NULL and self.connection.session.reads_replicas

    @reads_replicas.setter
    def reads_replicas(self, bint reads_replicas):
        if self.connection != NULL:
            self.connection.session.reads_replicas = reads_replicas

    @property
    def across(self):
        """The level of regions that its commands with keys ask for, whatever `level` says; 0: none."""
        return self.regions

    @across.setter
    def across(self, int regions):
        self.regions = regions
        if self.connection != NULL:
            self.connection.session.across = regions != 0

    @property
    def level(self):
        """The consistency level that the connection asked for (a number of `consistency.Level`), 0: none."""
        return self.connection.session.level if self.connection != NULL else 0

    @level.setter
    def level(self, int level):
        if self.connection != NULL:
            self.connection.session.level = level

    @property
    def bypass(self):
        """Whether the connection's reads go past the cache: 0 no, 1 all of them, 2 that of its next command."""
        return self.connection.session.bypass if self.connection != NULL else 0

    @bypass.setter
    def bypass(self, int bypass):
        if self.connection != NULL:
            self.connection.session.bypass = bypass

    def use_bypass(self):
        """A command with keys begins: if only the next one was to go past the cache, that was it."""
        if self.connection != NULL:
            session_take_bypass(self.connection)

    @property
    def limit_seconds(self):
        """How long the next command may wait for other replicas, 0: as long as any."""
        return self.connection.pending.limit_ns / 1e9 if self.connection != NULL else 0.0

    @limit_seconds.setter
    def limit_seconds(self, double seconds):
        if self.connection != NULL:
            pending_limit(self.connection, <int64_t>(seconds * 1e9))

    @property
    def flags(self):
        """The `request_flags` of a virtual connection's batch."""
        return self.connection.batch.flags if self.connection != NULL else 0

    @property
    def is_patient(self):
        """Whether it has set no deadline for the command that begins. A virtual connection always has one."""
        cdef const Connection* c = self.connection
        return c != NULL and has_socket(c) and not (c.pending.limit_ns or c.session.each_ns)

    def take_patience(self, double usual):
        """How many seconds the command that begins may wait for other nodes: what was said for it alone, or at most the
        `usual` ones."""
        cdef double seconds = self.limit_seconds
        if self.connection == NULL:
            return usual
        pending_limit(self.connection, 0)
        usual = capped_wait(self.connection, <int64_t>(usual * 1e9)) / 1e9
        return seconds or min(self.connection.session.each_ns / 1e9 or usual, usual)

    @property
    def commands(self):
        """Number of commands that the connection has sent."""
        return self.connection.counts.commands if self.connection != NULL else 0

    @property
    def last_command(self):
        """Name of the newest known command, or ""."""
        if self.connection == NULL or self.connection.counts.last_command < 0:
            return ""
        return _TABLE[self.connection.counts.last_command].name

    @property
    def idle_seconds(self):
        """Seconds since the last byte in either direction."""
        if self.connection == NULL:
            return 0.0
        return (monotonic_ns() - self.connection.socket.active_ns) / 1e9

    @property
    def deferred(self):
        """Whether a reply is owed by `Frontend.reply`."""
        return self.connection != NULL and is_deferred(self.connection)

    @property
    def subscribed(self):
        """Whether it has subscriptions, which restricts the commands of a RESP2 connection."""
        return self.connection != NULL and self.connection.session.subscribed

    @subscribed.setter
    def subscribed(self, bint subscribed):
        if self.connection != NULL:
            self.connection.session.subscribed = subscribed

    @property
    def tracking(self):
        """Whether CLIENT TRACKING is on: its commands are reported, and its reads run at the leader."""
        return self.connection != NULL and self.connection.session.tracking

    @tracking.setter
    def tracking(self, bint tracking):
        if self.connection != NULL:
            self.connection.session.tracking = tracking

    @property
    def blocked(self):
        """Whether it waits in a blocking command such as BLPOP."""
        return self.connection != NULL and is_blocked(self.connection)

    @property
    def in_exec(self):
        """Whether its current command is one of a transaction, whose reply is an element of that to EXEC."""
        return self.connection != NULL and self.connection.transaction.results.size != 0

    @property
    def moving(self):
        """Whether it was told to move, so that it may no longer WATCH or SELECT."""
        return self.connection != NULL and self.connection.session.moving

    @moving.setter
    def moving(self, bint moving):
        if self.connection != NULL:
            self.connection.session.moving = moving

    @property
    def in_transaction(self):
        """Whether it is between WATCH or MULTI and the end of that transaction."""
        return self.queued >= 0 or (self.connection != NULL and self.connection.transaction.key_count > 0)

    @property
    def queued(self):
        """The number of commands queued since MULTI; -1 outside a transaction."""
        if self.connection == NULL or not self.connection.transaction.open:
            return -1
        return self.connection.transaction.count

    @property
    def buffer_bytes(self):
        """Memory of the connection's buffers: (input, output)."""
        if self.connection == NULL:
            return (0, 0)
        return (self.connection.input.capacity, self.connection.output.capacity)

    @property
    def descriptor(self):
        """The socket's file descriptor, or -1."""
        return -1 if self.closed else self.connection.socket.source.descriptor

    def set_replies(self, str mode):
        """Apply CLIENT REPLY: "on", "off" or "skip". The last two also drop the reply to the current command."""
        cdef Connection* c = self.connection
        if c != NULL and not (mode == "skip" and c.session.muted == Muting.MUTE_ALL):
            c.session.muted = {"on": Muting.MUTE_NONE, "off": Muting.MUTE_ALL, "skip": Muting.MUTE_NEXT}[mode]

    def close_after_reply(self):
        """Close the connection once its output is sent, with the reply to the current command."""
        if self.connection != NULL:
            close_after_output(self.connection)
