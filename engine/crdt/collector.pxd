"""The compaction filter that drops causally stable metadata."""

from everwrite.crdt.clock cimport Vector
from everwrite.crdt.horizons cimport Horizon
from everwrite.crdt.key_filter cimport KeyFilter
from everwrite.crdt.last_updates cimport ForgottenUpdates
from everwrite.crdt.partitions cimport LeafSet
from everwrite.crdt.placement cimport PlacementRule
from everwrite.crdt.state cimport Element, Head, Row
from everwrite.storage.block_cache cimport BlockCache
from everwrite.storage.compaction cimport CompactionFilter
from everwrite.storage.merge_iterator cimport Merge
from everwrite.util.coding cimport Buffer, Slice


# Remove the rows of writers that are long gone and that `horizon` covers. Compaction removes them too, but never from
# a key that is rewritten all the time.
cdef void drop_retired_rows(Head* head, const Vector* horizon) noexcept nogil
# The entry key of the head that an entry belongs to. OK or an error.
cdef int put_owner(Buffer* into, Slice entry) noexcept nogil


cdef class Collector(CompactionFilter):
    cdef Horizon horizons
    cdef Horizon all_holders            # by scope: store id -> its newest origin that is known to hold the horizon
    cdef const Vector* horizon          # these two, of the current key
    cdef const Vector* holders
    cdef LeafSet spared
    cdef KeyFilter unheld
    cdef PlacementRule placement
    cdef size_t resumed_age             # the inputs from this one on were written by collectors
    cdef Vector oldest                  # the `unsettled` of these
    cdef Vector unsettled               # the contexts beyond the horizon of keys whose elements have dead totals
    cdef Head head
    cdef Element element
    cdef Buffer prefix
    cdef Buffer pack                    # of `head`, once it is collected
    cdef Buffer settled_key             # entry key of the head that `settled` tells of
    cdef bint settled
    cdef ForgottenUpdates forgotten

    cdef int looks(self, const Merge* m, BlockCache cache) noexcept nogil
    cdef void _aim(self, Slice key) noexcept nogil
    cdef bint _is_oldest_settled(self) noexcept nogil
    cdef bint _is_spared(self, Slice key) noexcept nogil
    cdef bint _is_settled(self) noexcept nogil
    cdef size_t _drop_totals(self, Row* rows, size_t size) noexcept nogil
    cdef int _note_unsettled(self) noexcept nogil
    cdef int _look_at_head(self, Slice key, BlockCache cache) noexcept nogil
    cdef int _drop_kinds(self, Slice key, BlockCache cache) noexcept nogil
    cdef bint _drop_rows(self, Slice key) noexcept nogil
    cdef int _has_elements(self, Slice key, int kind, BlockCache cache) noexcept nogil
    cdef int _look_at_element(self, const Merge* m, BlockCache cache) noexcept nogil
    cdef int _find_settled(self, Slice key, BlockCache cache) noexcept nogil
