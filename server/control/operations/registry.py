"""Unfinished operations of all kinds, as operators list and cancel them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from everwrite.errors import ConfigError, StorageError

__all__ = ["LongOperation", "Operations", "merged"]


class LongOperation(msgspec.Struct, frozen=True):
    """An unfinished operation, whose `id` is KIND or KIND:NAME. It has `done` some of a `total` of steps.

    `waiting_for`: the nodes, as REGION/NODE, or regions, each with what it is doing.
    `final`: why it cannot be cancelled; null if it can.
    """

    id: str
    subject: str
    phase: str
    done: int
    total: int
    waiting_for: dict[str, str]
    final: str | None


class Operations:
    """What one node knows of the running operations.

    Attributes:
        sources: Each lists those of one kind.
        cancellers: By kind, a function that cancels the operation with a name.
    """

    def __init__(
        self,
        sources: Iterable[Callable[[], Iterable[LongOperation]]] = (),
        cancellers: Mapping[str, Callable[[str], Awaitable[None]]] = {},
    ) -> None:
        self.sources, self.cancellers = [*sources], cancellers

    def listed(self) -> list[LongOperation]:
        """All of them."""
        found: list[LongOperation] = []
        for source in self.sources:
            with suppress(StorageError):  # a failed store must still report
                found += source()
        return found

    async def cancel(self, operation: LongOperation) -> None:
        """Return to the state before an operation. Raises `ConfigError` if that is too late, or `Unavailable`."""
        kind, _, name = operation.id.partition(":")
        if operation.final is not None or kind not in self.cancellers:
            raise ConfigError(f"{operation.id} cannot be cancelled: {operation.final or 'ask an upgraded node'}")
        await self.cancellers[kind](name)


def merged(reported: Iterable[LongOperation]) -> list[LongOperation]:
    """One entry for each operation that nodes report, at the progress of the slowest."""
    found: dict[str, LongOperation] = {}
    for each in sorted(reported, key=lambda each: (each.id, each.done)):
        first = found.setdefault(each.id, each)
        waiting_for = dict(sorted((each.waiting_for | first.waiting_for).items()))
        found[each.id] = replace(first, waiting_for=waiting_for, final=first.final or each.final)
    return [*found.values()]
