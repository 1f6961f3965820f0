"""XREADGROUP and XACK: the two commands of a consumer's loop."""

from libc.stdint cimport int64_t

from everwrite.keys.keyspace cimport Keyspace
from everwrite.types.streams.consumer_groups cimport ConsumerGroup
from everwrite.types.streams.stream_format cimport StreamId


# Stage the acknowledgement of the pending entries with an ID, and add their number to `count`. A Status.
cdef int stage_acknowledgement(Keyspace keys, ConsumerGroup* group, StreamId entry, int64_t* count) noexcept nogil
