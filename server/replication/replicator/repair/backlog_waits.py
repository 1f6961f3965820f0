"""Postpones a comparison while a log replay or a resync is delivering the keys that it would send. Sans-I/O.

Each answer of a reconciliation has the peer's applied vector. So the initiator sees a backlog on either side before any
state is sent, whichever link delivers it.

Invariant: every wait ends. A job waits only for the positions at which it first met a backlog, and only while they
come closer. A log that has stalled is left to the comparison.
"""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from everwrite.crdt.clock import merge
from everwrite.server.replication.protocol.receiver import Receiver
from everwrite.server.replication.protocol.ring.membership import Membership
from everwrite.server.replication.protocol.sender import Sender
from everwrite.server.replication.protocol.settings import ReplicationSettings
from everwrite.server.replication.protocol.wire.messages import Reconciling

__all__ = ["BacklogWaits", "resync_batches"]

# Positions that are closer than this differ by ordinary replication lag.
BACKLOG_MS: Final = 2000


class _Progress(NamedTuple):
    """How far a node is. A resync moves no position before its end, so its batches count too."""

    applied: Mapping[int, int]
    resync_batches: int


class _Lack(NamedTuple):
    """The progress in one origin's log of the side that has less of it."""

    is_peer: bool
    position: int
    resync_batches: int


@dataclass(slots=True)
class _Wait:
    connection: int
    target: Mapping[int, int] = field(default_factory=dict)  # empty until the current job meets a backlog
    lacks: dict[int, tuple[_Lack, float]] = field(default_factory=dict)  # by origin, with the time of the last change
    lagging_since: float = math.inf  # since then the job has waited for the peer alone


class BacklogWaits:
    """The waits of one caller of the scheduler, by the name of the peer."""

    def __init__(self, membership: Membership, settings: ReplicationSettings) -> None:
        self.postponed = 0
        self._membership = membership
        # After `stalled_after` other nodes relay a log, and they look for stalls at heartbeats.
        self._stalled_seconds = settings.stalled_after + 2 * settings.heartbeat_interval
        self._waits: dict[str, _Wait] = {}

    def postpones(self, now: float, name: str, link: Receiver, answer: Reconciling) -> bool:
        """Whether the job that has got this answer must stop, and begin again later."""
        store, peers = self._membership.database, self._membership.peers
        assert store is not None, "a job without a store"
        wait = self._waits.get(name)
        if wait is None or wait.connection != link.session.connection:
            wait = self._waits[name] = _Wait(link.session.connection)
        own = _Progress(store.applied, resync_batches(peer.receiver for peer in peers))
        other = _Progress(answer.applied or {}, answer.resync_batches)
        newest = merge(own.applied, other.applied)
        arriving = self._arriving(now, wait, own, other, newest)
        if not wait.target and any(newest[o] - lack.position > BACKLOG_MS << 16 for o, lack in arriving.items()):
            wait.target = newest
        awaited = [lack for origin, lack in arriving.items() if lack.position < wait.target.get(origin, 0)]
        # Only the comparison brings what this node lacks of a stalled log, so such a peer is never left out.
        needed = any(not lack.is_peer for origin, (lack, _) in wait.lacks.items() if origin not in arriving)
        only_peer_lags = bool(awaited) and all(lack.is_peer for lack in awaited) and not needed
        wait.lagging_since = min(wait.lagging_since, now) if only_peer_lags else math.inf
        self.postponed += bool(awaited)
        return bool(awaited)

    def lagging_since(self, name: str) -> float:
        """Since when a postponed job has waited for the peer's backlog alone; infinite if it waits for this node's."""
        return self._waits[name].lagging_since

    def job_finished(self, name: str) -> None:
        """The next job with this peer may wait again."""
        if (wait := self._waits.get(name)) is not None:
            wait.target, wait.lagging_since = {}, math.inf

    def _arriving(
        self, now: float, wait: _Wait, own: _Progress, other: _Progress, newest: Mapping[int, int]
    ) -> dict[int, _Lack]:
        """The origins of which one side has less, except for those that have stalled."""
        before, wait.lacks = wait.lacks, {}
        for origin, timestamp in newest.items():
            for side in (own, other):
                if (position := side.applied.get(origin, 0)) < timestamp:
                    lack, last = _Lack(side is other, position, side.resync_batches), before.get(origin)
                    wait.lacks[origin] = last if last is not None and last[0] == lack else (lack, now)
        return {origin: lack for origin, (lack, since) in wait.lacks.items() if now < since + self._stalled_seconds}


def resync_batches(links: Iterable[Receiver | Sender | None]) -> int:
    """A number that changes while a resync on one of these links advances; 0 without a resync."""
    return sum(link.batches for link in links if link is not None and link.resyncing)
