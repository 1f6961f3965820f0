"""How the regions are: what nodes tell of themselves and of others, and what follows from it.

Sans-I/O. Nodes tell each other how they are and which regions they hear (polling.py). A region is down when most of the
others find it down, so that one broken link condemns nobody; and each node comes to that by itself, so that nobody has
to be asked while a region is dying. Of its own region it goes by what the nodes there tell. `TABLE` says what follows.
"""

import enum
import math
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

import msgspec

from everwrite.server.control.region_health.listeners import Listeners, Roster
from everwrite.server.replication.protocol.failure_detector import SILENT_SECONDS, WINDOW, FailureDetector

__all__ = [
    "LOOK_SECONDS",
    "TABLE",
    "Escalation",
    "Finding",
    "Health",
    "HealthReport",
    "Signal",
    "State",
    "Transition",
]

# How often nodes tell each other how they are.
LOOK_SECONDS: Final = 0.5
# After SILENT_SECONDS a node counts as silent. One of another region does once phi has reached its threshold,
# which with this deviation is as soon on a steady link, and later on one that loses or delays; but not beyond a bound.
SILENT_SECONDS_MAX: Final = 3.0
# Other traffic counts only once a report is this old, so that it does not delay the detection of a crash.
OVERDUE_SECONDS: Final = 2 * LOOK_SECONDS
SILENT_PHI: Final = 8.0
DEVIATION_SECONDS_MIN: Final = 0.23
# A node that reported a fault before it fell silent counts as faulty for so long: one that stalls reports rarely.
ILL_SECONDS: Final = 10.0
# Of a region that is new, or new to this node, nobody has an opinion for so long unless it is heard.
FIRST_SECONDS: Final = 10.0
# Who hasn't looked for so long has stood still, and others may have been heard meanwhile if he hadn't.
PAUSE_SECONDS: Final = 1.0
# A region that is further behind isn't back yet.
BEHIND_SECONDS: Final = 5.0
# And one that is so far behind another isn't well, until it is no more than half as far.
LATE_SECONDS: Final = 30.0
# That others wait for this node's region holds for so long without another word: a lossy link mustn't end it.
AWAITED_SECONDS: Final = 30.0
# Each time that a region got worse within this time doubles how long it has to be well.
FLAPS_SECONDS: Final = 600.0
DOUBLED_MAX: Final = 4
EVENTS_MAX: Final = 1000


class Finding(enum.IntEnum):
    """How a node or a region is at a moment."""

    WELL = 0
    PARTIAL = 1
    DOWN = 2


class State(enum.Enum):
    """How a region counts."""

    HEALTHY = "healthy"
    DEGRADED = "degraded"
    UNHEALTHY = "unhealthy"
    RECOVERING = "recovering"


class Signal(enum.Enum):
    """What a state is left for."""

    WELL = "all is well"
    PARTIAL = "something has failed"
    DOWN = "it is down"
    BY_HAND = "an operator has declared it failed"
    BACK = "it is heard again"
    CAUGHT_UP = "it has caught up"
    LEFT = "it was given up for good"


class Escalation(NamedTuple):
    """To which state a signal leads once it has lasted for so many seconds."""

    to: State
    seconds: float


_ENDS: Final = {Signal.DOWN: Escalation(State.UNHEALTHY, 0.0), Signal.BY_HAND: Escalation(State.UNHEALTHY, 0.0)}
TABLE: Final[Mapping[State, Mapping[Signal, Escalation]]] = {
    State.HEALTHY: {Signal.PARTIAL: Escalation(State.DEGRADED, 3.0), **_ENDS},
    State.DEGRADED: {Signal.WELL: Escalation(State.HEALTHY, 10.0), **_ENDS},
    State.UNHEALTHY: {Signal.BACK: Escalation(State.RECOVERING, 1.0)},
    State.RECOVERING: {Signal.CAUGHT_UP: Escalation(State.HEALTHY, 5.0), **_ENDS},
}
_AWAY: Final = (State.UNHEALTHY, State.RECOVERING)
_WORSE: Final = (State.DEGRADED, State.UNHEALTHY)


class HealthReport(msgspec.Struct, array_like=True, frozen=True):
    """What a node tells: whether it holds data, how it is and why, and how many seconds it is behind others. `regions`:
    how it finds other regions itself; `verdicts`: how they are by all that it has heard. `listeners`: where it takes
    clients; `behind`: by how many seconds and changes it is behind each region; `away`: the nodes of its own region
    that it doesn't reach; `elsewhere`: where clients reach those of other regions, by region and node, for who has no
    links with these; `lacks`: the regions of which it is yet to get what others had when it met them; `returning`: the
    regions that were down and say so of themselves, or that they are behind; `recovering`: the other regions that count
    as that for it; `comparing`: it is yet to compare what it holds with the others, as its own region does for them.
    `bootstrapping`: its store is new and still copying other regions' data. `fsync_seconds`: its typical fsync latency.
    `rosters`: with Sentinel's region failover, the regions that it can describe. `alarms`: unused.
    `overload`: the multiplier of its `LocalHealth`, rounded up.
    `partial`: the regions whose transactions it may show in part; see `PartialCopies`."""

    region: str
    node: str
    stores: bool
    finding: Finding
    reasons: tuple[str, ...]
    lag_seconds: float
    regions: dict[str, Finding]
    verdicts: dict[str, Finding]
    listeners: Listeners | None = None
    behind: dict[str, tuple[float, int]] = {}
    away: tuple[str, ...] = ()
    elsewhere: dict[str, dict[str, str]] = {}
    lacks: tuple[str, ...] = ()
    returning: tuple[str, ...] = ()
    recovering: tuple[str, ...] = ()
    comparing: bool = False
    bootstrapping: bool = False
    fsync_seconds: float | None = None
    rosters: dict[str, Roster] = {}
    alarms: bool = True
    overload: int = 1
    partial: tuple[str, ...] = ()

    @property
    def awaits(self) -> str:
        """What it has to get before it is back after a failure, in words; empty: nothing."""
        if self.bootstrapping:
            return "it is bootstrapping"
        if self.lacks:
            return f"it still lacks writes from {' and '.join(self.lacks)}"
        if self.lag_seconds > BEHIND_SECONDS:
            return f"it is {self.lag_seconds:.0f} s behind, and recovers at {BEHIND_SECONDS:.0f} s"
        return "it is running anti-entropy" if self.comparing else ""


class Transition(NamedTuple):
    """A region counts otherwise from now on. `reasons`: region/node and what it has told, or who doesn't hear it."""

    region: str
    before: State
    after: State
    signal: Signal
    reasons: tuple[str, ...]


@dataclass(slots=True)
class _Standing:
    first: float  # when the region was first named
    traffic_at: float = -math.inf  # when bytes last arrived from a node that has yet to report
    known: bool = False  # whether anything was heard of it
    state: State = State.HEALTHY
    since: float = 0.0
    signal: Signal | None = None
    signal_since: float = 0.0
    falls: deque[float] = field(default_factory=lambda: deque(maxlen=DOUBLED_MAX + 1))


class _Heard:
    """A node's last report, when it came, and for how many seconds it counts: for ever while the node is trusted.

    `far`: it is of another region.
    """

    __slots__ = ("at", "delayed", "detector", "lasts", "report", "traffic_at")

    def __init__(self, now: float, report: HealthReport, *, far: bool) -> None:
        self.at, self.report, self.lasts = now, report, SILENT_SECONDS
        self.traffic_at = now
        self.delayed = False  # the next report is overdue, but other bytes arrive
        self.detector: FailureDetector | None = None
        if far:
            self.detector = FailureDetector(
                now, LOOK_SECONDS, threshold=SILENT_PHI, deviation_min=DEVIATION_SECONDS_MIN, assumed=WINDOW
            )

    def renew(self, now: float, report: HealthReport) -> None:
        """Another report has come."""
        if self.detector is not None and self.lasts < math.inf:
            if self.delayed or now - self.at >= SILENT_SECONDS:
                # Nothing is learned from an outage: who stalls again and again would come to count as well.
                self.detector.held_up(now)
            self.detector.heard(now)
            self.lasts = min(SILENT_SECONDS_MAX, max(SILENT_SECONDS, self.detector.suspected_at() - now))
        self.at, self.report, self.delayed = now, report, False

    def traffic(self, at: float, multiplier: float) -> None:
        """Keep the report valid if other bytes arrived at `at` while the next was overdue, and never paused long."""
        if self.lasts == math.inf or at - max(self.at, self.traffic_at) >= self.lasts * multiplier:
            return
        self.traffic_at = max(self.traffic_at, at)
        if at - self.at > (0.0 if self.delayed else OVERDUE_SECONDS * multiplier):
            self.at, self.delayed = at, True
            if self.detector is not None:
                self.detector.held_up(at)

    def excuse(self, now: float, seconds: float) -> None:
        """Let so much of the silence not count."""
        self.at = min(now, self.at + seconds)
        if self.detector is not None:
            self.detector.excuse(now, seconds)


class Health:
    """Derives each region's state from the nodes' reports. Times are seconds of the caller's clock.

    A witness has an opinion like any region. It gets no clients, so `regions`, `states` and `look` leave it out.
    """

    def __init__(self, region: str, node: str, now: float) -> None:
        self.place = region, node
        self.multiplier = 1.0  # of all timeouts; see local_health.py
        self._looked = now
        # The witness's region; empty if there is none.
        self.witness = ""
        # By region and node, these in the order of their names.
        self._reports: dict[str, dict[str, _Heard]] = {}
        self._standings: dict[str, _Standing] = {region: _Standing(now, since=now)}
        self._failed: Mapping[str, str] = {}
        self._held_until: float | None = None  # see `_is_held_back`
        self._away_too: set[str] = set()
        self._bootstrapping: set[str] = set()
        self._unlinked: Collection[tuple[str, str]] = ()
        # The opinions on all regions, and the time for which they hold; None after a change.
        self._tally: dict[str, dict[str, Finding]] = {}
        self._tallied_at: float | None = None

    def set_witness(self, region: str) -> None:
        """Name the witness, from the next `look` on; empty if there is none."""
        if region != self.witness:
            self._standings.pop(self.witness, None)
            self._reports.pop(self.witness, None)
            self.witness, self._tallied_at = region, None

    def set_unlinked(self, nodes: Collection[tuple[str, str]]) -> None:
        """Name the nodes to which this one needs no link. It cannot ask them, so their silence prolongs no fault."""
        self._unlinked = nodes

    def is_undecided(self, now: float) -> bool:
        """Whether this node finds a region down that is not unhealthy, so that other opinions are urgent."""
        down = (region for region, found in self.sees(now).items() if found is Finding.DOWN)
        return any(self._standings[region].state is not State.UNHEALTHY for region in down)

    def heard(self, now: float, report: HealthReport) -> None:
        """A node has told how it is; this one, too."""
        self._notice_pause(now)
        nodes = self._reports.get(report.region, {})
        if report.node in nodes:
            nodes[report.node].renew(now, report)
        else:
            nodes[report.node] = _Heard(now, report, far=report.region != self.place[0])
            self._reports[report.region] = dict(sorted(nodes.items()))

    def traffic(self, now: float, region: str, node: str, at: float) -> None:
        """Note that bytes from a node last arrived at `at`: it is not silent, even if its reports wait behind them."""
        self._notice_pause(now)
        if (heard := self._reports.get(region, {}).get(node)) is not None:
            heard.traffic(at, self.multiplier)
        elif (standing := self._standings.get(region)) is not None:
            standing.traffic_at = max(standing.traffic_at, at)

    def last_report(self, region: str, node: str) -> tuple[HealthReport | None, float]:
        """A node's last report, and since when it has been silent."""
        heard = self._reports.get(region, {}).get(node)
        return (None, -math.inf) if heard is None else (heard.report, heard.at)

    def trust(self, region: str, node: str) -> None:
        """Keep a node's report valid until `watch`, as it is not asked regularly. It must have reported."""
        self._reports[region][node].lasts = math.inf

    def watch(self, region: str, node: str, since: float) -> None:
        """End `trust`: the node's silence counts from `since`, or from its last report."""
        if (heard := self._reports.get(region, {}).get(node)) is not None:
            heard.at, heard.lasts = max(heard.at, since), SILENT_SECONDS
            if heard.detector is not None:
                heard.detector.held_up(heard.at)

    def sees(self, now: float) -> dict[str, Finding]:
        """How this node itself finds the other regions, for its report."""
        self._notice_pause(now)
        return self._of_others(partial(self._sight, now))

    def verdicts(self, now: float) -> dict[str, Finding]:
        """How the other regions are by all that was heard, for its report."""
        return self._of_others(partial(self._finding, now))

    def unheard(self, now: float) -> list[str]:
        """The regions of which this node's own hears nothing, and of which too few tell to say that they are down.

        It may be cut off itself; or most of the others have ended at once.
        """
        return [
            region
            for region, found in self.sees(now).items()
            if found is Finding.DOWN
            and self._standings[region].state is not State.UNHEALTHY
            and region not in (*self._failed, self.witness)
            and self._finding(now, region) is None
        ]

    def returning(self, now: float) -> tuple[str, ...]:
        """The regions that were down, and of which a node says that it has yet to get something."""
        away = sorted(region for region, state in self.states().items() if state in _AWAY)
        return tuple(region for region in away if self._awaits(now, region))

    def recovering(self) -> tuple[str, ...]:
        """The other regions that count as recovering, or are about to, for this node's report."""
        others = sorted((name, each) for name, each in self._standings.items() if name != self.place[0])
        return tuple(name for name, each in others if each.state is State.RECOVERING or each.signal is Signal.BACK)

    def is_awaited(self, now: float) -> bool:
        """Whether this node's region counts as recovering in another one, by the last word from there."""
        heard = (each for nodes in self._reports.values() for each in nodes.values())
        return any(self.place[0] in each.report.recovering and now - each.at < AWAITED_SECONDS for each in heard)

    def _awaits(self, now: float, region: str) -> bool:
        return any(each.awaits for each in self.fresh(now, region))

    def _is_held_back(self, now: float) -> bool:
        """Whether this node's own region is recovering, which it can't know by itself after a restart or a cut.

        Only regions that serve are believed: two that were cut off from each other mustn't both stand back.
        """
        own, node = self.place
        if not self._awaits(now, own):
            self._away_too.clear()
            return False
        self._away_too |= {name for name, each in self._standings.items() if each.state in _AWAY}
        if any(each.node == node and not each.stores for each in self.fresh(now, own)):
            witnesses = [own]
        else:
            witnesses = [name for name, each in self._standings.items() if name != own and each.state not in _AWAY]
            if not self._is_behind(now, own):
                # Both sides of a cut compare, and the one that has the clients is the slower one.
                witnesses = [name for name in witnesses if name not in self._away_too]
        return any(each.stores and own in each.returning for name in witnesses for each in self.fresh(now, name))

    def _is_behind(self, now: float, region: str) -> bool:
        """Whether a node of a region reports that logs or resyncs have yet to bring it writes."""
        return any(each.lacks or each.lag_seconds > BEHIND_SECONDS for each in self.fresh(now, region))

    def _of_others(self, find: Callable[[str], Finding | None]) -> dict[str, Finding]:
        others = {region: find(region) for region in self._standings if region != self.place[0]}
        return {region: found for region, found in others.items() if found is not None}

    def look(self, now: float, regions: Iterable[str], failed: Mapping[str, str] | None = None) -> list[Transition]:
        """Go by what is known now of these regions, this node's own among them; what has changed.

        `failed`: those that an operator has declared failed, and why: they stay unhealthy whatever else is known.
        """
        self._notice_pause(now)
        self._failed = failed or {}
        wanted, changes = {*regions, self.witness} - {""}, list[Transition]()
        for region in sorted(self._standings.keys() - wanted):
            before = self._standings.pop(region).state
            self._reports.pop(region, None)
            if before is not State.HEALTHY:
                changes.append(Transition(region, before, State.HEALTHY, Signal.LEFT, ()))
        for region in sorted(wanted):
            self._standings.setdefault(region, _Standing(now, since=now))
        changes += [change for region in sorted(wanted) if (change := self._step(now, region)) is not None]
        was_held = self._held_until is not None
        if self._is_held_back(now):
            self._held_until = now + TABLE[State.RECOVERING][Signal.CAUGHT_UP].seconds
        elif self._held_until is not None and self._held_until <= now:
            self._held_until = None
        if was_held != (self._held_until is not None):
            self._standings[self.place[0]].since = now
        bootstrapping = {region for region in wanted if self._all_bootstrap(now, region)}
        for region in (bootstrapping ^ self._bootstrapping) & wanted:
            self._standings[region].since = now
        self._bootstrapping = bootstrapping
        return [change for change in changes if change.region != self.witness]

    def _all_bootstrap(self, now: float, region: str) -> bool:
        flags = [report.bootstrapping for report in self.fresh(now, region) if report.stores]
        return bool(flags) and all(flags)

    def is_bootstrapping(self, region: str) -> bool:
        """Whether all data nodes of a region were bootstrapping at the last `look`; it then counts as recovering."""
        return region in self._bootstrapping

    def regions(self) -> list[str]:
        """Those that are known by name."""
        return sorted(self._standings.keys() - {self.witness})

    def states(self) -> dict[str, State]:
        """How each region counts of which anything is known."""
        states = {region: standing.state for region, standing in self._standings.items() if standing.known}
        states.pop(self.witness, None)
        if self._held_until is not None and states.get(self.place[0]) is not State.UNHEALTHY:
            states[self.place[0]] = State.RECOVERING
        for region in self._bootstrapping:
            if states.get(region) is not State.UNHEALTHY:
                states[region] = State.RECOVERING
        return states

    def recovering_from(self, now: float, region: str) -> list[str]:
        """The regions of which some node of this one has a partial copy."""
        return sorted({source for report in self.fresh(now, region) for source in report.partial})

    def reported_states(self, now: float) -> dict[str, State]:
        """The `states` for operators: a region with a partial copy is recovering until it is whole.

        Clients are steered by `states` alone. After a partition both sides may need a resync, and both have to serve.
        """
        return {
            region: State.RECOVERING if state not in _AWAY and self.recovering_from(now, region) else state
            for region, state in self.states().items()
        }

    def since(self, region: str) -> float:
        """Since when it counts as that."""
        return self._standings[region].since

    def fresh(self, now: float, region: str) -> list[HealthReport]:
        """What nodes of a region have told lately, by their names."""
        heard, multiplier = self._reports.get(region, {}).values(), self.multiplier
        return [each.report for each in heard if now - each.at < each.lasts * multiplier]

    def phi(self, now: float, region: str) -> float | None:
        """How sure it is from here that all nodes of another region are silent (see `failure`); None: it is this
        node's own, or was never heard."""
        heard = self._reports.get(region, {}).values()
        phis = (each.detector.phi(now) if each.lasts < math.inf else 0.0 for each in heard if each.detector)
        return min(phis, default=None)

    def addresses(self, now: float, region: str) -> dict[str, str]:
        """Where clients reach the nodes of a region, by name: those heard lately, or, when it is silent, all that were.

        So a client knows where to return to.
        """
        reports = self.fresh(now, region) or [each.report for each in self._reports.get(region, {}).values()]
        found = {each.node: each.listeners.clients for each in reports if each.listeners and each.listeners.clients}
        if found or region == self.place[0]:
            return found
        # A node without data hears of other regions from its neighbours. Who doesn't hear the region itself, tells of
        # what was: that counts only when all do.
        near = [report for report in self.fresh(now, self.place[0]) if report.elsewhere.get(region)]
        told = [report for report in near if report.regions.get(region, Finding.DOWN) < Finding.DOWN] or near
        return {node: address for report in told for node, address in report.elsewhere[region].items()}

    def silent_seconds(self, now: float, region: str) -> float | None:
        """How long nothing was heard of a region; None: nothing ever was."""
        heard = [each.at for each in self._reports.get(region, {}).values()]
        return now - max(heard) if heard else None

    def lags(self, now: float, of: str) -> dict[str, tuple[float, int]]:
        """By how many seconds and changes the nodes of other regions are behind one, as REGION/NODE."""
        others = [report for region in self.regions() if region != of for report in self.fresh(now, region)]
        return {f"{each.region}/{each.node}": each.behind[of] for each in others if each.stores and of in each.behind}

    def turn(self, now: float, of: str) -> int:
        """As which one this node is to tell people of a region, from 0: those with data of other regions come first, of
        them those of regions that aren't down, as far as it knows, and that hear the one."""
        states, opinions = self.states(), self._opinions(now, of)

        def order(region: str) -> tuple[bool, bool, str]:
            return states.get(region) is State.UNHEALTHY, opinions.get(region) is Finding.DOWN, region

        others = sorted(self._standings.keys() - {of, self.witness}, key=order)
        places = [(region, each.node) for region in [*others, of] for each in self.fresh(now, region) if each.stores]
        return places.index(self.place) if self.place in places else len(places)

    def well(self, now: float, region: str) -> bool:
        """Whether nothing is wrong with a region at the moment."""
        return region not in self._failed and self._finding(now, region) is Finding.WELL

    def reasons(self, now: float, region: str) -> tuple[str, ...]:
        """Why a region isn't well, in the words of its nodes; or who doesn't hear it."""
        told = [f"{region}/{each.node}: {why}" for each in self.fresh(now, region) for why in each.reasons]
        deaf = [voter for voter, finding in self._opinions(now, region).items() if finding is Finding.DOWN]
        if self.states().get(region) is State.RECOVERING:
            told += [f"{region}/{each.node}: {each.awaits}" for each in self.fresh(now, region) if each.awaits]
        if sources := self.recovering_from(now, region):
            told.append(f"it has keys of {' and '.join(sources)} ahead of the log, and may show part of a transaction")
        by_hand = [self._failed[region]] if region in self._failed else []
        return (*by_hand, *told, *(f"{voter} finds it down" for voter in deaf))

    # -- within -----------------------------------------------------------------------------------

    def _notice_pause(self, now: float) -> None:
        """Let a time in which this node stood still not count as others' silence."""
        pause, self._looked, self._tallied_at = now - self._looked, now, None
        if pause > PAUSE_SECONDS * self.multiplier:
            for told in self._reports.values():
                for each in told.values():
                    each.excuse(now, pause)

    def _sight(self, now: float, region: str) -> Finding | None:
        """How this node finds a region by what its nodes tell; None: it has yet to hear of it."""
        reports = self.fresh(now, region)
        if not reports:
            standing = self._standings[region]
            silent = now - standing.first >= FIRST_SECONDS * self.multiplier
            silent &= now - standing.traffic_at >= SILENT_SECONDS * self.multiplier
            return Finding.DOWN if region in self._reports or silent else None
        for node, each in self._reports[region].items():
            if each.report.finding and now - each.at < ILL_SECONDS and (region, node) not in self._unlinked:
                return max(Finding.PARTIAL, min(report.finding for report in reports))
        return min(report.finding for report in reports)

    def _opinions(self, now: float, region: str) -> dict[str, Finding]:
        """How each region finds this one. Where one node hears it, its region does."""
        if self._tallied_at != now:
            self._tallied_at, self._tally = now, {name: {} for name in self._standings}
            for voter in sorted(self._standings):
                for report in self.fresh(now, voter):
                    for name, found in report.regions.items() if report.stores else ():
                        opinions = self._tally.get(name)
                        if opinions is not None and name != voter and found <= opinions.get(voter, found):
                            opinions[voter] = found
        return self._tally.get(region, {})

    def _finding(self, now: float, region: str) -> Finding | None:
        """How a region is by what all say; None: it can't be told."""
        if region == self.place[0]:
            # What others don't hear may be their links' fault, and by that alone nobody may give up himself.
            return self._sight(now, region)
        near = self.fresh(now, self.place[0])
        if any(report.node == self.place[1] and not report.stores for report in near):
            # A node without data has no links with other regions: its neighbours tell.
            verdicts = [report.verdicts[region] for report in near if report.stores and region in report.verdicts]
            return min(verdicts, default=None)
        opinions = self._opinions(now, region)
        found = list(opinions.values())
        # One that is down, and silent, will say nothing: else the last that serves would take the others for well.
        voters = {name for name, each in self._standings.items() if each.state is not State.UNHEALTHY} | opinions.keys()
        if found.count(Finding.DOWN) * 2 > len(voters - {region}):
            return Finding.DOWN
        better = [finding for finding in found if finding is not Finding.DOWN]
        # Whose own nodes say that it is down is believed without a majority: no broken link explains that. But others
        # may hear nodes of it that are well.
        return max(better) if better else Finding.DOWN if found and self.fresh(now, region) else None

    def _signal(self, now: float, region: str, state: State) -> Signal | None:
        if region in self._failed:
            return None if state is State.UNHEALTHY else Signal.BY_HAND
        finding = self._finding(now, region)
        if finding is None:
            return None
        if state is State.UNHEALTHY:
            return None if finding is Finding.DOWN else Signal.BACK
        if finding is Finding.DOWN:
            return Signal.DOWN
        if state is State.RECOVERING:
            # Who doesn't hear the region goes by those who do.
            told = [region in report.returning for voter in self._standings for report in self.fresh(now, voter)]
            behind = any(told) if not self.fresh(now, region) else self._awaits(now, region)
            return None if behind else Signal.CAUGHT_UP
        return Signal.WELL if finding is Finding.WELL else Signal.PARTIAL

    def _step(self, now: float, region: str) -> Transition | None:
        standing = self._standings[region]
        signal = self._signal(now, region, standing.state)
        standing.known |= signal is not None
        if signal is not standing.signal:
            standing.signal, standing.signal_since = signal, now
        step = TABLE[standing.state].get(signal) if signal is not None else None
        if step is None or signal is None:
            return None
        seconds = step.seconds
        if step.to not in _WORSE:
            recent = sum(now - at < FLAPS_SECONDS for at in standing.falls)
            seconds *= 2 ** max(0, recent - 1)
        if now - standing.signal_since < seconds:
            return None
        before, standing.state, standing.since = standing.state, step.to, now
        standing.signal = None
        if step.to in _WORSE:
            standing.falls.append(now)
        return Transition(region, before, step.to, signal, self.reasons(now, region))
