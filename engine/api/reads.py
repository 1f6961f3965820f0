"""The methods that a database and its snapshots share, beside those of the native mapping."""

from __future__ import annotations

from collections.abc import ItemsView, Iterator, KeysView, Mapping, ValuesView
from typing import Any, NoReturn

from everwrite.api.generated_views import Views
from everwrite.api.views import PagedItems, PagedValues
from everwrite.bindings import access, explain, siblings
from everwrite.bindings.access import as_bytes
from everwrite.crdt.version_vector import VersionVector

__all__ = ["Reads"]


class _Keys(KeysView[bytes]):
    """The keys, without a generator between the store and the caller."""

    _mapping: Reads

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._mapping)


class Reads(Views, Mapping[bytes, bytes]):
    """A mixin for a store, or for a `ReadHandle`."""

    def __hash__(self) -> int:
        return id(self)

    def __eq__(self, other: object) -> bool:
        return self is other

    def __reduce__(self) -> NoReturn:
        raise TypeError("a store can't be copied or pickled: open its directory where it is needed, or take a backup")

    def keys(self) -> KeysView[bytes]:
        """A view of the keys of registers and counters, in byte order."""
        return _Keys(self)

    def items(self) -> ItemsView[bytes, bytes]:
        """A view of registers and counters with their keys, in byte order of the keys."""
        return PagedItems(self, self._store.scan)

    def values(self) -> ValuesView[bytes]:
        """A view of the values of registers and counters, in byte order of the keys."""
        return PagedValues(self, lambda: self._store.scan(keys=False))

    def kind(self, key: bytes) -> str:
        """What `key` holds: "none", "string", "set", "map", or another of `kinds.KIND_NAMES`."""
        return access.kind(self._store, as_bytes(key))

    def key_count(self) -> int:
        """How many keys of all types exist (keys past their deadline count until they are removed)."""
        return access.key_count(self._store)

    def why(self, key: bytes) -> dict[str, Any]:
        """What `key` shows and by which rule: see `explain.why`."""
        return explain.why(self._store, as_bytes(key))

    def siblings(self, key: bytes) -> siblings.Siblings:
        """All values of a key that were written concurrently, and the context to `resolve` them with.

        >>> import tempfile, everwrite
        >>> one, two = (everwrite.open(tempfile.mkdtemp(), "os", policies={b"cart:": "siblings"}) for _ in range(2))
        >>> one[b"cart:7"], two[b"cart:7"] = b"pears", b"plums"
        >>> _ = everwrite.sync(one, two)
        >>> values, context = one.siblings(b"cart:7")
        >>> one.resolve(b"cart:7", b", ".join(sorted(each.value for each in values)), context)
        >>> one[b"cart:7"]
        b'pears, plums'
        """
        return siblings.siblings(self._store, as_bytes(key))

    @property
    def applied(self) -> VersionVector:
        """Which updates this store holds: of each origin, all up to a timestamp. Its own included."""
        return VersionVector(self._store.applied_dict())
