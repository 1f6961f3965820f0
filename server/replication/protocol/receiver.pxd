"""The side of a connection that applies a peer's log; see receiver.pyx."""

cimport cython
from libc.stdint cimport uint64_t

from everwrite.server.replication.protocol.failure_detector cimport FailureDetector
from everwrite.server.replication.protocol.session cimport Session


@cython.final
cdef class Receiver:
    cdef readonly Session session
    cdef readonly FailureDetector failure
    cdef readonly uint64_t applied_sequence, acked_sequence, batches, changes, pulls, resyncs, relays, relays_missed
    cdef readonly uint64_t backlog_bytes  # that old batches and resyncs have added to the log
    cdef readonly double settle_at
    cdef object _loading, _loaded       # the batch that has waited for disk reads, and its `DecodedBatch`
    cdef public bint complete, relayed
    cdef public bint throttled          # batches are not acknowledged, so the sender stops at its window
    cdef public bint paused             # likewise, while another resync has its turn
    cdef public bint replaying          # its log has the records of another region's resync, which is advancing
    cdef object apply_states            # if not None, it applies the batches of states, claims and records
    cdef public bint takes_prerequisites  # a pull may be answered with the state from before the update
    cdef object on_blocked              # called with the link when it begins to wait for its `dependency`
    cdef public object awaits_indexes   # None, or a function that tells whether batches have to wait for search
    cdef public object route, waived
    cdef public object lookahead        # None, or the `Lookahead` that keeps pulled states from showing too early
    cdef readonly object dependency
    cdef readonly object newest         # the end of the sender's own log, as of its last heartbeat
    cdef readonly object settings, wanted, arriving, delay_ms, level

    cdef uint64_t _acked_relays, _committing_sequence, _committing_relays, _pending, _superseded
    cdef uint64_t _states, _state_bytes     # that pulls have brought since the last look at the backlog
    cdef bint _committing, _progressed, _divides, _followed
    cdef bint _interleaved              # states have come between the log's batches, and their `Resync` has not
    cdef dict _told
    cdef object _store, _horizon, _held, _held_bytes, _paused, _need, _asked, _behind
    cdef object _wants, _wants_confirmed, _reroutes, _joining

    cpdef list handle(self, message)
    cdef bint has_held(self) except -1
    cdef bint begin_commit(self) noexcept
    cdef acknowledge(self, dict committed)
    cpdef remind(self, committed)
    cdef bint _settles(self) noexcept
    cdef dict _news(self, dict committed)
    cdef list _take_batch(self, batch)
    cdef list _apply(self, batch)
    cdef _count(self, batch)
