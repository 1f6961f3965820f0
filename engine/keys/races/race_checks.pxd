"""Finds the changes of other stores that contradict this store's assumptions (assumptions.pxd).

The test is that of timestamp ordering: a change that arrives after an assumption on its cell, but is older, was missed
by the command that made it. Of two racing commands, the store of the later one finds that. A pop and a SET NX name what
they replace, so both stores find theirs. A write that survives a removal is found by its own store, in either order.

All functions need `keys.assumptions`. Thread safety: needs the lock.
"""

from everwrite.crdt.change cimport Change, Part
from everwrite.crdt.clock cimport Dot
from everwrite.keys.keyspace cimport Keyspace

# After a delta has been joined into the loaded key. This store's own makes the assumptions of its command.
cdef void check_races(Keyspace keys, const Change* change) noexcept nogil
# Before the full state in `keys.theirs` is joined.
cdef void check_state_races(Keyspace keys) noexcept nogil
# For a change that writes a plain register, whose key need not be loaded.
cdef void check_plain_races(Keyspace keys, const Change* change) noexcept nogil
# Before another store's part is joined into the loaded element.
cdef void check_element_race(Keyspace keys, const Change* change, const Part* part) noexcept nogil
# Whether the loaded element no longer has the first write that a part removes.
cdef bint is_removed_here(Keyspace keys, const Part* part) noexcept nogil
# Before a change writes a value in place of `over`.
cdef void check_nx_race(Keyspace keys, Dot write, Dot over) noexcept nogil
