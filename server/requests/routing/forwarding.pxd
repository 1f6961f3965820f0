"""Commands that another node of the region runs: taken here, run there, answered here.

Such a command (see routes.pxd) is gathered, as it was received, with those of other connections for the same node and
context; a tick sends one batch to each. While there is no node for it, as during an election, it is *parked*. At the
target a connection without a socket runs them like a client's. The replies come back in the order of the batch, and
each goes to the place, the *slot*, that its connection keeps for it.

A connection sends a run of consecutive commands at once, to several nodes at a time, and its next command waits until
all of them are answered. Within a run, commands of this node's own keys go as a batch to this node itself, so that
they ask other replicas while the others are under way.

Invariants: each slot is in exactly one batch until it is done; then it belongs to its connection, and is gone with it.
The slots of one connection and key that aren't done are in one batch, in order, with no other connection's among them:
whatever is sent again, commands of one key never overtake each other. That holds because a batch is routed anew as a
whole and those of one key go the same way; a command with keys that may go different ways is a run of its own.
"""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.server.commands.auth.policy cimport Policy
from everwrite.server.commands.resp.dispatch cimport Command
from everwrite.server.commands.resp.resp cimport Parser
from everwrite.server.requests.connections.connection cimport Connection, Slot
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.routing.batches cimport Batch
from everwrite.server.requests.routing.blocking cimport Blocking
from everwrite.server.requests.routing.caching cimport Caching
from everwrite.server.requests.routing.leaders cimport Leaders
from everwrite.server.requests.routing.levels cimport Levels
from everwrite.server.requests.routing.quorum_reads cimport QuorumReads
from everwrite.server.requests.routing.routes cimport Routes
from everwrite.server.requests.routing.transactions cimport Transactions
from everwrite.server.requests.routing.waves cimport Waves
from everwrite.util.coding cimport Buffer, Slice

cdef enum Detour:
    DETOUR_NONE = 0                 # the command runs here
    DETOUR_TAKEN = 1                # it goes elsewhere, was answered, or waits
    DETOUR_SPLIT = 2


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
cdef class Forwarder:
    cdef Connections connections
    cdef Levels levels
    cdef Leaders leaders
    cdef Routes routes
    cdef QuorumReads reads
    cdef Transactions transactions
    cdef Policy policy
    cdef Blocking blocking
    cdef object send_batch
    cdef object on_served
    cdef object on_orphaned
    cdef dict tenures                   # (origin, start) of each member's newest tenure
    cdef Parser scout                   # looks at the commands that may go together
    cdef Parser rereader                # of commands that are sent again
    cdef Buffer wrapped                 # a command with its context
    cdef Buffer built                   # the command for an EXEC
    cdef Buffer queued                  # the replies to the commands before it
    cdef Slice following                # the input behind a connection's `request`, while that is dispatched
    cdef bint marks_all                 # besides `routes.marks`: a write of several partitions,
    cdef bint marks_some                # and any write
    cdef Batch* batches
    cdef bint gathered_writes           # since the last `send`
    cdef Waves waves
    cdef int64_t due_ns                 # when `send` has to be called for batches that are held back; 0: none are
    cdef int64_t retry_ns               # when what is parked is tried again
    cdef ForwardCounters counters
    cdef Caching caching

    # What is to become of the command that the connection's parser holds, which begins at `data`.
    cdef int detour(self, Connection* c, const Command* command, const uint8_t* data, size_t size) noexcept nogil
    # Enter the run of commands that begins at `data` and may go out at once: those of keys elsewhere and, behind or
    # before them, of this node's own. The connection's `ahead` says how far it goes behind the first command.
    cdef void gather(self, Connection* c, const uint8_t* data, size_t size) noexcept nogil
    # Hand out the replies of connections without a socket, and send the batches that were gathered.
    cdef int send(self) except -1
    # Routes have changed: look for another place for what is parked, and for reads at members that are unreachable.
    cdef void reroute(self) noexcept nogil
    cdef int expire(self, int64_t now) except -1

    cdef bint _queue(self, Connection* c, const Command* command, Slice text) noexcept nogil
    cdef void _answer_queued(self, Connection* c) noexcept nogil
    cdef bint _goes_alone(self, const Connection* c, const Command* command, int level) noexcept nogil
    cdef bint _enter(self, Slot* slot, const uint8_t* text, size_t size, int member) noexcept nogil
    cdef void _account_batch(self, Batch* batch) noexcept nogil
    cdef void _free_batch(self, Batch* batch) noexcept nogil
    cdef void _refuse_now(self, Connection* c, const char* text) noexcept nogil
    cdef void _reply_now(self, Connection* c, Slice reply) noexcept nogil
    cdef void _again(self, Batch* batch, bint sent, bint elsewhere) noexcept nogil
    cdef bint _can_repeat(self, const Slot* slot) noexcept nogil
    cdef void _route_again(self, Batch* batch, Slot* slot) noexcept nogil
    cdef bint _take_session_reply(self, Batch* batch, Slot* slot, Slice reply) noexcept nogil
    cdef void _take_back(self, Slot* slot, const uint8_t* text) noexcept nogil
    cdef size_t _mark_writes(self, const Batch* batch, size_t first) noexcept nogil
    cdef void _clear_marks(self) noexcept nogil
    cdef void _mark(self, const Slot* slot) noexcept nogil
    cdef bint _is_marked(self, const Slot* slot) noexcept nogil
    cdef void _note_overtaken(self, Batch* batch) noexcept nogil
    cdef void _refuse_batch(self, Batch* batch, const char* text) noexcept nogil
    cdef int _take_replies(self, Batch* batch, Slice replies) noexcept nogil
    cdef bint _take_reply(self, Batch* batch, size_t index, Slice reply) noexcept nogil
    cdef int _first_partition(self, const Batch* batch, const Slot* slot) noexcept nogil
    cdef bint _expire_batch(self, Batch* batch, int64_t now) noexcept nogil
    cdef void _move_reads(self) noexcept nogil
    cdef void _retry_parked(self) noexcept nogil
    cdef bint _joins_wave(self, const Connection* c, const Command* command, int level) noexcept nogil
    cdef bint _wave_holds(self, int64_t now) noexcept
    cdef bint _follows_writes(self, const Batch* batch, int64_t now) noexcept nogil
    cdef int _send(self, Batch* batch, int64_t now) except -1
