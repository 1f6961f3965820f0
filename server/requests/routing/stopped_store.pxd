"""The replies of a node whose store has stopped.

After damage the node repairs itself and starts again, so its clients get transient errors. Any other failure needs an
operator, and is MISCONF.
"""

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.resp cimport Reply


cdef bint stopped_by_damage(Store store) noexcept nogil
cdef void reply_stopped(Reply* reply, Store store, bint may_have_written) noexcept nogil
# Replace the error at `at` with a transient one if damage has stopped the store, or if it reports damage or a full disk
# and the command has `changed` keys.
cdef void correct_disk_error(Reply* reply, size_t at, Store store, bint writes, bint changed) noexcept nogil
