"""Consumer groups of a stream, kept as records among its elements (docs/internals/formats/stream.md).

A group has one cursor per writer instead of one last delivered ID. A writer's entries arrive in order at every
replica, so an entry that arrives late is still ahead of its writer's cursor. The tests compare this with a twin in
Python, tests/reference/stream_groups.py.

A `ConsumerGroup` serves one command. Its stream must stay the loaded key. Changes are staged, and neither visible nor
logged until `group_save`. Functions return a negative `Status` on error.
Thread safety: needs the lock.
"""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.walk cimport Walk
from everwrite.types.streams.stream_format cimport StreamId
from everwrite.types.streams.streams cimport EntryWalk, Summary
from everwrite.util.coding cimport Buffer, Slice


cdef enum:
    COUNT_UNKNOWN = -1


cdef struct ConsumerGroup:
    # The stream.
    Slice key
    bint stream_exists
    Summary summary
    bint first_known
    StreamId first
    # The position.
    Slice name
    uint64_t epoch
    StreamId floor
    StreamId last              # the highest ID that was delivered or skipped
    int64_t entries_read       # or COUNT_UNKNOWN
    Buffer cursors             # a StreamId for each of the summary's writers
    # What `group_save` writes.
    bint moved                 # the group's own record
    bint writes                # `staged` has more than removals
    Buffer staged
    size_t staged_count
    int acknowledgements       # whether the group has tombstones of XACK, or COUNT_UNKNOWN
    Buffer record              # scratch: the name of an element


cdef struct ConsumerTimes:
    # When a consumer last asked for entries and last got some, in Unix ms; -1: never.
    int64_t seen_ms
    int64_t active_ms


cdef struct Delivery:
    # A walk along the entries that a group has not delivered.
    EntryWalk entries
    bint opened
    uint64_t count             # so far
    StreamId reached


cdef void group_init(ConsumerGroup* group) noexcept nogil
cdef void group_free(ConsumerGroup* group) noexcept nogil
# Load a stream: 1, or 0 if there is none.
cdef int group_load_stream(Keyspace keys, ConsumerGroup* group, Slice key) noexcept nogil
# Load one of its groups: 1, or 0 if there is none. `group_start_at` then creates it.
cdef int group_select(Keyspace keys, ConsumerGroup* group, Slice name) noexcept nogil
# Write what is staged as one change. Load the stream again before the next one.
cdef int group_save(Keyspace keys, ConsumerGroup* group) noexcept nogil
# Stage the removal of the group with its consumers and pending entries.
cdef int group_destroy(Keyspace keys, ConsumerGroup* group) noexcept nogil

cdef inline bint group_changed(const ConsumerGroup* group) noexcept nogil:
    return group.moved or group.staged_count != 0


# ---- the position ----

# Fill `first`: the stream's lowest ID, or 0-0 if it is empty.
cdef int group_find_first(Keyspace keys, ConsumerGroup* group) noexcept nogil
# Raise `epoch` as well to override concurrent reads.
cdef void group_start_at(ConsumerGroup* group, StreamId entry, int64_t entries_read) noexcept nogil
# Pass over the entries up to an ID that are here, and over future ones if the ID lies in the future.
cdef void group_skip_to(ConsumerGroup* group, StreamId entry) noexcept nogil
# How many entries the group has yet to deliver; INT64_MIN if deletions hide that. ENTRIESREAD can make it negative.
cdef int group_lag(Keyspace keys, ConsumerGroup* group, int64_t* lag) noexcept nogil

# Deliver up to `limit` entries. `delivery_close` is due whatever these return, and moves the cursors.
cdef int delivery_open(Keyspace keys, ConsumerGroup* group, Delivery* delivery, uint64_t limit) noexcept nogil
cdef int delivery_next(Keyspace keys, ConsumerGroup* group, Delivery* delivery) noexcept nogil  # 1, 0 at the end
cdef void delivery_close(Keyspace keys, ConsumerGroup* group, Delivery* delivery) noexcept nogil

# ---- records, by their tag and what follows the group's scope in their name ----

# Into `keys.element`: 1 or 0.
cdef int record_load(Keyspace keys, ConsumerGroup* group, uint8_t tag, Slice rest) noexcept nogil
# With STREAM_GROUP, a walk along all groups. `walk_free` is due whatever this returns.
cdef int records_open(Keyspace keys, ConsumerGroup* group, uint8_t tag, Walk* walk) noexcept nogil
cdef int records_count(Keyspace keys, ConsumerGroup* group, uint8_t tag, uint64_t limit, uint64_t* count) noexcept nogil
# Stage a value of two numbers and `tail`, as consumers and pending entries have.
cdef int record_stage(
    ConsumerGroup* group, uint8_t tag, Slice rest, int64_t first, int64_t second, Slice tail
) noexcept nogil
cdef int record_stage_empty(ConsumerGroup* group, uint8_t tag, Slice rest) noexcept nogil
cdef int record_stage_removal(ConsumerGroup* group, uint8_t tag, Slice rest) noexcept nogil
cdef int group_has_acknowledgements(Keyspace keys, ConsumerGroup* group) noexcept nogil  # 1 or 0

cdef int consumer_load(Keyspace keys, ConsumerGroup* group, Slice name, ConsumerTimes* times) noexcept nogil  # 1 or 0
