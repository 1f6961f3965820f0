"""Backfills: a node that waits for an origin's log asks other peers to stream it, too. Sans-I/O.

A sender that holds every key adds the stores to its stream, and restarts that at the acknowledged vector. Its log has
each change behind the updates that the change depends on, so the receiver need not wait for these stores on that link.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from everwrite.server.common.placement.topology import Selection
from everwrite.server.replication.protocol.receiver import Receiver
from everwrite.server.replication.protocol.sender import Sender
from everwrite.server.replication.protocol.wire.messages import Backfill, Backfilling
from everwrite.server.replication.replicator.topology.gateways import Gateways

__all__ = ["Backfills"]

# How long a store is carried after a request. Each change of a stream repeats its window.
CARRY_SECONDS: Final = 30.0
CAUGHT_UP_SECONDS: Final = 1.0


class Backfills:
    """Requests backfills, and serves those of peers. `send` sends frames in a link's order."""

    def __init__(self, gateways: Gateways, send: Callable[[Receiver | Sender, list[bytes]], object]) -> None:
        self.served = 0
        self._gateways, self._send = gateways, send
        # By connection: until when each store is carried.
        self._carried: defaultdict[int, dict[int, float]] = defaultdict(dict)

    def request(self, link: Receiver, positions: Mapping[int, int]) -> bool:
        """Ask a link's sender for the logs that contain `positions`. Returns False before its hello."""
        if link.session.hello is None:
            return False
        self._send(link, [link.session.encode(Backfill(dict(positions)))])
        return True

    def serve(self, now: float, link: Sender, request: Backfill) -> list[bytes]:
        """Answer a request; the frames to send."""
        selection, carried = self.selection(now, link), self._carried[link.session.connection]
        stores = {origin >> 16 for origin in request.positions}
        if new := stores - carried.keys():
            selection = selection._replace(store_ids=selection.store_ids | new)
            if self._relayable(link, new) != new or not (self._gateways.whole and link.can_stream(selection)):
                return [link.session.encode(Backfilling(sorted(carried), refused=sorted(new)))]
        carried.update(dict.fromkeys(stores, now + CARRY_SECONDS))
        if not new:
            return []
        self.served += 1
        return [link.session.encode(Backfilling(sorted(carried))), *link.restart(now, selection)]

    def selection(self, now: float, link: Sender) -> Selection:
        """What a link carries, with its backfills; ends those that have expired. Raises `PeerError`."""
        selection = self._gateways.selection(now, link)
        if not (carried := self._carried.get(link.session.connection)):
            return selection
        if not self._gateways.whole:
            expired_by = math.inf
        else:
            expired_by = now if now - (link.behind_since() or now) < CAUGHT_UP_SECONDS else -math.inf
        allowed = self._relayable(link, carried)
        if expired := [store for store, until in carried.items() if until <= expired_by or store not in allowed]:
            for store in expired:
                del carried[store]
            self._send(link, [link.session.encode(Backfilling(sorted(carried)))])
        return selection._replace(store_ids=selection.store_ids.union(carried))

    def _relayable(self, link: Sender, stores: Iterable[int]) -> frozenset[int]:
        assert link.session.hello is not None
        return self._gateways.residency.relayable(frozenset(stores), link.session.hello.region)

    def link_lost(self, connection: int) -> None:
        """Forget a connection."""
        self._carried.pop(connection, None)
