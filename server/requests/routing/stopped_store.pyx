"""The replies of a node whose store has stopped; see stopped_store.pxd."""

from libc.string cimport memcmp

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.replies cimport reply_status, reported_damage
from everwrite.server.commands.resp.resp cimport Reply, reply_error
from everwrite.util.coding cimport Slice, slice_of
from everwrite.util.status cimport Status

from everwrite.errors import LogCutError
from everwrite.storage.checked_table import is_damage, is_failed_read


cdef bint _failed_on_damage(Store store) noexcept with gil:
    failure = store.errors.failure
    return isinstance(failure, LogCutError) or is_damage(failure) and is_failed_read(failure)


cdef bint stopped_by_damage(Store store) noexcept nogil:
    return store.errors.refused == Status.ERR_FAILED and _failed_on_damage(store)


cdef void reply_stopped(Reply* reply, Store store, bint may_have_written) noexcept nogil:
    if not stopped_by_damage(store):
        reply_status(reply, Status.ERR_FAILED)
    elif may_have_written:
        reply_error(reply, b"WRITETIMEOUT the node has met damaged data, and restarts to repair it: whether this write "
                    b"survives is unknown (received 0, required 1)")
    else:
        reply_error(reply, b"LOADING the node has met damaged data, and restarts to repair it; nothing was done")


cdef bint _is_about_disk(Slice error, Store store) noexcept nogil:
    return reported_damage() < 0 or (
        store.errors.refused != Status.ERR_FAILED and error.size > 9 and memcmp(error.data, b"-MISCONF ", 9) == 0
    )


cdef void correct_error_at(Reply* reply, size_t at, Store store, bint writes, bint changed) noexcept nogil:
    if stopped_by_damage(store):
        reply.out.size = at
        reply_stopped(reply, store, writes or changed)
    elif changed and _is_about_disk(slice_of(reply.out.data + at, reply.out.size - at), store):
        reply.out.size = at
        reply_error(reply, b"WRITETIMEOUT the command met damaged data or a full disk after it had changed some of "
                    b"its keys: repeat it (received 0, required 1)")
