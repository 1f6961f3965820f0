"""The trio shell of replication: dials, accepts and TLS handshakes. pump.pyx moves the bytes, replication.py decides.

Invariants:
- An error of a connection ends only that connection, never the node.
- No peer reaches the replicator before its certificate was verified and names it.
- Each connection buffers a bounded amount: while its outbox is full nothing is read from it, and the log
  stream is bounded by the replicator's window.
"""

import logging
import math
import random
import ssl
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack, closing
from functools import partial
from typing import Final, Protocol, TypeVar

import trio

from everwrite.errors import EverwriteError, PeerError, StorageError
from everwrite.server.common.placement import driver
from everwrite.server.common.placement.plan import Change
from everwrite.server.common.settings.certs import peer_identity
from everwrite.server.common.util.accepting import serve
from everwrite.server.common.util.addresses import split_address
from everwrite.server.common.util.fair_shares import ConnectionLimit, OnOveruse, ignore_overuse
from everwrite.server.common.util.native_loop import NativeLoop
from everwrite.server.common.util.spawning import spawn
from everwrite.server.replication.protocol.effects import (
    Answered,
    Close,
    Dial,
    DialMonitor,
    Effect,
    Fail,
    Log,
    Monitored,
    Resolve,
    Save,
)
from everwrite.server.replication.protocol.protocol import Identity
from everwrite.server.replication.protocol.wire.tunnel_records import NodeName
from everwrite.server.replication.replicator.network.connection import CLOSE_SECONDS, CONNECTION_ERRORS, PeerConnection
from everwrite.server.replication.replicator.network.monitors import Monitors
from everwrite.server.replication.replicator.network.pump import Pump
from everwrite.server.replication.replicator.network.tls_socket import TlsSocket
from everwrite.server.replication.replicator.network.tunnel import Tunnel, TunnelConnection
from everwrite.server.replication.replicator.network.watchdog import Watchdog
from everwrite.server.replication.replicator.replication import Replicator
from everwrite.server.replication.replicator.syncer import Syncer

__all__ = ["Transport"]

logger = logging.getLogger("everwrite.replication")

E = TypeVar("E", bound=Effect)

HANDSHAKES_MAX: Final = 64
HANDSHAKE_SECONDS: Final = 10.0
# Most connections of a starting node end sooner, and need no monitor.
MONITOR_DELAY_SECONDS: Final = (10.0, 40.0)
TLS_LOG_SECONDS: Final = 600.0


class LogWatcher(Protocol):
    """Gets `log_grew` whenever the store may have applied more, as long as it `watches_log`."""

    @property
    def watches_log(self) -> bool: ...
    def log_grew(self) -> None: ...


class Transport:
    """Runs a `Replicator`.

    `commit` makes the store's log durable, and is called in the loop; when `commit_blocks` (it waits for the device)
    a `Syncer` of the replicator's database does it instead. `on_resolve(token, regions)` gets the results of waits.
    With a `tunnel`, the regions that it carries are dialled through it.
    `perform`, `local_write`, `forward` and `answer` are those of the `Pump`.
    """

    def __init__(
        self,
        replicator: Replicator,
        *,
        commit: Callable[[], None],
        commit_blocks: bool,
        server_context: ssl.SSLContext | None,
        client_context: ssl.SSLContext | None,
        on_resolve: Callable[[int, int], None],
        tunnel: Tunnel | None = None,
        on_overuse: OnOveruse = ignore_overuse,
    ) -> None:
        self.replicator = replicator
        self.watchdog = Watchdog(replicator.settings.busy_timeout, replicator.settings.request_timeout)
        self.monitors = Monitors(self.watchdog)
        self.pump = pump = Pump(replicator, commit, self._do, self.watchdog)
        self.perform, self.local_write = pump.perform, pump.local_write
        self.forward, self.answer = pump.forward, pump.answer
        self._tunnel = tunnel
        self._commit_blocks = commit_blocks
        self._server_context = server_context
        self._client_context = client_context
        self._on_resolve = on_resolve
        self._connections = pump.connections
        self._dials: dict[int, trio.CancelScope] = {}
        self._monitoring: dict[int, trio.CancelScope] = {}  # monitor connections, by the link with which each ends
        self._tunnelled: set[int] = set()  # connections whose peers have no address to monitor
        self._handshakes = ConnectionLimit("TLS handshakes on the peer port", HANDSHAKES_MAX, on_overuse)
        self._counters: Counter[str] = Counter()
        self._tls_logged_at = float("-inf")
        self._nursery: trio.Nursery | None = None
        self._drained = trio.Event()
        self._connection_ended = trio.Event()

    # -- for the node -----------------------------------------------------------------------------

    def subscribe(self, kind: type[E], subscriber: Callable[[E], object]) -> None:
        """Have effects of one kind handed to `subscriber`; without one they are dropped."""
        self.pump.subscribers[kind] = subscriber

    def watch_log(self, *watchers: LogWatcher) -> None:
        """Add watchers of the log."""
        self.pump.log_watchers.extend(watchers)

    async def run(
        self,
        listeners: Sequence[trio.SocketListener],
        loop: NativeLoop | None = None,
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Replicate until cancelled. `loop` is shared with the node's other services.

        Raises `StorageError` when the store fails.
        """
        with ExitStack() as opened:
            syncer = None
            if self._commit_blocks:
                database = self.replicator.membership.database
                assert database is not None, "only the commits of a database block"
                syncer = opened.enter_context(closing(Syncer(database)))
            opened.callback(self._close_pump)
            self.pump.open(trio.current_time, syncer)
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                if self._tunnel is not None:
                    await nursery.start(self._tunnel.run, self._accept_tunnelled)
                self.perform(self.replicator.start(trio.current_time()))
                nursery.start_soon((loop or NativeLoop()).run, self.pump)
                if listeners:
                    nursery.start_soon(serve, self._accept, listeners)
                task_status.started()

    def _close_pump(self) -> None:
        if self.pump.descriptor >= 0:
            trio.lowlevel.notify_closing(self.pump.descriptor)
        self.pump.close()

    def is_tunnelled(self, region: str) -> bool:
        """Whether this node reaches a region through Kafka, and not by a direct link."""
        return self._tunnel is not None and self._tunnel.carries(region)

    def expire(self, limit: int, until_ms: float = math.inf) -> int:
        """Remove about `limit` expired keys; see `Replicator.expire`."""
        done, effects = self.replicator.expire(trio.current_time(), limit, until_ms)
        if effects or done:
            self.perform(effects)
        return done

    def wait(self, timestamp: int, count: int, seconds: float | None) -> int:
        """Start to wait until `count` other regions hold this node's updates up to `timestamp`. Returns a token.

        `on_resolve` may be called before this returns, but not before the loop runs again.
        """
        now = trio.current_time()
        token, effects = self.replicator.wait(now, timestamp, count, None if seconds is None else now + seconds)
        self.perform(effects)
        return token

    def ask(self, question: bytes, answers: int, seconds: float, replicas: tuple[str, ...] | None = None) -> int:
        """Start a quorum read of `answers` other replicas, among `replicas` if given. Returns a token.

        An `Answered` follows within `seconds`, but not before the loop runs again; see `Replicator.ask`.
        """
        now = trio.current_time()
        token, effects = self.replicator.ask(now, question, answers, now + seconds, replicas)
        nursery = self._nursery
        assert nursery is not None, "run comes first"
        for effect in effects:
            # Deferred, because the caller does not have its token yet.
            if isinstance(effect, Answered):
                spawn(nursery, self._later, partial(self.perform, [effect]))
        self.perform([effect for effect in effects if not isinstance(effect, Answered)])
        return token

    def change_ring(self, change: Change) -> driver.Request:
        """Have the ring of the region changed; see `Replicator.change_ring`."""
        request, effects = self.replicator.change_ring(trio.current_time(), change)
        self.perform(effects)
        return request

    def repair(self, *, dry_run: bool, thorough: bool) -> bool:
        """Start a repair of this node's partitions; see `Repairs.start`."""
        begun = self.replicator.filling.repair(dry_run=dry_run, thorough=thorough)
        self.perform(self.replicator.part_changed(trio.current_time()))
        return begun

    def catch_up(self) -> bool:
        """Start the comparisons of a recovering region; see `Filling.catch_up`."""
        begun = self.replicator.filling.catch_up()
        self.perform(self.replicator.part_changed(trio.current_time()))
        return begun

    def prove(self, after: Mapping[int, int]) -> bool:
        """Begin the comparisons of a proof; see `Filling.prove`."""
        begun = self.replicator.filling.prove(after)
        self.perform(self.replicator.part_changed(trio.current_time()))
        return begun

    def admits_states(self, positions: Mapping[int, int]) -> bool:
        """Whether states with these transaction positions may be joined now; see `StateGate.admits`."""
        admitted, effects = self.replicator.admits_states(trio.current_time(), positions)
        self.perform(effects)
        return admitted

    def finalize_upgrade(self) -> None:
        """Raise the cluster version to this release. Raises `StorageError` if it cannot be stored."""
        self.replicator.version.finalize(trio.current_time())
        self.perform(self.replicator.part_changed(trio.current_time()))

    def review_leases(self) -> None:
        """One of `Fitness.checks` may have a new result."""
        self.replicator.leases.wake(trio.current_time())
        self.perform(self.replicator.part_changed(trio.current_time()))

    def use_certificates(self, server_context: ssl.SSLContext, client_context: ssl.SSLContext) -> None:
        """Use these contexts for new connections. Open connections stay."""
        self._server_context, self._client_context = server_context, client_context

    def tell_written(self, node: str, keys: bytes) -> None:
        """Tell a node with a cache which keys were written through this node."""
        self.perform(self.replicator.watching.tell(node, keys))

    def refuse(self, connection: int, reason: str) -> None:
        """Close a connection whose peer has sent a malformed answer."""
        self.perform(self.replicator.forwards.refuse(connection, reason))

    def unsent(self, connection: int) -> int:
        """Return the bytes that wait to be sent on a connection."""
        found = self._connections.get(connection)
        return 0 if found is None else found.outbox.size

    def unsent_total(self) -> int:
        """Return the bytes that wait to be sent on all connections."""
        return sum(map(self.unsent, self._connections))

    async def stop(self, seconds: float) -> None:
        """Give connected peers up to `seconds` to acknowledge the log, then send `Goodbye` and close."""
        if not self.replicator.drained():
            self.pump.on_received = self._check_drained
            with trio.move_on_after(seconds):
                await self._drained.wait()
        self.perform(self.replicator.stop(trio.current_time()))
        for scope in self._dials.values():
            scope.cancel()
        with trio.move_on_after(CLOSE_SECONDS):
            while self._connections:
                self._connection_ended = trio.Event()
                await self._connection_ended.wait()

    def _check_drained(self) -> None:
        if self.replicator.drained():
            self._drained.set()

    def statistics(self) -> dict[str, int]:
        """Counters of the shell: handshakes, refused clients, bytes that wait."""
        return {
            "handshakes": len(self._handshakes),
            "outbox_bytes": sum(connection.outbox.size for connection in self._connections.values()),
            "tls_failures": self._counters["tls_failures"],
            "handshakes_refused": self._counters["handshakes_refused"],
            "internal_errors": self._counters["internal_errors"],
            **(self._tunnel.statistics() if self._tunnel is not None else {}),
        }

    # -- effects ----------------------------------------------------------------------------------

    def _do(self, effect: Effect) -> None:
        nursery = self._nursery
        assert nursery is not None, "run comes first"
        match effect:
            case Dial(number, address):
                spawn(nursery, self._dial, number, address)
            case DialMonitor(number, _, _) if number in self._connections and number not in self._tunnelled:
                self.watchdog.start(self.pump.descriptor)
                self._monitoring[number] = trio.CancelScope()
                identity = Identity(*peer_identity(self._connections[number].tls))
                spawn(nursery, self._monitor, effect, identity, self._monitoring[number])
            case Monitored(number, far) if number in self._connections:
                self.watchdog.start(self.pump.descriptor)
                self.pump.stop_reading(self._connections[number])
                spawn(nursery, self._serve_monitor, self._connections[number], far)
            case Close(number, _):
                if (connection := self._connections.get(number)) is not None:
                    self.monitors.forget(connection.tls)
                    connection.close()
                elif (scope := self._dials.get(number)) is not None:
                    scope.cancel()
            case Resolve(token, regions):
                # Deferred, because the caller of `wait` may not have its token yet.
                spawn(nursery, self._later, partial(self._on_resolve, token, regions))
            case Save():
                spawn(nursery, self._save, effect)
            case Log(level, event, message, fields):
                shown = "".join(f" {name}={value}" for name, value in fields.items())
                logger.log(level, "%s: %s [event=%s%s]", event, message, event, shown)
            case Fail(error):
                nursery.start_soon(self._fail, error)

    async def _later(self, tell: Callable[[], None]) -> None:
        tell()

    async def _save(self, save: Save) -> None:
        failure = None
        try:
            # Its own limiter: clients' work in threads must not hold up a rebalance.
            await trio.to_thread.run_sync(save.storage.save, save.data, limiter=trio.CapacityLimiter(1))
        except EverwriteError as error:
            failure = error
        self.perform(self.replicator.saved(trio.current_time(), save.storage, failure))

    async def _fail(self, error: Exception) -> None:
        raise error

    # -- connections ------------------------------------------------------------------------------

    async def _dial(self, number: int, address: str) -> None:
        assert self._client_context is not None, "peers without certificates are refused in the configuration"
        tls: TlsSocket | None = None
        tunnelled: TunnelConnection | None = None
        identity: Identity | None = None
        reason = "cancelled"
        with trio.CancelScope() as scope:
            self._dials[number] = scope
            try:
                tunnelled = await self._dial_tunnelled(number)
                stream = tunnelled.stream if tunnelled else await trio.open_tcp_stream(*split_address(address))
                tls = TlsSocket(stream, self._client_context)
                identity = await self._identify(tls)
            except (*CONNECTION_ERRORS, PeerError) as error:
                reason = _failure(tunnelled) or _reason(error)
            finally:
                if tls is not None and identity is None:  # also when the node stops
                    tls.close()
        self._dials.pop(number, None)
        now = trio.current_time()
        if tls is not None and identity is not None and not scope.cancelled_caught:
            await self._run_connection(number, tls, lambda: self.replicator.dialled(now, number, identity), tunnelled)
            return
        if tls is not None:
            tls.close()
        self.perform(self.replicator.dial_failed(now, number, reason))

    async def _dial_tunnelled(self, number: int) -> TunnelConnection | None:
        """Open the connection of a dial through the tunnel; None if its peer has a direct link."""
        if self._tunnel is None:
            return None
        peer = next((peer for peer in self.replicator.peers if peer.dialling == number), None)
        if peer is None:
            raise ConnectionError("no longer wanted")
        if not self._tunnel.carries(peer.region):
            return None
        assert peer.node is not None, "the configuration names the peers behind Kafka"
        return await self._tunnel.dial(NodeName(peer.region, peer.node))

    async def _monitor(self, dial: DialMonitor, identity: Identity, scope: trio.CancelScope) -> None:
        def context() -> ssl.SSLContext:
            assert self._client_context is not None, "the link was dialled with it"
            return self._client_context

        def busy() -> None:
            self.perform(self.replicator.peer_busy(trio.current_time(), dial.connection))

        with scope:
            if dial.far and self.replicator.peers.many:
                await trio.sleep(random.uniform(*MONITOR_DELAY_SECONDS))
            await self.monitors.watch(dial.address, identity, context, busy, far=dial.far)

    async def _serve_monitor(self, connection: PeerConnection, far: bool) -> None:
        await self.monitors.serve(connection.tls, far=far)
        connection.end_input()

    async def _accept(self, tcp: trio.SocketStream) -> None:
        await self._serve(tcp, None)

    async def _accept_tunnelled(self, tunnelled: TunnelConnection) -> None:
        await self._serve(tunnelled.stream, tunnelled)

    async def _serve(self, stream: trio.SocketStream, tunnelled: TunnelConnection | None) -> None:
        assert self._server_context is not None, "no listener without certificates"
        tls = TlsSocket(stream, self._server_context, server_side=True)
        # The tunnel has its own limit, so that a flood of records cannot lock out the nodes of this region.
        counted = self._handshakes.hold(tls) if tunnelled is None else trio.CancelScope()
        try:
            with counted as scope, trio.fail_after(HANDSHAKE_SECONDS * (2 if self.replicator.peers.many else 1)):
                await trio.lowlevel.checkpoint_if_cancelled()  # a refusal costs no cryptography
                identity = await self._identify(tls)
            if scope.cancelled_caught:
                self._counters["handshakes_refused"] += 1
                tls.close()
                return
            if tunnelled is not None:
                tunnelled.verify(NodeName(identity.region, identity.node))
        except (*CONNECTION_ERRORS, trio.TooSlowError, PeerError) as error:
            self._note_refused(tls, tunnelled, error)
            tls.close()
            return
        except BaseException:  # cancelled
            tls.close()
            raise
        number, effects = self.replicator.accepted(trio.current_time(), identity)
        await self._run_connection(number, tls, lambda: effects, tunnelled)

    async def _identify(self, tls: TlsSocket) -> Identity:
        await tls.handshake()
        return Identity(*peer_identity(tls))

    def _note_refused(self, tls: TlsSocket, tunnelled: TunnelConnection | None, error: BaseException) -> None:
        self._counters["tls_failures"] += 1
        now = trio.current_time()
        if now - self._tls_logged_at >= TLS_LOG_SECONDS:
            self._tls_logged_at = now
            try:
                address = str(tunnelled.peer if tunnelled else tls.getpeername()[0])
            except OSError:
                address = "an address that is gone"
            logger.warning(
                "tls: refused a connection from %s %s: %s [event=tls count=%d]",
                address,
                "through Kafka" if tunnelled else "on the peer port",
                _failure(tunnelled) or _reason(error),
                self._counters["tls_failures"],
            )

    async def _run_connection(
        self, number: int, tls: TlsSocket, begin: Callable[[], list[Effect]], tunnelled: TunnelConnection | None
    ) -> None:
        """Move bytes both ways until either side ends it."""
        connection = PeerConnection(number, tls, lambda: self.replicator.taken(trio.current_time(), number), self.pump)
        self._connections[number] = connection
        if tunnelled is not None:
            self._tunnelled.add(number)
        reasons: list[str] = []
        try:
            self.perform(begin())
            self.pump.start_reading(connection)
            with connection.scope:
                async with trio.open_nursery() as nursery:
                    for part in (connection.wait_input_end, connection.write):
                        nursery.start_soon(self._run_part, part, connection, nursery.cancel_scope, reasons)
        finally:
            self.pump.stop_reading(connection)
            self.monitors.forget(tls)
            if (monitoring := self._monitoring.pop(number, None)) is not None:
                monitoring.cancel()
            del self._connections[number]
            self._tunnelled.discard(number)
            self._connection_ended.set()
            tls.close()
        reason = _failure(tunnelled) or (reasons[0] if reasons else "closed")
        self.perform(self.replicator.disconnected(trio.current_time(), number, reason))

    async def _run_part(
        self,
        part: Callable[[], Awaitable[str]],
        connection: PeerConnection,
        scope: trio.CancelScope,
        reasons: list[str],
    ) -> None:
        try:
            reasons.append(await part())
        except StorageError:
            raise  # an OSError, but the store's: the node has to end
        except (*CONNECTION_ERRORS, trio.TooSlowError) as error:
            reasons.append(_reason(error))
        except Exception:
            # A peer's message has triggered a bug, which must not let that peer stop the node.
            self._counters["internal_errors"] += 1
            logger.exception("internal: connection %d failed and was closed [event=internal]", connection.number)
            reasons.append("an internal error of this node; its log says more")
        scope.cancel()


def _failure(tunnelled: TunnelConnection | None) -> str:
    """Why the tunnel has ended a connection, if it has: TLS sees only the end of its input."""
    return tunnelled.failure if tunnelled is not None else ""


def _reason(error: BaseException) -> str:
    """The text of an error for the log. Trio wraps the informative one."""
    if isinstance(error, trio.TooSlowError):
        return "too slow"
    cause = error.__cause__
    if isinstance(error, trio.BrokenResourceError) and cause is not None:
        error = cause
    if isinstance(error, ssl.SSLError) and error.reason:
        detail = f": {error.verify_message}" if isinstance(error, ssl.SSLCertVerificationError) else ""
        return f"TLS: {error.reason.lower().replace('_', ' ')}{detail}"
    return str(error) or type(error).__name__
