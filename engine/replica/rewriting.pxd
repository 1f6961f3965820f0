"""The content of a key: its value and TTLs without their history, read from one key and written anew to another.

COPY, backups, takeovers, the conflict journal and `everwrite lane` all rewrite keys with these functions. No type
needs code here. keyspace.pxd has the conventions of `op_*` functions.

A write is several changes, so the caller needs an atomic group and rolls it back on an error.
"""

from libc.stdint cimport int64_t

from everwrite.replica.store cimport Store
from everwrite.util.coding cimport Buffer, Slice


cdef struct Content:
    int kind
    # As `elements.put_written` puts them; the writes of one element are adjacent. A `whole` kind has the pairs
    # of its `read_whole`.
    Buffer elements
    Buffer field_expiries      # of a map: empty, or eight bytes of Unix ms (0: no TTL) for each element
    int64_t expiry_ms          # 0: no TTL


cdef void content_init(Content* content) noexcept nogil
cdef void content_free(Content* content) noexcept nogil

# Read the key into an empty `content`: its kind, 0 if it does not exist, or an error. With `siblings`, a string that
# has siblings is read as a multi-value register of all of them, whatever the bucket's policy.
cdef int op_read_content(Store store, Slice key, bint siblings, Content* content) noexcept nogil
# Make the key show `content.kind`, and add the elements that it lacks. Other elements of that kind stay, and so does
# the TTL unless `content` has one. 1; 0 if neither has an element; ERR_DECODE for an element that the kind cannot have.
cdef int op_add_content(Store store, Slice key, Content* content) noexcept nogil
# Write `content` to a key that has no live element. The caller vouches for its elements: they are valid and distinct.
cdef int op_create(Store store, Slice key, Content* content) noexcept nogil
# Replace `target`, another key than `source`, by the content of `source`. 1, or 0 if there is no source.
cdef int op_copy(Store store, Slice source, Slice target) noexcept nogil
