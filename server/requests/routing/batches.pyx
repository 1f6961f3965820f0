"""Commands that go to another node together; batches.pxd says what holds."""

from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.stdlib cimport calloc, free, realloc

from everwrite.server.requests.connections.connection cimport FLAG_CALL, Slot, monotonic_ns
from everwrite.server.requests.connections.slots cimport slot_free
from everwrite.util.coding cimport buffer_free, buffer_init, put_bytes

cdef enum:
    BATCH_BYTES_MAX = 4 << 20           # above it another batch is begun
    SAME_DEADLINE_NS = 25_000_000

cdef uint64_t newest_number = 0


cdef uint64_t next_batch_number() noexcept nogil:
    global newest_number
    newest_number += 1
    return newest_number


def set_batch_number(uint64_t newest):
    """For a simulator: count on from this number, so that a run's frames do not depend on earlier runs."""
    global newest_number
    newest_number = newest


cdef inline int64_t _tolerance_ns(const Batch* batch) noexcept nogil:
    """How much of its timeout a command may lose by joining a batch."""
    return min(<int64_t>SAME_DEADLINE_NS, max(batch.deadline_ns - batch.opened_ns, 0) // 4)


cdef Batch* batch_for(Batch** first, const Slot* slot, int member, size_t size) noexcept nogil:
    cdef int state = BATCH_OPEN if member >= 0 else BATCH_PARKED
    cdef Batch* batch = first[0]
    while batch != NULL:
        if batch.state == state and (state == BATCH_PARKED or (
            batch.member == member and batch.level == slot.level and batch.protocol == slot.protocol
            and batch.flags == slot.flags and not slot.flags & FLAG_CALL
            and batch.lane == slot.lane and (slot.lane >= 0 or batch.newest == slot.connection)
            # The target goes by the batch's deadline, and must not run a command after its own.
            and 0 <= slot.deadline_ns - batch.deadline_ns <= _tolerance_ns(batch)
            # One connection's commands stay together: at the target those of two batches may overtake each other.
            and (batch.text.size + size <= BATCH_BYTES_MAX or batch.newest == slot.connection)
        )):
            return batch
        batch = batch.next
    batch = <Batch*>calloc(1, sizeof(Batch))
    if batch != NULL:
        buffer_init(&batch.text)
        buffer_init(&batch.replies)
        batch.number = next_batch_number()
        batch.state = state
        batch.member = member
        batch.level = slot.level
        batch.protocol = slot.protocol
        batch.flags = slot.flags
        batch.lane = slot.lane
        batch.opened_ns = monotonic_ns()
        batch.deadline_ns = slot.deadline_ns
        batch.next = first[0]
        first[0] = batch
    return batch


cdef bint batch_add(Batch* batch, Slot* slot, const uint8_t* text, size_t size) noexcept nogil:
    cdef Slot** grown
    if batch.count == batch.capacity:
        grown = <Slot**>realloc(batch.slots, (2 * batch.capacity + 8) * sizeof(Slot*))
        if grown == NULL:
            return False
        batch.slots = grown
        batch.capacity = 2 * batch.capacity + 8
    if put_bytes(&batch.text, text, size) < 0:
        return False
    slot.start = batch.text.size - size
    slot.size = size
    slot.returned = False
    batch.slots[batch.count] = slot
    batch.newest_reads = not slot.writes or (batch.newest_reads and batch.newest == slot.connection)
    batch.overtakes |= slot.writes and batch.newest_reads
    batch.newest = slot.connection
    batch.writes |= slot.writes
    batch.reads |= not slot.writes
    batch.count += 1
    return True


cdef Batch* batch_find(Batch* first, uint64_t number) noexcept nogil:
    while first != NULL and (first.number != number or first.state != BATCH_SENT):
        first = first.next
    return first


cdef void batch_unlink(Batch** first, Batch* batch) noexcept nogil:
    while first[0] != batch:
        first = &first[0].next
    first[0] = batch.next


cdef void batch_free(Batch* batch) noexcept nogil:
    cdef size_t i
    for i in range(batch.count):
        if batch.slots[i] != NULL:
            slot_free(batch.slots[i])
    buffer_free(&batch.text)
    buffer_free(&batch.replies)
    free(batch.slots)
    free(batch)


cdef size_t batch_bytes(const Batch* batch) noexcept nogil:
    return batch.text.capacity + batch.replies.capacity + batch.capacity * sizeof(Slot*)
