"""The verdict on a command's keys; see key_admission.pxd."""

cimport cython

from everwrite.server.commands.resp.dispatch cimport Command, KeyWalk, keys_begin, keys_next
from everwrite.server.commands.resp.resp cimport Parser
from everwrite.server.requests.connections.connection cimport Connection, is_bound
from everwrite.server.requests.routing.leaders cimport ROLE_CATCHING_UP
from everwrite.server.requests.routing.levels cimport HOME_HERE, Levels
from everwrite.server.requests.routing.quorums cimport LEVEL_ALL, Placement
from everwrite.server.requests.routing.routes cimport Routes
from everwrite.util.coding cimport slice_equal


@cython.final
cdef class KeyAdmission:
    """Checks keys against the ring, the leaders and the buckets."""

    def __cinit__(self, Routes routes not None, Levels levels not None):
        self.routes = routes
        self.levels = levels
        self.leaders = routes.leaders
        self.quorums = routes.quorums

    cdef int _judge(
        self, const Connection* c, const Command* command, const Parser* p, const KeyUse* use
    ) noexcept nogil:
        cdef int shards = self._judge_shards(command, p, use), homes, role
        if shards == KEYS_DECLARED or shards == KEYS_CROSS_SETS:
            return shards
        if use == NULL and self.order_home:
            homes = KEYS_AWAY if self.order_home > HOME_HERE else KEYS_ADMITTED
        else:
            homes = self._judge_homes(command, p, use) if self.levels.home_count else KEYS_ADMITTED
        if use != NULL and use.writes and self.may_cross_orders():
            if self.levels.notes_crossing(use.call.database, use.key):
                return KEYS_CROSS_ORDERS
        if homes != KEYS_CROSS_HOMES and self._exceeds_level(c, command, p, use):
            return KEYS_ABOVE_LEVEL
        if homes != KEYS_ADMITTED:
            return homes
        if use == NULL or shards == KEYS_MOVING or not use.call.leased:
            return shards
        role = self.leaders.roles[self.quorums.ring_partition(use.key)]
        if role < ROLE_CATCHING_UP and use.chosen:
            return KEYS_MOVING
        return KEYS_UNFETCHED if role == ROLE_CATCHING_UP else KEYS_ADMITTED

    cdef int _judge_shards(self, const Command* command, const Parser* p, const KeyUse* use) noexcept nogil:
        cdef const Placement* used
        cdef const Placement* declared
        cdef KeyWalk walk
        cdef int verdict = KEYS_CROSS_SETS
        if use == NULL:
            return KEYS_CROSS_SETS if self.routes.crosses_sets(command, p) else KEYS_ADMITTED
        if not use.chosen:
            return KEYS_ADMITTED
        used = self.quorums.placement(self.quorums.ring_partition(use.key))
        walk = keys_begin(command, use.call.args, use.call.count)
        while keys_next(&walk):
            if slice_equal(walk.key, use.key):
                return KEYS_DECLARED
            if verdict != KEYS_ADMITTED:
                declared = self.quorums.placement(self.quorums.partition_of(walk.key))
                if declared.read == used.read:
                    verdict = KEYS_MOVING
                    if declared.writes == used.writes and declared.joint == used.joint:
                        verdict = KEYS_ADMITTED
        return verdict

    cdef int _judge_homes(self, const Command* command, const Parser* p, const KeyUse* use) noexcept nogil:
        if use != NULL:
            return KEYS_AWAY if use.writes and self.levels.is_away(use.key) else KEYS_ADMITTED
        if not command.divisible and self.levels.crosses_homes(command, p):
            return KEYS_CROSS_HOMES
        # Also for a forwarded command: its sender may not have heard of the home yet.
        return KEYS_AWAY if self.levels.writes_away(command, p) else KEYS_ADMITTED

    cdef bint _exceeds_level(
        self, const Connection* c, const Command* command, const Parser* p, const KeyUse* use
    ) noexcept nogil:
        cdef KeyWalk walk
        cdef int level
        if use == NULL:
            return c.session.across or (
                self.levels.across and c.session.level == 0 and not is_bound(c)
                and self.levels.level_of(c, command, p) > LEVEL_ALL
            )
        if not (use.chosen and self.levels.bucket_count):
            return False
        level = max(use.call.level, self.levels.default_level)
        walk = keys_begin(command, use.call.args, use.call.count)
        while keys_next(&walk):
            level = max(level, self.levels.buckets.level(walk.key))
        return self.levels.buckets.level(use.key) > level
