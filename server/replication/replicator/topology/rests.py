"""Heartbeat back-off on links between regions that are idle, or whose nodes are overloaded. Sans-I/O.

Each heartbeat offers a *rest*: extra time until the next one. The smaller of the two sides' offers is added to the
link's heartbeat interval and to its timeout. A node that lowers its offer sends a heartbeat at once, and so detects a
dead link as quickly as without rests.
"""

from collections.abc import Collection, Iterable

from everwrite.api.database import Database
from everwrite.crdt.clock import covers
from everwrite.server.replication.protocol.receiver import Receiver
from everwrite.server.replication.protocol.sender import Sender

__all__ = ["Rests"]


class Rests:
    """The rests of all links of one node in `region`."""

    def __init__(self, store: Database, region: str) -> None:
        # An allowance has changed or a rest has become shorter: call `shortened`, and recompute the timers.
        self.changed = False
        # The agreed rest in seconds, by connection. Invariant: the minimum of `_ours` and `_theirs`.
        self.agreed: dict[int, float] = {}
        self._store, self._region = store, region
        self._allowed: dict[tuple[str, str], int] = {}  # the rest on idle links in milliseconds, by (region, node)
        self._suspended: Collection[str] = set()  # regions
        self._least = 0  # the rest on all links in milliseconds; 0 unless nodes are overloaded
        self._ours: dict[int, int] = {}  # this node's last offer in milliseconds, by connection
        self._theirs: dict[int, int] = {}  # the peer's last offer, likewise
        self._reaches: dict[int, tuple[str, ...]] = {}  # the last `Heartbeat.reaches`, by connection

    def allow(self, nodes: Collection[tuple[str, str]], seconds: float, least: float) -> None:
        """Offer rests of `seconds` on idle links with `nodes`, given as (region, name), and of `least` on all links."""
        allowed = {name: int(seconds * 1000) for name in nodes if name[0] != self._region}
        self.changed |= (allowed, int(least * 1000)) != (self._allowed, self._least)
        self._allowed, self._least = allowed, int(least * 1000)

    def suspend(self, regions: Collection[str]) -> None:
        """Offer no rests on idle links with these regions, where other links are lost."""
        self.changed |= regions != self._suspended
        self._suspended = regions

    def is_overloaded(self) -> bool:
        """Whether busy links are offered rests too, as they are while most nodes are short of CPU time."""
        return self._least > 0

    def seconds(self, link: Receiver | Sender) -> float:
        """The rest on which both sides have agreed."""
        return self.agreed.get(link.session.connection, 0.0)

    def offer(self, link: Receiver | Sender) -> int:
        """The offer, in milliseconds, for the heartbeat that is being sent on a link."""
        session, offer = link.session, self._allowance(link)
        if offer and isinstance(link, Sender) and session.hello is not None:
            # The link is idle only if the peer has acknowledged all that this node has, apart from the peer's own log.
            # Otherwise it needs regular heartbeats, on which stalled origins are detected.
            acknowledged = {**link.acked, session.hello.origin: (1 << 64) - 1}
            if not covers(acknowledged, self._store.applied_dict()):
                offer = 0
        offer = max(offer, self._least)
        if offer != self._ours.get(session.connection, 0):
            self._ours[session.connection] = offer
            if self._agree(session.connection):
                # The timeout is shorter now. The peer's silence during the longer rest must not count against it.
                session.heard_at = max(session.heard_at, session.heartbeat_at - link.settings.heartbeat_interval)
        return offer

    def heard(self, link: Receiver | Sender, offer: int | None) -> bool:
        """Record the offer in the peer's heartbeat. Returns whether the agreed rest has become shorter."""
        if offer is None or offer == self._theirs.get(link.session.connection):
            return False
        self._theirs[link.session.connection] = offer
        shorter = self._agree(link.session.connection)
        self.changed |= shorter
        return shorter

    def abridge(self, link: Receiver | Sender, reaches: tuple[str, ...]) -> tuple[str, ...] | None:
        """`Heartbeat.reaches` for a link: None if it is unchanged, and the peer has offered a rest."""
        connection = link.session.connection
        before, self._reaches[connection] = self._reaches.get(connection), reaches
        return None if reaches and reaches == before and connection in self._theirs else reaches

    def shortened(self, links: Iterable[Receiver | Sender]) -> list[Receiver | Sender]:
        """The links whose last offer is no longer allowed; they need a heartbeat now."""
        self.changed = False
        ours, least = self._ours, self._least
        return [link for link in links if ours.get(link.session.connection, 0) > max(least, self._allowance(link))]

    def link_lost(self, connection: int) -> None:
        """Forget a connection."""
        for by_connection in (self.agreed, self._ours, self._theirs, self._reaches):
            by_connection.pop(connection, None)

    def _allowance(self, link: Receiver | Sender) -> int:
        identity = link.session.identity
        if identity is None or identity.region in self._suspended:
            return 0
        return self._allowed.get((identity.region, identity.node), 0)

    def _agree(self, connection: int) -> bool:
        """Set the agreed rest to the smaller offer. Returns whether it has become shorter."""
        before = self.agreed.get(connection, 0.0)
        self.agreed[connection] = min(self._ours.get(connection, 0), self._theirs.get(connection, 0)) / 1000
        return self.agreed[connection] < before
