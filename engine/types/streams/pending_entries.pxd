"""The entries that a consumer group has delivered and that are not acknowledged.

Reads see the state of the last `group_save`. A question about one consumer may build the index of pending_index.pxd.
Functions return a negative `Status` on error.
Thread safety: needs the lock.
"""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.walk cimport Walk
from everwrite.types.streams.consumer_groups cimport ConsumerGroup
from everwrite.types.streams.stream_format cimport REFERENCE_BYTES, StreamId
from everwrite.util.coding cimport Buffer, Slice


cdef struct PendingEntry:
    uint8_t reference[REFERENCE_BYTES]
    StreamId id
    Slice consumer             # valid until the next element is loaded, or the walk moves
    int64_t delivered_ms
    int64_t deliveries


cdef struct PendingWalk:
    Walk walk
    StreamId stop
    const Slice* consumer
    bint indexed               # `walk` goes along the consumer's part of the index
    PendingEntry entry


# Walk the pending entries in [low, high]; unless `consumer` is NULL, only its own. `walk_free` on `walk.walk` is due
# whatever this returns.
cdef int pending_open(
    Keyspace keys, ConsumerGroup* group, PendingWalk* walk, StreamId low, StreamId high, const Slice* consumer,
    bint reverse,
) noexcept nogil
cdef int pending_next(Keyspace keys, ConsumerGroup* group, PendingWalk* walk) noexcept nogil  # 1, 0 at the end
# 1, or 0 if the entry is not pending.
cdef int pending_load(Keyspace keys, ConsumerGroup* group, const uint8_t* reference, PendingEntry* entry) noexcept nogil
# The fields and values of the stream's entry, as `EntryWalk.body`: 1, or 0 if it was deleted.
cdef int pending_body(Keyspace keys, const uint8_t* reference, Slice* body) noexcept nogil
# Replace `owners` by the consumers that have pending entries, in order: each as a slice, and its count as a varint.
cdef int pending_owners(Keyspace keys, ConsumerGroup* group, Buffer* owners, uint64_t* total) noexcept nogil

# Stage a delivery or a claim.
cdef int pending_stage(
    Keyspace keys, ConsumerGroup* group, const uint8_t* reference, Slice consumer, int64_t delivered_ms,
    int64_t deliveries,
) noexcept nogil
# Stage forgetting a pending entry. `acknowledged` also overrides what other regions do with it meanwhile.
cdef int pending_stage_removal(
    Keyspace keys, ConsumerGroup* group, const uint8_t* reference, bint acknowledged
) noexcept nogil
