"""Eviction on one node: applies the settings to the native evictor, and has it work between commands."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

import trio

from everwrite.server.common.process.memory_shares import memory_shares
from everwrite.server.common.settings.memory_settings import MemoryLimit, limits_in, with_inherited
from everwrite.server.common.util.cadence import BUSY_SECONDS, next_beat
from everwrite.util.resources import memory_capacity

if TYPE_CHECKING:
    from everwrite.server.requests.eviction.evictor import Evictor
    from everwrite.server.requests.pubsub.service import PubSub

__all__ = ["Eviction"]

# About what the evictions of one batch of confirmed victims take.
_EVICTING_SECONDS: Final = 0.005


class Eviction:
    """The limits that hold on this node.

    `wake` asks the frontend for a tick. `trims` tells whether the region trims. `read` reads stored keys from a quorum,
    and returns those for which that has succeeded. Without a `carrier`, only this node knows its uses of keys.
    `restricted` tells whether there are residency rules.

    Attributes:
        shared: The cluster's limit.
        own: The limits of the databases that have their own, by number.
        applied: Those, and the ones that databases which were taken over have inherited.
    """

    def __init__(
        self,
        evictor: Evictor,
        wake: Callable[[], object],
        trims: Callable[[], bool],
        read: Callable[[Sequence[bytes]], Awaitable[Sequence[bytes]]],
        carrier: PubSub | None = None,
        restricted: Callable[[], bool] = bool,
    ) -> None:
        self.evictor = evictor
        self.shared = MemoryLimit()
        self.own: dict[int, MemoryLimit] = {}
        self.applied: dict[int, MemoryLimit] = {}
        self._wake, self._trims, self._read, self._restricted = wake, trims, read, restricted
        self._carrier = carrier
        if carrier is not None:
            carrier.use_watchers.append(evictor.merge_uses)
        self._changed = trio.Event()
        evictor.limit_table_memory(memory_shares(memory_capacity()).eviction_table)

    def follow(self, settings: Mapping[str, object]) -> None:
        """Apply the cluster settings."""
        shared, own = limits_in(settings)
        if (shared, own) != (self.shared, self.own):
            self.shared, self.own = shared, own
            self._poll(changed=True)
            self._changed.set()

    def statistics(self) -> dict[str, int]:
        """Flat counters and gauges."""
        pools = self.evictor.pools().values()
        return {
            "evicted_keys": self.evictor.evicted_keys,
            "limited_bytes": sum(used for used, _, _ in pools),
            "eviction_table_bytes": sum(table for _, _, table in pools),
        }

    async def run(self) -> None:
        """Until cancelled. Without limits it never wakes."""
        while True:
            while self.evictor.active:
                self._poll()
                if not await self._confirm_victims():
                    await next_beat(BUSY_SECONDS)
            self._changed = trio.Event()
            await self._changed.wait()

    def _poll(self, *, changed: bool = False) -> None:
        applied = with_inherited(self.shared, self.own, self.evictor.aliases())
        if changed or applied != self.applied:
            self.applied = applied
            self.evictor.configure(self.shared, self.applied)
        if self._carrier is not None and (uses := self.evictor.take_uses(wanted=self._carrier.reaches_other_regions())):
            self._carrier.share_uses(uses)
        if self.evictor.poll(trims=self._trims(), restricted=self._restricted()):
            self._wake()

    async def _confirm_victims(self) -> bool:
        """Let a leader that is catching up evict more keys. Returns whether it can."""
        reviews, proposed = self.evictor.reviews, self.evictor.propose()
        if not (proposed and (confirmed := await self._read(proposed))):
            return False
        self.evictor.confirm(confirmed, reviews)
        self._poll()
        await trio.sleep(_EVICTING_SECONDS)
        return True
