"""The session of a connection: the operations of the request path on it, and `Client`, its Python view."""

cimport cython
from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.clock cimport Vector, vector_raise
from everwrite.server.requests.connections.connection cimport (
    BYPASS_NONE, BYPASS_ONCE, Connection, Muting, is_skipped, must_wait,
)
from everwrite.util.coding cimport Slice, put_bytes


cdef inline void session_init(Connection* c, int level, int protocol, int bypass) noexcept nogil:
    """Give a virtual connection the options of its batch."""
    c.session.level, c.session.protocol, c.session.bypass = level, protocol, bypass


cdef inline void session_log_in(Connection* c) noexcept nogil:
    c.session.anonymous_ns = 0


cdef inline bint session_set_user(Connection* c, Slice user) noexcept nogil:
    """Returns False if out of memory."""
    c.session.user.size = 0
    return put_bytes(&c.session.user, user.data, user.size) == 0


cdef inline void session_select(Connection* c, int database) noexcept nogil:
    c.session.database = database


cdef inline bint session_adopt(Connection* c, int database, Slice user, bint causal) noexcept nogil:
    """Become the session of a forwarded command, with an empty token. Returns False if out of memory."""
    c.session.database, c.session.causal, c.session.seen.size = database, causal, 0
    return session_set_user(c, user)


cdef inline bint session_raise(Connection* c, uint64_t origin, uint64_t timestamp) noexcept nogil:
    """Add an update to the token. Returns False if out of memory."""
    return vector_raise(&c.session.seen, origin, timestamp) >= 0


cdef inline void session_note_write(Connection* c, uint64_t timestamp) noexcept nogil:
    c.session.last_write_timestamp = timestamp


cdef inline void session_note_targets(Connection* c, uint64_t members) noexcept nogil:
    """Set the bit mask of the members that its writes were sent to."""
    c.session.wrote_at = members


cdef inline void session_note_away(Connection* c, int member) noexcept nogil:
    c.session.wrote_away |= <uint64_t>1 << (member & 63)


cdef inline void session_note_unserved(Connection* c) noexcept nogil:
    c.session.unserved = True


cdef inline void session_set_deadline(Connection* c, int64_t each_ns) noexcept nogil:
    c.session.each_ns = each_ns


cdef inline int session_take_bypass(Connection* c) noexcept nogil:
    """The Bypass of a command with keys that begins."""
    cdef int bypass = c.session.bypass
    if bypass == BYPASS_ONCE:
        c.session.bypass = BYPASS_NONE
    return bypass


cdef inline void session_begin_skip(Connection* c) noexcept nogil:
    """A command has been dispatched: after CLIENT REPLY SKIP, its reply is dropped."""
    if c.session.muted == Muting.MUTE_NEXT:
        c.session.muted = Muting.MUTE_CURRENT


cdef inline void session_end_skip(Connection* c) noexcept nogil:
    if is_skipped(c) and not must_wait(c):
        c.session.muted = Muting.MUTE_NONE


# Add `seen` to the connection's token, and shorten that. False: out of memory.
cdef bint session_learn(Connection* c, const Vector* seen, const Vector* retired) noexcept nogil
# Drop a token's entries that its anchors in the retirement vector imply; see engine/crdt/retirement.py.
cdef void session_retire(Vector* token, const Vector* retired) noexcept nogil


@cython.final
cdef class Client:
    cdef Connection* connection         # NULL once it is closed and reaped
    cdef readonly uint64_t id
    cdef readonly str address
    cdef readonly str local_address
    cdef readonly double created
    cdef public bytes credential        # of its login; see auth/logins.py
    cdef public str name
    cdef public str lib_name
    cdef public str lib_version
    cdef public str endpoint_type       # as given to CLIENT MAINT_NOTIFICATIONS ON; None: it takes no notices
    cdef int regions
    cdef object trace                   # see `ForwardedBatches.serve_forward`
    cdef object gate                    # likewise
