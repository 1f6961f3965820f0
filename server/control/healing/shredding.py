"""Removes the bytes of dropped keys from the files of a running node."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import trio

from everwrite.replica.space.shredding import Shredder

if TYPE_CHECKING:
    from everwrite.api.database import Database

__all__ = ["Shredding"]

# Any thread may close a snapshot, and tells nobody.
SNAPSHOT_SECONDS: Final = 1.0
# For peers to read the old log. One that is slower gets a resync.
PEERS_SECONDS: Final = 30.0


@dataclass(eq=False)
class Shredding:
    """Rewrites files without dropped keys. `replicated(vector)`: whether the peers have applied it. `offload` runs a
    blocking function.

    `next_progress` is that of `Arrivals`. The `followers` keep copies of keys outside the store. Each is awaited with
    a predicate of the dropped keys, and deletes its copies of them.
    """

    store: Database
    replicated: Callable[[Mapping[int, int]], bool]
    next_progress: Callable[[], trio.Event]
    followers: list[Callable[[Callable[[bytes], bool]], Awaitable[object]]] = field(default_factory=list)
    offload: Callable[..., Awaitable[Any]] = trio.to_thread.run_sync

    async def run(
        self, chosen: Callable[[bytes], bool] | None, tell: Callable[[str], object], grace_seconds: float = 0
    ) -> None:
        """Rewrite the tables, cut the log, and drop the conflicts of the `chosen` keys. With None, only cut the log.

        The caller must have dropped the keys from the store, and must repeat the call after a crash. `tell` gets each
        step in words. Feed consumers and log archives get `grace_seconds` to read the old log. Raises StorageError.
        """
        while self.store.free_deleted():  # its tasks name their keys
            await trio.lowlevel.checkpoint()
        tell("rewriting its files")
        shredder = await self.offload(Shredder, self.store)
        progress = self.next_progress()  # before the attempt, during which the commit may come
        while not await self.offload(shredder.flush):
            await progress.wait()
            progress = self.next_progress()
        if chosen is not None:
            await self.offload(shredder.rewrite_tables, chosen)
            for follower in self.followers:
                await follower(chosen)
        await trio.sleep(grace_seconds)
        with trio.move_on_after(PEERS_SECONDS):
            while not self.replicated(shredder.applied):
                await self.next_progress().wait()
        while await self.offload(shredder.delete_files):
            tell("waiting for a backup or another reader to release old files")
            await trio.sleep(SNAPSHOT_SECONDS)

    def set_aside(self) -> list[str]:
        """What repairs and crashes have left in the data directory. Only an operator deletes it."""
        return sorted(path.name for path in Path(self.store.path).glob("*damaged*"))
