"""Checkpoints: the state of a keyspace at a log position, stored in the manifest with the tables."""

from everwrite.crdt.horizons cimport Horizon
from everwrite.keys.keyspace cimport Keyspace


cdef enum:
    INDEX_EVERY = 1 << 20        # bytes of log between two entries of the position index


cdef object encode_checkpoint(Keyspace keys, position, resyncs=*)       # needs the lock
cdef object flushed_checkpoint(Keyspace keys)                           # that of the tables, decoded; None: none yet
cdef int restore_checkpoint(Keyspace keys, dict checkpoint) except -1   # needs the open log
cdef Horizon current_holders(Keyspace keys)                             # as `Collector` takes them; needs the lock
cdef object flushed_position(Keyspace keys)                             # where recovery starts in the log
