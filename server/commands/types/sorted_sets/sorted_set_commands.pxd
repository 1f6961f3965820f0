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
