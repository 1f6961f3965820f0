"""Chaining of subscription commands; see subscriptions.pxd."""

from everwrite.server.commands.resp.dispatch cimport command_at
from everwrite.server.requests.connections.connection cimport PENDING_DEFERRED, Connection, has_sequel

cdef enum:
    # Of unread input and of withheld pushes. It ends a chain, so that a busy subscriber gets its messages.
    CHAIN_BYTES_MAX = 32 << 10


cdef bint is_subscription(int index) noexcept nogil:
    return index >= 0 and command_at(index).subscription


cdef bint may_chain(const Connection* c) noexcept nogil:
    if c.pending.state != PENDING_DEFERRED or not c.session.subscribed:
        return False
    if c.held.active or c.held.spans.size or has_sequel(c):
        return False
    return is_subscription(c.counts.last_command) and c.pushes.size < CHAIN_BYTES_MAX and c.input.size < CHAIN_BYTES_MAX
