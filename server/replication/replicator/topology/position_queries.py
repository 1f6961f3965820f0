"""Gets the positions that a hello would tell from peers whose links are lost, by way of the link reports. Sans-I/O.

A restarted node needs them to learn whether it has lost a tail or was rolled back. Its report names the peers that it
asks, and their reports carry the answers.

Invariant: an answer is taken after the asking process has started, and while no earlier one can still add to it.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass

from everwrite.server.common.placement.link_graph import Place
from everwrite.server.replication.protocol.identity.rollback_guard import OwnLog
from everwrite.server.replication.protocol.peer import Peer
from everwrite.server.replication.protocol.ring.membership import Link
from everwrite.server.replication.protocol.wire.messages import Positions
from everwrite.server.replication.replicator.topology.link_reports import LinkReports

__all__ = ["PositionQueries"]


@dataclass(eq=False, repr=False)
class PositionQueries:
    """Asks and answers. `is_recovering()`: whether this node still needs the positions of its peers."""

    own: Place
    reports: LinkReports
    links: Mapping[int, Link]
    own_log: OwnLog
    is_recovering: Callable[[], bool]

    def review(self, now: float, lost: Iterable[Peer]) -> None:
        """Ask the `lost` peers if necessary, and answer each process that asks this node."""
        given = {(each.asker, each.started_ms): each for each in self.reports.by_place[self.own].answers}
        answers = []
        for place, report in sorted(self.reports.by_place.items()):
            if self.own in report.asked and not self._is_connected(place):
                answer = given.get((place, report.started_ms)) or Positions(
                    place, report.started_ms, dict(self.own_log.store.applied), self.own_log.unstable_runs()
                )
                answers.append(answer)
        asked = sorted((peer.region, peer.node) for peer in lost if peer.node) if self.is_recovering() else []
        self.reports.publish(now, asked=tuple(asked), answers=tuple(answers))

    def answers(self, peers: Iterable[Peer]) -> Iterator[tuple[Peer, Positions]]:
        """The answers to this process, while it needs them. The hello of a connected peer is newer."""
        question = self.own, self.reports.by_place[self.own].started_ms
        for peer in peers if self.is_recovering() else ():
            place = Place(peer.region, peer.node or "")
            report = self.reports.by_place.get(place)
            for answer in report.answers if report is not None else ():
                if (answer.asker, answer.started_ms) == question and not self._is_connected(place):
                    yield peer, answer

    def _is_connected(self, place: Place) -> bool:
        hellos = (link.session.hello for link in self.links.values())
        return any(hello is not None and (hello.region, hello.node) == place for hello in hellos)
