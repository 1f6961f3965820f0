"""The twenty settings that most operators need. The help, `everwrite config` and the reference show them first."""

from typing import Final

__all__ = ["MAIN_CLUSTER_SETTINGS", "MAIN_NODE_SETTINGS", "rank"]

MAIN_NODE_SETTINGS: Final = (
    "region", "data", "host", "redis_port", "http_port", "password_file", "presets", "redis_cluster", "durability",
    "consistency", "block_cache_bytes", "log_keep_bytes", "alert_webhook",
)  # fmt: skip
MAIN_CLUSTER_SETTINGS: Final = (
    "memory.maxmemory", "memory.maxmemory-policy", "buckets.PREFIX.scope", "buckets.PREFIX.policy",
    "buckets.PREFIX.regions", "buckets.PREFIX.ordering", "databases.NUMBER.scope",
)  # fmt: skip

_ORDER: Final = [
    (path.partition(".")[0], path.rpartition(".")[2]) for path in MAIN_NODE_SETTINGS + MAIN_CLUSTER_SETTINGS
]


def rank(path: str) -> int:
    """A sort key that puts the main settings first, in their order. `path` may have a name in place of PREFIX."""
    ends = path.partition(".")[0], path.rpartition(".")[2]
    return _ORDER.index(ends) if ends in _ORDER else len(_ORDER)
