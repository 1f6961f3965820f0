"""The nodes that may vote on the cluster's configuration."""

from typing import TYPE_CHECKING

from everwrite.server.common.settings.global_config import Roll, voter
from everwrite.server.replication.protocol.identity.expulsions import expelled_stores
from everwrite.server.replication.protocol.reports import origin_names

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.replication.protocol.peer import PeerTable
    from everwrite.server.replication.protocol.ring.membership import Membership

__all__ = ["newest_stores", "roll_of"]


def roll_of(store: Database, membership: Membership) -> Roll:
    """The data nodes of all regions. Those whose store is known may vote."""
    own = membership.identity
    stores = {**newest_stores(store, membership.peers), (own.region, own.node): store.store_id}
    places = [(region, node) for region, ring in membership.rings().items() for node in ring.data_nodes()]
    return Roll(
        tuple(sorted(voter(*place, stores[place]) for place in places if place in stores)),
        frozenset(f"{store_id:012x}" for store_id in expelled_stores(store)),
        tuple(sorted("/".join(place) for place in places if place not in stores)),
    )


def newest_stores(store: Database, peers: PeerTable) -> dict[tuple[str, str], int]:
    """The id of the newest store of each node, by region and name."""
    applied, names = store.applied, origin_names(store)
    found = {names[origin]: origin >> 16 for origin in sorted(names, key=lambda origin: applied.get(origin, 0))}
    for peer in peers:
        if peer.origin is not None and peer.node is not None:
            found[peer.region, peer.node] = peer.origin >> 16
    return found
