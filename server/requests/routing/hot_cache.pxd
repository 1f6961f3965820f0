"""Answers to reads of hot keys, in bounded memory: what is kept, what goes first, and what isn't true any more.

What goes first is decided by S3-FIFO (Yang, Zhang, Qiu, Yue and Vinayak, *FIFO queues are all you need for cache
eviction*, SOSP 2023): a new entry waits in a small queue, a tenth of the memory, and goes over to the main queue only
if it was used twice there, or is back soon after it went; so a scan passes through the small queue and leaves the rest.

An answer that was asked for before its key changed must not be kept after that: whoever asks takes a *lease*, and a
change ends the leases of its key (Nishtala et al., *Scaling Memcache at Facebook*, NSDI 2013).

Invariants: `bytes_used` is what all entries take, allocator included, and at most `bytes_free` of the beginning; each
entry is in one queue and one chain. Thread safety: none.
"""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t

from everwrite.server.requests.routing.quorums cimport MEMBERS_MAX
from everwrite.util.coding cimport Slice


cdef enum:
    QUEUE_SMALL = 0
    QUEUE_MAIN = 1


cdef struct Entry:
    # The request's bytes and the reply's follow.
    uint64_t key_hash
    uint64_t text_hash
    int64_t came_ns                 # monotonic
    Entry* chain
    Entry* newer                    # in the queue
    Entry* older
    uint32_t text_size
    uint32_t reply_size
    uint32_t era                    # of its member
    uint8_t member                  # that has answered
    uint8_t protocol
    uint8_t queue
    uint8_t uses                    # since it entered the queue, 3 at most


cdef struct Fifo:
    Entry* newest
    Entry* oldest
    size_t bytes
    size_t count


cdef struct CacheCounters:
    uint64_t hits
    uint64_t misses
    uint64_t insertions
    uint64_t evictions
    uint64_t invalidations          # entries that a change has ended
    uint64_t expirations
    uint64_t refused                # answers that weren't kept: their lease had ended, or they are too large
    uint64_t alone                  # given since nobody who knows better could be asked


@cython.final
cdef class HotCache:
    cdef readonly size_t bytes_max
    cdef readonly size_t bytes_used
    cdef size_t budget              # bytes for entries; the tables take the rest
    cdef int64_t ttl_ns
    cdef size_t mask                # of the numbers of chains, and of ghosts
    cdef Entry** chains
    cdef uint64_t* ghosts           # a fingerprint, and when it went: direct-mapped
    cdef uint32_t* leases           # by key, of several keys each
    cdef uint32_t ghost_time
    cdef uint32_t eras[MEMBERS_MAX]
    cdef Fifo queues[2]
    cdef CacheCounters counters

    # The entry of a request, or NULL; `members` are those whose answers count now, a bit mask. Counts a hit or a miss.
    cdef const Entry* find(
        self, uint64_t key_hash, Slice text, int protocol, uint64_t members, int64_t now_ns
    ) noexcept nogil
    # The same of whoever has answered, also if that doesn't count any more: for when nobody else can be asked.
    cdef const Entry* find_alone(self, uint64_t key_hash, Slice text, int protocol, int64_t now_ns) noexcept nogil
    cdef Slice reply_of(self, const Entry* entry) noexcept nogil
    # Never 0.
    cdef uint32_t lease(self, uint64_t key_hash) noexcept nogil
    # Keep what a member has answered to who holds a lease, unless that has ended. Whether it is kept.
    cdef bint put(
        self, uint64_t key_hash, Slice text, int protocol, Slice reply, int member, uint32_t lease, int64_t now_ns
    ) noexcept nogil
    # The key has changed.
    cdef void end(self, uint64_t key_hash) noexcept nogil
    # What a member has answered, or will answer to what it was asked by now, doesn't count any more.
    cdef void end_member(self, int member) noexcept nogil
    cdef void end_all(self) noexcept nogil

    cdef Entry* _entry_of(self, uint64_t key_hash, Slice text, int protocol) noexcept nogil
    cdef void _end_leases(self) noexcept nogil
    cdef void _push(self, Entry* entry, int queue) noexcept nogil
    cdef void _unlink(self, Entry* entry) noexcept nogil
    cdef void _drop(self, Entry* entry) noexcept nogil
    cdef void _make_room(self, size_t size) noexcept nogil
    cdef void _evict_small(self) noexcept nogil
    cdef void _evict_main(self) noexcept nogil
    cdef bint _was_here(self, uint64_t text_hash) noexcept nogil
