"""Asks the peers of a node that is opening its store what they have of that store, which shows if it is current."""

from typing import Final

import trio

from everwrite.errors import CorruptionError
from everwrite.replica.identity import PeerAnswers
from everwrite.server.common.placement.file import RingFile, decode_rings
from everwrite.server.common.settings.node_config import NodeConfig
from everwrite.server.control.healing.fetching import ask_peer
from everwrite.server.replication.protocol.identity.rollback_guard import Confirmation
from everwrite.server.replication.protocol.peer import PeerAddress

__all__ = ["ask_peers"]

# Enough for a handshake and a request between continents. A silent peer delays the start by this long.
ANSWER_SECONDS: Final = 1.5


async def ask_peers(config: NodeConfig, origin: int, timestamp: int) -> PeerAnswers:
    """Ask every other node of the cluster at once. The arguments are those of an `AskPeers`."""
    peers = _peers(config)
    question = Confirmation(origin, timestamp)
    with trio.move_on_after(ANSWER_SECONDS):
        async with trio.open_nursery() as nursery:
            for peer in peers:
                if peer.address:
                    nursery.start_soon(ask_peer, config, peer, question.exchange())
    return question.result(len(peers))


def _peers(config: NodeConfig) -> list[PeerAddress]:
    """The nodes of the stored rings, and the configured peers of regions without one."""
    try:
        stored = RingFile(config.data, "ring").load()
        rings = decode_rings(stored) if stored else []
    except CorruptionError:
        return []  # the node recovers its rings later
    configured = {(peer.region, peer.node): peer.address for peer in config.peers}
    regions = {ring.region for ring in rings}
    addresses = {name: address for name, address in configured.items() if name[0] not in regions}
    for ring in rings:
        unnamed = configured.get((ring.region, None)) if len(ring.nodes) == 1 else None
        for name, node in ring.nodes.items():
            addresses[ring.region, name] = configured.get((ring.region, name)) or unnamed or node.address
    addresses.pop((config.region, config.node), None)
    return [PeerAddress(*name, address) for name, address in addresses.items()]
