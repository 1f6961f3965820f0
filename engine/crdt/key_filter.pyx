"""Sets of stored keys, and their algebra.

A key's *class* is its database number, the region tag of its instance (0 for a global key) and its longest listed
prefix. A filter has either all keys of a class or none.
"""

cimport cython
from libc.stdlib cimport calloc, free
from libc.string cimport memcmp

from everwrite.crdt.buckets cimport Buckets
from everwrite.crdt.databases cimport DATABASES, REGION_TAG_MASK, database_number, database_of, without_database
from everwrite.crdt.state cimport SPACE_USER
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport Slice, slice_of

import msgpack

__all__ = ["ALL_KEYS", "NO_KEYS", "OTHER_TAG", "KeyFilter"]

OTHER_TAG = -1
"""Stands for the instances of all regions that a filter does not list."""

cdef enum:
    RECORD_NAME_BYTES = 23


@cython.final
cdef class KeyFilter:
    """The keys of the classes for which `includes(number, tag, prefix)` is true.

    `prefixes` are as clients name keys, and `tags` are region tags. Supports `in`, `|`, `&`, `-`, `==` and `bool`.
    """

    def __cinit__(self, prefixes, tags, includes):
        self.prefixes, self.tags = tuple(sorted({b"", *prefixes})), tuple(sorted({OTHER_TAG, 0, *tags}))
        self.members = bytes([bool(includes(*each)) for each in self._all_classes()])
        self.member_at = self.members
        self.buckets = Buckets({prefix: at for at, prefix in enumerate(self.prefixes) if prefix})
        self.tag_at = <int*>calloc(len(self.tags), sizeof(int))
        if self.tag_at == NULL:
            raise MemoryError("out of memory for a key filter")
        for tag in self.tags:
            self.tag_at[self.tag_count] = tag
            self.tag_count += 1

    def __dealloc__(self):
        free(self.tag_at)

    cdef bint has(self, Slice key) noexcept nogil:
        cdef int database, row, owner = self.tag_count - 1
        while key.size >= RECORD_NAME_BYTES and key.data[0] == 0 and memcmp(key.data, b"\0ew.once\0", 9) == 0:
            key = slice_of(key.data + RECORD_NAME_BYTES, key.size - RECORD_NAME_BYTES)
        database = database_of(key)
        while owner and self.tag_at[owner] != database & REGION_TAG_MASK:
            owner -= 1
        key = without_database(key)
        # No prefix begins with a zero byte, and `Buckets` would take one for another database.
        row = self.buckets.level(key) if key.size and key.data[0] else 0
        return self.member_at[(row * self.tag_count + owner) * DATABASES + database_number(database)]

    cdef bint has_entry(self, Slice entry_key) noexcept nogil:
        return entry_key.data[0] == SPACE_USER and self.has(slice_of(entry_key.data + 1, entry_key.size - 1))

    def __contains__(self, bytes key not None):
        return self.has(bytes_slice(key))

    def __bool__(self):
        return 1 in self.members

    def __eq__(self, other):
        return isinstance(other, KeyFilter) and not (self - other or other - self)

    def __or__(self, KeyFilter other not None):
        return self._combine(other, lambda mine, theirs: mine or theirs)

    def __and__(self, KeyFilter other not None):
        return self._combine(other, lambda mine, theirs: mine and theirs)

    def __sub__(self, KeyFilter other not None):
        return self._combine(other, lambda mine, theirs: mine and not theirs)

    def _combine(self, other, operator):
        return KeyFilter(
            self.prefixes + other.prefixes, self.tags + other.tags,
            lambda *each: operator(self._has_class(*each), other._has_class(*each)),
        )

    def _has_class(self, int number, tag, bytes prefix):
        cdef int owner = self.tags.index(tag) if tag in self.tags else 0
        return self.member_at[(self.buckets.level(bytes_slice(prefix)) * self.tag_count + owner) * DATABASES + number]

    def _all_classes(self):
        return [(number, tag, prefix) for prefix in self.prefixes for tag in self.tags for number in range(DATABASES)]

    def classes(self):
        """Its classes, as (number, tag, prefix)."""
        return [each for each, member in zip(self._all_classes(), self.members, strict=True) if member]

    def encode(self):
        """Its stored form; no bytes if it is empty."""
        return msgpack.Packer().pack([self.prefixes, self.tags, self.members]) if self else b""


cdef KeyFilter decode_filter(bytes encoded):
    if not encoded:
        return None
    try:
        prefixes, tags, members = msgpack.unpackb(encoded)
        if len(members) != len({b"", *prefixes}) * len({OTHER_TAG, 0, *tags}) * DATABASES:
            raise ValueError("its size is wrong")
        rest = iter(members)
        return KeyFilter(prefixes, tags, lambda *_: next(rest))
    except (TypeError, ValueError, OverflowError, msgpack.UnpackException) as error:
        raise ValueError(f"malformed key filter: {error}") from None


ALL_KEYS = KeyFilter((), (), lambda *_: True)
NO_KEYS = KeyFilter((), (), lambda *_: False)
