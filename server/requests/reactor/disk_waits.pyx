"""Connections that wait for the disk; see disk_waits.pxd."""

cimport cython
from libc.stdint cimport UINT64_MAX, int64_t, uint64_t
from libc.string cimport memcmp

from everwrite.keys.changes.change_cursor cimport user_key_hash
from everwrite.keys.growth_guard cimport growth_was_refused
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Command, KeyWalk, keys_begin, keys_next
from everwrite.server.commands.resp.replies cimport reported_damage
from everwrite.server.requests.connections.connection cimport PENDING_DISK, PENDING_NONE, Connection, monotonic_ns
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.connections.pending cimport pending_enter
from everwrite.server.requests.reactor.readahead cimport Readahead
from everwrite.util.coding cimport Slice, buffer_free, put_bytes

cdef enum DiskWaitTuning:
    DISK_POLL_NS_MIN = 100_000
    DISK_POLL_NS_EACH = 10_000          # per parked command, which bounds the CPU that polls take
    DISK_POLL_DIVISOR = 4               # a poll comes at most this part of the wait too late
    # Shared by the parked commands. Starting a read blocks once the device's queue is full.
    DISK_READS_MAX = 64
    # A claim outlasts the time of its next attempt by so much. Then its client has left, or went to another node.
    CLAIM_GRACE_NS = 250_000_000
    DAMAGE_POLL_NS_MAX = 50_000_000
    DAMAGE_WAIT_MS_MAX = 30_000         # for a client that has set no timeout
    # A write that is postponed is large, so repeating it costs much.
    ROOM_POLL_NS_MIN = 5_000_000
    ROOM_POLL_NS_MAX = 200_000_000
    RESERVED_POLL_NS = 4_000_000


cdef bint _park_until(DiskWaits waits, Connection* c, int64_t due_ns) noexcept nogil:
    cdef ParkedCommand parked = ParkedCommand(c, due_ns)
    cdef size_t at = waits.parked.size // sizeof(parked)
    if put_bytes(&waits.parked, &parked, sizeof(parked)) < 0:
        return False
    # A client that has just had its turn to write goes behind those that still wait for theirs.
    cdef ParkedCommand* queue = <ParkedCommand*>waits.parked.data
    while at and queue[at - 1].connection.disk.since_ns > c.disk.since_ns:
        queue[at] = queue[at - 1]
        at -= 1
    queue[at] = parked
    pending_enter(c, PENDING_DISK)
    waits.due_ns = min(waits.due_ns, due_ns) if waits.due_ns else due_ns
    return True


cdef uint64_t _filter_of_keys(const Connection* c, const Command* command) noexcept nogil:
    """A command that may use keys that it does not name has all bits."""
    cdef KeyWalk walk = keys_begin(command, c.parser.args, c.parser.count)
    cdef uint64_t keys = UINT64_MAX if command.routed else 0
    while keys != UINT64_MAX and keys_next(&walk):
        keys |= <uint64_t>1 << (user_key_hash(walk.key) & 63)
    return keys


cdef bint _claim_keys(DiskWaits waits, const Connection* c, const Command* command, int64_t due_ns) noexcept nogil:
    """False: out of memory."""
    cdef KeyClaim claim = KeyClaim(c.id, _filter_of_keys(c, command), c.disk.since_ns, due_ns)
    return put_bytes(&waits.claims, &claim, sizeof(claim)) == 0


cdef bint _is_being_repaired(DiskWaits waits) noexcept with gil:
    return waits.on_damage is not None and waits.on_damage()


cdef bint _park_for_repair(DiskWaits waits, Connection* c) noexcept nogil:
    cdef int64_t now = monotonic_ns(), interval
    c.disk.since_ns = c.disk.since_ns or now
    # Even if the repair has stalled, a second dispatch may send the command to another replica.
    if not _is_being_repaired(waits) and c.disk.met_damage:
        return False
    c.disk.met_damage = True
    interval = min((now - c.disk.since_ns) // DISK_POLL_DIVISOR, <int64_t>DAMAGE_POLL_NS_MAX)
    return _park_until(waits, c, now + DISK_POLL_NS_MIN + interval)


cdef int64_t _turn_due_ns(DiskWaits waits) noexcept with gil:
    """When writes ask again; 0: it is their turn."""
    cdef int64_t delay_ns = waits.store.disk.delay() * 1e9
    # The connections that were resumed are about to be parked again.
    cdef int64_t polls_ns = <int64_t>waits.connections.ready.size * DISK_POLL_NS_EACH
    return monotonic_ns() + max(delay_ns, polls_ns) if delay_ns else 0


cdef bint _was_postponed(DiskWaits waits) noexcept with gil:
    return waits.store.disk.take_postponed(False)


cdef bint _park_for_room(DiskWaits waits, Connection* c) noexcept nogil:
    cdef int64_t now = monotonic_ns()
    c.disk.since_ns = c.disk.since_ns or now
    cdef int64_t interval = ROOM_POLL_NS_MIN + (now - c.disk.since_ns) // DISK_POLL_DIVISOR
    return _park_until(waits, c, now + min(interval, <int64_t>ROOM_POLL_NS_MAX))


cdef const char* repair_refusal(const Connection* c) noexcept nogil:
    cdef int64_t patience = c.pending.limit_ns or c.session.each_ns or c.batch.timeout_ns
    if monotonic_ns() - c.disk.since_ns < (patience or <int64_t>DAMAGE_WAIT_MS_MAX * 1_000_000):
        return NULL
    return b"LOADING the node is repairing a damaged table that this command needs; nothing was done"


@cython.final
cdef class DiskWaits:
    """The parked commands of `connections`, which run on `store`."""

    def __cinit__(self, Store store, Connections connections, on_damage):
        self.store, self.on_damage = store, on_damage
        self.connections = connections
        self.readahead = Readahead(store)

    def __dealloc__(self):
        buffer_free(&self.parked)
        buffer_free(&self.claims)

    cdef void park_missed(
        self, Connection* c, const Command* command, Slice following, int64_t began_ns
    ) noexcept nogil:
        cdef int64_t now = monotonic_ns(), interval
        cdef int others = self.parked.size // sizeof(ParkedCommand)
        self.readahead.begin(max(DISK_READS_MAX // (others + 1), 1))
        self.readahead.start_arguments(command, c.parser.args, c.parser.count)
        if c.disk.since_ns == 0:
            c.disk.since_ns = now
            self.commands_parked += 1
            if c.session.database == 0:
                self.readahead.start_pipeline(following.data, following.size)
        interval = max((now - c.disk.since_ns) // DISK_POLL_DIVISOR, <int64_t>others * DISK_POLL_NS_EACH)
        # A long attempt leaves other clients at least as much time as it has taken.
        cdef int64_t due_ns = now + max(interval, now - began_ns, <int64_t>DISK_POLL_NS_MIN)
        if not _park_until(self, c, due_ns) or (is_woken(c, command) and not _claim_keys(self, c, command, due_ns)):
            self.connections.drop(c)

    cdef bint park_behind_claim(self, Connection* c, const Command* command) noexcept nogil:
        cdef KeyClaim* claims = <KeyClaim*>self.claims.data
        cdef uint64_t keys = _filter_of_keys(c, command)
        cdef int64_t now = monotonic_ns(), due_ns = 0
        cdef size_t i, kept = 0
        cdef int64_t since_ns = c.disk.since_ns if c.disk.since_ns and is_woken(c, command) else now
        for i in range(self.claims.size // sizeof(KeyClaim)):
            if claims[i].client_id == c.id or claims[i].due_ns + CLAIM_GRACE_NS < now:
                continue
            if claims[i].since_ns < since_ns and claims[i].keys & keys:
                due_ns = max(due_ns, claims[i].due_ns, now + DISK_POLL_NS_MIN)
            claims[kept] = claims[i]
            kept += 1
        self.claims.size = kept * sizeof(KeyClaim)
        # Like any parked command, it waits only so long.
        if due_ns == 0 or not may_restart(c):
            return False
        c.disk.since_ns = c.disk.since_ns or now
        if is_woken(c, command):
            _claim_keys(self, c, command, due_ns)
        return _park_until(self, c, due_ns)

    cdef bint park_reserved(self, Connection* c) noexcept nogil:
        c.disk.since_ns = c.disk.since_ns or monotonic_ns()
        return _park_until(self, c, monotonic_ns() + RESERVED_POLL_NS)

    cdef bint park_paced(self, Connection* c) noexcept nogil:
        cdef int64_t now = monotonic_ns()
        # All who wait get the same time, so that they resume in order.
        if now >= self.turn_ns:
            self.turn_ns = _turn_due_ns(self)
        if self.turn_ns == 0:
            return False
        c.disk.since_ns = c.disk.since_ns or now
        return _park_until(self, c, self.turn_ns)

    cdef bint park_failed(self, Connection* c, Slice error) noexcept nogil:
        if reported_damage() < 0:
            return _park_for_repair(self, c)
        if error.size < 9 or memcmp(error.data, b"-MISCONF ", 9):
            return False
        if not (growth_was_refused() or self.store.errors.log_full or self.store.errors.refused):
            return False
        return _was_postponed(self) and _park_for_room(self, c)

    cdef void resume(self) noexcept nogil:
        cdef ParkedCommand* parked = <ParkedCommand*>self.parked.data
        cdef int64_t now = monotonic_ns()
        cdef size_t i, kept = 0
        if now < self.due_ns:
            return
        self.due_ns = 0
        for i in range(self.parked.size // sizeof(ParkedCommand)):
            if parked[i].due_ns <= now:
                pending_enter(parked[i].connection, PENDING_NONE)
                self.connections.make_ready(parked[i].connection)
                continue
            self.due_ns = min(self.due_ns, parked[i].due_ns) if kept else parked[i].due_ns
            parked[kept] = parked[i]
            kept += 1
        self.parked.size = kept * sizeof(ParkedCommand)
