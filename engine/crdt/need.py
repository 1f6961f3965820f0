"""Why a store cannot apply a change yet."""

from collections.abc import Callable, Mapping
from typing import NamedTuple

__all__ = ["Damaged", "Dependency", "Guard", "Joining", "LateWrite", "LaterTransactions", "Need", "Prerequisite"]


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


class LaterTransactions(NamedTuple):
    """A change needs a pulled state that includes transactions beyond its group: by origin, the newest one."""

    positions: Mapping[int, int]


class Damaged:
    """A change needs a damaged table block, and waits for the repair."""


class Joining(NamedTuple):
    """Large states are being joined in steps. Take these, and then repeat the call that has returned this.

    `interval`: the seconds between steps that only poll; 0 leaves it to the caller.
    """

    steps: tuple[Callable[[], bool], ...]
    interval: float = 0.0

    def step(self) -> bool:
        """Take a step of each join. Returns whether more are needed. Raises StorageError; it can be repeated then."""
        return sum(step() for step in self.steps) > 0


class LateWrite(NamedTuple):
    """An update of a stored `key` beyond a fence. `body` is the change, or a state that includes it.

    `applied`: the keys outside of the fence that its transaction wrote too.
    """

    key: bytes
    origin: int
    timestamp: int
    body: bytes
    is_state: bool
    applied: tuple[bytes, ...] = ()


class Guard(NamedTuple):
    """The part of a `fence`, named by prefix and epoch, that concerns one store.

    Its writes are late from the `cut` to the timestamp of the system register `end_entry`, or without that to `end`.
    They are refused once the fence `is_adopted`.
    """

    fence: tuple[bytes, int]
    store_id: int
    cut: Mapping[int, int]
    end_entry: bytes
    end: int
    is_adopted: bool
