"""Finds out that a reply will exceed its limit before its values are copied.

A short request can name one large value many times, or a whole collection. Measuring reads the values, so it
is done only once a reply grows at a rate that would take it past the limit.
"""

from everwrite.crdt.key_map cimport KeyTable
from everwrite.keys.changes.change_log cimport GROUP_BYTES_LIMIT
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call, Command
from everwrite.server.commands.resp.resp cimport Reply, ReplyFailure
from everwrite.util.coding cimport Slice
from everwrite.util.status cimport Status, last_fault

cdef enum:
    UNMEASURED_BYTES_MAX = 1 << 20
    BULK_BYTES_MIN = 6              # around a value


cdef inline bint may_outgrow(size_t used, size_t room, size_t done, size_t total) noexcept nogil:
    """Whether a reply of `total` parts is worth measuring, after `done` of them have used so much of its room."""
    return used > UNMEASURED_BYTES_MAX and used // done * total > room


cdef inline bint reply_may_outgrow(const Reply* reply, size_t mark, size_t done, size_t total) noexcept nogil:
    """As `may_outgrow`, of a reply that began at `mark`."""
    return not reply.failed and may_outgrow(reply.out.size - mark, reply.limit - mark, done, total)


cdef inline bint reply_fits(Reply* reply, size_t more_bytes) noexcept nogil:
    """Fail a reply unless it has room for so many more bytes."""
    if not reply.failed and reply.out.size + more_bytes > reply.limit:
        reply.failed = ReplyFailure.REPLY_TOO_LARGE
    return not reply.failed


cdef inline size_t result_room(const Call* call, bint stores) noexcept nogil:
    """How many bytes a command's result may have, as a reply or, with `stores`, as writes."""
    return <size_t>GROUP_BYTES_LIMIT if stores else call.reply.limit - min(call.reply.out.size, call.reply.limit)


cdef inline int refuse_result(Call* call, bint stores) noexcept nogil:
    """Have the dispatcher name the limit that a result exceeds, in place of the handler's reply to the status."""
    if stores:
        last_fault().offset = GROUP_BYTES_LIMIT
    else:
        call.reply.failed = ReplyFailure.REPLY_TOO_LARGE
    return Status.ERR_TOO_LARGE


# A lower bound of the reply to a command that reads strings, fields, or a whole hash or set; else 0. Counting stops
# beyond `room`. `table` is NULL and `database` 0 if the keys are in stored form.
cdef size_t least_reply_bytes(
    Store store, const Command* command, const Slice* args, size_t count, const KeyTable* table, int database,
    size_t room,
) noexcept nogil
# For a handler whose reply began at `mark` and has `done` of its `total` values: fail the reply if they cannot all fit.
# Returns whether it has measured them, which need not be repeated.
cdef bint measure_reply(Store store, Call* call, size_t mark, size_t done, size_t total) noexcept nogil
