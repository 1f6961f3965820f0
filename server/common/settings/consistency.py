"""Consistency levels: how many replicas of a region an operation waits for.

`ONE`: this node alone. `LOCAL_QUORUM`: a majority of the region's replicas. `ALL`: every one of them. This node
counts. `GLOBAL_QUORUM`: a majority of the regions, each as at `LOCAL_QUORUM` (global_quorum.py). `SERIAL`: the same,
with the operations on a key one after the other (serial.py).
"""

import enum

from everwrite.util.choices import parse_choice

__all__ = ["Level"]


class Level(enum.IntEnum):
    """A consistency level; the numbers are those of `quorums.pxd`, which knows none that is `of_regions`."""

    ONE = 1
    LOCAL_QUORUM = 2
    ALL = 3
    GLOBAL_QUORUM = 4
    SERIAL = 5

    @property
    def of_regions(self) -> bool:
        """Whether other regions take part."""
        return self >= Level.GLOBAL_QUORUM

    @property
    def within_region(self) -> Level:
        """What it asks of each region."""
        return Level.LOCAL_QUORUM if self.of_regions else self

    @property
    def routed_as(self) -> Level:
        """The level that decides which node runs a command. SERIAL orders its operations without a leader."""
        return Level.ONE if self is Level.SERIAL else self.within_region

    @classmethod
    def parse(cls, text: str) -> Level:
        """The level of this name, in any case. Raises ValueError that lists the names."""
        try:
            return cls[parse_choice(text, cls.__members__)]
        except ValueError:
            names = ", ".join(level.name for level in cls)
            raise ValueError(f"unknown consistency level {text[:64]!r}: the levels are {names}") from None

    def required(self, replicas: int) -> int:
        """How many of so many replicas have to take part, this node among them."""
        if self is Level.ONE:
            return 1
        return replicas if self is Level.ALL else replicas // 2 + 1
