"""How many bytes of a pipeline can go to a home in one round trip. Sans-I/O."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

__all__ = ["BYTES_MAX", "BatchLimits"]

BYTES_MIN: Final = 8 << 10
BYTES_FIRST: Final = 128 << 10
BYTES_MAX: Final = 1 << 20
# For this long after a slow batch, only a fast one raises the limit.
LOWERED_SECONDS: Final = 60.0


class BatchLimits:
    """A limit for each home, which follows its link: a batch that is too large for that times out on every retry."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._limits: dict[str, int] = {}
        self._lowered_until: dict[str, float] = {}

    def __getitem__(self, home: str) -> int:
        return self._limits.get(home, BYTES_FIRST)

    def exceeded(self, home: str) -> None:
        """Note that a single command is over the limit. Such commands go alone, so no batch could raise it."""
        if self._clock() >= self._lowered_until.get(home, 0.0):
            self._limits[home] = min(BYTES_MAX, 2 * self[home])

    def observe(self, home: str, size: int, time_used: float) -> None:
        """Note that a batch of `size` bytes has taken this fraction of its timeout."""
        limit = self[home]
        if time_used < 0.25:
            self._limits[home] = min(BYTES_MAX, max(limit, 2 * size))
        else:
            self._limits[home] = max(BYTES_MIN, min(limit, size) // 4) if time_used > 0.5 else limit
            self._lowered_until[home] = self._clock() + LOWERED_SECONDS
