"""Which consistency level a command has, and how long it may wait."""

cimport cython
from libc.stdint cimport int64_t

from everwrite.crdt.buckets cimport Buckets
from everwrite.crdt.key_map cimport KeyMap, KeyTable
from everwrite.server.commands.resp.dispatch cimport FAMILY_READ, FAMILY_WRITE, Command, arity_fits
from everwrite.server.commands.resp.resp cimport Parser
from everwrite.server.replication.replicator.network.watchdog cimport Watchdog
from everwrite.server.requests.connections.connection cimport Connection, capped_wait, monotonic_ns
from everwrite.server.requests.routing.leaders cimport Leaders
from everwrite.server.requests.routing.order_classes cimport OrderClasses
from everwrite.server.requests.routing.order_use cimport OrderUse
from everwrite.server.requests.routing.quorums cimport LEVEL_LOCAL_QUORUM, LEVEL_ONE
from everwrite.util.coding cimport Slice

cdef enum:
    # Numbers of homes, as in home_table.py.
    HOME_HERE = 1
    HOME_ARRIVING = 2
    OWNED = 0xffff                      # only in `orders`: all writes of the key go to one region

cdef enum:
    FLAG_UNORDERED = 8192               # a RequestFlag: the script writes a regional key, so it runs in its region


cdef inline bint is_data_command(const Command* command, const Parser* parsed) noexcept nogil:
    """Whether a command is keyed, and has a handler and a valid number of arguments."""
    return command != NULL and command.keyed and command.run != NULL and arity_fits(command, parsed.count)


@cython.final
cdef class Levels:
    cdef Leaders leaders
    cdef int default_level
    cdef bint across                    # some keys' level is one of regions: their commands go up to Python
    cdef Buckets buckets
    cdef int bucket_count
    cdef Buckets homes                  # prefixes with a home region: 1 this one, above it another
    cdef int home_count
    cdef Buckets lapsed_homes           # the same once the leases of automatic homes have ended
    cdef int64_t homes_until_ns         # that moment, monotonic; 0: there are no such leases
    cdef Buckets orders, lapsed_orders  # the same for ordered commands
    cdef int order_count
    cdef bint has_several_orders        # ordered commands have more than one home
    cdef readonly OrderClasses classes
    cdef readonly OrderUse use
    cdef public int crossed             # a bit for each database of the ordered commands whose keys had several homes
    cdef readonly KeyMap key_map
    cdef KeyTable databases[1]          # a copy of its table, at an address that never changes
    cdef int64_t timeout_ns
    cdef Watchdog watchdog

    cdef inline int level_of(self, const Connection* c, const Command* command, const Parser* parsed) noexcept nogil:
        """The level of a command: the connection's, or the strongest of its keys' buckets, or the default.

        One of regions is above LEVEL_ALL: then it isn't for this node's region to carry the command out by itself.
        """
        cdef int level = c.session.level
        if level == 0:
            level = self.default_level if self.bucket_count == 0 else self.level_by_keys(command, parsed)
        if c.session.tracking and level == LEVEL_ONE and command != NULL and command.family == FAMILY_READ:
            # The leader sends the invalidations, and another replica may not have the change by then.
            return LEVEL_LOCAL_QUORUM
        if c.disk.met_damage and level == LEVEL_ONE and self.leaders.leased and command != NULL and command.keyed:
            # A node with a damaged table gives up its leadership, so the leader has another copy.
            if not self.leaders.quorums.short_of[<int>LEVEL_LOCAL_QUORUM]:
                return LEVEL_LOCAL_QUORUM
        if level == LEVEL_ONE and self.leaders.leased and self.builds_on_uncommitted(command, parsed):
            # It has to share the fate of that write.
            return LEVEL_LOCAL_QUORUM
        return level

    cdef inline int home_of(self, Slice key) noexcept nogil:
        """The number of a key's home, as of now; see `set_homes`."""
        if self.homes_until_ns and monotonic_ns() >= self.homes_until_ns:
            return self.lapsed_homes.level(key)
        return self.homes.level(key)

    cdef inline int order_home_of(self, Slice key) noexcept nogil:
        """The number of the home of a key's ordered commands, as of now; 0 or OWNED if they are like other writes."""
        if self.homes_until_ns and monotonic_ns() >= self.homes_until_ns:
            return self.lapsed_orders.level(key)
        return self.orders.level(key)

    cdef inline bint is_ordered(self, const Command* command, const Parser* parsed) noexcept nogil:
        """Whether a command needs an order, and some keys have a home for that."""
        return (
            self.order_count and is_data_command(command, parsed) and command.family == FAMILY_WRITE
            and self.classes.is_ordered(command, parsed.args, parsed.count)
        )

    cdef inline bint is_away(self, Slice key) noexcept nogil:
        """Whether this node may not write a key now, because of its home."""
        return self.home_of(key) > 1

    cdef inline int64_t patience(self, const Connection* c) noexcept nogil:
        """How long a command of the connection may wait that says nothing else."""
        cdef int64_t most = capped_wait(c, c.batch.timeout_ns if c.batch.timeout_ns else self.timeout_ns)
        return min(most, c.session.each_ns) if c.session.each_ns else most

    cdef inline int64_t latest_deadline(self, const Connection* c) noexcept nogil:
        """How far a stall may defer the timeout of a wait that begins now: not beyond a limit that its client set."""
        return monotonic_ns() + (c.pending.limit_ns or c.session.each_ns or self.timeout_ns + self.watchdog.limit_ns)

    cdef inline int shared_level(
        self, const Connection* c, const Command* command, const Parser* parsed
    ) noexcept nogil:
        """At which level other replicas have to take part in a command of the connection; 0: they do not."""
        cdef int level = self.level_of(c, command, parsed) if is_data_command(command, parsed) else 0
        return level if level != LEVEL_ONE else 0

    # The strongest level that the buckets say for a command's keys; keys in none, or no keys: the default.
    cdef int level_by_keys(self, const Command* command, const Parser* parsed) noexcept nogil
    # The number of the home that orders a command's keys; 0: none. Keys with several homes wait until these are one.
    cdef int order_home(self, const Command* command, const Parser* parsed) noexcept nogil
    # Whether another region orders a key that an ordered command uses here. Their homes are then to be united.
    cdef bint notes_crossing(self, int database, Slice key) noexcept nogil
    # Whether a command writes, and has keys with different home regions.
    cdef bint crosses_homes(self, const Command* command, const Parser* parsed) noexcept nogil
    # Whether a command writes a key whose home is another region.
    cdef bint writes_away(self, const Command* command, const Parser* parsed) noexcept nogil
    # Whether a command writes a key whose last write by this node, as a leader, is not committed.
    cdef bint builds_on_uncommitted(self, const Command* command, const Parser* parsed) noexcept nogil
