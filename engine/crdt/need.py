"""What a store asks of a sender when a guarded change doesn't fit."""

from __future__ import annotations

from typing import NamedTuple

__all__ = ["Dependency", "Need", "Prerequisite"]


class Need(NamedTuple):
    """The state of a key is needed before update `timestamp` of `origin` can be applied.

    `namespace_key` is the entry's space byte (1 system, 2 user) and the key.
    """

    namespace_key: bytes
    origin: int
    timestamp: int


class Prerequisite(Need):
    """A need that the key's state from before the update also meets."""

    __slots__ = ()


class Dependency(NamedTuple):
    """A change overwrites or removes update `timestamp` of `origin`, which the store has yet to apply."""

    origin: int
    timestamp: int
