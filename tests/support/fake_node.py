"""A node that has no engine below it: a dictionary with the store's interface, and fixed figures."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, ClassVar

from everwrite.errors import Behind, Stale, StorageError, Unavailable, WrongTypeError
from everwrite.server.conf.policies import Policies
from everwrite.server.failover.health import State
from everwrite.server.failover.plan import Action, Situation, plan
from everwrite.server.util.consistency import Level
from everwrite.server.web.adapter import HttpStatistics
from everwrite.server.web.relay import RelayedRequest, RelayedResponse
from tests.support.config import alone
from tests.support.fake_ring import FakeRing
from tests.support.serving import no_journal
from tests.support.stores import open_store


class FakeStore:
    """Registers in a dictionary; keys that start with `set:` hold a set."""

    def __init__(self) -> None:
        self.values: dict[bytes, bytes] = {}
        self.ttls: dict[bytes, float | None] = {}
        self.failure: Exception | None = None
        self.last_timestamp = 0

    def __getitem__(self, key: bytes) -> bytes:
        self._check(key)
        return self.values[key]

    def delete(self, key: bytes) -> bool:
        self._check(b"")
        self.last_timestamp += key in self.values
        return self.values.pop(key, None) is not None

    def kind(self, key: bytes) -> str:
        return "set" if key.startswith(b"set:") else "string" if key in self.values else "none"

    def _check(self, key: bytes) -> None:
        if self.failure is not None:
            raise self.failure
        if key.startswith(b"set:"):
            raise WrongTypeError(f"the key {key!r} holds a set")

    def put(self, key: bytes, value: bytes, *, ttl: float | None = None) -> None:
        self._check(b"")
        self.values[key] = value
        self.ttls[key] = ttl
        self.last_timestamp += 1

    def why(self, key: bytes) -> dict[str, Any]:
        origin, timestamp = 0xABCDEF0123450001, (1_700_000_000_000 << 16) | 5
        dot = {"origin": origin, "timestamp": timestamp, "physical_ms": 1_700_000_000_000, "logical": 5}
        return {
            "key": key,
            "type": self.kind(key),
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
    """Notes what replicas are waited for, with what the store holds then; raises what it is told to."""

    def __init__(self, store: FakeStore) -> None:
        self.store = store
        self.events: list[tuple[object, ...]] = []
        self.recovering = False
        self.refusals = {"read_timeout": 2}
        self.before_raises: Exception | None = None
        self.after_raises: Exception | None = None

    def level_of(self, keys: Iterable[bytes]) -> Level:
        return Level.ALL if any(key.startswith(b"all:") for key in keys) else Level.LOCAL_QUORUM

    def admit(self, keys: Sequence[bytes], level: Level | None = None, *, writes: bool = False) -> None:
        self.events.append(("admit", list(keys), level, writes))

    async def before(self, keys: Sequence[bytes], level: Level | None = None, *, writes: bool = False) -> float:
        self.events.append(("before", list(keys), level, writes, dict(self.store.values)))
        if self.before_raises is not None:
            raise self.before_raises
        return 1.5

    async def read(self, keys: Sequence[bytes], action: Callable[[], Awaitable[Any]], level: Level | None) -> Any:
        await self.before(keys, level)
        return await action()

    async def after(
        self, keys: Sequence[bytes], timestamp: int, level: Level | None = None, seconds: float | None = None
    ) -> None:
        self.events.append(("after", list(keys), timestamp, level, seconds, dict(self.store.values)))
        if self.after_raises is not None:
            raise self.after_raises

    async def operate(self, words: Sequence[bytes]) -> bytes:
        raise AssertionError("nobody has asked for SERIAL")


class FakeFrontend:
    """Figures of a frontend that has served a few commands."""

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
        return {"state": state, **self.wanted, "equal": False, "nodes": {"b": node}, "regions_left_out": []}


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


class FakeRelay:
    """Another node, which answers for the keys that begin with `far:`: with what it was sent."""

    def needed(self, key: bytes) -> bool:
        return key.startswith(b"far:")

    def home_of(self, method: str, key: bytes) -> str | None:
        return "apac" if key.startswith(b"away:") and method != "GET" else None

    async def fetch(self, request: RelayedRequest, *, home: Level | None = None) -> RelayedResponse:
        shown = b" ".join([request.method.encode(), request.path, request.query, request.body])
        shown += b"" if request.token is None else b" token=" + request.token
        return RelayedResponse(203, [(b"content-type", b"text/x"), (b"content-length", b"%d" % len(shown))], shown)


class FakeHomes:
    """Where writes went."""

    def __init__(self) -> None:
        self.writes = {"apac": 2}
        self.seconds = {"apac": 0.4}
        self.moved: dict[str, str | None] = {"orders:": "apac"}

    def shown(self) -> list[dict[str, Any]]:
        return [
            {
                "prefix": prefix,
                "region": region,
                "moved_ms": 1_700_000_000_123,
                "moving": False,
                "written_here": not region,
            }
            for prefix, region in self.moved.items()
        ]

    async def move(self, prefix: bytes, region: str, *, force: bool) -> None:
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

    def expel(self, region: str, *, force: bool) -> str | None:
        if region != "apac":
            return f"no store of a region {region} is known here"
        self.expelled.append((region, force))
        return None

    def prove(self) -> None:
        self.steps_left = 3

    def proof(self) -> dict[str, Any]:
        proven = {"reason": self.reason, "as_of_ms": 1_700_000_000_123, "regions": ["apac", "us-east"]}
        state = "running" if self.steps_left else "failed" if self.reason else "done"
        self.steps_left = max(0, self.steps_left - 1)
        return {"state": state, **proven, "keys_differed": 2}


class FakeSessions:
    """Holds what it holds: `held`, and of each key a state that origin 7 wrote as its timestamp 5."""

    def __init__(self) -> None:
        self.held = {7: 5}

    async def reach_for(self, positions: Mapping[int, int], keys: Sequence[bytes]) -> float:
        return await self.reach(positions)

    async def reach(self, positions: Mapping[int, int]) -> float:
        for origin, wanted in positions.items():
            if self.held.get(origin, 0) < wanted:
                raise Behind("nothing was done", origin=origin, wanted=wanted, held=self.held.get(origin, 0))
        return 1.0

    async def within(self, milliseconds: int) -> Mapping[str, float]:
        if milliseconds < 50:
            raise Stale("too old", ages={"apac": 0.2, "eu-west": math.inf})
        return {"apac": 0.041, "eu-west": 0.035}

    def write_after(self, positions: Mapping[int, int], keys: Sequence[bytes], *, creates: bool = True) -> None:
        self.followed = dict(positions), list(keys)

    async def held_by(self, key: bytes, positions: Mapping[int, int]) -> dict[str, bool | None]:
        return {"apac": True, "eu-west": None}

    def seen(self, positions: Mapping[int, int], keys: Iterable[bytes]) -> dict[int, int]:
        return {**positions, 7: max(5, positions.get(7, 0))}


class FakeResolvers:
    """No bucket has a handler."""

    def __init__(self, node: FakeNode) -> None:
        self._node = node

    async def value(self, key: bytes) -> bytes | None:
        try:
            return self._node.store[key]
        except KeyError:
            return None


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
    missed_writes: ClassVar = {"apac": 1}

    def __init__(self) -> None:
        self.failing = FakeFailing()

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


class FakeNode:
    """A node around the two; `written` counts what replication was told."""

    def __init__(self) -> None:
        self.store = FakeStore()
        self.coordination = FakeCoordination(self.store)
        self.frontend = FakeFrontend()
        self.http = FakeHttp()
        self.ring = FakeRing()
        self.repairs = FakeRepairs()
        self.regions = FakeRegions()
        self.health = FakeHealth()
        self.relay = FakeRelay()
        self.sessions = FakeSessions()
        self.forwarded = {"us-east-1": 4}
        self.homes = FakeHomes()
        self.configuration = alone(open_store(1), resolvers=("shop.carts:merge",))
        self.policies = Policies(open_store(1), {}, ("shop.carts:merge",), self.configuration.policies)
        self.configuration.followers.append(lambda _settings: self.policies.refresh())
        self.journal = no_journal(open_store(2))
        self.resolvers = FakeResolvers(self)
        self.state = "ready"
        self.reasons: list[str] = []
        self.peers = [fake_peer()]
        self.written = 0

    def ready_reasons(self) -> list[str]:
        return self.reasons

    def write_refusal(self) -> str:
        return ""

    def notify_write(self) -> None:
        self.written += 1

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


DISK_ERROR = StorageError("the disk said no")
