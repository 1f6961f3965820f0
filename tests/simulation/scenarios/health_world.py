"""Regions whose nodes tell each other how they are, in virtual time, and the name servers that go by it."""

from __future__ import annotations

from ipaddress import ip_address
from random import Random
from typing import Final

from everwrite.server.common.dns.zone import Region, Zone
from everwrite.server.common.placement.ring import quorum_of
from everwrite.server.common.placement.steering import UNKNOWN
from everwrite.server.control.region_health.health import LOOK_SECONDS, Finding, Health, HealthReport, State, Transition
from everwrite.server.control.traffic.health import Hearing, view_of

__all__ = ["Cluster", "storm"]

DELAY_SECONDS: Final = 0.1
# After so long all know that a region has ended, and those that ask them.
NOTICED_SECONDS: Final = 5.0
LASTING_SECONDS: Final = 10.0
# After so long what has been down again and again isn't taken for it any more.
FORGIVEN_SECONDS: Final = 30.0

HERE: Final = (ip_address("192.0.2.1"),)

Place = tuple[str, str]


class Cluster:
    """Nodes that tell each other how they are, over links that may fail, in virtual time."""

    def __init__(self, seed: int, regions: int, nodes: int) -> None:
        self.random = Random(seed)
        self.now = 0.0
        self.regions = [f"r{number}" for number in range(regions)]
        self.places = [(region, str(node)) for region in self.regions for node in range(nodes)]
        self.nodes = {place: Health(*place, self.now) for place in self.places}
        self.findings: dict[Place, Finding] = dict.fromkeys(self.places, Finding.WELL)
        self.lags: dict[Place, float] = dict.fromkeys(self.places, 0.0)
        self.dead: set[Place] = set()
        self.empty: set[Place] = set()  # without data, and without links to other regions
        self.cuts: set[frozenset[str]] = set()
        self.mute: set[tuple[str, str]] = set()  # nothing gets from the first region to the second
        self.stopped: dict[Place, float] = {}  # nodes that stand still, and until when
        self.congested: dict[str, float] = {}  # regions whose reports wait behind a large value, and until when
        self.clocks: dict[Place, int] = dict.fromkeys(self.places, 0)  # by how many minutes they are ahead
        self.loss = 0.0
        self.changes: list[tuple[Place, float, Transition]] = []
        # A name server in the first region, which asks all nodes.
        self.zone = Zone("db.example", {name: Region(HERE) for name in self.regions})
        self.hearing = Hearing(self.zone, [])
        self.asked = self.now
        self.could: dict[str, float] = {}  # when each region could last serve
        self.stood = 0.0
        self.lonely: dict[str, float] = {}  # and when it last reached too few others to know of all
        self.fell: dict[str, float] = {}  # and when it last had a node that was down, or so ill that it couldn't
        self.told: dict[Place, tuple[float, HealthReport]] = {}
        self.run(5.0)

    def joined(self, one: str, other: str) -> bool:
        """Whether packets get from one region to another and back: without that nobody is heard."""
        return frozenset({one, other}) not in self.cuts and not {(one, other), (other, one)} & self.mute

    def awake(self, place: Place) -> bool:
        """Whether a node runs at the moment."""
        return place not in self.dead and self.stopped.get(place, 0.0) <= self.now

    def passes(self, one: Place, other: Place) -> bool:
        """Whether a node can ask another one."""
        far = one[0] != other[0] and bool({one, other} & self.empty)
        refused = self.clocks[one] != self.clocks[other]
        return self.joined(one[0], other[0]) and not far and not refused and self.awake(one) and self.awake(other)

    def finding(self, place: Place) -> Finding:
        """How a node finds itself: by its disk, and by how many of its region it hears."""
        region = [each for each in self.places if each[0] == place[0]]
        alive = 1 + sum(self.passes(place, other) for other in region if other != place)
        if alive < quorum_of(len(region)):
            return Finding.DOWN
        alone = place not in self.empty and bool(self.nodes[place].unheard(self.now))
        return max(self.findings[place], Finding.PARTIAL if alone or alive < len(region) else Finding.WELL)

    def report(self, place: Place) -> HealthReport:
        """What a node tells; what it has just told is still on its way to some."""
        at, report = self.told.get(place, (-DELAY_SECONDS, None))
        if report is None or self.now - at >= DELAY_SECONDS:
            health = self.nodes[place]
            finding = self.finding(place)
            report = HealthReport(
                *place, place not in self.empty, finding, ("a disk is slow",) if self.findings[place] else (),
                self.lags[place], health.sees(self.now), health.verdicts(self.now) if self.empty else {},
                returning=health.returning(self.now),
            )  # fmt: skip
            self.told[place] = self.now, report
        return report

    def run(self, seconds: float) -> None:
        """Let time pass; never are all regions given up by a node that is well."""
        end = self.now + seconds
        while self.now < end:
            self.now += LOOK_SECONDS / len(self.places)
            place = self.places[round(self.now / LOOK_SECONDS * len(self.places)) % len(self.places)]
            if self.now - self.asked >= 2 * LOOK_SECONDS:  # all have stood still
                self.stood = self.now
            if self.awake(place):
                self.look(place)
            if self.now - self.asked >= LOOK_SECONDS:
                self.asked = self.now
                self.hearing.note(self.now)
                self.check(self.zone, "the name server", self.of(self.regions[0]))

    def look(self, place: Place) -> None:
        """Have a node look at what it knows, ask others, and be asked by the name server."""
        health = self.nodes[place]
        report = self.report(place)
        (self.fell if report.finding is Finding.DOWN else self.could)[place[0]] = self.now
        health.heard(self.now, report)
        self.changes += [(place, self.now, change) for change in health.look(self.now, self.regions)]
        states = health.states()
        well = self.now - self.fell.get(place[0], -FORGIVEN_SECONDS) >= FORGIVEN_SECONDS
        assert not well or set(states.values()) != {State.UNHEALTHY}, f"{place} gives up everybody"
        # A node may be a name server itself, which goes by its view.
        views = {name: states[name].value if name in states else UNKNOWN for name in self.regions}
        own = Zone("db.example", {name: Region(HERE, state=state) for name, state in views.items()})
        self.check(own, str(place), [place])
        for other in self.places:
            if other != place and self.passes(place, other) and self.random.random() >= self.loss:
                if other[0] != place[0] and self.congested.get(other[0], 0.0) > self.now:
                    health.traffic(self.now, *other, self.now)
                else:
                    health.heard(self.now, self.report(other))
        if self.joined(self.regions[0], place[0]):
            unheard = health.unheard(self.now)
            regions = [
                {
                    "region": name,
                    "state": state.value,
                    "seconds": self.now - health.since(name),
                    "unheard": name in unheard,
                }
                for name, state in states.items()
            ]
            self.hearing.heard(self.now, self.places.index(place), view_of({"region": place[0], "regions": regions}))

    def of(self, region: str) -> list[Place]:
        """The nodes of a region."""
        return [place for place in self.places if place[0] == region]

    def check(self, zone: Zone, who: str, near: list[Place]) -> None:
        """Clients are sent to a region that can serve, and none to one that has long been unable to, by who goes by
        nodes (`near`) that reach half of the regions."""
        able = {name for name, at in self.could.items() if self.now - at < NOTICED_SECONDS}
        reached = {other[0] for other in self.places if other[0] in able and any(self.passes(at, other) for at in near)}
        if len(reached) * 2 < len(self.regions) or self.loss:
            self.lonely[who] = self.now
        served = zone.serving(4)
        # Where all are down, or taken for it as most don't hear each other, the answer is any: that one of them is long
        # dead says nothing.
        serving = sum(self.now - at < 2 * LOOK_SECONDS for at in self.could.values())
        lost = serving <= 1 or all(region.state == State.UNHEALTHY.value for region in zone.regions.values())
        chosen = served if {*served} != {*self.regions} or not lost else ()
        woke = max(self.stood, *(self.stopped.get(place, 0.0) for place in near))
        if self.now - max(self.lonely.get(who, 0.0), woke) < NOTICED_SECONDS or not able:
            return
        unable = {*chosen} - {name for name, at in self.could.items() if self.now - at < LASTING_SECONDS}
        assert able & {*served}, f"{self.now:.1f} s: {who} sends clients to {served}, and {able} could serve"
        assert not unable, f"{self.now:.1f} s: {who} sends clients to {unable}, which can't serve"

    def states(self, region: str, *, seen_by: str | None = None) -> set[State]:
        """How the living nodes, or those of a region, count one."""
        return {
            self.nodes[place].states()[region]
            for place in self.places
            if place not in self.dead and seen_by in (None, place[0])
        }

    def kill(self, region: str) -> None:
        """End the nodes of a region."""
        self.dead |= {place for place in self.places if place[0] == region}

    def start(self, region: str) -> None:
        """Start them again."""
        for place in [place for place in self.dead if place[0] == region]:
            self.dead.remove(place)
            self.stopped[place] = self.now  # it has heard of nobody yet
            self.nodes[place] = Health(*place, self.now)

    def mend(self) -> None:
        """Have nothing fail any more."""
        self.cuts.clear()
        self.mute.clear()
        self.congested.clear()
        self.stopped.clear()
        self.stood = self.now
        self.loss = 0.0
        self.findings = dict.fromkeys(self.places, Finding.WELL)
        self.lags = dict.fromkeys(self.places, 0.0)
        self.clocks = dict.fromkeys(self.places, 0)
        for region in self.regions:
            self.start(region)


def storm(seed: int) -> None:
    """Whatever happens: clients are always sent to some region that can serve; and when it is over all are healthy, and
    agree."""
    random = Random(seed)
    # What many nodes tell each other takes most of the time.
    nodes = random.choice((1, 2, 3)) if random.random() < 0.3 else 1
    cluster = Cluster(seed, random.choice((2, 3, 3, 4, 5)), nodes)
    for _ in range(random.randrange(1, 12)):
        disturb(cluster, random)
        cluster.run(random.choice((0.3, 2.0, 5.0, 20.0)))
    cluster.mend()
    for _ in range(60):
        cluster.run(5.0)
        if all(cluster.states(region) == {State.HEALTHY} for region in cluster.regions):
            cluster.run(5.0)
            assert {*cluster.zone.serving(4)} == {*cluster.regions}, "the name server hasn't noticed"
            return
    raise AssertionError(f"seed {seed}: not all are healthy again")


def disturb(cluster: Cluster, random: Random) -> None:
    """Have one thing fail, or be well again."""
    one, other = random.sample(cluster.regions, 2)
    harmed = random.choice(cluster.places)
    match random.randrange(12):
        case 0 if len({place[0] for place in cluster.dead} | {harmed[0]}) * 2 < len(cluster.regions):
            cluster.kill(harmed[0])
        case 1:
            cluster.start(one)
        case 2 | 3:
            cluster.cuts ^= {frozenset({one, other})}
        case 4:
            cluster.mute ^= {(one, other)}
        case 5:
            cluster.loss = random.choice((0.0, 0.1, 0.3, 0.5))
        case 6:
            cluster.findings[harmed] = random.choice((Finding.WELL, Finding.PARTIAL, Finding.DOWN))
        case 7:
            cluster.stopped[harmed] = cluster.now + random.choice((0.5, 3.0, 15.0))
        case 8:
            cluster.clocks[harmed] = random.choice((0, -10, 10))
        case 9:
            for place in cluster.places:
                if place[0] == harmed[0]:
                    cluster.clocks[place] = cluster.clocks[harmed]
        case 10:
            cluster.congested[one] = cluster.now + random.choice((1.0, 4.0))
        case _:
            cluster.lags[harmed] = random.choice((0.0, 100.0))
