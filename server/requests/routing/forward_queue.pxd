"""The batches of forwarded commands, until each command has a reply or its deadline passes.

Invariants: each slot is in exactly one batch until it is done; then it belongs to its connection, and is gone with it.
The slots of one connection and key that aren't done are in one batch, in order, with no other connection's among them:
whatever is sent again, commands of one key never overtake each other. That holds because a batch is routed anew as a
whole and those of one key go the same way; a command with keys that may go different ways is a run of its own.

A batch that was sent to another region has no deadline here: `HomeForwarder` ends it once it knows its outcome.
"""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.server.commands.resp.dispatch cimport Command
from everwrite.server.commands.resp.resp cimport Parser
from everwrite.server.requests.connections.connection cimport Slot
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.routing.batches cimport Batch
from everwrite.server.requests.routing.caching cimport Caching
from everwrite.server.requests.routing.leaders cimport Leaders
from everwrite.server.requests.routing.levels cimport Levels
from everwrite.server.requests.routing.quorum_reads cimport QuorumReads
from everwrite.server.requests.routing.routes cimport Routes
from everwrite.util.coding cimport Buffer

cdef enum:
    MEMBER_GONE = -1                    # of a batch whose member is none any more

cdef const char* NO_MEMORY


cdef struct ForwardCounters:
    uint64_t commands               # of connections, sent elsewhere
    uint64_t batches
    uint64_t retried                # commands that were sent again
    uint64_t refused                # batches that the target did not serve, or not to the end
    uint64_t unknown                # writes whose node was lost before it answered
    uint64_t recovered              # replies that came from the replicas after their leader had failed
    uint64_t unreachable            # commands refused because nobody can be reached
    uint64_t expired
    uint64_t served                 # batches of other nodes


@cython.final
cdef class ForwardQueue:
    cdef Connections connections
    cdef Levels levels
    cdef Leaders leaders
    cdef Routes routes
    cdef QuorumReads reads
    cdef Caching caching
    cdef Parser rereader                # of commands that are sent again
    cdef Buffer unwrapped               # a command without its context
    cdef bint marks_all                 # besides `routes.marks`: a write of several partitions,
    cdef bint marks_some                # and any write
    cdef Batch* batches
    cdef bint gathered_writes           # since the last `send`
    cdef int64_t retry_ns               # when what is parked is tried again
    cdef ForwardCounters counters
    cdef object home_obstacle           # see `ClusterView.set_home_routes`

    cdef bint enter(self, Slot* slot, const uint8_t* text, size_t size, int member) noexcept nogil
    cdef void account(self, Batch* batch) noexcept nogil
    cdef void refuse(self, Batch* batch, const char* text) noexcept nogil
    # Give a slot the patience for a home, if the command that was routed last needs one.
    cdef void note_home(self, Slot* slot, const Command* command, const Parser* p) noexcept nogil
    # Whether a command is not to run, because its client has left. A blocked one that has is dropped.
    cdef bint is_abandoned(self, const Slot* slot) noexcept nogil
    cdef list keys_of(self, const Batch* batch, const Slot* slot)
    cdef object partition_mask(self, const Batch* batch, const Slot* slot)
    cdef int expire(self, int64_t now) except -1
    # Routes have changed: look for another place for what is parked, and for reads at members that are unreachable.
    cdef void reroute(self) noexcept nogil
    cdef void note_overtaken(self, Batch* batch, size_t attempted) noexcept nogil
    cdef void requeue(self, Batch* batch, bint sent, bint elsewhere) noexcept nogil
    cdef void route_again(self, Batch* batch, Slot* slot) noexcept nogil
    cdef void take_back(self, Slot* slot, const uint8_t* text, bint behind) noexcept nogil
    cdef bint expire_batch(self, Batch* batch, int64_t now) noexcept nogil

    cdef void _free_batch(self, Batch* batch) noexcept nogil
    cdef size_t _mark_writes(self, const Batch* batch, size_t first) noexcept nogil
    cdef void _clear_marks(self) noexcept nogil
    cdef void _mark(self, const Slot* slot) noexcept nogil
    cdef bint _is_marked(self, const Slot* slot) noexcept nogil
    cdef bint _can_repeat(self, const Slot* slot) noexcept nogil
    cdef void _move_reads(self) noexcept nogil
    cdef void _retry_parked(self) noexcept nogil
    cdef bint _expire_homed(self, Batch* batch, size_t index, int64_t now) noexcept with gil
