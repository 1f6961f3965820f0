"""The cluster settings `maxmemory` and `maxmemory-policy`: of the cluster, and of single databases."""

from collections.abc import Mapping
from typing import Final, NamedTuple

from everwrite.crdt.database_keys import DATABASES
from everwrite.errors import ConfigError
from everwrite.util.quantities import parse_size

__all__ = [
    "EVICTION_POLICIES",
    "NO_EVICTION",
    "MemoryLimit",
    "check_limits",
    "limit_path",
    "limits_in",
    "normalize_limit",
    "with_inherited",
]

NO_EVICTION: Final = "noeviction"
EVICTION_POLICIES: Final = (
    "volatile-lru", "volatile-lfu", "volatile-random", "volatile-ttl", "allkeys-lru", "allkeys-lfu", "allkeys-random",
    NO_EVICTION,
)  # fmt: skip


class MemoryLimit(NamedTuple):
    """Bytes of live data (0: no limit), and what happens above them."""

    size: int = 0
    policy: str = NO_EVICTION

    @property
    def evicts(self) -> bool:
        """Whether keys can be evicted."""
        return bool(self.size) and self.policy != NO_EVICTION

    @property
    def is_volatile(self) -> bool:
        """Whether the policy spares keys without a TTL."""
        return self.policy.startswith("volatile")


def limit_path(database: int | None, name: str = "maxmemory") -> str:
    """The path of a setting of one database, or with None of the cluster."""
    return f"memory.{name}" if database is None else f"databases.{database}.{name}"


def normalize_limit(given: object) -> str:
    """A size in its largest exact unit, such as "64mb". Raises ValueError."""
    size = parse_size(str(given))
    if size >= 1 << 63:
        raise ValueError("the size is too large")
    units = (("gb", 30), ("mb", 20), ("kb", 10))
    return next((f"{size >> bits}{unit}" for unit, bits in units if size and not size % (1 << bits)), str(size))


def limits_in(settings: Mapping[str, object]) -> tuple[MemoryLimit, dict[int, MemoryLimit]]:
    """The cluster's limit, and by number those of the databases that have their own."""

    def limit(database: int | None) -> MemoryLimit:
        size = parse_size(str(settings.get(limit_path(database), 0)))
        return MemoryLimit(size, str(settings.get(limit_path(database, "maxmemory-policy"), NO_EVICTION)))

    return limit(None), {number: limit(number) for number in range(DATABASES) if limit_path(number) in settings}


def with_inherited(
    shared: MemoryLimit, own: dict[int, MemoryLimit], aliases: Mapping[int, int]
) -> dict[int, MemoryLimit]:
    """The separate limits of a region that serves the databases in `aliases` under other numbers.

    An instance that is taken over brings its limit along, so that it and the region's keys do not displace each other.
    """
    return {alias: own.get(number, shared) for alias, number in aliases.items() if number in own or shared.size} | own


def check_limits(settings: Mapping[str, object]) -> None:
    """Raise ConfigError if a database has a policy, but shares the cluster's limit."""
    for number in range(DATABASES):
        policy, size = limit_path(number, "maxmemory-policy"), limit_path(number)
        if policy in settings and size not in settings:
            raise ConfigError(f"{policy} needs {size}, which may be 0 for no limit: set or remove both")
