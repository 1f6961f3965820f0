"""Floods each node's `LinkReport`, as in link-state routing. Sans-I/O.

A report crosses from its author's region to the others once, and is passed on within each region. So it arrives while
any path is left that does not lead through a third region.

Invariant: a report only gives way to one of the same node with a greater version.
"""

import math
from collections.abc import Callable, Mapping
from typing import Final

from msgspec.structs import replace

from everwrite.server.common.placement.link_graph import Place
from everwrite.server.common.settings.version import Release
from everwrite.server.replication.protocol.effects import Effect, SendFrame
from everwrite.server.replication.protocol.peer import PEERS_MAX, PeerTable
from everwrite.server.replication.protocol.ring.membership import Link
from everwrite.server.replication.protocol.wire.messages import LinkNews, LinkReport

__all__ = ["REPORTS_SINCE", "LinkReports"]

REPORTS_SINCE: Final = Release(0, 7)
# With many peers, other nodes' reports are gathered for so long.
PACE_SECONDS: Final = 1.0


class LinkReports:
    """The newest report of each node, in `by_place`. `now_ms()` is the wall clock."""

    def __init__(
        self,
        own: Place,
        peers: PeerTable,
        links: Mapping[int, Link],
        now_ms: Callable[[], int],
        emit: Callable[[Effect], None],
    ) -> None:
        self.by_place = {own: LinkReport(*own, now_ms(), started_ms=now_ms())}
        self.due_at = math.inf  # when `flood` has something to send
        self._own, self._peers, self._links, self._now_ms, self._emit = own, peers, links, now_ms, emit
        self._known: dict[int, dict[Place, int]] = {}  # by connection: the versions that its peer has
        # For each node of this region: what other regions need of its report, and the first report that had it.
        self._exported: dict[Place, tuple[object, LinkReport]] = {}
        self._flooded_at = -math.inf

    def publish(self, now: float, **fields: object) -> bool:
        """Change fields of this node's report, and send it at once. Returns whether it has changed."""
        before = self.by_place[self._own]
        if (report := replace(before, **fields)) == before:
            return False
        self._supersede(report, before.version)
        self.flood(now)
        return True

    def greeted(self, now: float, link: Link) -> None:
        """Bring the peer of a new link up to date."""
        hello = link.session.hello
        assert hello is not None
        if hello.release is None or hello.release < REPORTS_SINCE:
            self.by_place.pop(Place(hello.region, hello.node), None)  # its upgrade may have been reversed
        else:
            self._known[link.session.connection] = {}
            self._schedule(now)

    def link_lost(self, link: Link) -> None:
        """Forget a connection."""
        self._known.pop(link.session.connection, None)

    def handle(self, now: float, link: Link, message: LinkNews) -> bool:
        """Take a peer's reports. Returns whether any is new."""
        known, is_news = self._known.get(link.session.connection, {}), False
        for report in message.reports:
            place = Place(report.region, report.node)
            if (held := self.by_place.get(place)) is None or held.version < report.version:
                is_news = True
                if place == self._own:  # of an earlier process, whose clock was ahead
                    self._supersede(self.by_place[place], report.version)
                    self._exported.pop(place, None)
                else:
                    self.by_place[place] = report
            known[place] = max(report.version, known.get(place, 0))
        while len(self.by_place) > 2 * PEERS_MAX:
            oldest = min(self.by_place.keys() - {self._own}, key=lambda place: self.by_place[place].version)
            del self.by_place[oldest]
            for versions in self._known.values():
                versions.pop(oldest, None)
        if is_news:
            self._schedule(now)
        return is_news

    def flood(self, now: float) -> None:
        """Send each peer the reports that it lacks."""
        self.due_at, self._flooded_at = math.inf, now
        # Other regions need only the lost links between regions and the queries, which change least often.
        for place, report in self.by_place.items():
            if place.region == self._own.region:
                lost = {peer for peer in report.lost if peer[0] != place.region}
                needed = lost, report.asked, report.asked and report.started_ms, report.answers
                if place not in self._exported or self._exported[place][0] != needed:
                    self._exported[place] = needed, report
        exported = {place: report for place, (_, report) in self._exported.items() if place in self.by_place}
        for connection, known in self._known.items():
            session = self._links[connection].session
            is_near = session.hello is not None and session.hello.region == self._own.region
            reports = self.by_place if is_near else exported
            if news := {place: each for place, each in reports.items() if known.get(place, -1) < each.version}:
                known.update({place: each.version for place, each in news.items()})
                self._emit(SendFrame(connection, session.encode(LinkNews([*news.values()])), urgent=True))

    def _schedule(self, now: float) -> None:
        self.due_at = max(now, self._flooded_at + PACE_SECONDS * self._peers.many)

    def _supersede(self, report: LinkReport, version: int) -> None:
        self.by_place[self._own] = replace(report, version=max(version + 1, self._now_ms()))
