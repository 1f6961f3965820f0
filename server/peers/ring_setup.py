"""How a node comes by its first ring, from its configuration."""

from __future__ import annotations

from everwrite.api.database import Database
from everwrite.errors import ConfigError
from everwrite.server.conf.config import NodeConfig
from everwrite.server.peers.membership import RingSetup
from everwrite.server.placement.file import RingFile
from everwrite.server.placement.ring import RingNode, initial_ring

__all__ = ["ring_setup"]


def ring_setup(config: NodeConfig, store: Database | None) -> RingSetup:
    """The ring of the nodes that are configured, unless the data folder has a later one or another node has to tell it.

    `store` is what can be reconciled with other nodes. Raises `ConfigError` when no ring can be made of them.
    """
    kept = RingFile(config.data, "ring"), RingFile(config.data, "ring-votes")
    if config.join:
        return RingSetup(None, config.partitions, *kept, store, config.moves_at_once)
    nodes = [RingNode(config.node, own_address(config), config.weight, config.rack, config.roles)]
    nodes += [
        RingNode(peer.node, peer.address, peer.weight, peer.rack, peer.roles)
        for peer in config.peers
        if peer.region == config.region and peer.node is not None
    ]
    try:
        ring = initial_ring(config.region, nodes, config.partitions, config.replication_factor)
    except ValueError as error:
        raise ConfigError(f"the nodes of region {config.region} make no ring: {error}") from None
    return RingSetup(ring, config.partitions, *kept, store, config.moves_at_once)


def own_address(config: NodeConfig) -> str:
    """Where others reach this node; empty when only they know."""
    if config.peer_address or not config.peer_port or config.peer_host in ("0.0.0.0", "::"):
        return config.peer_address
    host = f"[{config.peer_host}]" if ":" in config.peer_host else config.peer_host
    return f"{host}:{config.peer_port}"
