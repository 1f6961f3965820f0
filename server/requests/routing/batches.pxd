"""Commands that go to another node together, with the places of their replies.

Invariants: a slot that is done, was given up or has moved to another batch is NULL here; an open batch has no such slot
when it is sent. A batch is in one list.
"""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.server.commands.resp.resp cimport ReplyScan
from everwrite.server.requests.connections.connection cimport BufferShare, Slot
from everwrite.util.coding cimport Buffer


cdef enum BatchState:
    BATCH_OPEN = 0                  # the tick that goes on sends it
    BATCH_SENT = 1
    BATCH_PARKED = 2                # nobody can be found for it now


cdef enum:
    # The batches of a negative lane have one connection's commands; see pacing.pxd.
    LANE_PACED = -1
    LANE_UNRECORDED = -2


cdef struct Batch:
    uint64_t number
    int state
    int member                      # negative: nobody, or one that is none any more
    int level
    int protocol
    int flags
    int lane
    bint reads                      # some of its commands do
    bint writes
    bint newest_reads               # the connection `newest` has a read in it
    bint overtakes                  # a write follows a read of its connection
    uint64_t tenure                 # the target's newest when it was sent; 0: the target does not record its replies
    uint64_t origin                 # the target's in that tenure
    bint orphaned                   # the target has failed or was deposed: `BatchExchange.resolve` answers the rest
    int64_t opened_ns               # monotonic
    int64_t sent_ns
    int64_t deadline_ns             # monotonic, of its commands, within a few milliseconds
    Buffer text                     # the commands, one after the other
    BufferShare share
    Slot** slots                    # NULL: was given up
    size_t count
    size_t capacity
    size_t answered                 # the index of the slot that the next reply is for
    const void* newest              # the connection of the newest slot
    Buffer replies                  # from the start of the reply that isn't whole yet
    ReplyScan scan
    Batch* next


# A number that no other request of this process has.
cdef uint64_t next_batch_number() noexcept nogil
# The batch of the list that is gathered for such commands, perhaps a new one; NULL: out of memory. With a negative
# member: that of the parked ones.
cdef Batch* batch_for(Batch** first, const Slot* slot, int member, size_t size) noexcept nogil
# Append a command and the place of its reply. False: out of memory.
cdef bint batch_add(Batch* batch, Slot* slot, const uint8_t* text, size_t size) noexcept nogil
# The batch that was sent under this number; NULL when there is none (any more).
cdef Batch* batch_find(Batch* first, uint64_t number) noexcept nogil
cdef void batch_unlink(Batch** first, Batch* batch) noexcept nogil
# Free a batch that is in no list any more, with the slots that are still its own.
cdef void batch_free(Batch* batch) noexcept nogil
cdef size_t batch_bytes(const Batch* batch) noexcept nogil
