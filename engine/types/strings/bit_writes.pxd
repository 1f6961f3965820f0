"""Writes of single bits of a string, which merge across regions. keyspace.pxd has the conventions of `op_*` functions.

A bit write is an element of KIND_BITS, and the string shows its register with all of them applied in the order of their
dots. Writers *fold* stable ones into the register, which bounds their number. A bitmap with many is also queued, by a
write or a read, to be folded once it is idle.
"""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from everwrite.crdt.change cimport Patch
from everwrite.keys.keyspace cimport Keyspace
from everwrite.util.coding cimport Buffer, Slice


cdef enum:
    BIT_WRITE_BYTES_MAX = 1024      # a longer range is written to the register


# Load a string, and give its value without the bit writes: empty for a missing key. Otherwise as `op_get`.
cdef int op_bits_begin(Keyspace keys, Slice key, Slice* base) noexcept nogil
# Look at the next queued bitmaps, and fold those whose updates are all stable. Returns how many it has folded.
cdef int op_fold_idle(Keyspace keys) noexcept nogil

# The others work on the loaded key.
cdef bint takes_bit_writes(Keyspace keys) noexcept nogil
# Copy a range of the string that `op_bits_begin` has loaded. Beyond its end the bytes are zero.
cdef int read_bits(Keyspace keys, Slice base, uint64_t offset, size_t size, uint8_t* into) noexcept nogil
# A range within that string, without a copy if possible; otherwise it lies in `room`. OK or an error.
cdef int view_bits(
    Keyspace keys, Slice base, uint64_t offset, size_t size, Buffer* room, Slice* view
) noexcept nogil
cdef int64_t size_with_bits(Keyspace keys, Slice base) noexcept nogil  # of that string in bytes, or an error
# Write the bits of ascending, disjoint patches. `masks` selects them, with a byte for each of theirs; NULL: all.
cdef int op_write_bits(Keyspace keys, const Patch* patches, size_t count, const uint8_t* masks) noexcept nogil
# The whole string, even if it has expired or another type hides it: 1, 0 if there is none, or an error.
cdef int show_with_bits(Keyspace keys, Slice* value) noexcept nogil
# Fold all bit writes, so that the register alone holds the value. The key stays loaded.
cdef int op_fold_bits(Keyspace keys) noexcept nogil
# Write a value that extends the string. Unstable bit writes stay, because this write may lose to one without them.
cdef int op_extend_bits(Keyspace keys, Slice value) noexcept nogil
# Write a plain string again if another region may be evicting it, and unless it is 0 the expiry time, which that ends.
cdef int op_outlast_eviction(Keyspace keys, int64_t deadline) noexcept nogil
# The `DataType.footprint` of the bit writes, or an error.
cdef int64_t bit_write_bytes(Keyspace keys) noexcept nogil
