"""Enforces the limits on live data: chooses victims and evicts them, or finds that a pool is full.

A leader evicts from the partitions that it leads, down to their share of the limit. It pays its own *debt* at once:
the bytes that its writes have added above the limit. Any other excess comes from other regions or from a lower limit,
and every region sees it. If all of them evicted it, each with other victims, a healed partition could empty the cache.
So one region *trims*. Another one does so only if it has keys that the first cannot evict, and the excess is *overdue*.

Like a command, an eviction by a leader that is catching up needs a quorum read of its key: see `propose`.

A victim is seldom in memory. Its eviction is *put off* while the disk reads it, unless the debt has grown too large.

Thread safety: the node's main thread only.
"""

cimport cython
from libc.stdint cimport int64_t

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.memory_limits cimport MemoryLimits
from everwrite.server.requests.connections.connection cimport monotonic_ns
from everwrite.server.requests.eviction.key_table cimport KeySlot
from everwrite.server.requests.eviction.usage cimport POOLS, Candidate, Pool, Usage
from everwrite.server.requests.routing.call_frame cimport CallFrame
from everwrite.server.requests.routing.leaders cimport Leaders
from everwrite.server.requests.routing.levels cimport Levels
from everwrite.server.requests.routing.quorums cimport Quorums
from everwrite.util.coding cimport Buffer


@cython.final
cdef class Evictor(MemoryLimits):
    cdef Store store
    cdef Levels levels
    cdef Leaders leaders
    cdef Quorums quorums
    cdef Usage usage
    cdef CallFrame frame                # its `call.memory` is set while a pool is in use
    cdef readonly bint active           # a pool is in use
    cdef bint due                       # the next round has to call `prepare` and `evict`
    cdef bint expiry_due                # set once per poll, since a seek in the expiry index can be slow
    cdef bint trims, restricted
    cdef bint leads                     # the partitions in scope; else this node only holds them
    cdef int scope_size
    cdef int64_t settled_ms             # until then the scope may be a passing one, and does not divide the limit
    cdef readonly int64_t reviews       # counts the changes of the ring and the leaders
    cdef Pool* limited[POOLS]           # the pools that have a limit
    cdef int limited_count
    cdef Buffer victim                  # the stored key that was evicted last
    cdef bint victim_was_live           # else it had expired
    cdef int64_t retry_ns               # monotonic: when an eviction that was put off becomes due; 0: there is none
    cdef int64_t put_off_ns             # when it was first put off; 0: the last attempt has not missed

    cdef inline void resume(self) noexcept nogil:
        """Become `due` if it is time to retry."""
        if self.retry_ns and self.retry_ns <= monotonic_ns():
            self.retry_ns, self.due = 0, self.active

    # The following need the store's lock, and no atomic group may be open.

    cdef inline bint catch_up(self) noexcept nogil:
        """Count the changes since the last call. Returns whether there were any."""
        if not self.usage.changes.has_unread():
            return False
        self.usage.drain()
        return True

    # Catch up, and go on with the scan and the expired keys until the monotonic time `until_ns`. True: done.
    cdef bint prepare(self, int64_t until_ns) noexcept nogil
    # Evict one key into `victim`, for this node's debt or, with `trimming`, for any excess. False: none goes now.
    cdef bint evict(self, bint trimming) noexcept nogil

    # Follow a change of the ring or the leaders.
    cdef void review(self) noexcept nogil

    cdef bint _is_full(self, const Pool* pool) noexcept nogil
    cdef void _update_shares(self) noexcept nogil
    cdef bint _is_pinned(self, int number) noexcept nogil
    cdef void _watch_excess(self, Pool* pool) noexcept nogil
    cdef bint _has_exclusive_keys(self, const Pool* pool) noexcept nogil
    cdef bint _evict_from(self, Pool* pool) noexcept nogil
    cdef bint _may_put_off(self, const Pool* pool) noexcept nogil
    cdef void _put_off(self, Pool* pool, bint is_candidate) noexcept nogil
    cdef KeySlot* _choose(self, Pool* pool) noexcept nogil
    cdef KeySlot* _still_victim(self, Pool* pool, const Candidate* candidate) noexcept nogil
    cdef int _find_candidates(self, Pool* pool) noexcept nogil
    cdef KeySlot* _sample(self, Pool* pool) noexcept nogil
    cdef bint _may_evict(self, Pool* pool, const KeySlot* slot) noexcept nogil
    cdef bint _may_be_stale(self, const KeySlot* slot) noexcept nogil
