"""The side of a connection that streams this node's log; see sender.pyx."""

cimport cython
from libc.stdint cimport int64_t, uint64_t

from everwrite.server.replication.protocol.reply_log cimport ReplyLog
from everwrite.server.replication.protocol.session cimport Session


cdef struct Limits:
    # The `ReplicationSettings` that are read for each batch.
    double flush_interval
    double flush_delay
    double ack_wait
    double relaxed_interval
    double position_interval
    int64_t flush_changes
    int64_t relaxed_changes
    int64_t batch_changes_max
    int64_t batch_bytes_max
    int64_t log_batch_bytes
    int64_t raw_batch_bytes
    int64_t window_bytes
    double link_bytes_per_second


@cython.final
cdef class Sender:
    cdef readonly Session session
    cdef readonly double flush_at
    cdef public int64_t unacked_bytes
    cdef readonly int64_t unacked_changes, batches, changes, batch_bytes, body_bytes
    cdef readonly int64_t resyncs, pulls_served, asks_served
    cdef public double shared_until
    cdef readonly dict acked
    cdef readonly object settings, wanted, route, stalls
    cdef object near_node               # the peer's name if it is of this region; set by `DataPath`
    cdef readonly object throttle       # paces a backlog, unless None; set by `DataPath`

    # What the stream may carry. `greeted` requires them, and nothing is streamed before it.
    cdef object screen                  # filters each batch; None without residency rules
    cdef object withheld                # the KeyFilter of the keys that it removes, or None
    cdef object gate                    # a `CommitGate`; None where the node has no leases
    cdef readonly object committed_states   # a `CommittedStates`; None unless the peer is of this region
    cdef ReplyLog replies               # None unless the peer is of this region
    cdef public bint committed_only     # uncommitted writes do not go to the peer
    cdef uint64_t _replies_sent
    cdef Limits _limits
    cdef list _unacked, _half_answered
    cdef uint64_t _sequence, _acked_sequence
    cdef int64_t _batch_bytes, _counted, _resync_keys
    cdef double _acked_at, _ack_seconds, _flushed_at, _weigh_at, _paced_until, _relaxed_until, _relaxed_seconds
    cdef double _waiting_since          # infinite: nothing waits
    cdef double _throttled_until
    cdef bint _awaited, _relayed, _eager, _rerouted, _log_may_do
    cdef object _store, _stream, _streamed, _selection, _backlog, _relay_stalls, _unconfirmed, _reroutes
    cdef object _resync, _interleaved   # an `OutgoingResync` in place of the log, or beside it; never both
    cdef object _transfers, _pulls, _asks
    cdef readonly double parts_at       # when `next_parts` is due

    cdef inline bint has_held(self) noexcept:
        """Whether `next_held` has something to answer."""
        return len(self._half_answered) > 0

    cdef void hurry(self) noexcept
    cdef void relax(self, double now, int links) noexcept
    cdef bint write_noticed(self, double now) except -1
    cdef list flush(self, double now)
    cdef list _flush_one(self, double now)
    cdef list _flush_backlog(self, double now)
    cdef list _flush_step(self, double now, int64_t batch_bytes, int64_t log_bytes)
    cdef list acknowledge(self, double now, ack)
    cdef bint _overwritten(self, double now) except -1
    cdef bytes _batch(self, double now, data, int64_t changes, last_timestamp)
