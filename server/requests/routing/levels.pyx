"""Which consistency level a command has, and how long it may wait."""

cimport cython
from libc.stdint cimport int64_t
from libc.stdlib cimport free
from libc.string cimport memcpy, strcmp

from everwrite.crdt.buckets cimport Buckets
from everwrite.crdt.clock cimport Dot
from everwrite.crdt.databases cimport DATABASE_PREFIX_BYTES, REGION_TAG_MASK, database_number, database_of
from everwrite.crdt.key_map cimport KeyMap
from everwrite.crdt.state cimport SPACE_USER, head_context
from everwrite.keys.keyspace cimport Keyspace
from everwrite.server.commands.resp.dispatch cimport (
    FAMILY_WRITE, KEY_BYTES_MAX, Command, KeyWalk, command_of, keys_begin, keys_next,
)
from everwrite.server.commands.resp.resp cimport Parser
from everwrite.server.replication.replicator.network.watchdog cimport Watchdog
from everwrite.server.requests.routing.leaders cimport ROLE_CATCHING_UP, Leaders
from everwrite.server.requests.routing.order_classes cimport OrderClasses
from everwrite.server.requests.routing.order_use cimport OrderUse
from everwrite.server.requests.routing.quorums cimport LEVEL_ALL, LEVEL_LOCAL_QUORUM
from everwrite.util.arguments cimport bytes_slice, bytes_slices
from everwrite.util.coding cimport Slice, buffer_slice, slice_of

from everwrite.crdt.database_keys import database_prefix

cdef bytes _DATABASE_PREFIX = database_prefix(1)
cdef const char* DATABASE_PREFIX = _DATABASE_PREFIX


@cython.final
cdef class Levels:
    """The default level, the levels and home regions of buckets, and the request timeout."""

    def __cinit__(self, Leaders leaders not None, Watchdog watchdog not None, OrderClasses classes not None):
        self.classes, self.use = classes, OrderUse()
        self.leaders = leaders
        self.watchdog = watchdog
        self.configure(LEVEL_LOCAL_QUORUM, {}, 2.0)
        self.set_homes({})
        self.set_key_map(KeyMap())

    def set_key_map(self, KeyMap key_map not None):
        """Set the mapping from clients' keys to stored keys."""
        self.databases[0] = key_map.table
        self.key_map = key_map

    def configure(self, consistency, buckets, double timeout_seconds):
        """Set the level of commands that name none, its exceptions by key prefix, and how long a command may wait."""
        self.buckets = Buckets(buckets)
        self.bucket_count = self.buckets.count
        self.default_level = int(consistency)
        self.across = max([int(consistency)] + [int(level) for level in buckets.values()]) > LEVEL_ALL
        self.timeout_ns = <int64_t>(timeout_seconds * 1e9)

    def set_homes(self, homes, orders=None):
        """Say which keys are written in which region, by prefix: 1 in this one, a higher number in another.

        2 stands for this one while it may not write yet, and 0 for every region, also within a prefix that has a home.
        `orders` says the same of ordered commands.
        """
        self.homes, self.orders = Buckets(homes), Buckets(orders or {})
        self.home_count, self.order_count = self.homes.count, self.orders.count
        self.has_several_orders = len({*(orders or {}).values()} - {0, OWNED}) > 1

    def set_home_leases(self, homes, orders, int64_t until_ns):
        """Use these tables from `until_ns` on, a time of `time.monotonic_ns`; 0: never."""
        self.lapsed_homes, self.lapsed_orders = Buckets(homes), Buckets(orders)
        self.homes_until_ns = until_ns

    def home_to_order(self, words, int database):
        """The `order_home` of a command with stored keys, in the database with this id; 0 unless it is ordered."""
        cdef Parser parsed
        if self.order_count == 0 or not words:
            return 0
        parsed.args, parsed.count, parsed.database = bytes_slices(words), len(words), database
        cdef const Command* command = command_of(parsed.args, parsed.count)
        cdef int home = self.order_home(command, &parsed) if self.is_ordered(command, &parsed) else 0
        free(parsed.args)
        return home

    def level_of_keys(self, keys):
        """The level of a command on these keys that names none: the strongest that one of them asks for."""
        cdef int strongest = 0
        for key in keys:
            strongest = max(strongest, self.buckets.level(bytes_slice(<bytes?>key)) or self.default_level)
        return strongest or self.default_level

    cdef int level_by_keys(self, const Command* command, const Parser* parsed) noexcept nogil:
        cdef KeyWalk walk
        cdef int level, strongest = 0
        if command == NULL or not command.keyed:
            return min(self.default_level, LEVEL_ALL)
        walk = keys_begin(command, parsed.args, parsed.count)
        while keys_next(&walk):
            level = self.buckets.level(walk.key)
            strongest = max(strongest, level if level else self.default_level)
        return strongest if strongest else self.default_level

    cdef int order_home(self, const Command* command, const Parser* parsed) noexcept nogil:
        cdef int each, home = 0, databases = 0
        if 0 < command.only_key < parsed.count:
            home = self.order_home_of(parsed.args[command.only_key])
            return 0 if home == OWNED else home
        cdef KeyWalk walk = keys_begin(command, parsed.args, parsed.count)
        cdef int number = database_number(parsed.database)
        cdef bint crosses = False
        cdef char prefix[DATABASE_PREFIX_BYTES]
        while keys_next(&walk):
            if walk.position == 0 and number:
                # A script without keys belongs to its database.
                if self.databases.ids[number] & REGION_TAG_MASK:
                    return 0
                memcpy(prefix, DATABASE_PREFIX, sizeof(prefix))
                prefix[sizeof(prefix) - 1] = number
                walk.key = slice_of(prefix, sizeof(prefix))
            each = self.order_home_of(walk.key)
            if each == OWNED:
                return 0
            crosses |= each != 0 and home != 0 and each != home
            home = home or each
            if each:
                databases |= 1 << database_number(database_of(walk.key))
        if crosses:
            self.crossed |= databases
        return HOME_ARRIVING if crosses else home

    cdef bint notes_crossing(self, int database, Slice key) noexcept nogil:
        if not HOME_HERE < self.order_home_of(key) < OWNED:
            return False
        self.crossed |= 1 << database_number(database) | 1 << database_number(database_of(key))
        return True

    cdef bint crosses_homes(self, const Command* command, const Parser* parsed) noexcept nogil:
        cdef KeyWalk walk = keys_begin(command, parsed.args, parsed.count)
        cdef int home, first = 0
        while command.family == FAMILY_WRITE and not command.only_key and keys_next(&walk):
            home = self.homes.level(walk.key)
            if home and first and home != first:
                return True
            first = first or home
        return False

    cdef bint writes_away(self, const Command* command, const Parser* parsed) noexcept nogil:
        cdef KeyWalk walk
        if command == NULL or not command.keyed or command.family != FAMILY_WRITE:
            return False
        walk = keys_begin(command, parsed.args, parsed.count)
        while keys_next(&walk):
            if self.is_away(walk.key):
                # A new owner adopts keys before it serves them: EW.OVERRIDE key payload ADOPT.
                return parsed.count != 4 or strcmp(command.text, b"ew.override") != 0 or self.homes.level(walk.key) > 2
        return False

    cdef bint builds_on_uncommitted(self, const Command* command, const Parser* parsed) noexcept nogil:
        cdef KeyWalk walk
        if not is_data_command(command, parsed) or command.family != FAMILY_WRITE:
            return False
        walk = keys_begin(command, parsed.args, parsed.count)
        while keys_next(&walk) and walk.key.size <= KEY_BYTES_MAX:
            if _has_uncommitted(self.leaders, self.leaders.quorums.keyspace, walk.key):
                return True
        return False


cdef bint _has_uncommitted(Leaders leaders, Keyspace keys, Slice key) noexcept nogil:
    cdef Dot dot = Dot(keys.own_origin, 0)
    cdef bint found = False
    cdef int partition
    if not keys.uncommitted.overlaps(dot.origin, 0, keys.clock.last_ordered):
        return False
    keys.lock()
    if keys.load(SPACE_USER, key) > 0:
        dot.timestamp = head_context(&keys.head, dot.origin)
        found = keys.uncommitted.has(keys.placement, dot, buffer_slice(&keys.key))
    keys.unlock()
    partition = leaders.quorums.ring_partition(key)
    # The store is told of commits only a few times a second.
    return found and not (
        leaders.live and leaders.roles[partition] >= ROLE_CATCHING_UP
        and leaders.quorums.reached(partition, LEVEL_LOCAL_QUORUM, dot.timestamp)
    )
