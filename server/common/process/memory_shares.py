"""How a node divides its memory: the cgroup's limit, or the machine's memory if that is less.

Each consumer keeps within its share by itself. The shares leave the rest to the process, its peers and background
work, all of which go in steps of a fixed size.
"""

from typing import Final, NamedTuple

__all__ = ["MEMTABLES_MAX", "MemoryShares", "memory_shares"]

MIB: Final = 1 << 20
# The active one and those that wait for a flush, while a replica set has no leader; three at other times.
MEMTABLES_MAX: Final = 9
PROCESS_BYTES: Final = 96 * MIB
# Those of engine/keys/key_caches.pxd, which take a sixteenth of a memtable each.
KEY_CACHES: Final = 5
# The largest value must still fit.
REDIS_BUFFER_BYTES_MIN: Final = 128 * MIB
HTTP_BUFFER_BYTES_MIN: Final = 64 * MIB
# Up to this, the minimums leave nothing for the tables of eviction and tracking.
SMALL_NODE_BYTES: Final = 512 * MIB


class MemoryShares(NamedTuple):
    """The most bytes that each consumer takes."""

    memtable: int
    block_cache: int
    reply_cache: int
    redis_buffers: int
    http_buffers: int
    indexes: int
    eviction_table: int
    tracking_table: int

    @property
    def key_caches(self) -> int:
        """The store derives their limit from `memtable`."""
        return KEY_CACHES * self.memtable // 16

    @property
    def total(self) -> int:
        """The memory that a node needs when all of them are full at once, without indexes, eviction and tracking."""
        optional = self.indexes + self.eviction_table + self.tracking_table
        return sum(self) - optional + (MEMTABLES_MAX - 1) * self.memtable + self.key_caches + PROCESS_BYTES


def memory_shares(capacity: int) -> MemoryShares:
    """Return the default shares of `capacity` bytes."""

    def share(divisor: int, least: int, most: int) -> int:
        return max(least, min(capacity // divisor, most))

    return MemoryShares(
        memtable=share(32, MIB, 256 * MIB),
        block_cache=share(8, MIB, 1 << 40),
        reply_cache=share(32, MIB, 64 * MIB),
        redis_buffers=share(5, REDIS_BUFFER_BYTES_MIN, 1024 * MIB),
        http_buffers=share(10, HTTP_BUFFER_BYTES_MIN, 1024 * MIB),
        indexes=capacity // 4,
        eviction_table=max(4 * MIB, (capacity - SMALL_NODE_BYTES) // 8),
        tracking_table=max(4 * MIB, (capacity - SMALL_NODE_BYTES) // 32),
    )
