"""Finds the links that this node has lost, and derives the region's view from all nodes' reports. Sans-I/O.

A node has *lost* a peer that has not answered it for a while, on its connection or its dials. It keeps dialling that
peer. Most pairs of nodes in different regions have no connection, so each reported loss makes the neighbours of either
end probe the other end: that tells a lost link from a lost node or region within one probe.

Only liveness depends on this view. See docs/internals/protocols/links.md.
"""

import logging
import math
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Final

from everwrite.server.common.placement.link_graph import LinkGraph, Place
from everwrite.server.replication.leadership.fitness import Fault, Fitness
from everwrite.server.replication.leadership.hold_down import HoldDown
from everwrite.server.replication.protocol.dialler import Dialler
from everwrite.server.replication.protocol.effects import Effect, Log
from everwrite.server.replication.protocol.peer import Peer, called
from everwrite.server.replication.protocol.ring.membership import Link, Membership
from everwrite.server.replication.protocol.wire.messages import LinkReport
from everwrite.server.replication.replicator.topology.link_reports import LinkReports
from everwrite.server.replication.replicator.topology.position_queries import PositionQueries
from everwrite.server.replication.replicator.topology.rests import Rests

__all__ = ["LinkMonitor"]

# Of the dial timeout: a peer is lost once it has not answered for so long.
LOST_PART: Final = 0.3
# The same in heartbeats, for a neighbour that is suspected or refuses dials.
NEAR_BEATS: Final = 2.5
# A detour has to last so long before it counts as a fault. When a whole site fails, all nodes notice within this time.
FAULT_SECONDS: Final = 4.0
# The same in heartbeats, for a neighbour that others have never lost.
NEAR_FAULT_BEATS: Final = 1.5
# When a node or region is back, all lost links to it are retried within this time.
RETURN_SECONDS: Final = 3.0
# The least time between reviews, with many peers.
PACE_SECONDS: Final = 0.25

_Links = frozenset[tuple[Place, Place]]


@dataclass(eq=False, repr=False)
class LinkMonitor:
    """Call `review` after each event, and at `next_time`. `connected()` gives the usable neighbours."""

    own: Place
    membership: Membership
    reports: LinkReports
    queries: PositionQueries
    dialler: Dialler
    rests: Rests
    fitness: Fitness
    connected: Callable[[], Collection[str]]
    near_interval: float  # between heartbeats within the region
    emit: Callable[[Effect], None]

    graph: LinkGraph = field(default_factory=LinkGraph)
    # By REGION/NODE, or NODE within the region: the neighbour that relays to a node in place of a lost link.
    detours: dict[str, str] = field(default_factory=dict)
    # The same for pub/sub, which needs a connection that the other region has dialled: for any lost link.
    message_detours: dict[str, str] = field(default_factory=dict)
    faults: int = 0

    def __post_init__(self) -> None:
        self._is_enabled = False
        self._due_at, self._paced_until = math.inf, -math.inf
        self._witness: tuple[Place, bool] | None = None  # and whether it answers
        self._silent: set[int] = set()  # connections
        self._lost: _Links = frozenset()
        self._shared: set[Place] = set()  # the lost peers that all neighbours have lost too, at some time
        self._replaced: set[Place] = set()  # the other lost peers, once a neighbour has linked to them
        self._hold_downs: defaultdict[Place, HoldDown] = defaultdict(HoldDown)
        self._returning: dict[Place, float] = {}  # until when
        self._needed_since: dict[Place, float] = {}  # the peers that it reaches only through a neighbour
        self.fitness.checks.append(lambda: self.faults)
        self.fitness.on_change = self._note_faults

    def enable(self) -> None:
        """Act on lost links from now on. All nodes must do so, or they would disagree on the gateways."""
        self._is_enabled = True

    def next_time(self) -> float | None:
        """When `review` is due; None if not before another event."""
        return None if (at := min(self._due_at, self.reports.due_at)) == math.inf else at

    def note_silence(self, now: float, peer: Peer, link: Link, *, silent: bool) -> bool:
        """Record whether heartbeats are overdue on a link. Returns whether that has changed."""
        if silent == (link.session.connection in self._silent):
            return False
        self._silent ^= {link.session.connection}
        if link is peer.receiver:
            peer.unanswered_since = link.session.heard_at if silent else None
        elif silent:
            self.dialler.probe(now, peer, since=link.session.heard_at)
        return True

    def note_witness(self, witness: tuple[Place, bool] | None) -> None:
        """Record which witness this node polls, and whether that answers."""
        if witness != self._witness:
            self._witness, self._due_at = witness, -math.inf

    def link_lost(self, link: Link) -> None:
        """Forget a connection."""
        self._silent.discard(link.session.connection)
        self.reports.link_lost(link)

    def lost(self) -> list[str]:
        """The peers that do not answer this node, as REGION/NODE."""
        return ["/".join(other) for one, other in self._lost if one == self.own]

    def reachable(self, connected: Mapping[str, list[str]]) -> dict[str, list[str]]:
        """The nodes of each other region that requests should go to, given the `connected` ones."""
        if not (self.detours or self._silent):
            return dict(connected)
        answering = {str(peer) for peer in self.membership.peers if self._is_linked(peer)}
        return {
            region: [name for name in names if name in answering]
            or [name for name in self.detours if name.startswith(f"{region}/")]
            or names
            for region, names in connected.items()
        }

    def review(self, now: float, *, stirred: bool) -> bool:
        """Bring this node's report, the graph, the detours and the faults up to date. Returns whether any changed.

        `stirred`: a link or a report may have changed.
        """
        if self.reports.due_at <= now:
            self.reports.flood(now)
        if not stirred and now < self._due_at:
            return False
        before, self._due_at = (self.graph, self.detours, self.message_detours, self.faults), math.inf
        reports, region = self.reports.by_place.items(), self.own.region
        self.fitness.neighbours = {place.node: each.faults for place, each in reports if place.region == region}
        if self._is_enabled and not self._is_calm() and self._has_come(now, self._paced_until):
            self._paced_until = now + PACE_SECONDS * self.membership.peers.many
            self._review(now)
        return (self.graph, self.detours, self.message_detours, self.faults) != before

    def _is_calm(self) -> bool:
        """Whether no link is lost or in doubt, nor was at the last review."""
        if self._lost or any(self.graph) or (self._witness is not None and not self._witness[1]):
            return False
        reports = self.reports.by_place.values()
        if any(each.lost or each.held_down or each.faults & Fault.CANNOT_STORE.value for each in reports):
            return False
        if any(each.asked or each.answers for each in reports):
            return False
        return all(peer.unanswered_since is None for peer in self.membership.peers)

    def _review(self, now: float) -> None:
        own, peers, before = self.own, self._data_peers(), self._lost
        reports = {place: each for place, each in self.reports.by_place.items() if place in peers}
        self._lost = lost = self._lost_links(now, peers, reports)
        self._probe(now, peers, before)
        self.queries.review(now, (peer for peer in self.membership.peers if self._is_lost(now, peer)))
        graph = LinkGraph(lost)
        neighbours = [Place(own.region, node) for node in sorted(self.connected())]
        # For each peer, the first neighbour that has a link to it.
        vias = {
            Place(*peer): place.node
            for place in reversed(neighbours)
            if place in reports and not graph.is_lost(own, place)
            for peer in reports[place].linked
        }
        # The other ends of this node's lost links.
        ends = {end for link in lost if own in link for end in link} - {own}
        self._shared &= ends
        self._shared |= {end for end in ends if all(graph.is_lost(each, end) for each in neighbours if each != end)}
        linked = {place for place, peer in peers.items() if self._is_linked(peer) and self._is_heard(now, peer)}
        if self._witness is not None and self._witness[1]:
            linked.add(self._witness[0])
        troubled = {other.region if one.region == own.region else one.region for one, other in lost}
        self.rests.suspend(troubled)
        self.reports.publish(
            now,
            lost=tuple(sorted(other for one, other in lost if one == own)),
            linked=tuple(sorted(place for place in linked if place.region in troubled)),
            held_down=self._hold_down(now, ends, vias),
        )
        self._find_detours(now, peers, ends, linked, vias)

        for end in {end for link in before - lost for end in link if (end, own.region) in self.graph.cut_off}:
            self._returning[end] = now + RETURN_SECONDS
        self._returning = {end: until for end, until in self._returning.items() if not self._has_come(now, until)}
        cut_off = _cut_off(
            graph, [own, *neighbours], [each for each in peers if each.region in troubled - {own.region}]
        )
        near = {place: each for place, each in self.reports.by_place.items() if place.region == own.region}
        # Logs are not rerouted for a node that is merely paused.
        rerouted = {place for place, each in near.items() if each.faults & Fault.NO_NEIGHBOUR}
        self.graph = LinkGraph(
            lost=frozenset(link for link in lost if link[0].region != link[1].region or rerouted.intersection(link)),
            held_down=frozenset((place, Place(*far)) for place, each in near.items() for far in each.held_down),
            cut_off=cut_off,
            returning=frozenset(self._returning),
            failing=frozenset(place for place, each in near.items() if each.faults & Fault.CANNOT_STORE),
        )

    def _lost_links(self, now: float, peers: Mapping[Place, Peer], reports: Mapping[Place, LinkReport]) -> _Links:
        """The lost links between current members that have an end in this region."""
        own = self.own
        lost = {(place, Place(*peer)) for place, each in reports.items() for peer in each.lost}
        lost |= {(own, place) for place, peer in peers.items() if self._is_lost(now, peer)}
        members = {own, *peers}
        if self._witness is not None:
            witness, answers = self._witness
            members.add(witness)
            lost |= set() if answers else {(own, witness)}
        return frozenset(link for link in lost if link[1] in members and own.region in (link[0].region, link[1].region))

    def _data_peers(self) -> dict[Place, Peer]:
        """The peers that store keys. A node that stores none exchanges no logs, and so has no links to watch."""
        found = {}
        for peer in self.membership.peers if self.membership.stores else ():
            ring = self.membership.ring_of(peer.region)
            if peer.node is not None and not peer.former and (ring is None or peer.node in ring.data_nodes()):
                found[Place(peer.region, peer.node)] = peer
        return found

    def _is_lost(self, now: float, peer: Peer) -> bool:
        if (since := peer.unanswered_since) is None or peer.address is None:
            return False
        is_first_dial = peer.receiver is None and peer.dialled_at <= since
        if peer.region == self.own.region and not is_first_dial:
            return self._has_come(now, since + NEAR_BEATS * self.near_interval)
        return self._has_come(now, since + LOST_PART * self.dialler.timeout(peer))

    def _is_heard(self, now: float, peer: Peer) -> bool:
        """Whether a neighbour's last heartbeats have come. A node that has stopped must not pass for a lost link."""
        if peer.region != self.own.region or peer.receiver is None:
            return True
        return now < peer.receiver.session.heard_at + NEAR_BEATS * self.near_interval

    def _has_come(self, now: float, at: float) -> bool:
        """Whether a time has come. If not, a review is scheduled for it."""
        if now < at:
            self._due_at = min(self._due_at, at)
        return now >= at

    def _is_linked(self, peer: Peer) -> bool:
        """Whether requests reach a peer directly. Within the region they go only on the connection that was dialled."""
        links = (peer.receiver,) if peer.region == self.own.region else (peer.receiver, peer.sender)
        sessions = (link.session for link in links if link is not None)
        return any(each.hello is not None and each.connection not in self._silent for each in sessions)

    def _probe(self, now: float, peers: Mapping[Place, Peer], before: _Links) -> None:
        """Dial the far end of each link that was lost, and the peers for which a recovery is news."""
        own, lost = self.own, self._lost
        for link in sorted(lost ^ before):
            near, far = link if link[0].region == own.region else link[::-1]
            if link[0] == own:
                event, verb = ("link_lost", "lost") if link in lost else ("link_restored", "restored")
                self.emit(Log(logging.INFO, event, f"{verb} the link to {far.region}/{far.node}"))
            if link not in lost:
                for place, peer in peers.items():
                    if place.region == far.region and (own, place) in lost:
                        self.dialler.retry(now, peer, LOST_PART * self.dialler.timeout(peer))
            elif far in peers and (own, near) not in lost:  # a dead neighbour explains the loss
                self.dialler.probe(now, peers[far], since=now)
                self._is_lost(now, peers[far])

    def _hold_down(self, now: float, ends: set[Place], vias: Mapping[Place, str]) -> tuple[Place, ...]:
        """The peers whose gateway a neighbour should remain, because this node's link may fail again."""
        for end in self._replaced - ends:
            self._hold_downs[end].extend(now)
        far = {end for end in ends if end.region != self.own.region}
        self._replaced = (far & {*self._replaced, *vias}) - self._shared
        held = {end for end, each in self._hold_downs.items() if not self._has_come(now, each.until)}
        return tuple(sorted(held | self._replaced))

    def _find_detours(
        self, now: float, peers: Mapping[Place, Peer], ends: set[Place], linked: set[Place], vias: Mapping[Place, str]
    ) -> None:
        """Set `detours`, and the `faults` for those that last."""
        region, self.detours, self.faults = self.own.region, {}, 0
        unlinked = {end.region for end in ends} - {place.region for place in linked} - {region}
        needed = [
            place for place in sorted(vias) if place.region in unlinked or (place.region == region and place in ends)
        ]
        self._needed_since = {place: self._needed_since.get(place, now) for place in needed}
        for place, since in self._needed_since.items():
            is_near = place.region == region
            # A quick handover tells the neighbour the outcomes of its forwarded writes, before they time out.
            seconds = NEAR_FAULT_BEATS * self.near_interval if is_near and place not in self._shared else FAULT_SECONDS
            if lasts := self._has_come(now, since + seconds):
                far_fault = Fault.NO_REGION if place in peers else Fault.NO_WITNESS
                self.faults |= (Fault.NO_NEIGHBOUR if is_near else far_fault).value
            if place in peers and (lasts or not is_near):
                self.detours[called(region, peers[place])] = vias[place]
        far = {end.region for end in ends} - {region}
        spare = {str(peers[place]): vias[place] for place in sorted(vias) if place.region in far and place in peers}
        self.message_detours = spare | self.detours

    def _note_faults(self, now: float) -> None:
        self.reports.publish(now, faults=self.fitness.own)
        self._due_at = now


def _cut_off(graph: LinkGraph, near: list[Place], far: list[Place]) -> frozenset[tuple[Place, str]]:
    """`LinkGraph.cut_off` between the live nodes of this region and the nodes of other regions."""
    found = {(place, near[0].region) for place in far if all(graph.is_lost(place, each) for each in near)}
    for region in {place.region for place in far}:
        there = [place for place in far if place.region == region]
        found |= {(place, region) for place in near if all(graph.is_lost(place, each) for each in there)}
    return frozenset(found)
