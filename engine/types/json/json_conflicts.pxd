"""Finds the writes of a JSON document that have lost to concurrent ones, and notes them for the journal.

A loser is found element by element, but noted once its change has been joined: only then is its subtree complete.
Thread safety: needs the lock.
"""

from everwrite.crdt.change cimport Change
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Buffer


# After `their_element` was joined into `element`: remember the writes that this has made losers.
cdef int mark_json_losers(Keyspace keys) noexcept nogil
# Note and forget them. A loser below another loser of the same update is part of that one's note.
cdef int note_json_losers(Keyspace keys, const Change* change) noexcept with gil
# Append the location and text of each value that a joined delta has written or incremented. 1, 0 if that is more
# than CONTENT_BYTES_MAX, or an error.
cdef int put_json_edits(Keyspace keys, const Change* change, Buffer* into) noexcept with gil
