"""The server's request path on a simulated node: the reactor and the `Routing` subsystem, in virtual time.

Clients are virtual connections. To let the oracle watch, the handlers of one read and one write command are replaced
by a *probe*, which calls `ServingNode.probed` at the node and moment at which the reactor runs the command.
"""

from __future__ import annotations

import atexit
import math
import select
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from types import MappingProxyType, SimpleNamespace
from typing import Any, Final

import hiredis

from everwrite.errors import StorageError
from everwrite.server.commands.handlers.command_table import BY_NAME, TABLE
from everwrite.server.commands.handlers.store_calls import HANDLERS, StoreCall
from everwrite.server.commands.resp.arguments import CommandError
from everwrite.server.common.placement.ring import PARTITIONS_MIN
from everwrite.server.common.settings.config import NodeConfig
from everwrite.server.common.settings.consistency import Level
from everwrite.server.common.util.fair_shares import Overuse
from everwrite.server.replication.protocol.effects import Effect, LeadersChanged
from everwrite.server.replication.protocol.wire.messages import Forward
from everwrite.server.replication.protocol.wire.request_flags import RELAY
from everwrite.server.replication.protocol.wire.request_kinds import COMMANDS, HOLD
from everwrite.server.replication.replicator.arrivals import Arrivals
from everwrite.server.replication.replicator.network.watchdog import Watchdog
from everwrite.server.requests.connections.connection import set_monotonic_ns
from everwrite.server.requests.reactor.frontend import Frontend
from everwrite.server.requests.rpc.outbound import Outbound
from everwrite.server.requests.rpc.remote import request_of
from everwrite.server.runtime.subsystems.core import Core
from everwrite.server.runtime.subsystems.deferred import assemble_intake
from everwrite.server.runtime.subsystems.redis_server import home_table_of
from everwrite.server.runtime.subsystems.routing import Routing
from tests.reference.resp_twin import split_reply
from tests.simulation.harness.guest_loop import GuestLoop
from tests.simulation.harness.node import Node

# The reactor takes the time 0 for "never".
BOOT_NS: Final = 1_000_000_000
ERRORS: Final = {
    "UNAVAILABLE": "unavailable", "LOADING": "loading", "READTIMEOUT": "read timeouts",
    "WRITETIMEOUT": "write timeouts", "BEHIND": "sessions behind",
}  # fmt: skip
_PROBED: Final = {TABLE.index(row): row.run for row in (BY_NAME["json.get"], BY_NAME["ew.batch"])}
_open: list[RequestPath] = []


def probe(key: bytes, number: int, *, writes: bool) -> list[bytes]:
    """A command on a key that calls `probed(number)`."""
    return [b"EW.BATCH" if writes else b"JSON.GET", key, b"%d" % number]


def may_have_run(error: Exception) -> bool:
    """Whether an error reply leaves the outcome of a write open."""
    return str(error).startswith("WRITETIMEOUT")


class NodeCore(Core):
    """The store and the replicator of a simulated node, for the server's subsystems."""

    def __init__(self, node: ServingNode) -> None:
        self.store, self.replicator, self.membership = node.store.database, node.replicator, node.replicator.membership
        self.identity, self.healer, settings = node.identity, SimpleNamespace(poll=bool), node.settings
        self.overuse = Overuse()
        self.config = NodeConfig(
            region=node.identity.region, node=node.identity.node, partitions=PARTITIONS_MIN, buckets=node.buckets,
            request_timeout_ms=int(settings.request_timeout * 1000), max_clock_drift_ms=settings.max_clock_drift_ms,
            join_cluster=node.join_cluster, spread=True, **node.options,
        )  # fmt: skip


class ServingNode(Node):
    """A node with a request path."""

    path: RequestPath
    buckets: tuple[Any, ...] = ()
    join_cluster = False
    options: Mapping[str, Any] = MappingProxyType({})  # further fields of its `NodeConfig`
    sync_seconds: tuple[float, ...] = (0.0, 0.0, 0.002, 0.01)

    @property
    def leaders(self) -> LeadersChanged:
        """What its request path knows of the leaders."""
        return self.path.routing.coordination.leadership.shown

    def begin(self) -> None:
        self.path = RequestPath(self)

    def awaits_sync(self, timestamp: int) -> bool:
        return (syncer := self.path.frontend.syncer) is not None and syncer.owes(timestamp)

    def probed(self, number: int) -> int:
        """Run a probe, under the store's lock. Returns its reply."""
        raise NotImplementedError

    def released(self, reply: int) -> None:
        """The reply of a probe, or of a transaction that ends with one, leaves for a client or another node."""
        raise NotImplementedError

    def commit_unsynced(self) -> None:
        """Commit a probe's write to a store whose replies wait for no fsync."""
        self.store.commit()

    def expects(self, code: str) -> bool:
        """Whether the faults of this run explain an error code that is not in `ERRORS`."""
        return code == "MISCONF" or (code == "CROSSSLOT" and "ring changes" in self.world.counts)

    def told(self, effect: Effect) -> None:
        """The request path is about to get an effect."""

    def perform(self, effects: list[Effect]) -> None:
        """Frames first; then, in order, the effects for the request path."""
        path = self.path
        told = [effect for effect in effects if type(effect) in path.subscribers]
        super().perform([effect for effect in effects if type(effect) not in path.subscribers] if told else effects)
        if told or path.arrivals.watches_log:
            path.run(*(partial(path.tell, effect) for effect in told))

    def _end(self) -> None:
        self.path.close()
        super()._end()


class RequestPath:
    """The request path of one process, for which it is also the `Transport`."""

    watchdog = None

    def __init__(self, node: ServingNode) -> None:
        _close_paths(lambda path: path._node is node or path._world is not node.world)
        self._node, self._world, self._replicator = node, node.world, node.replicator
        self._inputs: deque[Callable[[], object]] = deque()
        # They run outside of the trio run and the store's lock, since they may end the process.
        self._outputs: deque[Callable[[], object]] = deque()
        self._running = self._syncing = self._closed = False
        self._wake_at, self._pending = math.inf, 0
        self._served: set[tuple[int, int]] = set()
        self.subscribers: dict[type, Callable[[Any], object]] = {}
        store, core = node.store.database, NodeCore(node)
        self.arrivals = Arrivals(store, self._admits_states)
        outbound, tenures = Outbound(self), node.replicator.tenures
        self.frontend = Frontend(
            store, lambda client, args: self._intake(client, args), peers=outbound,
            reply_log=None if tenures is None else tenures.replies,
            watchdog=Watchdog(core.config.busy_timeout_ms / 1000, node.settings.request_timeout),
        )  # fmt: skip
        self._poller = select.poll()
        self._poller.register(self.frontend, select.POLLIN)
        if self.frontend.syncer is not None:
            self.frontend.syncer.stop_thread()
        self._loop = GuestLoop(lambda: node.steady, self._world.random.getrandbits(32))
        _open.append(self)
        pubsub = SimpleNamespace(leaders_changed=lambda _: None, accepted=lambda *_: None, message_watchers=[])
        with self._entered():
            messaging = SimpleNamespace(transport=self, outbound=outbound, arrivals=self.arrivals, pubsub=pubsub)
            self.home_table = home_table_of(core)
            self.routing = routing = Routing(core, self, messaging)
            routing.subscribe(self)
            parts = routing.answers, routing.remote, routing.recovery, routing.forwarder, routing.home_server
            for part in filter(None, parts):
                self._loop.start_soon(part.run)
            self._intake = assemble_intake(core, self, messaging, routing, self._assemble_regions(core, messaging))
            self._loop.start_soon(self._intake.run)
            self._loop.step()

    def _assemble_regions(self, core: Any, messaging: Any) -> Any:
        """The subsystem `MultiNode`, which the clients of one region do not need."""
        return SimpleNamespace(watermarks=None)

    @property
    def idle(self) -> bool:
        """Whether no command is under way here."""
        return not (self._pending or self._served)

    def send(
        self,
        commands: Sequence[Sequence[bytes]],
        seconds: float,
        done: Callable[[Any], object],
        token: dict[int, int] | None = None,
    ) -> None:
        """Run a client's commands at LOCAL_QUORUM. `done` gets the last reply, decoded.

        With a session's `token`, which it advances, one command takes the deferred path.
        """
        self.send_pipeline(commands, Level.LOCAL_QUORUM, seconds, lambda replies: done(replies[-1]), token)

    def send_pipeline(
        self,
        commands: Sequence[Sequence[bytes]],
        level: int,
        seconds: float,
        done: Callable[[list[Any]], object],
        token: dict[int, int] | None = None,
    ) -> None:
        """As `send`, at a level or with 0 at that of each bucket. `done` gets all replies."""

        def finish(data: bytes) -> None:
            self._pending -= 1
            replies = self._release(data)
            assert len(replies) == len(commands), f"{commands} got {replies}"
            for error in (each for each in replies if isinstance(each, hiredis.ReplyError)):
                code = str(error).split()[0]
                assert code in ERRORS or self._node.expects(code), f"{commands} got {error}"
                self._world.count(ERRORS.get(code, "other errors"))
            done(replies)

        def answered(data: bytes, _wrote_at: int) -> None:
            self._outputs.append(partial(finish, data))

        async def defer(positions: dict[int, int]) -> None:
            result = await self._intake.execute(*commands, Level(level), positions)
            token.update(result.positions)
            answered(result.reply, 0)

        self._pending += 1
        if token is not None:
            self._world.count("deferred commands")
            self.start_soon(partial(defer, dict(token)))
            return
        text = b"".join(map(request_of, commands))
        self.run(partial(self.routing.remote.run_commands, text, level, 2, seconds, answered))

    def start_soon(self, task: Callable[[], Awaitable[object]]) -> None:
        self.run(partial(self._loop.start_soon, task))

    def tell(self, effect: Any) -> None:
        if getattr(effect, "forward", None) and effect.forward.kind == COMMANDS:
            self._served.add((effect.connection, effect.forward.number))
        self._node.told(effect)
        self.subscribers[type(effect)](effect)

    def close(self) -> None:
        if not self._closed:
            self._closed = True
            _open.remove(self)
            with self._entered():
                self._loop.close()
                self.frontend.close_all()

    # The event loop.

    def run(self, *inputs: Callable[[], object]) -> None:
        """Take inputs, and go on until the process waits, pauses or ends."""
        self._inputs += inputs or [bool]
        if self._running:
            return
        self._running, node = True, self._node
        try:
            while (self._inputs or self._outputs) and not self._closed:
                if node.missed is not None:
                    node.missed.append(self.run)
                    break
                node.enter()
                try:
                    (self._outputs.popleft() if self._outputs else self._turn)()
                except StorageError as error:
                    node.fail(error)
        finally:
            self._running = False

    def _turn(self) -> None:
        frontend, node, world = self.frontend, self._node, self._world
        with self._entered():
            self._inputs.popleft()()
            if self.arrivals.watches_log:
                self.arrivals.log_grew()
            while True:
                frontend.serve()
                seconds = self._loop.step()
                if not self._poller.poll(0):
                    break
        if (alarm_ns := frontend.schedule.alarm_ns - self._now_ns()) > 0:
            seconds = min(seconds, alarm_ns / 1e9)
        # Rounding must not make a timer fire early.
        delay = seconds / node.rate + 1e-6
        if delay < math.inf and not world.now < self._wake_at <= world.now + delay + 1e-7:
            self._wake_at = world.now + delay
            world.after(delay, self.run)
        if frontend.syncer is not None and frontend.syncer.requested and not self._syncing:
            self._syncing = True
            world.after(world.random.choice(node.sync_seconds), self.run, self._sync)

    def _sync(self) -> None:
        self._syncing = False
        self._node.store.commit()  # it also flushes and compacts, and raises if the disk fails
        self.frontend.syncer.commit()

    def _now_ns(self) -> int:
        return BOOT_NS + int(self._node.steady * 1e9)

    @contextmanager
    def _entered(self) -> Iterator[None]:
        set_monotonic_ns(self._now_ns())
        HANDLERS.update(dict.fromkeys(_PROBED, self._probe))
        try:
            with self._loop.entered():
                yield
        finally:
            HANDLERS.update(_PROBED)
            set_monotonic_ns(0)

    def _probe(self, call: StoreCall) -> int:
        if self.frontend.syncer is None:
            self._outputs.append(self._node.commit_unsynced)
        try:
            return self._node.probed(int(call.args[2]))
        except Exception as error:
            # The reactor would turn it into an error reply.
            self._outputs.appendleft(partial(_throw, error))
            raise CommandError("ERR the probe has failed") from error

    def _release(self, data: bytes) -> list[Any]:
        reader, replies = hiredis.Reader(), []
        reader.feed(data)
        while (reply := reader.gets()) is not False:
            replies.append(reply)
            if isinstance(last := reply[-1] if reply and isinstance(reply, list) else reply, int):
                self._node.released(last)
        return replies

    # The transport.

    def subscribe(self, kind: type, take: Callable[[Any], object]) -> None:
        self.subscribers[kind] = take

    def perform(self, effects: list[Effect]) -> None:
        self._outputs.append(partial(self._node.perform, effects))

    def local_write(self, awaited: tuple[str, ...] | None = None) -> None:
        self.perform(self._replicator.path.local_write(self._node.steady, awaited))

    def ask(self, question: bytes, answers: int, seconds: float, replicas: tuple[str, ...] | None = None) -> int:
        now = self._node.steady
        token, effects = self._replicator.ask(now, question, answers, now + seconds, replicas)
        self.perform(effects)
        return token

    def forward(self, node: str, forward: Forward) -> None:
        if forward.kind == COMMANDS:
            self._world.count("relayed commands" if forward.flags & RELAY else "forwards", forward.count)
        self._world.count("write-backs", forward.kind == HOLD)
        self.perform(self._replicator.forwards.send(self._node.steady, node, forward))

    def answer(self, connection: int, number: int, replies: bytes, more: bool = False, refused: str = "") -> None:
        if (connection, number) in self._served:
            if not more:
                self._served.remove((connection, number))
            self._outputs.append(partial(self._release, _without_marks(replies)))
        self.perform(self._replicator.forwards.answer(connection, number, replies, more, refused))

    def unsent(self, connection: int) -> int:
        return 0

    def refuse(self, connection: int, reason: str) -> None:
        raise AssertionError(reason)

    def change_ring(self, change: Any) -> Any:
        request, effects = self._replicator.change_ring(self._node.steady, change)
        self.perform(effects)
        return request

    def is_tunnelled(self, region: str) -> bool:
        return False

    def _admits_states(self, positions: Mapping[int, int]) -> bool:
        admitted, effects = self._replicator.admits_states(self._node.steady, positions)
        self.perform(effects)
        return admitted


def _without_marks(answer: bytes) -> bytes:
    """The replies in the answer to a batch, which may have been split."""
    replies = []
    while answer:
        reply, answer = (b"", answer[6:]) if answer.startswith(b"@") else split_reply(answer)
        replies.append(reply)
    return b"".join(replies)


def _throw(error: Exception) -> None:
    raise error


@atexit.register
def _close_paths(is_over: Callable[[RequestPath], bool] = bool) -> None:
    """Scenarios have no teardown, so the next one closes what they have left running."""
    for path in [*filter(is_over, _open)]:
        path.close()
