"""Which nodes are asked for their health on each beat. Sans-I/O.

While all is well a node *watches* a few nodes of its own region, and of the two regions next to it in the order of
names. It *trusts* the last reports of all others, and samples one of them each second. Its cost therefore does not grow
with the cluster.

Requests carry alarms, so that a failure is found as soon as if every node watched all others. A node is *troubled*
when its findings change, and while it finds a region down: it watches everybody, and everybody watches it. A region
whose reports are overdue is named as a *suspect* to everybody, who then counts its silence from the same time.
"""

import math
import zlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from everwrite.server.control.region_health.health import LOOK_SECONDS, Health

__all__ = ["Polling"]

# Region and node.
Name = tuple[str, str]

WATCHED_PER_REGION: Final = 3  # one while the node is idle
SAMPLE_SECONDS: Final = 1.0
ROUND_SECONDS_MIN: Final = 5.0
HOLD_SECONDS: Final = 1.2  # how long an alarm lasts
# A report is overdue when a request of an earlier beat is unanswered, and the last report is this old.
UNANSWERED_SECONDS: Final = 0.9 * LOOK_SECONDS
OVERDUE_SECONDS: Final = 1.5 * LOOK_SECONDS
# About how long a suspect has been silent when its name arrives.
SUSPECTED_SECONDS: Final = 2 * LOOK_SECONDS


class Polling:
    """Plans the requests of the node `own`, and tells `health` whom it trusts. Times are seconds.

    After `plan`, `troubled` and `suspects` are the alarms to send.
    """

    def __init__(self, own: Name, health: Health) -> None:
        self.troubled = True
        self.suspects: tuple[str, ...] = ()
        self.trusted: dict[Name, None] = {}  # in the order in which they are sampled
        self._own, self._health = own, health
        self._nodes: dict[str, list[Name]] = {}
        self._watched: list[Name] = []
        self._unanswered: dict[Name, float] = {}  # since when
        self._held: dict[Name, float] = {}  # watched until then
        self._troubled_until = self._sample_at = -math.inf

    @property
    def round_seconds(self) -> float:
        """How often each trusted node is sampled."""
        return max(ROUND_SECONDS_MIN, SAMPLE_SECONDS * len(self.trusted))

    def is_calm(self, now: float) -> bool:
        """Whether there is no alarm and no late answer, so that the last plan still holds."""
        return not (self.troubled or self.suspects or self._held or self._late(now))

    def plan(self, now: float, regions: Mapping[str, Sequence[str]], *, troubled: bool, idle: bool) -> None:
        """Choose whom to watch among the nodes that can be reached, which `regions` has by region."""
        self._nodes = {region: [(region, node) for node in nodes] for region, nodes in regions.items()}
        reachable = {name for names in self._nodes.values() for name in names}
        self._watch(self.trusted.keys() - reachable, now - LOOK_SECONDS)
        self._unanswered = {name: at for name, at in self._unanswered.items() if name in reachable}
        self._held = {name: until for name, until in self._held.items() if until > now}
        late = self._late(now)
        self.suspects = tuple(region for region in sorted(regions) if self._is_suspect(now, region, late))
        for region in self.suspects:
            self._hold(now, self._nodes[region], now - SUSPECTED_SECONDS)
        for name in late:
            self._hold(now, [name], self._unanswered[name])
        reports = {name: self._health.last_report(*name) for name in sorted(reachable)}
        if troubled:
            self._troubled_until = now + HOLD_SECONDS
        self.troubled = now < self._troubled_until
        watched = reachable if self.troubled else {*self._held, *self._witnessed(1 if idle else WATCHED_PER_REGION)}
        watched = watched | {name for name, (report, _) in reports.items() if report and report.finding}
        self._watch(watched, now)
        for name in reports:
            if name not in watched and name not in self.trusted and not self._is_overdue(now, name):
                self.trusted[name] = None
                self._health.trust(*name)
        self._watched = [name for name in reports if name not in self.trusted]

    def due(self, now: float) -> list[Name]:
        """The nodes to ask on this beat."""
        if self.suspects:
            return [*self._watched, *self.trusted]
        if not self.trusted or now < self._sample_at:
            return self._watched
        self._sample_at = now + self.round_seconds / len(self.trusted) - LOOK_SECONDS / 2
        sampled = next(iter(self.trusted))
        self.trusted[sampled] = self.trusted.pop(sampled)
        return [*self._watched, sampled]

    def alarmed(self, now: float, by: Name, *, troubled: bool, suspects: Iterable[str]) -> list[Name]:
        """Take the alarms in another node's request. Returns the nodes to ask at once."""
        woken = self._hold(now, [by], now) if troubled and by in self._nodes.get(by[0], ()) else []
        for region in suspects:
            if region != self._own[0]:
                woken += self._hold(now, self._nodes.get(region, ()), now - SUSPECTED_SECONDS)
        return woken

    def watch_own_region(self, now: float) -> None:
        """Watch all nodes of this node's region for a while."""
        self._hold(now, self._nodes.get(self._own[0], ()), now)

    def asked(self, now: float, name: Name) -> None:
        """A request is being sent."""
        self._unanswered.setdefault(name, now)

    def answered(self, now: float, name: Name, asked_at: float) -> None:
        """A report has arrived. A node that answers slowly is not trusted: it could not refute a suspicion in time."""
        self._unanswered.pop(name, None)
        if now - asked_at >= UNANSWERED_SECONDS * self._health.multiplier:
            self._hold(now, [name], now)

    def _late(self, now: float) -> list[Name]:
        seconds = UNANSWERED_SECONDS * self._health.multiplier
        return [name for name, since in self._unanswered.items() if now - since >= seconds]

    def _is_overdue(self, now: float, name: Name) -> bool:
        return now - self._health.last_report(*name)[1] > OVERDUE_SECONDS * self._health.multiplier

    def _is_suspect(self, now: float, region: str, late: Sequence[Name]) -> bool:
        if region == self._own[0] or (self._nodes[region] and not late):
            return False
        watched = [name for name in self._nodes[region] if name not in self.trusted]
        overdue = (name in late and self._is_overdue(now, name) for name in watched)
        return all(overdue) if watched else not self._nodes[region]

    def _witnessed(self, count: int) -> Iterable[Name]:
        order = sorted({self._own[0], *self._nodes})
        at, seed = order.index(self._own[0]), zlib.crc32("/".join(self._own).encode())
        for region in (order[at - 1], order[at], order[(at + 1) % len(order)]):
            names = self._nodes.get(region, [])
            yield from (names[(seed + step) % len(names)] for step in range(min(count, len(names))))

    def _hold(self, now: float, names: Sequence[Name], since: float) -> list[Name]:
        self._held.update(dict.fromkeys(names, now + HOLD_SECONDS * self._health.multiplier))
        return self._watch(names, since)

    def _watch(self, names: Iterable[Name], since: float) -> list[Name]:
        woken = [name for name in names if name in self.trusted]
        for name in woken:
            del self.trusted[name]
            self._health.watch(*name, since)
        return woken
