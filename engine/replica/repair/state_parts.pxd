"""A key's state on its way to another store, in parts; docs/internals/formats/change.md has the bytes."""

from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Buffer


# Append the loaded key's state: OK or an error. 1 if it is large; then the caller makes `StateParts` instead.
cdef int encode_small_state(Keyspace keys, Buffer* into) noexcept nogil
# The `StateParts` of the key with this entry key, as it is now.
cdef object snapshot_parts(Keyspace keys, bytes key)
# The state of the key with this entry key as bytes, or with `in_parts` a large one as `StateParts`. With
# `skips_absent`, None for an absent key that cannot have been collected. It may be sent once the log is durable.
cdef object current_state(Keyspace keys, bytes key, bint in_parts, bint skips_absent)
