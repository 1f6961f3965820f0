"""What commands announce: published messages and keyspace events, from their handlers until they may be delivered.

A handler stages messages. When the outermost command ends they are dropped if it was rolled back, and else wait
until its writes are acknowledged. Messages that wait keep their order, and so do those of one connection. Only those
that also wait for other regions, in a `MessageGate`, can be overtaken by other connections' messages.
"""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.keys.changes.change_cursor cimport ChangeCursor
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport COMMANDS_MAX, Call, Command
from everwrite.server.requests.connections.connection cimport Connection
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.routing.call_frame cimport CallFrame
from everwrite.server.requests.routing.held_replies cimport HeldReplies
from everwrite.util.coding cimport Buffer, Slice


@cython.final
cdef class Events:
    cdef Store store
    cdef Connections connections
    cdef HeldReplies replies
    cdef object listener
    cdef readonly list staged           # by the command that runs
    cdef bint has_staged
    cdef uint64_t settled               # counts the commands that have staged messages
    cdef object pending                 # a deque of _Pending
    cdef dict pending_by_client         # how many of them each connection has
    cdef list ready
    cdef bint requested                 # the listener has work besides `ready`
    cdef bint releasing
    cdef readonly uint64_t dropped
    # Observation of handlers:
    cdef CallFrame frame                # its `call` has the hooks
    cdef uint8_t watched[COMMANDS_MAX]
    cdef uint8_t sources[COMMANDS_MAX]  # bit n: the row only reads the keys of its specification n
    cdef Buffer existed                 # a byte for each key of the observed command
    cdef uint64_t timestamp_before
    cdef uint64_t misses_before
    # Reads of scripts:
    cdef uint8_t scripts[COMMANDS_MAX]  # the rows whose undeclared reads are reported
    cdef const Call* script             # the one of them that runs, or NULL
    cdef set undeclared                 # the keys that it has read
    cdef bint has_undeclared
    cdef bint lacks_undeclared          # one of them could not be kept
    cdef public bint watches_evictions  # they go to `listener.evicted`
    cdef public ChangeCursor changes    # that `listener.log_grew` reads for client tracking, or None
    # Expiry:
    cdef bint watches_expiry
    cdef ChangeCursor ttl_changes       # finds the TTLs that arrive behind `expiry_cursor`
    cdef readonly int64_t expired_until_ms      # all expiry times up to this one have been reported
    cdef Buffer expiry_cursor           # the first entry of the expiry index that has not been
    cdef int64_t replay_until_ms        # up to this expiry time, only keys of the partitions `replayed` are reported
    cdef object replayed                # a bit mask
    cdef Buffer preload_cursor          # the first whose key may not be in memory

    # The outermost command has ended. Its reply begins at `start`; `changed`: it wrote to the log.
    cdef void settle(self, Connection* c, const Call* call, int level, size_t start, bint changed) noexcept with gil
    # Whether committed changes have yet to be reported. No round may begin then: its replies would precede them.
    cdef bint lags(self) noexcept nogil
    # Deliver what need not wait any longer. Not within a round.
    cdef int release(self) except -1
    # Drop the waiting messages of tenures that have ended: their commands may be void, or run again elsewhere.
    cdef int depose(self) except -1
    # Answer a command that a subscribed RESP2 connection may not run, or runs differently. False: it is any other.
    cdef bint answer_subscriber(self, Connection* c, const Command* command) noexcept nogil
    # A connection with tracking has run or forwarded these commands.
    cdef void track(self, Connection* c, Slice commands) noexcept with gil
    # Its blocking command was `retried`, or has got the reply to an attempt.
    cdef void track_blocked(self, Connection* c, bint retried) noexcept with gil
    # Report the keys that have expired since the last call; the store is locked.
    cdef void report_expired(self) noexcept nogil
    # The store's last write has evicted this key.
    cdef void tell_evicted(self, Slice key) noexcept with gil
    # Around a handler, as `Call.prepare` and `Call.observe`.
    cdef void before_command(self, Call* call) noexcept nogil
    cdef void after_command(self, Call* call, size_t start, bint changed) noexcept nogil

    cdef bint _exists(self, Slice key) noexcept nogil
    cdef bint _leads(self, Slice key) noexcept nogil
    cdef bint _is_replayed(self, Slice key) noexcept with gil
    cdef void _tell_command(self, Call* call, size_t start) noexcept with gil
    cdef void _after_script_command(self, const Call* call, size_t start) noexcept nogil
    cdef void _note_undeclared(self, Slice key) noexcept with gil
    cdef bint _tell_undeclared(self, const Call* script) noexcept with gil
    cdef bint _preload_expiring(self) noexcept nogil
    cdef void _report_late_ttls(self) noexcept nogil
    cdef void _tell_expired(self, Slice key) noexcept with gil
    cdef int _enqueue(self, list messages, uint64_t client, uint64_t timestamp, int level, set partitions,
                      bint changed) except -1
    cdef int _take_pending(self) except -1
