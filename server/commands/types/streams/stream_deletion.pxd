"""XDELEX, XACKDEL and trimming: deleting a stream's entries with regard to its consumer groups."""

from libc.stdint cimport int64_t

from everwrite.keys.keyspace cimport Keyspace
from everwrite.types.streams.streams cimport Trim
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.util.coding cimport Slice


cdef enum References:
    # What the groups' references to an entry mean for its deletion.
    REFERENCES_UNSET = 0
    REFERENCES_KEPT = 1         # KEEPREF
    REFERENCES_DROPPED = 2      # DELREF
    REFERENCES_PREVENT = 3      # ACKED

# The `References` that a word names.
cdef int references_option(Slice word) noexcept nogil
# Trim the stream args[1] with DELREF or ACKED, atomically. As in Redis, `~` only sets the limit. A Status.
cdef int trim_referenced(Keyspace keys, Call* call, const Trim* trim, int references, int64_t* removed) noexcept nogil
