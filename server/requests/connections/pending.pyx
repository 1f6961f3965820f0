"""The states of a connection's pending command; see pending.pxd."""

from libc.stdint cimport uint8_t

from everwrite.server.requests.connections.connection cimport (
    PENDING_BLOCKED, PENDING_DEFERRED, PENDING_DISK, PENDING_FORWARDED, PENDING_HANDED, PENDING_NONE, PENDING_QUORUM,
    Connection,
)

_SUCCESSORS = {
    PENDING_NONE: (PENDING_HANDED, PENDING_QUORUM, PENDING_DISK, PENDING_FORWARDED, PENDING_BLOCKED),
    PENDING_HANDED: (PENDING_NONE, PENDING_DEFERRED),
    # A chained subscription takes over the deferral; see subscriptions.pxd.
    PENDING_DEFERRED: (PENDING_NONE, PENDING_HANDED),
    PENDING_QUORUM: (PENDING_NONE,),
    PENDING_DISK: (PENDING_NONE,),
    PENDING_FORWARDED: (PENDING_NONE,),
    PENDING_BLOCKED: (PENDING_NONE,),
}
cdef bytes _SUCCESSOR_MASKS = bytes([sum([1 << each for each in _SUCCESSORS[at]]) for at in sorted(_SUCCESSORS)])
cdef const uint8_t* SUCCESSOR_MASKS = _SUCCESSOR_MASKS


cdef void _report_transition(int before, int after) noexcept with gil:
    raise AssertionError(f"a connection's command went from PendingState {before} to {after}")


cdef void pending_enter(Connection* c, int state) noexcept nogil:
    if not SUCCESSOR_MASKS[c.pending.state] >> state & 1:
        _report_transition(c.pending.state, state)
    c.pending.state = state
    if state == PENDING_HANDED:
        c.pending.behind = False    # Python waits for the session
