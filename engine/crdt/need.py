"""Why a store cannot apply a change yet."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple, Protocol

__all__ = ["Dependency", "Held", "LateWrite", "Need", "Prerequisite"]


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


class LateWrite(NamedTuple):
    """An update of a stored `key` beyond a fence. `body` is the change, or a state that includes it."""

    key: bytes
    origin: int
    timestamp: int
    body: bytes
    is_state: bool


class _Fences(Protocol):
    @property
    def pending(self) -> Collection[LateWrite]: ...
    def decide(self, writes: Collection[LateWrite], *, overridden: bool) -> object: ...


class Held(NamedTuple):
    """A batch has late `writes`, which wait for their verdict in `fences`."""

    fences: _Fences
    writes: list[LateWrite]
