"""How far a store has come with each origin's updates, as it shows it."""

from __future__ import annotations

from collections.abc import ItemsView, Iterator, KeysView, Mapping

__all__ = ["VersionVector"]


class VersionVector(Mapping[int, int]):
    """A read-only mapping of origin to timestamp: the prefix of each origin's updates that a store holds."""

    def __init__(self, timestamps: Mapping[int, int]) -> None:
        self._timestamps = dict(timestamps)

    def __getitem__(self, origin: int) -> int:
        return self._timestamps[origin]

    def __iter__(self) -> Iterator[int]:
        return iter(self._timestamps)

    def __len__(self) -> int:
        return len(self._timestamps)

    # What a mapping has anyway, here without a call for each origin: servers compare and copy these all the time.

    def keys(self) -> KeysView[int]:
        """The origins."""
        return self._timestamps.keys()

    def items(self) -> ItemsView[int, int]:
        """Each origin with its timestamp."""
        return self._timestamps.items()

    def __repr__(self) -> str:
        return f"VersionVector({self._timestamps!r})"
