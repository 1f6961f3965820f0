"""The sockets of a node's clients: accepted, watched, written to, accounted for, closed. Knows bytes, not commands.

Invariants: a connection is in each of the lists at most once, and `reap` frees it when none but `dead` holds it;
all lists have room for all connections, so that adding one can't fail.
"""

cimport cython
from libc.stdint cimport int64_t, uint64_t

from everwrite.crdt.clock cimport Vector
from everwrite.server.commands.resp.resp cimport Reply
from everwrite.server.requests.connections.buffer_budget cimport BufferBudget, budget_account, budget_exceeded
from everwrite.server.requests.connections.client cimport Client
from everwrite.server.requests.connections.connection cimport (
    Connection, ConnectionList, Slot, Source, is_dead, list_push,
)
from everwrite.server.requests.connections.counts cimport count_round
from everwrite.server.requests.connections.key_samples cimport KeySamples
from everwrite.server.requests.connections.latency cimport Latency
from everwrite.server.requests.connections.reply_counts cimport ReplyCounts


cdef struct Traffic:
    uint64_t connections_received
    uint64_t connections_rejected
    uint64_t clients_evicted
    uint64_t bytes_sent


@cython.final
cdef class Connections:
    cdef dict clients_by_id
    cdef dict listeners_by_fd
    cdef list departed                  # subscribed or tracking clients that were reaped; `Events` takes them
    cdef int poller
    cdef Source wake
    cdef int wake_write
    cdef int spare                      # a descriptor to give up when there are no others, see accept
    cdef size_t clients_max
    cdef BufferBudget budget
    cdef object evicted                 # a deque of the latest `EvictedClient`s
    cdef int64_t search_ns              # monotonic; until then no client is found to evict
    cdef Connection* first
    cdef size_t connected
    cdef uint64_t newest_id
    cdef ConnectionList touched
    cdef ConnectionList ready
    cdef ConnectionList dead
    cdef ConnectionList handed          # connections whose command goes up to Python, in order
    cdef ConnectionList asking          # those whose commands wait for answers of other replicas
    cdef ConnectionList held            # those whose replies wait for acknowledgements, in order
    cdef ConnectionList served          # those without a socket that may have replies to hand out
    cdef size_t without_socket
    cdef size_t slots_waiting           # commands that other nodes run
    cdef Slot* spare_slots              # for reuse, linked by `next`: malloc is slow for hundreds at a time
    cdef size_t spare_slot_count
    cdef size_t returning               # clients that were answered after a wait, and have sent nothing since
    cdef Reply reply_writer
    cdef Vector retired                 # the retirement vector, by which sessions' tokens are shortened
    cdef Traffic traffic
    cdef Latency latencies
    cdef ReplyCounts reply_counts
    cdef KeySamples key_samples
    cdef size_t lingering
    cdef int pause                      # a Pausing
    cdef bint unpaused                  # a client has read enough for its forwarded commands to go on
    cdef bint draining
    cdef bint refuses_sentinel          # new connections to the sentinel port are closed at once
    cdef bint ticking                   # `tick` is at work; it must not be called from within
    cdef bint closed
    cdef int64_t now_ns                 # monotonic, of the round
    cdef int64_t recheck_ns             # monotonic time at which `recheck_full` is due; 0: never

    cdef inline void touch(self, Connection* c) noexcept nogil:
        """Put a connection on the round's list, and remember where its output of this round begins."""
        if not c.lists.touched and not is_dead(c):
            c.lists.touched = True
            count_round(c)
            list_push(&self.touched, c)

    cdef inline Connection* take_touched(self, size_t at) noexcept nogil:
        """An item of `touched`, which the caller is about to empty."""
        self.touched.items[at].lists.touched = False
        return self.touched.items[at]

    cdef inline Connection* take_ready(self, size_t at) noexcept nogil:
        """An item of `ready`, which the caller is about to remove."""
        self.ready.items[at].lists.ready = False
        return self.ready.items[at]

    cdef inline Connection* take_served(self) noexcept nogil:
        """Remove the last item of `served`."""
        self.served.size -= 1
        self.served.items[self.served.size].lists.served = False
        return self.served.items[self.served.size]

    cdef inline void account(self, Connection* c) noexcept nogil:
        budget_account(&self.budget, c)

    cdef inline bint has_room(self, const Connection* c) noexcept nogil:
        """Whether the buffers of a connection may grow; NULL: those of a new virtual connection.

        Closes clients that hold more, if need be.
        """
        return not budget_exceeded(&self.budget) or self._reclaim(c)

    # The writer of replies, set up for one of this connection.
    cdef Reply* begin_reply(self, Connection* c) noexcept nogil
    cdef void accept(self, Source* listener) noexcept nogil
    cdef void make_ready(self, Connection* c) noexcept nogil
    cdef void flush(self, Connection* c) noexcept nogil
    cdef void watch(self, Connection* c, int interest) noexcept nogil
    cdef void drop(self, Connection* c) noexcept nogil
    cdef void drop_idle(self) noexcept nogil
    # Watch the sockets of the clients whose input is full again, so that a round sees how long they have stalled.
    cdef void recheck_full(self) noexcept nogil
    cdef void append(self, Connection* c, bytes data)
    # Move the connection's pushes behind the replies in its output.
    cdef void append_pushes(self, Connection* c) noexcept nogil
    cdef Client client_of(self, Connection* c)
    cdef object reap(self)
    cdef void collect(self, Connection* c) noexcept nogil
    cdef bint make_room(self) noexcept nogil
    cdef void enlist(self, Connection* c) noexcept nogil
    cdef bint _reclaim(self, const Connection* c) noexcept nogil
    cdef void _admit(self, int descriptor, Source* listener) noexcept nogil
