"""Measures what holds a node's memory, and frees some when the total nears the limit."""

import logging
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final

import trio

from everwrite.bindings.cache_limit import key_cache_bytes, limit_block_cache
from everwrite.server.common.process.memory_shares import memory_shares
from everwrite.server.common.util.cadence import next_beat, poll_interval
from everwrite.util.resources import memory_capacity, private_memory, release_free_memory

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.common.settings.node_config import NodeConfig

__all__ = ["MemoryWatch"]

logger = logging.getLogger("everwrite.node")

# Parts of the limit. Above the first, freed memory is returned to the system; above the second, the block cache is
# halved. Below the third it grows back.
RELEASE_RATIO: Final = 0.7
SHRINK_RATIO: Final = 0.8
REGROW_RATIO: Final = 0.6
RELEASE_SECONDS: Final = 1.0
REGROW_SECONDS: Final = 60.0
SHRINK_FACTOR_MAX: Final = 16
# The node is watched closely above this part.
ALERT_RATIO: Final = 0.4
CALM_SECONDS: Final = 1.0


class MemoryWatch:
    """Keeps a node within its memory limit when something outgrows the shares of `memory_shares`.

    Args:
        consumers: By name, functions that give the bytes in use outside the store.
        measure: Gives the process's bytes without mapped files, or None if that is unknown.
    """

    def __init__(
        self,
        config: NodeConfig,
        store: Database,
        consumers: Mapping[str, Callable[[], int]],
        measure: Callable[[], int | None] = private_memory,
    ) -> None:
        self.limit = memory_capacity()
        self._config, self._store, self._consumers, self._measure = config, store, consumers, measure
        self._block_cache_bytes = config.block_cache_bytes
        self._release_at = self._regrow_at = 0.0

    def uses(self) -> dict[str, int]:
        """Return the bytes of each consumer. `other` is the interpreter, background work and freed memory."""
        sizes = self._store.statistics()
        uses = {
            "memtables": sizes["memtable_bytes"] + sizes["frozen_bytes"],
            "block_cache": sizes["cache_bytes"] + sizes["cache_reserved_bytes"],
            "key_caches": key_cache_bytes(self._store),
            **{name: used() for name, used in self._consumers.items()},
        }
        return uses | {"other": max((self._measure() or 0) - sum(uses.values()), 0)}

    def info_fields(self) -> dict[str, int]:
        """Return the fields for INFO memory."""
        uses = {f"mem_{name}": size for name, size in self.uses().items()}
        return {"memory_limit": self.limit, "block_cache_limit": self._block_cache_bytes, **uses}

    async def run(self) -> None:
        """Watch the node's memory until cancelled."""
        self._check_settings()
        while True:
            is_close = await self.check() > ALERT_RATIO
            await next_beat(poll_interval(busy=True) if is_close else CALM_SECONDS)

    async def check(self) -> float:
        """Free memory if need be. Returns the part of the limit that was in use."""
        ratio, now, configured = self._ratio(), trio.current_time(), self._config.block_cache_bytes
        if ratio >= REGROW_RATIO:
            self._regrow_at = now + REGROW_SECONDS
        elif now >= self._regrow_at and self._block_cache_bytes < configured:
            self._regrow_at = now + REGROW_SECONDS
            self._limit_cache(min(2 * self._block_cache_bytes, configured))
        if ratio > RELEASE_RATIO and now >= self._release_at:
            self._release_at = now + RELEASE_SECONDS
            await trio.to_thread.run_sync(release_free_memory)
            least = min(configured, self.limit) // SHRINK_FACTOR_MAX
            if self._ratio() > SHRINK_RATIO and self._block_cache_bytes > least:
                self._limit_cache(
                    max(min(self._store.statistics()["cache_bytes"], self._block_cache_bytes) // 2, least)
                )
                logger.warning(
                    "memory is at %d%% of the limit: the block cache is reduced to %d bytes [event=memory_pressure]",
                    100 * ratio,
                    self._block_cache_bytes,
                )
                await trio.to_thread.run_sync(release_free_memory)
        return ratio

    def _ratio(self) -> float:
        return (self._measure() or 0) / self.limit

    def _limit_cache(self, size: int) -> None:
        self._block_cache_bytes = size
        limit_block_cache(self._store, size)

    def _check_settings(self) -> None:
        config = self._config
        shares = memory_shares(self.limit)._replace(
            memtable=config.memtable_bytes, block_cache=config.block_cache_bytes, reply_cache=config.cache_bytes
        )
        if shares.total > self.limit:
            logger.warning(
                "the node can need %d MiB of memory, but its limit is %d MiB: raise the limit, or lower "
                "memtable_bytes, block_cache_bytes or cache_bytes [event=memory_limit]",
                shares.total >> 20,
                self.limit >> 20,
            )
