"""A node's Redis side alone, for tests: a store, the frontend and the control commands on a loopback port."""

from __future__ import annotations

import select
import socket
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from queue import Empty, SimpleQueue
from types import SimpleNamespace
from typing import Any

import trio

from everwrite.api.database import Database, open_database
from everwrite.server.common.settings.config import NodeConfig
from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.settings.global_settings import Value, changed, check
from everwrite.server.common.settings.policies import Policies
from everwrite.server.control.eviction.service import Eviction
from everwrite.server.control.region_health.endpoints import ClientEndpoint
from everwrite.server.replication.protocol.reply_log import ReplyLog
from everwrite.server.replication.replicator.arrivals import Arrivals
from everwrite.server.requests.connections.client import Client
from everwrite.server.requests.deferred.home_calls import HomeCalls
from everwrite.server.requests.deferred.intake import Intake
from everwrite.server.requests.deferred.previous_release import PreviousRelease
from everwrite.server.requests.deferred.stages import Stages
from everwrite.server.requests.homes.fence_guard import FenceGuard
from everwrite.server.requests.homes.forwarding.forwarder import HomeForwarder
from everwrite.server.requests.homes.forwarding.frontiers import RegionLogs
from everwrite.server.requests.homes.forwarding.paths import HomePaths
from everwrite.server.requests.homes.generations import Generations
from everwrite.server.requests.homes.home_table import HomeTable
from everwrite.server.requests.pubsub.router import Router
from everwrite.server.requests.pubsub.service import PubSub
from everwrite.server.requests.quorum.coordinator import Coordination
from everwrite.server.requests.quorum.local_quorum import LocalReplicas
from everwrite.server.requests.quorum.serial import Serial
from everwrite.server.requests.reactor.frontend import Frontend
from everwrite.server.requests.reactor.loop import close_frontend, serve_frontend
from everwrite.server.requests.rpc.node_choice import NodeChoice
from everwrite.server.requests.rpc.outbound import Outbound
from everwrite.server.requests.rpc.region_calls import Reach
from everwrite.server.requests.rpc.remote import Remote
from everwrite.server.requests.scatter.sweeps import Sweeps
from everwrite.server.requests.sessions.causal_sessions import Sessions
from everwrite.server.requests.sessions.fetches import Fetches
from everwrite.server.requests.sessions.watermarks import Watermarks
from everwrite.server.services.admin.access import Access
from everwrite.server.services.admin.acl_commands import AclCommands
from everwrite.server.services.admin.control import Control
from everwrite.server.services.admin.eviction_hooks import add_eviction
from everwrite.server.services.admin.info import RegionInfo
from everwrite.server.services.admin.pubsub_hooks import add_pubsub
from everwrite.server.services.admin.replication_commands import ReplicationCommands
from everwrite.server.services.admin.script_kills import ScriptKills
from everwrite.server.services.conflicts.journal import Journal
from everwrite.server.services.conflicts.resolvers import Resolvers
from everwrite.types.hyperloglog.sketch_access import allow_redis_hash
from tests.reference.resp_twin import split_reply
from tests.support import POLL_SECONDS
from tests.support.doubles.fake_ring import FakeRing
from tests.support.doubles.homes import HomeParts

# A garbage collection of the test process can pause a request for tenths of a second.
TIMEOUT_SECONDS = 2.0


class Peer:
    """A client that sends bytes and reads whole replies, as bytes."""

    def __init__(self, port: int, host: str = "127.0.0.1") -> None:
        self.sock = socket.create_connection((host, port), timeout=60)
        self._received = b""

    def __enter__(self) -> Peer:
        return self

    def __exit__(self, *error: object) -> None:
        self.sock.close()

    def send(self, data: bytes) -> None:
        """Send bytes as they are."""
        self.sock.sendall(data)

    def reply(self) -> bytes:
        """The next reply; fails when the connection ends before it does."""
        while True:
            found = split_reply(self._received)
            if found is not None:
                self._received = found[1]
                return found[0]
            chunk = self.sock.recv(1 << 20)
            assert chunk, f"the connection ended within a reply: {self._received!r}"
            self._received += chunk

    def arrived(self) -> list[bytes]:
        """The whole replies that have come by now, without waiting."""
        while select.select([self.sock], [], [], 0)[0]:
            chunk = self.sock.recv(1 << 20)
            assert chunk, f"the connection ended within a reply: {self._received!r}"
            self._received += chunk
        replies: list[bytes] = []
        while (found := split_reply(self._received)) is not None:
            replies.append(found[0])
            self._received = found[1]
        return replies

    def ask(self, *args: bytes | str | int) -> bytes:
        """Send a command, and return its reply."""
        self.send(request(*args))
        return self.reply()

    def ended(self) -> bool:
        """Wait for the end of the stream, and tell whether nothing came before it."""
        return self.sock.recv(1) == b"" and not self._received


def request(*args: bytes | str | int) -> bytes:
    """A command as an array of bulk strings."""
    words = [arg if isinstance(arg, bytes) else str(arg).encode() for arg in args]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


def no_journal(store: Database) -> Journal:
    """A journal that keeps nothing."""
    return Journal(store, Path(), keep_seconds=0, keep_bytes=0, bucket_of=lambda key: b"", names=dict)


class Serving:
    """A `control.Host` of one node without peers. A test that plays them replaces the attributes of `peers`."""

    def __init__(self, store: Database, *, records: bool = False, **options: Any) -> None:
        self.store = store
        allow_redis_hash(store, by_default=True)
        self.config = NodeConfig(durability=store.durability)  # type: ignore[arg-type]
        self.control = Control(self)
        self.control.info_fields["server"].append(lambda: {"hyperloglog_hashes": "redis,everwrite"})
        self.control.info_fields["modules"].append(lambda: {"search_indexes": 0})  # it runs no search service
        self.peers = Outbound(SimpleNamespace(local_write=lambda *_: None))
        self.reply_log = ReplyLog(store, 60.0) if records else None
        self.frontend = Frontend(store, self.control, peers=self.peers, host=self, reply_log=self.reply_log, **options)
        self.access = Access(self)
        self.control.add(
            AclCommands(self.access, lambda command: self.remote.run_anywhere(command, 2, 2, 5)).handlers()
        )
        self.control.add(ScriptKills(self.frontend, lambda *_: False).handlers())
        self.pubsub = PubSub(store, self.frontend, self.config, Router("local"))
        add_pubsub(self.control, self.pubsub)
        self.settings: dict[str, Value] = {}
        self.trims = True
        self.read_quorum: Callable[[Sequence[bytes]], Sequence[bytes]] = list
        self.eviction = Eviction(self.frontend.evictor, self.frontend.wake_up, lambda: self.trims, self._read)
        add_eviction(self.control, self.eviction, lambda changes: self.change_settings(changes))
        self.control.start_diagnostics(self.pubsub.pushes.send)
        self.policies = Policies(store, {}, ())
        self.journal = no_journal(store)
        self.resolvers = Resolvers(store, self.policies, reply=self.frontend.reply, names=dict, timeout_seconds=1.0)
        # Looked up at each call: `serving` makes the intake later, and tests replace `scatter`.
        intake, scatter = (lambda *args, **options: self.intake(*args, **options)), (lambda *args: self.scatter(*args))
        self.control.add(ReplicationCommands(self, intake, scatter, scatter, self.resolvers).handlers())
        self.ring = FakeRing()
        self.others: list[ClientEndpoint] = []
        info = RegionInfo(self, self.ring, self.places, lambda: self.coordination.buckets)
        self.control.info_fields["replication"].append(info.replication)
        self.control.info_fields["nodes"].append(info.nodes)
        self.token: trio.lowlevel.TrioToken | None = None
        self.deferred: Intake | None = None
        self.waits: list[tuple[int, int, float, Callable[[int], object]]] = []
        listener = socket.socket()
        listener.bind(("127.0.0.1", 0))
        listener.listen(128)
        self.port: int = listener.getsockname()[1]
        self.frontend.add_listener(listener)

    def use_transport(self, transport: Any) -> Outbound:
        """Have the frontend send through `transport`."""
        vars(self.peers).update(vars(Outbound(transport)))
        return self.peers

    async def _read(self, keys: Sequence[bytes]) -> Sequence[bytes]:
        return self.read_quorum(keys)

    async def change_settings(self, changes: Mapping[str, Value | None]) -> None:
        settings = changed(self.settings, changes)
        check(settings, self.settings, resolvers=())
        self.settings = settings
        self.eviction.follow(settings)

    def places(self) -> list[ClientEndpoint]:
        """Those that a client is told of."""
        address = f"127.0.0.1:{self.port}"
        return [ClientEndpoint("local", "local-0", address, "healthy", None), *self.others]

    def status(self) -> Mapping[str, Any]:
        return {"peers": []}

    def wait_for_regions(
        self,
        timestamp: int,
        regions: int,
        timeout_seconds: float,
        done: Callable[[int], object],
        gone: Callable[[], bool],
    ) -> None:
        if regions == 0:
            done(0)
        else:
            self.waits.append((timestamp, regions, timeout_seconds, done))

    def scatter(self, client: Client, args: list[bytes]) -> None:
        raise AssertionError("a node without peers has all keys")

    @property
    def intake(self) -> Intake:
        assert self.deferred is not None, "deferred commands need a loop: use serving()"
        return self.deferred

    @property
    def home_table(self):
        return HomeTable(self.store, "local", {}) if self.deferred is None else self.deferred._stages.homes.table

    @property
    def coordination(self) -> Coordination:
        return self.intake._coordination

    @property
    def remote(self) -> Remote:
        return self.intake._remote

    def call(self, function: Callable[..., object], *args: object) -> None:
        """Call a function in the serving thread."""
        assert self.token is not None
        trio.from_thread.run_sync(function, *args, trio_token=self.token)

    def connect(self) -> Peer:
        """A client."""
        return Peer(self.port)


@asynccontextmanager
async def serving(path: Path, durability: str = "os", **options: Any) -> AsyncIterator[Serving]:
    """Serve inside this trio run; clients must be trio tasks or threads."""
    with open_database(path, durability=durability) as store:
        host = Serving(store, **options)
        host.deferred, serial = intake_of(host)
        async with trio.open_nursery() as nursery:
            gate = host.deferred._coordination.gate
            host.peers.replicate = lambda _members: host.pubsub.log_grew()
            nursery.start_soon(serve_frontend, host.frontend, gate.apart)
            nursery.start_soon(host.deferred.run)
            nursery.start_soon(serial.run)
            nursery.start_soon(host.access.run)
            nursery.start_soon(host.pubsub.run)
            nursery.start_soon(host.eviction.run)
            sweeps = Sweeps(host.frontend, host.deferred._remote, 30.0)
            host.control.add(sweeps.commands)
            nursery.start_soon(sweeps.run)
            yield host
            close_frontend(host.frontend)
            nursery.cancel_scope.cancel()


def intake_of(host: Serving) -> tuple[Intake, Serial]:
    """What carries out the commands of sessions, and those at SERIAL, on a node without peers."""
    nobody: Any = None
    coordination = Coordination(
        host.store,
        host.frontend,
        host.peers,
        consistency=Level.LOCAL_QUORUM,
        buckets={},
        timeout_seconds=TIMEOUT_SECONDS,
    )
    remote = Remote(
        host.frontend,
        host.peers,
        node="local-0",
        choice=NodeChoice(dict),
    )
    serial = Serial(
        host.store,
        LocalReplicas(coordination, remote, TIMEOUT_SECONDS),
        Reach("local", dict, nobody, nobody, NodeChoice(dict)),
        joined=lambda: None,
        patience=0.2,
        drift_ms=0,
        on_accepted=host.pubsub.accepted,
        window_ms=20,
    )
    arrivals = Arrivals(host.store)
    store, frontend = host.store, host.frontend
    parts = HomeParts(store, "local", {}, coordination, remote, arrivals=arrivals, changed=frontend.set_homes)
    homes, logs = parts.homes, RegionLogs(store, arrivals, coordination, remote, parts.homes, bool)
    paths = HomePaths(dict, bool, bool, lambda *_: False)
    forwarder = HomeForwarder(store, frontend, homes, logs, remote, paths, earliest_ms=int, is_served=bool)
    guard = FenceGuard(store, coordination, homes, Generations(homes.table))
    fetches = Fetches(
        store, coordination, remote, arrivals, regions=dict, holders=lambda _: (), timeout_seconds=TIMEOUT_SECONDS,
        check_owned=guard.check_owned,
    )  # fmt: skip
    sessions = Sessions(store, arrivals, fetches)
    marks = Watermarks(store, arrivals, own_region="local", regions=dict, required=lambda region: 0, call=nobody)
    calls = HomeCalls(homes, forwarder, PreviousRelease(store, parts.shown, remote, dict))
    stages = Stages(store, frontend, coordination, remote, serial, homes, guard, sessions, marks, calls)
    return Intake(stages, TIMEOUT_SECONDS), serial


@contextmanager
def served(path: Path, durability: str = "os", **options: Any) -> Iterator[Serving]:
    """Serve from a thread of its own, for blocking clients in the test's thread."""
    ready: SimpleQueue[tuple[Serving, trio.CancelScope]] = SimpleQueue()

    async def run() -> None:
        async with serving(path, durability, **options) as host:
            with trio.CancelScope() as scope:
                host.token = trio.lowlevel.current_trio_token()
                ready.put((host, scope))
                await trio.sleep_forever()

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(trio.run, run)
        while True:
            try:
                host, scope = ready.get(timeout=POLL_SECONDS)
                break
            except Empty:
                if running.done():
                    running.result()
        try:
            yield host
        finally:
            host.call(scope.cancel)
            running.result()


@contextmanager
def ticking(path: Path, durability: str = "os", **options: Any) -> Iterator[Serving]:
    """A frontend without a loop: the test calls `host.frontend.tick()` itself."""
    with open_database(path, durability=durability) as store:
        host = Serving(store, **options)
        try:
            yield host
        finally:
            host.frontend.close_all()
