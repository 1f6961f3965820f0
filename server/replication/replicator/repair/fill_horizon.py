"""Keeps old log entries from resurrecting deleted keys in partitions that were filled. Sans-I/O.

A fill brings no tombstones that lie behind its source's garbage collection horizon. A new node may still be behind that
horizon in some log, because it is catching up or cannot reach the author. That log would then bring it a write whose
delete it never gets. Every member holds all updates behind a horizon, so the fill has brought what is left of them,
and the node skips them in the logs. System entries are not filled, and are therefore not skipped.
"""

from collections.abc import Mapping

import msgspec

from everwrite.api.database import Database
from everwrite.crdt.horizons import Horizon, as_horizon
from everwrite.crdt.selection import drop_covered
from everwrite.server.replication.protocol.stable_positions import fill_horizon_name

__all__ = ["FillHorizon"]


class FillHorizon:
    """The horizons of this store's fill sources, as far as they are `ahead` of its applied vector.

    `highest` is the maximum of those that this process has seen, ahead or not.
    """

    def __init__(self, store: Database) -> None:
        self._store = store
        self.highest = Horizon()
        self._name = fill_horizon_name(store.store_id)
        self._scopes_name = b"fill-scopes/%012x" % store.store_id
        stored = map(store.system_get, (self._name, self._scopes_name))
        common, scopes = (msgspec.msgpack.decode(each) if each else None for each in stored)
        self.ahead = Horizon(common) | Horizon(None, scopes)

    def raise_to(self, horizon: Horizon | Mapping[int, int]) -> None:
        """Add a source's horizon before its partitions are compared. Raises ReadOnlyError when the disk is full.

        The comparison removes what the logs have brought until now. The entry precedes the fill in the WAL.
        """
        horizon = as_horizon(horizon)
        raised = self._beyond_applied(self.ahead | horizon)
        if raised != self._beyond_applied(self.ahead):
            self._store.system_set(self._name, msgspec.msgpack.encode(raised.common))
            if raised.scopes:
                self._store.system_set(self._scopes_name, msgspec.msgpack.encode(raised.scopes))
        self.ahead, self.highest = raised, self.highest | horizon

    def screen(self, batch: bytes) -> bytes:
        """A batch of a peer's log without the user changes behind the horizon. Raises ProtocolError if malformed."""
        if self.ahead:
            self.ahead = self._beyond_applied(self.ahead)
        return drop_covered(batch, self.ahead) if self.ahead else batch

    def _beyond_applied(self, horizon: Horizon) -> Horizon:
        applied = self._store.applied
        return horizon.map(lambda vector: {origin: at for origin, at in vector.items() if applied.get(origin, 0) < at})
