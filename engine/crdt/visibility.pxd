"""The filter with which reads of keys and elements skip CRDT tombstones and expired keys.

Thread safety: serialised with the map that it filters.
"""

from libc.stdint cimport int64_t

from everwrite.crdt.kind_traits cimport TRAITS
from everwrite.crdt.state cimport Element, Head
from everwrite.crdt.ttl.field_tallies cimport FieldTallies
from everwrite.storage.dead_ranges cimport EntryFilter
from everwrite.storage.lsm cimport UNFILTERED


cdef class Visibility(EntryFilter):
    cdef Head head
    cdef Element element
    cdef FieldTallies tallies       # for expired fields, which `hides` cannot tell from one entry


cdef inline int64_t live_elements_view(int kind) noexcept nogil:
    """The `now_ms` of an iterator that wants only the live elements of a kind. Elements do not expire."""
    return 0 if TRAITS[kind].counters else UNFILTERED
