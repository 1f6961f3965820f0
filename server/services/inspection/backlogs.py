"""What a node has yet to replicate, with the evidence from which `lag_checks` finds the cause. Sans-I/O."""

import math
from bisect import bisect_left
from collections import deque
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final, NamedTuple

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
_NO_LIMIT: Final = 1 << 62


class _Sample(NamedTuple):
    at: float
    log_end: int
    room: int  # how much log the disk may retain


class Backlogs:
    """Follows how far into the log each region, and each node of the own one, lags. Times are the replicator's."""

    def __init__(self, config: NodeConfig, store: Database, replicator: Replicator, now: float) -> None:
        self._config, self._store, self._replicator = config, store, replicator
        self._samples = deque([self._sample(now)], maxlen=LOG_SAMPLES)
        # By target, a log position that it needs everything after. It outlasts the samples.
        self._needed: dict[str, int] = {}

    def sample(self, now: float) -> None:
        """Note the end of the log. Call it every few seconds."""
        self._samples.append(self._sample(now))
        self._needed = {to: self._position(to, now - status["lag_seconds"]) for to, _, status in self._lagging(now)}

    def current(self, now: float) -> list[Backlog]:
        """The backlogs of a second or more."""
        return [self._backlog(now, *each) for each in self._lagging(now)]

    def seconds_left(self, now: float) -> float | None:
        """How long every peer can still be away before one needs a resync. None: no peers, or no limit in sight."""
        targets = list(self._targets(now))
        times = [self._seconds_left(now, 0, 0.0)] if targets else []
        times += [self._backlog(now, *each).log_seconds_left for each in targets if _lags(each[2])]
        return min((each for each in times if each is not None), default=None)

    def _sample(self, now: float) -> _Sample:
        return _Sample(now, self._store.statistics()["log_end"], self._store.disk.fit_retention(_NO_LIMIT))

    def _seconds_left(self, now: float, lacked: int, age: float) -> float | None:
        """For a peer that lacks so many bytes and seconds of the log, at the rates of the samples."""
        config, first, last = self._config, self._samples[0], self._sample(now)
        if lacked > self._store.statistics()["log_bytes"]:
            return 0.0
        elapsed, written = now - first.at, last.log_end - first.log_end
        # New data takes room from the log.
        limits = [(last.room, written + max(first.room - last.room, 0))]
        limits += [] if config.log_keep_bytes is None else [(config.log_keep_bytes, written)]
        times = [(limit - lacked) * elapsed / used for limit, used in limits if written and elapsed]
        times += [config.log_keep_seconds - age] if config.log_keep_seconds else []
        return max(min(times), 0.0) if times else None

    def _lagging(self, now: float) -> Iterator[tuple[str, Peer, dict[str, Any]]]:
        return (each for each in self._targets(now) if _lags(each[2]))

    def _targets(self, now: float) -> Iterator[tuple[str, Peer, dict[str, Any]]]:
        """Each target, with its most current peer: a change is in a region once any node there has it."""
        links: dict[str, list[tuple[Peer, dict[str, Any]]]] = {}
        for peer, status in zip(self._replicator.peers, self._replicator.statuses(now), strict=True):
            if not peer.former and self._holds_data(peer):
                to = str(peer) if peer.region == self._config.region else peer.region
                links.setdefault(to, []).append((peer, status))
        for to, peers in sorted(links.items()):
            peer, status = min(peers, key=lambda each: _rank(each[1]))
            yield to, peer, status

    def _holds_data(self, peer: Peer) -> bool:
        """Whether this node and a peer both store keys, as far as it knows."""
        membership = self._replicator.membership
        ring = membership.ring_of(peer.region)
        return membership.stores and (ring is None or peer.node is None or peer.node in ring.data_nodes())

    def _position(self, to: str, since: float) -> int:
        """The log's end at the last sample before a time, or the position found earlier if the samples begin later."""
        index = bisect_left(self._samples, (since, 0))
        return self._samples[index - 1].log_end if index else self._needed.get(to, self._samples[0].log_end)

    def _backlog(self, now: float, to: str, peer: Peer, status: dict[str, Any]) -> Backlog:
        config, seconds = self._config, status["lag_seconds"]
        position = self._position(to, now - seconds)
        if status["lag_changes"] is None:
            # It has been away since before this node's start.
            position = min(position, self._store.maintenance.stable_position() or 0)
        lacked, keep_bytes = self._store.statistics()["log_end"] - position, config.log_keep_bytes or _NO_LIMIT
        used = {
            "log_keep_bytes": lacked / keep_bytes,
            "log_keep_seconds": seconds / (config.log_keep_seconds or math.inf),
            "its free disk space": lacked / max(self._store.disk.fit_retention(keep_bytes), 1),
        }
        limit = max(used, key=used.__getitem__)
        cause, error = ("", "") if status["sending"] or peer.last_error is None else peer.last_error
        return Backlog(
            to=to, seconds=seconds, connected=status["sending"], via=status["via"], error_cause=cause, error=error,
            unsent_changes=peer.sender.pending() if peer.sender is not None else 0,
            unacked_bytes=status["unacked_bytes"], rate_limit=_binding_limit(peer),
            resync_progress=status["resync_progress"], log_used=used[limit], log_limit=limit,
            log_seconds_left=self._seconds_left(now, lacked, seconds),
        )  # fmt: skip


def _lags(status: dict[str, Any]) -> bool:
    # A resync counts only the changes in flight, and has none between two paced steps.
    has_changes = status["lag_changes"] != 0 or status["resync_progress"] is not None
    return has_changes and (status["lag_seconds"] or 0) >= BACKLOG_SECONDS_MIN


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
