"""A cursor over the log for one receiver."""

from libc.stdint cimport uint64_t

from everwrite.crdt.batch cimport Bounds
from everwrite.crdt.change cimport Change
from everwrite.crdt.clock cimport Dot, Vector
from everwrite.crdt.partitions cimport PartitionSet
from everwrite.replica.log.log_reader cimport LogReader
from everwrite.replica.sending.recent_batches cimport RecentBatch
from everwrite.replica.store cimport Store
from everwrite.util.coding cimport Buffer, Slice


cdef class Stream:
    cdef Store store
    cdef LogReader reader
    cdef Vector since                   # where the receiver stood at the beginning
    cdef Vector handed_out
    cdef object store_ids               # set of int, or None for all
    cdef uint64_t* wanted
    cdef size_t wanted_count
    cdef bint everything
    cdef PartitionSet partitions        # None: of all partitions
    cdef size_t skipped                 # changes of other partitions, since the last batch
    cdef Vector told                    # what the receiver holds after all batches so far
    cdef Buffer body, spans             # of the batch that is being made; `spans` holds `Bounds`
    cdef Buffer group                   # of the log frame that is being read
    cdef readonly uint64_t changes      # handed out so far
    cdef readonly uint64_t body_bytes   # of their bodies before compression
    cdef readonly uint64_t last_timestamp
    cdef readonly bint reusing          # the last batch was that of another stream, or ended where one begins
    cdef bint closed
    cdef public bint committed_only     # it stops at an uncommitted write
    cdef readonly bint blocked          # the last batch has stopped at one
    cdef bint eager                     # see `set_eager`
    cdef readonly bint awaits_claim     # the last batch has stopped at a claim that the receiver is replaying
    cdef dict acked                     # see `replay_records`; None: the receiver gets only their markers
    cdef Dot claim_record               # the marker of the last record of a claim that was read
    cdef object failure                 # what went wrong while the GIL was held within
    cdef dict shown                     # keys whose states went ahead of a change: the contexts of these
    cdef bint pushed                    # a state is in `body`
    cdef bint holding                   # something waits
    cdef list waiting                   # (group, count): parts of large states, then the group that builds on them
    cdef uint64_t frame_origin          # of the log frame that was read last, and where the receiver stood before it
    cdef uint64_t frame_after

    cdef bint _wants(self, uint64_t origin) noexcept nogil
    cdef int _take(self, Slice payload, size_t* taken) noexcept nogil
    cdef int _meet_record(self, Slice payload) noexcept nogil
    cdef int _pass_claim(self, Slice payload) noexcept with gil
    cdef bytes _record_batch(self, Slice payload, size_t raw_bytes)
    cdef int _push_late(self, const Change* change, Buffer* group, size_t* taken) noexcept with gil
    cdef int _hold_back(self, const Buffer* group, size_t* taken) noexcept with gil
    cdef bint _builds_on_more(self, const Change* change) noexcept nogil
    cdef int _push_state(self, const Change* change, Buffer* group) except -1
    cdef bint _has_all(self) noexcept nogil
    cdef bint _reuse(self, RecentBatch batch, size_t max_changes, size_t max_bytes) except -1
    cdef _share(self, bytes data, uint64_t start, Bounds span, size_t count)
    cdef _tell(self)
    cdef uint64_t _limit_with_gil(self) noexcept
    cdef uint64_t _limit(self) noexcept nogil
