"""Saves a node's ring votes in the background, and holds back what depends on them. Sans-I/O.

Each step of a rebalance needs two votes, and each vote two fsyncs, which must not block the event loop.
"""

from collections.abc import Callable

from everwrite.server.common.placement.file import RingFile
from everwrite.server.replication.protocol.effects import Effect, Save

__all__ = ["VoteSaves"]


class VoteSaves:
    """Writes to `storage` through `Save` effects, one at a time. Without a storage nothing waits.

    Invariant: an action runs only when the votes that preceded it, or later ones, are durable.
    """

    def __init__(self, storage: RingFile | None, emit: Callable[[Effect], None]) -> None:
        self._storage, self._emit = storage, emit
        self._unsaved: bytes | None = None
        self._waiting: list[Callable[[float], object]] = []
        # The save under way: its data, and the actions that it releases.
        self._saving: tuple[bytes, list[Callable[[float], object]]] | None = None

    @property
    def durable(self) -> bool:
        """Whether the last votes are on disk."""
        return self._unsaved is None and self._saving is None

    def save(self, data: bytes) -> None:
        """Replace the stored votes."""
        if self._storage is not None:
            self._unsaved = data
            self._begin()

    def defer(self, action: Callable[[float], object]) -> None:
        """Call `action(now)` once the votes are `durable`, which they are not yet. A failed save drops it."""
        (self._saving[1] if self._saving is not None and self._unsaved is None else self._waiting).append(action)
        self._begin()

    def saved(self, now: float, *, failed: bool) -> None:
        """The `Save` has ended. After a failure, the next vote or action tries again. Raises what an action raises."""
        assert self._saving is not None, "no save is under way"
        (data, actions), self._saving = self._saving, None
        if failed:
            self._unsaved, self._waiting = self._unsaved or data, []
            return
        self._begin()
        for action in actions:
            action(now)

    def _begin(self) -> None:
        if self._saving is None and self._unsaved is not None and self._storage is not None:
            self._emit(Save(self._storage, self._unsaved))
            self._saving, self._unsaved, self._waiting = (self._unsaved, self._waiting), None, []
