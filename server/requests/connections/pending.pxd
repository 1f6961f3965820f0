"""The command at the head of a connection: what it waits for, and for how long it may."""

from libc.stdint cimport int64_t

from everwrite.server.requests.connections.connection cimport Connection


# Change the PendingState. A transition that the table lacks is made too, but reported as an AssertionError.
cdef void pending_enter(Connection* c, int state) noexcept nogil


cdef inline void pending_end(Connection* c) noexcept nogil:
    """The command has been answered or passed on, so its options do not apply to the next one."""
    c.pending.limit_ns, c.pending.behind = 0, False


cdef inline void pending_limit(Connection* c, int64_t limit_ns) noexcept nogil:
    c.pending.limit_ns = limit_ns


cdef inline void pending_retry(Connection* c, int64_t limit_ns, bint behind) noexcept nogil:
    """A forwarded command is back in the input, with so much of its time left."""
    c.pending.limit_ns, c.pending.behind = limit_ns, behind


cdef inline void pending_await(Connection* c, int awaited) noexcept nogil:
    c.pending.awaits = awaited


cdef inline void pending_readmit(Connection* c, bint readmitted) noexcept nogil:
    c.pending.readmitted = readmitted


cdef inline void pending_brief(Connection* c, bint brief) noexcept nogil:
    c.pending.brief = brief
