"""The keys of scripts; see script_scope.pxd."""

cimport cython

from everwrite.crdt.clock cimport Vector
from everwrite.replica.repair.read_repair cimport put_dependencies
from everwrite.server.commands.resp.dispatch cimport (
    FAMILY_WRITE, KEY_BYTES_MAX, Command, KeyWalk, arity_fits, keys_begin, keys_next,
)
from everwrite.server.commands.scripting.redis_library cimport KeyScope
from everwrite.server.requests.connections.connection cimport BATCH_NOT_SERVED, Connection, monotonic_ns
from everwrite.server.requests.connections.virtual_connections cimport return_batch
from everwrite.server.requests.routing.call_frame cimport CallFrame
from everwrite.server.requests.routing.key_admission cimport (
    KEYS_ABOVE_LEVEL, KEYS_ADMITTED, KEYS_AWAY, KEYS_CROSS_ORDERS, KEYS_CROSS_SETS, KEYS_MOVING, KEYS_UNFETCHED,
    KeyAdmission, KeyUse,
)
from everwrite.server.requests.routing.key_spread cimport KeySpread
from everwrite.server.requests.routing.leaders cimport ROLE_LEADER
from everwrite.server.requests.routing.quorum_reads cimport QuorumReads
from everwrite.server.requests.routing.sessions cimport session_read
from everwrite.util.arguments cimport bytes_slice, slice_bytes
from everwrite.util.coding cimport Slice

from dataclasses import dataclass

from everwrite.server.commands.resp.arguments import CommandError

cdef enum:
    # For plain writes in a resync, which must go on although a name from the clock or a counter differs in every run.
    PARTIAL_TRIALS_MAX = 3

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


@dataclass
class _Fetch:
    """The keys that were fetched for one command."""

    command: tuple[int, int]    # its number on the connection, and `QuorumReads.restarts`
    deadline_ns: int
    keys: set[bytes]
    trials: int = 0


@cython.final
cdef class ScriptScope(KeyScope):
    """Acts on the verdicts of `admission` while a command runs."""

    def __cinit__(self, CallFrame frame, QuorumReads reads, KeySpread spread, KeyAdmission admission):
        self.frame = frame
        self.admission = admission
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
            or self.connection.batch.traced
            or self.levels.home_count
            or self.admission.may_cross_orders()
            or self.levels.bucket_count
            or self.reads.partial
            or (self.frame.call.leased and self.leaders.least_role < ROLE_LEADER)
        )

    cdef const char* refusal(self, Slice key, const Command* command, const Slice* args, size_t count) noexcept nogil:
        cdef int verdict
        cdef bint is_plain, writes = command.family == FAMILY_WRITE
        self.spread.note(key)
        if key.size > KEY_BYTES_MAX or self._allows_all():
            return NULL     # the command refuses a key that is too long
        is_plain = writes and arity_fits(command, count) and not self.levels.classes.is_ordered(command, args, count)
        verdict = self._use(key, writes, True, is_plain)
        if verdict == KEYS_CROSS_SETS:
            return OTHER_SET
        if verdict == KEYS_AWAY:
            return OTHER_HOME
        if verdict == KEYS_ABOVE_LEVEL:
            return OTHER_LEVEL
        if verdict == KEYS_MOVING:
            return MOVING
        return NULL

    cdef int _use(self, Slice key, bint writes, bint chosen, bint is_plain) noexcept nogil:
        """The KeyVerdict on an undeclared key. One that is admitted may make the run stale."""
        cdef KeyUse use
        use.call, use.key, use.writes, use.chosen = &self.frame.call, key, writes, chosen
        cdef int verdict = self.admission.judge(self.connection, self.frame.call.command, &use)
        if self.connection.batch.traced and (verdict == KEYS_ADMITTED or verdict == KEYS_UNFETCHED):
            self._trace(&key, writes, 0)
        if verdict == KEYS_ADMITTED and self.reads.may_be_partial(use.call.level, key):
            if not is_plain or self._may_try():
                verdict = KEYS_UNFETCHED
        if verdict == KEYS_UNFETCHED:
            self._note_use(key)
        elif verdict == KEYS_CROSS_ORDERS:
            self.stale = self.waits = True
        return verdict

    cdef void use_all(self, int database) noexcept nogil:
        if self.connection.batch.traced:
            self._trace(NULL, False, database)

    cdef void note_session(self, Slice key, bint changed) noexcept nogil:
        # A traced command's reads are followed in Python.
        cdef Vector* seen = &self.frame.seen
        if (self.connection.session.causal and not session_read(self.reads.store, self.levels, key, seen)) or (
            changed and put_dependencies(self.reads.store, key, &self.connection.session.seen, True) < 0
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
        verdict = self._use(name, writes, False, False)
        if verdict == KEYS_AWAY:
            raise CommandError("CROSSSLOT the target key's home is another region, or is changing; nothing was done")
        self.note_session(name, False)
        return not (self.stale if verdict == KEYS_UNFETCHED else self.lacks or self.waits)

    def use_listing(self, bint reads):
        """See `Frontend.use_listing`."""
        if (self.frame.call.leased and self.leaders.catching_up) or (reads and self.reads.any_ahead):
            self.stale = self.waits = True
            return False
        return True

    cdef void _note_use(self, Slice key) noexcept with gil:
        """Make the run stale unless the key was fetched. It goes on, to find further keys."""
        name, fetch = slice_bytes(key), self._current_fetch()
        if fetch is None or name not in fetch.keys:
            if not self.stale:
                self.unfetched = []
            self.stale = True
            self.unfetched.append(name)

    cdef bint _may_try(self) noexcept with gil:
        fetch = self._current_fetch()
        return fetch is None or fetch.trials < PARTIAL_TRIALS_MAX

    cdef object _current_fetch(self):
        fetch = self.fetches.get(self.connection.id)
        command = self.connection.counts.commands, self.reads.restarts
        return fetch if fetch is not None and fetch.command == command else None

    cdef bint fetch(self, Connection* c, int level) noexcept with gil:
        if self.lacks:
            return_batch(c, BATCH_NOT_SERVED)
            return True
        now, fetch = monotonic_ns(), self._current_fetch()
        # The oldest come first.
        while self.fetches and next(iter(self.fetches.values())).deadline_ns < now:
            del self.fetches[next(iter(self.fetches))]
        if fetch is None:
            self.fetches.pop(c.id, None)
            deadline_ns = now + (c.pending.limit_ns or self.levels.patience(c))
            fetch = self.fetches[c.id] = _Fetch((c.counts.commands, self.reads.restarts), deadline_ns, set())
        keys, self.unfetched = set(self.unfetched), []
        cdef KeyWalk walk = keys_begin(self.frame.call.command, self.frame.call.args, self.frame.call.count)
        if self.reads.partial:
            # Keys show whole transactions only if they are fetched together.
            keys |= fetch.keys
            while keys_next(&walk):
                keys.add(slice_bytes(walk.key))
        fetch.trials += 1
        if fetch.deadline_ns < now or not self.reads.ask_keys(c, level, keys, fetch.deadline_ns):
            return False
        fetch.keys.update(keys)
        return True
