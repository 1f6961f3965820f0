"""Decides when the store that replaces a damaged one may serve clients. Sans-I/O."""

from collections.abc import Callable

from everwrite.api.database import Database
from everwrite.crdt.clock import covers, merge
from everwrite.server.replication.replicator.replication import Replicator

__all__ = ["RebuildProgress"]


class RebuildProgress:
    """Follows the bootstrap of `store`. `is_copying()`: whether its initial sync with other regions is under way."""

    def __init__(self, store: Database, replicator: Replicator, is_copying: Callable[[], bool]) -> None:
        self._store, self._replicator, self._is_copying = store, replicator, is_copying
        self._target: dict[int, int] | None = None

    def has_caught_up(self) -> bool:
        """Whether the node is complete, and has what its neighbours had when it became so. Call it periodically."""
        membership = self._replicator.membership
        if membership.ring is None or not self._replicator.region.complete:
            return False
        if self._target is None:
            self._target = merge(*(peer.acked for peer in membership.members()))
        if covers(self._store.applied_dict(), self._target):
            return True
        # With shards no neighbour relays the log of a node that is gone, so the target may be out of reach.
        unrelayed = membership.anywhere_sharded or not membership.stores
        return unrelayed and not self._is_copying()
