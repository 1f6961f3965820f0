"""How a node comes by its first ring, from its configuration."""

import logging

from everwrite.api.database import Database
from everwrite.errors import ConfigError, translating
from everwrite.integrity.node_state import REBUILDING
from everwrite.server.common.placement.file import RingFile, decode_rings, encode_rings
from everwrite.server.common.placement.replica_groups import grouped_ring
from everwrite.server.common.placement.ring import Ring, RingNode, initial_ring
from everwrite.server.common.placement.spares import whole_ring
from everwrite.server.common.settings.config import NodeConfig
from everwrite.server.common.util.addresses import ANY_HOST, is_loopback
from everwrite.server.replication.protocol.reports import has_run
from everwrite.server.replication.protocol.ring.membership import RingSetup
from everwrite.server.replication.protocol.ring.ring_recovery import RingTraces, ring_traces

__all__ = ["announced_address", "check_ring_file", "own_ring_node", "ring_setup"]

logger = logging.getLogger("everwrite.node")


def ring_setup(config: NodeConfig, store: Database | None) -> RingSetup:
    """The ring of the nodes that are configured, unless the data folder has a later one or another node has to tell it.

    `store` is what can be reconciled with other nodes. Raises `ConfigError` when no ring can be made of them, or
    when the stored rings name other nodes and this one has no certificates to reach them.
    """
    kept = RingFile(config.data, "ring"), RingFile(config.data, "ring-votes")
    ring = plain = None if config.join else _configured_ring(config)
    spreads = config.spread or config.redis_cluster or (store is not None and store.placement.slots)
    whole = None if plain is None or spreads else whole_ring(plain)
    if store is not None and ring is not None:
        traces = ring_traces(store, config.region)
        # A node of a sharded region records its partitions.
        ring = whole if whole is not None and not any(traces.nodes.values()) else traces.layout_of(ring)
        _fit_stored_rings(config, store, ring, *kept)
    lost = None if store is None else check_ring_file(config.region, store, ring, *kept)
    version = RingFile(config.data, "features") if store is not None else None
    founding = None if store is None or plain is None or lost else _founding_ring(store, plain, whole, kept[0])
    ring = plain if founding is not None else ring
    return RingSetup(
        None if lost else ring, config.partitions, *kept, store, config.moves_at_once, lost, version, founding,
        config.join_cluster,
    )  # fmt: skip


def _founding_ring(store: Database, configured: Ring, whole: Ring | None, file: RingFile) -> Ring | None:
    """The first ring of a new region, if the node has to find out whether its region is one; see founding.py."""
    if store.key_count() or ring_traces(store, configured.region).epoch:
        return None
    new = whole or grouped_ring(configured)
    if file.load() is not None:
        return new or configured
    if new is None or has_run(store):
        return None
    file.save(encode_rings(()))  # so that the node goes on waiting after a restart
    return new


def _is_restored(store: Database, file: RingFile) -> bool:
    """Whether a saved ring may come from another deployment. That of a node that replaces its store does not."""
    return not has_run(store) and not store.files.exists(file.path.with_name(REBUILDING))


def _fit_stored_rings(config: NodeConfig, store: Database, configured: Ring, file: RingFile, votes: RingFile) -> None:
    """Let a restored directory start another deployment, such as a staging copy, where that hides no data."""
    saved = file.load()
    rings = {ring.region: ring for ring in decode_rings(saved)} if saved is not None else {}
    if (own := rings.get(config.region)) is None:
        return
    alone = config.certs is None and not config.peers
    stranded = alone and (len(rings) > 1 or set(own.nodes) != {config.node})
    differs = own.digest() != configured.digest()
    if _is_restored(store, file):
        # A first ring only repeats the settings of its time, so the present settings take precedence.
        if own.epoch == 1 and (differs or stranded) and not own.sharded and config.node in configured.data_nodes():
            logger.warning(
                "this directory comes from another deployment (members: %s); its stored rings are replaced by the "
                "configured one [event=ring_replaced]", ", ".join(sorted(own.nodes)),
            )  # fmt: skip
            votes.remove()
            file.remove()
            return
        if stranded and set(own.nodes) == {config.node}:
            file.save(encode_rings([own]))
            return
    if stranded:
        others = sorted({f"{r.region}/{n}" for r in rings.values() for n in r.nodes} - {f"{own.region}/{config.node}"})
        raise ConfigError(
            f"{file.path} names other nodes ({', '.join(others)}), but this node has no certificates to reach them. "
            "Configure its certificates; or, to run a restored backup alone, first run `everwrite ring recover "
            f"DIRECTORY --region {config.region} --member {config.node}=HOST:PORT --force`"
        )


def check_ring_file(
    region: str, store: Database, configured: Ring | None, file: RingFile, votes: RingFile
) -> RingTraces | None:
    """Prepare a directory that has no ring of `region`. Returns the traces of the ring that it has lost, if any."""
    saved = file.load()
    others = {ring.region for ring in decode_rings(saved)} if saved is not None else set()
    if region in others:
        return None
    # A node that has been running without the file is judged by its own entries, not those of its predecessors.
    traces = ring_traces(store, region, [store.store_id] if has_run(store) and saved is None else None)
    if traces.epoch > 1 and not (configured is not None and traces.confirm(configured)):
        logger.error(
            "%s is missing, but the data was placed by ring %d (members: %s). The node serves nothing until a node of "
            "its region sends the ring; if none has it, run `everwrite ring recover` [event=ring_lost]",
            file.path, traces.epoch, ", ".join(sorted(traces.nodes)) or "unknown",
        )  # fmt: skip
        if saved is None:
            file.save(encode_rings(()))  # keeps the finding across restarts
        return traces
    if saved is not None and configured is not None and (traces.epoch > 1 or _is_restored(store, file)):
        if others and not traces.epoch:
            logger.warning(
                "this directory comes from a node of another region, and has only the partitions of that node; it now "
                "starts region %s [event=region_renamed]", region,
            )  # fmt: skip
        votes.remove()
        file.remove()
    return None


def own_ring_node(config: NodeConfig) -> RingNode:
    """This node as a member of a ring, according to its configuration."""
    return RingNode(config.node, own_address(config), config.weight, config.rack, config.roles)


def _configured_ring(config: NodeConfig) -> Ring:
    nodes = [own_ring_node(config)]
    nodes += [
        RingNode(peer.node, peer.address, peer.weight, peer.rack, peer.roles)
        for peer in config.peers
        if peer.region == config.region and peer.node is not None
    ]
    with translating(ValueError, ConfigError, f"the nodes of region {config.region} make no ring: "):
        return initial_ring(config.region, nodes, config.partitions, config.replication_factor)


def own_address(config: NodeConfig) -> str:
    """Where others reach this node; empty when only they know."""
    if config.peer_address or not config.peer_port or config.peer_host in ANY_HOST:
        return config.peer_address
    host = f"[{config.peer_host}]" if ":" in config.peer_host else config.peer_host
    return f"{host}:{config.peer_port}"


def announced_address(config: NodeConfig) -> str:
    """The address that this node tells its peers. A loopback listener is no use to others, unless it is advertised."""
    return config.peer_address if is_loopback(config.peer_host) else own_address(config)
