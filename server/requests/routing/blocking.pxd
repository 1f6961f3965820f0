"""Blocked clients.

A blocking command alternates between *attempts* and *waits*. An attempt is the ordinary command on the ordinary path.
If it finds nothing, the client's node starts a wait at the node that runs the keys, which says when another attempt
is worthwhile. A wait changes nothing, so it can be cancelled, lost or moved to a new leader at any moment, and the
client's node alone decides on timeouts.

An attempt for another node that finds nothing is answered `-BLOCKS ticket timeout_ms retry`, with `retry` in
hexadecimal. The *ticket* is the time of the first attempt, and orders the waiters of a key. A waiter that would
consume something has the key's *turn* until its attempt arrives; the next one is woken after that. The attempt of
another region takes a round trip, so its turn is short, and a reservation keeps its element from other blocked clients.

The waiters of a queue have the same *condition*, so a write tries only the first: if that one would still block, the
key has nothing for the others. A stream has one queue per consumer group, and one per ID that XREAD waits behind.
Readers with CLAIM have one per idle time, which is also tried when the next pending entry reaches that time.
"""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t

from everwrite.keys.changes.change_cursor cimport ChangeCursor
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport COMMANDS_MAX, Command
from everwrite.server.commands.resp.resp cimport Parser, Reply
from everwrite.server.requests.connections.connection cimport Connection
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.routing.call_frame cimport CallFrame
from everwrite.server.requests.routing.levels cimport Levels
from everwrite.server.requests.routing.reservations cimport Reservations
from everwrite.server.requests.routing.routes cimport Routes
from everwrite.util.coding cimport Buffer, Slice

cdef enum:
    FILTER_SLOTS = 1 << 14


cdef struct WaitLink:
    # A waiter's place in the queue of one key. A queue is a ring of these, in the order of the waiters' ranks.
    WaitLink* previous
    WaitLink* next
    void* waiter                        # borrowed from `clients` or `served`; NULL in the link that the queue holds
    void* queue                         # borrowed from `queues`


# Until when a client's attempt waits for its home, at most `latest_ns`. After that the client is blocked.
cdef int64_t attempt_deadline(
    const Connection* c, const Command* command, const Parser* parsed, int64_t latest_ns
) noexcept nogil


@cython.final
cdef class Waiter:
    cdef Connection* connection         # of a client of this node; else `token` names another node's request
    cdef uint64_t token
    cdef bint relays                    # that request may be passed on
    cdef int region                     # as `ServedBatch.region`
    cdef bytes text                     # the command, in client form
    cdef list words                     # the same in stored form
    cdef list keys
    cdef WaitLink* links                # one for each key, while it waits here
    cdef size_t link_count
    cdef const Command* command
    cdef int database
    cdef int level
    cdef int64_t ticket                 # with `serial`, its rank
    cdef uint64_t serial
    cdef int place                      # the member that it waits at; 0: this node; negative: none
    cdef uint64_t number                # of its request to that member
    cdef bint placed                    # it has waited somewhere before
    cdef bint ended


@cython.final
cdef class WaitQueue:
    cdef bytes key
    cdef uint64_t key_hash
    cdef int kind                       # that the key must hold; 0: any, as XREADGROUP fails on the others
    cdef object condition               # of a stream: the group's name and CLAIM's time, or XREAD's IDs; else None
    cdef uint64_t turn_tag              # of the attempts that end its turn
    cdef WaitLink ring
    cdef bint in_turn
    cdef int polls                      # times in a row that its key was not in memory


@cython.final
cdef class Blocking:
    cdef Store store
    cdef Connections connections
    cdef Levels levels
    cdef Routes routes
    cdef Reservations reservations
    cdef CallFrame frame
    cdef object peers                   # see `Frontend`
    cdef uint8_t kinds[COMMANDS_MAX]
    cdef Parser parser
    cdef Buffer space
    cdef uint64_t serial
    # Waiters: of this node's clients by id, of other nodes by token, and those sent elsewhere by number.
    cdef dict clients
    cdef dict served
    cdef dict sent
    cdef dict unplaced                  # as an ordered set: those to be routed again at `retry_ns`
    cdef object outbox                  # calls to make outside the store's lock
    # Waits at this node.
    cdef dict queues                    # lists of WaitQueue, by the hash of their key
    cdef size_t queue_count
    cdef uint32_t filter[FILTER_SLOTS]  # the number of queues, by the low bits of that hash
    cdef Buffer signals                 # pairs: the hash of a key that was written, and its attempt's tag or 0
    cdef Buffer woken                   # pointers to the connections that `wake_ready` has unblocked
    cdef ChangeCursor changes           # None while nothing waits here
    cdef int64_t needed_ns              # when a queue last existed
    # Timers, on the monotonic clock.
    cdef list timeouts                  # a heap of (deadline, ticket, serial, waiter)
    cdef dict turns                     # by queue: when its turn ends, or when it is tried again
    cdef int64_t retry_ns
    cdef int64_t next_ns                # no timer is due before; 0: there is none

    # -- for the executor; the store may be locked

    # A client's blocking command is about to be attempted.
    cdef void begin(self, Connection* c, Slice text) noexcept nogil
    # The attempt of a client has found nothing. `ticket` 0: it ran at this node.
    cdef void block(self, Connection* c, int64_t ticket, int64_t timeout_ms, Slice retry) noexcept with gil
    # Write the reply to an attempt for another node that has found nothing.
    cdef void reply_blocks(self, Reply* reply, int64_t timeout_ms, Slice retry) noexcept nogil
    # Go on with the reply to an attempt in `c.captured`.
    cdef void resume(self, Connection* c) noexcept nogil
    # Add the keys of a write that has run to `signals`, as far as they may have waiters.
    cdef void note_write(self, const Command* command, const Parser* parsed) noexcept nogil
    cdef void wake_ready(self) noexcept with gil

    # -- for the frontend, between rounds

    # Read the key changes and fire the timers.
    cdef int poll(self) except -1
    # End the waits of closed connections, and tell other nodes.
    cdef int send(self) except -1
    cdef bint lags(self) noexcept

    cdef void _block_remotely(self, Connection* c) noexcept with gil
    cdef bint _block_without_home(self, Connection* c) noexcept with gil
    cdef Waiter _waiter(self, bytes text, int database, int64_t ticket)
    cdef int _target(self, Waiter waiter) except? -9
    cdef bint _may_lack_writes(self, Waiter waiter) except -1
    cdef int _place(self, Waiter waiter, bint fresh) except -1
    cdef int _enqueue(self, Waiter waiter, bint fresh) except -1
    cdef WaitQueue _queue_for(self, bytes key, int kind, condition)
    cdef int _withdraw(self, Waiter waiter) except -1
    cdef int _end(self, Waiter waiter) except -1
    cdef int _finish(self, Waiter waiter, bytes reply, str refused) except -1
    cdef bint _wake(self, Waiter waiter) except -1
    cdef int _serve_queue(self, WaitQueue queue) except -1
    cdef int _try_command(self, Waiter waiter, WaitQueue queue) except -1
    cdef int _serve_after(self, WaitQueue queue, int64_t delay_ns) except -1
    cdef int _read_changes(self) except -1
    cdef int _fire_timers(self, int64_t now) except -1
    cdef int _schedule(self, int64_t at_ns) except -1
    cdef int _retry_later(self, Waiter waiter) except -1
