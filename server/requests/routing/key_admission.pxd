"""Whether a command may use its keys here, by their shards, homes and consistency levels.

One function decides for the keys that a command declares, before it runs, and for each further key that it uses.
The reply waits for the quorums of the declared keys, so such a key must have the same replicas as one of them.
"""

cimport cython

from everwrite.server.commands.resp.dispatch cimport Call, Command
from everwrite.server.commands.resp.resp cimport Parser
from everwrite.server.requests.connections.connection cimport Connection
from everwrite.server.requests.routing.leaders cimport Leaders
from everwrite.server.requests.routing.levels cimport FLAG_UNORDERED, HOME_HERE, Levels, is_data_command
from everwrite.server.requests.routing.quorums cimport LEVEL_ONE, Quorums
from everwrite.server.requests.routing.routes cimport Routes
from everwrite.util.coding cimport Slice


cdef enum KeyVerdict:
    KEYS_ADMITTED = 0
    KEYS_CROSS_SETS = 1         # they are in different replica sets
    KEYS_CROSS_HOMES = 2
    KEYS_AWAY = 3               # a written key has its home in another region, for all writes or for ordered ones
    KEYS_ABOVE_LEVEL = 4        # a key needs a stronger level than this node can give the command
    # Only for a `KeyUse`:
    KEYS_DECLARED = 5           # it is one of the command's own
    KEYS_MOVING = 6             # its partition is moving, or changing its leader
    KEYS_UNFETCHED = 7          # it is admitted once the leader, which is catching up, has read it from a quorum
    KEYS_CROSS_ORDERS = 8       # it is admitted once it has the same home for ordered commands as the script


cdef struct KeyUse:
    # A stored key that a running command uses.
    const Call* call            # the outermost
    Slice key
    bint writes
    bint chosen                 # by a script. A handler places its own further keys beside the declared ones


@cython.final
cdef class KeyAdmission:
    cdef Levels levels
    cdef Leaders leaders
    cdef Quorums quorums
    cdef Routes routes
    cdef int order_home         # of the command that `judge_declared` saw last; 0 unless a home orders it

    cdef inline int judge_declared(self, const Connection* c, const Command* command, const Parser* p) noexcept nogil:
        """A KeyVerdict on the stored keys that a parsed command of the connection declares."""
        self.order_home = 0
        if self.levels.is_ordered(command, p) and self.levels.level_of(c, command, p) != LEVEL_ONE:
            self.order_home = 0 if c.batch.flags & FLAG_UNORDERED else self.levels.order_home(command, p)
        if not (self.quorums.sharded or self.levels.home_count or self.levels.across or c.session.across):
            return KEYS_AWAY if self.order_home > HOME_HERE else KEYS_ADMITTED
        return self._judge(c, command, p, NULL) if is_data_command(command, p) else KEYS_ADMITTED

    cdef inline bint may_cross_orders(self) noexcept nogil:
        """Whether the running command is ordered here, while another region orders some keys."""
        return self.order_home and self.levels.has_several_orders

    cdef inline int judge(self, const Connection* c, const Command* command, const KeyUse* use) noexcept nogil:
        """A KeyVerdict on a further key."""
        return self._judge(c, command, NULL, use)

    # About `use`, or if that is NULL about `p`.
    cdef int _judge(
        self, const Connection* c, const Command* command, const Parser* p, const KeyUse* use
    ) noexcept nogil
    cdef int _judge_shards(self, const Command* command, const Parser* p, const KeyUse* use) noexcept nogil
    cdef int _judge_homes(self, const Command* command, const Parser* p, const KeyUse* use) noexcept nogil
    cdef bint _exceeds_level(
        self, const Connection* c, const Command* command, const Parser* p, const KeyUse* use
    ) noexcept nogil
