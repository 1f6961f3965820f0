"""Chaining of subscription commands; see subscriptions.pxd."""

from everwrite.server.requests.connections.connection cimport Connection, has_sequel

from everwrite.server.commands.handlers.command_table import TABLE as _TABLE

cdef enum:
    COMMANDS = 6
    # Of unread input and of withheld pushes. It ends a chain, so that a busy subscriber gets its messages.
    CHAIN_BYTES_MAX = 32 << 10

cdef int INDEXES[COMMANDS]
INDEXES[:] = [index for index, row in enumerate(_TABLE) if row.name.endswith("subscribe")]


cdef bint is_subscription(int index) noexcept nogil:
    cdef int i
    for i in range(COMMANDS):
        if INDEXES[i] == index:
            return True
    return False


cdef bint may_chain(const Connection* c) noexcept nogil:
    if not (c.deferred and c.subscribed) or c.handed or c.held or c.spans.size or has_sequel(c):
        return False
    return is_subscription(c.last_command) and c.pushes.size < CHAIN_BYTES_MAX and c.input.size < CHAIN_BYTES_MAX
