"""The operations of a HyperLogLog."""

from collections.abc import Callable

from everwrite.api.declarations import accessor, read, write
from everwrite.api.views import View
from everwrite.bindings import access
from everwrite.bindings.access import as_bytes
from everwrite.errors import WrongTypeError
from everwrite.types.hyperloglog import sketch_access


@accessor("hyperloglog", "The HyperLogLog at `key`; it exists from its first item on.")
class HyperLogLog(View):
    """How many different items were added, without keeping them: a standard error of 0.81 % in at most 20 KB.

    >>> import tempfile, everwrite
    >>> db = everwrite.open(tempfile.mkdtemp(), "os")
    >>> monday, tuesday = db.hyperloglog(b"visitors/mon"), db.hyperloglog(b"visitors/tue")
    >>> monday.add(b"ann", b"bob", b"cem")
    True
    >>> monday.add(b"bob"), tuesday.add(b"bob", b"dora")
    (False, True)
    >>> monday.count(), tuesday.count(), monday.count(tuesday)
    (3, 2, 4)
    >>> db.close()
    """

    @write("PFADD *items", "repeatable", empty=False)
    def add(self, *items: bytes) -> bool:
        """Add items, together as one update; returns False when that can't change any count.

        Raises WrongTypeError when the key holds another type.
        """
        return sketch_access.sketch_add(self._store, self.key, [as_bytes(item) for item in items])

    @write("PFMERGE *others", "single", returns=None, empty=None)
    def merge(self, *others: HyperLogLog) -> bool:
        """Add what others of the same database hold; returns and raises as `add`.

        The client takes their keys, and returns None.
        """
        return self._unite(others, lambda keys: sketch_access.sketch_merge(self._store, self.key, keys[1:]))

    @read("PFCOUNT *others")
    def count(self, *others: HyperLogLog) -> int:
        """How many different items were added to this one and the others together, estimated; 0 without the key.

        The client takes their keys.
        Estimator: Ertl, New cardinality estimation algorithms for HyperLogLog sketches (2017).
        """
        return self._unite(others, lambda keys: sketch_access.sketch_count(self._store, keys))

    def _unite[T](self, others: tuple[HyperLogLog, ...], operation: Callable[[list[bytes]], T]) -> T:
        keys = [self.key, *map(self._key_of, others)]
        try:
            return operation(keys)
        except WrongTypeError:
            if any(access.kind(self._store, key) not in ("none", "hyperloglog") for key in keys):
                raise
        raise WrongTypeError(
            "the HyperLogLogs have different hash functions, so their union would count common items twice: count "
            "them separately"
        )

    def _key_of(self, other: HyperLogLog) -> bytes:
        if not isinstance(other, HyperLogLog):
            raise TypeError(f"{other!r} is no HyperLogLog: pass db.hyperloglog(key)")
        if other._store is not self._store:
            raise ValueError(f"{other!r} is of another database; merge the databases first")
        return other.key
