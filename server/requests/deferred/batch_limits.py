"""How many bytes of a pipeline can go to a home in one round trip. Sans-I/O."""

from __future__ import annotations

from typing import Final

__all__ = ["BYTES_MAX", "BatchLimits"]

BYTES_MIN: Final = 8 << 10
BYTES_FIRST: Final = 128 << 10
BYTES_MAX: Final = 1 << 20


class BatchLimits:
    """A limit for each home, which follows its link: a batch that is too large for that times out on every retry."""

    def __init__(self) -> None:
        self._limits: dict[str, int] = {}

    def __getitem__(self, home: str) -> int:
        return self._limits.get(home, BYTES_FIRST)

    def observe(self, home: str, size: int, time_used: float) -> None:
        """Note that a batch of `size` bytes has taken this fraction of its timeout."""
        limit = self[home]
        if time_used > 0.5:
            self._limits[home] = max(BYTES_MIN, min(limit, size) // 4)
        elif time_used < 0.25:
            self._limits[home] = min(BYTES_MAX, max(limit, 2 * size))
