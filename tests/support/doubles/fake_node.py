"""A node without a network: fixed figures, and commands that run directly on a store."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from types import SimpleNamespace
from typing import Any, ClassVar

from everwrite.crdt.key_map import KeyMap
from everwrite.crdt.placement import PlacementRule
from everwrite.errors import ConfigError, Unavailable
from everwrite.server.commands.handlers.internal.windowed import run_windowed
from everwrite.server.common.planning.changes import Conditions
from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.settings.effective_rules import ClusterState
from everwrite.server.common.settings.global_settings import policies_in
from everwrite.server.common.settings.policies import Policies
from everwrite.server.common.util.fair_shares import ByteBudget
from everwrite.server.control.config_sync.config_agent import Proposal
from everwrite.server.control.database_moves.messages import Order, Show, ShowOwners
from everwrite.server.control.planning.planner import Planner
from everwrite.server.control.region_health.health import State
from everwrite.server.control.region_health.plan import Action, Situation, plan
from everwrite.server.requests.deferred.intake import Result
from everwrite.server.requests.homes.moves import database_with
from everwrite.server.services.inspection.cluster_status import Vitals
from everwrite.server.services.web.metrics import SEARCH
from everwrite.server.services.web.transport.adapter import HttpStatistics
from tests.support.doubles.config import alone
from tests.support.doubles.fake_ring import FakeRing
from tests.support.serving import no_journal
from tests.support.stores import open_store


class FakeStore:
    """Fixed explanations and figures."""

    def why(self, key: bytes) -> dict[str, Any]:
        origin, timestamp = 0xABCDEF0123450001, (1_700_000_000_000 << 16) | 5
        dot = {"origin": origin, "timestamp": timestamp, "physical_ms": 1_700_000_000_000, "logical": 5}
        return {
            "key": key,
            "type": "string",
            "value": b"\xff" * (5000 if key == b"long" else 1),
            "visible": dot,
            "context": {origin: timestamp, 2: 3},
            "rule": "the only write",
            "lost": [dict(dot, origin=2)],
            "expires_at_ms": None,
            "substates": {},
        }

    def statistics(self) -> Mapping[str, int]:
        return {
            "keys": 7,
            "log_bytes": 4096,
            "log_end": 5000,
            "syncs": 11,
            "sync_nanoseconds": 1_500_000_000,
            "memtable_bytes": 300,
            "tables": 2,
            "table_bytes": 900,
            "local_changes": 20,
            "applied_changes": 30,
            "pulls": 1,
            "conflicts_lww": 3,
            "conflicts_type": 0,
            "conflicts_add_remove": 4,
            "something_new": 1,
        }


class FakeCoordination:
    """A region of three nodes."""

    def __init__(self) -> None:
        self.recovering = False
        self.refusals = Counter({"read_timeout": 2})

    def level_of(self, keys: Iterable[bytes]) -> Level:
        return Level.LOCAL_QUORUM

    def max_age_ms(self, key: bytes) -> int:
        return 5000 if key.startswith(b"cached:") else 0

    def cached_age_ms(self, key: bytes, request: bytes, level: Level) -> int:
        return 1500 if key == b"cached:old" else 0

    def replica_counts(self, key: bytes, level: Level) -> tuple[int, int]:
        return 2, 3


class FakeFrontend:
    """Figures of a frontend that has served a few commands."""

    key_map = KeyMap()

    def statistics(self) -> Mapping[str, Any]:
        return {
            "connected_clients": 3,
            "blocked_clients": 1,
            "connections_received": 5,
            "bytes_received": 100,
            "bytes_sent": 200,
            "keyspace_hits": 6,
            "commands": {"get": 8, "set": 2},
            "commands_asked": 9,
            "clients_held": 2,
            "write_timeouts": 1,
            "forwards_retried": 5,
        }

    def latency(self) -> tuple[Sequence[float], Mapping[str, Sequence[int]]]:
        return [0.001, 0.01], {"read": [5, 2, 1], "write": [0, 2, 0]}

    def latency_sums(self) -> Mapping[str, float]:
        return {"read": 0.5, "write": 0.25}


class FakeRepairs:
    """A repair that ends when it was looked at twice, and has found that a key differs."""

    def __init__(self) -> None:
        self.steps_left = 0
        self.wanted: dict[str, bool] = {"dry_run": False, "thorough": False}
        self.begun = False

    def start(self, *, dry_run: bool, thorough: bool) -> bool:
        if self.steps_left:
            return False
        self.begun, self.steps_left = True, 2
        self.wanted = {"dry_run": dry_run, "thorough": thorough}
        return True

    def status(self) -> dict[str, Any]:
        figures = ("partitions", "keys_differed", "only_here", "only_there", "taken", "given", "bytes")
        node = dict.fromkeys(figures, 1) | {"partitions_left": self.steps_left, "examples": ["k"]}
        state = "running" if self.steps_left else "done" if self.begun else "none"
        found = {"equal": False, "nodes": {"b": node}, "regions_left_out": []}
        return {"number": int(self.begun), "state": state, **self.wanted, **found}


def fake_peer(**changes: Any) -> dict[str, Any]:
    """A connected peer, as `Node.status()` shows it."""
    return {
        "region": "eu-west",
        "node": "eu-west-0",
        "sending": True,
        "receiving": True,
        "resyncing": False,
        "resync_progress": 0.5,
        "lag_seconds": 0.25,
        "lag_changes": 12,
        "acked": (1_700_000_000_500 << 16) | 3,
        "receive_lag_seconds": 0.1,
        "receive_lag_changes": 0,
        "alive": True,
        "phi": 0.5,
        "unacked_bytes": 100,
        "connections": 2,
        "errors": {"clock_drift": 1},
        "sent_bytes": 1000,
        "sent_batches": 10,
        "received_bytes": 2000,
        "received_pulls": 1,
    } | changes


class FakeHttp:
    """Figures of an HTTP server."""

    def statistics(self) -> HttpStatistics:
        return HttpStatistics(connections=2, connections_refused=1, responses={200: 5, 404: 1})


class FakeStandby:
    """That of a cluster without regional databases."""

    region = "us-east"

    def check(self, order: Order) -> None:
        if not isinstance(order, Show | ShowOwners):
            raise ConfigError(f"database {order.number} is not regional")

    async def order(self, order: Order) -> bytes:
        self.check(order)
        return b"[]"


class FakeHomes:
    """Where writes went."""

    def __init__(self) -> None:
        self.writes = {"apac": 2}
        self.round_trips = {"apac": 1}
        self.seconds = {"apac": 0.4}
        self.moved: dict[str, str | None] = {"orders:": "apac"}

    def home_of(self, key: bytes) -> str | None:
        return "apac" if key.startswith(b"away:") else None

    def shown(self) -> list[dict[str, Any]]:
        return [
            {
                "prefix": prefix,
                "database": database_with(prefix.encode()),
                "region": region,
                "moved_ms": 1_700_000_000_123,
                "moving": False,
                "written_here": not region,
            }
            for prefix, region in self.moved.items()
        ]

    async def move(self, prefix: bytes, region: str, *, force: bool, automatic: bool | None, seal: bool | None) -> None:
        if region == "gone" and not force:
            raise Unavailable("region gone can't be reached", required=1, alive=0)
        self.moved[prefix.decode()] = region or None


class FakeRegions:
    """Two regions, one of which can be expelled."""

    def __init__(self) -> None:
        self.expelled: list[tuple[str, bool]] = []
        self.drained: str | None = None
        self.steps_left = self.drain_steps_left = 0
        self.reason = self.drain_reason = ""

    def shown(self) -> list[dict[str, Any]]:
        state = "expelled" if self.expelled else "away"
        nodes = [{"node": "apac-0", "store": "00000000abcd", "state": state}]
        there = [{"node": "eu-0", "store": "00000000abce", "state": "connected"}]
        return [
            {"region": "apac", "drained_to": self.drained, "homes": ["cart:"], "nodes": nodes},
            {"region": "eu", "drained_to": "apac" if self.expelled else None, "homes": [], "nodes": there},
        ]

    def drain(self, region: str, to: str, *, force: bool) -> None:
        if region != "apac" and not force:
            raise Unavailable(f"there is no region {region}", required=1, alive=0)
        self.drained = to
        self.drain_steps_left = 4

    def draining(self) -> dict[str, Any]:
        steps = self.drain_steps_left
        self.drain_steps_left = max(0, steps - 1)
        drained = steps < 4 and self.drain_reason != "apac-1 hasn't heard of it"
        return {
            "state": "running" if steps else "failed" if self.drain_reason else "done",
            "reason": self.drain_reason,
            "region": "apac",
            "to": self.drained,
            "drained": drained,
            "nodes_left": ["apac-0"] if drained and steps else [],
            "counters": (3 - steps) * 100 if drained else 0,
        }

    def expel(self, region: str, *, force: bool, dry_run: bool = False) -> str | None:
        if region != "apac":
            return f"no store of a region {region} is known here"
        if not dry_run:
            self.expelled.append((region, force))
        return None

    def prove(self) -> None:
        self.steps_left = 3

    def proof(self) -> dict[str, Any]:
        proven = {"reason": self.reason, "as_of_ms": 1_700_000_000_123, "regions": ["apac", "us-east"]}
        state = "running" if self.steps_left else "failed" if self.reason else "done"
        self.steps_left = max(0, self.steps_left - 1)
        return {"state": state, **proven, "keys_differed": 2}


class FakeIntake:
    """Runs commands on `data`, after using up the `replies`. Sessions see timestamp 5 of origin 7."""

    def __init__(self) -> None:
        self.data = open_store(3)
        self.replies: list[bytes] = []
        self.commands: list[tuple[list[bytes], Level]] = []
        self.options: tuple[dict[int, int] | None, int, bool] = None, 0, False

    async def execute(
        self,
        words: Sequence[bytes],
        level: Level,
        positions: dict[int, int] | None,
        *,
        within_ms: int = 0,
        cached: bool = False,
    ) -> Result:
        self.commands.append((list(words), level))
        self.options = positions, within_ms, cached
        if self.replies:
            return Result(self.replies.pop(0), positions)
        done = run_windowed(self.data, list(words), 3)
        assert done is not None
        seen = None if positions is None else {**positions, 7: max(5, positions.get(7, 0))}
        return Result(done[0], seen, {"apac": 0.041, "eu-west": 0.035})

    async def held_by(self, key: bytes, positions: Mapping[int, int]) -> dict[str, bool | None]:
        return {"apac": True, "eu-west": None}


class FakeMissed:
    """One write came late."""

    def shown(self) -> list[dict[str, Any]]:
        key = {"key": {"text": "cart:7"}, "at_ms": 1_700_000_000_100, "node": "apac-0"}
        return [
            {
                "region": "apac", "ended_ms": 1_700_000_000_123, "state": "complete", "writes": 1, "exact": True,
                "keys": [key],
            }
        ]  # fmt: skip


class FakeFailing:
    """Regions that can be declared failed, all but the last one."""

    def __init__(self) -> None:
        self.missed = FakeMissed()
        self.failed: dict[str, tuple[str, str]] = {}
        self.situation = Situation(
            {"apac": True, "us-east": True}, {"apac": State.HEALTHY, "us-east": State.HEALTHY}, {}, {},
            {"orders:": "apac"}, {"us-east/us-east-0": (0.25, 3)}, (0.0, 0), (),
        )  # fmt: skip

    def fail(self, region: str, *, by: str, reason: str, force: bool) -> str | None:
        if self.failed and not force:
            return "no other region serves"
        self.failed[region] = by, reason
        return None

    async def restore(self, region: str, *, force: bool) -> None:
        if region not in ("apac", "us-east") and not force:
            raise Unavailable(f"there is no region {region}", required=1, alive=0)
        self.failed.pop(region, None)

    def plan(self, action: Action, region: str, to: str | None) -> dict[str, Any]:
        return plan(action, region, to, self.situation)


class FakeHealth:
    """Two regions, one of which has failed."""

    changes: ClassVar = {("apac", "unhealthy"): 1}

    def recovering_from(self) -> list[str]:
        return []

    def codes(self) -> dict[str, int]:
        return {"apac": 3, "us-east": 0}

    def status(self) -> dict[str, Any]:
        event = {
            "at_ms": 1_700_000_000_123, "region": "apac", "before": "healthy", "after": "unhealthy",
            "signal": "it is down", "reasons": ["us-east finds it down"], "lag_seconds": 0.4,
        }  # fmt: skip
        regions = [
            {"region": "apac", "state": "unhealthy", "seconds": 3.2, "reasons": ["us-east finds it down"], "nodes": []},
            {"region": "us-east", "state": "healthy", "seconds": 60.0, "reasons": [], "nodes": []},
        ]
        return {"regions": regions, "events": [event]}

    share = 1.0
    agent_check = True

    def set_share(self, share: float) -> bool:
        if self.agent_check:
            self.share = share
        return self.agent_check

    def listeners(self) -> list[dict[str, str]]:
        return [{"region": "apac", "node": "apac-0", "redis": "h:1", "http": "h:2", "agent_check": ""}]


class FakeMonitor:
    def totals(self) -> tuple[int, Mapping[str, int]]:
        return 10, {"CROSSSLOT": 7}

    def vitals(self) -> Vitals:
        return Vitals(disk_free_bytes=5, memory_bytes=6)


class FakeNode:
    """A node around the two; `written` counts what replication was told."""

    def __init__(self) -> None:
        self.store = FakeStore()
        self.coordination = FakeCoordination()
        self.frontend = FakeFrontend()
        self.http = FakeHttp()
        self.monitor = FakeMonitor()
        self.search = SimpleNamespace(statistics=lambda: dict.fromkeys(SEARCH, 0))
        self.inspector = SimpleNamespace(own_problems=list, log_seconds_left=lambda: 86_400.0)
        self.ring = FakeRing()
        self.repairs = FakeRepairs()
        self.regions = FakeRegions()
        self.health, self.failing = FakeHealth(), FakeFailing()
        self.missed_writes = lambda: {"apac": 1}
        self.intake = FakeIntake()
        self.forwarded = {"us-east-1": 4}
        self.homes = self.mover = self.forwarder = FakeHomes()
        self.orders = SimpleNamespace(shown=list, rule_of=lambda _number, _name: "ordered commands: run in apac")
        self.standby = FakeStandby()
        self.http_buffers = ByteBudget(256 << 20)
        self.configuration = alone(open_store(1), resolvers=("shop.carts:merge",))
        self.planner = Planner(
            "us-east",
            self._rules_state,
            lambda: Conditions(unreachable=["apac"]),
            lambda: self.configuration.document.version,
            self._measure,
        )
        self.configuration.before_change.append(self._check)
        self.policies = Policies(open_store(1), {}, ("shop.carts:merge",))
        self.configuration.followers.append(lambda settings: self.policies.follow(policies_in(settings)))
        self.journal = no_journal(open_store(2))
        self.state = "ready"
        self.reasons: list[str] = []
        self.peers = [fake_peer()]
        self.traffic: dict[str, Any] = {"items": [], "missing": []}

    def _rules_state(self) -> ClusterState:
        return ClusterState(self.configuration.document.settings, ["apac", "eu", "us-east"], homes={})

    async def _check(self, proposal: Proposal) -> None:
        if proposal.change and (violation := self.planner.violation(proposal.change)):
            raise ConfigError(violation)

    async def _measure(self, _draft: object, _shown: bool) -> dict[Any, Any]:
        return {}

    async def pin(self, pins: Collection[bytes]) -> list[str]:
        self.ring.placement = PlacementRule(4, [*self.ring.placement.pins, *pins])
        return []

    async def multi_key_traffic(self) -> Mapping[str, Any]:
        return self.traffic

    def ready_reasons(self) -> list[str]:
        return self.reasons

    def origin_names(self) -> Mapping[int, tuple[str, str]]:
        return {0xABCDEF0123450001: ("us-east", "us-east-0")}

    def status(self) -> dict[str, Any]:
        return {
            "region": "us-east",
            "node": "us-east-0",
            "state": "ready",
            "uptime_seconds": 1.5,
            "peers": self.peers,
            "replication": {
                "tls_failures": 6,
                "handshakes_refused": 0,
                "outbox_bytes": 10,
                "waits": 0,
                "region_replicas": 5,
                "region_alive": 4,
                "recovering": 0,
                "asks": 12,
                "repairs": 3,
            },
        }
