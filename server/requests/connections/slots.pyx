"""Replies that come in any order, handed out in that of the commands; slots.pxd says how."""

from libc.stdint cimport int64_t, uint8_t
from libc.stdlib cimport free, malloc
from libc.string cimport memset, strlen

from everwrite.server.commands.handlers.internal.once_commands cimport run_once
from everwrite.server.commands.resp.dispatch cimport Command, Family
from everwrite.server.requests.connections.connection cimport (
    FLAG_BOUNDED, FLAG_CALL_WRITES, FLAG_CONGESTED, FLAG_PACED, KEPT_BUFFER_BYTES, OUTPUT_SOFT_BYTES_MAX,
    PENDING_FORWARDED, PENDING_NONE, Connection, Slot, has_socket, is_dead, output_waiting, reply_buffer,
)
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.connections.pending cimport pending_enter
from everwrite.util.coding cimport buffer_free, buffer_init, put_bytes

cdef enum:
    RUN_COMMANDS_MIN = 16               # of one connection that may be under way
    RUN_COMMANDS_FIRST = 256
    RUN_COMMANDS_MAX = 1024
    SPARE_SLOTS_MAX = 4096

cdef const char* REPLY_NO_MEMORY = b"-OOM out of memory for the reply of another node; the command was run\r\n"


cdef void slot_free(Slot* slot) noexcept nogil:
    buffer_free(&slot.reply)
    free(slot)


cdef void slots_leave(Connection* c) noexcept nogil:
    cdef Slot* slot
    if c.run.first != NULL:
        pending_enter(c, PENDING_NONE)
    while c.run.first != NULL:
        slot = c.run.first
        c.run.first = slot.next
        slot.connection = NULL
        slot.next = NULL
        if slot.done:
            slot_free(slot)
    c.run.last = NULL
    c.run.bytes = c.run.paced_bytes = 0


cdef int run_begins(Connection* c) noexcept nogil:
    c.run.reply_bytes = 0
    if c.run.commands_max == 0:
        c.run.commands_max = RUN_COMMANDS_FIRST
    return c.run.commands_max


cdef Slot* new_slot(
    Connections connections, Connection* c, const Command* command, int level, int partition, int64_t deadline_ns
) noexcept nogil:
    cdef Slot* slot = connections.spare_slots
    if slot != NULL:
        connections.spare_slots = slot.next
        connections.spare_slot_count -= 1
        prefetch_slot(slot.next)
    else:
        slot = <Slot*>malloc(sizeof(Slot))
    if slot != NULL:
        memset(slot, 0, sizeof(Slot))
        slot.connection = c
        slot.deadline_ns = deadline_ns
        slot.level = level
        slot.protocol = c.session.protocol
        slot.flags = c.batch.flags & ~(FLAG_BOUNDED | FLAG_PACED | FLAG_CONGESTED)    # these describe one hop
        slot.patient = has_socket(c) and not (c.pending.limit_ns or c.session.each_ns)
        slot.partition = partition
        slot.writes = command.family == Family.FAMILY_WRITE or command.creates or slot.flags & FLAG_CALL_WRITES != 0
        slot.once = command.run == run_once
        buffer_init(&slot.reply)
    return slot


cdef void _recycle(Connections connections, Slot* slot) noexcept nogil:
    if connections.spare_slot_count == SPARE_SLOTS_MAX:
        slot_free(slot)
        return
    buffer_free(&slot.reply)
    slot.next = connections.spare_slots
    connections.spare_slots = slot
    connections.spare_slot_count += 1


cdef void add_slot(Connections connections, Connection* c, Slot* slot) noexcept nogil:
    if c.run.last != NULL:
        c.run.last.next = slot
    else:
        c.run.first = slot
        pending_enter(c, PENDING_FORWARDED)
    c.run.last = slot
    connections.slots_waiting += 1


cdef void charge_run(Connections connections, Connection* c, int64_t change) noexcept nogil:
    c.run.paced_bytes += change
    connections.account(c)


cdef void deliver(Connections connections, Slot* slot, const uint8_t* data, size_t size) noexcept nogil:
    cdef Connection* c = slot.connection
    connections.slots_waiting -= 1
    if c == NULL:
        slot_free(slot)
        return
    if size > KEPT_BUFFER_BYTES and not connections.has_room(c):
        data = <const uint8_t*>REPLY_NO_MEMORY
        size = strlen(REPLY_NO_MEMORY)
    slot.done = True
    c.run.reply_bytes += size
    if c.run.first != slot:
        if put_bytes(&slot.reply, data, size) < 0:
            connections.drop(c)
            return
        c.run.bytes += slot.reply.capacity
        connections.account(c)
        return
    if put_bytes(reply_buffer(c), data, size) < 0:
        connections.drop(c)
        return
    while True:
        c.run.first = slot.next
        c.run.bytes -= slot.reply.capacity
        _recycle(connections, slot)
        slot = c.run.first
        if slot == NULL or not slot.done:
            break
        if put_bytes(&c.output, slot.reply.data, slot.reply.size) < 0:
            connections.drop(c)
            return
    if slot == NULL:
        c.run.last = NULL
        pending_enter(c, PENDING_NONE)
        # As many at a time as bring about as much as may wait in one piece for the client.
        if c.run.reply_bytes > OUTPUT_SOFT_BYTES_MAX:
            c.run.commands_max = max(RUN_COMMANDS_MIN, c.run.commands_max // 2)
        else:
            c.run.commands_max = min(RUN_COMMANDS_MAX, 2 * c.run.commands_max)
        connections.account(c)
        connections.returning += has_socket(c)
        connections.flush(c)
        connections.make_ready(c)
    elif output_waiting(c) > OUTPUT_SOFT_BYTES_MAX:
        connections.account(c)
        connections.flush(c)
    elif size > KEPT_BUFFER_BYTES:
        connections.account(c)


cdef void answer(Connections connections, Slot* slot, const char* text) noexcept nogil:
    deliver(connections, slot, <const uint8_t*>text, strlen(text))


cdef void flush_waiting(Connections connections) noexcept nogil:
    cdef Connection* c = connections.first
    while c != NULL:
        if c.run.first != NULL and output_waiting(c) and not (c.socket.paused or is_dead(c)):
            connections.flush(c)
        c = c.lists.next
