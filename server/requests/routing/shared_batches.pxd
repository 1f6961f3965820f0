"""Splits a batch of several clients when it waits at its target, so that a command delays only its own client.

A batch runs on one virtual connection and is answered in one piece. If that connection is still waiting after
SPLIT_NS, whatever for, each client that has not started gets a virtual connection of its own, and the replies that need
not wait are sent ahead. So do the clients behind a command that this node refuses. The commands that one connection
runs are a *part*.

The sender lists the batch's clients in `Forward.clients`: for each, the index and the byte offset at which its commands
end (two u32). A batch without that list is never split. The answer to a split batch has *marks* between its replies:
MARK, an index (u32) and a BatchRefusal (u8). With BATCH_ACCEPTED, the next reply is that of the indexed command.
With any other, the commands from the next reply's up to the index are returned without having run.

Invariants:
- The parts of a batch are disjoint, and a command keeps its index, so its recorded reply is found after a failover.
- A client's commands run in order, and each reply is sent once, after those of the client's earlier commands.
"""

cimport cython
from libc.stdint cimport int64_t, uint64_t

from everwrite.server.requests.connections.connection cimport Connection
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.routing.batches cimport Batch
from everwrite.server.requests.routing.held_replies cimport HeldReplies
from everwrite.util.coding cimport Buffer

cdef enum:
    MARK = 64                           # "@", with which no reply begins
    MARK_BYTES = 6


cdef struct Position:
    # Of a command in its batch.
    size_t index
    size_t offset


# `Forward.clients` of a batch that is about to be sent. Empty if it has one client.
cdef bytes list_clients(const Batch* batch)


@cython.final
cdef class SharedBatch:
    cdef uint64_t token
    cdef bint loops
    cdef bytes clients
    cdef bytes text
    cdef int64_t opened_ns              # monotonic
    cdef size_t running                 # parts that have not ended
    cdef bytearray answered             # by index, whether the reply was sent; None until the batch is split
    cdef size_t cursor                  # the index that the sender gives to the next reply
    cdef Buffer answer                  # replies and marks that have yet to be sent


@cython.final
cdef class BatchPart:
    cdef SharedBatch batch
    cdef Connection* connection         # valid until `next_replies` has given its last replies
    cdef size_t first                   # the index of the first reply in the connection's output
    cdef size_t end                     # the index behind its last command
    cdef bint shared                    # it may have several clients


@cython.final
cdef class SharedBatches:
    cdef Connections connections
    cdef HeldReplies replies
    cdef dict parts                     # by the id of their connection
    cdef dict unsent                    # as keys, the split batches with news for their senders

    # Watch the new virtual connection of a batch with this `Forward.clients`.
    cdef int add(self, Connection* c, bytes text, bytes clients) except -1
    # Split the batches that have waited too long. Not within a round.
    cdef int split_waiting(self, int64_t now) except -1
    # Take what `next_replies` has given for a connection. False: it belongs to no split batch, and is sent as it is.
    cdef bint take(self, uint64_t connection_id, bytes replies, bint more, int refusal) except -1
    # The next piece of a split batch's answer, as (loops, token, replies, more); None: there is none.
    cdef tuple next_answer(self)

    cdef int _split(self, BatchPart part, bint relayed) except -1
    cdef int _pass_refused(self, BatchPart part, size_t index) except -1
    cdef int _detach(self, BatchPart part, Position start) except -1
    cdef int _note_news(self, BatchPart part) except -1
