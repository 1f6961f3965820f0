"""Decides when a node that was down or cut off has caught up with the other data nodes of its region. Sans-I/O.

A replica acknowledges a log in order, so with a backlog it completes no quorum in time. The node first applies what its
neighbours had when they connected. Writes continue meanwhile, so it then catches up in rounds, like a new Raft server:
each round targets the current ends of their logs, and a short round proves that little is left.

The result holds until the node loses its connections to a quorum, so load alone never makes a node unready.
"""

import math
from collections.abc import Callable, Mapping, Set
from typing import Final

from everwrite.api.database import Database
from everwrite.crdt.clock import merge
from everwrite.server.control.region_health.catch_up import STUCK_SECONDS
from everwrite.server.replication.protocol.receiver import Receiver
from everwrite.server.replication.protocol.reports import has_run
from everwrite.server.replication.protocol.ring.membership import Membership
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.protocol.wire.messages import Hello

__all__ = ["Rejoin"]

ROUND_SECONDS_MAX: Final = 1.0

_Links = list[tuple[Receiver, Hello]]


class Rejoin:
    """The progress of one node. Create it before replication starts, and call `reasons` periodically.

    `is_quorum(names)`: whether this node can serve with these neighbours. `is_complete()`: see `Region.complete`.
    """

    def __init__(
        self,
        store: Database,
        membership: Membership,
        settings: ReplicationSettings,
        *,
        is_quorum: Callable[[Set[str]], bool],
        is_complete: Callable[[], bool],
    ) -> None:
        self._store, self._membership, self._settings = store, membership, settings
        self._is_quorum, self._is_complete = is_quorum, is_complete
        self._restarted = has_run(store)
        self._caught_up = False
        self._started_at = self._connected_at = math.inf
        self._connections: set[int] = set()
        # The positions in the logs that the node is behind in, and when one last advanced.
        self._stall: tuple[dict[int, int], float] = {}, 0.0
        # The target of the current round, and its start.
        self._round: tuple[Mapping[int, int], float] | None = None

    def reasons(self, now: float) -> list[str]:
        """Why the region cannot rely on this node yet. A missing quorum is left to `ReplicaCheck`."""
        self._started_at = min(self._started_at, now)
        if self._membership.ring is None:
            return []
        links = self._links()
        unbroken = {hello.node for link, hello in links if link.session.connection in self._connections}
        self._connections = {link.session.connection for link, _ in links}
        if not (self._membership.stores and self._membership.members()):
            self._caught_up = True
            return []
        if not self._is_quorum(unbroken):
            self._caught_up, self._round, self._connected_at, self._stall = False, None, math.inf, ({}, now)
        if self._caught_up or not self._is_quorum({hello.node for _, hello in links}):
            return []
        if connecting := self._connecting(now):
            return [f"the node is connecting to {', '.join(connecting)}"]
        if self._has_backlog(now, links) or not self._keeps_up(now, links):
            return ["the node is applying the writes that it has missed"]
        # A new cluster has no writes to interrupt.
        in_use = self._restarted or self._store.user_changes
        if in_use and now < self._started_at + self._settings.lease_duration + self._settings.lease_renewal:
            return ["the node has just started, and cannot vote for a leader yet"]
        self._caught_up = self._is_complete()
        return []

    def has_copied(self, now: float) -> bool:
        """Whether a new store has the data of its region. Neighbours that are as new prove nothing."""
        membership, links = self._membership, self._links()
        if not membership.members():
            return True
        # An unsharded node serves all partitions at ONE, also those that a fill has yet to bring.
        awaits_fills = membership.complete() is False and not membership.sharded
        has_source = self._is_complete() or (not awaits_fills and any(link.complete for link, _ in links))
        return has_source and bool(links) and not self._has_backlog(now, links)

    def _links(self) -> _Links:
        receivers = (peer.receiver for peer in self._membership.members())
        return [(link, link.session.hello) for link in receivers if link and link.session.hello is not None]

    def _connecting(self, now: float) -> list[str]:
        """The neighbours that seem to be up, but lack one of the two connections that a quorum needs."""
        self._connected_at = min(self._connected_at, now)
        if now >= self._connected_at + self._settings.dial_timeout:
            return []
        names = []
        for peer in self._membership.members():
            directions = [link is not None and link.session.hello is not None for link in (peer.receiver, peer.sender)]
            if not all(directions) and (any(directions) or not peer.errors):
                names.append(str(peer.node))
        return sorted(names)

    def _has_backlog(self, now: float, links: _Links) -> bool:
        """Whether the node lacks writes that its neighbours had when they connected, and that can still arrive."""
        applied = self._store.applied
        missing = {
            origin: applied.get(origin, 0)
            for origin, timestamp in merge(*(hello.applied for _, hello in links)).items()
            if applied.get(origin, 0) < timestamp and origin != self._store.origin
        }
        if self._membership.sharded:
            # No neighbour has the whole log of another node.
            authors = {peer.origin >> 16 for peer in self._membership.peers if peer.receiver and peer.origin}
            missing = {origin: position for origin, position in missing.items() if origin >> 16 in authors}
        # A resync advances no position before its end. The log of a node or region that is down may never arrive.
        arriving = any(hello.origin in missing or link.resyncing for link, hello in links)
        if arriving or missing != self._stall[0]:
            self._stall = missing, now
        return bool(missing) and now - self._stall[1] < STUCK_SECONDS

    def _keeps_up(self, now: float, links: _Links) -> bool:
        """Whether a short round has just ended. Starts the next one."""
        applied, newest = self._store.applied, {hello.origin: link.newest for link, hello in links}

        def reached(target: Mapping[int, int]) -> bool:
            return all(applied.get(origin, 0) >= target.get(origin, 0) for origin in newest)

        target, began = self._round = self._round or (newest, now)
        if not reached(target):
            return False
        self._round = newest, now
        return now - began <= ROUND_SECONDS_MAX or reached(newest)
