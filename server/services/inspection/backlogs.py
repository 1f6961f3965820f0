"""What a node has yet to replicate, with the evidence from which `lag_checks` finds the cause. Sans-I/O."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import deque
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

from everwrite.server.services.inspection.cluster_status import Backlog

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.common.settings.node_config import NodeConfig
    from everwrite.server.replication.protocol.peer import Peer
    from everwrite.server.replication.replicator.replication import Replicator

__all__ = ["Backlogs"]

# Less is the normal delay of a batch.
BACKLOG_SECONDS_MIN: Final = 1.0
LOG_SAMPLES: Final = 720
# More than this much of a limited link's time in flight means that something else is slower than the limit.
UNACKED_SECONDS_MAX: Final = 2


class Backlogs:
    """Follows how far into the log each region, and each node of the own one, lags. Times are the replicator's."""

    def __init__(self, config: NodeConfig, store: Database, replicator: Replicator, now: float) -> None:
        self._config, self._store, self._replicator = config, store, replicator
        self._log_ends = deque([(now, store.statistics()["log_end"])], maxlen=LOG_SAMPLES)
        # By target, a log position that it needs everything after. It outlasts the samples.
        self._needed: dict[str, int] = {}

    def sample(self, now: float) -> None:
        """Note the end of the log. Call it every few seconds."""
        self._log_ends.append((now, self._store.statistics()["log_end"]))
        self._needed = {to: self._position(to, now - status["lag_seconds"]) for to, _, status in self._lagging(now)}

    def current(self, now: float) -> list[Backlog]:
        """The backlogs of a second or more."""
        return [self._backlog(now, *each) for each in self._lagging(now)]

    def _lagging(self, now: float) -> Iterator[tuple[str, Peer, dict[str, Any]]]:
        """Each target that lags, with its most current peer: a change is in a region once any node there has it."""
        links: dict[str, list[tuple[Peer, dict[str, Any]]]] = {}
        for peer, status in zip(self._replicator.peers, self._replicator.statuses(now), strict=True):
            if not peer.former and self._holds_data(peer):
                to = str(peer) if peer.region == self._config.region else peer.region
                links.setdefault(to, []).append((peer, status))
        for to, peers in sorted(links.items()):
            peer, status = min(peers, key=lambda each: _rank(each[1]))
            if (status["lag_seconds"] or 0) >= BACKLOG_SECONDS_MIN and status["lag_changes"] != 0:
                yield to, peer, status

    def _holds_data(self, peer: Peer) -> bool:
        """Whether this node and a peer both store keys, as far as it knows."""
        membership = self._replicator.membership
        ring = membership.ring_of(peer.region)
        return membership.stores and (ring is None or peer.node is None or peer.node in ring.data_nodes())

    def _position(self, to: str, since: float) -> int:
        """The log's end at the last sample before a time, or the position found earlier if the samples begin later."""
        index = bisect_left(self._log_ends, (since, 0))
        return self._log_ends[index - 1][1] if index else self._needed.get(to, self._log_ends[0][1])

    def _backlog(self, now: float, to: str, peer: Peer, status: dict[str, Any]) -> Backlog:
        config, seconds = self._config, status["lag_seconds"]
        lacked = self._store.statistics()["log_end"] - self._position(to, now - seconds)
        used = {
            "log_keep_bytes": lacked / max(config.log_keep_bytes, 1),
            "log_keep_seconds": seconds / (config.log_keep_seconds or math.inf),
            "its free disk space": lacked / max(self._store.disk.fit_retention(config.log_keep_bytes), 1),
        }
        limit = max(used, key=used.__getitem__)
        cause, error = ("", "") if status["sending"] or peer.last_error is None else peer.last_error
        return Backlog(
            to=to, seconds=seconds, connected=status["sending"], via=status["via"], error_cause=cause, error=error,
            unsent_changes=peer.sender.pending() if peer.sender is not None else 0,
            unacked_bytes=status["unacked_bytes"], rate_limit=_binding_limit(peer),
            resync_progress=status["resync_progress"], log_used=used[limit], log_limit=limit,
        )  # fmt: skip


def _rank(status: dict[str, Any]) -> tuple[bool, bool, float]:
    """Orders links as `links_of` does, the best first."""
    return not status["sending"], status["lag_seconds"] is None, status["lag_seconds"] or 0.0


def _binding_limit(peer: Peer) -> int:
    """The link's rate limit if changes wait for it, and not for acknowledgements; else 0."""
    if (sender := peer.sender) is None:
        return 0
    limit: int = sender.settings.link_bytes_per_second
    waits = sender.flush_at < math.inf and (sender.resyncing or sender.pending() > 0)
    return limit if waits and sender.unacked_bytes <= UNACKED_SECONDS_MAX * limit else 0
