"""The keys of scripts; see script_scope.pxd."""

cimport cython

from everwrite.replica.read_repair cimport put_dependencies
from everwrite.server.commands.resp.dispatch cimport KEY_BYTES_MAX, KeyWalk, keys_begin, keys_next
from everwrite.server.commands.scripting.redis_library cimport KeyScope
from everwrite.server.requests.connections.connection cimport Connection, ConnectionState, monotonic_ns
from everwrite.server.requests.routing.key_spread cimport KeySpread
from everwrite.server.requests.routing.leaders cimport ROLE_CATCHING_UP, ROLE_LEADER
from everwrite.server.requests.routing.quorum_reads cimport QuorumReads
from everwrite.server.requests.routing.quorums cimport Placement
from everwrite.server.requests.routing.sessions cimport session_read
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Slice, slice_equal

from typing import NamedTuple

from everwrite.server.commands.resp.arguments import CommandError

cdef const char* OTHER_SET = (
    b"CROSSSLOT the script used a key of another replica set: give all its keys the same {hash tag} and declare one, "
    b"or pin their bucket or database to one replica set"
)
cdef const char* OTHER_HOME = (
    b"CROSSSLOT the script wrote an undeclared key whose home is another region: pass it in KEYS"
)
cdef const char* OTHER_LEVEL = (
    b"ERR the script used an undeclared key whose bucket has a stronger consistency level: pass it in KEYS"
)
cdef const char* MOVING = b"TRYAGAIN the script used an undeclared key whose partition is moving or changing its leader"


class _Fetch(NamedTuple):
    """The undeclared keys that were fetched for one command."""

    command: tuple[int, int]    # its number on the connection, and `QuorumReads.restarts`
    deadline_ns: int
    keys: set[bytes]


@cython.final
cdef class ScriptScope(KeyScope):
    """Checks the keys of scripts against the ring, the leaders and the buckets."""

    def __cinit__(self, QuorumReads reads not None, KeySpread spread not None):
        self.spread = spread
        self.quorums = reads.quorums
        self.leaders = reads.leaders
        self.levels = reads.levels
        self.reads = reads
        self.unfetched = []
        self.fetches = {}

    cdef bint is_open(self) noexcept nogil:
        return not self.spread.watching and self._allows_all()

    cdef bint _allows_all(self) noexcept nogil:
        return not (
            self.quorums.sharded
            or self.connection.traced
            or self.levels.home_count
            or self.levels.bucket_count
            or (self.call.leased and self.leaders.least_role < ROLE_LEADER)
        )

    cdef const char* refusal(self, Slice key, bint writes) noexcept nogil:
        cdef KeyWalk walk
        cdef int level = self.call.level, partition
        cdef bint shares_reads = False, shares_all = False
        self.spread.note(key)
        if key.size > KEY_BYTES_MAX or self._allows_all():
            return NULL     # the command refuses a key that is too long
        walk = keys_begin(self.call.command, self.call.args, self.call.count)
        partition = self.quorums.ring_partition(key)
        while keys_next(&walk):
            if slice_equal(walk.key, key):
                return NULL
            if self.levels.bucket_count:
                level = max(level, self.levels.buckets.level(walk.key))
            if not shares_all:
                shares_all = self._shares_replicas(partition, walk.key)
                shares_reads |= (
                    self.quorums.placement(self.quorums.partition_of(walk.key)).read
                    == self.quorums.placement(partition).read
                )
        if not shares_reads:
            return OTHER_SET
        if writes and self.levels.home_count and self.levels.is_away(key):
            return OTHER_HOME
        if self.levels.bucket_count and self.levels.buckets.level(key) > max(level, self.levels.default_level):
            return OTHER_LEVEL
        if not shares_all or (self.call.leased and self.leaders.roles[partition] < ROLE_CATCHING_UP):
            return MOVING
        if self.connection.traced:
            self._trace(&key, writes, 0)
        if self.call.leased and self.leaders.roles[partition] == ROLE_CATCHING_UP and not self._note_use(key):
            return b"OOM out of memory"
        return NULL

    cdef void use_all(self, int database) noexcept nogil:
        if self.connection.traced:
            self._trace(NULL, False, database)

    cdef void note_session(self, Slice key, bint changed) noexcept nogil:
        # A traced command's reads are followed in Python.
        if (self.connection.in_session and not session_read(self.reads.store, self.levels, key, self.seen)) or (
            changed and put_dependencies(self.reads.store, key, &self.connection.seen, True) < 0
        ):
            self.stale = self.lacks = True

    def note_undeclared_write(self, bytes key not None):
        """See `Frontend.note_undeclared_write`."""
        if self.in_session:
            self.note_session(bytes_slice(key), True)
        return not self.stale

    cdef void _trace(self, const Slice* key, bint writes, int database) noexcept with gil:
        trace = self.reads.connections.client_of(<Connection*>self.connection).trace
        if not trace(slice_bytes(key[0]) if key != NULL else database, writes):
            self.stale = self.lacks = True

    def use_undeclared(self, bytes key not None, bint writes):
        """See `Frontend.use_undeclared`."""
        cdef Slice name = bytes_slice(key)
        if name.size > KEY_BYTES_MAX:
            return True
        if writes and self.levels.home_count and self.levels.is_away(name):
            raise CommandError("CROSSSLOT the target key's home is another region, or is changing; nothing was done")
        if self.connection.traced:
            self._trace(&name, writes, 0)
        self.note_session(name, False)
        if self.call.leased and self.leaders.roles[self.quorums.ring_partition(name)] == ROLE_CATCHING_UP:
            return self._note_use(name) and not self.stale
        return not self.lacks

    cdef bint _note_use(self, Slice key) noexcept with gil:
        """Make the run stale unless the key was fetched. It goes on, to find further keys. False: out of memory."""
        name, fetch = slice_bytes(key), self._current_fetch()
        if fetch is None or name not in fetch.keys:
            if not self.stale:
                self.unfetched = []
            self.stale = True
            self.unfetched.append(name)
        return True

    cdef object _current_fetch(self):
        fetch = self.fetches.get(self.connection.id)
        return fetch if fetch is not None and fetch.command == (self.connection.commands, self.reads.restarts) else None

    cdef bint fetch(self, Connection* c, int level) noexcept with gil:
        if self.lacks:
            c.refused, c.credit, c.state = True, 0, ConnectionState.CONNECTION_CLOSING
            return True
        now, fetch = monotonic_ns(), self._current_fetch()
        # The oldest come first.
        while self.fetches and next(iter(self.fetches.values())).deadline_ns < now:
            del self.fetches[next(iter(self.fetches))]
        if fetch is None:
            self.fetches.pop(c.id, None)
            deadline_ns = now + (c.limit_ns or self.levels.patience(c))
            fetch = self.fetches[c.id] = _Fetch((c.commands, self.reads.restarts), deadline_ns, set())
        keys, self.unfetched = set(self.unfetched), []
        if fetch.deadline_ns < now or not self.reads.ask_keys(c, level, keys, fetch.deadline_ns):
            return False
        fetch.keys.update(keys)
        return True

    cdef bint _shares_replicas(self, int partition, Slice declared) noexcept nogil:
        cdef const Placement* one = self.quorums.placement(partition)
        cdef const Placement* other = self.quorums.placement(self.quorums.partition_of(declared))
        return one.read == other.read and one.writes == other.writes and one.joint == other.joint
