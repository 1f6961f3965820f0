"""Collects status reports and key states from the whole cluster over the peer links (request kind `INSPECT`).

A node without a working link to this one is asked through the nodes that report a link to it, so that a cut link or a
hub topology does not hide it.
"""

import math
import time
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec
import trio

from everwrite.errors import ConfigError, EverwriteError, Unavailable, WriteTimeout
from everwrite.server.commands.resp.decoding import decode, error_text
from everwrite.server.common.placement.residency import recovery_lag
from everwrite.server.common.placement.view import ring_shown
from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.settings.version import RELEASE, software_version
from everwrite.server.common.util.callers import CALLER, INSPECTION
from everwrite.server.control.operations.registry import Operations, merged
from everwrite.server.control.operations.resumption import COORDINATING
from everwrite.server.control.operations.runner import LongOperation
from everwrite.server.control.planning.region_takeover import RegionTakeover, View
from everwrite.server.control.region_health.health import Finding
from everwrite.server.replication.leadership.fitness import Fault
from everwrite.server.replication.protocol.reports import origin_names
from everwrite.server.replication.protocol.wire.request_kinds import INSPECT
from everwrite.server.requests.rpc.remote import request_of
from everwrite.server.requests.rpc.rpc import InTurn, Outcome, Replies, call_peers, everybody
from everwrite.server.services.inspection.cluster_checks import backup_age_seconds
from everwrite.server.services.inspection.cluster_status import NodeReport, RingSummary, links_of, summarize
from everwrite.server.services.inspection.key_report import key_page, key_report
from everwrite.server.services.inspection.node_checks import EXPECTED_CODES
from everwrite.server.services.inspection.ordering_notes import ordering_notes
from everwrite.server.services.inspection.outages import outage_fields
from everwrite.server.services.inspection.problems import Occurrence, find_problems, problem_fields
from everwrite.server.services.inspection.upgrade_status import UpgradeStatus, upgrade_status

if TYPE_CHECKING:
    from everwrite.api.database import Database
    from everwrite.server.common.settings.node_config import NodeConfig
    from everwrite.server.common.settings.policies import Policies
    from everwrite.server.control.config_sync.config_agent import ConfigAgent
    from everwrite.server.control.config_sync.preset_agent import PresetAgent
    from everwrite.server.control.database_moves.service import Standby
    from everwrite.server.control.erasure.service import Erasures
    from everwrite.server.control.region_health.health_agent import HealthAgent
    from everwrite.server.control.rings.ring_host import LocalRegions, LocalRing
    from everwrite.server.control.witness.agent import WitnessAgent
    from everwrite.server.replication.replicator.replication import Replicator
    from everwrite.server.requests.homes.forwarding.forwarder import HomeForwarder
    from everwrite.server.requests.homes.lease_agent import LeaseAgent
    from everwrite.server.requests.homes.move_sync import MoveSync
    from everwrite.server.requests.homes.order_steward import OrderSteward
    from everwrite.server.requests.quorum.coordinator import Coordination
    from everwrite.server.requests.reactor.frontend import Frontend
    from everwrite.server.requests.rpc.remote import Remote
    from everwrite.server.services.conflicts.lost_writes import LostWrites
    from everwrite.server.services.inspection.margin_monitor import MarginMonitor
    from everwrite.server.services.inspection.monitor import Monitor

__all__ = ["InspectedNode", "Inspector"]

CALL_SECONDS: Final = 2.0
# Less than the command line waits.
CANCEL_SECONDS: Final = 25.0
# Enough for a hierarchical topology: own hub, the other hub, a node of the region, and the node itself.
HOPS_MAX: Final = 4
# Any number of dashboards cause at most one collection in this time.
STATUS_SECONDS: Final = 0.25
# A key is looked up along the routes of a collection of at most this age.
ROUTES_SECONDS: Final = 5.0
EVENTS_MAX: Final = 20
UNREACHABLE: Final = "no node has a connection to it"
SILENT: Final = "it does not answer in time"


class InspectedNode(Protocol):
    """The parts of a node that the inspector reads."""

    config: NodeConfig
    store: Database
    replicator: Replicator
    frontend: Frontend
    coordination: Coordination
    remote: Remote
    ring: LocalRing
    regions: LocalRegions
    health: HealthAgent
    policies: Policies
    monitor: Monitor
    margins: MarginMonitor
    configuration: ConfigAgent
    presets: PresetAgent
    standby: Standby
    home_leases: LeaseAgent
    move_sync: MoveSync
    orders: OrderSteward
    forwarder: HomeForwarder
    takeover: RegionTakeover
    erasures: Erasures
    operations: Operations
    lost_writes: LostWrites
    witness: WitnessAgent

    @property
    def state(self) -> str: ...
    @property
    def uptime_seconds(self) -> float: ...
    def ready_reasons(self) -> list[str]: ...
    def residency_status(self) -> dict[str, Any] | None: ...


class _Query(msgspec.Struct, frozen=True, omit_defaults=True):
    """Asks for the state of `key`, for a `topic`, or else for the node's report. `route`: the remaining hops."""

    route: tuple[str, ...] = ()
    key: bytes | None = None
    previews: tuple[str, ...] = ()
    passed_on: bool = False
    topic: str = ""
    via: tuple[str, ...] = ()  # the regions that the answer passes through
    cancel: str = ""  # the id of an operation to cancel instead
    cursor: bytes | None = None  # asks only for this page of `key`
    argument: int | None = None  # of `topic`
    words: tuple[bytes, ...] = ()  # its arguments instead; release 0.6 would fail on another type of `argument`


class Inspector:
    """Answers `GET /v1/cluster` and `GET /v1/cluster/key`, and the same queries of peers. Nodes are REGION/NODE.

    Attributes:
        topics: By name, functions whose results other nodes may `ask` for or `gather`.
        redactions: For the topics that name keys: takes a result and a test for withheld keys, and removes these.
    """

    def __init__(self, node: InspectedNode) -> None:
        self._node = node
        self._name = f"{node.config.region}/{node.config.node}"
        self.topics: dict[str, Callable[..., object]] = {}
        self.redactions: dict[str, Callable[[Any, Callable[[bytes], bool]], object]] = {}
        self._residency = node.replicator.membership.residency
        self._lock = trio.Lock()
        self._collected_at = -math.inf
        self._reports: dict[str, NodeReport | str] = {}
        self._routes: dict[str, tuple[str, ...]] = {}
        node.remote.servers[INSPECT] = self._serve

    async def status(self) -> dict[str, Any]:
        """The status of all regions, nodes and links. Health is as this node sees it."""
        await self._refresh(STATUS_SECONDS)
        status = self._summary(self._reports)
        problems = find_problems(status)
        trips = [
            each for report in self._reports.values() if not isinstance(report, str) for each in report.round_trips
        ]
        voters = len(status["regions"]) + bool(status["witness"])
        return {
            **status,
            "ordering": [*ordering_notes(self._node.orders.shown(), trips, voters)],
            "backup_age_seconds": backup_age_seconds(status),
            **problem_fields(problems),
            "expected_error_codes": EXPECTED_CODES,
        }

    def own_problems(self) -> list[Occurrence]:
        """The problems that this node finds without asking another."""
        return find_problems(self._summary({self._name: self._report()}))

    def log_seconds_left(self) -> float | None:
        """See `Backlogs.seconds_left`."""
        return self._node.margins.backlogs.seconds_left(trio.current_time())

    def _summary(self, reports: Mapping[str, NodeReport | str]) -> dict[str, Any]:
        config, agent, now = self._node.config, self._node.health, trio.current_time()
        health, reported = agent.status(), agent.health.reported_states(now)
        for each in health["regions"]:
            if each["recovering_from"] and each["region"] in reported:
                each["state"] = reported[each["region"]].value
        lags = {region: agent.health.lags(now, region) for region in agent.health.regions()}
        rules = self._residency.plan.serving
        last_heard = {region: recovery_lag(rules, region, each) for region, each in lags.items() if each}
        return {
            "cluster": config.cluster,
            "region": config.region,
            "node": config.node,
            "at_ms": time.time_ns() // 1_000_000,
            "latency_bounds_seconds": self._node.frontend.latency()[0],
            **summarize(health["regions"], reports, last_heard, rules),
            "members": self._node.regions.shown(),
            **outage_fields(self._node.takeover, self._view(reports), self._expelled()),
            "relay_regions": self._node.forwarder.relay_regions(),
            "residency": self._node.residency_status(),
            "erasures": self._node.erasures.problems(),
            "operations": msgspec.to_builtins(_operations_in(reports)[0]),
            "upgrade": msgspec.to_builtins(upgrade_status(reports)),
            "events": health["events"][-EVENTS_MAX:],
        }

    async def view(self) -> View:
        """What the plan for a lost region needs, from new reports of all nodes."""
        return self._view((await self._collect())[0])

    def _view(self, reports: Mapping[str, NodeReport | str]) -> View:
        usage = {name: each.usage for name, each in reports.items() if isinstance(each, NodeReport)}
        reporting = {name.partition("/")[0] for name in usage}
        silent = {name.partition("/")[0] for name in reports} - reporting
        # A region that has never run has nothing to take over, and one that the witness hears is only cut off.
        met = {region for region, _ in origin_names(self._node.store).values()}
        verdicts = self._node.health.health.verdicts(trio.current_time())
        down = {region for region in silent & met if verdicts.get(region, Finding.DOWN) is Finding.DOWN}
        witnesses = [x.witness for x in reports.values() if isinstance(x, NodeReport) and x.witness]
        hears_witness = any(not each.error for each in witnesses)
        # A verdict alone confirms nothing: each of two regions finds the other down when their link is cut.
        has_majority = 2 * (len(reporting) + hears_witness) > len(reporting | (silent & met)) + bool(witnesses)
        unconfirmed = down - verdicts.keys() if has_majority else down
        return View(usage, down | self._expelled(), hears_witness, unconfirmed)

    def _expelled(self) -> set[str]:
        return {*self._node.takeover.planner.state().expelled}

    async def upgrade(self) -> UpgradeStatus:
        """The progress of an upgrade, from new reports of all nodes."""
        return upgrade_status((await self._collect())[0])

    async def operations(self) -> tuple[list[LongOperation], list[str]]:
        """The unfinished operations from new reports of all nodes, and the nodes that have listed none."""
        return _operations_in((await self._collect())[0])

    async def cancel(self, name: str) -> LongOperation | None:
        """Have a node that lists an operation cancel it. None if none does.

        Raises `ConfigError` if that is too late, `Unavailable`, or `WriteTimeout` if the outcome is unknown.
        """
        reports, routes = await self._collect()
        if (operation := next((each for each in _operations_in(reports)[0] if each.id == name), None)) is None:
            return None
        operation.check_cancellable()
        nodes = [node for node, report in reports.items() if name in {each.id for each in _listed(report) or ()}]
        node = min(nodes, key=lambda each: (operation.waiting_for.get(each) != COORDINATING, len(routes[each]), each))
        if node == self._name:
            await self._node.operations.cancel(name)
            return operation
        answer = await self._send(routes[node], _Query(cancel=name), CANCEL_SECONDS)
        if isinstance(answer, Outcome):
            text = f"{node} has not confirmed the cancellation ({answer.refused}): see `everwrite operations`"
            raise WriteTimeout.counted(text)
        is_refused, error = msgspec.msgpack.decode(answer, type=tuple[bool, str])
        if error:
            raise ConfigError(error) if is_refused else Unavailable(error, required=1, alive=0)
        return operation

    def connected(self) -> list[str]:
        """The nodes that `ask` can reach."""
        replicator = self._node.replicator
        return [
            f"{peer.region}/{peer.node}"
            for peer in replicator.peers
            if any(
                link is not None
                and link.session.hello is not None
                and not replicator.forwards.is_retiring(link.session.connection)
                for link in (peer.receiver, peer.sender)
            )
        ]

    async def ask[T](self, node: str, topic: str, kind: type[T]) -> T | None:
        """A connected node's answer about a topic; None if it gives none."""
        return (await self._ask_topic({node: (node,)}, topic, kind)).get(node)

    async def gather[T](self, topic: str, kind: type[T], *, own_region: bool = False) -> tuple[dict[str, T], list[str]]:
        """The answers of all nodes about a topic, and the nodes that gave none."""
        await self._refresh(ROUTES_SECONDS)
        prefix = f"{self._node.config.region}/" if own_region else ""
        nodes = {name for name in self._reports if name.startswith(prefix)}
        found = await self._ask_topic({name: self._routes[name] for name in nodes & self._routes.keys()}, topic, kind)
        return found, sorted(nodes - found.keys())

    async def poll[T](
        self, topic: str, argument_for: Callable[[str], int | None], kind: type[T], *words: bytes, relayed: bool
    ) -> dict[str, T]:
        """The other nodes' answers about a topic, which takes either a number for each node or `words`.

        Unless `relayed`, only connected nodes are asked, which needs no search for routes.
        """
        routes: dict[str, tuple[str, ...]] = {}
        if relayed:
            await self._refresh(ROUTES_SECONDS)
            routes = {name: route for name, route in self._routes.items() if route}
        routes |= {name: (name,) for name in self.connected()}
        return await self._ask_topic(routes, topic, kind, argument_for, words)

    async def _ask_topic[T](
        self,
        routes: Mapping[str, Sequence[str]],
        topic: str,
        kind: type[T],
        argument_for: Callable[[str], int | None] = lambda _node: None,
        words: tuple[bytes, ...] = (),
    ) -> dict[str, T]:
        async def ask(name: str, _seconds: float) -> T | Outcome:
            query = _Query(topic=topic, argument=argument_for(name), words=words)
            answer = await self._send(routes[name], query, CALL_SECONDS)
            if isinstance(answer, Outcome):
                return answer
            try:
                return msgspec.msgpack.decode(msgspec.msgpack.decode(answer, type=bytes), type=kind)
            except msgspec.DecodeError:
                return Outcome(None, "its release does not know this query")

        replies: Replies[T] = await call_peers(ask, everybody(routes))
        return replies.answers

    async def key(
        self,
        stored: Callable[[str], bytes],
        previews: Sequence[str],
        region: str | None = None,
        cursor: bytes | None = None,
        node: str = "",
    ) -> list[dict[str, Any]]:
        """The state of a key at one replica of each region, or only of `region`. `stored(region)` names it there.

        `previews`: the result of `readable`. A region that does not answer has an `error`. With a `cursor`, there is
        only its `page`; the `node` that has issued the cursor is asked first.
        """
        if region != self._node.config.region:
            await self._refresh(ROUTES_SECONDS)
        routes = {self._name: (), **self._routes}
        known = {name.partition("/")[0] for name in (self._name, *self._reports)}
        regions = sorted(known if region is None else known & {region})

        async def ask(name: str, seconds: float) -> bytes | Outcome:
            query = _Query(key=stored(name.partition("/")[0]), previews=tuple(previews), cursor=cursor)
            return await self._send(routes[name], query, min(seconds, CALL_SECONDS))

        async def ask_region(each: str, seconds: float) -> dict[str, Any]:
            nodes = [name for name in routes if name.partition("/")[0] == each]
            nodes.sort(key=lambda name: name != f"{each}/{node}")
            replies = await call_peers(ask, InTurn(lambda: nodes), trio.current_time() + 2 * CALL_SECONDS)
            if replies.first is not None:
                return {"region": each, "error": None, **msgspec.msgpack.decode(replies.first)}
            reason = next((failure.refused for failure in replies.failures.values() if failure.refused), "")
            return {"region": each, "error": reason or "the region cannot be reached"}

        found = (await call_peers(ask_region, everybody(regions))).answers
        return [found[each] for each in regions]

    async def _refresh(self, age_seconds_max: float) -> None:
        if trio.current_time() - self._collected_at <= age_seconds_max:
            return
        async with self._lock:
            if trio.current_time() - self._collected_at > age_seconds_max:
                self._reports, self._routes = await self._collect()
                self._collected_at = trio.current_time()

    async def _collect(self) -> tuple[dict[str, NodeReport | str], dict[str, tuple[str, ...]]]:
        """Each member's report or failure, and the routes of those that answered: a breadth-first search."""
        members = self.members()
        latest = {self._name: self._report()}
        reports: dict[str, NodeReport | str] = {**members, **latest}
        routes: dict[str, tuple[str, ...]] = {self._name: ()}
        wanted: dict[str, tuple[str, ...]] = {}

        async def ask(name: str, _seconds: float) -> NodeReport | Outcome:
            answer = await self._send(wanted[name], _Query(), CALL_SECONDS)
            return answer if isinstance(answer, Outcome) else msgspec.msgpack.decode(answer, type=NodeReport)

        for _ in range(HOPS_MAX):
            wanted = {
                name: (*routes[relay], name)
                for relay, report in latest.items()
                for name in report.peers
                if name in members and name not in routes
            }
            replies = await call_peers(ask, everybody(wanted))
            latest = replies.answers
            reports |= latest
            routes |= {name: wanted[name] for name in latest}
            reports |= {name: failure.refused for name, failure in replies.failures.items()}
        return reports, routes

    def members(self) -> dict[str, str]:
        """Every node that a ring or the configuration names and that was not expelled, as unreachable."""
        listed = {
            f"{region['region']}/{node['node']}": node["state"]
            for region in self._node.regions.shown()
            for node in region["nodes"]
        }
        known = {name.partition("/")[0] for name in listed} | set(self._node.replicator.membership.left_out)
        unmet = [f"{peer.region}/{peer.node or peer.address}" for peer in self._node.config.peers]
        listed |= {name: "away" for name in unmet if name.partition("/")[0] not in known}
        return {name: UNREACHABLE for name, state in listed.items() if state != "expelled"}

    async def _send(self, route: Sequence[str], query: _Query, seconds: float) -> bytes | Outcome:
        """The answer of the last node of `route`, or of this one if it is empty. A failure has a reason."""
        via = (*query.via, self._node.config.region) if self._residency.active else ()
        for region in (*via, *(name.partition("/")[0] for name in route)):
            if query.key is not None and not self._residency.allows(region, query.key):
                return Outcome(None, f"a residency rule keeps the key out of {region}", sent=False)
        hop = (route[0] if route else self._name).removeprefix(f"{self._node.config.region}/")
        payload = msgspec.msgpack.encode(msgspec.structs.replace(query, route=tuple(route[1:]), via=via))
        outcome = await self._node.remote.ask(hop, INSPECT, payload, seconds)
        if outcome.data:
            return outcome.data
        if outcome.sent:
            return Outcome(None, outcome.refused or SILENT)
        return Outcome(None, UNREACHABLE, sent=False)

    async def _serve(self, payload: bytes, seconds: float) -> bytes:
        query = msgspec.msgpack.decode(payload, type=_Query)
        if query.route:
            answer = await self._send(query.route[:HOPS_MAX], query, seconds)
            if isinstance(answer, Outcome):
                raise Unavailable(answer.refused, required=1, alive=0)
            return answer
        if query.cancel:
            try:
                await self._node.operations.cancel(query.cancel)
            except EverwriteError as error:
                return msgspec.msgpack.encode((isinstance(error, ConfigError), str(error)))
            return msgspec.msgpack.encode((False, ""))
        if query.topic in self.topics:
            result = self.topics[query.topic](*(query.words if query.argument is None else (query.argument,)))
            for region in {*query.via} - {self._node.config.region} if query.topic in self.redactions else ():
                if withheld := self._residency.withheld(region):
                    result = self.redactions[query.topic](result, withheld.__contains__)
            # Wrapped, to tell it from the report with which a release answers a topic that it does not know.
            return msgspec.msgpack.encode(msgspec.msgpack.encode(result))
        if query.key is None:
            return msgspec.msgpack.encode(self._report())
        node = self._node
        if node.coordination.executes(query.key, Level.ONE):
            return msgspec.msgpack.encode(await self._key_report(query.key, query, seconds))
        if query.passed_on:
            raise Unavailable("this node does not serve the key", required=1, alive=0)
        payload = msgspec.msgpack.encode(msgspec.structs.replace(query, passed_on=True))
        return await node.remote.route(query.key, INSPECT, payload, writes=False, seconds=seconds)

    async def _key_report(self, key: bytes, query: _Query, seconds: float) -> dict[str, Any]:
        node = self._node

        async def run(words: list[bytes]) -> Any:
            node.monitor.inspected[key] += 1
            with CALLER.set(INSPECTION):
                reply = await node.remote.run_here(request_of(words), Level.ONE, 2, seconds)
            if not reply or reply.startswith(b"-"):
                raise ConfigError(error_text(reply) if reply else "this node no longer serves the key")
            return decode(reply)

        if query.cursor is not None:
            try:
                return {"node": node.config.node, **await key_page(node.store, key, query.cursor, query.previews, run)}
            except EverwriteError as error:
                return {"node": node.config.node, "error": str(error)}
        report = await key_report(node.store, node.store.why(key), origin_names(node.store), query.previews, run)
        return {"node": node.config.node, "policy": node.policies.policy_of(key).name, **report}

    def _report(self) -> NodeReport:
        node = self._node
        store, latency, listeners = node.store.statistics(), node.frontend.latency()[1], node.health.addresses.own
        return NodeReport(
            state=node.state,
            reasons=node.ready_reasons(),
            version=software_version(),
            read_only=node.store.read_only_because is not None,
            release=RELEASE,
            cluster_version=node.replicator.version.current,
            address=listeners.clients if listeners is not None else None,
            roles=list(node.config.roles) if node.replicator.membership.stores else ["api"],
            at_ms=time.time_ns() // 1_000_000,
            uptime_seconds=node.uptime_seconds,
            keys=store["keys"],
            disk_bytes=store["table_bytes"] + store["log_bytes"],
            clients=node.frontend.connected_clients,
            reads=list(latency["read"]),
            writes=list(latency["write"]),
            links=links_of(node.config.region, node.replicator.statuses(trio.current_time())),
            peers=self.connected(),
            vitals=node.monitor.vitals(),
            margins=node.margins.margins(),
            backlogs=node.margins.backlogs.current(trio.current_time()),
            log_seconds_left=self.log_seconds_left(),
            configuration_problem=node.configuration.problem(),
            preset_problem=node.presets.problem(),
            takeovers=node.standby.problems(),
            failover_problems=node.home_leases.problems() + node.move_sync.problems(),
            round_trips=node.orders.recent.round_trips(),
            lost_writes=node.lost_writes.problems(),
            missing_writes=node.replicator.filling.problems(),
            missing_links=sorted({*node.replicator.membership.missing_links(), *node.replicator.monitor.lost()}),
            detours={
                name if "/" in name else f"{node.config.region}/{name}": via
                for name, via in node.replicator.monitor.detours.items()
            },
            faults=[str(each.name).lower() for each in Fault(node.replicator.fitness.own)],
            refusals={
                f"{peer.region}/{peer.node or peer.address}": refusal
                for peer in node.replicator.peers
                if (refusal := peer.refusal(trio.current_time()))
            },
            operations=node.operations.listed(),
            witness=node.witness.view(),
            usage=node.takeover.usage(),
            **self._placement(),
        )

    def _placement(self) -> Mapping[str, Any]:
        """The fields of the report that come from the ring."""
        host = self._node.ring
        if host.ring is None:
            return {}
        shown = ring_shown(host.ring, *host.states(), host.leadership())
        if shown["change"] is not None:
            shown["change"] |= {"moving": len(shown["change"]["moving"])}
        fields = {"ring": msgspec.convert(shown, RingSummary)}
        own = next((each for each in shown["nodes"] if each["name"] == self._node.config.node), None)
        if own is None:
            return fields
        same = {name: own[name] for name in ("partitions", "partitions_led", "leaving")}
        return {**fields, **same, "partitions_filled": own["filled"]}


def _operations_in(reports: Mapping[str, NodeReport | str]) -> tuple[list[LongOperation], list[str]]:
    missing = sorted(name for name, report in reports.items() if _listed(report) is None)
    return merged(each for report in reports.values() for each in _listed(report) or ()), missing


def _listed(report: NodeReport | str) -> list[LongOperation] | None:
    return report.operations if isinstance(report, NodeReport) else None
