"""Marking partitions as filled or unfilled, and dropping the keys of those that a store no longer holds."""

from everwrite.crdt.partitions cimport PartitionSet
from everwrite.keys.keyspace cimport Keyspace
from everwrite.replica.commit cimport Committer


cdef class Purger:
    cdef Keyspace keys
    cdef Committer committer
    # Of each leaf that is being purged: whether it was looked through.
    cdef dict purging
    # What was found in some of them and is yet to be taken out, and these leaves.
    cdef list purge_keys
    cdef dict purge_leaves
    # Displaced keys are found by a scan of `purge_leaves` in key order: the key at which it resumes (None: no scan is
    # in progress), and where it will resume once `purge_keys` are gone.
    cdef bytes scan_at
    cdef bytes scan_next

    cdef int mark(self, int what, PartitionSet partitions) except -1            # `what`: a Holding
    cdef object purge(self, bytes partitions, int bits, size_t keys_max)        # as `Store.purge`
