"""The replies of a node whose store has stopped.

After damage the node repairs itself and starts again, so its clients get transient errors. Any other failure needs an
operator, and is MISCONF.
"""

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.resp cimport Reply


cdef bint stopped_by_damage(Store store) noexcept nogil
cdef void reply_stopped(Reply* reply, Store store, bint may_have_written) noexcept nogil
cdef void correct_error_at(Reply* reply, size_t at, Store store, bint writes, bint changed) noexcept nogil


cdef inline void correct_disk_error(Reply* reply, size_t at, Store store, bint writes, bint changed) noexcept nogil:
    """Make an error at `at` a transient one if damage has stopped the store, or if it reports damage or a full disk
    and the command has `changed` keys."""
    if at < reply.out.size and reply.out.data[at] == c'-':
        correct_error_at(reply, at, store, writes, changed)
