"""Commands on lists."""

from everwrite.replica.store cimport Store
from everwrite.server.commands.resp.dispatch cimport Call
from everwrite.util.coding cimport Slice

# For the blocking commands. True: a result or an error was replied. False: the lists are empty; nothing was replied.

# Pop from the first list that has items, and reply with its key and the item.
cdef bint pop_one_item(Store store, Call* call, const Slice* keys, size_t key_count, bint back) noexcept nogil
# LMPOP, with `numkeys` at that position of the arguments.
cdef bint pop_many_items(Store store, Call* call, size_t numkeys_at) noexcept nogil
# LMOVE from args[1] to args[2]. It needs an atomic group.
cdef bint move_item(Store store, Call* call, bint from_back, bint to_back) noexcept nogil

# Parse LEFT or RIGHT. False: the error was replied.
cdef bint side_argument(Call* call, size_t at, bint* back) noexcept nogil
