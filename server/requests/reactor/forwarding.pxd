"""Commands that another node runs, of this region or of their keys' home: taken here, run there, answered here.

Such a command (see routes.pxd) is gathered, as it was received, with those of other connections for the same node and
context; a tick sends one batch to each. While there is no node for it, as during an election, it is *parked*. At the
target a connection without a socket runs them like a client's. The replies come back in the order of the batch,
unless it has to wait there (shared_batches.pxd). Each goes to the place, the *slot*, that its connection keeps for it.

A connection sends a run of consecutive commands at once, to several nodes at a time, and its next command waits until
all of them are answered. Within a run, commands of this node's own keys go as a batch to this node itself, so that
they ask other replicas while the others are under way.

`Forwarder` gathers the runs, `ForwardQueue` holds their batches, and `BatchExchange` sends these. `Pacing`
holds back commands with large replies.
"""

cimport cython
from libc.stdint cimport uint8_t

from everwrite.server.commands.resp.dispatch cimport Command
from everwrite.server.commands.resp.resp cimport Parser
from everwrite.server.requests.connections.connection cimport Connection, ServedBatch
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.reactor.admission cimport Admission
from everwrite.server.requests.routing.batch_exchange cimport BatchExchange
from everwrite.server.requests.routing.blocking cimport Blocking
from everwrite.server.requests.routing.caching cimport Caching
from everwrite.server.requests.routing.forward_queue cimport ForwardQueue
from everwrite.server.requests.routing.leaders cimport Leaders
from everwrite.server.requests.routing.levels cimport Levels
from everwrite.server.requests.routing.quorum_reads cimport QuorumReads
from everwrite.server.requests.routing.routes cimport Routes
from everwrite.server.requests.routing.transactions cimport Transactions
from everwrite.util.coding cimport Buffer, Slice

cdef enum Detour:
    DETOUR_NONE = 0                 # the command runs here
    DETOUR_TAKEN = 1                # it goes elsewhere, was answered, or waits
    DETOUR_SPLIT = 2


@cython.final
cdef class Forwarder:
    cdef Connections connections
    cdef Levels levels
    cdef Leaders leaders
    cdef Routes routes
    cdef Admission admission
    cdef QuorumReads reads
    cdef Transactions transactions
    cdef Blocking blocking
    cdef Caching caching
    cdef ForwardQueue queue
    cdef BatchExchange exchange
    cdef Parser scout                   # looks at the commands that may go together
    cdef Buffer wrapped                 # a command with its context
    cdef Buffer built                   # the command for an EXEC
    cdef Buffer queued                  # the replies to the commands before it
    cdef Slice following                # the input behind a connection's `request`, while that is dispatched
    cdef size_t ahead                   # bytes behind its first command that the last `gather` has taken

    # A virtual connection for a batch; see `ForwardedBatches.serve_forward`. NULL: nothing can be taken on now.
    cdef Connection* serve(self, const ServedBatch* batch, int level, int protocol, int bypass, Slice text) noexcept
    # What is to become of the command that the connection's parser holds, which begins at `data`.
    cdef int detour(self, Connection* c, const Command* command, const uint8_t* data, size_t size) noexcept nogil
    # Enter the run of commands that begins at `data` and may go out at once: those of keys elsewhere and, behind or
    # before them, of this node's own.
    cdef void gather(self, Connection* c, const uint8_t* data, size_t size) noexcept nogil

    cdef bint _joins_wave(self, const Connection* c, const Command* command, int level) noexcept nogil
    cdef void _refuse_now(self, Connection* c, const char* text) noexcept nogil
    cdef void _reply_now(self, Connection* c, Slice reply) noexcept nogil
    cdef bint _goes_alone(self, const Connection* c, const Command* command, int level) noexcept nogil
    cdef bint _queue(self, Connection* c, const Command* command, Slice text) noexcept nogil
    cdef void _answer_queued(self, Connection* c) noexcept nogil
