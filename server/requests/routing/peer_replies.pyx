"""Replies that a forwarding node acts on; see peer_replies.pxd."""

from everwrite.util.coding cimport Slice

GONE = (
    b"-UNAVAILABLE no node that serves the key can be reached; nothing was done: try again "
    b"(required 1, alive 0)\r\n"
)
UNSERVED = (
    b"-UNAVAILABLE no node has taken on the key yet; nothing was done: try again (required 1, alive 0)\r\n"
)
TOO_LATE = (
    b"UNAVAILABLE no node started this write before its deadline; nothing was done: try again (required 1, alive 0)"
)
LEASE_LOST = (
    b"WRITETIMEOUT the leader lost its lease before this write was acknowledged: whether it survives is unknown"
)


cdef int outcome_of(Slice reply) noexcept nogil:
    if reply.size == 0 or reply.data[0] != c'-':
        return OUTCOME_FINAL
    if has_marker(reply, b"-BLOCKS "):
        return OUTCOME_BLOCKS
    if has_marker(reply, b"-UNAVAILABLE no node"):
        return OUTCOME_UNROUTED
    if has_marker(reply, b"-LOADING the home ") or has_marker(reply, b"-WRITETIMEOUT the home "):
        return OUTCOME_NO_HOME
    if has_marker(reply, b"-READTIMEOUT"):
        return OUTCOME_READ_TIMEOUT
    if has_marker(reply, b"-UNAVAILABLE") or has_marker(reply, b"-LOADING") or has_marker(reply, b"-OVERLOADED"):
        return OUTCOME_NOT_RUN
    return OUTCOME_DEPOSED if has_marker(reply, b"-WRITETIMEOUT the leader lost") else OUTCOME_FINAL
