"""The frequent events of the replication machine; see data_path.pyx."""

cimport cython
from libc.stdint cimport uint64_t

from everwrite.server.replication.protocol.forwards cimport Forwards
from everwrite.server.replication.protocol.receiver cimport Receiver
from everwrite.server.replication.protocol.reply_log cimport ReplyLog
from everwrite.server.replication.protocol.sender cimport Sender
from everwrite.server.replication.protocol.session cimport Session
from everwrite.server.replication.replicator.batch_decoder cimport BatchDecoder

# The classes of effects.py, without a lookup for each use.
cdef object Resume, SendFrame, SetTimer


@cython.final
cdef class DataPath:
    cdef readonly ReplyLog replies      # None where the node has no leases
    cdef readonly object backlog        # the node's `Backlog`
    cdef public object pace             # a `BackgroundPace`; None: backlogs are sent at full speed
    cdef readonly list effects          # of the event under way; always the same list
    cdef readonly dict links
    cdef public dict committed          # the applied vector as of the last commit that has ended
    cdef public bint steady             # nothing but data has come since housekeeping found every part steady
    cdef public bint failed
    cdef public bint review_wanted      # the event under way has to end in a review
    cdef public double housekeeping_at
    cdef readonly uint64_t messages     # batches, acknowledgements and forwarded requests received

    cdef BatchDecoder decoder           # None: all batches are decoded where they are applied
    cdef bint log_may_grow              # False: the last `received` has left the store as it was

    cdef object _machine, _store, _origin, _region, _membership, _reporter
    cdef Forwards _forwards
    cdef list _handlers
    cdef tuple _senders, _receivers     # replaced, not changed: a link may end while they are walked
    cdef int _near_senders              # those to nodes of this region
    cdef uint64_t _past_backlog_bytes   # `Receiver.backlog_bytes` of the links that have ended
    cdef dict _peer_of
    cdef dict _decodings                # by link: the `Decoding` that its later messages wait for
    cdef dict _committing               # the applied vector as of the commit under way; None: there is none
    cdef double _timer_at
    # As housekeeping has left them.
    cdef object _rings, _reported
    cdef bint _watched, _waits, _recovered

    cpdef list received(self, double now, connection, data)
    cpdef list local_write(self, double now, awaited=*)
    cpdef list persisted(self, double now)
    cpdef list timer(self, double now)
    cpdef drain(self, double now, link)
    cpdef wake_senders(self, double now)
    cpdef flush(self, double now, Sender link)
    cpdef send(self, link, list frames)
    cpdef persist(self, bint needed)
    cpdef list take_effects(self, bint over=*)
    cdef bint _decodes_ahead(self, link, message) except -1
    cdef bint _handle_decoded(self, double now, Receiver link) except -1
    cdef bint _handle(self, double now, link, Session session, message) except -1
    cdef _acknowledge(self, double now, Sender link, ack)
    cdef list _finish(self, double now)
