"""Forwarded commands with large replies; see pacing.pxd."""

cimport cython
from libc.stdint cimport int64_t
from libc.string cimport memset

from everwrite.server.requests.connections.connection cimport (
    BATCH_REPLIES_FULL, BATCH_REPLY_WITHHELD, BATCH_WOULD_DEFER, OUTPUT_SOFT_BYTES_MAX, SMALL_REPLY_BYTES_MAX,
    Connection, Slot, has_socket, is_open, monotonic_ns, must_wait, output_waiting,
)
from everwrite.server.requests.connections.slots cimport answer, charge_run, slots_leave
from everwrite.server.requests.connections.sockets cimport socket_pause
from everwrite.server.requests.routing.batches cimport (
    BATCH_PARKED, LANE_PACED, LANE_UNRECORDED, Batch, batch_add, batch_bytes, batch_for, batch_free,
)
from everwrite.server.requests.routing.forward_queue cimport NO_MEMORY, ForwardQueue
from everwrite.server.requests.routing.quorums cimport MEMBERS_MAX

cdef enum:
    PACED_BATCHES_MAX = 4               # in flight to one node
    SPLIT_LANES = 16                    # batches for the other clients of a returned one
    # A waiting batch lets later ones pass for this long, for each of its first commands.
    YIELD_NS = 100_000_000
    YIELDING_COMMANDS_MAX = 16
    SCAN_NS = 20_000_000


cdef inline Connection* _owner(const Batch* batch) noexcept nogil:
    """The connection of a waiting batch; NULL if it is gone."""
    return batch.slots[0].connection


cdef int _lane_for(const Connection* c, int refusal, unsigned int dealt) noexcept nogil:
    """The lane for a connection's returned commands. `refusal`: why the first of them was returned."""
    if refusal == BATCH_WOULD_DEFER:
        return LANE_UNRECORDED
    if c != NULL and (c.run.reply_bytes > SMALL_REPLY_BYTES_MAX or refusal == BATCH_REPLY_WITHHELD):
        return LANE_PACED
    return 1 + <int>(dealt % SPLIT_LANES)


cdef bint _has_slot(const Batch* batch, const Slot* slot) noexcept nogil:
    """After a failover, a batch's commands need not be in their client's order."""
    cdef size_t i
    for i in range(batch.count):
        if batch.slots[i] == slot:
            return True
    return False


# `__dealloc__` needs the connections.
@cython.no_gc_clear
@cython.final
cdef class Pacing:
    """The forwarded commands that wait because their replies are large."""

    def __cinit__(self, ForwardQueue queue):
        self.queue = queue
        self.connections = queue.connections

    def __dealloc__(self):
        cdef Batch* batch
        while self.waiting != NULL:
            batch, self.waiting = self.waiting, self.waiting.next
            if _owner(batch) != NULL:
                slots_leave(_owner(batch))
            batch_free(batch)

    cdef void resume(self, Batch* batch, size_t end, int refusal) noexcept nogil:
        cdef const Connection* c = NULL
        cdef Batch* held = NULL
        cdef Slot* slot
        cdef int lane = 0
        cdef size_t i
        for i in range(batch.answered, end):
            slot, batch.slots[i] = batch.slots[i], NULL
            if slot == NULL:
                continue
            if slot.connection != c:
                self._hold(held)
                c, held = slot.connection, NULL
                self.dealt += 1
                lane = _lane_for(c, refusal if i == batch.answered else BATCH_REPLIES_FULL, self.dealt)
            slot.lane = lane
            if lane != LANE_PACED:
                self.queue.route_again(batch, slot)
                continue
            slot.tried = 0  # members may be renumbered while it waits
            if batch_for(&held, slot, -1, slot.size) == NULL or not batch_add(
                held, slot, batch.text.data + slot.start, slot.size
            ):
                answer(self.connections, slot, NO_MEMORY)
            else:
                held.member = batch.member
        self._hold(held)

    cdef void _hold(self, Batch* batch) noexcept nogil:
        cdef Batch** link = &self.waiting
        if batch == NULL:
            return
        if batch.count == 0:
            batch_free(batch)
            return
        batch.opened_ns += <int64_t>min(batch.count, <size_t>YIELDING_COMMANDS_MAX) * YIELD_NS
        while link[0] != NULL and link[0].opened_ns <= batch.opened_ns:
            link = &link[0].next
        batch.next = link[0]
        link[0] = batch
        if _owner(batch) != NULL:
            charge_run(self.connections, _owner(batch), batch_bytes(batch))
        self.paced += 1
        self.scan_ns = 0

    cdef Batch* _take(self, Batch** link) noexcept nogil:
        cdef Batch* batch = link[0]
        link[0] = batch.next
        if _owner(batch) != NULL:
            charge_run(self.connections, _owner(batch), -<int64_t>batch_bytes(batch))
        return batch

    cdef bint _is_backed_up(self, Connection* c, const Batch* batch) noexcept nogil:
        """Whether a client has enough replies waiting. It is then paused, like one whose commands run here."""
        if has_socket(c) and not c.socket.paused and output_waiting(c) > OUTPUT_SOFT_BYTES_MAX:
            socket_pause(c, True)
            self.connections.flush(c)
        if not is_open(c):
            return False
        return (has_socket(c) and c.socket.paused) or (
            c.run.bytes > OUTPUT_SOFT_BYTES_MAX and not _has_slot(batch, c.run.first)
        )

    cdef void release(self, int64_t now) noexcept nogil:
        cdef int in_flight[MEMBERS_MAX]
        cdef Batch* batch = self.queue.batches
        cdef Batch** link = &self.waiting
        cdef Connection* c
        if self.waiting == NULL or (now < self.scan_ns and not self.connections.unpaused):
            return
        memset(in_flight, 0, sizeof(in_flight))
        while batch != NULL:
            if batch.lane == LANE_PACED and batch.state != BATCH_PARKED and batch.deadline_ns > now:
                in_flight[max(batch.member, 0) % MEMBERS_MAX] += 1
            batch = batch.next
        self.scan_ns, self.connections.unpaused = now + SCAN_NS, False
        while link[0] != NULL:
            batch = link[0]
            c = _owner(batch)
            # The queue disposes of those that have expired or lost their connection.
            if c != NULL and (batch.slots[0].patient or now < batch.deadline_ns):
                if self._is_backed_up(c, batch) or in_flight[max(batch.member, 0) % MEMBERS_MAX] >= PACED_BATCHES_MAX:
                    link = &batch.next
                    continue
                in_flight[max(batch.member, 0) % MEMBERS_MAX] += 1
                _renew(batch, monotonic_ns() + self.queue.levels.patience(c), self.queue.levels.latest_deadline(c))
            self.queue.requeue(self._take(link), False, False)

    cdef bint refuse(self, Connection* c, const char* error) noexcept nogil:
        cdef Batch** link = &self.waiting
        while link[0] != NULL:
            if _owner(link[0]) == c:
                self.queue.refuse(self._take(link), error)
            else:
                link = &link[0].next
        return is_open(c) and not must_wait(c)


cdef void _renew(Batch* batch, int64_t deadline_ns, int64_t latest_ns) noexcept nogil:
    """Waiting here is like waiting in the client's input, which does not count against a command's timeout."""
    cdef size_t i
    for i in range(batch.count):
        if batch.slots[i].patient:
            batch.slots[i].deadline_ns, batch.slots[i].latest_ns = deadline_ns, max(batch.slots[i].latest_ns, latest_ns)
