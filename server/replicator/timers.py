"""When the replication machine has something to do though nothing happens. No I/O, no clock."""

from __future__ import annotations

import math
from collections.abc import Callable

from everwrite.server.peers.dialler import Dialler
from everwrite.server.peers.receiver import Receiver
from everwrite.server.peers.sender import Sender
from everwrite.server.replicator.region import Region

__all__ = ["Timers"]


class Timers:
    """The next time of all parts together; each of `sources` tells its own, None for never.

    What links and dials wait for is looked at only when something but positions has changed: whatever comes from a peer
    puts it off, so until then it is due no earlier than before.
    """

    def __init__(
        self,
        links: dict[int, Receiver | Sender],
        dialler: Dialler,
        region: Region,
        sources: list[Callable[[], float | None]],
    ) -> None:
        self._links = links
        self._dialler = dialler
        self._region = region
        self._sources = sources
        self._calm_until = math.inf

    def stirs(self, now: float) -> bool:
        """Whether a heartbeat, the end of a silent link or a dial may be due."""
        return self._calm_until <= now

    def plan(self, now: float, *, stirred: bool) -> float:
        """When anything is due besides the batches of the links; infinite for never.

        `stirred`: a link or a dial has begun or ended since the last time, or what was due was done.
        """
        if stirred:
            dial_at = self._dialler.next_time()
            dues = [link.session.due_at(link.settings) for link in self._links.values()]
            self._calm_until = min(dues if dial_at is None else [dial_at, *dues], default=math.inf)
        first = self._calm_until
        if (at := self._region.next_time(now)) is not None and at < first:
            first = at
        for source in self._sources:
            if (at := source()) is not None and at < first:
                first = at
        return first
