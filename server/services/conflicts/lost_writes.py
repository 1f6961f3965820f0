"""Reports committed writes that a seal has voided, as a problem and an alert."""

import time
from collections.abc import Awaitable, Callable, Mapping
from itertools import product
from typing import Any, Final

import trio

from everwrite.bindings.discarded import DOUBTFUL, LOST, OVERRIDE
from everwrite.server.common.util.cadence import next_poll
from everwrite.server.services.conflicts.journal import Journal
from everwrite.util.quantities import plural

__all__ = ["LostWrites"]

POLL_SECONDS: Final = 1.0
RETRY_SECONDS: Final = 120.0
_FINDINGS: Final = {
    LOST: "has lost committed writes to {}, because a replica had lost data",
    DOUBTFUL: "has discarded writes to {} that may have been acknowledged, if a disk went back to a snapshot",
    OVERRIDE: "has made writes to {} that another region may have undone when it removed its lost writes",
}


class LostWrites:
    """Watches the journal of the node at `place`: cluster, region and node. `alert` returns whether it was sent."""

    def __init__(
        self, journal: Journal, place: tuple[str, str, str], alert: Callable[[Mapping[str, Any]], Awaitable[bool]]
    ) -> None:
        self._journal, self._alert = journal, alert
        self._cluster, self._region, self._node = place

    def problems(self) -> list[str]:
        """One line for each region and rule under which the journal has recent losses."""
        found = []
        regions = sorted(self._journal.lost_origins(self._region).items())
        for (region, origins), (rule, finding) in product(regions, _FINDINGS.items()):
            keys, left_out = self._journal.recently_lost(rule, origins=origins)
            text = (
                f"region {region} {finding.format(plural(keys, 'key'))}: run `everwrite conflicts list --rule "
                f"{rule}` on node {self._node}, and restore those that you need"
            )
            if keys:
                found.append(text + (f"; the journal lacks {plural(left_out, 'value')}" if left_out else ""))
        return found

    async def run(self) -> None:
        """Alert on each loss, and resolve the alert when the problem ends, until cancelled."""
        alerted: list[str] = []
        while True:
            await next_poll(POLL_SECONDS)
            if (problems := self.problems()) == alerted:
                continue
            alert = {
                "status": "firing" if problems else "resolved",
                "key": f"everwrite/{self._cluster}/lost/{self._region}/{self._node}",
                "cluster": self._cluster,
                "at_ms": time.time_ns() // 1_000_000,
                "region": self._region,
                "node": self._node,
                "signal": "lost writes",
                "reasons": problems or alerted,
            }
            if await self._alert(alert):
                alerted = problems
            else:
                await trio.sleep(RETRY_SECONDS)
