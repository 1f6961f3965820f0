"""Streams: entries ordered by ID, and a summary with the last ID and the writers.

A stream is made of ordinary add-wins elements (docs/internals/formats/stream.md), so it needs no join of its own.
Consumer groups are further elements, which consumer_groups.pyx reads and writes.

Thread safety: needs the lock.
Invariants:
- A change that writes an element also writes the summary, so a stream with any live element exists.
- The IDs of one writer rise, and a replica that has a writer's record has received all of its entries up to `last`.
- The head counts the entries and the summary.
"""

from libc.stdint cimport int64_t, uint64_t

from everwrite.keys.keyspace cimport Keyspace
from everwrite.storage.walk cimport Walk
from everwrite.types.streams.stream_format cimport StreamId
from everwrite.util.coding cimport Slice


cdef struct Writer:
    # A run of entries with rising IDs, added by one origin.
    uint64_t id
    uint64_t origin
    uint64_t added             # how many entries; of two records of a writer, the one with more is newer
    uint64_t stream_added      # the stream's total after the writer's last entry
    StreamId first
    StreamId last
    StreamId gap_start         # the writer has no entry between these two, where others have many
    StreamId gap_end
    bint own                   # not stored: the newest record is in a dot of this origin


cdef struct Summary:
    uint64_t length
    uint64_t added             # entries ever added: `offset` plus the writers' counts, modulo 2^64
    uint64_t offset
    uint64_t offset_version
    StreamId last
    StreamId max_deleted
    Writer* writers            # in the keyspace's `stream_record`, until the next summary is loaded
    size_t writer_count
    bint consolidate           # the next write replaces the dots of all origins


cdef enum IdMode:
    ID_EXPLICIT = 0
    ID_GENERATE_SEQUENCE = 1
    ID_GENERATE = 2


cdef enum AddOutcome:
    ADD_NO_STREAM = 0
    ADD_DONE = 1
    ADD_ID_TOO_SMALL = 2
    ADD_IDS_EXHAUSTED = 3


cdef enum TrimRule:
    TRIM_NONE = 0
    TRIM_MAX_LENGTH = 1
    TRIM_MIN_ID = 2


cdef enum:
    TRIM_BLOCK = 100           # an approximate trim removes whole blocks of this many entries


cdef struct Trim:
    int rule
    bint approximate
    uint64_t max_length
    StreamId min_id
    uint64_t limit             # entries to remove at most; 0: no limit


cdef struct EntryWalk:
    Walk walk
    StreamId stop
    uint64_t left              # entries still wanted; lowered by `entries_take`
    # The current entry. The slices are valid until the next step.
    StreamId id
    uint64_t writer
    Slice name
    Slice body                 # the number of fields and values, then each as a slice


# Load a key and its summary: 1, 0 if there is no stream (the summary is then empty), or an error.
cdef int op_stream_load(Keyspace keys, Slice key, Summary* summary) noexcept nogil
# An `AddOutcome` or an error. `entry` holds the parts of the ID that `mode` does not generate, and receives the ID.
cdef int op_stream_add(
    Keyspace keys, Slice key, StreamId* entry, int mode, const Slice* items, size_t count, bint create,
    const Trim* trim,
) noexcept nogil
cdef int op_stream_trim(Keyspace keys, Slice key, const Trim* trim, int64_t* removed) noexcept nogil
# Remove the entries with these IDs, which are distinct.
cdef int op_stream_delete(Keyspace keys, Slice key, const StreamId* ids, size_t count, int64_t* removed) noexcept nogil

# Begin a change of the loaded stream that writes `summary`. More parts may follow before `delta_end`.
cdef int stream_delta_begin(Keyspace keys, Summary* summary) noexcept nogil

# Walk the loaded stream's entries in [low, high]. `walk_free` on `walk.walk` is due whatever this returns.
cdef int entries_open(
    Keyspace keys, EntryWalk* walk, StreamId low, StreamId high, uint64_t count, bint reverse
) noexcept nogil
# 1, 0 at the end, or an error. The count never separates entries with equal IDs, or paging by ID would skip some.
cdef int entries_next(Keyspace keys, EntryWalk* walk) noexcept nogil


cdef inline void entries_take(EntryWalk* walk) noexcept nogil:
    """Count the current entry towards the walk's `count`."""
    if walk.left:
        walk.left -= 1
