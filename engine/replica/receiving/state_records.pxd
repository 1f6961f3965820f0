"""State records: key states that have arrived from outside the region's logs, as records of this store's own log.

A record is one frame: a *marker*, which is an empty change with a dot of this store, and a batch of states or the claim
of a resync. The dot gives the record a place in the log, so cursors, acknowledgements and relays need nothing new.
The replicas of the region get the whole record, and other regions only the marker.
docs/internals/protocols/state-records.md has the protocol.

Invariants:
- A record precedes, in every log that has it, the changes that its author has built on it.
- A replica accepts a recorded claim only if it has itself joined every batch of that resync.
- Nothing is settled under a horizon while a complete state waits for its join.

Thread safety: these functions need the store's lock.
"""

from everwrite.replica.receiving.decoded_batch cimport DecodedBatch
from everwrite.replica.receiving.inbound cimport BatchApplier
from everwrite.replica.receiving.staging cimport Staging
from everwrite.util.coding cimport Slice

cdef enum:
    # With so many joins pending, batches that add to them wait. A replica has slack: its stream has clients' writes.
    DEFERRED_BY_AUTHOR = 1
    DEFERRED_BY_REPLICA = 3


# Apply another replica's record. Returns None, or the `Dependency` or `Joining` that it waits for.
cdef object apply_record(BatchApplier receiver, DecodedBatch decoded, waived)
# Apply a batch of a resync, and log it as a record. Returns None or a `Joining`.
cdef object record_resync_batch(BatchApplier receiver, DecodedBatch decoded)
# Join whole, valid states that a repair has brought and no fence refuses, and log them as a record.
cdef int record_repair(BatchApplier receiver, list states) except -1
# A `Joining` for the complete states that wait for their join; None if there are none.
cdef object deferred_joins(BatchApplier receiver)
# Restore a resync's progress from the header of a record that a recovery replays.
cdef int note_replayed_record(Staging staging, Slice header) except -1
