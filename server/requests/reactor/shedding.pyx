"""Commands that a node leaves undone while it has more to do than it can: overdue ones, and those of low priority."""

cimport cython
from libc.stdint cimport INT64_MAX, int64_t

from everwrite.crdt.buckets cimport Buckets
from everwrite.server.commands.resp.dispatch cimport Command, KeyWalk, command_of, keys_begin, keys_next
from everwrite.server.requests.connections.connection cimport Connection
from everwrite.server.requests.connections.sockets cimport connection_stamp
from everwrite.util.arguments cimport bytes_slice

from everwrite.server.common.settings.priorities import LOW

cdef int _LOW = LOW

cdef enum:
    # What is left of the time while the region is degraded.
    HURRIED_PART = 10


@cython.final
cdef class Shedding:
    """Says which commands aren't worth running any more.

    Requests of keys with a low priority are refused once they have waited for `after_seconds`, or for a tenth of that
    while `hurried`: the region is degraded, and what it can still do is for others. `client_seconds`: how long clients
    wait that don't say so; 0: that isn't known.
    """

    def __cinit__(self):
        self.priorities = Buckets({})
        self.after_ns = 50_000_000
        self._arrange()

    def set_priorities(self, priorities):
        """Say which keys have which priority, by prefix: LOW or NORMAL."""
        self.priorities = Buckets(priorities)
        self.active = LOW in priorities.values()
        self._arrange()

    @property
    def client_seconds(self):
        """What has waited for longer isn't begun; 0: anything is."""
        return self.client_ns / 1e9

    @client_seconds.setter
    def client_seconds(self, double seconds):
        self.client_ns = <int64_t>(seconds * 1e9)

    @property
    def low_seconds(self):
        """How long a request of low priority may wait now."""
        return self.limit_ns / 1e9

    @property
    def after_seconds(self):
        """How long a request of low priority may wait for its turn."""
        return self.after_ns / 1e9

    @after_seconds.setter
    def after_seconds(self, double seconds):
        self.after_ns = <int64_t>(seconds * 1e9)
        self._arrange()

    @property
    def hurried(self):
        """Whether less than that counts as too long."""
        return bool(self.in_hurry)

    @hurried.setter
    def hurried(self, bint hurried):
        self.in_hurry = hurried
        self._arrange()

    def is_low(self, bytes key not None):
        """Whether requests about a key have a low priority."""
        return bool(self.active and self.priorities.level(bytes_slice(key)) == _LOW)

    def refuses(self, bytes key not None, double waited):
        """Whether a request about a key is refused that has waited for so many seconds. Counts those that are."""
        cdef bint refused = waited * 1e9 > self.limit_ns and self.priorities.level(bytes_slice(key)) == _LOW
        self.refused += refused
        return refused

    cdef void _arrange(self) noexcept nogil:
        self.limit_ns = INT64_MAX
        if self.active:
            self.limit_ns = self.after_ns // HURRIED_PART if self.in_hurry else self.after_ns

    cdef void watch(self, Connection* c) noexcept nogil:
        if self.active or self.client_ns:
            connection_stamp(c)

    cdef const char* refusal(self, const Connection* c) noexcept nogil:
        cdef int64_t limit = c.pending.limit_ns if c.session.each_ns and c.pending.limit_ns else c.session.each_ns
        cdef bint overdue
        cdef const Command* command
        cdef KeyWalk walk
        if limit == 0:
            limit = self.client_ns
        overdue = limit and c.socket.age_ns >= limit
        if not overdue and c.socket.age_ns <= self.limit_ns:
            return NULL
        command = command_of(c.parser.args, c.parser.count)
        if command == NULL or not command.keyed:
            return NULL
        if overdue:
            return b"OVERLOADED it has waited past its deadline; nothing was done"
        walk = keys_begin(command, c.parser.args, c.parser.count)
        while keys_next(&walk):
            if self.priorities.level(walk.key) != _LOW:
                return NULL
        self.refused += 1
        return b"OVERLOADED the node is overloaded, and the bucket has a low priority; nothing was done: try later"
