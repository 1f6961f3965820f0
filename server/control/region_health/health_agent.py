"""The health of this node and of all regions: the shell of health.py.

Looks at this node's own disk, replicas and links, tells others and hears them, and has people told when a region is no
longer what it was.
"""

import hashlib
import logging
import math
import os
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any, Final

import msgspec
import trio
from msgspec.structs import replace

from everwrite.errors import EverwriteError
from everwrite.server.common.util.cadence import Lull, beat_after, next_beat
from everwrite.server.control.region_health.alert_delivery import Alerts
from everwrite.server.control.region_health.alerting import RegionAlerts, StoredNotices
from everwrite.server.control.region_health.endpoints import ClientEndpoint, RoundTrips
from everwrite.server.control.region_health.failed_regions import Failure, counting
from everwrite.server.control.region_health.health import (
    BEHIND_SECONDS,
    EVENTS_MAX,
    FIRST_SECONDS,
    LATE_SECONDS,
    LOOK_SECONDS,
    PAUSE_SECONDS,
    Finding,
    Health,
    HealthReport,
    Signal,
    State,
    Transition,
)
from everwrite.server.control.region_health.listeners import AddressBook, Listeners, Question, Roster
from everwrite.server.control.region_health.local_health import LocalHealth
from everwrite.server.control.region_health.polling import Polling
from everwrite.server.replication.leadership.slow_disk import SlowDisk, may_be_slow
from everwrite.server.replication.protocol.failure_detector import SILENT_SECONDS
from everwrite.server.replication.protocol.wire.request_kinds import HEALTH
from everwrite.server.requests.rpc.rpc import Outcome
from everwrite.util.quantities import plural
from everwrite.util.resources import out_of_descriptors

if TYPE_CHECKING:
    from everwrite.server.control.region_health.health_signals import LocalEvidence
    from everwrite.server.requests.reactor.shedding import Shedding

__all__ = ["DiskProbe", "HealthAgent"]

logger = logging.getLogger("everwrite.health")

ANSWER_SECONDS: Final = 1.0
# While something is wrong, an answer is reused for so long; otherwise until the next look.
SAME_SECONDS: Final = 0.1
# In place of a report whose digest the request has named.
UNCHANGED: Final = msgspec.msgpack.encode(None)
BUSY_LOOK_SECONDS: Final = 1.9
# Stalled origins are found on heartbeats, so these must stay more frequent than `stalled_after`.
OVERLOAD_REST_SECONDS: Final = 2.0
PROBE_SECONDS: Final = 1.0
# What an operator has declared longer ago is no news.
NEWS_SECONDS: Final = 15.0
# A disk whose syncs take longer as a rule is slow. All that a node does may have to wait for two of them: where these
# take too long others can't tell it from a dead one, and would find it down and back all the time.
SLOW_SECONDS: Final = 0.5
STALLING_SECONDS: Final = SILENT_SECONDS / 2
# One that has been at it for longer hangs.
HANGING_SECONDS: Final = 5.0
# So many syncs are gone by. After one that hung all of them have to be better, or a disk that hangs now and then would
# be down and back all the time.
SYNCS: Final = 5
PROBE_BYTES: Final = 4096
CODES: Final = {State.HEALTHY: 0, State.DEGRADED: 1, State.RECOVERING: 2, State.UNHEALTHY: 3}


class DiskProbe:
    """How long the disk below a folder takes to make a few bytes durable, and the store what was written to it.

    The store may hang alone, for one file or lock: then a node would go on answering all but those who write.
    """

    def __init__(self, folder: Path, commit: Callable[[], object]) -> None:
        self._path = folder / "health-probe"
        self._commit = commit
        self._took: deque[float] = deque(maxlen=SYNCS)
        # The system call alone: waits for the store's lock say that the node is busy, not that its disk is slow.
        self._fsyncs: deque[float] = deque(maxlen=SYNCS)
        self._since: float | None = None
        self._committing = False
        self._looked = time.monotonic()  # by the event loop
        self._error = ""

    async def run(self) -> None:
        """Try it now and then, until cancelled."""
        stopped = threading.Event()
        try:
            # A sync that hangs must not keep the node from ending.
            await trio.to_thread.run_sync(
                self._repeat, stopped, abandon_on_cancel=True, limiter=trio.CapacityLimiter(1)
            )
        finally:
            stopped.set()

    def _repeat(self, stopped: threading.Event) -> None:
        # The thread keeps its own time: returning to the event loop after each probe would cost more than the probe.
        while not stopped.is_set():
            self._try()
            stopped.wait(PROBE_SECONDS)

    def _try(self) -> None:
        longest = 0.0
        for sync in (self._write, self._commit):
            self._since, self._committing = time.monotonic(), sync is self._commit
            # Of its failures the store tells itself.
            with suppress(EverwriteError):
                sync()
            # A long command stalls the event loop with the store's lock held, which says nothing about the disk.
            ended = min(time.monotonic(), self._looked + PAUSE_SECONDS if self._committing else math.inf)
            longest = max(longest, ended - self._since)
        self._took.append(longest)
        self._since, self._committing = None, False

    def _write(self) -> None:
        try:
            with self._path.open("wb", buffering=0) as file:
                file.write(os.urandom(PROBE_BYTES))
                began = time.monotonic()
                os.fsync(file.fileno())
                self._fsyncs.append(time.monotonic() - began)
            self._error = ""
        except OSError as error:
            # A shortage of descriptors says nothing about the disk.
            if not out_of_descriptors(error):
                self._error = error.strerror or str(error)

    def fsync_seconds(self) -> float | None:
        """The median latency of the last fsyncs; None before the first."""
        return median(list(self._fsyncs)) if self._fsyncs else None

    def finding(self) -> tuple[Finding, str]:
        """How the disk is, and why it isn't well. A pause between calls counts as a stall of the event loop."""
        now = time.monotonic()
        if now - self._looked > PAUSE_SECONDS and self._committing:
            self._since = now
        self._looked, since, took = now, self._since, list(self._took)
        busy = 0.0 if since is None else now - since
        if busy > HANGING_SECONDS:
            return Finding.DOWN, f"the disk hangs: a sync has taken {busy:.0f} s so far"
        if self._error:
            return Finding.PARTIAL, f"the disk rejects writes: {self._error}"
        longest = max(took, default=0.0)
        if longest > HANGING_SECONDS:
            return Finding.DOWN, f"the disk stalls intermittently: a sync took {longest:.0f} s"
        if longest <= SLOW_SECONDS and busy <= SLOW_SECONDS:
            return Finding.WELL, ""
        took += [busy] if busy > SLOW_SECONDS else []
        usual = median(took) if len(took) > 2 else 0.0
        if usual > SLOW_SECONDS:
            finding = Finding.DOWN if usual > STALLING_SECONDS else Finding.PARTIAL
            return finding, f"the disk is slow: a sync takes {usual:.1f} s"
        return Finding.WELL, ""


class HealthAgent:
    """Polls other nodes, and reports this node's health.

    `regions`: the nodes that can be asked, by region, those of this one besides; `call` asks one, as `Remote.call`.
    `declared` gives the failures that operators have declared, and `drained` the stand-in of each drained region.
    `shedding` refuses requests sooner while the region is degraded. `unwell` is told whether it is not healthy.
    `bootstrapping(now)`, `partial_copies(now)` and `rosters(elsewhere)` give these fields of the report; `elsewhere`:
    with other regions.

    Attributes:
        failure_followers: Each is told the name of a region that has just become unhealthy, and again while it is down.
    """

    def __init__(
        self,
        *,
        cluster: str,
        health: Health,
        addresses: AddressBook,
        data: Path,
        evidence: LocalEvidence,
        regions: Callable[[], Mapping[str, Sequence[str]]],
        call: Callable[[str, int, bytes, float, Callable[[Outcome], object]], object],
        alerts: Alerts,
        notices: StoredNotices | None = None,
        declared: Callable[[], Mapping[str, Failure]] = dict,
        drained: Callable[[], Mapping[str, str]] = dict,
        shedding: Shedding | None = None,
        unwell: Callable[[bool], object] = bool,
        bootstrapping: Callable[[float], bool] = lambda _now: False,
        rosters: Callable[[bool], dict[str, Roster]] = lambda _elsewhere: {},
        partial_copies: Callable[[float], tuple[str, ...]] = lambda _now: (),
    ) -> None:
        region, node = health.place
        self._region, self._node = region, node
        self._evidence = evidence
        self._regions = regions
        self._call = call
        self.alerts = alerts
        self._round_trips = RoundTrips()
        self._disk = DiskProbe(data, evidence.commit)
        self.slow_disk = SlowDisk()
        self.declared, self.drained, self.shedding, self.unwell = declared, drained, shedding, unwell
        self.failure_followers: list[Callable[[str], object]] = []
        self._bootstrapping, self._rosters, self._partial_copies = bootstrapping, rosters, partial_copies
        self.health, self.addresses = health, addresses
        self.share = 1.0  # what part of its clients its operator lets the node have, until it is started again
        self.found = Finding.WELL, tuple[str, ...]()  # how this node was when it looked last, and why
        self.events: deque[dict[str, Any]] = deque(maxlen=EVENTS_MAX)
        self.changes: Counter[tuple[str, str]] = Counter()
        self._began = trio.current_time()
        self._met = False  # whether this node has seen a quorum of its region since its start
        self._failed = set[str]()  # the unhealthy regions that the followers were told of
        self._late = set[str]()  # the regions that it is far behind
        self._down_at: dict[str, float] = {}  # when it last found each down
        self._lacks: tuple[str, ...] = ()  # see `HealthReport`
        self._comparing = False
        self.region_alerts = RegionAlerts(cluster, (region, node), self.health, alerts, notices)
        self._nursery: trio.Nursery | None = None
        self.lull = Lull()
        self._local, self._beat_at = LocalHealth(), -math.inf
        self._polling = Polling((region, node), self.health)
        # This node's last report with its time; its digest and encoding, by whether they are for this region.
        self._made: tuple[float, HealthReport | None] = -math.inf, None
        self._answers: dict[bool, tuple[bytes, bytes]] = {}
        self._known: dict[tuple[str, str], tuple[bytes, HealthReport]] = {}  # each node's last report, after its digest
        self._published: object = None  # the parts of this node's report whose changes others need at once
        # As of the last look.
        self._idle = False
        self._declared: Mapping[str, Failure] = {}
        self._reachable: Mapping[str, Sequence[str]] = {}
        self._unchanged = False  # it was calm, and since then reports have changed only in their measurements

    async def run(self) -> None:
        """Tell and hear, until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            nursery.start_soon(self._disk.run)
            due_at = trio.current_time()
            while True:
                self._beat(trio.current_time() - due_at)
                due_at = beat_after(LOOK_SECONDS)
                await next_beat(LOOK_SECONDS)

    def _beat(self, delay: float = 0.0) -> None:
        now = trio.current_time()
        self._local.note_delay(delay)
        self.health.multiplier = multiplier = self._multiplier()
        if now - self._beat_at < (multiplier - 1) * LOOK_SECONDS and self._disk.finding()[0] is not Finding.DOWN:
            self.lull.update(idle=self._idle and self._unchanged and self._evidence.is_quiet())
            return
        self._beat_at = now
        calm = self._unchanged and self._polling.is_calm(now) and self._is_sound()
        quiet = self._evidence.is_quiet()
        polls = self.lull.update(idle=calm and quiet and self._idle)
        # Writes change only the lags. A large cluster, in which a look is costly, reports them less often.
        if calm and not (quiet or self._idle) and self._polling.trusted and not self._inputs_changed():
            polls = now >= self._made[0] + BUSY_LOOK_SECONDS or self._evidence.lag_seconds() > BEHIND_SECONDS / 2
        if polls or (report := self._made[1]) is None:
            self.look()
            return
        self.health.heard(now, report)
        for name in self._polling.due(now):
            self._ask(now, name)

    def _multiplier(self) -> float:
        if (own := self._local.multiplier) == 1 or not self._evidence.has_many_peers():
            return 1.0
        # A region votes as its most patient node does, so a few overloaded nodes would delay every failover.
        return min(own, median([own, *(report.overload for _, report in self._known.values())]))

    def _inputs_changed(self) -> bool:
        published = self._made[1] is not None and self._made[1].rosters == self._rosters(False)
        return not published or self.declared() != self._declared or self._regions() != self._reachable

    def _is_sound(self) -> bool:
        """Check what can fail without a change of the logs or links."""
        well = self._disk.finding()[0] is Finding.WELL and not self._evidence.reasons()
        return well and not (may_be_slow(self._disk.fsync_seconds()) or self._partial_copies(trio.current_time()))

    def look(self) -> None:
        """Note how all are now, and ask others how they are."""
        now, regions = trio.current_time(), self._regions()
        for (region, node), at in self._evidence.traffic().items():
            self.health.traffic(now, region, node, at)
        self.health.set_unlinked(self._evidence.unlinked())
        self._lacks = self._evidence.lacks()
        level = not self._lacks and self._evidence.lag_seconds() <= BEHIND_SECONDS
        self._comparing = self._evidence.comparing(awaited=self.health.is_awaited(now), level=level)
        report = self._report(now)
        self.found = report.finding, report.reasons
        if report.stores and self.slow_disk.update(now, report.fsync_seconds, self._evidence.replicas()[0]):
            logger.warning("declining leadership: an fsync takes %.2f s [event=slow_disk]", report.fsync_seconds)
        self.health.heard(now, report)
        known = {self._region, *regions}
        self._declared, self._reachable = self.declared(), regions
        failed = counting(self._declared, known)
        changes = self.health.look(now, known, {name: failure.why for name, failure in failed.items()})
        for change in changes:
            self._changed(now, change)
        # A region can return and fail again while it still counts as unhealthy.
        self._failed = {region for region in self._failed if self.health.states().get(region) is State.UNHEALTHY}
        for region in self._failed:
            if self.health.verdicts(now).get(region) is Finding.DOWN:
                self._tell_followers(region)
        current = not changes and report.recovering == self.health.recovering()
        self._made, self._answers = (now, report if current else None), {}
        state = self.health.states().get(self._region, State.HEALTHY)
        if self.shedding is not None:
            self.shedding.hurried = state is State.DEGRADED
        self.unwell(state is not State.HEALTHY)
        if self._nursery is not None and self._evidence.stores:
            self.region_alerts.send_due(now, self._nursery)
        self._plan(now, regions, report)
        for name in self._polling.due(now) if self._nursery is not None else ():
            self._ask(now, name)

    def _plan(self, now: float, regions: Mapping[str, Sequence[str]], report: HealthReport) -> None:
        polling, states = self._polling, self.health.states()
        lag = max([report.lag_seconds, *(seconds for seconds, _ in report.behind.values())])
        # The reasons of a node that is not well have changing figures, and it is watched anyway.
        before, self._published = self._published, (replace(_findings(report), reasons=()), lag > BEHIND_SECONDS / 2)
        others = (each.get(name, Finding.WELL) for each in (report.regions, report.verdicts) for name in regions)
        worst = max(report.finding, *others, Finding.WELL)
        found = {states.get(region) for region in self.health.regions()}
        troubled = (
            before != self._published
            or worst is Finding.DOWN
            or not found <= {State.HEALTHY, State.DEGRADED}
            or not report.stores  # it learns everything from its neighbours
        )
        well = not (worst or report.awaits or report.partial) and found == {State.HEALTHY}
        if may_be_slow(report.fsync_seconds) or self.slow_disk.declines:
            polling.watch_own_region(now)
        names = {
            region: [node.rpartition("/")[2] for node in nodes if node != self._node]
            for region, nodes in regions.items()
        }
        quiet = self._evidence.is_quiet() and well and not lag
        polling.plan(now, names, troubled=troubled, idle=quiet)
        self._idle, self._unchanged = quiet, well and polling.is_calm(now)
        least = OVERLOAD_REST_SECONDS if self.health.multiplier > 1 else 0.0
        self._evidence.rest(polling.trusted.keys() if quiet else (), polling.round_seconds, least)

    def _elsewhere(self, now: float) -> dict[str, dict[str, str]]:
        others = [region for region in self.health.regions() if region != self._region]
        return {region: self.health.addresses(now, region) for region in others}

    def _report(self, now: float) -> HealthReport:
        finding, reason = self._disk.finding()
        reasons = [reason] if reason else []
        replicas, alive, quorum = self._evidence.replicas()
        self._met |= alive >= quorum
        if not self._met and now - self._began < FIRST_SECONDS * self.health.multiplier:
            pass  # it has just started, and is yet to be connected
        elif alive < quorum:
            finding = Finding.DOWN
            reasons.append(f"the region has {alive} of {plural(replicas, 'node')} alive, and a quorum needs {quorum}")
        elif alive < replicas:
            reasons.append(f"the region has {replicas - alive} of {plural(replicas, 'node')} down")
        if self._evidence.cannot_commit():
            finding = Finding.DOWN
        reasons += self._evidence.reasons()
        behind = self._evidence.behind()
        if self._evidence.stores:
            reasons += self._far(now, behind)
        return HealthReport(
            self._region, self._node, self._evidence.stores,
            max(finding, Finding.PARTIAL if reasons else Finding.WELL), tuple(reasons), self._evidence.lag_seconds(),
            self.health.sees(now), self.health.verdicts(now), self.addresses.own, behind,
            self._evidence.away(), {}, self._lacks,
            self.health.returning(now), self.health.recovering(), self._comparing, self._bootstrapping(now),
            self._disk.fsync_seconds(), self._rosters(False), overload=math.ceil(self._local.multiplier),
            partial=self._partial_copies(now),
        )  # fmt: skip

    def _far(self, now: float, behind: Mapping[str, tuple[float, int]]) -> list[str]:
        """What is wrong between this node and other regions, in words."""
        reasons = []
        if unheard := self.health.unheard(now):
            names = " and ".join(unheard)
            reasons.append(f"it cannot reach {names}, and may be partitioned itself")
        # A link that is cut condemns neither end, and a hub may bring the changes all the same.
        sees = self.health.sees(now)
        self._down_at |= {region: now for region, found in sees.items() if found is Finding.DOWN}
        # Everybody is behind a region that has just come back.
        up = {region for region in sees if now - self._down_at.get(region, -math.inf) > LATE_SECONDS}
        for region in behind.keys() | self._late:
            seconds, changes = behind.get(region, (0.0, 0))
            if region not in up or seconds <= (LATE_SECONDS / 2 if region in self._late else LATE_SECONDS):
                self._late.discard(region)
            else:
                self._late.add(region)
                known = f", {plural(changes, 'change')} or more" if changes else ""
                reasons.append(f"writes made in {region} in the last {seconds:.0f} s{known}, may be missing")
        return reasons

    def _ask(self, now: float, name: tuple[str, str]) -> None:
        polling, known = self._polling, self._known.get(name)
        stores, digest = self._evidence.stores, known[0] if known else b""
        # Others take the listeners of a data node from its report.
        listeners = Listeners() if stores and known else self.addresses.own or Listeners()
        alarms = (polling.troubled, polling.suspects) if stores else (False, ())
        question = msgspec.msgpack.encode(Question(self._region, self._node, listeners, stores, digest, *alarms))
        polling.asked(now, name)
        called = name[1] if name[0] == self._region else "/".join(name)
        seconds = ANSWER_SECONDS * self.health.multiplier
        self._call(called, HEALTH, question, seconds, partial(self._answered, name, now, known))

    def _answered(
        self, name: tuple[str, str], asked_at: float, known: tuple[bytes, HealthReport] | None, outcome: Outcome
    ) -> None:
        """Take a node's report. One that names another node is ignored."""
        if outcome.data is None:
            return
        now = trio.current_time()
        self._round_trips.add(name[0], now - asked_at)
        if known is None or outcome.data != UNCHANGED:
            try:
                known = _digest(outcome.data), msgspec.msgpack.decode(outcome.data, type=HealthReport)
            except (msgspec.DecodeError, UnicodeDecodeError) as error:
                logger.warning("%s/%s sent a malformed health report: %s [event=bad_report]", *name, error)
                return
        report = known[1]
        if (report.region, report.node) != name:
            return
        before, self._known[name] = self._known.get(name), known
        if before is not known:
            self._unchanged &= before is not None and _findings(before[1]) == _findings(report)
            self.addresses.note(name, report.listeners)
        self.health.heard(now, report)
        self._polling.answered(now, name, asked_at)
        if report.region == self._region and report.stores:
            self.slow_disk.heard(now, report.node, report.fsync_seconds)

    def heard_witness(self, report: HealthReport) -> None:
        """Take the opinions of the witness, which `WitnessAgent` polls."""
        self._unchanged &= report == self.health.last_report(report.region, report.node)[0]
        self.health.heard(trio.current_time(), report)

    def serve(self, payload: bytes) -> bytes:
        """Answer a `Question` with this node's report or `UNCHANGED`."""
        now, asking = trio.current_time(), Question(self._region, "", Listeners())
        try:
            asking = msgspec.msgpack.decode(payload, type=Question)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            logger.warning("a node's client address is malformed: %s [event=bad_report]", error)
        self.addresses.heard(asking)
        if asking.troubled or asking.suspects:
            by = asking.region, asking.node
            for name in self._polling.alarmed(now, by, troubled=asking.troubled, suspects=asking.suspects):
                self._ask(now, name)
        made_at, report = self._made
        # A report costs more in a large cluster, and is asked for more often.
        same_seconds = min(SAME_SECONDS * max(1.0, len(self._known) / 6), 0.9 * LOOK_SECONDS) * self.health.multiplier
        if report is None or (now - made_at >= same_seconds and (self._polling.troubled or asking.suspects)):
            report = self._report(now)
            self._made, self._answers = (now, report), {}
        if not asking.stores:
            return msgspec.msgpack.encode(replace(report, elsewhere=self._elsewhere(now), rosters=self._rosters(True)))
        if (near := asking.region == self._region) not in self._answers:
            # It changes all the time, and only this region uses it.
            answer = msgspec.msgpack.encode(report if near else replace(report, fsync_seconds=None))
            self._answers[near] = _digest(answer), answer
        digest, answer = self._answers[near]
        return UNCHANGED if digest == asking.known else answer

    def disk_failures(self) -> list[str]:
        """Why the disk keeps the node from serving; empty when it does not."""
        finding, reason = self._disk.finding()
        return [reason] if finding is Finding.DOWN else []

    def round_trip(self, region: str) -> float | None:
        """Seconds to a region and back, 0 to this node's own; None: it has never answered."""
        return 0.0 if region == self._region else self._round_trips.seconds(region)

    def places(self) -> list[ClientEndpoint]:
        """The nodes that clients can ask, by region and name, as far as they are known."""
        now, states = trio.current_time(), self.health.states()
        return [
            ClientEndpoint(
                region,
                node,
                address,
                states[region].value if region in states else "unknown",
                self._round_trips.seconds(region) if region != self._region else None,
            )
            for region in self.health.regions()
            for node, address in sorted(self.health.addresses(now, region).items())
        ]

    # -- people ------------------------------------------------------------------------------------

    def _changed(self, now: float, change: Transition) -> None:
        event: dict[str, Any] = {
            "at_ms": int(time.time() * 1000), "region": change.region, "before": change.before.value,
            "after": change.after.value, "signal": change.signal.value, "reasons": list(change.reasons),
        }  # fmt: skip
        if change.after is State.UNHEALTHY:
            # What was written there in this time may not have left it: it comes when the region does.
            event["lag_seconds"] = self.health.silent_seconds(now, change.region)
            event["lag"] = [
                {"node": node, "seconds": round(seconds, 3), "changes": changes}
                for node, (seconds, changes) in self.health.lags(now, change.region).items()
            ]
        self.events.append(event)
        self.changes[change.region, change.after.value] += 1
        level = logging.INFO if change.after is State.HEALTHY else logging.WARNING
        logger.log(
            level, "region %s is %s, and was %s: %s; %s [event=region_%s]", change.region, change.after.value,
            change.before.value, change.signal.value, "; ".join(change.reasons) or "nothing is wrong",
            change.after.value,
        )  # fmt: skip
        if change.after is not State.RECOVERING:
            self.region_alerts.changed(event)
        failure = self.declared().get(change.region) if change.signal is Signal.BY_HAND else None
        if failure is not None and event["at_ms"] - failure.at_ms > NEWS_SECONDS * 1000:
            return  # declared long ago: it is news for this node alone, which has just started
        if change.after is State.UNHEALTHY:
            self._failed.add(change.region)
            self._tell_followers(change.region)

    def _tell_followers(self, region: str) -> None:
        for follower in self.failure_followers:
            follower(region)

    def note(self, region: str, signal: str, reasons: Sequence[str], **more: Any) -> None:
        """Keep an event of a region that changes nothing about how it counts."""
        state = self.health.states().get(region, State.HEALTHY).value
        self.events.append(
            {
                "at_ms": int(time.time() * 1000), "region": region, "before": state, "after": state, "signal": signal,
                "reasons": list(reasons), **more,
            }
        )  # fmt: skip

    def codes(self) -> dict[str, int]:
        """How each region counts, as a number: 0 is healthy, and more is worse."""
        return {region: CODES[state] for region, state in self.health.reported_states(trio.current_time()).items()}

    def recovering_from(self) -> list[str]:
        """The regions whose transactions this region may show in part."""
        now = trio.current_time()
        return sorted({*self._partial_copies(now), *self.health.recovering_from(now, self._region)})

    def set_share(self, share: float) -> bool:
        """Let HAProxy give the node this part of its clients. False: it isn't told how the node is."""
        own = self.addresses.own
        if own is None or not own.agent_check:
            return False
        self.share = share
        logger.info("the node's load balancer weight is %.0f%% [event=share]", share * 100)
        return True

    def listeners(self) -> list[dict[str, str]]:
        """What /v1/listeners shows."""
        return self.addresses.shown()

    def status(self) -> dict[str, Any]:
        """What /v1/health shows."""
        now = trio.current_time()
        states, declared, drained = self.health.states(), self.declared(), self.drained()
        unheard = self.health.unheard(now)
        regions = [
            {
                "region": region,
                "state": states[region].value if region in states else "unknown",
                "recovering_from": self.health.recovering_from(now, region),
                "seconds": round(now - self.health.since(region), 1),
                "reasons": list(self.health.reasons(now, region)),
                "declared": _shown(declared.get(region)),
                "drained_to": drained.get(region),
                "unheard": region in unheard,
                "phi": self.health.phi(now, region),
                "nodes": [
                    {
                        "node": each.node,
                        "finding": each.finding.name.lower(),
                        "reasons": list(each.reasons),
                        "lag_seconds": round(each.lag_seconds, 3),
                        "lacks": list(each.lacks),
                        "address": each.listeners.clients if each.listeners else "",
                    }
                    for each in self.health.fresh(now, region)
                ],
            }
            for region in self.health.regions()
        ]
        return {
            "region": self._region, "node": self._node, "regions": regions, "events": list(self.events),
            "witness": self.health.witness or None,
        }  # fmt: skip


def _findings(report: HealthReport) -> HealthReport:
    return replace(report, lag_seconds=0.0, behind={}, fsync_seconds=None, overload=1)


def _digest(answer: bytes) -> bytes:
    return hashlib.blake2b(answer, digest_size=8).digest()


def _shown(failure: Failure | None) -> dict[str, Any] | None:
    """Who has declared a region failed, when and why."""
    return None if failure is None else {"by": failure.by, "at_ms": failure.at_ms, "reason": failure.reason}
