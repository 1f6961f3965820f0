"""Finds the indexes of a key, at a cost that does not depend on how many others there are."""

from collections.abc import Hashable, Iterable, Iterator

__all__ = ["Subscriptions"]


class Subscriptions[T: Hashable]:
    """Subscribers by the prefixes of stored keys. It is false without any."""

    def __init__(self) -> None:
        self._by_prefix: dict[bytes, set[T]] = {}
        self._roots: list[bytes] | None = None
        self._lengths: list[int] = []
        self.fanout = 1  # the most subscribers of one prefix, as of the last call of `roots`

    def __bool__(self) -> bool:
        return bool(self._by_prefix)

    def add(self, subscriber: T, prefixes: Iterable[bytes]) -> None:
        """Subscribe to prefixes of which none begins with another."""
        for prefix in prefixes:
            self._by_prefix.setdefault(prefix, set()).add(subscriber)
        self._roots = None

    def remove(self, subscriber: T, prefixes: Iterable[bytes]) -> None:
        """The inverse of `add`."""
        for prefix in prefixes:
            self._by_prefix[prefix].remove(subscriber)
            if not self._by_prefix[prefix]:
                del self._by_prefix[prefix]
        self._roots = None

    def roots(self) -> list[bytes]:
        """The prefixes that do not begin with another, sorted."""
        if self._roots is None:
            self._roots = roots = list[bytes]()
            for prefix in sorted(self._by_prefix):
                if not (roots and prefix.startswith(roots[-1])):
                    roots.append(prefix)
            self._lengths = sorted({*map(len, self._by_prefix)})
            self.fanout = max(map(len, self._by_prefix.values()), default=1)
        return self._roots

    def of(self, key: bytes) -> Iterator[T]:
        """The subscribers of a key. `roots` must have been called since the last change."""
        for length in self._lengths:
            if length > len(key):
                return
            yield from self._by_prefix.get(key[:length], ())
