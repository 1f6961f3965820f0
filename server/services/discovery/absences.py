"""Recognizes the failover clients that left when this region was cut off, so that they return only after its catch-up.

Sans-I/O. The region's state cannot do that. A region that is cut off must keep its local clients, two regions that were
cut off from each other both serve, and links reconnect seconds after the network is back. But a failover client checks
all its regions all the time, so one whose checks stopped at the cut has lost this region and writes to another.
"""

import math
from collections import OrderedDict
from collections.abc import Collection, Hashable, Sequence
from dataclasses import dataclass
from typing import Final

from everwrite.server.control.region_health.health import SILENT_SECONDS_MAX, Finding, HealthReport

__all__ = ["Absences"]

# A shorter gap between checks is no absence. It exceeds redis-py's default interval of 5 s, and the LULL_SECONDS
# between the reviews of an idle node.
ABSENT_SECONDS_MIN: Final = 7.0
# The dial timeout plus the longest backoff. A region that stays silent for longer is down, and is not waited for.
RECONNECT_SECONDS: Final = 10.0
# The reports of all nodes have been renewed within this time.
SETTLE_SECONDS: Final = 1.5
CLIENTS_MAX: Final = 10_000


@dataclass(slots=True)
class _Gap:
    """A period in which this region may lack the writes of another."""

    began: float  # when it was noticed, up to SILENT_SECONDS_MAX after the cut
    seen: float  # when the reports last showed it


@dataclass(slots=True)
class _Checker:
    checked: float
    interval: float = 0.0  # the longest recent pause between its checks
    interval_at: float = -math.inf
    awaits: frozenset[str] = frozenset()  # the regions to which it may have written; empty unless it is refused
    returned: float = 0.0

    def learn_interval(self, now: float) -> None:
        # Checks come in bursts of probes, whose short pauses must not replace the interval.
        pause = now - self.checked
        if 2 * pause >= self.interval or now - self.interval_at > 2 * self.interval:
            self.interval, self.interval_at = pause, now


class Absences:
    """Times are seconds of the caller's clock."""

    def __init__(self, now: float) -> None:
        self._reviewed = now
        self._gaps: dict[str, _Gap] = {}
        self._lacks: set[str] = set()
        self._checkers = OrderedDict[Hashable, _Checker]()

    def review(self, now: float, others: Collection[str], reports: Sequence[HealthReport]) -> None:
        """Follow the contact with the `others` by this region's fresh `reports`. Call it periodically."""
        if now - self._reviewed > ABSENT_SECONDS_MIN:  # the node was paused, which its reports do not show yet
            self._gaps |= {region: _Gap(self._reviewed, now) for region in others}
        self._reviewed = now
        self._lacks = {region for report in reports for region in report.lacks}
        for region in others:
            findings = {report.regions[region] for report in reports if report.stores and region in report.regions}
            if findings == {Finding.DOWN}:
                self._gaps.setdefault(region, _Gap(now, now)).seen = now
            elif region in self._gaps:
                lag = max((report.behind.get(region, (0.0, 0))[0] for report in reports), default=math.inf)
                if region in self._lacks or lag > SILENT_SECONDS_MAX:
                    self._gaps[region].seen = now
        self._gaps = {region: gap for region, gap in self._gaps.items() if now - gap.seen < SETTLE_SECONDS}

    def check(self, now: float, client: Hashable) -> list[str]:
        """Note a health check, after a `review` at the same `now`. Returns the regions whose writes it must await."""
        checker = self._checkers.setdefault(client, _Checker(now))
        self._checkers.move_to_end(client)
        if len(self._checkers) > CLIENTS_MAX:
            self._checkers.popitem(last=False)
        if left_for := self._cut_off_during_absence(now, checker):
            checker.awaits, checker.returned = left_for, now
        else:
            checker.learn_interval(now)
        checker.checked = now
        checker.awaits = checker.awaits.intersection(self._gaps)
        if now - checker.returned >= RECONNECT_SECONDS and checker.awaits.isdisjoint(self._lacks):
            checker.awaits = frozenset()
        return sorted(checker.awaits)

    def _cut_off_during_absence(self, now: float, checker: _Checker) -> frozenset[str]:
        longest = max(ABSENT_SECONDS_MIN, 1.5 * checker.interval)
        if now - checker.checked <= longest:
            return frozenset()
        # A client that checked after the cut has stayed. One that stopped long before it was shut down.
        latest = checker.checked + longest + SILENT_SECONDS_MAX
        return frozenset(region for region, gap in self._gaps.items() if checker.checked <= gap.began <= latest)
