"""Who follows whom, and which origins a link carries. Pure: no I/O, no clock.

Where every node holds everything, an origin has to cross to another region once: there one node, the gateway, follows
it and relays it to its neighbours. Each node derives the gateways from the lost links and the live nodes of its region
(link_graph.py).

Nodes may see different neighbours alive for a while. Two gateways of one origin are then one too many, which costs
traffic: what arrives twice is ignored. None at all, or a relay that has nothing to relay, is what `Stalls` finds:
a peer that lacks something and doesn't get it gets it from whoever sees that.

Between regions an origin goes the ways of the topology (see region_paths.py): a hub speaks for those of others, too.

Where each node holds some partitions only, none can stand in for another: its own log lacks changes of each other
origin that a third one needs. So there each node follows every other one itself, and the gateway passes on what it
receives, not what it has: see relays.py.
"""

from collections.abc import Iterable, Mapping, Set
from typing import NamedTuple

from everwrite.server.common.placement.link_graph import LinkGraph, Place
from everwrite.server.common.placement.region_paths import Paths

__all__ = ["Selection", "Stalls", "TopologyView"]


class Selection(NamedTuple):
    """What a link carries: the updates of these stores, and of users' keys those in these partitions (a bitmap; empty:
    all). Of `relayed` instead while the peer passes them on."""

    store_ids: frozenset[int]
    partitions: bytes = b""
    relayed: bytes = b""


class TopologyView(NamedTuple):
    """What a node knows when it decides: itself, which nodes of its region are alive (itself among them), and which
    node each store, by its id, belongs or belonged to. `whole`: the nodes of its region hold everything, each of them.
    `paths`: the ways between regions; `brought`: the stores whose updates come to the region by way of another one, and
    over this node's links.
    """

    own: Place
    own_store: int
    alive: frozenset[str]
    places: Mapping[int, Place]
    whole: bool = True
    paths: Paths = Paths()
    brought: frozenset[int] = frozenset()
    graph: LinkGraph = LinkGraph()

    def follows(self, peer: Place) -> bool:
        """Whether this node receives the peer's log from the peer itself."""
        return peer.region == self.own.region or not self.whole or self._gateway(peer) == self.own.node

    def carried(self, peer: Place, peer_store: int, stores: Iterable[int]) -> frozenset[int]:
        """Those of `stores`, the ids of all stores that this one knows, whose updates the link to the peer carries.

        Always the peer's own, which gives it back what it has lost, and this node's own, unless that goes by way of
        another region. From a node that may not hold everything, its own alone. Otherwise also:

        - across regions, those of neighbours that are down or cut off from there, and those of other regions that go by
          way of this one, each from one node;
        - within the region, those that enter it at this node or at one that the peer has lost, those of nodes that are
          down or cut off, of which any node may hold the most, and stores of unknown nodes.
        """
        own, near = self.own, peer.region == self.own.region
        carried = {self.own_store} if near or self.paths.passes(own.region, own.region, peer.region) else set()
        if not self.whole:
            return frozenset(carried)
        carried.add(peer_store)
        for store in stores:
            place = self.places.get(store)
            if place is None:
                wanted = near
            elif not near and not self.paths.passes(own.region, place.region, peer.region):
                wanted = False
            elif near and place.region != own.region and self.paths.way(place.region, own.region)[-2] != place.region:
                # Which node of a hub passes it on is settled there.
                wanted = store in self.brought
            elif place.region != own.region:
                gateway = self._gateway(place)
                wanted = self._relays(gateway, peer) or (near and (place, own.region) in self.graph.cut_off)
            elif place.node in self.alive and (place, peer.region) not in self.graph.cut_off:
                wanted = self._relays(place.node, peer)
            else:
                wanted = near or self.graph.speaker(place, peer.region, self.alive) == own.node
            if wanted:
                carried.add(store)
        return frozenset(carried)

    def may_help(self, store: int) -> bool:
        """Whether a link may carry a stalled store beyond its share. A sharded node has only its own log in full."""
        return self.whole or store == self.own_store

    def _gateway(self, followed: Place) -> str:
        return self.graph.gateway(followed, self.own.region, self.alive)

    def _relays(self, source: str, peer: Place) -> bool:
        """Whether this node sends the peer a log that the region has from its node `source`."""
        region, node = self.own
        return source == node or (peer.region == region and self.graph.is_lost(Place(region, source), peer))


class Stalls:
    """Tracks the origins that one peer lacks and makes no progress in.

    An origin is stalled from the time that the peer's position has stood still for `after` seconds while this node
    held more, until the peer has what this node held at that time: the usual way then has to fail anew.
    """

    def __init__(self, after: float) -> None:
        self._after = after
        # The position that stands still and since when; of what is stalled, the position to get to.
        self._still: dict[int, tuple[int, float]] = {}
        self._stalled: dict[int, int] = {}

    def look(self, now: float, peer: Mapping[int, int], here: Mapping[int, int]) -> Set[int]:
        """The origins that are stalled now, given the peer's applied vector and this node's."""
        for origin, target in list(self._stalled.items()):
            if peer.get(origin, 0) >= target:
                del self._stalled[origin]
        before, self._still = self._still, {}
        for origin, held in here.items() - peer.items():
            if (position := peer.get(origin, 0)) >= held:
                continue
            still = before.get(origin)
            if still is None or still[0] != position:
                still = position, now
            elif now - still[1] >= self._after:
                self._stalled.setdefault(origin, held)
            self._still[origin] = still
        return self._stalled.keys()
