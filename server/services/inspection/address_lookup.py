"""Finds the new address of a peer that has moved and does not dial this node, by asking nodes that it does dial."""

import random
from typing import TYPE_CHECKING, Final

from everwrite.server.common.util.cadence import next_poll

if TYPE_CHECKING:
    from everwrite.server.replication.protocol.peer import PeerTable
    from everwrite.server.services.inspection.inspector import Inspector

__all__ = ["AddressLookup"]

LOOKUP_SECONDS: Final = 2.0


class AddressLookup:
    """While a peer is unreachable, asks one connected node at a time for the addresses of that node's peers."""

    def __init__(self, peers: PeerTable, inspector: Inspector) -> None:
        self._peers, self._inspector = peers, inspector
        inspector.topics["addresses"] = peers.announced

    async def run(self) -> None:
        """Look up addresses until cancelled."""
        while True:
            await next_poll(LOOKUP_SECONDS)
            lost = [peer for peer in self._peers if peer.unreachable]
            if not (lost and (connected := self._inspector.connected())):
                continue
            found = await self._inspector.ask(random.choice(connected), "addresses", dict[str, str]) or {}
            for peer in lost:
                if peer.unreachable and str(peer) in found:
                    peer.announce(found[str(peer)])
