"""The methods that a database and its snapshots share, beside those of the native mapping."""

from __future__ import annotations

from collections.abc import ItemsView, Iterator, KeysView, Mapping, ValuesView
from typing import TYPE_CHECKING, Any, NoReturn, cast

from everwrite.api.views import PagedItems, PagedValues
from everwrite.bindings import access, explain, siblings
from everwrite.bindings.access import as_bytes
from everwrite.crdt.version_vector import VersionVector
from everwrite.types.bloom.view import BloomFilter
from everwrite.types.bounded_counters.view import BoundedCounter
from everwrite.types.hashes.view import MapView
from everwrite.types.hyperloglog.view import HyperLogLog
from everwrite.types.lists.view import SequenceView
from everwrite.types.registers.view import Flag, MaxRegister, MinRegister, MultiRegister
from everwrite.types.sets.view import SetView
from everwrite.types.sorted_sets.view import SortedSet
from everwrite.types.strings.view import Counter

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.types.json.view import Document

__all__ = ["Reads", "Views"]


class _Keys(KeysView[bytes]):
    """The keys, without a generator between the store and the caller."""

    _mapping: Reads

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._mapping)


class Views:
    """The views of a key as each type: a mixin for a store, or for a handle, whose own `_store` hides the property."""

    __slots__ = ()

    @property
    def _store(self) -> Database:
        return cast("Database", self)

    def counter(self, key: bytes) -> Counter:
        """The counter at `key`; it exists from its first increment on."""
        return Counter(self._store, as_bytes(key))

    def set(self, key: bytes) -> SetView:
        """The set at `key`; it exists while it has elements."""
        return SetView(self._store, as_bytes(key))

    def map(self, key: bytes) -> MapView:
        """The map at `key`; it exists while it has fields."""
        return MapView(self._store, as_bytes(key))

    def multi(self, key: bytes) -> MultiRegister:
        """The multi-value register at `key`; it exists from its first write on."""
        return MultiRegister(self._store, as_bytes(key))

    def flag(self, key: bytes) -> Flag:
        """The flag at `key`; it exists while it is enabled."""
        return Flag(self._store, as_bytes(key))

    def max(self, key: bytes) -> MaxRegister:
        """The max register at `key`; it exists from its first update on."""
        return MaxRegister(self._store, as_bytes(key))

    def min(self, key: bytes) -> MinRegister:
        """The min register at `key`; it exists from its first update on."""
        return MinRegister(self._store, as_bytes(key))

    def hyperloglog(self, key: bytes) -> HyperLogLog:
        """The HyperLogLog at `key`; it exists from its first item on."""
        return HyperLogLog(self._store, as_bytes(key))

    def bloom(self, key: bytes) -> BloomFilter:
        """The Bloom filter at `key`; it exists once it is reserved or has an item."""
        return BloomFilter(self._store, as_bytes(key))

    def sorted_set(self, key: bytes) -> SortedSet:
        """The sorted set at `key`; it exists while it has members."""
        return SortedSet(self._store, as_bytes(key))

    def bounded_counter(self, key: bytes, minimum: int = 0) -> BoundedCounter:
        """The bounded counter at `key`; its first increment creates it, with this minimum."""
        return BoundedCounter(self._store, as_bytes(key), minimum)

    def sequence(self, key: bytes) -> SequenceView:
        """The sequence (list) at `key`; it exists while it has items."""
        return SequenceView(self._store, as_bytes(key))

    def json(self, key: bytes) -> Document:
        """The JSON document at `key`; `set("$", value)` creates it."""
        from everwrite.types.json.view import Document  # slow to load

        return Document(self._store, as_bytes(key))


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
