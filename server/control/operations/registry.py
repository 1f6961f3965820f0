"""Unfinished operations of all kinds, as operators list and cancel them."""

from collections.abc import Iterable
from contextlib import suppress

from msgspec.structs import replace

from everwrite.errors import ConfigError, StorageError
from everwrite.server.common.util.spawning import map_concurrently
from everwrite.server.control.operations.runner import LongOperation, Runner

__all__ = ["Operations", "merged"]


class Operations:
    """The `runners` of one node."""

    def __init__(self, *runners: Runner) -> None:
        self.runners = runners

    async def run(self) -> None:
        """Run all of them, until cancelled."""
        await map_concurrently(lambda runner: runner.run(), self.runners)

    def listed(self) -> list[LongOperation]:
        """The unfinished operations that this node knows."""
        found: list[LongOperation] = []
        for runner in self.runners:
            with suppress(StorageError):  # a failed store must still report
                found += runner.operations()
        return found

    async def cancel(self, name: str) -> None:
        """Return to the state before the operation with this id. Raises `EverwriteError`."""
        if (operation := next((each for each in self.listed() if each.id == name), None)) is None:
            raise ConfigError(f"{name} has already ended")
        operation.check_cancellable()
        kind, _, subject = name.partition(":")
        await next(each for each in self.runners if each.kind == kind).cancel(subject)


def merged(reported: Iterable[LongOperation]) -> list[LongOperation]:
    """One entry for each operation that nodes report, at the progress of the slowest."""
    found: dict[str, LongOperation] = {}
    for each in sorted(reported, key=lambda each: (each.id, each.done)):
        first = found.setdefault(each.id, each)
        waiting_for = dict(sorted((each.waiting_for | first.waiting_for).items()))
        found[each.id] = replace(first, waiting_for=waiting_for, final=first.final or each.final)
    return [*found.values()]
