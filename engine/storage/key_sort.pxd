"""Sorting entries of a memory table by their keys, with as few looks at the entries as possible."""

from libc.stdint cimport uint64_t

from everwrite.storage.memtable cimport Entry


cdef struct Sortable:
    uint64_t head                      # eight bytes of the key, behind what all keys share
    Entry* entry


# The entries, of which there must be some, with distinct keys, in the order of these; the caller frees it. NULL: out of
# memory. *skip: how many bytes their keys share, behind which the heads were taken. `seed` must not be known to those
# who choose keys.
cdef Sortable* sort_entries(Entry** entries, size_t count, uint64_t seed, size_t* skip) noexcept nogil
