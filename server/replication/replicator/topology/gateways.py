"""Decides which peers this node follows, and which logs each of its links carries. Sans-I/O.

In an unsharded region one node, the *gateway*, follows each remote node and passes its log on. A node that is alone in
its region, or in a sharded one, follows every peer and sends its own log; relays.py has the relays of the latter.
"""

import math
from collections.abc import Iterable, Mapping
from typing import Final

from everwrite.api.database import Database
from everwrite.errors import PeerError
from everwrite.server.common.placement.link_graph import LinkGraph, Place, gateway_of
from everwrite.server.common.placement.region_paths import MESH, Paths, Topology
from everwrite.server.common.placement.ring import Ring, bitmap_of, partitions_in
from everwrite.server.common.placement.topology import Selection, TopologyView
from everwrite.server.replication.protocol.identity.expulsions import (
    expelled_stores,
    places_of_stores,
    regions_out,
    stores_over,
)
from everwrite.server.replication.protocol.peer import Peer, PeerTable
from everwrite.server.replication.protocol.protocol import Identity
from everwrite.server.replication.protocol.receiver import Receiver
from everwrite.server.replication.protocol.reports import Reporter, origin_names
from everwrite.server.replication.protocol.ring.membership import Membership
from everwrite.server.replication.protocol.sender import Sender
from everwrite.server.replication.protocol.wire.messages import Batch, Heartbeat, Hello, KeyState, Message, Route
from everwrite.server.replication.replicator.region import Region
from everwrite.server.replication.replicator.topology.rests import Rests
from everwrite.util.backoff import Backoff

__all__ = ["STANDBY", "Gateways"]

# A node that lags this much behind another region's log does not offer to pass it on, and marks its name with BEHIND.
PASSED_SECONDS: Final = 3.0
BEHIND: Final = "!"
# How often the names of origins and the expulsions are read from the store.
NAMES_INTERVAL: Final = 0.2
# A new view rearranges every link. With many peers, changes are gathered for so long. The time doubles while they keep
# coming (flap damping): under overload, rerouting would otherwise cause the lag that causes more rerouting.
PACE: Final = Backoff(0.25, 4.0)
# The cause with which a node leaves a peer that another node of its region follows.
STANDBY: Final = "standby"
_NOBODY: Final[frozenset[str]] = frozenset()


class Gateways:
    """Chooses the logs that this node follows and sends. `region` knows the live nodes, `membership` the rings."""

    def __init__(
        self,
        store: Database,
        identity: Identity,
        peers: PeerTable,
        reporter: Reporter,
        region: Region,
        membership: Membership,
        rests: Rests,
        topology: Topology = MESH,
    ) -> None:
        self._store, self._peers, self._reporter, self._region = store, peers, reporter, region
        self._membership, self._rests = membership, rests
        self._own = Place(identity.region, identity.node)
        self._topology = self._configured = topology
        self.passes_on = topology.passes_on  # through hubs, so `note_batch` and `committed` have to be called
        self.graph = LinkGraph()  # the lost links; takes effect with the next `look` that is stirred
        # Cache of `whole`: the ring, and the result for it.
        self._whole_cache: tuple[Ring | None, bool] = None, False
        # The ring, the partitions being handed off, and under these the partitions whose keys are here (None: all).
        self._kept: tuple[Ring | None, frozenset[int], frozenset[int] | None] = None, frozenset(), None
        # The live nodes and the paths from which the links were last arranged, and the inputs of its `places`.
        self._view = TopologyView(self._own, store.store_id, frozenset({self._own.node}), {}, self.whole)
        self._place_inputs: tuple[object, ...] = ()
        # In a sharded region, the live data nodes. Each can relay a log, also for partitions that it lacks.
        self._relay_nodes: frozenset[str] = frozenset()
        # `PeerTable.arranged`, `Membership.unmet` and `Region.complete` at the last `look`, to notice their changes.
        self._peers_version = 0
        self._unmet: frozenset[tuple[str, str]] = frozenset()
        self._was_complete: bool | None = None
        self._must_rearrange = False  # the next `look` has all links arranged anew
        self._has_news = False  # a heartbeat or the log may have changed the view
        self._flaps, self._paced_until = 0, -math.inf  # see PACE
        # Kept by `read_names`: each store's node, the origins that this covers, and the time of the next reading.
        self._names: dict[int, Place] = {}
        self._named_origins: frozenset[int] = frozenset()
        self._next_read_at = -math.inf
        # Stores that no longer write. `look` leaves out the regions of expelled ones while `_has_new_expulsions`.
        self._expelled = expelled_stores(store)
        self._has_new_expulsions = bool(self._expelled)
        self._retired: frozenset[int] = frozenset()
        # With hubs: the stores whose updates reach this node first in its region, so that it has to pass them on. They
        # follow from the region of the last batch, and from how that batch has changed the applied vector.
        self._brought: frozenset[int] = frozenset()
        self._source_region: str | None = None
        self._last_applied: dict[int, int] = {}
        self._committed: Mapping[int, int] = {}  # the last argument of `committed`
        # With hubs: the links from other regions, the regions that lag by PASSED_SECONDS, and all with their marks.
        self._remote_links: list[tuple[str, Receiver]] = []
        self._late_regions: list[str] = []
        self._linked_regions: set[str] = set()
        self.lagging = False  # a region may cross that threshold within a second
        self._told_reach: tuple[tuple[str, ...], tuple[str, ...]] = (), ()  # `reaches`: to this region, and to others
        # Caches: of `_carried` under `_view`, as (peer's store, origins, result), and of `_partitions` under `_kept`.
        self._carried_cache: dict[Place, tuple[int, frozenset[int], frozenset[int]]] = {}
        self._sent_partitions: dict[tuple[str, str, bytes], bytes] = {}
        self.residency = membership.residency
        self.residency.followers.append(self._rearrange)

    def _rearrange(self) -> None:
        self._must_rearrange = True

    @property
    def anywhere(self) -> bool:
        """Whether changes may arrive through other nodes than their authors, which then need acknowledgements too."""
        return self.passes_on or len(self._peers) > 1 or any(peer.region == self._own.region for peer in self._peers)

    @property
    def _has_stand_ins(self) -> bool:
        """Whether a neighbour or a hub may carry logs in place of this node."""
        ring = self._membership.ring
        return self.passes_on or ring is None or len(ring.nodes) > 1

    @property
    def whole(self) -> bool:
        """Whether every data node of the region has all keys, this node is one of them, and no partition moves."""
        ring = self._membership.ring
        if ring is not self._whole_cache[0]:
            settled = ring is not None and not ring.sharded and not ring.moving()
            self._whole_cache = ring, settled and not self._stores_nothing
        return self._whole_cache[1]

    def is_eager(self, link: Sender) -> bool:
        """Whether changes may leave on a link while the local fsync runs.

        A power loss may then take changes that the peer has. They come back by its log, but only if that has all keys.
        """
        identity = link.session.identity
        near = identity is not None and identity.region == self._own.region
        return near and self.whole and not self._membership.anywhere_sharded

    def look(self, now: float, *, stirred: bool) -> bool:
        """Update the view of the live nodes and paths. Returns whether the links have to be arranged anew.

        `stirred`: something may have happened to a link since.
        """
        if self._has_new_expulsions:
            self._has_new_expulsions = False
            for region in regions_out(self._expelled, self._stores()) - {self._own.region}:
                self._membership.leave_out(region)
        ring, leaving = self._membership.ring, self._membership.leaving
        anew = self._must_rearrange or self._peers.arranged != self._peers_version
        self._must_rearrange, self._peers_version = False, self._peers.arranged
        anew |= self._membership.unmet != self._unmet
        topology = self._membership.topology or self._configured
        if self.residency.active:
            topology = self.residency.usable(topology, self._membership.rings())
        if topology is not self._topology and topology != self._topology:
            # Others may do so a little earlier or later: see region_paths.py.
            self._topology, self.passes_on = topology, topology.passes_on
            self._place_inputs, self._told_reach, self.lagging, anew = (), ((), ()), False, True
        self._unmet = self._membership.unmet
        if self._kept[0] is not ring or self._kept[1] != leaving:
            anew = True
            held = self._membership.holdings()
            self._sent_partitions.clear()
            self._kept = ring, leaving, None if ring is None or len(held) == ring.partitions else held | leaving
        # A node that has caught up may relay from then on.
        stirred |= anew or self._has_news or self._region.complete is not self._was_complete
        self._has_news = False
        if not self._has_stand_ins or not (stirred or self.passes_on):
            return anew
        if now < self._paced_until and not anew:
            self._has_news = (self.passes_on and self._note_brought() != self._view.brought) or stirred
            return False
        brought = self._view.brought
        if self.passes_on:
            stirred |= self._look_at_links(stirred)
            brought = self._note_brought()
        renewed = (stirred or brought != self._view.brought) and self._renew_view(brought)
        if renewed and self._peers.many:
            # Only under overload is damping worth a later failover.
            flapping = self._rests.is_overloaded() and now < self._paced_until + PACE.delay(self._flaps)
            self._flaps = self._flaps + 1 if flapping else 0
            self._paced_until = now + PACE.delay(self._flaps)
        return renewed or anew

    def next_time(self) -> float | None:
        """When a `look` that was put off is due; None if there is none."""
        return self._paced_until if self._has_news and self._paced_until > -math.inf else None

    def _renew_view(self, brought: frozenset[int]) -> bool:
        """Rebuild the view. Returns whether it has changed."""
        ring = self._membership.ring
        self._was_complete = self._region.complete
        # Suspected ones included: to take over from a node that is slow for a second costs more than to wait.
        alive = self._region.others_connected()
        # A node that is catching up would relay late, so it is a gateway only while it has no live neighbour.
        if self._region.complete or not alive:
            alive |= {self._own.node}
        holders = ring.data_nodes() if ring is not None and not self.whole and not self._stores_nothing else ()
        relay_nodes = frozenset(self._membership.heard().intersection(holders)) if holders else _NOBODY
        before, places = self._view, self._view.places
        inputs = self._names, [(peer.region, peer.node, peer.origin) for peer in self._peers]
        if inputs != self._place_inputs:
            self._place_inputs, places = inputs, {**self._names, **_places(self._peers), before.own_store: self._own}
        paths = self._paths()
        view = TopologyView(self._own, before.own_store, alive, places, self.whole, paths, brought, self.graph)
        if view == before and relay_nodes == self._relay_nodes:
            return False
        self._view, self._relay_nodes = view, relay_nodes
        self._carried_cache.clear()
        return True

    # -- between regions --------------------------------------------------------------------------

    def handle(self, _now: float, link: Receiver | Sender, message: Message) -> bool:
        """Note the regions that a peer reaches, and the source of changes. It never consumes the message."""
        if isinstance(message, Heartbeat):
            if message.reaches is not None:
                before, link.session.reaches = link.session.reaches, frozenset(message.reaches)
                self._has_news |= link.session.reaches != before
            self._has_news |= isinstance(link, Receiver) and link.complete != message.complete
        elif isinstance(message, (Batch, KeyState)):
            self.note_source(link)
        return False

    def note_source(self, link: Receiver | Sender) -> None:
        """The changes that are applied next come from this link."""
        if link.session.identity is not None:
            self._source_region = link.session.identity.region

    def note_batch(self, link: Receiver) -> bool:
        """A batch of this link has been applied. Returns whether `look` has to follow."""
        self.note_source(link)
        return self._note_brought() != self._view.brought

    def _note_brought(self) -> frozenset[int]:
        """The stores whose updates this node is the first of its region to have."""
        brought, places = self._brought, self._view.places
        before, self._last_applied = self._last_applied, self._store.applied_dict()
        far = self._source_region != self._own.region
        for origin, _ in self._last_applied.items() ^ before.items():
            if ((store := origin >> 16) in brought) == far:
                continue
            # Neighbours send their own updates themselves.
            if store not in places or places[store].region != self._own.region:
                brought ^= {store}
        self._brought = brought
        return brought

    def reaches(self, link: Receiver | Sender) -> tuple[str, ...]:
        """`Heartbeat.reaches` for a link: the regions to which this node can pass changes on."""
        near = link.session.identity is not None and link.session.identity.region == self._own.region
        return self._told_reach[0 if near else 1]

    def tells_anew(self) -> bool:
        """Update `reaches`. Returns whether it has changed, so that heartbeats are due."""
        before = self._told_reach
        if self.passes_on:
            there = self._view.paths.reach[self._own.region] if self.whole else ()
            self._told_reach = tuple(sorted(self._linked_regions)), tuple(sorted(there))
        return self._told_reach != before

    def committed(self, positions: Mapping[int, int]) -> None:
        """Acknowledge to their authors the changes that have arrived through hubs."""
        for peer in self._peers if self.passes_on else ():
            link, origin = peer.receiver, peer.origin or 0
            if link is not None and positions.get(origin) != self._committed.get(origin):
                # The other positions follow with the next heartbeat.
                frame = link.remind({origin: positions.get(origin, 0)}) if link.session.hello is not None else None
                self._membership.send(link, [frame] if frame is not None else [])
        self._committed = positions

    def route(self, peer: Peer) -> tuple[bool, str | None]:
        """How this node's changes get to a peer: whether through another node of its region, and by way of which other
        region, if any."""
        own = self._own.region
        via = self._view.paths.way(own, peer.region)[1] if peer.region != own and self.passes_on else own
        return self._reached_otherwise(peer), None if via in (own, peer.region) else via

    def hubs(self) -> dict[str, str]:
        """For each region that gets this region's changes through a hub, the first hub on the way."""
        if not self.passes_on:
            return {}
        own, paths = self._own.region, self._view.paths
        regions = {*self._topology.regions, *(name for names in paths.reach.values() for name in names)} - {own}
        return {region: hub for region in sorted(regions) if (hub := paths.first_hub(own, region))}

    def _look_at_links(self, stirred: bool) -> bool:
        """Note the regions whose logs this node receives, and which lag. Returns whether that may have changed."""
        if stirred:
            links = [(peer.region, peer.receiver) for peer in self._peers if peer.region != self._own.region]
            self._remote_links = [
                (name, link) for name, link in links if link is not None and link.session.hello is not None
            ]
        lags = [
            (region, lag) for region, link in self._remote_links if (lag := link.lag_seconds()) >= PASSED_SECONDS - 1
        ]
        self.lagging, late = bool(lags), [region for region, lag in lags if lag >= PASSED_SECONDS]
        if not stirred and late == self._late_regions:
            return False
        self._late_regions, self._linked_regions = (
            late,
            {BEHIND + region if region in late else region for region, _ in self._remote_links},
        )
        return True

    def _paths(self) -> Paths:
        """The current paths between regions. The object is reused while they are unchanged, since it caches them."""
        reach: dict[str, frozenset[str]] = {}
        if self.passes_on:
            own = self._own.region
            for peer in self._peers:
                for link in (peer.receiver, peer.sender):
                    if link is not None:
                        reach[peer.region] = reach.get(peer.region, _NOBODY) | link.session.reaches
            # The region cannot pass on a log in which any of its nodes lags.
            near = reach.get(own, _NOBODY) | self._linked_regions
            reach[own] = frozenset([name for name in near if name[0] != BEHIND and BEHIND + name not in near])
        paths = self._view.paths
        return paths if paths.reach == reach and paths.topology is self._topology else Paths(self._topology, reach)

    def read_names(self, now: float) -> None:
        """Read the names of origins and the expulsions from the store, if that is due."""
        if now < self._next_read_at:
            return
        self._has_news = True
        self._next_read_at = now + NAMES_INTERVAL * (5 if self._peers.many else 1)
        expelled = expelled_stores(self._store)
        if expelled != self._expelled:
            # Acted on by `look`: then all links are arranged anew before this node reports by other rings.
            self._expelled, self._has_new_expulsions = expelled, True
        applied = self._store.applied
        origins = frozenset(applied)
        if origins != self._named_origins:
            names = origin_names(self._store)
            self._names = {origin >> 16: Place(*name) for origin, name in names.items()}
            # An origin's name is the first of its updates; one that still lacks it is looked for again.
            self._named_origins = origins & frozenset(names)
        linked = (peer for peer in self._peers if peer.receiver is not None or peer.sender is not None)
        there = {**_places(linked), self._store.store_id: self._own}
        over = stores_over({**self._names, **there}, there, applied, self._membership.rings())
        if over != self._retired:
            self._retired, self._must_rearrange = over, True

    def _stores(self) -> list[tuple[str, int]]:
        """The region and newest store of each node that is known."""
        applied, newest = self._store.applied, dict[tuple[str, str], int]()
        names = origin_names(self._store)
        for origin in sorted(names, key=lambda origin: applied.get(origin, 0)):
            newest[names[origin]] = origin >> 16
        newest |= {(place.region, place.node): store for store, place in _places(self._peers).items()}
        places = places_of_stores(self._store, self._peers)
        return [(place[0], store) for place, store in newest.items() if places[store] == place]

    def follows(self, peer: Peer) -> bool:
        """Whether this node should dial the peer and receive its log."""
        if peer.region in self._membership.left_out:
            return False
        if peer.region == self._own.region:
            return True
        if self._stores_nothing:
            return False
        if not self._has_stand_ins or peer.node is None or (peer.region, peer.node) in self._unmet:
            return True
        return self._view.follows(Place(peer.region, peer.node)) or self._owes(peer)

    def others_follow(self) -> list[Peer]:
        """The peers in other regions whose gateway is another node while this whole region is up."""
        near = [peer.node for peer in self._peers if peer.region == self._own.region and peer.node]
        nodes = frozenset(ring.data_nodes() if (ring := self._membership.ring) else (self._own.node, *near))
        far = (peer for peer in self._peers if peer.region != self._own.region)
        return [
            peer for peer in far if peer.node and gateway_of(Place(peer.region, peer.node), nodes) != self._own.node
        ]

    def relay(self, peer: Peer) -> str | None:
        """The node that relays a remote peer's log in this sharded region; None if each node gets it directly."""
        if peer.region == self._own.region or peer.node is None or len(self._relay_nodes) < 2:
            return None
        gateway = self._view.graph.gateway(Place(peer.region, peer.node), self._own.region, self._relay_nodes)
        # Only the peer itself can return the tail that this node has lost of its own log.
        return None if gateway != self._own.node and self._owes(peer) else gateway

    def selection(self, now: float, link: Sender) -> Selection:
        """What the link to a peer carries. Raises PeerError when what it wants makes no sense."""
        hello = link.session.hello
        assert hello is not None, "before its hello nothing is known of a peer"
        carried, partitions = self._carried(now, link, hello), self._partitions(link, hello)
        if self.residency.plan.epoch:
            carried = self.residency.relayable(carried, hello.region)
            if not partitions and self.residency.lacking(hello.region):
                # As from a sharded node: a resync then claims only the carried stores, and passes on no horizon.
                partitions = b"\xff"
        if link.route is not Route.RELAYING or not partitions:
            return Selection(carried, partitions, partitions)
        # Always a bitmap: without one, a resync would pass on claims and a horizon that do not hold for the receiver.
        kept = self._kept[2]
        every = range(8 * len(partitions))
        return Selection(carried, partitions, bitmap_of(every if kept is None else kept, len(every)))

    def _carried(self, now: float, link: Sender, hello: Hello) -> frozenset[int]:
        # The applied vector, not the durable one: without durability `always`, streams carry more than is durable.
        place, here = Place(hello.region, hello.node), self._store.applied_dict()
        stalled = [origin >> 16 for origin in link.stalls.look(now, link.acked, here)]
        # Every node sends the logs of retired stores, since it may be the only one with their last updates.
        if not self._has_stand_ins:
            return self._retired.union(self._expelled, stalled, (self._store.store_id, hello.store_id))
        peer_store, found = hello.store_id, self._carried_cache.get(place)
        if found is None or found[0] != peer_store or not found[1].issuperset(here):
            carried = self._view.carried(place, peer_store, {origin >> 16 for origin in here})
            self._carried_cache[place] = found = peer_store, frozenset(here), carried
        if not (stalled or self._expelled or self._retired):
            return found[2]
        helped = [store for store in stalled if self._view.may_help(store)]
        return found[2].union(helped, self._expelled, self._retired if self.whole else ())

    def _partitions(self, link: Sender, hello: Hello) -> bytes:
        """The partitions that a link carries: `wanted`, without those that this node has handed off and purged.

        A neighbour also gets those that this node's ring gives it. Otherwise a write could skip that replica before it
        has asked for the partition, and still count as acknowledged.
        """
        if self._kept[0] is not self._membership.ring:
            return self._find_partitions(link, hello)
        key = hello.region, hello.node, link.wanted
        if (found := self._sent_partitions.get(key)) is None:
            if len(self._sent_partitions) > 2 * len(self._peers):
                self._sent_partitions.clear()
            found = self._sent_partitions[key] = self._find_partitions(link, hello)
        return found

    def _find_partitions(self, link: Sender, hello: Hello) -> bytes:
        kept = self._kept[2]
        wanted = self.wanted(link, hello)
        if kept is None or self._membership.ring is None:
            return wanted
        partitions = self._membership.ring.partitions
        chosen = partitions_in(wanted) if wanted else frozenset(range(partitions))
        # A bitmap even for all: without one, a resync would claim other nodes' writes that skipped this node.
        return bitmap_of(chosen & kept, partitions)

    def wanted(self, link: Sender, hello: Hello) -> bytes:
        """The partitions that the peer wants, or holds by this node's ring (a bitmap; empty: all)."""
        ring, wanted = self._membership.ring, link.wanted
        if ring is None or not wanted:
            return wanted
        if 8 * len(wanted) != ring.partitions:
            raise PeerError(
                f"{link.session.who} wants partitions by a bitmap of {len(wanted)} bytes, but there are "
                f"{ring.partitions} partitions: configure the same number in the whole cluster",
                cause="illegal_message",
            )
        chosen = partitions_in(wanted)
        if hello.region == self._own.region:
            chosen |= ring.holdings(hello.node)
        return b"" if len(chosen) == ring.partitions else bitmap_of(chosen, ring.partitions)

    def _reached_otherwise(self, peer: Peer) -> bool:
        """Whether this node's updates get to the peer through another node of its region."""
        ring = self._membership.ring_of(peer.region)
        if peer.sender is not None or peer.region == self._own.region or (ring is not None and ring.sharded):
            return False
        return any(other.sender is not None for other in self._peers if other.region == peer.region)

    @property
    def _stores_nothing(self) -> bool:
        ring = self._membership.ring
        return ring is not None and self._own.node not in ring.data_nodes()

    def _owes(self, peer: Peer) -> bool:
        """Whether the peer may hold updates of earlier incarnations of this node's store that are lost here."""
        if self._reporter.recovered:
            return False
        held = peer.held_of_ours
        return held is None or any(self._store.durable_applied.get(o, 0) < ts for o, ts in held.items())


def _places(peers: Iterable[Peer]) -> dict[int, Place]:
    """The node of each peer's store, by its hello."""
    return {
        peer.origin >> 16: Place(peer.region, peer.node)
        for peer in peers
        if peer.origin is not None and peer.node is not None
    }
