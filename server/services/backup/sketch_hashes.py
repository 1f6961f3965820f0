"""Warns of copied HyperLogLogs whose hash function differs from that of a cluster's new ones."""

from typing import Final

__all__ = ["mixing_warning"]

_WARNINGS: Final = {
    ("everwrite,redis", True): "this cluster's own HyperLogLogs keep the hash function of release 0.4, so a union of "
    "one of them with one of the {} ones is refused",
    ("redis,everwrite", False): "some {} HyperLogLogs keep the hash function of release 0.4, so a union of one "
    "of them with one of this cluster's own is refused",
}


def mixing_warning(hashes: str, copied: str, *, has_redis_hash: bool) -> str:
    """Empty if all is well. `hashes`: the cluster's functions, as in INFO. `copied`: "imported" or "restored"."""
    return _WARNINGS.get((hashes, has_redis_hash), "").format(copied)
