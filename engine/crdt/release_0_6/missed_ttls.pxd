"""The one effect that a lifetime record of release 0.6 has on what a stored key shows.

Updates that had survived a delete kept a TTL which that delete had not seen. Nothing else of such a record is read.
"""

from everwrite.crdt.state cimport Head
from everwrite.util.coding cimport Slice

# Give that TTL to a head whose register, expiry and replacement are decoded. OK or ERR_DECODE.
cdef int read_missed_ttl(Head* head, Slice record) noexcept nogil
