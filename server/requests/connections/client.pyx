"""A connected client as Python sees it."""

cimport cython
from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.clock cimport vector_dict, vector_load
from everwrite.crdt.databases cimport is_database_id
from everwrite.server.requests.connections.connection cimport (
    BYPASS_NONE, BYPASS_ONCE, ConnectionState, Muting, capped_wait, monotonic_ns,
)
from everwrite.util.coding cimport put_bytes

from everwrite.server.commands.handlers.command_table import TABLE as _TABLE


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
        return self.connection == NULL or self.connection.state == ConnectionState.CONNECTION_DEAD

    @property
    def protocol(self):
        """The RESP version that replies are written in: 2 or 3."""
        return self.connection.protocol if self.connection != NULL else 2

    @protocol.setter
    def protocol(self, int version):
        if version not in (2, 3):
            raise ValueError(f"RESP version {version}: 2 and 3 are known")
        if self.connection != NULL:
            self.connection.protocol = version

    @property
    def last_write_timestamp(self):
        """The store's timestamp after this connection's newest write, 0 before the first."""
        return self.connection.last_write_timestamp if self.connection != NULL else 0

    @property
    def wrote_at(self):
        """A bit mask of the members (0: this node) that ran writes of this connection which were forwarded."""
        return self.connection.wrote_at if self.connection != NULL else 0

    @wrote_at.setter
    def wrote_at(self, uint64_t members):
        if self.connection != NULL:
            self.connection.wrote_at = members

    @property
    def positions(self):
        """What the connection's session has seen: timestamp by origin. None: it has no session."""
        return vector_dict(&self.connection.seen) if self.connection != NULL and self.connection.in_session else None

    @positions.setter
    def positions(self, dict positions):
        if self.connection != NULL:
            vector_load(&self.connection.seen, positions or {})
            self.connection.in_session = positions is not None

    @property
    def database(self):
        """The id of the selected database. It goes along with forwarded commands."""
        return self.connection.database if self.connection != NULL else 0

    @database.setter
    def database(self, int database):
        if not is_database_id(database):
            raise ValueError(f"{database} is neither a database number from 0 to 15 nor the id of an instance")
        if self.connection != NULL:
            self.connection.database = database

    @property
    def user(self):
        """The name of the connection's user, empty for the default one. It goes along with forwarded commands."""
        if self.connection == NULL or self.connection.user.size == 0:
            return b""
        return self.connection.user.data[: self.connection.user.size]

    @user.setter
    def user(self, bytes user not None):
        if self.connection != NULL:
            self.connection.user.size = 0
            if put_bytes(&self.connection.user, <const char*>user, len(user)) < 0:
                raise MemoryError("out of memory")

    @property
    def anonymous(self):
        """Whether it has not logged in. Where no password is required, its first command logs it in."""
        return self.connection == NULL or self.connection.anonymous_ns != 0

    @anonymous.setter
    def anonymous(self, bint anonymous):
        if self.connection != NULL:
            self.connection.anonymous_ns = monotonic_ns() if anonymous else 0

    @property
    def clustered(self):
        """Whether it has connected to the cluster port, and so knows the region's shards."""
        return self.connection != NULL and self.connection.clustered

    @property
    def sentinel(self):
        """Whether it has connected to the sentinel port."""
        return self.connection != NULL and self.connection.sentinel

    @property
    def unserved(self):
        """Whether it has been sent UNAVAILABLE, READTIMEOUT or WRITETIMEOUT since this was last cleared."""
        return self.connection != NULL and self.connection.unserved

    @unserved.setter
    def unserved(self, bint unserved):
        if self.connection != NULL:
            self.connection.unserved = unserved

    @property
    def reads_replicas(self):
        """Whether it has sent READONLY, so that a replica does not redirect its reads."""
        return self.connection != NULL and self.connection.reads_replicas

    @reads_replicas.setter
    def reads_replicas(self, bint reads_replicas):
        if self.connection != NULL:
            self.connection.reads_replicas = reads_replicas

    @property
    def across(self):
        """The level of regions that its commands with keys ask for, whatever `level` says; 0: none."""
        return self.regions

    @across.setter
    def across(self, int regions):
        self.regions = regions
        if self.connection != NULL:
            self.connection.across = regions != 0

    @property
    def level(self):
        """The consistency level that the connection asked for (a number of `consistency.Level`), 0: none."""
        return self.connection.level if self.connection != NULL else 0

    @level.setter
    def level(self, int level):
        if self.connection != NULL:
            self.connection.level = level

    @property
    def bypass(self):
        """Whether the connection's reads go past the cache: 0 no, 1 all of them, 2 that of its next command."""
        return self.connection.bypass if self.connection != NULL else 0

    @bypass.setter
    def bypass(self, int bypass):
        if self.connection != NULL:
            self.connection.bypass = bypass

    def use_bypass(self):
        """A command with keys begins: if only the next one was to go past the cache, that was it."""
        if self.connection != NULL and self.connection.bypass == BYPASS_ONCE:
            self.connection.bypass = BYPASS_NONE

    @property
    def limit_seconds(self):
        """How long the next command may wait for other replicas, 0: as long as any."""
        return self.connection.limit_ns / 1e9 if self.connection != NULL else 0.0

    @limit_seconds.setter
    def limit_seconds(self, double seconds):
        if self.connection != NULL:
            self.connection.limit_ns = <int64_t>(seconds * 1e9)

    def take_patience(self, double usual):
        """How many seconds the command that begins may wait for other nodes: what was said for it alone, or at most the
        `usual` ones."""
        cdef double seconds = self.limit_seconds
        if self.connection == NULL:
            return usual
        self.connection.limit_ns = 0
        usual = capped_wait(self.connection, <int64_t>(usual * 1e9)) / 1e9
        return seconds or min(self.connection.each_ns / 1e9 or usual, usual)

    @property
    def commands(self):
        """Number of commands that the connection has sent."""
        return self.connection.commands if self.connection != NULL else 0

    @property
    def last_command(self):
        """Name of the newest known command, or ""."""
        if self.connection == NULL or self.connection.last_command < 0:
            return ""
        return _TABLE[self.connection.last_command].name

    @property
    def idle_seconds(self):
        """Seconds since the last byte in either direction."""
        if self.connection == NULL:
            return 0.0
        return (monotonic_ns() - self.connection.active_ns) / 1e9

    @property
    def deferred(self):
        """Whether a reply is owed by `Frontend.reply`."""
        return self.connection != NULL and bool(self.connection.deferred)

    @property
    def subscribed(self):
        """Whether it has subscriptions, which restricts the commands of a RESP2 connection."""
        return self.connection != NULL and self.connection.subscribed

    @subscribed.setter
    def subscribed(self, bint subscribed):
        if self.connection != NULL:
            self.connection.subscribed = subscribed

    @property
    def tracking(self):
        """Whether CLIENT TRACKING is on: its commands are reported, and its reads run at the leader."""
        return self.connection != NULL and self.connection.tracking

    @tracking.setter
    def tracking(self, bint tracking):
        if self.connection != NULL:
            self.connection.tracking = tracking

    @property
    def blocked(self):
        """Whether it waits in a blocking command such as BLPOP."""
        return self.connection != NULL and bool(self.connection.blocked)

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
        return -1 if self.closed else self.connection.source.descriptor

    def set_replies(self, str mode):
        """Apply CLIENT REPLY: "on", "off" or "skip". The last two also drop the reply to the current command."""
        cdef Connection* c = self.connection
        if c != NULL and not (mode == "skip" and c.muted == Muting.MUTE_ALL):
            c.muted = {"on": Muting.MUTE_NONE, "off": Muting.MUTE_ALL, "skip": Muting.MUTE_NEXT}[mode]

    def close_after_reply(self):
        """Close the connection once its output is sent, with the reply to the current command."""
        if self.connection != NULL and self.connection.state == ConnectionState.CONNECTION_OPEN:
            self.connection.state = ConnectionState.CONNECTION_CLOSING
