"""Replies that come in any order, handed out in that of the commands.

Each command that something else answers for has a *slot*, the place of its reply. A connection has one *run* of slots
at a time. Its length follows the size of the replies to the one before, so that most runs fit into one answer. The
bytes of the replies are bounded by routing/pacing.pxd.

Invariant: what is in front of the first slot that isn't done is in the connection's output.
"""

from libc.stdint cimport int64_t, uint8_t

from everwrite.server.commands.resp.dispatch cimport Command
from everwrite.server.requests.connections.connection cimport Connection, Slot
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.util.prefetch cimport prefetch_line


cdef inline void prefetch_slot(const Slot* slot) noexcept nogil:
    if slot != NULL:
        prefetch_line(slot)
        prefetch_line(&slot.reply)


cdef void slot_free(Slot* slot) noexcept nogil
# Let a connection wait for no other node any more: the slots without a reply then belong to their batches alone.
cdef void slots_leave(Connection* c) noexcept nogil
# How many slots the run that begins may have.
cdef int run_begins(Connection* c) noexcept nogil
# A slot for a command of the connection, which isn't in its run yet; NULL: out of memory.
cdef Slot* new_slot(
    Connections connections, Connection* c, const Command* command, int level, int partition, int64_t deadline_ns
) noexcept nogil
cdef void add_slot(Connections connections, Connection* c, Slot* slot) noexcept nogil
# Charge a connection for so many bytes more, or fewer, of commands that wait to be forwarded.
cdef void charge_run(Connections connections, Connection* c, int64_t change) noexcept nogil
# Put a reply in its place, and go on with the connection when it was the last one that lacked.
cdef void deliver(Connections connections, Slot* slot, const uint8_t* data, size_t size) noexcept nogil
cdef void answer(Connections connections, Slot* slot, const char* text) noexcept nogil
# Let no client wait for the replies that have come because those behind them are long in coming.
cdef void flush_waiting(Connections connections) noexcept nogil
