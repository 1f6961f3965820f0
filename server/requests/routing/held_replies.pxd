"""Replies that wait until the writes that they tell of are durable: here, and on as many replicas as the level needs.

Invariant: a connection is in `Connections.held` while `c.held.active`.
"""

cimport cython
from libc.stdint cimport int64_t, uint64_t

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Command
from everwrite.server.replication.replicator.syncer cimport Syncer
from everwrite.server.requests.connections.connection cimport Connection, Lack, Source
from everwrite.server.requests.connections.connections cimport Connections
from everwrite.server.requests.routing.leaders cimport Leaders
from everwrite.server.requests.routing.levels cimport Levels
from everwrite.server.requests.routing.quorums cimport Quorums
from everwrite.util.coding cimport Slice


cdef enum Failure:
    FAILURE_NONE = 0
    FAILURE_TIMEOUT = 1
    FAILURE_DEPOSED = 2         # the tenure in which the command ran has ended
    FAILURE_COMMIT = 3


cdef struct Span:
    # A reply that waits. A command has one for each partition that it touched.
    size_t start                # in the connection's output
    size_t end
    size_t text                 # where its command begins in `HeldOutput.repeatable`, unless it has `changed` anything
    uint64_t timestamp          # the newest of this node's writes that it tells of
    int64_t all_until_ns        # monotonic; until then it also waits for every live member. 0: it does not
    int partition
    int level
    bint leased                 # it ran at the leader
    bint writes
    bint changed
    bint in_session             # it is a write of a session
    int failure
    Lack lack                   # of a failure


@cython.final
cdef class HeldReplies:
    cdef Store store
    cdef Connections connections
    cdef Levels levels
    cdef int64_t strict_until_ns        # until then no stall defers a timeout
    cdef Quorums quorums
    cdef Leaders leaders
    cdef Syncer syncer                  # None unless the durability is `always`: then rounds commit inline
    cdef Source source                  # of the syncer, for the poller
    cdef uint64_t synced                # this node's writes up to this timestamp need no further commit
    cdef uint64_t sync_wanted           # the newest timestamp for which one was requested
    cdef bint wants_sync                # this round has to request one
    cdef bint store_failed
    cdef uint64_t replies_held
    cdef uint64_t read_timeouts
    cdef uint64_t write_timeouts
    cdef uint64_t commit_failures       # replies replaced by an error

    # Note what the reply from `start` on has to wait for; the store is locked. `text`: the command, which the
    # connection's parser holds. `level`: 0 if no other replica takes part. `changed`: it wrote to the log.
    cdef void note(
        self, Connection* c, const Command* command, Slice text, size_t start, int level, bint changed
    ) noexcept nogil
    # At the end of a round: hold the connection if any of its replies has to wait.
    cdef void hold(self, Connection* c) noexcept nogil
    # Forget what its replies wait for.
    cdef void let_go(self, Connection* c) noexcept nogil
    # Whether a reply that begins before the offset `end` of its output still has to wait. Only the spans from `span[0]`
    # on count, which moves behind these replies. `live`: the lease has not expired.
    cdef bint holds_before(self, const Connection* c, size_t end, bint live, size_t* span) noexcept nogil
    # Send the replies that need not wait any longer.
    cdef void release(self) noexcept nogil
    # Take the result of the syncer's last commit; `release` has to follow.
    cdef void take_sync(self) noexcept nogil
    cdef void commit_failed(self) noexcept nogil
    # Fail the replies whose tenure has ended, or whose deadline has come; `release` has to follow.
    cdef void depose(self) noexcept nogil
    cdef void expire(self, int64_t now) noexcept nogil
    # Defer no timeout for a while. Call it before a change that may make a replica fill, which counts on the timeout.
    cdef void end_grace(self) noexcept nogil

    cdef uint64_t _newest_write(self, Slice key) noexcept nogil
    cdef bint _is_durable(self, const Span* span) noexcept nogil
    cdef bint _is_due(self, const Span* span, bint live) noexcept nogil
    cdef bint _waits(self, Connection* c, bint live) noexcept nogil
    cdef bint _learn(self, Connection* c) noexcept nogil
    cdef void _fail(self, Span* span, int failure) noexcept nogil
    cdef bint _rewind(self, Connection* c) noexcept nogil
    cdef bint _replace_failed(self, Connection* c) noexcept nogil
    cdef int _put_failure(self, Connection* c, const Span* span) noexcept nogil
