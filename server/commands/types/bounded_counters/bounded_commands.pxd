"""Commands on bounded counters and quotas."""

from libc.stdint cimport int64_t

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call


# Of a bounded counter; `amount` is negative to take from it.
cdef void add_to_bounded(Store store, Call* call, int64_t amount) noexcept nogil
