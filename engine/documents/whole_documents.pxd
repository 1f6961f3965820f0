"""Writing and reading a JSON document whole, in one pass and without the interpreter.

Both functions give what `operations.put` and `JsonView.value` give. For any input or state that is unusual or invalid
they change nothing and return WOULD_BLOCK, and the caller uses those.

Thread safety: needs the lock.
"""

from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Buffer, Slice


# Replace a key's document by a JSON text, as one change. OK, WOULD_BLOCK or an error.
cdef int op_document_set(Keyspace keys, Slice key, Slice text) noexcept nogil
# Append the compact text of a key's document. 1, 0 without the key, WOULD_BLOCK or an error.
cdef int op_document_get(Keyspace keys, Slice key, Buffer* text) noexcept nogil
