"""A horizon: one version vector for all keys, and higher ones for *scopes*, the key sets that fewer members hold."""

cimport cython
from cpython.object cimport PyObject
from libc.stdlib cimport calloc, free

from everwrite.crdt.clock cimport Vector, vector_dict, vector_free, vector_load
from everwrite.crdt.key_filter cimport KeyFilter, decode_filter
from everwrite.crdt.state cimport SPACE_USER
from everwrite.util.arguments cimport bytes_slice
from everwrite.util.coding cimport Slice, slice_of

import struct
from functools import lru_cache

import msgpack

from everwrite.crdt.clock import merge

__all__ = ["Horizon", "as_horizon", "decode_horizon", "is_within"]

_DOT = struct.Struct("<QQ")
_SCOPES_FOLLOW = bytes(_DOT.size)


@cython.final
cdef class Horizon:
    """The stable updates: a `common` vector, and in `scopes` one for each encoded, disjoint key filter.

    Supports `==`, `bool`, and `|`: the maximum for each key. Raises ValueError for a malformed filter or vector.
    """

    def __cinit__(self, common=None, scopes=None):
        vector_load(&self.base, common or {})
        self.scopes = {name: merge(vector) for name, vector in (scopes or {}).items()}
        self.filters = [_scope_filter(name) for name in self.scopes]
        vector_load(&self.top, merge(common or {}, *self.scopes.values()))
        self.scope_at = <HorizonScope*>calloc(len(self.scopes) + 1, sizeof(HorizonScope))
        if self.scope_at == NULL:
            raise MemoryError("out of memory for a horizon")
        for keys, vector in zip(self.filters, self.scopes.values()):
            self.scope_count += 1
            self.scope_at[self.scope_count - 1].keys = <PyObject*>keys
            vector_load(&self.scope_at[self.scope_count - 1].vector, vector)

    def __dealloc__(self):
        cdef size_t i
        for i in range(self.scope_count):
            vector_free(&self.scope_at[i].vector)
        free(self.scope_at)
        vector_free(&self.base)
        vector_free(&self.top)

    cdef const Vector* of_key(self, Slice key) noexcept nogil:
        cdef size_t i
        for i in range(self.scope_count):
            if (<KeyFilter>self.scope_at[i].keys).has(key):
                return &self.scope_at[i].vector
        return &self.base

    cdef const Vector* of_entry(self, Slice entry_key) noexcept nogil:
        if self.scope_count == 0 or entry_key.data[0] != SPACE_USER:
            return &self.base
        return self.of_key(slice_of(entry_key.data + 1, entry_key.size - 1))

    @property
    def common(self):
        """The vector of the keys in no scope."""
        return vector_dict(&self.base)

    @property
    def highest(self):
        """The maximum of all its vectors."""
        return vector_dict(&self.top)

    def scope_items(self):
        """The `KeyFilter` and the vector of each scope."""
        return list(zip(self.filters, self.scopes.values()))

    def of(self, bytes key not None):
        """The vector of a stored key."""
        return vector_dict(self.of_key(bytes_slice(key)))

    def __bool__(self):
        return self.top.size != 0

    def __eq__(self, other):
        return isinstance(other, Horizon) and (self.common, self.scopes) == (other.common, other.scopes)

    def __repr__(self):
        return f"Horizon({self.common}, {self.scopes})"

    def __or__(self, Horizon other not None):
        common, scopes = merge(self.common, other.common), dict(self.scopes)
        for added, vector in other.scopes.items():
            for name in [added] if added in scopes else list(scopes):
                rest, both, added = _split_scopes(name, added)
                held = scopes.pop(name)
                scopes[rest], scopes[both] = held, merge(held, vector)
            scopes[added] = vector
            scopes.pop(b"", None)
        scopes = {name: merge(common, vector) for name, vector in scopes.items()}
        return Horizon(common, {name: vector for name, vector in scopes.items() if vector != common})

    def map(self, function):
        """The horizon with `function(vector)` in place of each vector."""
        return Horizon(function(self.common), {name: function(vector) for name, vector in self.scopes.items()})

    def without(self, KeyFilter keys):
        """The horizon without the scopes that lie within `keys`, which may be None."""
        if not (self.scopes and keys):
            return self
        outer = keys.encode()
        return Horizon(self.common, {name: each for name, each in self.scopes.items() if not is_within(name, outer)})

    def encode(self):
        """The common dots by origin. Scopes follow a dot of zeros, as a msgpack map."""
        dots = b"".join([_DOT.pack(*dot) for dot in sorted(self.common.items())])
        return dots + _SCOPES_FOLLOW + msgpack.Packer().pack(self.scopes) if self.scopes else dots


def decode_horizon(bytes encoded not None):
    """The inverse of `Horizon.encode`. Raises ValueError."""
    common, scopes = {}, None
    try:
        for at in range(0, len(encoded), _DOT.size):
            if encoded.startswith(_SCOPES_FOLLOW, at):
                scopes = msgpack.unpackb(encoded[at + _DOT.size :], strict_map_key=False)
                break
            origin, timestamp = _DOT.unpack_from(encoded, at)
            if origin in common or not timestamp:
                raise ValueError("an origin is repeated or has no timestamp")
            common[origin] = timestamp
        return Horizon(common, scopes)
    except (AttributeError, TypeError, ValueError, struct.error, msgpack.UnpackException) as error:
        raise ValueError(f"malformed horizon: {error}") from None


def as_horizon(horizon):
    """A `Horizon` as it is, or that of a version vector."""
    return horizon if isinstance(horizon, Horizon) else Horizon(horizon)


def is_within(bytes inner not None, bytes outer not None):
    """Whether all keys of one encoded filter, which is not empty, are in another."""
    return not _split_scopes(inner, outer)[0]


@lru_cache(maxsize=256)
def _scope_filter(bytes encoded not None):
    if not (keys := decode_filter(encoded)):
        raise ValueError("a scope has no keys")
    return keys


@lru_cache(maxsize=1024)
def _split_scopes(bytes first, bytes second):
    """The encoded filters of the keys only in `first`, in both, and only in `second`. Whole ones keep their bytes."""
    if not second or not (both := _scope_filter(first) & _scope_filter(second)):
        return first, b"", second
    rest, added = (_scope_filter(first) - both).encode(), (_scope_filter(second) - both).encode()
    return rest, first if not rest else both.encode() if added else second, added
