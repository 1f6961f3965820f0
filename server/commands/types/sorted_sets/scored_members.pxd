"""A list of members with scores that a command collects before it replies with them or stores them."""

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.util.coding cimport Buffer, Slice


cdef struct Scored:
    size_t offset              # of the member in `names`; it rises with each addition
    Slice member               # `data` is set by `scored_finish`
    double score
    double order               # for the command's own use


cdef struct ScoredList:
    Buffer items
    Buffer names
    size_t count


ctypedef int (*ScoredOrder)(const void* left, const void* right) noexcept nogil


cdef inline Scored* scored_at(const ScoredList* found, size_t index) noexcept nogil:
    return <Scored*>found.items.data + index


cdef void scored_init(ScoredList* found) noexcept nogil
cdef void scored_free(ScoredList* found) noexcept nogil
cdef int scored_add(ScoredList* found, Slice member, double score, double order) noexcept nogil  # a Status
# End the additions, and unless `compare` is NULL, sort.
cdef void scored_finish(ScoredList* found, ScoredOrder compare) noexcept nogil
# Replace a key by the members of a finished list, and reply with their number. Uses `call.scratch`.
cdef void scored_store(Store store, Call* call, Slice key, const ScoredList* found) noexcept nogil
