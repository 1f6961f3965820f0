"""When the replication machine has something to do though nothing happens. No I/O, no clock."""

import math
from collections.abc import Callable
from typing import Final

from everwrite.server.replication.leadership.machine import Leases
from everwrite.server.replication.protocol.dialler import Dialler
from everwrite.server.replication.protocol.receiver import Receiver
from everwrite.server.replication.protocol.sender import Sender
from everwrite.server.replication.replicator.region import Region

__all__ = ["Idleness", "Timers"]

IDLE_AFTER_SECONDS: Final = 2.0
# Just below a multiple of the heartbeat interval, so that jitter does not cost a beat.
IDLE_REVIEW_SECONDS: Final = 0.9
QUIET_REVIEW_SECONDS: Final = 4.9
# Longer than it takes to find a stalled origin.
QUIET_AFTER_SECONDS: Final = 4.0


class Idleness:
    """Tells when a heartbeat needs no review of the other parts: no link or part has changed for a while.

    Writes do not count, as `DataPath` handles them. The parts are still reviewed about once a second, for what no event
    announces, and less often once `is_quiet` has found for a while that nothing is written either.
    """

    def __init__(self) -> None:
        self._idle_from = self._reviewed_at = -math.inf
        self._quiet_from = math.inf
        self._applied: dict[int, int] = {}

    def note_activity(self, now: float) -> None:
        """Something other than a write, a heartbeat or a lease renewal has happened."""
        self._idle_from = now + IDLE_AFTER_SECONDS

    def note_review(self, now: float) -> None:
        """All parts are being reviewed."""
        self._reviewed_at = now

    def is_quiet(self, now: float, applied: dict[int, int]) -> bool:
        """Whether the parts are idle, and the store's vector has been `applied` for as long."""
        if applied != self._applied:
            self._applied, self._quiet_from = applied, now + IDLE_AFTER_SECONDS
        return now >= max(self._idle_from, self._quiet_from)

    def skips_review(self, now: float) -> bool:
        """Whether the parts are idle, and were reviewed recently."""
        quiet = now >= max(self._idle_from, self._quiet_from) + QUIET_AFTER_SECONDS
        return self._idle_from <= now < self._reviewed_at + (QUIET_REVIEW_SECONDS if quiet else IDLE_REVIEW_SECONDS)


class Timers:
    """The next time of all parts together; each of `sources` tells its own, None for never.

    What links and dials wait for is looked at only when something but positions has changed: whatever comes from a peer
    puts it off, so until then it is due no earlier than before.
    """

    def __init__(
        self,
        links: dict[int, Receiver | Sender],
        rests: dict[int, float],
        dialler: Dialler,
        region: Region,
        leases: Leases,
        sources: list[Callable[[], float | None]],
    ) -> None:
        self._links, self._rests = links, rests
        self._dialler = dialler
        self._region = region
        self._leases = leases
        self._sources = sources
        self._calm_until = self._dial_at = self._sources_at = math.inf

    def stirs(self, now: float) -> bool:
        """Whether a heartbeat, the end of a silent link or a dial may be due."""
        return self._calm_until <= now

    def only_beat_due(self, now: float) -> bool:
        """Whether, by the last `plan`, nothing is due but for links, leases and the region."""
        return now < self._sources_at and now < self._dial_at

    def plan(self, now: float, *, stirred: bool) -> float:
        """When anything is due besides the batches of the links; infinite for never.

        `stirred`: a link or a dial has begun or ended since the last time, or what was due was done.
        """
        if stirred:
            self._dial_at = math.inf if (at := self._dialler.next_time()) is None else at
        first = math.inf
        for source in self._sources:
            if (at := source()) is not None and at < first:
                first = at
        self._sources_at = first
        return self.plan_beat(now, stirred=stirred)

    def plan_beat(self, now: float, *, stirred: bool) -> float:
        """As `plan`, when only links, leases and the region can have changed since."""
        if stirred:
            dues = [link.session.due_at(link.settings) + self._rests.get(at, 0.0) for at, link in self._links.items()]
            self._calm_until = min([self._dial_at, *dues])
        first = min(self._calm_until, self._sources_at)
        for at in (self._region.next_time(now), self._leases.next_time()):
            if at is not None and at < first:
                first = at
        return first
