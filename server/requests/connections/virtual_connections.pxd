"""Connections without a socket: they run what another node, or Python, hands in, like a client's commands."""

from everwrite.crdt.databases cimport REGION_TAG_MASK, database_number
from everwrite.server.requests.connections.connection cimport (
    BATCH_ACCEPTED, FLAG_BOUNDED, FLAG_CONGESTED, OUTPUT_SOFT_BYTES_MAX, SMALL_REPLY_BYTES_MAX, Connection, ServedBatch,
    has_sequel, input_drop, output_retract, output_waiting,
)
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.connections.sockets cimport close_after_output
from everwrite.util.coding cimport Slice


cdef inline void return_batch(Connection* c, int refusal) noexcept nogil:
    """Send the pending command and those behind it back to their sender, with a BatchRefusal."""
    c.batch.refusal = refusal
    close_after_output(c)


cdef inline int as_sender_sees(const Connection* c, int database) noexcept nogil:
    """The id that selects, at this node, the keys that a database has in the region of the batch's clients."""
    if c.batch.selects and not database & REGION_TAG_MASK:
        return c.batch.selectable[database_number(database)]
    return database


cdef inline void mark_split(Connection* c) noexcept nogil:
    c.batch.split = True


cdef inline void cut_batch(Connection* c, size_t size) noexcept nogil:
    """Drop so many bytes at the end of its waiting input: other connections run these commands."""
    c.batch.behind += size
    c.input.size -= size
    input_drop(c, 0)


cdef inline bint batch_is_full(const Connection* c) noexcept nogil:
    """Whether a batch has as many replies as its sender takes at once, and can end before the next command."""
    return c.batch.flags & FLAG_BOUNDED and not (c.transaction.open or has_sequel(c)) and output_waiting(c) > (
        <size_t>SMALL_REPLY_BYTES_MAX if c.batch.flags & FLAG_CONGESTED else <size_t>OUTPUT_SOFT_BYTES_MAX
    )


cdef inline bint reply_needs_pacing(const Connection* c, size_t start) noexcept nogil:
    """Whether the reply from `start` on is too large for the congested link that its batch came on."""
    return c.batch.flags & FLAG_CONGESTED and c.output.size - start > SMALL_REPLY_BYTES_MAX and not (
        c.pending.awaits or c.transaction.results.size
    )


cdef inline void abandon_batch(Connection* c) noexcept nogil:
    """Withhold the unconfirmed replies of one that is dropped: their commands' outcome is unknown, not refused."""
    if c.held.spans.size:
        output_retract(c, c.held.start)
        c.batch.refusal = BATCH_ACCEPTED


# A new one that is ready to run `text`; NULL: out of memory. A level of 0 is the default.
cdef Connection* open_virtual(
    Connections connections, const ServedBatch* batch, int level, int protocol, int bypass, Slice text
) noexcept nogil
# The next replies that one has to hand out, as (its id, loops, token, replies, more, BatchRefusal, wrote_at); None:
# there are none.
cdef tuple next_replies(Connections connections)
