"""Native handlers of the sorted-set commands. Unions and intersections are in sorted_set_algebra.pyx."""

from everwrite.keys.keyspace cimport Keyspace
from everwrite.types.sorted_sets.sorted_sets cimport Selection
from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.util.coding cimport Slice


cdef enum AddOption:
    # Beside the engine's SortedSetFlag.
    ADD_COUNT_CHANGED = 16
    ADD_INCREMENT = 32


# Make room for members and scores in `call.scratch`. False: the error was replied.
cdef bint reserve_selection(Call* call, size_t count, Selection* given) noexcept nogil
# Add those of `reserve_selection` to the call's first key, and reply as ZADD.
cdef void add_selection(Keyspace keys, Call* call, const Selection* given, int options) noexcept nogil
# Replace a key by distinct members, and reply with their number. The command must be atomic.
cdef void store_selection(Store store, Call* call, Slice key, const Selection* found) noexcept nogil

# Pops from the first non-empty key, shared with the blocking commands. True: a result or an error was replied.
# False: all keys are empty and nothing was replied.
# Replies [key, member, score].
cdef bint pop_one_member(Store store, Call* call, const Slice* keys, size_t key_count, bint greatest) noexcept nogil
# Parses `numkeys key... MIN|MAX [COUNT count]` from args[numkeys_at]. Replies [key, [[member, score]...]].
cdef bint pop_many_members(Store store, Call* call, size_t numkeys_at) noexcept nogil

cdef void run_zadd(Store store, Call* call) noexcept nogil
cdef void run_zincrby(Store store, Call* call) noexcept nogil
cdef void run_zrem(Store store, Call* call) noexcept nogil
cdef void run_zcard(Store store, Call* call) noexcept nogil
cdef void run_zscore(Store store, Call* call) noexcept nogil
cdef void run_zmscore(Store store, Call* call) noexcept nogil
cdef void run_zrank(Store store, Call* call) noexcept nogil
cdef void run_zrevrank(Store store, Call* call) noexcept nogil
cdef void run_zcount(Store store, Call* call) noexcept nogil
cdef void run_zlexcount(Store store, Call* call) noexcept nogil
cdef void run_zrange(Store store, Call* call) noexcept nogil
cdef void run_zrevrange(Store store, Call* call) noexcept nogil
cdef void run_zrangebyscore(Store store, Call* call) noexcept nogil
cdef void run_zrevrangebyscore(Store store, Call* call) noexcept nogil
cdef void run_zrangebylex(Store store, Call* call) noexcept nogil
cdef void run_zrevrangebylex(Store store, Call* call) noexcept nogil
cdef void run_zrangestore(Store store, Call* call) noexcept nogil
cdef void run_zremrangebyrank(Store store, Call* call) noexcept nogil
cdef void run_zremrangebyscore(Store store, Call* call) noexcept nogil
cdef void run_zremrangebylex(Store store, Call* call) noexcept nogil
cdef void run_zpopmin(Store store, Call* call) noexcept nogil
cdef void run_zpopmax(Store store, Call* call) noexcept nogil
cdef void run_zmpop(Store store, Call* call) noexcept nogil
cdef void run_zrandmember(Store store, Call* call) noexcept nogil
cdef void run_zscan(Store store, Call* call) noexcept nogil
