"""What a change has done to a JSON document, for the feed. Like feed/page.pxd, it ignores the clock.

An edit is reported as the current value at a JSON Pointer of member names. The pointer ends at the first array,
because an index may have shifted since. It also ends at an object that only a trace keeps, which the edit may have
brought back. So the last change that alters a value also restates it.

Thread safety: needs the store's lock and the GIL.
"""

from libc.stdint cimport int64_t

from everwrite.crdt.change cimport Change
from everwrite.keys.keyspace cimport Keyspace


# The text of the loaded document; None if it has more than `bytes_max`.
cdef bytes document_text(Keyspace keys, int64_t bytes_max)
# The texts of the loaded document's edited values by pointer, with None for a removed one. None: it is the root.
cdef dict json_edited_values(Keyspace keys, const Change* change)
