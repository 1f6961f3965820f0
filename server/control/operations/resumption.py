"""Resumes the operations that one node coordinates, after that node has crashed."""

from collections.abc import Awaitable, Callable, Collection, Hashable, Mapping
from typing import Final, NamedTuple

import trio

from everwrite.errors import EverwriteError
from everwrite.server.common.util.refusal_texts import without_counts
from everwrite.util.backoff import Backoff

__all__ = ["COORDINATING", "INTENT_MS_MAX", "Place", "Resumption"]

# What the coordinator of an operation is doing. A cancellation goes to that node.
COORDINATING: Final = "coordinating"
# For the links of a restarted node to come up. The pause doubles after each failure.
RESUME_SECONDS: Final = 5.0
# An older request may come from a long outage, a rollback or a restored backup, when no operator expects it.
INTENT_MS_MAX: Final = 3_600_000

Place = tuple[str, str]


class _Attempt(NamedTuple):
    due_at: float
    failures: int = 0
    error: str = ""


class Resumption[K: Hashable]:
    """An operation resumes at its coordinator or, while that is down, at the first data node of the same region.

    Args:
        place: This node's region and name.
        living: Gives the reachable data nodes of this region, with this node if it is one.
        resume: Continues the operation with a key. It is tried again if it raises `EverwriteError`.
    """

    def __init__(
        self,
        place: Place,
        living: Callable[[], Collection[str]],
        resume: Callable[[K], Awaitable[object]],
        pause_seconds_max: float,
    ) -> None:
        self._place, self._living, self._resume = place, living, resume
        self._backoff = Backoff(RESUME_SECONDS, pause_seconds_max)
        self._attempts: dict[K, _Attempt] = {}

    async def step(self, unfinished: Mapping[K, Place]) -> None:
        """Resume those operations that are due here. `unfinished` has the coordinator of each that is not running."""
        first = _Attempt(trio.current_time() + RESUME_SECONDS)
        own = [key for key, coordinator in unfinished.items() if self._is_responsible(coordinator)]
        self._attempts = {key: self._attempts.get(key, first) for key in own}
        for key, attempt in [*self._attempts.items()]:
            if trio.current_time() >= attempt.due_at:
                try:
                    await self._resume(key)
                except EverwriteError as error:
                    due_at = trio.current_time() + self._backoff.delay(attempt.failures + 1)
                    self._attempts[key] = _Attempt(due_at, attempt.failures + 1, without_counts(error))

    def waiting_for(self, key: K, coordinator: Place) -> dict[str, str]:
        """The `LongOperation.waiting_for` of an operation."""
        error = self._attempts[key].error if key in self._attempts else ""
        return {"/".join(coordinator): COORDINATING} | ({"a retry": error} if error else {})

    def _is_responsible(self, coordinator: Place) -> bool:
        (region, node), living = coordinator, self._living()
        return (region, node if node in living else min(living, default="")) == self._place
