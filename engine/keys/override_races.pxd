"""Notes a key's content before the override of a lost write can undo writes that it has not seen.

Such an override begins with a *notice*: a PART_SEEN with the change's own dot, and then the key's whole context.
"""

from everwrite.crdt.change cimport Change, Part
from everwrite.keys.keyspace cimport Keyspace


# Call them before joining a PART_SEEN, or the state in `keys.theirs`, into the loaded key. OK or an error.
cdef int check_override_notice(Keyspace keys, const Change* change, const Part* part) noexcept nogil
cdef int check_overridden_state(Keyspace keys) noexcept nogil
