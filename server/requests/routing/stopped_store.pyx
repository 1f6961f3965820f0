"""The replies of a node whose store has stopped; see stopped_store.pxd."""

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.replies cimport reply_status
from everwrite.server.commands.resp.resp cimport Reply, reply_error
from everwrite.util.status cimport Status

from everwrite.errors import CorruptionError, LogCutError
from everwrite.storage.checked_table import is_damage


cdef bint _failed_on_damage(Store store) noexcept with gil:
    failure = store.errors.failure
    # A failed write or sync has the same errno as a failed read.
    return isinstance(failure, (CorruptionError, LogCutError)) or (
        is_damage(failure) and str(failure.strerror).startswith("reading")
    )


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
