"""Frees the buffer budget by closing the clients that hold the most of it, as Redis's `maxmemory-clients` does.

Clients that fill the budget are cut back to three quarters of it, which leaves the rest to other nodes' batches and to
new requests. A client with no more than an equal share stays, and so does one that reads and holds less than the one
that needs room.
"""

from libc.stdint cimport int64_t

from everwrite.server.requests.connections.connection cimport Connection
from everwrite.server.requests.connections.connections cimport Connections


# Make room in a budget that is exceeded, for `requester`, or with NULL for another node's batch.
cdef void evict_largest(Connections connections, const Connection* requester) noexcept nogil
# Close clients that have left replies unread since the monotonic time `before_ns`, until `target` bytes are in use.
cdef void evict_stalled(
    Connections connections, const Connection* requester, int64_t before_ns, size_t target
) noexcept nogil
